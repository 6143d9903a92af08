//! Reads a damaged table, or an intact map, as a [layer](super::layers) of pairs or of TTLs.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use raftmap_storage::table::{SalvagedTable, SalvagedTableItem, TableName, TablePart, next_possible_key};

use super::layers::{Items, Layer};
use crate::kv::{LogTime, Pair, ReadResult, Scan, StateMachine, split_queue_key};
use crate::restore::RestoreError;
use crate::restore::snapshot::table_read_error;

/// The number of TTLs that are fetched from a map at a time.
const TTLS_PER_READ: usize = 256;

impl<'a> Layer<'a> {
    pub(super) fn pairs_of_table(table: &SalvagedTable, is_proven: bool) -> Result<Self, RestoreError> {
        Self::new(
            table.name(),
            is_proven,
            items(table, TablePart::Pairs),
            items(table, TablePart::Tombstones),
        )
    }

    pub(super) fn expiries_of_table(table: &SalvagedTable, is_proven: bool) -> Result<Self, RestoreError> {
        Self::new(table.name(), is_proven, expiries(table)?, items(table, TablePart::ExpiryTombstones))
    }

    pub(super) fn pairs_of_map(map: &'a StateMachine, is_proven: bool) -> Result<Self, RestoreError> {
        let mut rest = Some(Scan::prefix(""));
        Self::of_map(map, is_proven, move || {
            let Some(scan) = rest.take() else { return Ok(Vec::new()) };
            let page = map.scan_with_internal(&scan)?;
            rest = scan.next(&page);

            let record = |Pair { key, value, version }| SalvagedTableItem::Record { key, value, version };
            Ok(page.pairs.into_iter().map(record).collect())
        })
    }

    pub(super) fn expiries_of_map(map: &'a StateMachine, is_proven: bool) -> Result<Self, RestoreError> {
        let mut from = Bytes::new();
        Self::of_map(map, is_proven, move || {
            if map.keys_with_ttl_count() == 0 {
                return Ok(Vec::new());
            }

            let expiries = map.expiries_from(&from, TTLS_PER_READ)?;
            from = expiries.last().map(|(last, _)| next_possible_key(last)).unwrap_or_default();
            Ok(expiries.into_iter().map(|(key, end)| expiry_record(key, end)).collect())
        })
    }

    /// Returns a layer with `ttls`, which are all TTLs of `map` in key order.
    pub(super) fn listed_expiries(
        map: &StateMachine,
        mut ttls: Vec<(Bytes, LogTime)>,
    ) -> Result<Self, RestoreError> {
        Self::of_map(map, true, move || {
            Ok(ttls.drain(..).map(|(key, end)| expiry_record(key, end)).collect())
        })
    }

    /// Returns a layer with all records of `map`. `read_more` returns the next few, and none at the end.
    fn of_map(
        map: &StateMachine,
        is_proven: bool,
        mut read_more: impl FnMut() -> ReadResult<Vec<SalvagedTableItem>> + 'a,
    ) -> Result<Self, RestoreError> {
        let mut unread = Vec::new().into_iter();
        let records = iter::from_fn(move || {
            if unread.len() == 0 {
                match read_more() {
                    Ok(more) => unread = more.into_iter(),
                    Err(error) => return Some(Err(table_read_error(error))),
                }
            }
            unread.next().map(Ok)
        });

        let name = TableName { after: 0, through: map.applied_index().0 };
        Self::new(name, is_proven, Box::new(records), Box::new(iter::empty()))
    }
}

fn items(table: &SalvagedTable, part: TablePart) -> Items<'static> {
    Box::new(table.cursor(part).map(|item| item.map_err(table_read_error)))
}

/// Returns the record that says that `key` expires at `end`. A salvage does not keep the versions of TTLs.
pub(super) fn expiry_record(key: Bytes, end: LogTime) -> SalvagedTableItem {
    SalvagedTableItem::Record { key, value: Bytes::copy_from_slice(&end.0.to_le_bytes()), version: 0 }
}

/// Returns the expiries of `table`. A table has each TTL once more in its expiry queue, which fills their holes if it is
/// intact.
fn expiries(table: &SalvagedTable) -> Result<Items<'static>, RestoreError> {
    let mut holes = Vec::new();
    for item in items(table, TablePart::Expiries) {
        if let SalvagedTableItem::Lost(hole) = item? {
            holes.push(hole);
        }
    }
    if holes.is_empty() {
        return Ok(items(table, TablePart::Expiries));
    }

    let mut found = BTreeMap::new();
    for item in items(table, TablePart::ExpiryQueue) {
        let SalvagedTableItem::Record { key: queue_key, .. } = item? else {
            return Ok(items(table, TablePart::Expiries));
        };
        let (end, key) = split_queue_key(&queue_key);
        if holes.get(holes.partition_point(|hole| hole.ends_by(key))).is_some_and(|hole| *hole.from <= *key) {
            found.insert(Bytes::copy_from_slice(key), end);
        }
    }

    let mut found = found.into_iter().peekable();
    Ok(Box::new(items(table, TablePart::Expiries).flat_map(move |item| {
        let Ok(SalvagedTableItem::Lost(hole)) = item else { return vec![item] };
        let in_hole = iter::from_fn(|| found.next_if(|(key, _)| !hole.ends_by(key)));
        in_hole.map(|(key, end)| Ok(expiry_record(key, end))).collect()
    })))
}
