//! Keeps time in a [private map](super).
//!
//! Keys and sessions expire by [log time](crate::replica::machine::expiry), the time that the leader writes into each entry. A private
//! map differs from a cluster in three ways:
//!
//! - **It sleeps while nothing is due.** On waking up, it sets log time by its machine's
//!   [clocks](crate::replica::wall_clock).
//! - **It may wake up late**, if its process was stopped or suspended. Only an entry removes a key, so the map then
//!   holds keys that have long expired, and no request may see them. The [lent map](crate::kv::LentMap) therefore has a
//!   deadline. After it, readers ask the replica, which first [cleans up](super::cleanup).
//! - **Its sessions never expire.** But every release must compute the same map from a log, so no session can be exempt
//!   from its TTL. The replica *renews* the sessions instead, by writes without effect. It does so only when it is
//!   about to append an entry whose log time could expire them.
//!
//! The methods here do nothing on a node with a network, unless they say otherwise. They deal with four clocks:
//!
//! | clock | in the code | what it is |
//! |---|---|---|
//! | monotonic time | `now` | the clock of the task that runs the replica; only differences matter |
//! | uptime | `uptime` | the time since the machine's boot, including suspension |
//! | wall clock | `wall_ms` | milliseconds since 1970; may be set to any time |
//! | log time | `LogTime` | milliseconds, as written into entries; decides what expires |
//!
//! The replica's [`LogClock`] turns monotonic time into log time.
//! It also counts the ticks until the next *time entry*, an entry that only carries a new log time and so makes keys
//! expire.

use std::time::Duration;

use bytes::Bytes;

use super::{PrivateRun, RunKind};
use crate::kv::{Command, LentClock, LogTime, Proposal, Request, RequestId, StateMachine, Write};
use crate::replica::machine::expiry::{LOG_CLOCK_STEP_MAX, LogClock};
use crate::replica::machine::{Replica, ReplicaEnvironment};
use crate::replica::stop::StopReason;
use crate::replica::wall_clock::{ClockReading, LogProgress, WallClockMapping};
use crate::wire::client::Refusal;

/// The longest sleep while a TTL runs. A timer does not notice that the clock is set, or that the
/// machine is suspended.
const WALL_CLOCK_TTL_SLEEP_MAX: Duration = Duration::from_secs(60);

/// A node of a cluster sleeps for at most this many tenths of `LOG_CLOCK_STEP_MAX`, which leaves time to wake up.
const CLUSTER_SLEEP_TENTHS: u32 = 9;

/// How long after the end of a TTL the replica may wake up and still serve requests while it removes the key. If it is
/// later than that, requests wait for the removal.
const EXPIRY_DELAY_MAX: Duration = Duration::from_millis(250);

/// The most renewals in a row, which cover nearly two years with the default session TTL. After a longer sleep or jump
/// of the wall clock, the sessions expire, and their client opens a new one.
const RENEWALS_IN_A_ROW_MAX: u64 = 32_768;

/// The clocks of a private map.
#[derive(Debug)]
pub(super) struct PrivateMapClocks {
    /// Derives log time from the machine's clocks.
    wall_clock: WallClockMapping,
    /// The machine's uptime when log time was last brought up to date, if it is known.
    uptime: Option<Duration>,
    /// Every session was last used at this log time or later. `None` until this run's first entry.
    sessions_renewed_at: Option<LogTime>,
}

impl PrivateMapClocks {
    pub(super) fn new(wall_clock: WallClockMapping) -> Self {
        Self { wall_clock, uptime: None, sessions_renewed_at: None }
    }

    /// Sets `clock` from the machine's clocks. If their relation to log time has changed, it is stored before any entry
    /// carries the new time.
    fn follow_machine(
        &mut self,
        now: Duration,
        clock: &mut LogClock,
        map: &StateMachine,
        log: LogProgress,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), StopReason> {
        self.uptime = effects.uptime();

        // No ticks arrive during a sleep. Subtract the missed ticks from the wait for the next time entry.
        clock.deduct_slept_ticks(now);

        let Some((wall_ms, uptime)) = effects.wall_clock_ms().zip(self.uptime) else { return Ok(()) };
        let reading = ClockReading::new(wall_ms, uptime);
        clock.restart_at(now, self.wall_clock.read_log_time(reading, log));

        // The *anchor* is that relation. While keys have TTLs and the wall clock is wrong, it is also stored at regular
        // *checkpoints*, so that a power cut loses little time.
        if map.keys_with_ttl_count() > 0 {
            self.wall_clock.schedule_checkpoint(reading.wall_ms);
        }
        self.wall_clock.store_if_due(now, |anchor| effects.store_clock_anchor(anchor))
    }

    /// Returns the log time at which the sessions must next be renewed, so that an entry at `latest` does not expire them.
    ///
    /// After a long sleep one renewal is not enough, because the renewing entry would itself expire the sessions. So
    /// they are renewed repeatedly, in steps of half their TTL. With a TTL of 60 minutes and a sleep of 100, the
    /// renewals carry the log times 30, 60 and 90 minutes.
    fn next_renewal(&mut self, map: &StateMachine, latest: LogTime) -> Option<LogTime> {
        let step_ms = map.limits().session_ttl_ms.div_ceil(2);
        let steps_since = |then: LogTime| latest.0.saturating_sub(then.0) / step_ms.max(1);
        match self.sessions_renewed_at {
            Some(at) if map.sessions_len() > 0 && steps_since(at) <= RENEWALS_IN_A_ROW_MAX => {
                let next = LogTime(at.0.saturating_add(step_ms));
                (at < next && next <= latest).then_some(next)
            }
            // Start afresh if there is nothing to renew, or if renewing would take too many entries.
            _ => {
                self.sessions_renewed_at = Some(latest);
                None
            }
        }
    }
}

impl PrivateRun {
    /// Returns whether the sessions must be kept from expiring. Those of a shared map may expire, and a cleanup that does
    /// not keep their clients is about to close them anyway.
    fn renews_sessions(&self) -> bool {
        !self.is_shared && self.cleanup.is_none_or(|cleanup| cleanup.keeps_clients)
    }
}

impl RunKind {
    /// Returns how long this node may sleep before a key or a session needs a tick to expire. `None` means for ever.
    fn time_until_expiry_check(&self, clock: &LogClock, map: &StateMachine) -> Option<Duration> {
        let sleep = clock.time_until_entry(map)?;
        Some(match self {
            Self::Private(_) => sleep.min(WALL_CLOCK_TTL_SLEEP_MAX),
            // The leader of a cluster would take a gap beyond this limit for a pause of its process. Stay below it.
            Self::Member(_) => sleep.min(LOG_CLOCK_STEP_MAX * CLUSTER_SLEEP_TENTHS / 10),
        })
    }

    /// Returns the clock by which the readers of a leader's lent map compute remaining TTLs. `present` is the log time.
    pub(in crate::replica::machine) fn clock_for_loan(
        &self,
        clock: &LogClock,
        map: &StateMachine,
        present: LogTime,
    ) -> LentClock {
        // A private map may sleep until the next key expires, and does not renew the loan meanwhile.
        let (sleep, uptime) = match self {
            Self::Private(run) => {
                (self.time_until_expiry_check(clock, map).unwrap_or_default(), run.clocks.uptime)
            }
            Self::Member(time) => (Duration::ZERO, time.as_ref().map(|time| time.uptime())),
        };
        LentClock {
            log_time: present,
            runs_for: sleep + LOG_CLOCK_STEP_MAX,
            deadline: uptime.and_then(|uptime| loan_deadline(map, present, uptime)),
        }
    }
}

impl Replica {
    /// Returns how long this node may sleep before a key or a session needs a tick to expire. `None` means for ever.
    pub(crate) fn time_until_expiry_check(&self) -> Option<Duration> {
        self.run.time_until_expiry_check(&self.expiry, &self.map)
    }

    /// Brings log time up to date, on any kind of node. Must be called before log time is read.
    ///
    /// If a private map has missed the end of a TTL, a cleanup begins, and requests wait until the expired keys are removed.
    #[inline]
    pub(in crate::replica::machine) fn update_time(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // Log time is known only once the entries of earlier terms are applied.
        if !self.is_leader() || !self.has_applied_current_term() {
            return;
        }

        let before = self.expiry.latest();
        let log = self.log_progress(before);
        let RunKind::Private(run) = &mut self.run else { return self.update_cluster_time(now, effects) };
        if let Err(fault) = run.clocks.follow_machine(now, &mut self.expiry, &self.map, log, effects) {
            self.fault = Some(fault);
        }
        if has_missed_expiry_since(&self.expiry, &self.map, before) {
            run.begin_cleanup_of_expired_keys();
        }
    }

    /// Returns what the rules for the machine's clocks need to know of a log whose time has reached `latest`.
    pub(in crate::replica::machine) fn log_progress(&self, latest: LogTime) -> LogProgress {
        LogProgress {
            term: self.soft_state.term,
            latest,
            last_index: self.raft.last_index(),
            applied: self.map.applied_index(),
            last_ttl_write: self.map.last_ttl_write(),
        }
    }

    /// Renews the sessions of a private map, so that an entry with the log time of `now` does not expire them.
    pub(in crate::replica::machine) fn renew_private_map_sessions(
        &mut self,
        now: Duration,
    ) -> Result<(), Refusal> {
        if !self.run.private().is_some_and(PrivateRun::renews_sessions) {
            return Ok(());
        }

        let latest = self.expiry.log_time_at(now);
        while let Some(at) = self.run.private_mut().and_then(|run| run.clocks.next_renewal(&self.map, latest))
        {
            // Iterate over a clone, which is cheap, because `append_proposal` borrows all of `self`.
            for request in renewals(&self.map.clone()) {
                self.append_proposal(Proposal { at, request })?;
            }
            if let RunKind::Private(run) = &mut self.run {
                run.clocks.sessions_renewed_at = Some(at);
            }
        }
        Ok(())
    }
}

/// Returns whether log time has just jumped from `before` to well after the end of a TTL.
fn has_missed_expiry_since(clock: &LogClock, map: &StateMachine, before: LogTime) -> bool {
    let time_since = |then: LogTime| Duration::from_millis(clock.latest().0.saturating_sub(then.0));
    let jump = time_since(before);
    if jump <= EXPIRY_DELAY_MAX {
        return false;
    }

    let Some(first_expiry) = map.next_key_expiry() else { return false };
    if time_since(first_expiry) <= EXPIRY_DELAY_MAX {
        return false;
    }

    // Each entry removes only so many keys, so the removal of many takes a while, and the first expiry is overdue
    // all that time. A jump of a few hundred milliseconds must not make requests wait for the whole removal. So
    // during a removal, only a long jump counts. `has_expired_keys` tells whether a removal is under way.
    jump >= LOG_CLOCK_STEP_MAX || !map.has_expired_keys()
}

/// Returns the machine's uptime until which a lent map may be read, given that `present` is the log time at `uptime`. By
/// then the replica has removed the next key that expires, unless it was kept from running.
///
/// Returns `None` if no key has a TTL.
fn loan_deadline(map: &StateMachine, present: LogTime, uptime: Duration) -> Option<Duration> {
    let end_ms = map.next_key_expiry()?.0.saturating_add(EXPIRY_DELAY_MAX.as_millis() as u64);

    // Round to milliseconds, as log time does. The map is lent anew whenever the deadline changes.
    let uptime_ms = u64::try_from(uptime.as_millis()).ok()?;
    Some(Duration::from_millis(uptime_ms.saturating_add(end_ms).saturating_sub(present.0)))
}

/// Returns a request for each session that restarts its TTL.
///
/// The log has no request that only renews a session, but every write counts as a use, even a refused one. So each request
/// is a delete that is sure to be refused.
fn renewals(map: &StateMachine) -> impl Iterator<Item = Request> {
    map.session_owners().map(|(session, owner)| {
        // Valid sequence numbers begin at 1, so a write with the number 0 deletes nothing.
        let id = RequestId { session, sequence: 0, acked_below: 0 };
        Request::Write { owner, write: Write { id, command: Command::Delete { key: Bytes::new() } } }
    })
}
