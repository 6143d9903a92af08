//! The map's size as the quota counts it, and by how much a write would change that.

use super::pairs::Pairs;
use crate::kv::command::Request;
use crate::kv::machine::StateMachine;
use crate::kv::query::history::Effect;
use crate::kv::snapshot::format::StoredPair;
use crate::kv::transaction::PUSHED_DIGITS;
use crate::kv::write::{Change, Verb};

/// The overhead of a pair: its header, and its share of a page and of the tree.
const PAIR_BYTES: u64 = 64;
/// The overhead of a TTL, in addition to two more copies of its key.
const TTL_BYTES: u64 = 160;
/// Digits of the longest number that an addition stores.
const NUMBER_DIGITS: u64 = 20;

/// What a write would add to [`StateMachine::footprint`], in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Bytes added minus bytes freed; 0 if the request's conditions are not met now.
    pub net: u64,
    /// Bytes added, ignoring the conditions and what is freed under other keys: a concurrent write may free the same bytes, or
    /// make the conditions true.
    pub gross: u64,
}

impl Pairs {
    fn footprint(&self) -> u64 {
        let ttls = self.ttls.ends.len() as u64 * TTL_BYTES + 2 * self.ttls.key_bytes;
        self.bytes + self.length as u64 * PAIR_BYTES + ttls
    }

    fn footprint_of(&self, key: &[u8]) -> u64 {
        self.find(key).map_or(0, |pair| (key.len() + pair.value.len()) as u64 + PAIR_BYTES)
    }
}

impl Change<'_> {
    /// See [`Request::growth_bound`].
    pub(crate) fn growth_bound(&self) -> u64 {
        if self.verb == Verb::Delete { 0 } else { (self.key.len() + self.value.len()) as u64 + PAIR_BYTES }
    }
}

impl Request {
    /// An upper bound of this request's [`Growth`], whatever the map holds.
    pub fn growth_bound(&self) -> u64 {
        match self {
            Self::Write { write, .. } => Change::from(&write.command).growth_bound(),
            Self::Transact { transact, .. } => {
                let each = PAIR_BYTES + TTL_BYTES + NUMBER_DIGITS + 3 * PUSHED_DIGITS as u64;
                transact.transaction.steps.iter().map(|step| 3 * step.length() as u64 + each).sum()
            }
            Self::Open { .. } | Self::Close { .. } | Self::Tick => 0,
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
        Growth { net: self.trial(request, true).net, gross: self.trial(request, false).gross }
    }

    fn trial(&self, request: &Request, checks_conditions: bool) -> Growth {
        let (mut trial, version, mut changed) = (self.pairs.clone(), self.applied.index.next().0, Vec::new());
        let mut observer = |key: &[u8], _: Effect<'_>| changed.push(key.to_vec());
        match request {
            Request::Write { write, .. } if !self.sessions.has_executed(write.id) => {
                let mut change = Change::from(&write.command);
                if !checks_conditions && matches!(change.verb, Verb::CompareAndPut { .. }) {
                    change.verb = Verb::Put;
                }
                trial.execute(change, version, &self.limits, &mut observer);
            }
            Request::Transact { transact, .. } if !self.sessions.has_executed(transact.id) => {
                let mut steps = transact.transaction.clone();
                steps.conditions.retain(|_| checks_conditions);
                let _aborted_adds_nothing =
                    trial.transact(&steps, version, self.log_time, &self.limits, &mut observer);
            }
            Request::Write { .. }
            | Request::Transact { .. }
            | Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick => {}
        }
        let net = trial.footprint().saturating_sub(self.footprint());
        let each =
            changed.iter().map(|key| trial.footprint_of(key).saturating_sub(self.pairs.footprint_of(key)));
        Growth { net, gross: each.sum::<u64>().max(net) }
    }
}
