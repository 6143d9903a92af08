//! The [anchors](super::anchor) of all members: their bytes in the map, and when the leader stores them anew.
//!
//! A machine without an anchor *borrows* the one with the highest baseline, from which a gap comes out shortest. That is how
//! a restore and an export learn the age of their source.
//!
//! Under a late wall clock, a power cut loses all time since the last entry. So the anchors are then also stored at
//! *checkpoints*: 1, 2, 4, 8 … minutes into the term, and at least once an hour.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::NodeId;

use super::AGREEMENT_MS;
use super::anchor::Anchor;
use crate::codec;
use crate::kv::{ANCHORS_BYTES_MAX, LogTime, StateMachine};
use crate::wire::notes::{BootId, ClockReading};

/// The first byte of the encoded anchors.
const FORMAT_VERSION: u8 = 1;

/// The owner of a restored map's anchor. No member has this id, so any member borrows that anchor.
const NOBODY: NodeId = NodeId(0);

/// The shortest time between two checkpoints.
const CHECKPOINT_INTERVAL_MS_MIN: u64 = 60_000;
/// The longest time between two checkpoints. The interval doubles up to it, so that a power cut loses at most half of a term.
const CHECKPOINT_INTERVAL_MS_MAX: u64 = 3_600_000;

type AnchorsByMember = BTreeMap<NodeId, Anchor>;

/// The anchors as a leader keeps them.
#[derive(Debug)]
pub(super) struct Anchors {
    /// The leader.
    own: NodeId,
    /// The leader's uptime when it loaded the anchors.
    loaded_at_ms: u64,
    members: AnchorsByMember,
    /// The anchors in the log.
    stored: AnchorsByMember,
    /// What a member without an anchor borrows.
    lent: Option<Anchor>,
}

impl Anchors {
    /// Decodes the anchors of a map for the leader `own`, whose clocks show `reading`. `inherited` stands in if the map has none.
    pub(super) fn load(bytes: &[u8], own: NodeId, inherited: Option<&Anchor>, reading: ClockReading) -> Self {
        let stored = decode(bytes);
        let members = match inherited {
            Some(anchor) if stored.is_empty() => [(own, anchor.clone())].into(),
            _ => stored.clone(),
        };
        Self { own, loaded_at_ms: reading.uptime_ms, lent: lend(members.values().cloned()), members, stored }
    }

    pub(super) fn get(&self, member: NodeId) -> Option<&Anchor> {
        self.members.get(&member)
    }

    pub(super) fn get_mut(&mut self, member: NodeId) -> Option<&mut Anchor> {
        self.members.get_mut(&member)
    }

    pub(super) fn own(&self) -> Option<&Anchor> {
        self.get(self.own)
    }

    /// Forgets the anchors of former members.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.members.retain(|id, _| *id == self.own || is_member(*id));
    }

    /// Moves the anchor of `member` to `reading`, at which log time had reached `reached`.
    pub(super) fn advance(&mut self, member: NodeId, reading: ClockReading, reached: LogTime) -> &mut Anchor {
        // A borrowed anchor knows less than any member's own.
        let is_stale = !self.members.is_empty();
        let anchor = self.members.entry(member).or_insert_with(|| match &self.lent {
            Some(lent) => Anchor { is_stale, ..lent.clone() },
            None => Anchor::default(),
        });
        anchor.advance(reading, reached);
        anchor
    }

    /// Lets a member that joins begin with its own clocks, because log time is known from here on.
    pub(super) fn stop_lending(&mut self) {
        self.lent = None;
    }

    /// Returns the log time of a private map whose clocks show `reading`. It is no earlier than `latest`.
    pub(super) fn follow_alone(&mut self, reading: ClockReading, latest: LogTime) -> LogTime {
        let anchor = self.advance(self.own, reading, latest);
        let claim = anchor.claim();

        // `latest` is measured by another clock, whose rounding must not add up.
        let agreed = if claim.0.saturating_add(AGREEMENT_MS) < latest.0 { latest } else { claim };
        anchor.settle(agreed..=agreed);
        agreed.max(latest)
    }

    /// Forgets the readings of all other members, which were taken before an outage.
    pub(super) fn forget_readings(&mut self) {
        for (_, anchor) in self.members.iter_mut().filter(|(id, _)| **id != self.own) {
            anchor.wall_ms = None;
        }
    }

    /// Spends the open gaps of all members.
    pub(super) fn spend_gaps(&mut self) {
        for anchor in self.members.values_mut().filter(|anchor| anchor.wall_ms.is_some()) {
            anchor.spend_gaps();
        }
    }

    /// Makes sure that no anchor ends a TTL early that is set from now on.
    pub(super) fn prepare_for_ttl(&mut self) {
        self.spend_gaps();
        for anchor in self.members.values_mut().filter(|anchor| anchor.wall_ms.is_none()) {
            anchor.is_stale = true;
        }
    }

    /// Returns whether the anchors must enter the log of a map that `has_ttls`, or has none.
    pub(super) fn is_store_due(&self, has_ttls: bool) -> bool {
        // A later TTL may need to know that a clock was set.
        if self.stored.is_empty() && !has_ttls {
            return self.members.values().any(|anchor| anchor.baselines.list.len() > 1);
        }

        let is_outdated = |(anchor, stored): (&Anchor, &Anchor)| {
            anchor.has_changed_since(stored) || (has_ttls && anchor.has_drifted_from(stored))
        };
        !self.members.keys().eq(self.stored.keys())
            || self.members.values().zip(self.stored.values()).any(is_outdated)
            || (has_ttls && self.is_checkpoint_due())
    }

    fn is_checkpoint_due(&self) -> bool {
        let Some((anchor, stored)) = self.own().zip(self.stored.get(&self.own)) else { return false };

        // Waiting for as long as the term had lasted at the last store doubles the interval each time.
        let lasted_ms = stored.uptime_ms.saturating_sub(self.loaded_at_ms);
        let interval_ms = lasted_ms.clamp(CHECKPOINT_INTERVAL_MS_MIN, CHECKPOINT_INTERVAL_MS_MAX);
        anchor.uptime_ms.saturating_sub(stored.uptime_ms) >= interval_ms && anchor.has_late_clock()
    }

    pub(super) fn encode(&self) -> Bytes {
        encode(&self.members)
    }

    /// Records that the result of [`Self::encode`] has entered the log.
    pub(super) fn on_stored(&mut self) {
        self.stored.clone_from(&self.members);
    }
}

/// Returns the format version, and then the anchors. [`ANCHORS_BYTES_MAX`] has room for those of the largest cluster.
fn encode(anchors: &AnchorsByMember) -> Bytes {
    codec::encode(&(FORMAT_VERSION, anchors), ANCHORS_BYTES_MAX).unwrap_or_default().into()
}

/// Reverses [`encode`]. Any other bytes hold no anchor.
fn decode(bytes: &[u8]) -> AnchorsByMember {
    match codec::decode(bytes, ANCHORS_BYTES_MAX) {
        Ok((FORMAT_VERSION, anchors)) => anchors,
        _ => AnchorsByMember::new(),
    }
}

/// Returns the anchor among `anchors` that another machine borrows: that of the median clock, so that one wrong clock does
/// not count. Of two, the later clock wins, with which no TTL ends early. A stale anchor serves only if all are stale.
fn lend(anchors: impl Iterator<Item = Anchor>) -> Option<Anchor> {
    let (stale, fresh): (Vec<_>, Vec<_>) = anchors.partition(|anchor| anchor.is_stale);
    let mut candidates = if fresh.is_empty() { stale } else { fresh };
    candidates.sort_by_key(|anchor| anchor.baselines.highest().map(|baseline| baseline.offset_ms));

    let lent = candidates.get(candidates.len() / 2)?.clone();
    Some(Anchor { boot: None, is_stale: false, ..lent })
}

/// Prepares the anchors of a recovered `map` for another machine. `inherited` are those of an earlier release, which stand in if
/// the map has none.
pub(crate) fn detach(map: &mut StateMachine, inherited: impl Iterator<Item = Anchor>) {
    if let Some(lent) = lend(decode(map.anchors()).into_values()).or_else(|| lend(inherited)) {
        map.set_anchors(encode(&[(NOBODY, lent)].into()));
    }
}

/// Returns the time from the last entry of `map` until this machine's wall clock shows `wall_ms`, or zero if that is unknown.
pub(crate) fn age(map: &StateMachine, wall_ms: u64) -> Duration {
    let Some(mut anchor) = lend(decode(map.anchors()).into_values()) else { return Duration::ZERO };
    anchor.advance(ClockReading { boot: BootId::default(), uptime_ms: 0, wall_ms }, map.log_time());
    Duration::from_millis(anchor.claim().0.saturating_sub(map.log_time().0))
}

#[cfg(test)]
mod tests {
    use super::super::baselines::{Baseline, Baselines, Gap};
    use super::*;

    #[test]
    fn one_wrong_clock_of_three_does_not_date_a_backup() {
        let anchor = |offset_ms| Anchor {
            baselines: Baselines { list: vec![Baseline { offset_ms, lasted_ms: 0, gap: Gap::Closed }] },
            ..Anchor::default()
        };
        for offsets in [&[90_000, 0, 0][..], &[0, 0, -90_000], &[0, -90_000]] {
            assert_eq!(lend(offsets.iter().copied().map(anchor)), Some(anchor(0)));
        }
    }
}
