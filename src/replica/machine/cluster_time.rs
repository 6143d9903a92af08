//! Lets TTLs run on while a cluster has no leader, although any one member's clock may be wrong.
//!
//! The leader's [log time](super::expiry) misses each *outage*: an election, a restart of all members, a pause of the
//! leader's process, or a full disk. So each member also keeps its *own time*, which follows its machine's
//! [clocks](crate::replica::wall_clock) even while it is down. A follower sets its own time by the leader once a second.
//!
//! A leader is *unsure* when its term begins, and whenever its own time is ahead of its log time. It then holds back reads
//! and writes, asks the voters for their own times, and goes on from the latest time that a quorum has reached. For
//! example, the log ends at 100 s, and three members report 160 s, 161 s and, by a wrong clock, 9,000 s. Log time goes on
//! from 161 s. If only two answer, it goes on from the earlier of their times.
//!
//! Leases and sessions do not run through an outage, so the leader first writes [an entry](crate::kv::Request::Resume)
//! that postpones them. Until it can, the outage counts only for reads.
//!
//! The methods here do nothing in a [private map](super::private), whose log time is its own time.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::types::{NodeId, Term};

use super::{Replica, ReplicaEnvironment};
use crate::kv::{LogTime, Proposal, Request};
use crate::raft::Raft;
use crate::replica::membership::Membership;
use crate::replica::membership::files::StateFileWrite;
use crate::replica::wall_clock::{ClockReading, LogProgress, WallClockMapping};
use crate::wire::client::Refusal;
use crate::wire::notes::{PeerNote, TimeNote};

/// How far two times may differ and still agree. A leader that is further behind its own time is unsure.
const AGREEMENT_MS: u64 = 250;
/// How far the time of a voter that has missed a term may differ from that of one that has not, and still count.
const ABSENT_DRIFT_MS_MAX: u64 = 5_000;
/// How often a follower sets its own time by the leader.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How soon a question is repeated if it has no answer that settles it.
const REPEAT_AFTER: Duration = Duration::from_millis(100);
/// How long a leader waits for the remaining voters if a quorum has answered, but disagrees.
const DISAGREEMENT_WAIT: Duration = Duration::from_millis(300);
/// An outage below this share of their TTL is not worth an entry that postpones the sessions.
const SESSION_TTL_DIVISOR: u64 = 16;

/// What a member of a cluster knows of the time.
#[derive(Debug)]
pub(super) struct ClusterTime {
    own: WallClockMapping,
    /// The latest reading of the machine's clocks.
    reading: ClockReading,
    certainty: Certainty,
    /// The time that has passed beyond the leader's log time, and that no entry has recorded yet.
    outage: Duration,
    /// When this node next asks another for the time, by the monotonic clock.
    ask_at: Duration,
}

#[derive(Debug)]
enum Certainty {
    /// This node does not lead, or has not begun to find out the time.
    Unknown,
    Asking(Poll),
    /// This node leads, and its log time plus the outage is the present.
    Sure,
}

/// An unsure leader's question to the voters.
#[derive(Debug)]
struct Poll {
    /// The uptime at which the leader became unsure. An answer to an earlier question may be too old.
    since_ms: u64,
    /// For each voter: the term in which its own time was last set, and by how many milliseconds it is ahead of the leader's.
    answers: BTreeMap<NodeId, (Term, i64)>,
}

/// A leader's times at one reading of its clocks.
#[derive(Clone, Copy, Debug)]
struct LeaderTimes {
    term: Term,
    own: LogTime,
    /// The log time, plus the outage that no entry has recorded yet.
    present: LogTime,
}

impl Poll {
    /// Returns by how much `voter` is ahead of the leader, if it has answered.
    ///
    /// A term may have begun without counting an outage, because of a late clock. A voter that has missed that term still
    /// counts the outage. So its time is taken only as far as a voter of the newest term, with about the same time,
    /// confirms it.
    fn ahead_ms(&self, voter: NodeId) -> Option<i64> {
        let (_, ahead_ms) = *self.answers.get(&voter)?;
        let (newest, _) = *self.answers.values().max()?;
        let confirming = self
            .answers
            .values()
            .filter(|(term, other)| *term == newest && other.abs_diff(ahead_ms) <= ABSENT_DRIFT_MS_MAX);
        Some(confirming.map(|(_, other)| ahead_ms.min(*other)).max().unwrap_or(i64::MIN))
    }
}

impl ClusterTime {
    pub(super) fn new(own: WallClockMapping) -> Self {
        let reading = ClockReading::new(0, Duration::ZERO);
        Self { own, reading, certainty: Certainty::Unknown, outage: Duration::ZERO, ask_at: Duration::ZERO }
    }

    /// Forgets what this node knew as a leader, and makes it ask the next leader at once.
    pub(super) fn on_role_changed(&mut self) {
        self.certainty = Certainty::Unknown;
        self.outage = Duration::ZERO;
        self.ask_at = Duration::ZERO;
    }

    pub(super) fn uptime(&self) -> Duration {
        Duration::from_millis(self.reading.uptime_ms)
    }

    /// Ends an unsure leader's poll if the answers allow it, and otherwise asks the voters again from time to time.
    fn advance_poll(
        &mut self,
        now: Duration,
        times: LeaderTimes,
        raft: &Raft,
        membership: &Membership,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let Certainty::Asking(poll) = &self.certainty else { return };
        let LeaderTimes { term, own, present } = times;
        let is_alone = is_own_quorum(raft, membership);

        let configuration = raft.configuration();
        let answered = || poll.answers.keys().filter_map(|voter| poll.ahead_ms(*voter));
        let is_reached = |least: &i64| {
            configuration.is_quorum(|voter| poll.ahead_ms(voter.id).is_some_and(|ahead| ahead >= *least))
        };
        let is_final = |agreed: &i64| {
            answered().all(|ahead| ahead.saturating_sub(*agreed) <= AGREEMENT_MS as i64)
                || configuration.voters().all(|voter| poll.answers.contains_key(&voter.id))
                || self.reading.uptime_ms.abs_diff(poll.since_ms) >= DISAGREEMENT_WAIT.as_millis() as u64
        };

        let ahead_ms = answered().filter(is_reached).max().filter(is_final);
        let agreed = ahead_ms.map(|ahead_ms| LogTime(own.0.saturating_add_signed(ahead_ms)).max(present));

        let Some(agreed) = agreed else {
            if now >= self.ask_at {
                self.ask_at = now + REPEAT_AFTER;
                ask_for_time(raft, membership, |_| true, effects);
            }
            return;
        };

        if agreed.0 - present.0 > AGREEMENT_MS {
            sometimes!("a leader counted an outage");
        }
        self.outage += Duration::from_millis(agreed.0 - present.0);
        self.certainty = Certainty::Sure;
        if !is_alone {
            self.own.set_log_time(agreed, term, self.reading);
        }
    }

    /// Makes a follower ask its `leader` for the time, if that is due. Called at each tick.
    pub(super) fn follow_leader(
        &mut self,
        now: Duration,
        leader: NodeId,
        raft: &Raft,
        membership: &Membership,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if now >= self.ask_at {
            self.ask_at = now + REPEAT_AFTER;
            ask_for_time(raft, membership, |peer| peer == leader, effects);
        }
    }

    /// Stores the own time if its relation to the machine's clocks has changed. A lost write only shortens an outage.
    fn store_if_due(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        let _only_expires_later_if_lost = self.own.store_if_due(now, |anchor| {
            effects.store_state_file(StateFileWrite::Clock(anchor.clone())).map(|()| true)
        });
    }
}

impl Replica {
    /// Returns whether this node leads, but does not know the time yet.
    #[inline]
    pub(super) fn is_unsure_of_time(&self) -> bool {
        self.run.cluster_time().is_some_and(|time| !matches!(time.certainty, Certainty::Sure))
            && self.is_leader()
    }

    /// Returns whether reads wait until this leader has found out the time, which takes a round trip.
    #[inline]
    pub(super) fn awaits_time(&self) -> bool {
        self.is_unsure_of_time() && self.has_applied_current_term() && self.map.keys_with_ttl_count() > 0
    }

    /// Returns whether [`Self::update_cluster_time`] would begin to find out the time.
    pub(super) fn may_ask_for_time(&self) -> bool {
        self.run.cluster_time().is_some_and(|time| matches!(time.certainty, Certainty::Unknown))
            && self.is_leader()
            && self.has_applied_current_term()
    }

    /// Returns the leader's log time at its latest reading, plus the outage that no entry has recorded yet.
    #[inline]
    pub(super) fn present_log_time(&self) -> LogTime {
        let outage_ms = self.run.cluster_time().map_or(0, |time| time.outage.as_millis() as u64);
        LogTime(self.expiry.latest().0.saturating_add(outage_ms))
    }

    /// Brings a leader's time up to date. Must be called before log time is read.
    pub(super) fn update_cluster_time(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) {
        // Log time is known only once the entries of earlier terms are applied.
        if self.run.cluster_time().is_none() || !self.is_leader() || !self.has_applied_current_term() {
            return;
        }

        let may_expire_keys = self.may_expire_keys();
        if may_expire_keys {
            self.expiry.log_time_at(now);
        } else if let Some(time) = self.run.cluster_time_mut() {
            time.outage += self.expiry.pause_until(now);
        }

        let Some(own) = self.read_own_time(effects) else { return };
        let times = LeaderTimes { term: self.soft_state.term, own, present: self.present_log_time() };
        let is_behind = own.0 > times.present.0.saturating_add(AGREEMENT_MS);
        let Some(time) = self.run.cluster_time_mut() else { return };
        if matches!((&time.certainty, is_behind), (Certainty::Unknown, _) | (Certainty::Sure, true)) {
            let answers = [(self.membership.node_id(), (time.own.term(), 0))].into();
            time.certainty = Certainty::Asking(Poll { since_ms: time.reading.uptime_ms, answers });
            time.ask_at = now;
        }

        time.advance_poll(now, times, &self.raft, &self.membership, effects);
        if may_expire_keys {
            let _retried_at_the_next_call = self.record_outage(now, effects);
        }
        if let Some(time) = self.run.cluster_time_mut() {
            time.store_if_due(now, effects);
        }
    }

    /// Adds the outage to log time, unless the entry that postpones leases and sessions is refused.
    fn record_outage(&mut self, now: Duration, effects: &mut impl ReplicaEnvironment) -> Result<(), Refusal> {
        let Some(&ClusterTime { certainty: Certainty::Sure, outage, .. }) = self.run.cluster_time() else {
            return Ok(());
        };
        if outage.is_zero() {
            return Ok(());
        }

        let at = self.present_log_time();
        let ages_sessions = self.map.sessions_len() > 0
            && outage.as_millis() > (self.map.limits().session_ttl_ms / SESSION_TTL_DIVISOR).into();
        if ages_sessions || self.map.may_have_leases() {
            self.propose_open_span(effects);
            // If their TTLs lie in a damaged block, the leases expire in real time.
            if let Err(refusal) =
                self.append_proposal(Proposal { at, request: Request::Resume { leased: Vec::new() } })
                && refusal.damage().is_none()
            {
                return Err(refusal);
            }
            sometimes!("an entry postponed leases and sessions over an outage");
        }

        self.expiry.restart_at(now, at);
        if let Some(time) = self.run.cluster_time_mut() {
            time.outage = Duration::ZERO;
        }
        Ok(())
    }

    /// Returns the log time for a write. Refuses the write if an outage is yet to be counted, which would end its TTL early.
    #[inline]
    pub(super) fn log_time_for_write(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<LogTime, Refusal> {
        if self.is_unsure_of_time() {
            return Err(Refusal::Busy);
        }
        self.record_outage(now, effects)?;
        Ok(self.expiry.latest())
    }

    /// Handles another member's question for the time, or its answer.
    pub(super) fn on_time_note(
        &mut self,
        now: Duration,
        peer: NodeId,
        note: TimeNote,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.update_cluster_time(now, effects);
        let Some(own) = self.read_own_time(effects) else { return };

        let is_leading = self.is_leader() && !self.is_unsure_of_time();
        let present = if is_leading { self.present_log_time() } else { own };
        let Some(time) = self.run.cluster_time_mut() else { return };

        match (note, &mut time.certainty) {
            (TimeNote::Question { asked_at_ms }, _) => {
                let answer =
                    TimeNote::Answer { asked_at_ms, time: present, term: time.own.term(), is_leading };
                effects.send_peer_control_message(peer, PeerNote::Time(answer));
            }
            (TimeNote::Answer { asked_at_ms, time: theirs, term, .. }, Certainty::Asking(poll)) => {
                if asked_at_ms >= poll.since_ms {
                    let ahead_ms = 0_i64.saturating_add_unsigned(theirs.0).saturating_sub_unsigned(own.0);
                    poll.answers.insert(peer, (term, ahead_ms));
                }
            }
            (TimeNote::Answer { asked_at_ms, time: theirs, term, is_leading }, _) => {
                if is_leading && term == self.soft_state.term {
                    // An answer that has waited, for example while this process was paused, may be behind by as much.
                    let delay_ms =
                        time.reading.uptime_ms.saturating_sub(asked_at_ms).saturating_sub(AGREEMENT_MS);
                    let own = own.clamp(theirs, LogTime(theirs.0.saturating_add(delay_ms)));
                    time.own.set_log_time(own, term, time.reading);
                    time.ask_at = now + FOLLOW_INTERVAL;
                }
            }
        }
        time.store_if_due(now, effects);
    }

    /// Returns this node's term, and the uptime and the present at its latest reading, if it leads and is sure of the time.
    /// For tests.
    pub fn latest_present(&self) -> Option<(Term, Duration, LogTime)> {
        let time = self.run.cluster_time().filter(|_| self.is_leader() && !self.is_unsure_of_time())?;
        Some((self.soft_state.term, time.uptime(), self.present_log_time()))
    }

    /// Reads the machine's clocks, and returns this node's own time.
    pub(super) fn read_own_time(&mut self, effects: &impl ReplicaEnvironment) -> Option<LogTime> {
        // The own time keeps the term in which it was last set. A node that leads alone sets it by itself.
        let term = if self.is_leader() && is_own_quorum(&self.raft, &self.membership) {
            self.soft_state.term
        } else {
            Term(0)
        };
        let log = LogProgress { term, ..self.log_progress(self.log_time_for_ttls()) };
        let time = self.run.cluster_time_mut()?;
        time.reading = ClockReading::new(effects.wall_clock_ms()?, effects.uptime()?);
        Some(time.own.read_log_time(time.reading, log))
    }
}

/// Returns whether this node is a quorum by itself.
fn is_own_quorum(raft: &Raft, membership: &Membership) -> bool {
    raft.configuration().is_quorum(|voter| voter.id == membership.node_id())
}

/// Sends a question for the time to each connected member that `is_asked` selects.
fn ask_for_time(
    raft: &Raft,
    membership: &Membership,
    is_asked: impl Fn(NodeId) -> bool,
    effects: &mut impl ReplicaEnvironment,
) {
    let Some(uptime) = effects.uptime() else { return };
    let question = TimeNote::Question { asked_at_ms: uptime.as_millis() as u64 };
    for (&peer, _) in raft.configuration().members_and_leaving_voters() {
        if is_asked(peer) && membership.is_connected_peer(peer) {
            effects.send_peer_control_message(peer, PeerNote::Time(question));
        }
    }
}
