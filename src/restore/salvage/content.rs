//! Reads a damaged snapshot file that has its pairs in it, as that of a small map does, as [layers](super::layers).

use std::iter;

use bytes::Bytes;
use raftmap_storage::table::{LostRecords, SalvagedTableItem, TableName, next_possible_key};

use super::items::expiry_record;
use super::layers::{Items, Layer};
use crate::kv::{ContentSalvage, Pair, SalvagedRecord};
use crate::restore::RestoreError;
use crate::restore::damaged::DamagedContent;

/// The place of a record relative to the part of the content that a layer reads.
enum Place {
    Before,
    Within(SalvagedTableItem),
    After,
    /// The record is a gap, which may have had any records.
    Unknown,
}

impl DamagedContent {
    pub(super) fn pairs(&self, is_proven: bool) -> Result<Layer<'_>, RestoreError> {
        self.layer(is_proven, |record| match record {
            SalvagedRecord::Head { .. } => Place::Before,
            SalvagedRecord::Pair(Pair { key, value, version }) => {
                Place::Within(SalvagedTableItem::Record { key, value, version })
            }
            SalvagedRecord::Session(_) | SalvagedRecord::Ttl(..) => Place::After,
            SalvagedRecord::Gap => Place::Unknown,
        })
    }

    pub(super) fn expiries(&self, is_proven: bool) -> Result<Layer<'_>, RestoreError> {
        self.layer(is_proven, |record| match record {
            SalvagedRecord::Ttl(key, end) => Place::Within(expiry_record(key, end)),
            SalvagedRecord::Gap if !self.has_ttls => Place::Unknown,
            SalvagedRecord::Head { .. }
            | SalvagedRecord::Pair(_)
            | SalvagedRecord::Session(_)
            | SalvagedRecord::Gap => Place::Before,
        })
    }

    /// Returns the layer of one part of the content. A gap is a hole in it, unless a record before that part follows.
    fn layer<'a>(
        &'a self,
        is_proven: bool,
        place_of: impl Fn(SalvagedRecord) -> Place + 'a,
    ) -> Result<Layer<'a>, RestoreError> {
        let records = ContentSalvage::new(self.file.chunks(), self.index);
        let places = records.map(move |record| record.map(&place_of).map_err(RestoreError::Snapshot));
        let places = places.take_while(|place| !matches!(place, Ok(Place::After)));

        let mut from = Bytes::new();
        let mut has_gap = false;
        let items = places.chain(iter::once(Ok(Place::After))).flat_map(move |place| {
            let had_gap = std::mem::take(&mut has_gap);
            let hole = |from: &Bytes, below| {
                had_gap.then(|| Ok(SalvagedTableItem::Lost(LostRecords::between(from.clone(), below))))
            };
            let items = match place {
                Err(error) => [Some(Err(error)), None],
                Ok(Place::Within(SalvagedTableItem::Record { key, value, version })) if key >= from => {
                    let hole = hole(&from, Some(key.clone()));
                    from = next_possible_key(&key);
                    [hole, Some(Ok(SalvagedTableItem::Record { key, value, version }))]
                }
                Ok(Place::Within(_) | Place::Unknown) => {
                    has_gap = true;
                    [None, None]
                }
                Ok(Place::After) => [hole(&from, None), None],
                Ok(Place::Before) => [None, None],
            };
            items.into_iter().flatten()
        });

        let name = TableName { after: 0, through: self.index };
        Layer::new(name, is_proven, Box::new(items) as Items<'a>, Box::new(iter::empty()))
    }
}
