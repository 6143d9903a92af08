//! Lets TTLs run on while a cluster has no leader, although any one member's clock may be wrong.
//!
//! The leader's [clock](super::log_clock) misses each *outage*: an election, a restart of all members, a pause of the
//! leader's process, or a full disk. So the leader asks the members for a reading of their clocks once a second, and keeps their
//! [anchors](super::anchor) up to date.
//!
//! A leader is *unsure* when its term begins, after a pause, and when a quorum claims a gap. It then holds back reads and writes,
//! asks at once, and goes on from the latest time that a quorum claims. For example, the log ends at 100 s, and three members
//! claim 160 s, 161 s and, by a wrong clock, 9,000 s. Log time goes on from 161 s. If only two answer, it goes on from the earlier
//! of their times.
//!
//! Leases and sessions do not run through an outage, so the leader first writes [an entry](crate::kv::Request::Resume)
//! that postpones them. Until it can, the outage counts only for reads.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::anchor::Anchor;
use super::{AGREEMENT_MS, Lead};
use crate::kv::{LogTime, Proposal, Request};
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::{Replica, ReplicaEnvironment};
use crate::wire::client::Refusal;
use crate::wire::notes::{ClockReading, PeerNote, TimeNote};

/// How far the claim of a stale anchor may differ from that of another, and still count.
const STALE_DRIFT_MS_MAX: u64 = 5_000;
/// How often a leader asks the members for the time while it is sure.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How soon an unsure leader repeats its question.
const REPEAT_AFTER: Duration = Duration::from_millis(100);
/// How long a leader waits for the remaining voters if a quorum has answered, but disagrees.
const DISAGREEMENT_WAIT_MS: u64 = 300;
/// An outage below this share of their TTL is not worth an entry that postpones the sessions.
const SESSION_TTL_DIVISOR: u64 = 16;

/// A leader's questions for the time.
#[derive(Debug)]
pub(super) struct Poll {
    /// The leader's uptime when it last became unsure. An answer to an earlier question may be too old.
    since_ms: u64,
    /// The members that have answered since. `None` once the leader is sure.
    answers: Option<BTreeMap<NodeId, RoundTrip>>,
    /// When the leader asks next, by the monotonic clock.
    ask_at: Duration,
}

/// The leader's uptimes between which a member has read its clocks.
#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    asked_at_ms: u64,
    answered_at_ms: u64,
}

impl Poll {
    /// Returns the poll of a leader that becomes unsure at `uptime_ms`.
    pub(super) fn new(uptime_ms: u64) -> Self {
        Self { since_ms: uptime_ms, answers: Some(BTreeMap::new()), ask_at: Duration::ZERO }
    }
}

impl Lead {
    /// Returns what the leader's log time was at `uptime_ms`, given the `present`.
    fn log_time_at(&self, uptime_ms: u64, present: LogTime) -> LogTime {
        LogTime(present.0.saturating_sub(self.reading.uptime_ms.saturating_sub(uptime_ms)))
    }

    /// Takes the `reading` of `member`, and judges it at once unless the leader is unsure.
    fn hear(&mut self, member: NodeId, reading: ClockReading, asked_at_ms: u64, present: LogTime) {
        let asked_at = self.log_time_at(asked_at_ms, present);
        let anchor = self.anchors.advance(member, reading, asked_at);
        match &mut self.poll.answers {
            Some(answers) => {
                answers.insert(member, RoundTrip { asked_at_ms, answered_at_ms: self.reading.uptime_ms });
            }
            None => anchor.settle(asked_at..=present),
        }
    }

    /// Takes the latest reading of the leader's own clocks, and makes the leader unsure if its log time may be behind.
    fn hear_itself(&mut self, own: NodeId, present: LogTime, configuration: &Configuration) {
        let latest = LogTime(present.0.saturating_add(AGREEMENT_MS));
        let was_paused = self.anchors.advance(own, self.reading, present).log_time > latest;
        let is_quorum = |holds: fn(&Anchor) -> bool| {
            let read = |voter| self.anchors.get(voter).filter(|anchor| anchor.wall_ms.is_some());
            configuration.is_quorum(|voter| read(voter.id).is_some_and(holds))
        };

        if self.poll.answers.is_none() {
            if was_paused || is_quorum(|anchor| anchor.gap_ms() > AGREEMENT_MS) {
                self.poll = Poll::new(self.reading.uptime_ms);
                self.anchors.forget_readings();
            } else if is_quorum(|anchor| !anchor.baselines.has_open_gap()) {
                // Log time has missed nothing. Members that reboot one at a time must not add up to a quorum with a gap.
                self.anchors.spend_gaps();
            }
        }

        let uptime_ms = self.reading.uptime_ms;
        if let Some(answers) = &mut self.poll.answers {
            answers.insert(own, RoundTrip { asked_at_ms: uptime_ms, answered_at_ms: uptime_ms });
        } else if let Some(anchor) = self.anchors.get_mut(own) {
            anchor.settle(present..=latest);
        }
    }

    /// Returns the present log time by each member that has answered.
    ///
    /// The claim of a stale anchor counts only as far as another anchor, with about the same time, confirms it.
    fn claims(&self, answers: &BTreeMap<NodeId, RoundTrip>) -> BTreeMap<NodeId, u64> {
        let heard = Vec::from_iter(answers.iter().filter_map(|(member, trip)| {
            let anchor = self.anchors.get(*member)?;
            let since_ms = self.reading.uptime_ms.saturating_sub(trip.answered_at_ms);
            Some((*member, anchor.claim().0.saturating_add(since_ms), anchor.is_stale))
        }));

        let are_all_stale = heard.iter().all(|(_, _, is_stale)| *is_stale);
        let confirmed = |claim_ms: u64| {
            let witnesses = heard.iter().filter(|(_, _, is_stale)| are_all_stale || !is_stale);
            let near = witnesses
                .map(|(_, other_ms, _)| *other_ms)
                .filter(|other_ms| other_ms.abs_diff(claim_ms) <= STALE_DRIFT_MS_MAX);
            near.max().unwrap_or(0).min(claim_ms)
        };
        heard.iter().map(|(member, claim_ms, _)| (*member, confirmed(*claim_ms))).collect()
    }

    /// Makes an unsure leader sure if the answers allow it, and returns whether they do.
    fn finish_poll(&mut self, present: LogTime, configuration: &Configuration) -> bool {
        let Some(answers) = &self.poll.answers else { return false };
        let claims = self.claims(answers);
        let is_reached = |least: &u64| configuration.is_quorum(|voter| claims.get(&voter.id) >= Some(least));
        let Some(agreed_ms) = claims.values().copied().filter(is_reached).max() else { return false };

        let is_final = claims.values().all(|claim_ms| claim_ms.saturating_sub(agreed_ms) <= AGREEMENT_MS)
            || configuration.voters().all(|voter| claims.contains_key(&voter.id))
            || self.reading.uptime_ms.abs_diff(self.poll.since_ms) >= DISAGREEMENT_WAIT_MS;
        if !is_final {
            return false;
        }

        let agreed = LogTime(agreed_ms).max(present);
        if agreed.0 - present.0 > AGREEMENT_MS {
            sometimes!("a leader counted an outage");
        }
        self.outage += Duration::from_millis(agreed.0 - present.0);
        self.anchors.stop_lending();

        for (member, trip) in self.poll.answers.take().unwrap_or_default() {
            let range =
                self.log_time_at(trip.asked_at_ms, agreed)..=self.log_time_at(trip.answered_at_ms, agreed);
            if let Some(anchor) = self.anchors.get_mut(member) {
                anchor.settle(range);
            }
        }
        true
    }
}

impl Replica {
    /// Returns whether this node leads a cluster, but does not know the time yet.
    #[inline]
    pub(in crate::replica::machine) fn is_unsure_of_time(&self) -> bool {
        let polls = self.time.is_some() && self.run.private().is_none();
        polls && self.lead().is_none_or(|lead| lead.poll.answers.is_some()) && self.is_leader()
    }

    /// Returns whether reads wait until this leader has found out the time, which takes a round trip.
    #[inline]
    pub(in crate::replica::machine) fn awaits_time(&self) -> bool {
        self.is_unsure_of_time() && self.has_applied_current_term() && self.map.keys_with_ttl_count() > 0
    }

    /// Returns whether [`Self::update_time`] would begin to find out the time.
    pub(in crate::replica::machine) fn may_ask_for_time(&self) -> bool {
        self.lead().is_none() && self.is_unsure_of_time() && self.has_applied_current_term()
    }

    /// Brings the time of a cluster's leader up to date. `is_news` says that its clocks have moved since the last call.
    pub(super) fn follow_quorum(
        &mut self,
        now: Duration,
        is_news: bool,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let may_expire_keys = self.may_expire_keys();
        if may_expire_keys {
            self.expiry.log_time_at(now);
        } else if let Some(lead) = self.time.as_mut().and_then(|time| time.lead.as_mut()) {
            lead.outage += self.expiry.pause_until(now);
        }

        let (present, configuration) = (self.present_log_time(), self.raft.configuration());
        let Some(lead) = self.time.as_mut().and_then(|time| time.lead.as_mut()) else { return };
        if is_news {
            lead.hear_itself(self.membership.node_id(), present, configuration);
        }
        let has_become_sure = lead.finish_poll(present, configuration);

        if now >= lead.poll.ask_at {
            lead.poll.ask_at = now + if lead.poll.answers.is_some() { REPEAT_AFTER } else { FOLLOW_INTERVAL };
            let members = || configuration.members_and_leaving_voters().map(|(id, _)| *id);
            lead.anchors.retain(|id| members().any(|member| member == id));

            let question = PeerNote::Time(TimeNote::Question { asked_at_ms: lead.reading.uptime_ms });
            for peer in members().filter(|peer| self.membership.is_connected_peer(*peer)) {
                effects.send_peer_control_message(peer, question.clone());
            }
        }

        if has_become_sure {
            self.review_anchors();
        }
        if may_expire_keys && !self.is_unsure_of_time() {
            let _retried_at_the_next_call = self.record_outage(now, effects);
        }
    }

    /// Adds the outage to log time, unless the entry that postpones leases and sessions is refused. The leader must be sure.
    #[inline]
    pub(super) fn record_outage(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        let outage = self.lead().map_or(Duration::ZERO, |lead| lead.outage);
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
        if let Some(lead) = self.lead_mut() {
            lead.outage = Duration::ZERO;
        }
        Ok(())
    }

    /// Handles a leader's question for the time, or a member's answer.
    pub(in crate::replica::machine) fn on_time_note(
        &mut self,
        now: Duration,
        peer: NodeId,
        note: TimeNote,
        effects: &mut impl ReplicaEnvironment,
    ) {
        match note {
            TimeNote::Question { asked_at_ms } => {
                if let Some(reading) = effects.read_clocks() {
                    let answer = TimeNote::Answer { asked_at_ms, reading };
                    effects.send_peer_control_message(peer, PeerNote::Time(answer));
                }
            }
            TimeNote::Answer { asked_at_ms, reading } => {
                self.update_time(now, effects);
                let present = self.present_log_time();
                let Some(lead) = self.lead_mut() else { return };

                // An answer that another has overtaken would look like a reboot.
                let is_overtaken = lead.anchors.get(peer).is_some_and(|anchor| {
                    anchor.wall_ms.is_some()
                        && anchor.boot == Some(reading.boot)
                        && anchor.uptime_ms > reading.uptime_ms
                });
                if (lead.poll.since_ms..=lead.reading.uptime_ms).contains(&asked_at_ms) && !is_overtaken {
                    lead.hear(peer, reading, asked_at_ms, present);
                    self.review_anchors();
                }
            }
        }
    }
}
