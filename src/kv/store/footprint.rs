//! The map's size as the quota counts it, and by how much a write would change that.

use super::pairs::PairStore;
use crate::kv::command::Request;
use crate::kv::command_ref::{CommandRef, MapCommandKind};
use crate::kv::encoded::{StepKind, TransactionStepRef};
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;
use crate::kv::operation::WriteOperation;
use crate::kv::query::history::KeyEffect;
use crate::kv::snapshot::format::StoredPair;
use crate::kv::transaction::{Condition, PUSHED_KEY_SUFFIX_DIGITS, TransactionWriteStep};

/// The overhead of a pair: its header, and its share of a page and of the tree.
pub(in crate::kv) const PAIR_FOOTPRINT_BYTES: u64 = 64;
/// The overhead of a TTL, in addition to two more copies of its key.
pub(in crate::kv) const TTL_FOOTPRINT_BYTES: u64 = 160;
/// Digits of the longest number that an addition stores.
const COUNTER_VALUE_DIGITS_MAX: u64 = 20;

/// What a write would do to [`StateMachine::footprint`] if it were applied next and its conditions were met. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FootprintGrowth {
    /// What it adds minus what it frees.
    pub net: u64,
    /// What it adds, ignoring what it frees under other keys. At least `net`.
    pub gross: u64,
    /// The part of `net` that is due to TTLs, even if the whole is 0. A new counter counts as if it had one.
    pub ttl_net: u64,
    /// The keys that it stores or removes.
    pub changed: Vec<Vec<u8>>,
    /// Those of `changed` that it removes or makes smaller.
    pub freed: Vec<Vec<u8>>,
    /// Keys and values do not grow on balance: `net` is the overhead of TTLs.
    pub adds_only_ttls: bool,
    /// The state of its conditions.
    pub conditions: WriteConditionState,
}

/// Whether the conditions of a write are met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteConditionState {
    /// They are met now.
    #[default]
    Met,
    /// They are not met now. An earlier write or an expiry may change that.
    Unmet,
    /// One names a past version that its key does not have, and so never will.
    Outdated,
}

impl PairStore {
    fn footprint(&self) -> u64 {
        self.footprint_without_ttls() + self.ttl_footprint()
    }

    fn ttl_footprint(&self) -> u64 {
        self.ttls.count as u64 * TTL_FOOTPRINT_BYTES + 2 * self.ttls.key_bytes
    }

    fn footprint_without_ttls(&self) -> u64 {
        self.bytes + self.length as u64 * PAIR_FOOTPRINT_BYTES
    }

    fn footprint_of(&self, key: &[u8]) -> ReadResult<u64> {
        Ok(self.find(key)?.map_or(0, |pair| (key.len() + pair.value_length()) as u64 + PAIR_FOOTPRINT_BYTES))
    }
}

impl WriteOperation<'_> {
    /// An upper bound of this write's [`FootprintGrowth`], whatever the map holds.
    pub(crate) fn footprint_growth_bound(&self) -> u64 {
        match self {
            Self::Command(CommandRef { verb: MapCommandKind::Delete, .. }) => 0,
            Self::Command(_) => self.payload_bytes() as u64 + PAIR_FOOTPRINT_BYTES,
            Self::Transaction(transaction) => {
                let each = PAIR_FOOTPRINT_BYTES
                    + TTL_FOOTPRINT_BYTES
                    + COUNTER_VALUE_DIGITS_MAX
                    + 3 * PUSHED_KEY_SUFFIX_DIGITS as u64;
                transaction.steps().map(|step| 3 * step.payload_bytes() as u64 + each).sum()
            }
        }
    }

    /// Whether it may store a value.
    pub(crate) fn stores_values(&self) -> bool {
        match self {
            Self::Command(change) => change.verb != MapCommandKind::Delete,
            Self::Transaction(transaction) => transaction
                .steps()
                .any(|step| !matches!(step.verb, StepKind::Delete | StepKind::Clear(_) | StepKind::Touch)),
        }
    }

    /// Whether it sets the TTL of a key without writing its value.
    pub(crate) fn has_touch(&self) -> bool {
        let Self::Transaction(transaction) = self else { return false };
        transaction.steps().any(|step| step.verb == StepKind::Touch)
    }

    /// Whether it may put much more into the tree than its own bytes: a copy of a value that a table holds, or a
    /// thousand tombstones.
    pub(crate) fn may_amplify_writes(&self) -> bool {
        match self {
            Self::Command(change) => change.verb == MapCommandKind::Append,
            Self::Transaction(transaction) => {
                transaction.steps().any(|step| matches!(step.verb, StepKind::Append | StepKind::Clear(_)))
            }
        }
    }
}

/// The most that a TTL adds for a key, or for one that is pushed under this prefix.
fn ttl_bytes_of(key: &[u8]) -> u64 {
    TTL_FOOTPRINT_BYTES + 2 * (key.len() + PUSHED_KEY_SUFFIX_DIGITS) as u64
}

/// Whether a step changes a value and leaves its TTL alone, as one of a counter does. The TTL of a new counter often comes with
/// the next write, and one that never got it would block its client for ever. So it is not created without room for one.
fn keeps_ttl(step: &TransactionStepRef<'_>) -> bool {
    matches!(step.verb, StepKind::Add { .. } | StepKind::Replace)
}

impl StateMachine {
    /// The part of the [`footprint`](Self::footprint) that is due to TTLs, if they must stay in memory: before cluster version 5.
    pub(crate) fn ttl_bytes(&self) -> u64 {
        if self.allows_ttls_in_tables() { 0 } else { self.pairs.ttl_footprint() }
    }

    /// An upper bound of what a write adds to [`ttl_bytes`](Self::ttl_bytes) if it is applied next.
    pub(crate) fn ttl_bytes_growth_bound(&self, operation: WriteOperation<'_>) -> u64 {
        let WriteOperation::Transaction(transaction) = operation else { return 0 };
        let with_ttl = transaction.steps().filter(|step| step.ttl_ms.is_some() || keeps_ttl(step));
        let new = with_ttl.filter(|step| {
            step.verb == StepKind::Insert || self.pairs.ttls.expiries.records.get(step.key).is_none()
        });
        new.map(|step| ttl_bytes_of(step.key)).sum()
    }

    /// Bytes of all keys and values, plus the overhead of each pair and each TTL.
    pub fn footprint(&self) -> u64 {
        self.pairs.footprint()
    }

    /// The bytes that the pairs take in a snapshot.
    pub(crate) fn pair_records_bytes(&self) -> u64 {
        let header = StoredPair { key: &[], value: &[], version: 0 }.record_bytes();
        self.pairs.bytes + (self.pairs.length * header) as u64
    }

    /// The same, with the TTLs that are in tables.
    pub(crate) fn table_record_bytes(&self) -> u64 {
        self.pair_records_bytes() + self.pairs.ttls.table_bytes() / 2
    }

    /// What this request would add if it were applied next.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn growth_of(&self, request: &Request) -> ReadResult<FootprintGrowth> {
        let mut trial = self.pairs.clone();
        let version = self.applied.index.next().0;
        let mut changed = Vec::new();
        let mut observer = |key: &[u8], _: KeyEffect<'_>| changed.push(key.to_vec());
        let mut conditions = Vec::new();
        if let Some(layers) = &mut trial.layers {
            layers.index = version;
        }
        match request {
            Request::Write { write, .. } if !self.sessions.has_executed(write.id) => {
                let mut change = CommandRef::from(&write.command);
                if let MapCommandKind::CompareAndPut { version } = change.verb {
                    conditions.push(Condition::at(change.key, version));
                    change.verb = MapCommandKind::Put;
                }
                trial.execute_command(change, version, &self.limits, &mut observer)?;
            }
            Request::Transact { transact, .. } if !self.sessions.has_executed(transact.id) => {
                let mut steps = transact.transaction.clone();
                // A transaction outside the limits is aborted, and its conditions may count too many pairs.
                if steps.check_parts(&self.limits).is_ok() {
                    conditions = std::mem::take(&mut steps.conditions);
                    let _aborted_adds_nothing = trial.transact_on_overlay(
                        &steps,
                        version,
                        self.log_time,
                        &self.limits,
                        &mut observer,
                    )?;
                }
            }
            Request::Write { .. }
            | Request::Transact { .. }
            | Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick => {}
        }
        let mut added = 0;
        let mut freed = Vec::new();
        for key in &changed {
            let before = self.pairs.footprint_of(key)?;
            let after = trial.footprint_of(key)?;
            added += after.saturating_sub(before);
            freed.extend((after < before).then(|| key.clone()));
        }
        let net = trial.footprint().saturating_sub(self.footprint());
        let adds_only_ttls = trial.footprint_without_ttls() <= self.pairs.footprint_without_ttls();
        let ttl_bytes = trial.ttl_footprint() + self.new_counter_ttl_bytes(request)?;
        let ttl_net = ttl_bytes.saturating_sub(self.pairs.ttl_footprint());
        let conditions = self.condition_state(&conditions)?;
        Ok(FootprintGrowth {
            net,
            ttl_net,
            gross: added.max(net),
            changed,
            freed,
            adds_only_ttls,
            conditions,
        })
    }

    /// See [`keeps_ttl`].
    fn new_counter_ttl_bytes(&self, request: &Request) -> ReadResult<u64> {
        let Request::Transact { transact, .. } = request else { return Ok(0) };
        let mut bytes = 0;
        for step in transact.transaction.parts().1 {
            if let TransactionWriteStep::Add { key, ttl_ms: None, .. }
            | TransactionWriteStep::Replace { key, .. } = step
                && !self.sessions.has_executed(transact.id)
                && self.pairs.find(key)?.is_none()
            {
                bytes += ttl_bytes_of(key);
            }
        }
        Ok(bytes)
    }

    fn condition_state(&self, conditions: &[Condition]) -> ReadResult<WriteConditionState> {
        if self.pairs.first_unmet_condition(conditions)?.is_none() {
            return Ok(WriteConditionState::Met);
        }
        for condition in conditions {
            if let Condition::At { key, version } = condition
                && (1..=self.applied.index.0).contains(version)
                && self.pairs.version(key)? != *version
            {
                return Ok(WriteConditionState::Outdated);
            }
        }
        Ok(WriteConditionState::Unmet)
    }
}
