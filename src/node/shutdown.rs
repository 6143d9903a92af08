//! Stops a node's threads in order, when any of them ends or the runtime that started the node does.

use std::sync::Arc;

use raftmap_net::PeerTransport;
use raftmap_storage::fs::Fs;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle as Task};

use super::io::runtime::{NodeRuntime, SHUTDOWN_FLUSH_DELAY};
use super::io::worker::{self, ThreadStartPolicy, WorkerJoinHandle};
use crate::node::core::stop::StopReason;
use crate::node::io::log_threads::LogWriterThreads;
use crate::node::io::node_state::SharedNodeState;

pub(super) struct NodeThreads<F: Fs> {
    pub(super) replica: Task<Result<(), StopReason>>,
    pub(super) writer: LogWriterThreads<F>,
    pub(super) jobs: [WorkerJoinHandle; 3],
}

/// Stops the node's threads in order when the replica's task ends, for any reason. The returned channel then turns `true`.
pub(super) fn supervise_threads<F: Fs>(
    threads: NodeThreads<F>,
    peers: Option<Arc<PeerTransport>>,
    shared: Arc<SharedNodeState>,
    runtime: NodeRuntime,
    threading: ThreadStartPolicy,
) -> std::io::Result<watch::Receiver<bool>> {
    let (ended, receiver) = watch::channel(false);
    let NodeThreads { replica, writer, jobs } = threads;
    let handle = runtime.handle().clone();
    let mut stop = Some(move |replica: Result<Result<(), StopReason>, JoinError>| {
        let _runtime = runtime;
        let thread = |name: &str| Some(StopReason::Thread(name.into()));
        let replica = replica.map_or_else(|_| thread("the replica"), Result::err);
        let LogWriterThreads { writer, maintenance, stop } = writer;
        drop(stop);
        let writer = writer.join().unwrap_or_else(|_| thread("the log writer"));
        let has_panicked = maintenance.join_and_report_panic();
        let maintenance = if has_panicked { thread("the segment maintenance thread") } else { None };
        let has_panicked = jobs.map(WorkerJoinHandle::join_and_report_panic).contains(&true);
        let jobs = if has_panicked { thread("the snapshot writer") } else { None };
        // The log writer's error takes precedence, because it says what to do.
        if let Some(found) = writer.or(replica).or(maintenance).or(jobs) {
            tracing::error!(fault = %found, "the node has stopped by itself");
            shared.set_fault(found);
        }
        let has_network = peers.is_some();
        drop(peers);
        ended.send_replace(true);
        // Dropping a node does not wait, so keep the runtime alive until its connections have been notified.
        if has_network {
            std::thread::sleep(SHUTDOWN_FLUSH_DELAY);
        }
    });
    let run = move |replica| {
        if let Some(stop) = stop.take() {
            stop(replica);
        }
    };
    let (stopper, _detached) = worker::start_worker("raftmap-stop", threading, run)?;
    handle.spawn(async move { stopper.send(replica.await) });
    Ok(receiver)
}

/// Stops the node when the runtime that started it ends: the node's client runs there too, and would wait forever.
pub(super) fn stop_node_with_runtime(
    shared: Arc<SharedNodeState>,
    mut ended: watch::Receiver<bool>,
) -> impl Future<Output = ()> {
    // Created outside the future: a runtime may end before it first polls the task.
    let stop = RuntimeGuard { shared, ended: ended.clone() };
    async move {
        let _stop = stop;
        // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
        let _gone = ended.wait_for(|ended| *ended).await;
    }
}

struct RuntimeGuard {
    shared: Arc<SharedNodeState>,
    ended: watch::Receiver<bool>,
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        // The runtime may end right after an orderly stop, before it has polled the task again.
        if !*self.ended.borrow() && self.ended.has_changed().is_ok() {
            let why = "the tokio runtime on which the node was started has ended";
            self.shared.stop_with_fault(StopReason::Network(why.into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_runtime_is_a_fault_only_for_a_node_that_still_runs() {
        for has_stopped in [false, true] {
            let shared = Arc::<SharedNodeState>::default();
            let (_sender, ended) = watch::channel(has_stopped);
            drop(stop_node_with_runtime(shared.clone(), ended));
            assert_eq!(shared.fault().is_none(), has_stopped);
        }
    }
}
