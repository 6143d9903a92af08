//! Runs the replica: feeds it inputs from the inbox and clock ticks, and carries out the results.
//!
//! That is the job of one task, which shares the node's own runtime with the network's tasks, so that a request needs no thread
//! switch. While the task sleeps, a blocking caller of a private map may take a few turns in its place: a lone write is then
//! proposed, synced and applied on its caller's thread.

use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::local::LocalLinksGuard;
use super::ticker::Ticker;
use crate::clerk::connection::inline::CallerThreadReplica;
use crate::node::core::replica::{Replica, ReplicaAdvanceOutcome, ReplicaHost, ReplicaInput};
use crate::node::core::stop::StopReason;
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{Refusal, Response};

/// The turns that a caller takes at most: one proposes and syncs its write, the next applies it and responds.
const INLINE_REPLICA_ITERATIONS_MAX: usize = 2;

/// A replica with its host and its clock.
pub struct ReplicaDriver<H> {
    shared: Arc<SharedNodeState>,
    /// `None` once the task has ended.
    state: Mutex<Option<ReplicaDriverState<H>>>,
}

struct ReplicaDriverState<H> {
    replica: Replica,
    host: H,
    ticker: Ticker,
    started: Instant,
    /// When the task wakes up by itself.
    wake_at: Duration,
    next: ReplicaDriverAction,
}

/// What follows a turn.
enum ReplicaDriverAction {
    /// Wait for an input or a tick.
    Sleep,
    /// Another turn, at once.
    RunAgain,
    End(Result<(), StopReason>),
}

impl<H: ReplicaHost> ReplicaDriver<H> {
    /// A driver for the inbox of `shared`. Nothing happens before [`run`](Self::run).
    pub fn new(replica: Replica, host: H, shared: Arc<SharedNodeState>) -> Self {
        let ticker = Ticker::new(Duration::ZERO);
        let started = Instant::now();
        let engine = ReplicaDriverState {
            replica,
            host,
            ticker,
            started,
            wake_at: Duration::ZERO,
            next: ReplicaDriverAction::Sleep,
        };
        Self { shared, state: Mutex::new(Some(engine)) }
    }

    /// The replica's task. Runs until the inbox is closed, the replica may leave, a crash is requested, or the replica fails. On
    /// return every pending request has had a response, except after a crash or a panic. Also returns the host.
    pub async fn run(&self) -> (Result<(), StopReason>, Option<H>) {
        let _links = LocalLinksGuard(&self.shared);
        let mut wait = lock(&self.state).as_mut().and_then(ReplicaDriverState::next_wait);
        while let Some(time) = wait {
            self.shared.inbox.wait(time).await;
            wait = lock(&self.state).as_mut().and_then(|engine| {
                engine.run_iteration(&self.shared);
                engine.next_wait()
            });
        }
        let engine = lock(&self.state).take();
        engine.map_or((Ok(()), None), |engine| engine.finish(&self.shared))
    }

    /// Takes a caller's turns. Returns whether the task may sleep on.
    fn run_inline(&self) -> bool {
        let Ok(mut engine) = self.state.try_lock() else { return false };
        let Some(engine) = engine.as_mut() else { return false };
        for _ in 0..INLINE_REPLICA_ITERATIONS_MAX {
            if self.shared.inbox.has_inputs() {
                engine.run_iteration(&self.shared);
            }
        }
        matches!(engine.next, ReplicaDriverAction::Sleep)
            && engine.ticker.defer_idle_ticks(&engine.replica) >= engine.wake_at
    }
}

// A panic of the replica ends it.
impl<H> RefUnwindSafe for ReplicaDriver<H> {}

impl<H: ReplicaHost + Send> CallerThreadReplica for ReplicaDriver<H> {
    fn submit_and_serve(&self, submit: &mut dyn FnMut()) {
        let Some(mut stand_in) = self.shared.inbox.try_claim_replica() else {
            return submit();
        };
        submit();
        stand_in.is_done = self.run_inline();
    }
}

impl<H: ReplicaHost> ReplicaDriverState<H> {
    /// Takes all inputs and the ticks that are due, and carries out their effects.
    fn run_iteration(&mut self, shared: &SharedNodeState) {
        if matches!(self.next, ReplicaDriverAction::End(_)) {
            return;
        }
        let inputs = shared.inbox.drain();
        let inputs = if shared.crashed.load(Ordering::Acquire) { None } else { inputs };
        let Some(inputs) = inputs else { return self.next = ReplicaDriverAction::End(Ok(())) };
        // This may be the application's thread, which a bug of the replica must not unwind.
        let advanced = catch_unwind(AssertUnwindSafe(|| {
            self.ticker.deliver_inputs_and_ticks(
                self.started.elapsed(),
                inputs,
                &mut self.replica,
                &mut self.host,
            );
            self.replica.advance(self.started.elapsed(), &mut self.host)
        }));
        self.next = match advanced {
            Err(_) => ReplicaDriverAction::End(Err(StopReason::Thread("the replica".into()))),
            Ok(Err(fault)) => ReplicaDriverAction::End(Err(fault)),
            Ok(Ok(_)) if self.replica.is_ready_to_stop() => ReplicaDriverAction::End(Ok(())),
            Ok(Ok(ReplicaAdvanceOutcome::Done)) => ReplicaDriverAction::Sleep,
            Ok(Ok(ReplicaAdvanceOutcome::MoreWork)) => ReplicaDriverAction::RunAgain,
        };
        if let ReplicaDriverAction::End(result) = &self.next {
            if let Some(fault) = result.as_ref().err() {
                shared.failure.set(fault);
            }
            shared.close();
        }
    }

    /// How long the task waits for an input. `None`: it ends.
    fn next_wait(&mut self) -> Option<Duration> {
        self.wake_at = match self.next {
            ReplicaDriverAction::Sleep => self.ticker.defer_idle_ticks(&self.replica),
            ReplicaDriverAction::RunAgain => Duration::ZERO,
            ReplicaDriverAction::End(_) => return None,
        };
        Some(self.wake_at.saturating_sub(self.started.elapsed()))
    }

    fn finish(mut self, shared: &SharedNodeState) -> (Result<(), StopReason>, Option<H>) {
        let result = match self.next {
            ReplicaDriverAction::End(result) => result,
            ReplicaDriverAction::Sleep | ReplicaDriverAction::RunAgain => Ok(()),
        };
        // After a panic the replica's state is unknown.
        let has_panicked = matches!(result, Err(StopReason::Thread(_)));
        if !shared.crashed.load(Ordering::Acquire) && !has_panicked {
            let unread = shared.inbox.drain().unwrap_or_default();
            for input in unread {
                refuse_at_shutdown(input, &mut self.host);
            }
            self.replica.step(self.started.elapsed(), ReplicaInput::Stop, &mut self.host);
            shared.clients.notify_node_stopped(true);
        }
        (result, Some(self.host))
    }
}

/// Refuses a request that was still queued when the node stopped.
fn refuse_at_shutdown(input: ReplicaInput, host: &mut impl ReplicaHost) {
    if let ReplicaInput::Client { client, request, .. } = input {
        for id in request.response_ids() {
            host.reply(client, Response { id, body: Err(Refusal::Stopping) });
        }
    }
}
