//! Measures the map, and predicts how a write would change its size.
//!
//! The *footprint* is the size that the cluster's quota limits: the bytes of all keys and values, plus a fixed overhead
//! for each pair and each TTL. It depends only on the map's content, so it is the same on every member.
//!
//! The leader enforces the quota before it appends a write to the log, in two stages:
//!
//! 1. [`WriteOperation::footprint_growth_bound`] gives a cheap upper bound from the write alone. Far from the quota,
//!    that is enough to accept the write.
//! 2. Near the quota, [`StateMachine::growth_of`] tries the write on a copy-on-write clone of the map, and measures the
//!    effect. A write that frees as much as it adds can thus still be accepted.
//!
//! For example, a pair with a 4-byte key and a 100-byte value has a footprint of 4 + 100 + 64 = 168 bytes. A TTL on
//! that key adds 160 + 2 * 4 = 168 more. A transaction that deletes such a pair without a TTL, and stores a new pair
//! with a footprint of 200, has a *gross* growth of 200 and a *net* growth of 32.
//!
//! `pair_records_bytes` and `table_record_bytes` are no footprints. They give the size of the data in a snapshot.

use super::pairs::PairStore;
use crate::kv::action::Action;
use crate::kv::command::Request;
use crate::kv::command_ref::{CommandRef, MapCommandKind};
use crate::kv::encoded::{StepKind, TransactionStepRef};
use crate::kv::jobs::{QueueKeys, QueuePart};
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;
use crate::kv::operation::WriteOperation;
use crate::kv::query::history::KeyEffect;
use crate::kv::snapshot::format::StoredPair;
use crate::kv::transaction::{Condition, PUSHED_KEY_SUFFIX_DIGITS};

/// The overhead of a pair in bytes: its header, and its share of a page and of the tree.
pub(in crate::kv) const PAIR_FOOTPRINT_BYTES: u64 = 64;
/// The overhead of a TTL in bytes, in addition to the copies of its key.
pub(in crate::kv) const TTL_FOOTPRINT_BYTES: u64 = 160;
/// The copies of its key that a TTL holds: one in the index by key, and one in the index by expiry time.
const KEY_COPIES_PER_TTL: u64 = 2;
/// The length of the longest number that an add step stores: a sign and 19 digits.
const COUNTER_VALUE_DIGITS_MAX: u64 = 20;
/// The most copies of its key, and the most further bytes, that an action stores. Both are those of a queue's first job, if it is delayed.
const KEY_COPIES_PER_ACTION: usize = 7;
const ACTION_FOOTPRINT_BYTES: u64 = 864;

/// Returns the footprint of one pair with a TTL.
pub(in crate::kv) fn pair_footprint(key: &[u8], value: &[u8]) -> u64 {
    PAIR_FOOTPRINT_BYTES
        + TTL_FOOTPRINT_BYTES
        + (1 + KEY_COPIES_PER_TTL) * key.len() as u64
        + value.len() as u64
}

/// What a write would do to [`StateMachine::footprint`] if it were applied next and its conditions were met. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FootprintGrowth {
    /// The bytes that the write adds minus the bytes that it frees, or 0 if it frees more.
    pub net: u64,
    /// The bytes that the write adds, ignoring what it frees under other keys. At least `net`.
    pub gross: u64,
    /// The keys that the write stores or removes.
    pub changed: Vec<Vec<u8>>,
    /// The keys in `changed` that the write removes or makes smaller.
    pub freed: Vec<Vec<u8>>,
    /// Whether keys and values do not grow on balance, so that all of `net` is the overhead of TTLs.
    pub adds_only_ttls: bool,
    /// Whether the write's conditions are met in the current map.
    pub conditions: WriteConditionState,
}

/// Whether the conditions of a write are met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteConditionState {
    /// All conditions are currently met.
    #[default]
    Met,
    /// A condition is currently not met, but an earlier write in the log or an expiry may change that.
    Unmet,
    /// A condition requires a past version that its key does not have, so it can never be met.
    Outdated,
}

/// The result of trying a write on a clone of the map, as if its conditions were met.
struct Trial {
    /// The pairs after the write.
    pairs: PairStore,
    /// The keys that the write has stored or removed.
    changed: Vec<Vec<u8>>,
    /// The write's conditions, which the trial did not test.
    conditions: Vec<Condition>,
}

impl PairStore {
    /// Returns the footprint of all pairs and TTLs, in bytes.
    fn footprint(&self) -> u64 {
        self.footprint_without_ttls() + self.ttl_footprint()
    }

    /// Returns the part of the footprint that is due to TTLs.
    fn ttl_footprint(&self) -> u64 {
        self.ttls.count as u64 * TTL_FOOTPRINT_BYTES + KEY_COPIES_PER_TTL * self.ttls.key_bytes
    }

    /// Returns the part of the footprint that is due to pairs. `bytes` is the length of all keys and values, and
    /// `length` is the number of pairs.
    fn footprint_without_ttls(&self) -> u64 {
        self.bytes + self.length as u64 * PAIR_FOOTPRINT_BYTES
    }

    /// Returns the footprint of one pair without its TTL, or 0 if the key is absent.
    fn footprint_of(&self, key: &[u8]) -> ReadResult<u64> {
        Ok(self.find(key)?.map_or(0, |pair| (key.len() + pair.value_length()) as u64 + PAIR_FOOTPRINT_BYTES))
    }
}

impl WriteOperation<'_> {
    /// Returns an upper bound of the bytes that this write adds to the footprint, whatever the map holds.
    pub(crate) fn footprint_growth_bound(&self) -> u64 {
        match self {
            Self::Command(CommandRef { verb: MapCommandKind::Delete, .. }) => 0,
            Self::Command(_) => self.payload_bytes() as u64 + PAIR_FOOTPRINT_BYTES,
            Self::Transaction(transaction) => {
                // Assume the worst of each step: a new pair with a TTL, a generated key, and the longest number.
                let key_copies = 1 + KEY_COPIES_PER_TTL;
                let overhead = PAIR_FOOTPRINT_BYTES
                    + TTL_FOOTPRINT_BYTES
                    + COUNTER_VALUE_DIGITS_MAX
                    + key_copies * PUSHED_KEY_SUFFIX_DIGITS as u64;
                let growth = |step: TransactionStepRef<'_>| match step.verb {
                    StepKind::Perform(action) if !action.stores_values() => 0,
                    StepKind::Perform(_) => {
                        (KEY_COPIES_PER_ACTION * step.key.len() + step.value.len()) as u64
                            + ACTION_FOOTPRINT_BYTES
                    }
                    _ => key_copies * step.payload_bytes() as u64 + overhead,
                };
                transaction.steps().map(growth).sum()
            }
        }
    }

    /// Returns whether the write may store a value.
    pub(crate) fn stores_values(&self) -> bool {
        match self {
            Self::Command(command) => command.verb != MapCommandKind::Delete,
            Self::Transaction(transaction) => transaction.steps().any(|step| match step.verb {
                StepKind::Perform(action) => action.stores_values(),
                verb => !matches!(verb, StepKind::Delete | StepKind::Clear(_) | StepKind::Touch),
            }),
        }
    }

    /// Returns the keys of the queues to which the write pushes a job. Returns none if it also ends a job, and so only hands work on.
    pub(crate) fn queues_lengthened(&self) -> impl Iterator<Item = &[u8]> {
        let transaction = if let Self::Transaction(transaction) = self { Some(transaction) } else { None };
        let ends_job =
            |step: TransactionStepRef<'_>| matches!(step.verb, StepKind::Perform(Action::End { .. }));
        let steps = transaction
            .filter(|transaction| !transaction.steps().any(ends_job))
            .into_iter()
            .flat_map(|it| it.steps());
        steps.filter(|step| matches!(step.verb, StepKind::Perform(Action::Push { .. }))).map(|step| step.key)
    }

    /// Returns whether the write has a touch step, which sets a key's TTL without writing its value.
    pub(crate) fn has_touch(&self) -> bool {
        let Self::Transaction(transaction) = self else { return false };
        transaction.steps().any(|step| step.verb == StepKind::Touch)
    }

    /// Returns whether the write may put much more into the in-memory tree than its own bytes. An append copies the old
    /// value out of a table, and a clear leaves up to a thousand tombstones.
    pub(crate) fn may_amplify_writes(&self) -> bool {
        match self {
            Self::Command(command) => command.verb == MapCommandKind::Append,
            Self::Transaction(transaction) => {
                transaction.steps().any(|step| matches!(step.verb, StepKind::Append | StepKind::Clear(_)))
            }
        }
    }
}

impl StateMachine {
    /// Returns the map's size as the quota counts it: the bytes of all keys and values, plus the overhead of each pair
    /// and each TTL.
    pub fn footprint(&self) -> u64 {
        self.pairs.footprint()
    }

    /// Returns the bytes that the pairs take in a snapshot: their keys and values, and a record header for each.
    pub(crate) fn pair_records_bytes(&self) -> u64 {
        let header = StoredPair { key: &[], value: &[], version: 0 }.record_bytes();
        self.pairs.bytes + (self.pairs.length * header) as u64
    }

    /// Returns about the bytes that the data in LSM tables would take in a snapshot: the pairs, and the TTLs if they
    /// are in tables too.
    pub(crate) fn table_record_bytes(&self) -> u64 {
        // Tables hold each TTL twice, but a snapshot holds it once.
        self.pair_records_bytes() + self.pairs.ttls.table_bytes() / KEY_COPIES_PER_TTL
    }

    /// Returns what this request would do to the footprint if it were applied next and its conditions were met. The map
    /// is unchanged.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn growth_of(&self, request: &Request) -> ReadResult<FootprintGrowth> {
        let Trial { pairs: trial, changed, conditions } = self.try_on_clone(request)?;

        // Compare each changed key before and after.
        let mut added = 0;
        let mut freed = Vec::new();
        for key in &changed {
            let before = self.pairs.footprint_of(key)?;
            let after = trial.footprint_of(key)?;
            added += after.saturating_sub(before);
            // Takes that are tried on one state all free the same place, but will each free another.
            if after < before && !matches!(QueueKeys::parse(key), Some((_, QueuePart::Due))) {
                freed.push(key.clone());
            }
        }

        // Compare the totals.
        let net = trial.footprint().saturating_sub(self.footprint());
        let adds_only_ttls = trial.footprint_without_ttls() <= self.pairs.footprint_without_ttls();

        let conditions = self.condition_state(&conditions)?;
        Ok(FootprintGrowth { net, gross: added.max(net), changed, freed, adds_only_ttls, conditions })
    }

    /// Executes `request` on a clone of the pairs, as the next entry. Its conditions are set aside, because writes
    /// that are ahead of it in the log may yet make them true.
    fn try_on_clone(&self, request: &Request) -> ReadResult<Trial> {
        let mut trial = self.pairs.clone();
        // The write's version, which its tombstones also carry, is the index of the next entry.
        let version = self.applied.index.next().0;
        if let Some(layers) = &mut trial.layers {
            layers.index = version;
        }

        let mut changed = Vec::new();
        let mut observer = |key: &[u8], _: KeyEffect<'_>| changed.push(key.to_vec());
        let mut conditions = Vec::new();
        match request {
            Request::Write { write, .. } if !self.sessions.has_executed(write.id) => {
                // A compare-and-put is a put with a condition on the key's version.
                let mut command = CommandRef::from(&write.command);
                if let MapCommandKind::CompareAndPut { version: expected } = command.verb {
                    conditions.push(Condition::at(command.key, expected));
                    command.verb = MapCommandKind::Put;
                }
                trial.execute_command(command, version, &self.limits, &mut observer)?;
            }
            Request::Transact { owner, transact } if !self.sessions.has_executed(transact.id) => {
                let mut steps = transact.transaction.clone();

                // Skip a transaction outside the limits. It will be aborted, and its conditions may count too
                // many pairs.
                if steps.check_parts(&self.limits).is_ok() {
                    conditions = std::mem::take(&mut steps.conditions);
                    let _aborted_adds_nothing = trial.transact_on_overlay(
                        &steps,
                        *owner,
                        version,
                        self.log_time,
                        &self.limits,
                        &mut observer,
                    )?;
                }
            }
            // A retry is not executed again, and the other requests store nothing.
            Request::Write { .. }
            | Request::Transact { .. }
            | Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick
            | Request::ShortTick { .. }
            | Request::Cancel { .. }
            | Request::Resume { .. }
            | Request::EndPrivateLeases { .. }
            | Request::Evict { .. }
            | Request::Anchor { .. }
            | Request::ConvertJobs => {}
        }

        Ok(Trial { pairs: trial, changed, conditions })
    }

    /// Returns whether `conditions` are met in the current map, or could still be met later.
    pub(crate) fn condition_state(&self, conditions: &[Condition]) -> ReadResult<WriteConditionState> {
        if self.pairs.first_unmet_condition(conditions)?.is_none() {
            return Ok(WriteConditionState::Met);
        }

        // A key's next version is above the applied index, so a key never returns to a past version.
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
