//! How a node's threads end: in order, whichever ends first, and with the runtime that started the node.

use std::sync::Arc;
use std::thread::JoinHandle;

use raftmap_net::Peers;
use raftmap_storage::fs::Fs;
use tokio::sync::watch;
use tokio::task::JoinHandle as Task;

use super::io::runtime::{GOODBYE, OwnRuntime};
use super::log::threads::WriterThreads;
use super::shared::Shared;
use super::stop::StopReason;

pub(super) struct Threads<F: Fs> {
    pub(super) replica: Task<Result<(), StopReason>>,
    pub(super) writer: WriterThreads<F>,
    pub(super) jobs: JoinHandle<()>,
}

/// Ends the node's threads in order when the replica's ends, for whatever reason, and says so.
pub(super) fn watch_over<F: Fs>(
    threads: Threads<F>,
    peers: Arc<Peers>,
    shared: Arc<Shared>,
    runtime: OwnRuntime,
) -> std::io::Result<watch::Receiver<bool>> {
    let (ended, receiver) = watch::channel(false);
    std::thread::Builder::new().name("raftmap-watch".into()).spawn(move || {
        let thread = |name: &str| Some(StopReason::Thread(name.into()));
        let replica = runtime.handle().block_on(threads.replica);
        let replica = replica.map_or_else(|_| thread("the replica"), Result::err);
        drop(threads.writer.stop);
        let writer = threads.writer.writer.join().unwrap_or_else(|_| thread("the log writer"));
        let chores = threads.writer.chores.join().map_or_else(|_| thread("the log's chores"), |()| None);
        let jobs = threads.jobs.join().map_or_else(|_| thread("the snapshot writer"), |()| None);
        // The log's own word is the one that says what to do.
        if let Some(found) = writer.or(replica).or(chores).or(jobs) {
            tracing::error!(fault = %found, "the node has stopped by itself");
            shared.set_fault(found);
        }
        drop(peers);
        ended.send_replace(true);
        // Whoever drops a node does not wait, and its connections are to hear of it.
        std::thread::sleep(GOODBYE);
    })?;
    Ok(receiver)
}

/// Runs where the node was started: the node's clerk does so, too, and would wait for ever once that has ended.
pub(super) fn outlive(shared: Arc<Shared>, mut ended: watch::Receiver<bool>) -> impl Future<Output = ()> {
    // Made here, not in the task: a runtime may end before it has begun that.
    let stop = StopOnDrop(Some(shared));
    async move {
        // The sender lives in the thread that sets it; if that is gone, the node is.
        let _gone = ended.wait_for(|ended| *ended).await;
        stop.disarm();
    }
}

struct StopOnDrop(Option<Arc<Shared>>);

impl StopOnDrop {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let runtime_ended =
            || StopReason::Network("the tokio runtime on which the node was started has ended".into());
        self.0.take().into_iter().for_each(|shared| shared.stop_for(runtime_ended()));
    }
}
