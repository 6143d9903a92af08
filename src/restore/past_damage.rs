//! Exports the pairs of a map whose tables have damaged blocks.
//!
//! A map that is larger than memory is a stack of *layers*: the latest changes in memory, and below them *tables*,
//! which are sorted files. The newest layer that has a key decides its state, either with a value or with a
//! *tombstone*, the record of a delete. A damaged block may therefore hide a newer value or a delete, and simply
//! skipping the block would bring old data back.
//!
//! Instead, a key is left out and reported as lost whenever its state is not certain:
//!
//! 1. The log is replayed until an entry needs a damaged block. [`LaterWrites`] follows that entry and all later
//!    ones, and knows which keys they leave uncertain.
//! 2. All layers are merged in key order. A damaged block yields a lost range of keys, which makes the records of older
//!    layers in that range uncertain.
//!
//! For example, with three layers:
//!
//! ```text
//! memory     c=3
//! new table  (a damaged block that may hold b, c or d)
//! old table  a=1  b=1  c=1  e=1
//! ```
//!
//! The export has `a=1`, the lost range from `b` to `d`, `c=3` and `e=1`. It omits `b=1`, which the damaged block may
//! have overwritten or deleted. `c=3` is certain, because it is newer than the damage.

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{SalvagedTableItem, TableError, TablePart, TableRecord, next_possible_key};
use raftmap_storage::types::Entry;

use super::export::ExportedItem;
use super::later_writes::LaterWrites;
use super::snapshot::table_read_error;
use super::{RestoreError, source};
use crate::kv::StateMachine;

/// The depth of the pairs of [`LaterWrites`], which lie above all layers of the map.
const LATER_WRITES_DEPTH: usize = 0;

/// A replay of the log that continues after an entry has needed a damaged block. The map skips that entry and all
/// later ones, which may depend on it.
#[derive(Default)]
pub(super) struct DamageTolerantReplay {
    /// The writes of the skipped entries, or `None` while no entry has been skipped.
    skipped: Option<LaterWrites>,
}

impl DamageTolerantReplay {
    /// Applies the next entry to `map`. If this entry or an earlier entry has needed a damaged block, skips the entry
    /// instead and records its writes.
    pub(super) fn apply_or_skip_entry(
        &mut self,
        map: &mut StateMachine,
        entry: &Entry,
    ) -> Result<(), RestoreError> {
        // Apply the entry to a clone, so that a failure leaves no partial change.
        if self.skipped.is_none() {
            let mut after = map.clone();
            match source::apply_entry(&mut after, entry) {
                Err(RestoreError::Snapshot(
                    SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. },
                )) => {}
                Err(error) => return Err(error),
                Ok(_) => {
                    *map = after;
                    return Ok(());
                }
            }
        }

        self.skipped.get_or_insert_with(|| LaterWrites::after(map)).follow(entry)?;
        map.jump_to_position(entry.position);
        Ok(())
    }

    /// Passes the certain pairs of `map`, and the keys that are left out, to `visit`. The inner error is the first
    /// error of `visit`.
    pub(super) fn for_each<E>(
        &self,
        map: &StateMachine,
        mut visit: impl FnMut(ExportedItem<'_>) -> Result<(), E>,
    ) -> Result<Result<(), E>, RestoreError> {
        // First report the keys that the skipped entries leave uncertain.
        if let Err(error) = self.skipped.iter().flat_map(LaterWrites::losses).try_for_each(&mut visit) {
            return Ok(Err(error));
        }

        // Freezing turns the changes in memory into a layer that can be read like a table.
        let mut map = map.clone();
        map.freeze();
        let map = map.clone_allowing_blocking_reads();
        let mut cursors = layer_cursors(&map).map_err(table_read_error)?;
        let later_pairs = Box::new(self.skipped.iter().flat_map(LaterWrites::certain_pairs));
        let later_pairs = LayerSalvageCursor::new(TablePart::Pairs, LATER_WRITES_DEPTH, later_pairs);
        cursors.push(later_pairs.map_err(table_read_error)?);

        // Merge the layers. Each round takes the lowest item among all cursors.
        let mut previous_key: Option<Bytes> = None;
        while let Some(at) = next_cursor(&cursors) {
            let part = cursors[at].part;
            let depth = cursors[at].depth;
            let Some(item) = cursors[at].advance().map_err(table_read_error)? else { continue };

            let visited = match item {
                SalvagedTableItem::Lost { from, below } => {
                    let visited = visit(lost_item(&from, &below));
                    cursors[at].lost_below = below;
                    visited
                }
                SalvagedTableItem::Record { key, value, version } => {
                    // The first record of a key comes from the newest layer, and decides the key's state. It is
                    // exported only if it is a pair, and certain.
                    let is_shadowed = previous_key.as_ref() == Some(&key);
                    previous_key = Some(key.clone());
                    if is_shadowed || part != TablePart::Pairs || self.is_in_doubt(&key, depth, &cursors) {
                        continue;
                    }

                    let ttls = match &self.skipped {
                        Some(later) if depth == LATER_WRITES_DEPTH => later.map(),
                        Some(_) | None => &map,
                    };
                    let Some(pair) = self.with_ttl(ttls, &key, &value, version)? else { continue };
                    visit(pair)
                }
            };
            if visited.is_err() {
                return Ok(visited);
            }
        }

        Ok(Ok(()))
    }

    /// Returns whether a record of `key` in the layer at `depth` may be out of date: a skipped entry may have
    /// written the key, or a newer layer has lost a range that contains the key.
    fn is_in_doubt(&self, key: &Bytes, depth: usize, cursors: &[LayerSalvageCursor<'_>]) -> bool {
        let is_rewritten = self.skipped.as_ref().is_some_and(|later| later.may_have_changed(key));
        (is_rewritten && depth > LATER_WRITES_DEPTH)
            || cursors.iter().any(|cursor| cursor.depth < depth && *key < cursor.lost_below)
    }

    /// Looks up the TTL of a pair, and returns the item to export. Returns `None` if the pair has expired during the
    /// skipped entries. A pair whose TTL is lost is reported as a lost key, because it would otherwise never expire.
    fn with_ttl<'a>(
        &self,
        map: &StateMachine,
        key: &'a [u8],
        value: &'a [u8],
        version: u64,
    ) -> Result<Option<ExportedItem<'a>>, RestoreError> {
        let ttl = match map.remaining_ttl(key) {
            Err(error) if error.is_damage() => return Ok(Some(ExportedItem::LostKey(key))),
            ttl => ttl.map_err(table_read_error)?,
        };

        // The skipped entries would have advanced the map's clock by this many milliseconds.
        let end = self.skipped.as_ref().map_or(map, LaterWrites::map).log_time();
        let time_passed = end.0.saturating_sub(map.log_time().0);
        let has_expired =
            self.skipped.is_some() && ttl.is_some_and(|ttl| ttl.as_millis() <= time_passed.into());
        let ttl = ttl.map(|ttl| ttl.saturating_sub(Duration::from_millis(time_passed)));
        Ok((!has_expired).then_some(ExportedItem::Pair { key, value, version, ttl }))
    }
}

/// Returns the item that reports the keys from `from` up to `below`, exclusive, as lost.
fn lost_item<'a>(from: &'a Bytes, below: &'a Bytes) -> ExportedItem<'a> {
    let is_single_key = *below == next_possible_key(from);
    if is_single_key { ExportedItem::LostKey(from) } else { ExportedItem::lost_keys(from, below) }
}

/// The records and lost ranges that a cursor has yet to read.
type SalvagedItems<'a> = Box<dyn Iterator<Item = Result<SalvagedTableItem, TableError>> + 'a>;

/// A cursor over either the pairs or the tombstones of one layer.
struct LayerSalvageCursor<'a> {
    /// Whether the cursor reads pairs or tombstones.
    part: TablePart,
    /// The layer's depth in the stack, which is 0 for the newest layer.
    depth: usize,
    /// The cursor's next item, or `None` at the end.
    next_item: Option<SalvagedTableItem>,
    /// The items after `next_item`.
    rest: SalvagedItems<'a>,
    /// The exclusive end of the last lost range that the cursor has passed, or empty if it has passed none.
    lost_below: Bytes,
}

impl<'a> LayerSalvageCursor<'a> {
    /// Opens a cursor at the first of `items`.
    fn new(part: TablePart, depth: usize, mut items: SalvagedItems<'a>) -> Result<Self, TableError> {
        Ok(Self { part, depth, next_item: items.next().transpose()?, rest: items, lost_below: Bytes::new() })
    }

    /// Returns the sort key of the cursor's next item, or `None` at the end. It consists of the item's key, whether the
    /// item is a record, and the layer's depth. Among equal keys a lost range thus comes first, and then the records
    /// from newest to oldest.
    fn merge_order_key(&self) -> Option<(&Bytes, bool, usize)> {
        Some(match self.next_item.as_ref()? {
            SalvagedTableItem::Lost { from, .. } => (from, false, self.depth),
            SalvagedTableItem::Record { key, .. } => (key, true, self.depth),
        })
    }

    /// Returns the cursor's next item, and reads the item after it.
    fn advance(&mut self) -> Result<Option<SalvagedTableItem>, TableError> {
        Ok(std::mem::replace(&mut self.next_item, self.rest.next().transpose()?))
    }
}

/// Returns the number of the cursor whose item comes next in the merge, or `None` if all cursors are at their end.
fn next_cursor(cursors: &[LayerSalvageCursor<'_>]) -> Option<usize> {
    let candidates =
        cursors.iter().enumerate().filter_map(|(at, cursor)| Some((cursor.merge_order_key()?, at)));
    let (_, at) = candidates.min()?;
    Some(at)
}

/// Opens two cursors on each layer of `map`, for its pairs and its tombstones. The map must have been frozen, so that
/// it has no newer changes.
fn layer_cursors(map: &StateMachine) -> Result<Vec<LayerSalvageCursor<'_>>, TableError> {
    let mut cursors = Vec::new();
    for part in [TablePart::Pairs, TablePart::Tombstones] {
        // The changes in memory are the newest layer, and cannot be damaged.
        let frozen = map.frozen().into_iter().flat_map(|frozen| frozen.records());
        let frozen = frozen.filter(move |record| record.part == part).map(
            |TableRecord { key, value, version, .. }| {
                Ok(SalvagedTableItem::Record {
                    key: Bytes::copy_from_slice(key),
                    value: Bytes::copy_from_slice(value),
                    version,
                })
            },
        );

        // The map lists its tables from the oldest to the newest.
        let tables =
            map.tables().iter().rev().map(|table| Box::new(table.salvage_cursor(part)) as SalvagedItems<'_>);

        let newest_first = std::iter::once(Box::new(frozen) as SalvagedItems<'_>).chain(tables);
        for (items, depth) in newest_first.zip(LATER_WRITES_DEPTH + 1..) {
            cursors.push(LayerSalvageCursor::new(part, depth, items)?);
        }
    }

    Ok(cursors)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use raftmap_storage::os::OsFs;
    use raftmap_storage::random::SplitMix64;
    use raftmap_storage::table::{BlockCache, TableDir};
    use raftmap_storage::types::{DiskId, Position};

    use super::*;
    use crate::kv::{
        Condition, Limits, LogTime, Proposal, Request, RequestId, Scan, SessionId, SessionOwner,
        SnapshotDecoder, Transact, Transaction,
    };
    use crate::raft::entry;

    /// Where the tables end, and then the log.
    const ENDS: [u64; 4] = [40, 60, 75, 79];

    fn entry(index: u64, random: &mut SplitMix64) -> Entry {
        let mut key = || [b'k', random.below(30) as u8];
        let one = key();
        let other = key();
        let value = vec![index as u8; [4, 40][index as usize % 2]];
        let transaction = match index % 5 {
            0 | 1 => Transaction::new().put(one, value),
            2 => Transaction::new().delete(one),
            3 => Transaction::new().when(Condition::present(other)).append(one, value),
            _ => Transaction::new().put_for(one, value, Duration::from_millis(9)),
        };
        let owner = SessionOwner::default();
        let id = RequestId { session: SessionId(1), sequence: index, acked_below: index };
        let request = match index {
            1 => Request::Open { owner },
            _ => Request::Transact { owner, transact: Transact { id, transaction } },
        };
        let mut body = Vec::new();
        Proposal { at: LogTime(index), request }.encode_into(&mut body, &Limits::default()).unwrap();
        Entry::new(Position::new(index, 1), entry::command_payload(&body))
    }

    #[test]
    fn the_time_of_the_skipped_entries_counts_towards_an_exported_ttl() {
        // Entry 4 puts a pair with a TTL.
        let mut random = SplitMix64(1);
        let mut map = StateMachine::new(Limits::default());
        for index in 1..=4 {
            source::apply_entry(&mut map, &entry(index, &mut random)).unwrap();
        }
        let pairs = map.scan(&Scan::prefix("")).unwrap().pairs;
        let key = &pairs.iter().find(|pair| pair.version == 4).unwrap().key;
        let before = map.remaining_ttl(key).unwrap().unwrap();

        let mut later = LaterWrites::after(&map);
        for index in 5..=8 {
            later.follow(&entry(index, &mut random)).unwrap();
        }
        let past = DamageTolerantReplay { skipped: Some(later) };
        let ttl = Some(before - Duration::from_millis(4));
        let exported = past.with_ttl(&map, key, b"value", 4).unwrap();
        assert_eq!(exported, Some(ExportedItem::Pair { key, value: b"value", version: 4, ttl }));
    }

    #[test]
    fn an_export_past_a_damaged_block_gives_each_pair_correctly_or_reports_it_lost() {
        let temp = tempfile::tempdir().unwrap();
        let mut random = SplitMix64(1);
        let dir = TableDir::new(OsFs, temp.path(), DiskId([1; 16]), BlockCache::new(0)).with_block_bytes(64);
        let log = Vec::from_iter((1..=ENDS[3]).map(|index| entry(index, &mut random)));
        let mut map = StateMachine::new(Limits::default());
        let mut snapshot = Vec::new();
        for entry in &log {
            map = map.clone_allowing_blocking_reads();
            source::apply_entry(&mut map, entry).unwrap();
            if ENDS[..3].contains(&entry.position.index.0) {
                map.freeze();
                let frozen = map.frozen().unwrap();
                let mut writer = dir.create(frozen.name(), frozen.tombstone_horizon_index()).unwrap();
                for record in frozen.records() {
                    writer.add(record).unwrap();
                }
                map.replace_frozen(&writer.publish().unwrap());
                snapshot =
                    map.snapshot_image().into_chunks_without_pairs().flat_map(Result::unwrap).collect();
            }
        }
        let all = map.scan(&Scan::prefix("")).unwrap().pairs;
        let right =
            BTreeMap::from_iter(all.iter().map(|it| (it.key.to_vec(), (it.value.to_vec(), it.version))));

        let mut partial = 0;
        let mut cut_short = 0;
        for path in map.tables().iter().map(|table| temp.path().join(table.name().to_string())) {
            let sound = fs::read(&path).unwrap();
            for at in (0..sound.len()).step_by(11) {
                let mut bytes = sound.clone();
                bytes[at] ^= 1;
                fs::write(&path, bytes).unwrap();
                let Ok(tables) = dir.open_tables_or_placeholders(ENDS[2]) else { continue };
                let mut restore = SnapshotDecoder::without_keeping_pairs();
                let mut past = DamageTolerantReplay::default();
                restore.feed(&snapshot).unwrap();
                let mut map = restore.finish_on_tables(tables).unwrap().clone_allowing_blocking_reads();
                for entry in log[ENDS[2] as usize..].iter() {
                    past.apply_or_skip_entry(&mut map, entry).unwrap();
                }
                let mut missing = right.clone();
                let mut lost = Vec::new();
                let check = |item: ExportedItem<'_>| {
                    match item {
                        ExportedItem::Pair { key, value, version, .. } => {
                            assert_eq!(missing.remove(key), Some((value.to_vec(), version)), "{at}");
                        }
                        ExportedItem::LostKey(key) => {
                            lost.push(key.to_vec()..next_possible_key(key).to_vec())
                        }
                        ExportedItem::LostKeys { from, below } => {
                            lost.push(from.to_vec()..below.unwrap_or(b"l").to_vec())
                        }
                    }
                    Ok::<_, ()>(())
                };
                past.for_each(&map, check).unwrap().unwrap();
                assert!(
                    missing.keys().all(|key| lost.iter().any(|range| range.contains(key))),
                    "{at}: {missing:?}"
                );
                partial += usize::from((1..right.len() / 2).contains(&missing.len()));
                cut_short += usize::from(past.skipped.is_some());
            }
            fs::write(&path, sound).unwrap();
        }
        assert!(partial > 20 && cut_short > 5, "{partial}, {cut_short}");
    }
}
