//! The node's own runtime, for network and replica: blocking the application's runtime does not delay heartbeats.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// Maximum of worker threads. The replica runs on one at a time; more than a few would only pass work around.
const RUNTIME_WORKER_THREADS_MAX: usize = 8;
/// How long a stopping node waits for its last messages to be sent.
pub(in crate::node) const SHUTDOWN_FLUSH_DELAY: Duration = Duration::from_millis(50);

/// Shuts down when its last clone is dropped, without waiting for running tasks.
#[derive(Clone, Debug)]
pub(in crate::node) struct NodeRuntime(Arc<RuntimeOwner>);

#[derive(Debug)]
struct RuntimeOwner(Option<Runtime>, Handle);

/// Half of the processors: the log writer and other work have their own threads.
pub(in crate::node) fn worker_thread_count() -> usize {
    (std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, RUNTIME_WORKER_THREADS_MAX)
}

impl NodeRuntime {
    /// Without a network, one thread is enough.
    ///
    /// # Errors
    /// The system is out of threads or file descriptors.
    pub(in crate::node) fn start(has_network: bool) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(if has_network { worker_thread_count() } else { 1 })
            .thread_name("raftmap-node")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self(Arc::new(RuntimeOwner(Some(runtime), handle))))
    }

    pub(in crate::node) fn handle(&self) -> &Handle {
        &self.0.1
    }
}

impl Drop for RuntimeOwner {
    fn drop(&mut self) {
        // The drop may happen inside another runtime, where blocking is not allowed.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
