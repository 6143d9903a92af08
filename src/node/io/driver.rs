//! Runs the replica: feeds it inputs from the inbox and clock ticks, and carries out the results.
//!
//! That is the job of one task, which shares the node's own runtime with the network's tasks, so that a request needs no thread
//! switch. While the task sleeps, a blocking caller of a private map may take a few turns in its place: a lone write is then
//! proposed, synced and applied on its caller's thread.

use std::panic::{AssertUnwindSafe, RefUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::local::EndLinks;
use super::ticker::Ticker;
use crate::clerk::connection::inline::InlineReplica;
use crate::node::replica::{Advanced, Host, Input, Replica};
use crate::node::shared::{Shared, lock};
use crate::node::stop::StopReason;
use crate::wire::client::{Refusal, Response};

/// The turns that a caller takes at most: one proposes and syncs its write, the next applies it and responds.
const CALLER_TURNS: usize = 2;

/// A replica with its host and its clock.
pub struct Driver<H> {
    shared: Arc<Shared>,
    /// `None` once the task has ended.
    engine: Mutex<Option<Engine<H>>>,
}

struct Engine<H> {
    replica: Replica,
    host: H,
    ticker: Ticker,
    started: Instant,
    /// When the task wakes up by itself.
    armed: Duration,
    next: Next,
}

/// What follows a turn.
enum Next {
    /// Wait for an input or a tick.
    Sleep,
    /// Another turn, at once.
    Turn,
    End(Result<(), StopReason>),
}

impl<H: Host> Driver<H> {
    /// A driver for the inbox of `shared`. Nothing happens before [`run`](Self::run).
    pub fn new(replica: Replica, host: H, shared: Arc<Shared>) -> Self {
        let (ticker, started) = (Ticker::new(Duration::ZERO), Instant::now());
        let engine = Engine { replica, host, ticker, started, armed: Duration::ZERO, next: Next::Sleep };
        Self { shared, engine: Mutex::new(Some(engine)) }
    }

    /// The replica's task. Runs until the inbox is closed, the replica may leave, a crash is requested, or the replica fails. On
    /// return every pending request has had a response, except after a crash or a panic. Also returns the host.
    pub async fn run(&self) -> (Result<(), StopReason>, Option<H>) {
        let _links = EndLinks(&self.shared);
        let mut wait = lock(&self.engine).as_mut().and_then(Engine::arm);
        while let Some(time) = wait {
            self.shared.inbox.wait(time).await;
            wait = lock(&self.engine).as_mut().and_then(|engine| {
                engine.turn(&self.shared);
                engine.arm()
            });
        }
        let engine = lock(&self.engine).take();
        engine.map_or((Ok(()), None), |engine| engine.end(&self.shared))
    }

    /// Takes a caller's turns. Returns whether the task may sleep on.
    fn take_turns(&self) -> bool {
        let Ok(mut engine) = self.engine.try_lock() else { return false };
        let Some(engine) = engine.as_mut() else { return false };
        for _ in 0..CALLER_TURNS {
            if self.shared.inbox.has_inputs() {
                engine.turn(&self.shared);
            }
        }
        matches!(engine.next, Next::Sleep) && engine.ticker.doze(&engine.replica) >= engine.armed
    }
}

// A panic of the replica ends it.
impl<H> RefUnwindSafe for Driver<H> {}

impl<H: Host + Send> InlineReplica for Driver<H> {
    fn submit_and_serve(&self, submit: &mut dyn FnMut()) {
        let Some(mut stand_in) = self.shared.inbox.stand_in() else { return submit() };
        submit();
        stand_in.is_done = self.take_turns();
    }
}

impl<H: Host> Engine<H> {
    /// Takes all inputs and the ticks that are due, and carries out their effects.
    fn turn(&mut self, shared: &Shared) {
        if matches!(self.next, Next::End(_)) {
            return;
        }
        let inputs = shared.inbox.drain().filter(|_| !shared.crashed.load(Ordering::Acquire));
        let Some(inputs) = inputs else { return self.next = Next::End(Ok(())) };
        // This may be the application's thread, which a bug of the replica must not unwind.
        let advanced = catch_unwind(AssertUnwindSafe(|| {
            self.ticker.step(self.started.elapsed(), inputs, &mut self.replica, &mut self.host);
            self.replica.advance(self.started.elapsed(), &mut self.host)
        }));
        self.next = match advanced {
            Err(_) => Next::End(Err(StopReason::Thread("the replica".into()))),
            Ok(Err(fault)) => Next::End(Err(fault)),
            Ok(Ok(_)) if self.replica.may_leave() => Next::End(Ok(())),
            Ok(Ok(Advanced::Wholly)) => Next::Sleep,
            Ok(Ok(Advanced::Partly)) => Next::Turn,
        };
        if matches!(self.next, Next::End(_)) {
            shared.close();
        }
    }

    /// How long the task waits for an input. `None`: it ends.
    fn arm(&mut self) -> Option<Duration> {
        self.armed = match self.next {
            Next::Sleep => self.ticker.doze(&self.replica),
            Next::Turn => Duration::ZERO,
            Next::End(_) => return None,
        };
        Some(self.armed.saturating_sub(self.started.elapsed()))
    }

    fn end(mut self, shared: &Shared) -> (Result<(), StopReason>, Option<H>) {
        let result = match self.next {
            Next::End(result) => result,
            Next::Sleep | Next::Turn => Ok(()),
        };
        // After a panic the replica's state is unknown.
        let has_panicked = matches!(result, Err(StopReason::Thread(_)));
        if !shared.crashed.load(Ordering::Acquire) && !has_panicked {
            let unread = shared.inbox.drain().unwrap_or_default();
            unread.into_iter().for_each(|input| refuse(input, &mut self.host));
            self.replica.step(self.started.elapsed(), Input::Stop, &mut self.host);
            shared.clients.node_ended(true);
        }
        (result, Some(self.host))
    }
}

/// Refuses a request that was still queued when the node stopped.
fn refuse(input: Input, host: &mut impl Host) {
    if let Input::Client { client, request, .. } = input {
        request.ids().for_each(|id| host.reply(client, Response { id, body: Err(Refusal::Stopping) }));
    }
}
