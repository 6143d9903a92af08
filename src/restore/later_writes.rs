//! Follows the writes of a log from the first entry on that needs a damaged block.
//!
//! These entries cannot be applied to the map, because it is unknown what they would find there. But a *blind* write,
//! which only puts and deletes and has no condition, does the same to any map. Whether it is executed at all, or is a
//! retry, depends on the sessions alone. So the entries are applied to a map that has the sessions and no older pair:
//!
//! | the last write that may have changed a key | the key is |
//! |---|---|
//! | none | as in the damaged map |
//! | a blind write | as that write has left it |
//! | any other, such as an append or the clearing of a range | uncertain |

use std::collections::BTreeMap;

use bytes::Bytes;
use raftmap_storage::table::{SalvagedTableItem, TableError};
use raftmap_storage::types::Entry;

use super::export::ExportedItem;
use super::snapshot::table_read_error;
use super::{RestoreError, source};
use crate::kv::{ApplyOutcome, Command, Keys, Limits, Request, StateMachine, TransactionWriteStep};

/// The end of a range that has none: it sorts after every key, and after the successor of every key.
static NO_END: [u8; Limits::WIDEST.key_bytes as usize + 2] = [u8::MAX; Limits::WIDEST.key_bytes as usize + 2];

/// What the entries that could not be applied have done to the keys.
pub(super) struct LaterWrites {
    /// The sessions, the log time, and the pairs of these entries. Only the pairs of blind writes are right.
    map: StateMachine,
    /// Each key that was written after the last clearing of its range, and whether its last write was blind.
    written: BTreeMap<Bytes, bool>,
    /// The start and the exclusive end of each range that may have been cleared. The ranges do not overlap.
    cleared: BTreeMap<Bytes, Bytes>,
}

impl LaterWrites {
    /// Begins after the last entry that `damaged` has applied.
    pub(super) fn after(damaged: &StateMachine) -> Self {
        Self { map: damaged.without_pairs(), written: BTreeMap::new(), cleared: BTreeMap::new() }
    }

    /// Records the writes of the next entry.
    pub(super) fn follow(&mut self, entry: &Entry) -> Result<(), RestoreError> {
        for (position, proposal) in source::decode_proposals(&self.map, entry)? {
            let request = proposal.request.clone();
            let outcome = self.map.apply(position, proposal).map_err(table_read_error)?;

            // A retry has the index of its first attempt, and changes nothing.
            if let ApplyOutcome::Executed { at, .. } | ApplyOutcome::Transacted { at, .. } = &outcome
                && *at == position.index
            {
                let is_aborted = matches!(outcome, ApplyOutcome::Transacted { result: Err(_), .. });
                self.record(&request, position.index.0, is_aborted);
            }
        }

        if self.map.applied() != entry.position {
            self.map.skip_entry(entry.position);
        }
        Ok(())
    }

    /// Records the keys that a request, which was executed at the log index `index`, may have changed.
    fn record(&mut self, request: &Request, index: u64, is_aborted: bool) {
        match request {
            Request::Open { .. } | Request::Close { .. } | Request::Tick | Request::Resume { .. } => {}
            Request::Write { write, .. } => {
                let (key, is_blind) = match &write.command {
                    Command::Put { key, .. } | Command::Delete { key } => (key, true),
                    Command::Append { key, .. } | Command::CompareAndPut { key, .. } => (key, false),
                };
                self.written.insert(key.clone(), is_blind);
            }
            Request::Transact { .. } if !request.is_client_write() => {}
            Request::Transact { transact, .. } => {
                let (conditions, steps) = transact.transaction.parts();
                let mut is_blind = conditions.is_empty() && !is_aborted;
                let mut keys = transact.transaction.pushed_keys(index);

                for step in steps {
                    match step {
                        TransactionWriteStep::Put { key, .. } | TransactionWriteStep::Delete { key } => {
                            keys.push(key.clone());
                        }
                        // `pushed_keys` has listed the keys that these steps generate.
                        TransactionWriteStep::Insert { .. } => {}
                        TransactionWriteStep::Append { key, .. }
                        | TransactionWriteStep::Add { key, .. }
                        | TransactionWriteStep::Replace { key, .. }
                        | TransactionWriteStep::Touch { key, .. } => {
                            keys.push(key.clone());
                            is_blind = false;
                        }
                        // A range with too many pairs aborts the whole transaction.
                        TransactionWriteStep::Clear { keys } => {
                            self.record_cleared(keys);
                            is_blind = false;
                        }
                    }
                }
                self.written.extend(keys.into_iter().map(|key| (key, is_blind)));
            }
        }
    }

    /// Makes all keys of a range uncertain.
    fn record_cleared(&mut self, keys: &Keys) {
        let mut start = Bytes::copy_from_slice(keys.start_key());
        let mut end = keys.end_key().unwrap_or(Bytes::from_static(&NO_END));
        if start >= end {
            return;
        }

        while let Some((key, _)) = self.written.range::<Bytes, _>(&start..&end).next() {
            self.written.remove(&key.clone());
        }

        // Join the ranges that overlap the new one.
        while let Some((other_start, other_end)) = self.cleared.range::<Bytes, _>(..=&end).next_back()
            && *other_end >= start
        {
            start = start.min(other_start.clone());
            end = end.max(other_end.clone());
            self.cleared.remove(&other_start.clone());
        }
        self.cleared.insert(start, end);
    }

    /// Returns whether the damaged map's pair of `key` may be out of date.
    pub(super) fn may_have_changed(&self, key: &Bytes) -> bool {
        let range = self.cleared.range::<Bytes, _>(..=key).next_back();
        self.written.contains_key(key) || range.is_some_and(|(_, end)| key < end)
    }

    /// Returns the uncertain keys and ranges.
    pub(super) fn losses(&self) -> impl Iterator<Item = ExportedItem<'_>> {
        let keys = self.written.iter().filter(|(_, is_blind)| !**is_blind);
        let ranges = self.cleared.iter().map(|(start, end)| ExportedItem::lost_keys(start, end));
        keys.map(|(key, _)| ExportedItem::LostKey(key)).chain(ranges)
    }

    /// Returns the pairs that blind writes have left, in key order.
    pub(super) fn certain_pairs(&self) -> impl Iterator<Item = Result<SalvagedTableItem, TableError>> {
        self.written.iter().filter(|(_, is_blind)| **is_blind).filter_map(|(key, _)| {
            let found = self.map.get(key).transpose()?;
            Some(found.map(|found| SalvagedTableItem::Record {
                key: key.clone(),
                value: found.value,
                version: found.version,
            }))
        })
    }

    /// Returns the map that has the log time of the last entry, and the TTLs of the [certain pairs](Self::certain_pairs).
    pub(super) fn map(&self) -> &StateMachine {
        &self.map
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftmap_storage::random::SplitMix64;
    use raftmap_storage::types::Position;

    use super::*;
    use crate::kv::{
        Condition, LogTime, Proposal, RequestId, SessionId, SessionOwner, Transact, Transaction,
    };
    use crate::raft::entry;

    const KEYS: u8 = 20;

    fn random_transaction(random: &mut SplitMix64) -> Transaction {
        let [one, other] = [(); 2].map(|()| [random.below(KEYS.into()) as u8]);
        let new = Transaction::new();
        match random.below(16) {
            0 => new.clear(Keys::range(one..other)),
            1 => new.clear(Keys::range(one.max(other)..)),
            2 => new.when(Condition::absent(other)).clear(Keys::prefix(one)),
            3 => new.when(Condition::present(other)).put(one, "met"),
            4 => new.put(one, "beside a sum").add(other, 1),
            5 => new.append(one, "more"),
            6 => new.replace(one, "keeps the TTL"),
            7 => new.delete(one),
            8 | 9 => new.put_for(one, "7", Duration::from_secs(60)),
            _ => new.put(one, other),
        }
    }

    /// A session, and its writes. Every fourth entry repeats an earlier one.
    fn random_log(random: &mut SplitMix64) -> Vec<Entry> {
        let owner = SessionOwner::default();
        let mut requests = vec![Request::Open { owner }];
        for sequence in 1..=30 {
            let id = RequestId { session: SessionId(1), sequence, acked_below: 1 };
            let transact = Transact { id, transaction: random_transaction(random) };
            requests.push(Request::Transact { owner, transact });
            if sequence % 3 == 0 {
                requests.push(requests[1 + random.below(sequence) as usize].clone());
            }
        }

        Vec::from_iter(requests.into_iter().zip(1..).map(|(request, index)| {
            let mut body = Vec::new();
            Proposal { at: LogTime(index), request }.encode_into(&mut body, &Limits::default()).unwrap();
            Entry::new(Position::new(index, 1), entry::command_payload(&body))
        }))
    }

    #[test]
    fn every_key_is_unchanged_or_right_or_reported_lost() {
        let mut right_pairs = 0;
        for seed in 0..200 {
            let log = random_log(&mut SplitMix64(seed));
            let mut sound = StateMachine::new(Limits::default());
            for entry in &log[..25] {
                source::apply_entry(&mut sound, entry).unwrap();
            }
            let damaged = sound.clone();
            let mut later = LaterWrites::after(&damaged);
            for entry in &log[25..] {
                source::apply_entry(&mut sound, entry).unwrap();
                later.follow(entry).unwrap();
            }

            for key in (0..KEYS).map(|key| Bytes::from(vec![key])) {
                let state = |map: &StateMachine| (map.get(&key).unwrap(), map.remaining_ttl(&key).unwrap());
                if !later.may_have_changed(&key) {
                    assert_eq!(state(&damaged).0, state(&sound).0, "seed {seed}, {key:?}");
                } else if later.written.get(&key) == Some(&true) {
                    assert_eq!(state(later.map()), state(&sound), "seed {seed}, {key:?}");
                } else {
                    assert!(later.losses().any(|lost| lost.may_have_prefix(&key)), "seed {seed}, {key:?}");
                }
            }
            right_pairs += later.certain_pairs().count();
        }
        assert!(right_pairs > 400, "{right_pairs}");
    }
}
