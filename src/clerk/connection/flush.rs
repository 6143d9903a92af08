//! The tasks that send a client's open write batch, once a turn of their runtime has added nothing to it.
//!
//! A batch is flushed on the runtime that carries it anyway, so that it depends on no other: the node's for the in-process node,
//! and the client's for remote servers.

use std::sync::{Arc, Weak};

use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::driver::{ClientCore, ClientDriverState};
use crate::clerk::machine::ClientMachine;

/// Where the batches of a task go.
#[derive(Clone, Copy, Debug)]
pub(in crate::clerk) enum BatchDestination {
    Remote,
    InProcess,
}

/// The running tasks, by [`BatchDestination`].
#[derive(Default)]
pub(super) struct BatchFlushTasks([Option<Flusher>; 2]);

struct Flusher {
    wake: Arc<Notify>,
    /// The task has been woken, and has not flushed yet.
    is_woken: bool,
}

impl Drop for Flusher {
    /// Lets the task see that its client is gone.
    fn drop(&mut self) {
        self.wake.notify_one();
    }
}

impl BatchFlushTasks {
    /// The task that must be woken for the open batch. Where the node's runtime has ended, the other task stands in.
    pub(super) fn flusher_to_wake(&mut self, machine: &ClientMachine) -> Option<Arc<Notify>> {
        let is_in_process = machine.address(machine.open_batch_destination()?).is_none();
        let [remote, in_process] = &mut self.0;
        let flusher = match in_process {
            Some(flusher) if is_in_process => flusher,
            _ => remote.as_mut()?,
        };
        (!std::mem::replace(&mut flusher.is_woken, true)).then(|| flusher.wake.clone())
    }
}

/// Starts the task for one route. Concurrent writes share requests from then on.
pub(in crate::clerk) fn start_flush_task(
    shared: &Arc<ClientCore>,
    route: BatchDestination,
    runtime: &Handle,
) {
    let wake = Arc::new(Notify::new());
    shared.apply_input(|state, _| {
        state.flushers.0[route as usize] = Some(Flusher { wake: wake.clone(), is_woken: false });
        state.machine.set_batching(true);
    });
    runtime.spawn(BatchFlushTask { shared: Arc::downgrade(shared), route }.run(wake));
}

/// Dropped when its client or its runtime has ended.
struct BatchFlushTask {
    shared: Weak<ClientCore>,
    route: BatchDestination,
}

impl BatchFlushTask {
    async fn run(self, wake: Arc<Notify>) {
        loop {
            wake.notified().await;
            let mut size = 0;
            loop {
                let Some(shared) = self.shared.upgrade() else { return };
                if shared.apply_input(|state, _| self.flush_unless_grown(state, &mut size)) {
                    break;
                }
                drop(shared);
                tokio::task::yield_now().await;
            }
        }
    }

    /// Sends the open batch, unless its size has changed, which is then updated. Returns whether nothing is left to send.
    fn flush_unless_grown(&self, state: &mut ClientDriverState, size: &mut usize) -> bool {
        let before = std::mem::replace(size, state.machine.open_batch_write_count());
        let is_done = *size == 0 || *size == before;
        if let Some(flusher) = state.flushers.0[self.route as usize].as_mut()
            && is_done
        {
            flusher.is_woken = false;
            state.machine.flush_batch();
        }
        is_done
    }
}

impl Drop for BatchFlushTask {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.upgrade() {
            shared.apply_input(|state, _| state.flushers.0[self.route as usize] = None);
        }
    }
}
