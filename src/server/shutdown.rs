//! Stops a node's threads in order, and finds out why the node has stopped.
//!
//! Every stop, whether requested or caused by a failure, ends the task that runs the replica. [`supervise_threads`]
//! waits for that, and then joins the other threads. [`stop_node_with_runtime`] adds one more cause: the end of the
//! application's tokio runtime.

use std::sync::Arc;
use std::time::Duration;

use raftmap_net::PeerTransport;
use raftmap_process::runtime::boxed;
use raftmap_storage::fs::Fs;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle as Task};

use super::io::runtime::{NodeRuntime, SHUTDOWN_FLUSH_DELAY};
use super::io::worker::{self, ThreadStartPolicy, WorkerJoinHandle};
use super::running::{MemberNetwork, RunningNode};
use crate::replica::stop::StopReason;
use crate::server::io::log_threads::LogWriterThreads;
use crate::server::io::node_state::{SharedNodeState, lock};

/// The handles of a running node's task and threads.
pub(super) struct NodeThreads<F: Fs> {
    /// The task that runs the replica. It ends with an error if the replica stopped by itself.
    pub(super) replica: Task<Result<(), StopReason>>,
    /// The threads that write the log and maintain its segment files.
    pub(super) writer: LogWriterThreads<F>,
    /// The workers for slow jobs, such as snapshots.
    pub(super) jobs: [WorkerJoinHandle; 3],
}

/// Arranges for the node's threads to be joined once the replica's task has ended, for any reason. Returns a channel
/// that turns `true` when they have all ended.
///
/// Joining blocks, so it runs on a thread of its own, `raftmap-stop`.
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
        if let Some(found) = join_threads(replica, writer, jobs) {
            tracing::error!(
                fault = %found,
                "the node has stopped by itself"
            );
            shared.set_fault(found);
        }

        let has_network = peers.is_some();
        drop(peers);
        ended.send_replace(true);

        // Dropping a node does not wait, so keep the runtime alive until the node's connections have been notified.
        if has_network {
            std::thread::sleep(SHUTDOWN_FLUSH_DELAY);
        }
    });

    // A worker takes a function that it may call many times, but it gets only this one message.
    let run = move |replica| {
        if let Some(stop) = stop.take() {
            stop(replica);
        }
    };
    let (stopper, _detached) = worker::start_worker("raftmap-stop", threading, run)?;
    handle.spawn(boxed(async move { stopper.send(replica.await) }));
    Ok(receiver)
}

/// Waits for the log's threads and the job workers to end, given the result of the replica's task. Returns the reason
/// if any of them has failed or panicked.
fn join_threads<F: Fs>(
    replica: Result<Result<(), StopReason>, JoinError>,
    log_threads: LogWriterThreads<F>,
    jobs: [WorkerJoinHandle; 3],
) -> Option<StopReason> {
    let panic_of = |name: &str| Some(StopReason::Thread(name.into()));
    let replica_fault = match replica {
        Ok(result) => result.err(),
        Err(_) => panic_of("the replica"),
    };

    // Dropping `stop` lets the log's threads end.
    let LogWriterThreads { writer, maintenance, stop } = log_threads;
    drop(stop);
    let writer_fault = writer.join().unwrap_or_else(|_| panic_of("the log writer"));
    let has_panicked = maintenance.join_and_report_panic();
    let maintenance_fault = if has_panicked { panic_of("the segment maintenance thread") } else { None };

    let has_panicked = jobs.map(WorkerJoinHandle::join_and_report_panic).contains(&true);
    let job_fault = if has_panicked { panic_of("the snapshot writer") } else { None };

    // The log writer's error takes precedence, because it tells the operator what to do.
    writer_fault.or(replica_fault).or(maintenance_fault).or(job_fault)
}

/// Returns a task that closes the network of a member once it has stopped by itself. The application may keep its handle
/// for long, and the other members would otherwise see a node that is connected but never answers.
///
/// The client of a member that is alone is closed too, so that its calls give the reason instead of seeking that member
/// at its own join address.
pub(super) fn fall_silent_after_fault(
    node: &RunningNode,
    network: &MemberNetwork,
) -> impl Future<Output = ()> + use<> {
    let clerk = node.clerk.clone();
    let signals = node.link.signals.clone();
    let peers = Arc::downgrade(&network.peers);
    let has_own_join_address = !node.options.join.is_empty() && !node.options.lists_other_nodes();

    async move {
        if signals.stop_reason().await.is_none() {
            return;
        }
        if has_own_join_address && signals.views.borrow().members.len() <= 1 {
            clerk.end_with_node(Duration::ZERO).await;
        }

        // The transport stays in its place, so that a later graceful stop still waits until the port is free.
        tokio::time::sleep(SHUTDOWN_FLUSH_DELAY).await;
        let transport = peers.upgrade().and_then(|peers| lock(&peers).clone());
        if let Some(transport) = transport {
            transport.shutdown().await;
        }
    }
}

/// Returns a task to spawn on the runtime that has started the node. If that runtime ends first, it drops the task,
/// which stops the node. The node's client runs on that runtime too, so its calls would otherwise wait forever.
///
/// `ended` turns `true` once the node has stopped.
pub(super) fn stop_node_with_runtime(
    shared: Arc<SharedNodeState>,
    mut ended: watch::Receiver<bool>,
) -> impl Future<Output = ()> {
    // Create the guard outside the future, because a runtime may end before it first polls the task.
    let stop = RuntimeGuard { shared, ended: ended.clone() };
    async move {
        let _stop = stop;
        // The thread that sets the flag owns the sender, so a closed channel also means that the node has stopped.
        let _gone = ended.wait_for(|ended| *ended).await;
    }
}

/// Stops the node with a fault when it is dropped, unless the node has stopped already.
struct RuntimeGuard {
    shared: Arc<SharedNodeState>,
    /// Turns `true`, or is closed, once the node has stopped.
    ended: watch::Receiver<bool>,
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        // The runtime may end right after an orderly stop, before it has polled the task again. That is no fault.
        let has_stopped = *self.ended.borrow() || self.ended.has_changed().is_err();
        if !has_stopped {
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
