//! The node's own runtime, for network and replica: blocking the application's runtime does not delay heartbeats.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::{IoDriver, Runtime, uses_tokio_io_driver};
use tokio::runtime::{Builder, Handle};

/// Maximum of worker threads. The replica runs on one at a time; more than a few would only pass work around.
const RUNTIME_WORKER_THREADS_MAX: usize = 8;
/// How long a stopping node waits for its last messages to be sent.
pub(in crate::node) const SHUTDOWN_FLUSH_DELAY: Duration = Duration::from_millis(50);

/// Shuts down when its last clone is dropped, without waiting for running tasks.
#[derive(Clone, Debug)]
pub(in crate::node) struct NodeRuntime(Arc<Runtime>);

/// Half of the processors: the log writer and other work have their own threads.
pub(in crate::node) fn worker_thread_count() -> usize {
    (raftmap_process::without_forks(std::thread::available_parallelism).map_or(1, usize::from) / 2)
        .clamp(1, RUNTIME_WORKER_THREADS_MAX)
}

impl NodeRuntime {
    /// Without a network, one thread is enough.
    ///
    /// # Errors
    /// The system is out of threads or file descriptors.
    pub(in crate::node) fn start(has_network: bool) -> io::Result<Self> {
        // A program that starts a member from its own runtime depends on tokio's I/O driver already, so the member may use that
        // faster one too. The blocking API must do without it, and so must a private map, which needs none from the program.
        let driver =
            if has_network && uses_tokio_io_driver() { IoDriver::Tokio } else { IoDriver::Inherited };

        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(if has_network { worker_thread_count() } else { 1 })
            .thread_name("raftmap-node");
        Ok(Self(Arc::new(Runtime::start(&mut builder, driver, || ())?)))
    }

    pub(in crate::node) fn handle(&self) -> &Handle {
        self.0.handle()
    }
}
