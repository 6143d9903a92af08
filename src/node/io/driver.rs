//! The replica's task: feeds it inputs from the inbox and clock ticks, and carries out the results. It shares the node's own
//! runtime with the network's tasks, so a request needs no thread switch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::inbox::Inbox;
use crate::config::TICK;
use crate::node::replica::{Advanced, Host, Input, Replica};
use crate::node::stop::StopReason;
use crate::wire::client::{Refusal, Response};

/// Runs until the inbox is closed, the replica may leave, a crash is requested, or the replica fails. On return every pending
/// request has had a response, except after a crash.
pub async fn run(
    mut replica: Replica,
    inbox: &Inbox,
    crashed: &AtomicBool,
    host: &mut impl Host,
) -> Result<(), StopReason> {
    let started = Instant::now();
    let result = work(&mut replica, started, inbox, crashed, host).await;
    if !crashed.load(Ordering::Acquire) {
        inbox.close();
        let unread = inbox.drain().unwrap_or_default();
        unread.into_iter().for_each(|input| refuse(input, host));
        replica.step(started.elapsed(), Input::Stop, host);
    }
    result
}

async fn work(
    replica: &mut Replica,
    started: Instant,
    inbox: &Inbox,
    crashed: &AtomicBool,
    host: &mut impl Host,
) -> Result<(), StopReason> {
    let (mut ticker, mut advanced) = (Ticker::new(Duration::ZERO), Advanced::Wholly);
    loop {
        let wait = match advanced {
            Advanced::Wholly => ticker.doze(replica).saturating_sub(started.elapsed()),
            Advanced::Partly => Duration::ZERO,
        };
        inbox.wait(wait).await;
        let inputs = inbox.drain();
        if crashed.load(Ordering::Acquire) {
            return Ok(());
        }
        let Some(inputs) = inputs else { return Ok(()) };
        ticker.step(started.elapsed(), inputs, replica, host);
        advanced = replica.advance(started.elapsed(), host)?;
        if replica.may_leave() {
            return Ok(());
        }
    }
}

/// Refuses a request that was still queued when the node stopped.
fn refuse(input: Input, host: &mut impl Host) {
    if let Input::Client { client, request, .. } = input {
        request.ids().for_each(|id| host.reply(client, Response { id, body: Err(Refusal::Stopping) }));
    }
}

/// Maximum of late ticks that are made up for, so that a busy leader still sends heartbeats. Less than the shortest election
/// timeout, because no message is received between them.
pub const LATE_MAX: u32 = 3;

/// Maximum of ticks that an idle node coalesces: waking up costs more than the work of an idle tick.
const TOGETHER_MAX: u32 = 8;

/// Turns a host's clock into ticks.
#[derive(Debug)]
pub struct Ticker {
    next: Duration,
    /// This many ticks from `next` on are no-ops, and are deferred until the next wake-up.
    idle: u32,
}

impl Ticker {
    /// For a replica that starts `now`.
    pub fn new(now: Duration) -> Self {
        Self { next: now + TICK, idle: 0 }
    }

    /// When the task must wake up for the next tick.
    pub fn wake_at(&self) -> Duration {
        self.next + TICK * self.idle
    }

    /// For an idle replica: defers the ticks that would do nothing, and returns [`wake_at`](Self::wake_at).
    pub fn doze(&mut self, replica: &Replica) -> Duration {
        self.idle = replica.acts_in().clamp(1, TOGETHER_MAX) - 1;
        self.wake_at()
    }

    /// Gives the replica its inputs and the ticks that are due. Returns the number of ticks.
    pub fn step(
        &mut self,
        now: Duration,
        inputs: impl IntoIterator<Item = Input>,
        replica: &mut Replica,
        host: &mut impl Host,
    ) -> u32 {
        let mut put_off = 0;
        while put_off < self.idle && self.next <= now {
            replica.step(now, Input::Tick, host);
            (put_off, self.next) = (put_off + 1, self.next + TICK);
        }
        // Inputs go before any tick that acts, so that after a pause the leader is heard before the election timeout fires.
        inputs.into_iter().for_each(|input| replica.step(now, input, host));
        let (ticks, next) = due(self.next, now);
        (0..ticks).for_each(|_| replica.step(now, Input::Tick, host));
        *self = Self { next, idle: 0 };
        put_off + ticks
    }
}

/// The number of ticks due at `now` if the next was due at `next`, and when the following tick is due. Ticks missed during a
/// pause of the process are skipped: time in which no message could be received must not count towards a timeout.
pub fn due(next: Duration, now: Duration) -> (u32, Duration) {
    let Some(late) = now.checked_sub(next) else { return (0, next) };
    let ticks = late.as_nanos() / TICK.as_nanos() + 1;
    match u32::try_from(ticks) {
        Ok(ticks) if ticks <= LATE_MAX => (ticks, next + TICK * ticks),
        _ => (LATE_MAX, now + TICK),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_keep_pace_and_a_pause_swallows_them() {
        assert_eq!(due(TICK, TICK / 2), (0, TICK));
        assert_eq!(due(TICK, TICK), (1, TICK * 2));
        assert_eq!(due(TICK, TICK * 3 + TICK / 2), (3, TICK * 4));
        assert_eq!(due(TICK, TICK * 100), (LATE_MAX, TICK * 101));
    }
}
