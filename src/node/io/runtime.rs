//! The node's own runtime, for network and replica: what an application does to its own, blocks it or ends it,
//! makes no leader mute.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// Threads at most. The replica is on one of them at a time; more than a few would only hand work around.
const THREADS_MAX: usize = 8;
/// How long the last words of a node that stops have to leave.
pub(in crate::node) const GOODBYE: Duration = Duration::from_millis(50);

/// See the module's description. It ends with its last clone, without waiting for what still runs on it.
#[derive(Clone, Debug)]
pub(in crate::node) struct OwnRuntime(Arc<Inner>);

#[derive(Debug)]
struct Inner(Option<Runtime>, Handle);

impl OwnRuntime {
    /// Half of the processors serve it: the log has its thread, and others have theirs.
    ///
    /// # Errors
    /// The system has no more threads or files.
    pub(in crate::node) fn start() -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((processors / 2).clamp(1, THREADS_MAX))
            .thread_name("raftmap-node")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self(Arc::new(Inner(Some(runtime), handle))))
    }

    /// Where its tasks are started.
    pub(in crate::node) fn handle(&self) -> &Handle {
        &self.0.1
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // It may be dropped within another runtime, where nobody may wait.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
