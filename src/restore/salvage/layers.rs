//! Decides the state of each key from layers that have holes, and whether that state is certain.
//!
//! A *layer* is a true statement about a range of the log: it has the last state of every key that changed in that range.
//! A table is a layer. So is a backup, whose range begins at 0. The layers are asked from the newest to the oldest, and
//! a layer's answer is certain if the newer layers show that the key has not changed since.
//!
//! For example, a snapshot at index 300 has two tables, each with a hole, and there is a backup:
//!
//! ```text
//! table 200-300           (hole: b, c)
//! backup  0-250     a=1   b=1            d=1
//! table   0-200     a=1   b=1            (hole: d)
//! ```
//!
//! `d=1` is certain: the newest table lacks `d`, so it is unchanged since 200, and the backup is from after that. `b=1`
//! is in doubt, because the hole may have had a newer value or a delete. And a pair `c` may be missing.

use std::cmp::Reverse;

use bytes::Bytes;
use raftmap_storage::table::{LostRecords, SalvagedTableItem, TableName, next_possible_key};

use crate::restore::RestoreError;
use crate::restore::doubts::KeyRange;

/// The records and the holes of one part of a layer, in key order.
pub(super) type Items<'a> = Box<dyn Iterator<Item = Result<SalvagedTableItem, RestoreError>> + 'a>;

/// The records and the tombstones that one layer has in one key space.
pub(super) struct Layer<'a> {
    name: TableName,
    /// Whether the layer is known to belong to the history that is salvaged. No answer of another layer is certain.
    is_proven: bool,
    records: ItemCursor<'a>,
    tombstones: ItemCursor<'a>,
}

/// All layers of one key space, which are read in key order.
pub(super) struct Layers<'a> {
    /// The layers, newest first.
    layers: Vec<Layer<'a>>,
    /// The log index of the snapshot that is salvaged.
    index: u64,
    /// The lowest key that [`step`](Self::step) has not passed, or `None` at the end.
    from: Option<Bytes>,
}

/// The best that is known about a key.
pub(super) struct KeyState {
    /// The key's value and version, or `None` if the key is absent.
    pub(super) record: Option<(Bytes, u64)>,
    /// The log index after which a write to the key may be lost, or `None` if the state is certain.
    pub(super) doubtful_after: Option<u64>,
}

/// The next part of the key space.
pub(super) enum Step {
    /// A key of which some layer has a record.
    Key(Bytes, KeyState),
    /// A range in which no layer has a record, and the state of each of its keys.
    Between(KeyRange, KeyState),
}

/// What one layer says about a key.
enum Answer {
    Has(Bytes, u64),
    Removed,
    /// The key has not changed within the layer's range.
    Lacks,
    /// The key may be in a hole.
    Unknown,
}

struct ItemCursor<'a> {
    /// The first item that has not been passed.
    current: Option<SalvagedTableItem>,
    rest: Items<'a>,
}

impl<'a> ItemCursor<'a> {
    fn new(mut items: Items<'a>) -> Result<Self, RestoreError> {
        Ok(Self { current: items.next().transpose()?, rest: items })
    }

    /// Passes the items that lie wholly below `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), RestoreError> {
        while self.current.as_ref().is_some_and(|item| match item {
            SalvagedTableItem::Record { key: own, .. } => **own < *key,
            SalvagedTableItem::Lost(hole) => hole.ends_by(key),
        }) {
            self.current = self.rest.next().transpose()?;
        }
        Ok(())
    }

    /// Returns the value and the version of the current item, if it is the record of `key`.
    fn record_of(&self, key: &[u8]) -> Option<(&Bytes, u64)> {
        match self.current.as_ref()? {
            SalvagedTableItem::Record { key: own, value, version } => {
                (**own == *key).then_some((value, *version))
            }
            SalvagedTableItem::Lost(_) => None,
        }
    }

    fn hole(&self) -> Option<&LostRecords> {
        match self.current.as_ref()? {
            SalvagedTableItem::Record { .. } => None,
            SalvagedTableItem::Lost(hole) => Some(hole),
        }
    }

    /// Returns the next key after `from` at which a record lies, or at which a hole begins or ends.
    fn next_boundary(&self, from: &Bytes) -> Option<&Bytes> {
        match self.current.as_ref()? {
            SalvagedTableItem::Record { key, .. } => Some(key),
            SalvagedTableItem::Lost(hole) if hole.from > *from => Some(&hole.from),
            SalvagedTableItem::Lost(hole) => hole.below.as_ref(),
        }
    }
}

impl<'a> Layer<'a> {
    pub(super) fn new(
        name: TableName,
        is_proven: bool,
        records: Items<'a>,
        tombstones: Items<'a>,
    ) -> Result<Self, RestoreError> {
        Ok(Self {
            name,
            is_proven,
            records: ItemCursor::new(records)?,
            tombstones: ItemCursor::new(tombstones)?,
        })
    }

    /// Answers for `key`, at which both cursors must stand.
    fn answer_for(&self, key: &[u8]) -> Answer {
        if let Some((value, version)) = self.records.record_of(key) {
            Answer::Has(value.clone(), version)
        } else if self.tombstones.record_of(key).is_some() {
            Answer::Removed
        } else if self
            .records
            .hole()
            .into_iter()
            .chain(self.tombstones.hole())
            .any(|hole| hole.may_contain(key))
        {
            Answer::Unknown
        } else {
            Answer::Lacks
        }
    }

    /// Answers for the keys from `from` to the next boundary, of which no layer has a record. A lost tombstone makes no
    /// difference to them.
    fn answer_between(&self, from: &Bytes) -> Answer {
        if self.records.hole().is_some_and(|hole| hole.from <= *from) {
            Answer::Unknown
        } else {
            Answer::Lacks
        }
    }
}

impl<'a> Layers<'a> {
    pub(super) fn new(mut layers: Vec<Layer<'a>>, index: u64) -> Self {
        layers.sort_by_key(|layer| Reverse(layer.name.through));
        Self { layers, index, from: Some(Bytes::new()) }
    }

    /// Returns the state of `key`, which must be above the key of any earlier call.
    pub(super) fn state_of(&mut self, key: &[u8]) -> Result<KeyState, RestoreError> {
        for layer in &mut self.layers {
            layer.records.seek(key)?;
            layer.tombstones.seek(key)?;
        }
        Ok(self.decide(|layer| layer.answer_for(key)))
    }

    /// Returns the next key or range, or `None` once the whole key space has been passed.
    pub(super) fn step(&mut self) -> Result<Option<Step>, RestoreError> {
        let Some(from) = self.from.take() else { return Ok(None) };
        for layer in &mut self.layers {
            layer.records.seek(&from)?;
        }

        if self.layers.iter().any(|layer| layer.records.record_of(&from).is_some()) {
            let state = self.state_of(&from)?;
            self.from = Some(next_possible_key(&from));
            return Ok(Some(Step::Key(from, state)));
        }

        self.from = self.layers.iter().filter_map(|layer| layer.records.next_boundary(&from)).min().cloned();
        let state = self.decide(|layer| layer.answer_between(&from));
        Ok(Some(Step::Between(KeyRange { from, below: self.from.clone() }, state)))
    }

    /// Combines the layers' answers about one key. Without a certain answer, the newest one is the best guess.
    fn decide(&self, answer_of: impl Fn(&Layer<'a>) -> Answer) -> KeyState {
        let mut unchanged_since = self.index;
        let mut best_guess = None;

        for layer in &self.layers {
            let is_certain = layer.is_proven && layer.name.through >= unchanged_since;
            let record = match answer_of(layer) {
                Answer::Has(value, version) => Some((value, version)),
                Answer::Removed => None,
                // A layer that begins at 0 has every key that exists.
                Answer::Lacks if layer.name.after == 0 => None,
                Answer::Lacks if is_certain => {
                    unchanged_since = unchanged_since.min(layer.name.after);
                    continue;
                }
                Answer::Lacks | Answer::Unknown => continue,
            };

            if is_certain {
                return KeyState { record, doubtful_after: None };
            }
            let known_through = if layer.is_proven { layer.name.through } else { 0 };
            best_guess.get_or_insert(KeyState { record, doubtful_after: Some(known_through) });
        }

        best_guess.unwrap_or(KeyState { record: None, doubtful_after: Some(0) })
    }
}
