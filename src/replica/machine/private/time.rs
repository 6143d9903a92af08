//! Keeps time in a private map, which has no network and whose clients live in its own process.
//!
//! Keys and sessions expire by [log time](crate::replica::machine::expiry), the time that the leader writes into each entry. A private
//! map differs from a cluster in three ways:
//!
//! - **It sleeps while nothing is due.** On waking up, it sets log time by its machine's
//!   [clocks](crate::replica::wall_clock).
//! - **It may wake up late**, if its process was stopped or suspended. Only an entry removes a key, so the map then
//!   holds keys that have long expired, and no request may see them. The clone of the map that is *lent* to in-process
//!   readers therefore has a deadline. After it, readers ask the replica, which first [cleans up](super::cleanup).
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
//! `self.expiry`, a [`LogClock`], turns monotonic time into log time, and `self.expiry.latest()` is its last reading.
//! It also counts the ticks until the next *time entry*, an entry that only carries a new log time and so makes keys
//! expire.

use std::time::Duration;

use bytes::Bytes;

use crate::kv::{Command, LogTime, Proposal, Request, RequestId, Write};
use crate::raft::RoleKind;
use crate::replica::machine::expiry::{LOG_CLOCK_STEP_MAX, LogClock, TimeEntryPolicy};
use crate::replica::machine::{Replica, ReplicaEnvironment};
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
pub(in crate::replica::machine) struct PrivateMapClocks {
    /// Derives log time from the machine's clocks.
    wall_clock: WallClockMapping,
    /// The machine's uptime when log time was last brought up to date, if it is known.
    uptime: Option<Duration>,
    /// Every session was last used at this log time or later. `None` until this run's first entry.
    sessions_renewed_at: Option<LogTime>,
}

impl PrivateMapClocks {
    /// Creates the clocks, and tells `expiry` not to propose the entries that a private map does not need.
    pub(in crate::replica::machine) fn new(wall_clock: WallClockMapping, expiry: &mut LogClock) -> Self {
        expiry.policy = TimeEntryPolicy { expires_sessions: false, writes_log_time: false };
        Self { wall_clock, uptime: None, sessions_renewed_at: None }
    }
}

impl Replica {
    /// Returns how long this node may sleep before a key or a session needs a tick to expire. `None` means for ever.
    pub(crate) fn time_until_expiry_check(&self) -> Option<Duration> {
        let sleep = self.expiry.time_until_entry(&self.map)?;
        Some(match &self.private_time {
            Some(_) => sleep.min(WALL_CLOCK_TTL_SLEEP_MAX),
            // The leader of a cluster would take a gap beyond this limit for a pause of its process. Stay below it.
            None => sleep.min(LOG_CLOCK_STEP_MAX * CLUSTER_SLEEP_TENTHS / 10),
        })
    }

    /// Brings log time up to date, on any kind of node. Must be called before log time is read.
    #[inline]
    pub(in crate::replica::machine) fn update_time(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.update_private_time(now, effects);
        self.update_cluster_time(now, effects);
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

    /// Brings the log time of a private map up to date.
    ///
    /// If the replica has missed the end of a TTL, a cleanup begins, and requests wait until the expired keys are
    /// removed.
    fn update_private_time(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        let Some(clocks) = &mut self.private_time else { return };

        // Log time is known only once the entries of earlier terms are applied.
        if self.soft_state.role != RoleKind::Leader || self.map.applied().term != self.soft_state.term {
            return;
        }

        let before = self.expiry.latest();
        clocks.uptime = effects.uptime();

        // No ticks arrive during a sleep. Subtract the missed ticks from the wait for the next time entry.
        self.expiry.deduct_slept_ticks(now);

        if let Some((wall_ms, uptime)) = effects.wall_clock_ms().zip(clocks.uptime) {
            self.follow_machine_clocks(now, ClockReading::new(wall_ms, uptime), effects);
        }

        if self.has_missed_expiry_since(before) {
            self.begin_cleanup_of_expired_keys();
        }
    }

    /// Sets log time from the machine's clocks. If their relation to log time has changed, it is stored before any
    /// entry carries the new time.
    fn follow_machine_clocks(
        &mut self,
        now: Duration,
        reading: ClockReading,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let log = self.log_progress(self.expiry.latest());
        let Some(PrivateMapClocks { wall_clock: mapping, .. }) = &mut self.private_time else { return };
        // Set the clock of log time, so that it shows the computed time at `now`.
        self.expiry.restart_at(now, mapping.read_log_time(reading, log));

        // The *anchor* is that relation. While keys have TTLs and the wall clock is wrong, it is also stored at regular
        // *checkpoints*, so that a power cut loses little time.
        if self.map.keys_with_ttl_count() > 0 {
            mapping.schedule_checkpoint(reading.wall_ms);
        }
        if let Err(fault) = mapping.store_if_due(now, |anchor| effects.store_clock_anchor(anchor)) {
            self.fault = Some(fault);
        }
    }

    /// Returns whether log time has just jumped from `before` to well after the end of a TTL.
    fn has_missed_expiry_since(&self, before: LogTime) -> bool {
        let time_since = |then: LogTime| Duration::from_millis(self.expiry.latest().0.saturating_sub(then.0));
        let jump = time_since(before);
        if jump <= EXPIRY_DELAY_MAX {
            return false;
        }

        let Some(first_expiry) = self.map.next_key_expiry() else { return false };
        if time_since(first_expiry) <= EXPIRY_DELAY_MAX {
            return false;
        }

        // Each entry removes only so many keys, so the removal of many takes a while, and the first expiry is overdue
        // all that time. A jump of a few hundred milliseconds must not make requests wait for the whole removal. So
        // during a removal, only a long jump counts. `has_expired_keys` tells whether a removal is under way.
        jump >= LOG_CLOCK_STEP_MAX || !self.map.has_expired_keys()
    }

    /// Returns the machine's uptime until which a lent map may be read. By then the replica has removed the next key
    /// that expires, unless it was kept from running.
    ///
    /// Returns `None` if no key has a TTL.
    pub(in crate::replica::machine) fn loan_deadline(&self) -> Option<Duration> {
        let uptime = match &self.cluster_time {
            Some(time) => time.uptime(),
            None => self.private_time.as_ref()?.uptime?,
        };
        let end_ms = self.map.next_key_expiry()?.0.saturating_add(EXPIRY_DELAY_MAX.as_millis() as u64);

        // Round to milliseconds, as log time does. The map is lent anew whenever the deadline changes.
        let uptime_ms = u64::try_from(uptime.as_millis()).ok()?;
        let deadline_ms = uptime_ms.saturating_add(end_ms).saturating_sub(self.present_log_time().0);
        Some(Duration::from_millis(deadline_ms))
    }

    /// Renews the sessions of a private map, so that an entry with the log time of `now` does not expire them.
    ///
    /// After a long sleep one renewal is not enough, because the renewing entry would itself expire the sessions. So
    /// they are renewed repeatedly, in steps of half their TTL. With a TTL of 60 minutes and a sleep of 100, the
    /// renewals carry the log times 30, 60 and 90 minutes.
    pub(in crate::replica::machine) fn renew_private_map_sessions(
        &mut self,
        now: Duration,
    ) -> Result<(), Refusal> {
        // There is nothing to do where sessions may expire: in a cluster, and in a map that several processes share.
        if !self.clients_end_with_node() {
            return Ok(());
        }
        let Some(clocks) = &self.private_time else { return Ok(()) };

        // A cleanup removes what earlier runs of the map have left. Unless it keeps their clients, it is about to close
        // all sessions anyway.
        if let Some(cleanup) = &self.cleanup
            && !cleanup.keeps_clients()
        {
            return Ok(());
        }

        // Start afresh if there is nothing to renew, or if renewing would take too many entries.
        let step_ms = self.map.limits().session_ttl_ms.div_ceil(2);
        let latest = self.expiry.log_time_at(now);
        let steps_since = |then: LogTime| latest.0.saturating_sub(then.0) / step_ms.max(1);
        let mut renewed_at = match clocks.sessions_renewed_at {
            Some(at) if self.map.sessions_len() > 0 && steps_since(at) <= RENEWALS_IN_A_ROW_MAX => at,
            _ => {
                self.set_sessions_renewed_at(latest);
                return Ok(());
            }
        };

        // Renew once for each whole step up to the current log time. The second condition ends the loop if a step makes
        // no progress.
        loop {
            let next = LogTime(renewed_at.0.saturating_add(step_ms));
            if next > latest || next == renewed_at {
                return Ok(());
            }

            self.use_all_sessions(next)?;
            self.set_sessions_renewed_at(next);
            renewed_at = next;
        }
    }

    /// Restarts the TTL of every session at the log time `at`.
    ///
    /// The log has no request that only renews a session, but every write counts as a use, even a refused one. So this
    /// appends for each session a delete that is sure to be refused.
    fn use_all_sessions(&mut self, at: LogTime) -> Result<(), Refusal> {
        // Iterate over a clone, which is cheap, because `append_proposal` borrows all of `self`.
        for (session, owner) in self.map.clone().session_owners() {
            // Valid sequence numbers begin at 1, so a write with the number 0 deletes nothing.
            let id = RequestId { session, sequence: 0, acked_below: 0 };
            let write = Write { id, command: Command::Delete { key: Bytes::new() } };
            self.append_proposal(Proposal { at, request: Request::Write { owner, write } })?;
        }
        Ok(())
    }

    fn set_sessions_renewed_at(&mut self, at: LogTime) {
        if let Some(clocks) = &mut self.private_time {
            clocks.sessions_renewed_at = Some(at);
        }
    }
}
