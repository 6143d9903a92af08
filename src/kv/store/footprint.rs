//! The map's size as the quota counts it, and by how much a write would change that.

use super::pairs::Pairs;
use crate::kv::command::Request;
use crate::kv::machine::StateMachine;
use crate::kv::operation::Operation;
use crate::kv::query::history::Effect;
use crate::kv::snapshot::format::StoredPair;
use crate::kv::transaction::{Condition, PUSHED_DIGITS};
use crate::kv::write::{Change, Verb};

/// The overhead of a pair: its header, and its share of a page and of the tree.
const PAIR_BYTES: u64 = 64;
/// The overhead of a TTL, in addition to two more copies of its key.
const TTL_BYTES: u64 = 160;
/// Digits of the longest number that an addition stores.
const NUMBER_DIGITS: u64 = 20;

/// What a write would do to [`StateMachine::footprint`] if it were applied next and its conditions were met. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// What it adds minus what it frees.
    pub net: u64,
    /// What it adds, ignoring what it frees under other keys. At least `net`.
    pub gross: u64,
    /// The keys that it stores or removes.
    pub changed: Vec<Vec<u8>>,
    /// Those of `changed` that it removes or makes smaller.
    pub freed: Vec<Vec<u8>>,
    /// Keys and values do not grow on balance: `net` is the overhead of TTLs.
    pub adds_only_ttls: bool,
    /// The state of its conditions.
    pub conditions: Conditions,
}

/// Whether the conditions of a write are met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Conditions {
    /// They are met now.
    #[default]
    Met,
    /// They are not met now. An earlier write or an expiry may change that.
    Unmet,
    /// One names a past version that its key does not have, and so never will.
    Outdated,
}

impl Pairs {
    fn footprint(&self) -> u64 {
        let ttls = self.ttls.ends.len() as u64 * TTL_BYTES + 2 * self.ttls.key_bytes;
        self.footprint_without_ttls() + ttls
    }

    fn footprint_without_ttls(&self) -> u64 {
        self.bytes + self.length as u64 * PAIR_BYTES
    }

    fn footprint_of(&self, key: &[u8]) -> u64 {
        self.find(key).map_or(0, |pair| (key.len() + pair.value.len()) as u64 + PAIR_BYTES)
    }
}

impl Operation<'_> {
    /// An upper bound of this write's [`Growth`], whatever the map holds.
    pub(crate) fn growth_bound(&self) -> u64 {
        match self {
            Self::Command(Change { verb: Verb::Delete, .. }) => 0,
            Self::Command(_) => self.length() as u64 + PAIR_BYTES,
            Self::Transaction(transaction) => {
                let each = PAIR_BYTES + TTL_BYTES + NUMBER_DIGITS + 3 * PUSHED_DIGITS as u64;
                transaction.steps().map(|step| 3 * step.length() as u64 + each).sum()
            }
        }
    }
}

impl StateMachine {
    /// Bytes of all keys and values, plus the overhead of each pair and each TTL.
    pub fn footprint(&self) -> u64 {
        self.pairs.footprint()
    }

    /// The bytes that the pairs take in a snapshot.
    pub(crate) fn pair_records_bytes(&self) -> u64 {
        let header = StoredPair { key: &[], value: &[], version: 0 }.length();
        self.pairs.bytes + (self.pairs.length * header) as u64
    }

    /// What this request would add if it were applied next.
    pub fn growth(&self, request: &Request) -> Growth {
        let (mut trial, version, mut changed) = (self.pairs.clone(), self.applied.index.next().0, Vec::new());
        let mut observer = |key: &[u8], _: Effect<'_>| changed.push(key.to_vec());
        let mut conditions = Vec::new();
        match request {
            Request::Write { write, .. } if !self.sessions.has_executed(write.id) => {
                let mut change = Change::from(&write.command);
                if let Verb::CompareAndPut { version } = change.verb {
                    conditions.push(Condition::at(change.key, version));
                    change.verb = Verb::Put;
                }
                trial.execute(change, version, &self.limits, &mut observer);
            }
            Request::Transact { transact, .. } if !self.sessions.has_executed(transact.id) => {
                let mut steps = transact.transaction.clone();
                // A transaction outside the limits is aborted, and its conditions may count too many pairs.
                if steps.check_parts(&self.limits).is_ok() {
                    conditions = std::mem::take(&mut steps.conditions);
                    let _aborted_adds_nothing =
                        trial.transact(&steps, version, self.log_time, &self.limits, &mut observer);
                }
            }
            Request::Write { .. }
            | Request::Transact { .. }
            | Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick => {}
        }
        let (mut added, mut freed) = (0, Vec::new());
        for key in &changed {
            let (before, after) = (self.pairs.footprint_of(key), trial.footprint_of(key));
            added += after.saturating_sub(before);
            freed.extend((after < before).then(|| key.clone()));
        }
        let net = trial.footprint().saturating_sub(self.footprint());
        let adds_only_ttls = trial.footprint_without_ttls() <= self.pairs.footprint_without_ttls();
        let conditions = self.state_of(&conditions);
        Growth { net, gross: added.max(net), changed, freed, adds_only_ttls, conditions }
    }

    fn state_of(&self, conditions: &[Condition]) -> Conditions {
        let is_outdated = |condition: &Condition| {
            matches!(condition, Condition::At { key, version } if (1..=self.applied.index.0).contains(version)
                && self.pairs.find(key).is_none_or(|pair| pair.version != *version))
        };
        match self.pairs.first_unmet(conditions) {
            None => Conditions::Met,
            Some(_) if conditions.iter().any(is_outdated) => Conditions::Outdated,
            Some(_) => Conditions::Unmet,
        }
    }
}
