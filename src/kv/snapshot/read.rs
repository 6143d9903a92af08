//! Rebuilds a state machine from a snapshot's content, fed in chunks of any size. Every record is validated as untrusted input.

use std::sync::Arc;

use raftmap_storage::table::{RECORD_OVERHEAD_BYTES, Table, TablePart, TableRecord};
use raftmap_storage::types::Position;
use thiserror::Error;

use super::format::{
    FIRST_SNAPSHOT_FORMAT_VERSION, NEWEST_SNAPSHOT_FORMAT_VERSION, SNAPSHOT_HAS_TABLES_FLAG,
    SNAPSHOT_RECORD_HEADER_BYTES, SNAPSHOT_TTLS_IN_TABLES_FLAG, SnapshotHeadRecord, SnapshotRecordKind,
    SnapshotRecordReader, decode_pair, decode_session, decode_ttl_record,
};
use super::outline::SnapshotWithoutPairs;
use crate::kv::command::SessionId;
use crate::kv::limits::Limits;
use crate::kv::machine::StateMachine;
use crate::kv::session::Session;
use crate::kv::store::builder::PairStoreBuilder;
use crate::kv::store::footprint::{PAIR_FOOTPRINT_BYTES, TTL_FOOTPRINT_BYTES};
use crate::kv::store::pairs::PairStore;
use crate::kv::store::ttl::{EXPIRY_TIME_BYTES, Ttls, ttl_table_bytes};
use crate::kv::transaction::STEPS_MAX;

/// Why a snapshot's content was rejected. No part of it is used then.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotDecodeError {
    /// Written by a later version of this program.
    #[error(
        "snapshot content has version {found}, this program reads up to {NEWEST_SNAPSHOT_FORMAT_VERSION}: run the version that wrote it"
    )]
    Version {
        /// The version found.
        found: u8,
    },
    /// The content is not what an [`SnapshotImage`](crate::kv::SnapshotImage) writes: use another copy of the snapshot.
    #[error("snapshot content is invalid in the record at byte {at}: {what}")]
    Damaged {
        /// The record's byte offset in the content.
        at: u64,
        /// The check that failed.
        what: &'static str,
    },
    /// The snapshot is that of a map that is larger than memory.
    #[error(
        "the snapshot has no pairs: they are in the table files beside it; use its whole data directory, or a backup"
    )]
    NeedsTables,
    /// The content is truncated: feed the rest, or use another copy of the snapshot.
    #[error("snapshot content ends after {at} bytes, before its last record is complete")]
    Incomplete {
        /// Bytes fed.
        at: u64,
    },
}

/// A streaming decoder of a snapshot's content. Holds the state so far and buffers at most one record.
///
/// ```
/// use raftmap::kv::{Limits, SnapshotDecoder, StateMachine};
///
/// let map = StateMachine::new(Limits::default());
/// let mut restore = SnapshotDecoder::new();
/// for chunk in map.snapshot_image().chunks() {
///     restore.feed(&chunk?)?;
/// }
/// assert_eq!(restore.finish()?.digest()?, map.digest()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct SnapshotDecoder {
    machine: StateMachine,
    pairs: PairStoreBuilder,
    ttls: Ttls,
    last_ttl_key: Vec<u8>,
    /// The offset of the first TTL record.
    ttls_at: u64,
    version: u8,
    head: SnapshotHeadRecord,
    /// Whether the map will have its pairs in tables.
    is_for_tables: bool,
    /// Whether the content leaves them out.
    omits_pairs: bool,
    /// Whether the map will have its TTLs in tables too.
    is_for_ttls_in_tables: bool,
    /// Whether the content leaves those out too.
    omits_ttls: bool,
    /// What such a content says of the bytes of all keys and values.
    data_bytes: Option<u64>,
    next: ExpectedSnapshotItem,
    /// The part of the next header or body received so far.
    pending: Vec<u8>,
    /// Bytes consumed.
    fed: u64,
    /// The offset of the current record.
    record: u64,
    /// The first error, which every later call returns too.
    failed: Option<SnapshotDecodeError>,
}

/// About the memory that a snapshot's map takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FootprintEstimate {
    /// With all pairs in memory.
    pub(crate) bytes: u64,
    /// With the pairs in tables.
    pub(crate) ttl_bytes: u64,
}

/// For each key space, the number of records, and the bytes of their keys and values.
type RecordTotals = [(u64, u64); 3];

/// The head record ends within this many bytes.
const HEAD_SEARCH_BYTES: usize = 256;
pub(super) const TTL_OF_ABSENT_KEY_MESSAGE: &str = "TTL of an absent key";

#[derive(Clone, Copy, Debug)]
enum ExpectedSnapshotItem {
    Version,
    Header(SnapshotRecordKind),
    Body(SnapshotRecordKind, usize),
    End,
}

impl ExpectedSnapshotItem {
    fn bytes_needed(self) -> usize {
        match self {
            Self::Version => 1,
            Self::Header(_) => SNAPSHOT_RECORD_HEADER_BYTES,
            Self::Body(_, length) => length,
            Self::End => 0,
        }
    }
}

impl Default for SnapshotDecoder {
    fn default() -> Self {
        Self::new()
    }
}

impl SnapshotDecoder {
    /// A decoder that expects the first byte.
    pub fn new() -> Self {
        let head = SnapshotHeadRecord::default();
        Self {
            machine: StateMachine::new(head.limits),
            pairs: PairStoreBuilder::default(),
            ttls: Ttls::default(),
            last_ttl_key: Vec::new(),
            ttls_at: 0,
            version: FIRST_SNAPSHOT_FORMAT_VERSION,
            head,
            is_for_tables: false,
            omits_pairs: false,
            is_for_ttls_in_tables: false,
            omits_ttls: false,
            data_bytes: None,
            next: ExpectedSnapshotItem::Version,
            pending: Vec::new(),
            fed: 0,
            record: 0,
            failed: None,
        }
    }

    /// A decoder that keeps no pairs, for a map that will have them in tables. It also accepts a content without pairs.
    pub fn without_keeping_pairs() -> Self {
        Self { is_for_tables: true, ..Self::new() }
    }

    /// As [`without_keeping_pairs`](Self::without_keeping_pairs), and it keeps no TTLs either. It passes them on after the pairs, as
    /// records of [`TablePart::Expiries`].
    pub fn without_keeping_ttls() -> Self {
        Self { is_for_ttls_in_tables: true, ..Self::without_keeping_pairs() }
    }

    /// Whether a content that begins with these bytes leaves its TTLs to tables.
    pub fn has_ttls_in_tables(start: &[u8]) -> bool {
        Self::needs_tables(start)
            && start.first().is_some_and(|version| version & SNAPSHOT_TTLS_IN_TABLES_FLAG != 0)
    }

    /// Whether a content that begins with these bytes leaves its pairs to tables.
    pub fn needs_tables(start: &[u8]) -> bool {
        raftmap_storage::table::snapshot_needs_tables(start)
    }

    /// Consumes the next chunk, of any length.
    ///
    /// # Errors
    /// [`SnapshotDecodeError`]. Every later call returns the same error.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        self.feed_and_pass_pairs(bytes, |_| {})
    }

    /// As [`SnapshotDecoder::feed`]. A decoder [`without_keeping_pairs`](Self::without_keeping_pairs) passes each pair to `pass`, in key order.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::feed`].
    pub fn feed_and_pass_pairs(
        &mut self,
        bytes: &[u8],
        mut pass: impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        if self.failed.is_none() {
            self.failed = self.consume(bytes, &mut pass).err();
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Returns the state machine, once the whole content has been fed.
    ///
    /// # Errors
    /// [`SnapshotDecodeError::Incomplete`] if the content is truncated, or the error that [`SnapshotDecoder::feed`] returned.
    pub fn finish(self) -> Result<StateMachine, SnapshotDecodeError> {
        let at = self.record;
        let map = self.into_state_machine()?;
        let has_pairs = map
            .pairs
            .ttls
            .expiries
            .records
            .ascending(&[])
            .all(|(_, ttl)| map.pairs.tree.get(ttl.key).is_some());
        match has_pairs {
            true => Ok(map),
            false => Err(SnapshotDecodeError::Damaged { at, what: TTL_OF_ABSENT_KEY_MESSAGE }),
        }
    }

    /// Checks that a content with all pairs has been fed. Returns the position of its last entry.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn check_complete_with_pairs(&self) -> Result<Position, SnapshotDecodeError> {
        self.check_complete()?;
        if self.omits_pairs { Err(SnapshotDecodeError::NeedsTables) } else { Ok(self.head.applied) }
    }

    /// The position, the limits, and what the tables must have, once a content without pairs has been fed.
    pub(crate) fn summary(&self) -> Result<(Position, Limits, RecordTotals), SnapshotDecodeError> {
        let SnapshotHeadRecord { applied, limits, pairs, ttls, .. } = self.head;
        let time_bytes = ttls.saturating_mul(EXPIRY_TIME_BYTES as u64);
        let ttls =
            if self.omits_ttls { (ttls, self.ttls.key_bytes.saturating_add(time_bytes)) } else { (0, 0) };
        self.check_complete().map(|()| (applied, limits, [(pairs, self.data_bytes.unwrap_or(0)), ttls, ttls]))
    }

    /// For a content of `length` bytes that begins with `start`.
    pub(crate) fn estimate_footprint(start: &[u8], length: u64) -> FootprintEstimate {
        let mut decoder = Self::without_keeping_pairs();
        let _found_again_by_the_load = decoder.feed(&start[..start.len().min(HEAD_SEARCH_BYTES)]);
        // No record is shorter than its header.
        let [pairs, ttls] = [decoder.head.pairs, decoder.head.ttls]
            .map(|count| count.min(length / SNAPSHOT_RECORD_HEADER_BYTES as u64));
        let beyond_record = PAIR_FOOTPRINT_BYTES
            - (SNAPSHOT_RECORD_HEADER_BYTES + super::format::PAIR_RECORD_FIXED_BYTES) as u64;
        let ttl_bytes = if decoder.omits_ttls { 0 } else { ttls * TTL_FOOTPRINT_BYTES };
        FootprintEstimate { bytes: length + pairs * beyond_record + ttl_bytes, ttl_bytes }
    }

    /// The [`StateMachine::bytes_after_full_merge`] of a content without pairs that begins with these bytes.
    pub(crate) fn live_bytes_of(start: &[u8]) -> Option<u64> {
        let mut decoder = Self::without_keeping_pairs();
        decoder.feed(start).ok()?;
        let pair_bytes =
            decoder.data_bytes?.saturating_add(decoder.head.pairs.saturating_mul(RECORD_OVERHEAD_BYTES));
        Some(pair_bytes.saturating_add(decoder.ttl_record_bytes()))
    }

    /// The record bytes of the TTLs that the content leaves to tables.
    fn ttl_record_bytes(&self) -> u64 {
        if self.omits_ttls { ttl_table_bytes(self.head.ttls, self.ttls.key_bytes) } else { 0 }
    }

    /// As [`SnapshotDecoder::check_complete_with_pairs`], and returns what a decoder [`without_keeping_ttls`](Self::without_keeping_ttls) has kept.
    pub(crate) fn finish_without_pairs(self) -> Result<SnapshotWithoutPairs, SnapshotDecodeError> {
        self.check_complete_with_pairs()?;
        Ok(SnapshotWithoutPairs { ttls_at: self.ttls_at, end: self.record, map: self.into_state_machine()? })
    }

    fn check_complete(&self) -> Result<(), SnapshotDecodeError> {
        match (&self.failed, self.next) {
            (Some(error), _) => Err(error.clone()),
            (None, ExpectedSnapshotItem::End) => Ok(()),
            (
                None,
                ExpectedSnapshotItem::Version
                | ExpectedSnapshotItem::Header(_)
                | ExpectedSnapshotItem::Body(..),
            ) => Err(SnapshotDecodeError::Incomplete { at: self.fed }),
        }
    }

    /// As [`SnapshotDecoder::finish`], for a decoder [`without_keeping_pairs`](Self::without_keeping_pairs). `tables` have the pairs, oldest first. If
    /// they do not begin at index 0, the map is of no use before [`StateMachine::stack_on_tables_of`].
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn finish_on_tables(self, tables: Vec<Table>) -> Result<StateMachine, SnapshotDecodeError> {
        let least = self.ttl_record_bytes();
        let mut map = self.into_state_machine()?;
        let least = least.saturating_add(map.pairs.length as u64).saturating_add(map.pairs.bytes);
        let has_all = tables.first().is_none_or(|oldest| oldest.name().after == 0);
        if has_all && least > tables.iter().map(Table::record_bytes).sum() {
            return Err(SnapshotDecodeError::Damaged { at: 1, what: "more pairs than its tables have" });
        }
        map.pairs.set_tables(tables, map.applied.index.0);
        Ok(map)
    }

    /// The fewest bytes of records in tables that have this snapshot's pairs.
    pub fn record_bytes_min(&self) -> u64 {
        self.head.pairs.saturating_add(self.data_bytes.unwrap_or(0)).saturating_add(self.ttl_record_bytes())
    }

    fn into_state_machine(self) -> Result<StateMachine, SnapshotDecodeError> {
        self.check_complete()?;
        let pairs = self.pairs.finish();
        let length = self.head.pairs as usize;
        let bytes = self.data_bytes.unwrap_or(pairs.bytes);
        let ttls = Arc::new(Ttls {
            in_tables_since: self.is_for_ttls_in_tables.then_some(self.head.applied.index.0),
            ..self.ttls
        });
        Ok(StateMachine { pairs: PairStore { ttls, length, bytes, ..pairs }, ..self.machine })
    }

    fn consume(
        &mut self,
        mut bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        while !bytes.is_empty() {
            let wanted = self.next.bytes_needed().saturating_sub(self.pending.len());
            if wanted == 0 {
                return Err(self.damage_error("bytes after the last record"));
            }
            let (here, rest) = bytes.split_at(wanted.min(bytes.len()));
            self.fed += here.len() as u64;
            bytes = rest;
            if self.pending.is_empty() && here.len() == wanted {
                self.process_item(here, pass)?;
                continue;
            }
            self.pending.extend_from_slice(here);
            if here.len() == wanted {
                let whole = std::mem::take(&mut self.pending);
                self.process_item(&whole, pass)?;
                self.pending = whole;
                self.pending.clear();
            }
        }
        Ok(())
    }

    /// Processes the expected item, which `bytes` hold completely.
    fn process_item(
        &mut self,
        bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        match self.next {
            ExpectedSnapshotItem::Version => self.read_version(bytes),
            ExpectedSnapshotItem::Header(kind) => self.read_header(kind, bytes),
            ExpectedSnapshotItem::Body(kind, _) => {
                match kind {
                    SnapshotRecordKind::Head => self.read_head_record(bytes)?,
                    SnapshotRecordKind::Pair => self.read_pair(bytes, pass)?,
                    SnapshotRecordKind::Session => self.read_session(bytes)?,
                    SnapshotRecordKind::Ttl => self.read_ttl(bytes, pass)?,
                    SnapshotRecordKind::Tables => self.read_tables_record(bytes)?,
                }
                self.next = self.next_expected_record();
                self.record = self.fed;
                Ok(())
            }
            ExpectedSnapshotItem::End => Ok(()),
        }
    }

    /// The next record to expect, according to the counts in the head.
    fn next_expected_record(&self) -> ExpectedSnapshotItem {
        if self.omits_pairs && self.data_bytes.is_none() {
            ExpectedSnapshotItem::Header(SnapshotRecordKind::Tables)
        } else if !self.omits_pairs && self.pairs.pair_count() < self.head.pairs {
            ExpectedSnapshotItem::Header(SnapshotRecordKind::Pair)
        } else if (self.machine.sessions.len() as u64) < self.head.sessions {
            ExpectedSnapshotItem::Header(SnapshotRecordKind::Session)
        } else if (self.ttls.count as u64) < self.head.ttls {
            ExpectedSnapshotItem::Header(SnapshotRecordKind::Ttl)
        } else {
            ExpectedSnapshotItem::End
        }
    }

    fn read_version(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        match bytes {
            [_] if Self::needs_tables(bytes) && !self.is_for_tables => Err(SnapshotDecodeError::NeedsTables),
            [version] if Self::needs_tables(bytes) => {
                self.omits_pairs = true;
                self.omits_ttls = Self::has_ttls_in_tables(bytes);
                self.is_for_ttls_in_tables = self.omits_ttls;
                self.read_version(&[version & !(SNAPSHOT_HAS_TABLES_FLAG | SNAPSHOT_TTLS_IN_TABLES_FLAG)])
            }
            [version @ FIRST_SNAPSHOT_FORMAT_VERSION..=NEWEST_SNAPSHOT_FORMAT_VERSION] => {
                self.version = *version;
                self.next = ExpectedSnapshotItem::Header(SnapshotRecordKind::Head);
                self.record = self.fed;
                Ok(())
            }
            [found, ..] => Err(SnapshotDecodeError::Version { found: *found }),
            [] => Err(self.damage_error("no version")),
        }
    }

    fn read_header(&mut self, expected: SnapshotRecordKind, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let mut header = SnapshotRecordReader(bytes);
        let kind = header.array().and_then(|[byte]| SnapshotRecordKind::from_byte(byte));
        self.require_or_report_damage(kind == Some(expected), "unexpected record kind")?;
        let length = header.u32().map_or(usize::MAX, |length| length as usize);
        self.require_or_report_damage(
            length <= expected.body_bytes_max(self.version, &self.head.limits),
            "length over the limits",
        )?;
        // No body is empty, and an empty one would never be complete.
        self.require_or_report_damage(length > 0, "empty body")?;
        self.next = ExpectedSnapshotItem::Body(expected, length);
        Ok(())
    }

    fn read_head_record(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let head = SnapshotHeadRecord::decode(self.version, SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("wrong head length"))?;
        self.require_or_report_damage(head.limits.check_stored_ranges().is_ok(), "limits out of range")?;
        self.require_or_report_damage(
            head.sessions <= u64::from(head.limits.sessions),
            "more sessions than the limits allow",
        )?;
        // Each pair and session was created by an entry of its own, except that one transaction can store several pairs.
        let together = if self.version == FIRST_SNAPSHOT_FORMAT_VERSION { 1 } else { STEPS_MAX as u64 };
        let made = head.pairs.div_ceil(together).saturating_add(head.sessions);
        self.require_or_report_damage(made <= head.applied.index.0, "more records than entries")?;
        self.require_or_report_damage(head.ttls <= head.pairs, "more TTLs than pairs")?;
        self.machine = StateMachine::new(head.limits);
        self.machine.log_time = head.log_time;
        self.machine.last_ttl_write = head.applied.index;
        self.machine.applied = head.applied;
        self.machine.version = self.version;
        self.head = head;
        Ok(())
    }

    fn read_pair(
        &mut self,
        bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        let pair = decode_pair(SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("pair shorter than its key"))?;
        let limits = &self.head.limits;
        self.require_or_report_damage(limits.check_key(pair.key).is_ok(), "key outside the limits")?;
        self.require_or_report_damage(
            limits.check_value(pair.value.len() as u64).is_ok(),
            "value outside the limits",
        )?;
        self.require_or_report_damage(pair.key > self.pairs.last_key(), "keys out of order")?;
        self.require_or_report_damage(
            (1..=self.head.applied.index.0).contains(&pair.version),
            "version out of range",
        )?;
        if self.is_for_tables {
            self.pairs.count_without_storing(pair);
            pass(TableRecord {
                part: TablePart::Pairs,
                key: pair.key,
                value: pair.value,
                version: pair.version,
            });
        } else {
            self.pairs.push(pair);
        }
        Ok(())
    }

    fn read_session(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let (id, session) = decode_session(self.version, SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("malformed session"))?;
        let rises = self.machine.sessions.table.get_max().is_none_or(|(last, _)| *last < id);
        self.require_or_report_damage(rises, "sessions out of order")?;
        self.require_or_report_damage(
            (1..=self.head.applied.index.0).contains(&id.0),
            "session id out of range",
        )?;
        self.require_or_report_damage(
            session.queued <= session.last_used,
            "session queued after its last use",
        )?;
        self.require_or_report_damage(session.last_used <= self.head.log_time, "session used in the future")?;
        self.check_replies(id, &session)?;
        self.machine.sessions.insert(id, session);
        Ok(())
    }

    fn read_tables_record(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let mut body = SnapshotRecordReader(bytes);
        self.data_bytes = Some(body.u64().ok_or_else(|| self.damage_error("no size of the pairs"))?);
        if self.omits_ttls {
            self.ttls.key_bytes = body.u64().ok_or_else(|| self.damage_error("no size of the TTLs"))?;
            self.ttls.count = self.head.ttls as usize;
        }
        self.require_or_report_damage(
            body.is_empty() && self.data_bytes >= Some(self.ttls.key_bytes),
            "wrong sizes",
        )
    }

    fn read_ttl(
        &mut self,
        bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        let (end, key) = decode_ttl_record(SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("TTL without an expiry time"))?;
        self.require_or_report_damage(*self.last_ttl_key < *key, "TTLs out of order")?;
        key.clone_into(&mut self.last_ttl_key);
        if self.ttls.count == 0 {
            self.ttls_at = self.record;
        }
        if self.is_for_ttls_in_tables {
            self.ttls.count += 1;
            self.ttls.key_bytes += key.len() as u64;
            pass(TableRecord {
                part: TablePart::Expiries,
                key,
                value: &end.0.to_le_bytes(),
                version: self.head.applied.index.0,
            });
        } else {
            self.ttls.replace(key, None, Some(end), None);
        }
        Ok(())
    }

    fn check_replies(&self, id: SessionId, session: &Session) -> Result<(), SnapshotDecodeError> {
        self.require_or_report_damage(session.acked_below > 0, "sequence numbers start at 1")?;
        let rising = session.replies.is_sorted_by(|one, next| one.sequence < next.sequence);
        self.require_or_report_damage(rising, "replies out of order")?;
        let window = u64::from(self.head.limits.window);
        let entries = id.0.saturating_add(1)..=self.head.applied.index.0;
        for executed in &session.replies {
            let distance = executed.sequence.checked_sub(session.acked_below);
            self.require_or_report_damage(
                distance.is_some_and(|distance| distance < window),
                "reply outside the window",
            )?;
            self.require_or_report_damage(entries.contains(&executed.at.0), "reply index out of range")?;
        }
        Ok(())
    }

    fn require_or_report_damage(&self, holds: bool, what: &'static str) -> Result<(), SnapshotDecodeError> {
        if holds { Ok(()) } else { Err(self.damage_error(what)) }
    }

    fn damage_error(&self, what: &'static str) -> SnapshotDecodeError {
        SnapshotDecodeError::Damaged { at: self.record, what }
    }
}
