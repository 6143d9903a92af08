//! Log time: the clock by which keys with a TTL, leases and sessions expire.
//!
//! All members must expire the same keys at the same log index, so none of them may consult its own clock. Instead, the
//! leader writes a time into each entry, and a key expires when an entry with a late enough time is applied. Log time
//! follows true time, also while the map is closed and although a wall clock may be wrong.
//!
//! # The rules
//!
//! They are the same for a [private map](super::private), a single node and a cluster. Only the leader applies them.
//!
//! 1. **Each member has an *anchor*,** which ties log time to the clocks of its machine. The anchors are part of the map, so
//!    they are in its log, its snapshots and its backups.
//! 2. **Within a boot, a member counts by its *uptime*,** which includes suspension and cannot be set. If the wall clock is
//!    set, the anchor only remembers the clock's new *baseline*, its offset from log time.
//! 3. **A reboot or a restore opens a *gap*,** which the wall clock measures from a baseline. The gap stays open while the
//!    clock is behind that baseline, and for the first 15 minutes of the boot, in which a time server may still set it.
//! 4. **Log time is the latest time that a quorum *claims*** by rules 2 and 3. It never goes back.
//! 5. **A write that sets a TTL *spends* all open gaps,** because counting one later would end that TTL early.
//! 6. **Changed anchors enter the log at once,** and so before any such write. The passing of time changes no anchor, and
//!    a map has none until it needs them.
//!
//! For example, a map is closed at log time 10 s with the clock at 12:00:00, and the machine reboots:
//!
//! - If the map is opened with the clock at 12:05:00, the gap is 300 s. Log time continues at 310 s.
//! - If the clock shows 11:00:00, it is late, and log time continues at 10 s. A minute later, at log time 70 s, the
//!   clock is corrected to 12:06:00. That is 300 s above the baseline, so log time jumps to 370 s.
//!
//! Some cases look the same to any rules:
//!
//! - A clock that is ahead after a boot looks like a long gap. So does the right clock, if the anchor has only seen a late
//!   one. On a quorum, both end TTLs early.
//! - The end of a virtual machine's pause looks like a clock that is set ahead. That time is lost, and TTLs end late.
//!
//! # The parts
//!
//! | module | job |
//! |---|---|
//! | [`baselines`], [`anchor`] | what one member claims |
//! | [`anchors`] | all anchors, their bytes, and when to store them |
//! | [`quorum`] | how the leader of a cluster hears the others, and counts an outage |
//! | [`log_clock`] | the leader's clock between two readings, and the entries that only carry the time |
//! | [`sleep`] | how long a leader may leave its clocks unread |
//!
//! Every `now` is a [`Duration`] on this process's monotonic clock, and a *tick* is one 10 ms step of the replica.

pub(crate) mod anchor;
pub(crate) mod anchors;
pub(crate) mod baselines;
pub(super) mod log_clock;
mod quorum;
mod sleep;

use std::time::Duration;

use self::anchor::Anchor;
use self::anchors::Anchors;
use self::quorum::Poll;
use super::{Replica, ReplicaEnvironment};
use crate::kv::{LogTime, Request, WriteOperation};
use crate::replica::membership::files::StateFileWrite;
use crate::wire::client::Refusal;
use crate::wire::notes::ClockReading;

/// How far two times may differ, in milliseconds, and still agree.
const AGREEMENT_MS: u64 = 250;

/// What a node knows of the time.
#[derive(Debug)]
pub(super) struct Timekeeper {
    /// The anchor from the file `CLOCK` of an earlier release, until the map can do without it.
    inherited: Option<Anchor>,
    /// `None` unless this node leads, and has applied the entries of earlier terms.
    lead: Option<Lead>,
}

/// What a leader knows of the time.
#[derive(Debug)]
struct Lead {
    anchors: Anchors,
    /// The latest reading of this machine's clocks.
    reading: ClockReading,
    /// Whether the anchors must enter the log.
    is_store_due: bool,
    /// Whether a write may set a TTL without more ado: no gap is open, and the log has the anchors.
    is_ready_for_ttls: bool,
    poll: Poll,
    /// The time that has passed beyond the leader's log time, and that no entry has recorded yet.
    outage: Duration,
}

impl Timekeeper {
    /// Forgets what this node knew as a leader.
    pub(super) fn forget_lead(&mut self) {
        self.lead = None;
    }
}

impl Replica {
    /// Ties log time to the machines' clocks. Must be called before the first input. `inherited` is this node's anchor from an
    /// earlier release.
    pub(crate) fn keep_time(&mut self, inherited: Option<Anchor>) {
        self.time = Some(Timekeeper { inherited, lead: None });
    }

    #[inline]
    fn lead(&self) -> Option<&Lead> {
        self.time.as_ref()?.lead.as_ref()
    }

    #[inline]
    fn lead_mut(&mut self) -> Option<&mut Lead> {
        self.time.as_mut()?.lead.as_mut()
    }

    /// Returns the leader's log time at its latest reading, plus the outage that no entry has recorded yet.
    #[inline]
    pub(super) fn present_log_time(&self) -> LogTime {
        let outage_ms = self.lead().map_or(0, |lead| lead.outage.as_millis() as u64);
        LogTime(self.expiry.latest().0.saturating_add(outage_ms))
    }

    /// Brings a leader's time up to date. Must be called before log time is read.
    #[inline]
    pub(super) fn update_time(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        // Log time and the anchors are known only once the entries of earlier terms are applied.
        if self.time.is_none() || !self.has_applied_current_term() {
            return;
        }
        if self.is_leader()
            && let Some(reading) = effects.read_clocks()
        {
            self.follow_clocks(now, reading, effects);
        }

        let needs_inherited = self.map.anchors().is_empty() && self.map.keys_with_ttl_count() > 0;
        if !needs_inherited && self.time.as_mut().and_then(|time| time.inherited.take()).is_some() {
            let _removed_at_the_next_open = effects.store_state_file(StateFileWrite::RemoveClock);
        }
    }

    /// Applies the rules to a `reading` of the leader's own clocks.
    fn follow_clocks(&mut self, now: Duration, reading: ClockReading, effects: &mut impl ReplicaEnvironment) {
        let Some(time) = &mut self.time else { return };
        let is_news = time.lead.as_ref().is_none_or(|lead| lead.reading != reading);
        let lead = time.lead.get_or_insert_with(|| {
            let (own, members) = (self.membership.node_id(), self.raft.configuration());
            let mut anchors = Anchors::load(self.map.anchors(), own, time.inherited.as_ref(), reading);
            anchors.retain(|id| members.members_and_leaving_voters().any(|(member, _)| *member == id));
            Lead {
                anchors,
                reading,
                is_store_due: false,
                is_ready_for_ttls: false,
                poll: Poll::new(reading.uptime_ms),
                outage: Duration::ZERO,
            }
        });
        lead.reading = reading;

        if self.run.private().is_some() {
            // A private map is its own quorum, and its clients pause with it. So it has no outage to account for.
            let before = self.expiry.latest();
            let present = lead.anchors.follow_alone(reading, before);
            self.expiry.deduct_slept_ticks(now);
            self.expiry.restart_at(now, present);
            self.clean_up_after_jump(before);
        } else {
            self.follow_quorum(now, is_news, effects);
        }

        if is_news {
            self.review_anchors();
        }
        if self.lead().is_some_and(|lead| lead.is_store_due) && self.may_expire_keys() {
            let _retried_at_the_next_call = self.store_anchors(now, effects);
        }
    }

    /// Finds out what the latest readings mean for the next entries.
    fn review_anchors(&mut self) {
        let has_ttls = self.map.keys_with_ttl_count() > 0;
        if let Some(lead) = self.lead_mut() {
            lead.is_store_due = lead.anchors.is_store_due(has_ttls);
            lead.is_ready_for_ttls = false;
        }
    }

    /// Appends an entry with the anchors, once they agree with log time.
    fn store_anchors(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) -> Result<(), Refusal> {
        let Some(lead) = self.lead() else { return Ok(()) };
        if self.is_unsure_of_time() || !lead.outage.is_zero() {
            return Err(Refusal::Busy);
        }

        let anchors = lead.anchors.encode();
        self.propose_open_span(effects);
        self.append_at_current_time(now, Request::Anchor { anchors })?;
        if let Some(lead) = self.lead_mut() {
            lead.anchors.on_stored();
            lead.is_store_due = false;
        }
        Ok(())
    }

    /// Returns the log time for `write`. Refuses the write while time that has passed could still be counted against its TTLs.
    #[inline]
    pub(super) fn log_time_for_write(
        &mut self,
        now: Duration,
        write: WriteOperation<'_>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<LogTime, Refusal> {
        if self.is_unsure_of_time() {
            return Err(Refusal::Busy);
        }
        self.record_outage(now, effects)?;

        if let Some(lead) = self.lead_mut()
            && !lead.is_ready_for_ttls
            && write.may_set_ttl()
        {
            lead.anchors.prepare_for_ttl();
            if lead.anchors.is_store_due(true) {
                self.store_anchors(now, effects)?;
            }
            if let Some(lead) = self.lead_mut() {
                lead.is_ready_for_ttls = true;
            }
        }
        Ok(self.expiry.latest())
    }

    /// Returns this node's term, and the uptime and the present at its latest reading, if it leads and is sure of the time.
    /// For tests.
    pub fn latest_present(&self) -> Option<(raftmap_storage::types::Term, Duration, LogTime)> {
        let lead = self.lead().filter(|_| !self.is_unsure_of_time())?;
        Some((self.soft_state.term, Duration::from_millis(lead.reading.uptime_ms), self.present_log_time()))
    }
}

#[cfg(test)]
mod tests;
