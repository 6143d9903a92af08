//! Runs the replica: feeds it the inputs from the inbox and the ticks of the clock.
//!
//! The replica is the node's state machine without I/O. The driver runs it in *iterations*, each of which has three
//! steps:
//!
//! 1. Take all inputs out of the inbox.
//! 2. Pass the inputs, and the ticks that are due, to the replica.
//! 3. Let the replica advance: it sends messages, writes its log and responds to clients through its *effects*.
//!
//! Between iterations the driver sleeps until an input arrives or a tick is due. All this is the job of one task. The
//! task shares the node's runtime with the network's tasks, so that a request needs no thread switch.
//!
//! While the task sleeps, a blocking caller of a [private map](crate::Node::open) may run a few iterations *inline*, in
//! the task's place. A lone write is then proposed, synced and applied on its caller's thread. The host of a shared map
//! does the same on the thread that has received a guest's request.

use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raftmap_storage::os::Tenure;

use super::local::LocalLinksGuard;
use super::ticker::Ticker;
use crate::clerk::connection::inline::CallerThreadReplica;
use crate::replica::machine::{Replica, ReplicaAdvanceOutcome, ReplicaEnvironment, ReplicaInput};
use crate::replica::membership::files::StateFileWrite;
use crate::replica::stop::StopReason;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{Refusal, Response};

/// Owns a replica, its effects and its clock, and runs the replica on a task or on a caller's thread.
pub struct ReplicaDriver<E> {
    shared: Arc<SharedNodeState>,
    /// Locked by the thread that runs an iteration. `None` once the task has ended.
    state: Mutex<Option<ReplicaDriverState<E>>>,
}

/// What an iteration works on.
struct ReplicaDriverState<E> {
    replica: Replica,
    /// The effects through which the replica acts.
    effects: E,
    ticker: Ticker,
    /// The origin of all times that the replica and the ticker are given.
    started: Instant,
    /// When the sleeping task will wake up by itself, as a time since `started`.
    wake_at: Duration,
    /// What the last iteration has left to do.
    next: ReplicaDriverAction,
}

/// What follows an iteration.
enum ReplicaDriverAction {
    /// Wait for an input or a tick.
    Sleep,
    /// Run another iteration at once.
    RunAgain,
    /// End the task, with an error if the replica has failed.
    End(Result<(), StopReason>),
}

impl<E: ReplicaEnvironment> ReplicaDriver<E> {
    /// Creates a driver for the inbox of `shared`. Nothing happens before [`run`](Self::run) is called.
    pub fn new(replica: Replica, effects: E, shared: Arc<SharedNodeState>) -> Self {
        let ticker = Ticker::new(Duration::ZERO);
        let started = Instant::now();
        let state = ReplicaDriverState {
            replica,
            effects,
            ticker,
            started,
            wake_at: Duration::ZERO,
            next: ReplicaDriverAction::Sleep,
        };
        Self { shared, state: Mutex::new(Some(state)) }
    }

    /// Runs the replica until the inbox is closed, the replica is ready to stop, a crash is requested, or the replica
    /// fails.
    ///
    /// Returns the reason of a failure, and the replica's effects, which are `None` only if the driver had already
    /// ended. On return, every pending request has had a response, except after a crash or a panic.
    pub async fn run(&self) -> (Result<(), StopReason>, Option<E>) {
        let _links = LocalLinksGuard(&self.shared);

        let mut next_wait = lock(&self.state).as_mut().and_then(ReplicaDriverState::next_wait);
        while let Some(timeout) = next_wait {
            self.shared.inbox.wait(timeout).await;
            next_wait = self.run_task_iteration();
        }

        let Some(state) = lock(&self.state).take() else { return (Ok(()), None) };
        state.finish(&self.shared)
    }

    /// Runs one iteration on the task. Returns how long the task may then wait, or `None` if it must end.
    #[inline]
    fn run_task_iteration(&self) -> Option<Duration> {
        let mut guard = lock(&self.state);
        let state = guard.as_mut()?;
        state.run_iteration(&self.shared);
        state.next_wait()
    }

    /// Runs a few iterations on the calling thread. Returns `true` if the task may sleep on, and `false` if the task
    /// must be woken up. `is_caller` says that the thread waits for its own write, however slow the disk is.
    fn run_inline(&self, is_caller: bool) -> bool {
        let Ok(mut guard) = self.state.try_lock() else { return false };
        let Some(state) = guard.as_mut() else { return false };

        // Propose and sync the caller's write. If it is the client's first, one iteration only opens the session.
        self.shared.is_run_by_caller.store(is_caller, Ordering::Relaxed);
        state.run_iteration_for_inputs(&self.shared);
        if matches!(state.next, ReplicaDriverAction::RunAgain) {
            state.run_iteration_for_inputs(&self.shared);
        }
        self.shared.is_run_by_caller.store(false, Ordering::Relaxed);

        // Apply the write, and respond.
        state.run_iteration_for_inputs(&self.shared);

        if !matches!(state.next, ReplicaDriverAction::Sleep) {
            return false;
        }

        // The task's timer is already set, so it must not be later than the replica's next tick that acts.
        let next_tick_at = state.ticker.defer_idle_ticks(&state.replica);
        next_tick_at >= state.wake_at
    }
}

// A panic of the replica is caught and ends the driver, so no caller sees a half-changed state.
impl<E> RefUnwindSafe for ReplicaDriver<E> {}

impl<E: ReplicaEnvironment + Send> CallerThreadReplica for ReplicaDriver<E> {
    fn submit_and_serve(&self, submit: &mut dyn FnMut()) {
        // If the task is awake, it will find the request in the inbox by itself.
        let Some(mut claim) = self.shared.inbox.try_claim_replica() else {
            return submit();
        };

        submit();
        claim.is_done = self.run_inline(true);
    }

    fn serve_queued(&self) {
        if let Some(mut claim) = self.shared.inbox.try_claim_replica() {
            claim.is_done = self.run_inline(false);
        }
    }
}

impl<E: ReplicaEnvironment> ReplicaDriverState<E> {
    /// Runs an iteration, unless the inbox is empty.
    fn run_iteration_for_inputs(&mut self, shared: &SharedNodeState) {
        if shared.inbox.has_inputs() {
            self.run_iteration(shared);
        }
    }

    /// Passes all inputs and the ticks that are due to the replica, lets the replica advance, and sets `next`.
    fn run_iteration(&mut self, shared: &SharedNodeState) {
        if matches!(self.next, ReplicaDriverAction::End(_)) {
            return;
        }

        // A closed inbox ends the driver once it is empty. A crash ends the driver at once.
        let inputs = shared.inbox.drain();
        let inputs = if shared.crashed.load(Ordering::Acquire) { None } else { inputs };
        let Some(inputs) = inputs else {
            self.next = ReplicaDriverAction::End(Ok(()));
            return;
        };

        // This may be the application's thread, which a bug in the replica must not unwind.
        let advanced = catch_unwind(AssertUnwindSafe(|| {
            // After a pause of this process, another may have the directory, and newer writes.
            if let Some(Err(error)) = shared.shelf.tenure.get().map(Tenure::check) {
                let fault = StopReason::Storage(error.to_string());
                shared.fault.failure.set(&fault);
                for input in inputs {
                    refuse_at_shutdown(input, &mut self.effects);
                }
                return Err(fault);
            }

            self.ticker.deliver_inputs_and_ticks(
                self.started.elapsed(),
                inputs,
                &mut self.replica,
                &mut self.effects,
            );
            let outcome = self.replica.advance(self.started.elapsed(), &mut self.effects)?;
            shared.clients.set_why_leaderless(self.replica.why_leaderless(&self.effects));

            if let Some(tenure) = shared.shelf.tenure.get()
                && !tenure.is_settled()
                && !self.replica.has_leases_to_spare()
            {
                tenure.settle();
            }
            Ok(outcome)
        }));
        self.next = match advanced {
            Err(_) => ReplicaDriverAction::End(Err(StopReason::Thread("the replica".into()))),
            Ok(Err(fault)) => ReplicaDriverAction::End(Err(fault)),
            Ok(Ok(_)) if self.replica.is_ready_to_stop() => ReplicaDriverAction::End(Ok(())),
            Ok(Ok(ReplicaAdvanceOutcome::Done)) => ReplicaDriverAction::Sleep,
            Ok(Ok(ReplicaAdvanceOutcome::MoreWork)) => ReplicaDriverAction::RunAgain,
        };

        // Record the failure before closing the inbox, so that each refused call can name the cause.
        if let ReplicaDriverAction::End(result) = &self.next {
            if let Err(fault) = result {
                shared.fault.failure.set(fault);
            }
            shared.close();
        }
    }

    /// Sets `wake_at`, and returns how long the task may wait for an input. Returns `None` if the task must end.
    fn next_wait(&mut self) -> Option<Duration> {
        self.wake_at = match self.next {
            ReplicaDriverAction::Sleep => self.ticker.defer_idle_ticks(&self.replica),
            ReplicaDriverAction::RunAgain => Duration::ZERO,
            ReplicaDriverAction::End(_) => return None,
        };
        Some(self.wake_at.saturating_sub(self.started.elapsed()))
    }

    /// Refuses the requests that are still queued or pending, and returns the result for [`ReplicaDriver::run`].
    fn finish(mut self, shared: &SharedNodeState) -> (Result<(), StopReason>, Option<E>) {
        let result = match self.next {
            ReplicaDriverAction::End(result) => result,
            ReplicaDriverAction::Sleep | ReplicaDriverAction::RunAgain => Ok(()),
        };

        // After a panic the replica's state is unknown, and after a crash no client may be told anything.
        let has_panicked = matches!(result, Err(StopReason::Thread(_)));
        if !shared.crashed.load(Ordering::Acquire) && !has_panicked {
            let unread = shared.inbox.drain().unwrap_or_default();
            for input in unread {
                refuse_at_shutdown(input, &mut self.effects);
            }
            self.replica.step(self.started.elapsed(), ReplicaInput::Stop, &mut self.effects);
            if result.is_ok()
                && let Some(summary) = self.replica.changed_keys_to_store()
            {
                let _only_a_gap_if_lost = self.effects.store_state_file(StateFileWrite::ChangedKeys(summary));
            }
            shared.clients.notify_node_stopped(true);
        }

        (result, Some(self.effects))
    }
}

/// Refuses a request that was still queued when the node stopped.
fn refuse_at_shutdown(input: ReplicaInput, effects: &mut impl ReplicaEnvironment) {
    if let ReplicaInput::Client { client, request, .. } = input {
        for id in request.response_ids() {
            effects.reply(client, Response { id, body: Err(Refusal::Stopping) });
        }
    }
}
