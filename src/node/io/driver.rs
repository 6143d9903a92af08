//! Runs the replica: feeds it inputs from the inbox and clock ticks, and carries out the results.
//!
//! That is the job of one task, which shares the node's own runtime with the network's tasks, so that a request needs no thread
//! switch. While the task sleeps, a blocking caller of a private map may take a few turns in its place: a lone write is then
//! proposed, synced and applied on its caller's thread.

use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::local::EndLinksOnDrop;
use super::ticker::Ticker;
use crate::clerk::connection::inline::InlineReplica;
use crate::node::replica::{AdvanceOutcome, Host, Input, Replica};
use crate::node::shared::{SharedState, lock};
use crate::node::stop::StopReason;
use crate::wire::client::{Refusal, Response};

/// The turns that a caller takes at most: one proposes and syncs its write, the next applies it and responds.
const INLINE_ITERATIONS_MAX: usize = 2;

/// A replica with its host and its clock.
pub struct ReplicaDriver<H> {
    shared: Arc<SharedState>,
    /// `None` once the task has ended.
    state: Mutex<Option<DriverState<H>>>,
}

struct DriverState<H> {
    replica: Replica,
    host: H,
    ticker: Ticker,
    started: Instant,
    /// When the task wakes up by itself.
    wake_at: Duration,
    next: NextAction,
}

/// What follows a turn.
enum NextAction {
    /// Wait for an input or a tick.
    Sleep,
    /// Another turn, at once.
    RunAgain,
    End(Result<(), StopReason>),
}

impl<H: Host> ReplicaDriver<H> {
    /// A driver for the inbox of `shared`. Nothing happens before [`run`](Self::run).
    pub fn new(replica: Replica, host: H, shared: Arc<SharedState>) -> Self {
        let (ticker, started) = (Ticker::new(Duration::ZERO), Instant::now());
        let engine =
            DriverState { replica, host, ticker, started, wake_at: Duration::ZERO, next: NextAction::Sleep };
        Self { shared, state: Mutex::new(Some(engine)) }
    }

    /// The replica's task. Runs until the inbox is closed, the replica may leave, a crash is requested, or the replica fails. On
    /// return every pending request has had a response, except after a crash or a panic. Also returns the host.
    pub async fn run(&self) -> (Result<(), StopReason>, Option<H>) {
        let _links = EndLinksOnDrop(&self.shared);
        let mut wait = lock(&self.state).as_mut().and_then(DriverState::schedule_wakeup);
        while let Some(time) = wait {
            self.shared.inbox.wait(time).await;
            wait = lock(&self.state).as_mut().and_then(|engine| {
                engine.run_iteration(&self.shared);
                engine.schedule_wakeup()
            });
        }
        let engine = lock(&self.state).take();
        engine.map_or((Ok(()), None), |engine| engine.finish(&self.shared))
    }

    /// Takes a caller's turns. Returns whether the task may sleep on.
    fn run_inline(&self) -> bool {
        let Ok(mut engine) = self.state.try_lock() else { return false };
        let Some(engine) = engine.as_mut() else { return false };
        for _ in 0..INLINE_ITERATIONS_MAX {
            if self.shared.inbox.has_inputs() {
                engine.run_iteration(&self.shared);
            }
        }
        matches!(engine.next, NextAction::Sleep)
            && engine.ticker.defer_idle_ticks(&engine.replica) >= engine.wake_at
    }
}

// A panic of the replica ends it.
impl<H> RefUnwindSafe for ReplicaDriver<H> {}

impl<H: Host + Send> InlineReplica for ReplicaDriver<H> {
    fn submit_and_serve(&self, submit: &mut dyn FnMut()) {
        let Some(mut stand_in) = self.shared.inbox.take_over() else { return submit() };
        submit();
        stand_in.is_done = self.run_inline();
    }
}

impl<H: Host> DriverState<H> {
    /// Takes all inputs and the ticks that are due, and carries out their effects.
    fn run_iteration(&mut self, shared: &SharedState) {
        if matches!(self.next, NextAction::End(_)) {
            return;
        }
        let inputs = shared.inbox.drain().filter(|_| !shared.crashed.load(Ordering::Acquire));
        let Some(inputs) = inputs else { return self.next = NextAction::End(Ok(())) };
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
            Err(_) => NextAction::End(Err(StopReason::Thread("the replica".into()))),
            Ok(Err(fault)) => NextAction::End(Err(fault)),
            Ok(Ok(_)) if self.replica.is_ready_to_stop() => NextAction::End(Ok(())),
            Ok(Ok(AdvanceOutcome::Done)) => NextAction::Sleep,
            Ok(Ok(AdvanceOutcome::MoreWork)) => NextAction::RunAgain,
        };
        if matches!(self.next, NextAction::End(_)) {
            shared.close();
        }
    }

    /// How long the task waits for an input. `None`: it ends.
    fn schedule_wakeup(&mut self) -> Option<Duration> {
        self.wake_at = match self.next {
            NextAction::Sleep => self.ticker.defer_idle_ticks(&self.replica),
            NextAction::RunAgain => Duration::ZERO,
            NextAction::End(_) => return None,
        };
        Some(self.wake_at.saturating_sub(self.started.elapsed()))
    }

    fn finish(mut self, shared: &SharedState) -> (Result<(), StopReason>, Option<H>) {
        let result = match self.next {
            NextAction::End(result) => result,
            NextAction::Sleep | NextAction::RunAgain => Ok(()),
        };
        // After a panic the replica's state is unknown.
        let has_panicked = matches!(result, Err(StopReason::Thread(_)));
        if !shared.crashed.load(Ordering::Acquire) && !has_panicked {
            let unread = shared.inbox.drain().unwrap_or_default();
            unread.into_iter().for_each(|input| refuse_at_shutdown(input, &mut self.host));
            self.replica.step(self.started.elapsed(), Input::Stop, &mut self.host);
            shared.clients.notify_node_stopped(true);
        }
        (result, Some(self.host))
    }
}

/// Refuses a request that was still queued when the node stopped.
fn refuse_at_shutdown(input: Input, host: &mut impl Host) {
    if let Input::Client { client, request, .. } = input {
        request
            .response_ids()
            .for_each(|id| host.reply(client, Response { id, body: Err(Refusal::Stopping) }));
    }
}
