//! Rebuilds a state machine from a snapshot's content.
//!
//! The *content* is the map's serialized state: a version byte, a head record with counts, and then the records of the
//! pairs, the sessions and the TTLs. The `format` module describes the bytes. The content may come from a damaged disk
//! or from the network, so every record is validated as untrusted input.
//!
//! The caller feeds the content to a [`SnapshotDecoder`] in chunks of any size. The decoder always expects one *item*,
//! and buffers bytes until that item is complete. The items come in this order:
//!
//! ```text
//! version byte -> head -> pairs, or one tables record -> sessions -> TTLs -> end
//! ```
//!
//! Every record is two items: a *header* with its kind and length, and then its body. The *head* is not a header but
//! the first record, whose counts tell how many records of each kind follow. The *format version* is that of the
//! content, while a pair's *version* is the log index of its last write.
//!
//! A map may keep its pairs, and possibly its TTLs, in [tables](crate::kv::layers). That affects both ends:
//!
//! - The content may *omit* the pairs or the TTLs, because they are in table files beside it. Flags in the first byte
//!   say so.
//! - The decoder may be told not to *keep* the pairs or the TTLs. If the content has them, the decoder *passes* them to
//!   a callback, which can write them to a table.
//!
//! Four flags of the decoder record this:
//!
//! | set by                   | for pairs       | for TTLs                |
//! |--------------------------|-----------------|-------------------------|
//! | the content's first byte | `omits_pairs`   | `omits_ttls`            |
//! | the constructor          | `passes_pairs`  | `passes_ttls`           |
//!
//! | constructor                                | kept in memory        | usual last call                       |
//! |--------------------------------------------|-----------------------|---------------------------------------|
//! | [`SnapshotDecoder::new`]                   | pairs, sessions, TTLs | [`SnapshotDecoder::finish`]           |
//! | [`SnapshotDecoder::without_keeping_pairs`] | sessions, TTLs        | [`SnapshotDecoder::finish_on_tables`] |
//! | [`SnapshotDecoder::without_keeping_ttls`]  | sessions              | [`SnapshotDecoder::finish_on_tables`] |
//!
//! For example, a node whose map is in tables receives a content with all pairs. It decodes that content without
//! keeping pairs, writes the passed pairs to a new table, and finishes on that table. At a restart it decodes its own
//! content, which omits the pairs, and finishes on the tables that it already has.

mod sizes;

use std::sync::Arc;

use raftmap_storage::table::{Table, TablePart, TableRecord};
use raftmap_storage::types::Position;
use thiserror::Error;

use super::format::{
    FIRST_SNAPSHOT_FORMAT_VERSION, NEWEST_SNAPSHOT_FORMAT_VERSION, SNAPSHOT_HAS_TABLES_FLAG,
    SNAPSHOT_RECORD_HEADER_BYTES, SNAPSHOT_TTLS_IN_TABLES_FLAG, SnapshotHeadRecord, SnapshotRecordKind,
    SnapshotRecordReader, decode_pair, decode_session, decode_ttl_record,
};
use super::outline::SnapshotWithoutPairs;
use crate::kv::command::SessionId;
use crate::kv::internal::InternalCounts;
use crate::kv::machine::StateMachine;
use crate::kv::session::Session;
use crate::kv::store::builder::PairStoreBuilder;
use crate::kv::store::pairs::PairStore;
use crate::kv::store::ttl::Ttls;
use crate::kv::transaction::STEPS_MAX;

/// Why a snapshot's content was rejected. No part of a rejected content is used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SnapshotDecodeError {
    /// The content was written by a later version of this program.
    #[error(
        "snapshot content has version {found}, this program reads up to {NEWEST_SNAPSHOT_FORMAT_VERSION}: run the version that wrote it"
    )]
    Version {
        /// The version found.
        found: u8,
    },
    /// The content is not what a [`SnapshotImage`](crate::kv::SnapshotImage) writes: use another copy of the snapshot.
    #[error("snapshot content is invalid in the record at byte {at}: {what}")]
    Damaged {
        /// The record's byte offset in the content.
        at: u64,
        /// The check that failed.
        what: &'static str,
    },
    /// The content omits its pairs, because they are in table files, but the caller needs a content with pairs.
    #[error(
        "the snapshot has no pairs: they are in the table files beside it; use its whole data directory, or a backup"
    )]
    NeedsTables,
    /// The content is truncated: feed the rest, or use another copy of the snapshot.
    #[error("snapshot content ends after {at} bytes, before its last record is complete")]
    Incomplete {
        /// The number of bytes that were fed.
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
    /// The map so far, with its sessions. The pairs and TTLs join it at the end.
    machine: StateMachine,
    /// The pairs so far, or only their count if they are not kept.
    pairs: PairStoreBuilder,
    /// The TTLs so far, or only their count if they are not kept.
    ttls: Ttls,
    /// The key of the last TTL record, for checking the order.
    last_ttl_key: Vec<u8>,
    /// The byte offset of the first TTL record in the content.
    ttls_at: u64,
    /// The content's format version, without its flags.
    version: u8,
    /// The head record, or a default until it has been read.
    head: SnapshotHeadRecord,
    /// The caller's choice: whether the pairs are passed on instead of kept, because the map will have them in tables.
    passes_pairs: bool,
    /// From the content's first byte: whether the content has no pair records.
    omits_pairs: bool,
    /// Whether the finished map has its TTLs in tables, so that the decoder passes TTL records on instead of keeping
    /// them.
    ///
    /// The constructor sets this, and so does a content that omits its TTLs.
    passes_ttls: bool,
    /// From the content's first byte: whether the content has no TTL records, because its TTLs are in tables.
    omits_ttls: bool,
    /// The total length of all keys and values, as the *tables record* states it. A content that omits its pairs has
    /// that record in their place. `None` until the record is read, and for a content with pairs.
    data_bytes: Option<u64>,
    /// The numbers of internal keys, if the tables record states them.
    internal: Option<InternalCounts>,
    /// The item that the next bytes belong to.
    next: ExpectedSnapshotItem,
    /// The part of the next header or body received so far.
    pending: Vec<u8>,
    /// The number of bytes consumed so far.
    fed: u64,
    /// The byte offset of the current record in the content, which errors report. After the last record, this is the
    /// content's length.
    record_offset: u64,
    /// The first error, which every later call returns too.
    failed: Option<SnapshotDecodeError>,
}

/// The description of the damage if a TTL record has no matching pair.
pub(super) const TTL_OF_ABSENT_KEY_MESSAGE: &str = "TTL of an absent key";

/// The part of the content that the decoder expects next.
#[derive(Clone, Copy, Debug)]
enum ExpectedSnapshotItem {
    /// The first byte, with the format version and its flags.
    Version,
    /// The header of a record of this kind.
    Header(SnapshotRecordKind),
    /// The body of a record of this kind, with the length that its header gave.
    Body(SnapshotRecordKind, usize),
    /// Nothing: the content is complete.
    End,
}

impl ExpectedSnapshotItem {
    /// Returns the length of the item in bytes.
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
    /// Creates a decoder that builds the whole map in memory.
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
            passes_pairs: false,
            omits_pairs: false,
            passes_ttls: false,
            omits_ttls: false,
            data_bytes: None,
            internal: None,
            next: ExpectedSnapshotItem::Version,
            pending: Vec::new(),
            fed: 0,
            record_offset: 0,
            failed: None,
        }
    }

    /// Creates a decoder that keeps no pairs, for a map that will have them in tables. It also accepts a content
    /// without pairs.
    pub fn without_keeping_pairs() -> Self {
        Self { passes_pairs: true, ..Self::new() }
    }

    /// Creates a decoder that keeps neither pairs nor TTLs. It passes the TTLs on after the pairs, as records of
    /// [`TablePart::Expiries`].
    pub fn without_keeping_ttls() -> Self {
        Self { passes_ttls: true, ..Self::without_keeping_pairs() }
    }

    /// Returns whether a content that begins with the bytes `start` leaves its TTLs to tables.
    pub fn has_ttls_in_tables(start: &[u8]) -> bool {
        Self::needs_tables(start)
            && start.first().is_some_and(|version| version & SNAPSHOT_TTLS_IN_TABLES_FLAG != 0)
    }

    /// Returns whether a content that begins with the bytes `start` leaves its pairs to tables.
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

    /// Consumes the next chunk, like [`SnapshotDecoder::feed`]. A decoder
    /// [`without_keeping_pairs`](Self::without_keeping_pairs) calls `pass` with each pair, in key order.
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
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Returns the state machine, once the whole content has been fed.
    ///
    /// # Errors
    /// [`SnapshotDecodeError::Incomplete`] if the content is truncated, or the error that [`SnapshotDecoder::feed`] returned.
    pub fn finish(self) -> Result<StateMachine, SnapshotDecodeError> {
        let at = self.record_offset;
        let map = self.into_state_machine()?;

        // Now that the tree is built, check that every TTL belongs to a pair. `expiries.records` has one record for
        // each key with a TTL.
        for (_, ttl) in map.pairs.ttls.expiries.records.ascending(&[]) {
            if map.pairs.tree.get(ttl.key).is_none() {
                return Err(SnapshotDecodeError::Damaged { at, what: TTL_OF_ABSENT_KEY_MESSAGE });
            }
        }

        Ok(map)
    }

    /// Checks that the content is complete and includes its pairs. Returns the position of the snapshot's last entry.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn check_complete_with_pairs(&self) -> Result<Position, SnapshotDecodeError> {
        self.check_complete()?;
        if self.omits_pairs { Err(SnapshotDecodeError::NeedsTables) } else { Ok(self.head.applied) }
    }

    /// Checks that the content is complete and includes its pairs, and returns the counts and sessions that a decoder
    /// [`without_keeping_ttls`](Self::without_keeping_ttls) has kept.
    pub(crate) fn finish_without_pairs(self) -> Result<SnapshotWithoutPairs, SnapshotDecodeError> {
        self.check_complete_with_pairs()?;
        Ok(SnapshotWithoutPairs {
            ttls_at: self.ttls_at,
            end: self.record_offset,
            map: self.into_state_machine()?,
        })
    }

    /// Checks that the whole content has been fed without an error.
    fn check_complete(&self) -> Result<(), SnapshotDecodeError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if !matches!(self.next, ExpectedSnapshotItem::End) {
            return Err(SnapshotDecodeError::Incomplete { at: self.fed });
        }
        Ok(())
    }

    /// Returns the state machine of a decoder [`without_keeping_pairs`](Self::without_keeping_pairs), with its pairs in
    /// `tables`, oldest first.
    ///
    /// If the tables do not begin at log index 0, they hold only recent changes, and the map must be completed by
    /// [`StateMachine::stack_on_tables_of`] before use.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn finish_on_tables(self, tables: Vec<Table>) -> Result<StateMachine, SnapshotDecodeError> {
        let ttl_bytes = self.ttl_record_bytes();
        let mut map = self.into_state_machine()?;

        // Tables that begin at log index 0 hold the whole map, and must be large enough for the counts in the head.
        // Each pair takes at least one byte beyond its key and value.
        if tables.first().is_none_or(|oldest| oldest.name().after == 0) {
            let needed = ttl_bytes.saturating_add(map.pairs.length as u64);
            let Some(room) = tables.iter().map(Table::record_bytes).sum::<u64>().checked_sub(needed) else {
                // The head record follows the version byte.
                return Err(SnapshotDecodeError::Damaged { at: 1, what: "more pairs than its tables have" });
            };
            // The size may include values that expired while they could not be read.
            map.pairs.bytes = map.pairs.bytes.min(room);
        }

        map.pairs.set_tables(tables, map.applied.index.0);
        Ok(map)
    }

    /// Checks that the content is complete, and assembles the map from the decoded parts.
    fn into_state_machine(self) -> Result<StateMachine, SnapshotDecodeError> {
        self.check_complete()?;

        // The counts cover the whole map, including any pairs that are in tables.
        let pairs = self.pairs.finish();
        let length = self.head.pairs as usize;
        let bytes = self.data_bytes.unwrap_or(pairs.bytes);
        let internal = self.internal.unwrap_or(pairs.internal);
        let ttls = Arc::new(self.ttls);

        Ok(StateMachine { pairs: PairStore { ttls, length, internal, bytes, ..pairs }, ..self.machine })
    }

    /// Splits a chunk into items, and processes each item that the chunk completes.
    fn consume(
        &mut self,
        mut bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        while !bytes.is_empty() {
            let missing = self.next.bytes_needed().saturating_sub(self.pending.len());
            if missing == 0 {
                return Err(self.damage_error("bytes after the last record"));
            }

            let (piece, rest) = bytes.split_at(missing.min(bytes.len()));
            self.fed += piece.len() as u64;
            bytes = rest;

            // The whole item is in this chunk, so it needs no copy.
            if self.pending.is_empty() && piece.len() == missing {
                self.process_item(piece, pass)?;
                continue;
            }

            // The item spans chunks. Buffer it until it is complete, and keep the buffer's allocation for the next.
            self.pending.extend_from_slice(piece);
            if piece.len() == missing {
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
                self.record_offset = self.fed;
                Ok(())
            }
            ExpectedSnapshotItem::End => Ok(()),
        }
    }

    /// Returns the next record to expect, according to the counts in the head.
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

    /// Reads the content's first byte, which has the format version in its low bits and two flags in its high bits.
    fn read_version(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        match bytes {
            // The pairs are in tables, but the caller wants a map in memory.
            [_] if Self::needs_tables(bytes) && !self.passes_pairs => Err(SnapshotDecodeError::NeedsTables),
            // The pairs are in tables. Note the flags, and call this function once more with the bare format version,
            // which one of the arms below then checks.
            [version] if Self::needs_tables(bytes) => {
                self.omits_pairs = true;
                self.omits_ttls = Self::has_ttls_in_tables(bytes);
                self.passes_ttls |= self.omits_ttls;
                self.read_version(&[version & !(SNAPSHOT_HAS_TABLES_FLAG | SNAPSHOT_TTLS_IN_TABLES_FLAG)])
            }
            [version @ FIRST_SNAPSHOT_FORMAT_VERSION..=NEWEST_SNAPSHOT_FORMAT_VERSION] => {
                self.version = *version;
                self.next = ExpectedSnapshotItem::Header(SnapshotRecordKind::Head);
                self.record_offset = self.fed;
                Ok(())
            }
            [found, ..] => Err(SnapshotDecodeError::Version { found: *found }),
            [] => Err(self.damage_error("no version")),
        }
    }

    /// Reads a record's header, and checks the length before any of the body is buffered.
    fn read_header(&mut self, expected: SnapshotRecordKind, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let mut header = SnapshotRecordReader(bytes);
        let kind = header.array().and_then(|[byte]| SnapshotRecordKind::from_byte(byte));
        self.require(kind == Some(expected), "unexpected record kind")?;

        let length = header.u32().map_or(usize::MAX, |length| length as usize);
        self.require(
            length <= expected.body_bytes_max(self.version, &self.head.limits),
            "length over the limits",
        )?;
        // No body is empty, and an empty one would never be complete.
        self.require(length > 0, "empty body")?;

        self.next = ExpectedSnapshotItem::Body(expected, length);
        Ok(())
    }

    /// Validates the head record, and begins the map with its limits, log time and position.
    fn read_head_record(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let head = SnapshotHeadRecord::decode(self.version, SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("wrong head length"))?;
        self.require(head.limits.check_stored_ranges().is_ok(), "limits out of range")?;
        self.require(
            head.sessions <= u64::from(head.limits.sessions),
            "more sessions than the limits allow",
        )?;

        // The counts must be possible at this log index. Each session took an entry to open. An entry stores one pair
        // in the first format, and at most one for each step of a transaction in later formats.
        let pairs_per_entry =
            if self.version == FIRST_SNAPSHOT_FORMAT_VERSION { 1 } else { STEPS_MAX as u64 };
        let entries_needed = head.pairs.div_ceil(pairs_per_entry).saturating_add(head.sessions);
        self.require(entries_needed <= head.applied.index.0, "more records than entries")?;
        self.require(head.ttls <= head.pairs, "more TTLs than pairs")?;

        self.machine = StateMachine::new(head.limits);
        self.machine.log_time = head.log_time;
        self.machine.anchors = head.anchors.clone();
        self.machine.applied = head.applied;
        self.machine.version = self.version;
        self.head = head;
        Ok(())
    }

    /// Validates a pair, and then either keeps it or hands it to `pass`.
    fn read_pair(
        &mut self,
        bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        let pair = decode_pair(SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("pair shorter than its key"))?;

        let limits = &self.head.limits;
        self.require(limits.check_key(pair.key).is_ok(), "key outside the limits")?;
        self.require(limits.check_value(pair.value.len() as u64).is_ok(), "value outside the limits")?;
        self.require(pair.key > self.pairs.last_key(), "keys out of order")?;
        self.require((1..=self.head.applied.index.0).contains(&pair.version), "version out of range")?;

        if self.passes_pairs {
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

    /// Validates a session, and adds it to the map.
    fn read_session(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let (id, session) = decode_session(self.version, SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("malformed session"))?;

        // Session ids are the indexes of the entries that opened the sessions.
        let is_in_order = self.machine.sessions.table.get_max().is_none_or(|(last, _)| *last < id);
        self.require(is_in_order, "sessions out of order")?;
        self.require((1..=self.head.applied.index.0).contains(&id.0), "session id out of range")?;

        self.require(session.queued <= session.last_used, "session queued after its last use")?;
        self.require(session.last_used <= self.head.log_time, "session used in the future")?;
        self.check_replies(id, &session)?;

        self.machine.sessions.insert(id, session);
        Ok(())
    }

    /// Reads the sizes that stand in for the pairs, and possibly the TTLs, that are in tables.
    fn read_tables_record(&mut self, bytes: &[u8]) -> Result<(), SnapshotDecodeError> {
        let mut body = SnapshotRecordReader(bytes);
        self.data_bytes = Some(body.u64().ok_or_else(|| self.damage_error("no size of the pairs"))?);
        if self.omits_ttls {
            self.ttls.key_bytes = body.u64().ok_or_else(|| self.damage_error("no size of the TTLs"))?;
            self.ttls.count = self.head.ttls as usize;
        }
        if !body.is_empty() {
            let mut count_up_to = |most| {
                if body.is_empty() { Some(0) } else { body.u64().filter(|count| (1..=most).contains(count)) }
            };
            let counts = count_up_to(self.head.pairs).and_then(|all| Some((all, count_up_to(all)?)));
            let (all, local) = counts.ok_or_else(|| self.damage_error("wrong sizes"))?;
            self.internal = Some(InternalCounts { all: all as usize, local: local as usize });
        }

        // The keys with a TTL are among all keys, and so cannot be longer in total. `data_bytes` is `Some` here, so the
        // comparison is of the two numbers.
        self.require(body.is_empty() && self.data_bytes >= Some(self.ttls.key_bytes), "wrong sizes")
    }

    /// Validates a TTL, and then either keeps it or hands it to `pass`. The TTL's pair is not checked here.
    fn read_ttl(
        &mut self,
        bytes: &[u8],
        pass: &mut impl FnMut(TableRecord<'_>),
    ) -> Result<(), SnapshotDecodeError> {
        let (expires_at, key) = decode_ttl_record(SnapshotRecordReader(bytes))
            .ok_or_else(|| self.damage_error("TTL without an expiry time"))?;
        self.require(*self.last_ttl_key < *key, "TTLs out of order")?;

        key.clone_into(&mut self.last_ttl_key);
        if self.ttls.count == 0 {
            self.ttls_at = self.record_offset;
        }

        if self.passes_ttls {
            self.ttls.count += 1;
            self.ttls.key_bytes += key.len() as u64;
            pass(TableRecord {
                part: TablePart::Expiries,
                key,
                value: &expires_at.0.to_le_bytes(),
                version: self.head.applied.index.0,
            });
        } else {
            // Add the TTL in memory. The first `None` says that the key had no TTL before. The second is the log index,
            // which only TTLs in tables need.
            self.ttls.replace(key, None, Some(expires_at), None);
        }
        Ok(())
    }

    /// Checks that a session's cached replies are in order, within its window, and from entries after it was opened.
    fn check_replies(&self, id: SessionId, session: &Session) -> Result<(), SnapshotDecodeError> {
        self.require(session.acked_below > 0, "sequence numbers start at 1")?;
        let is_in_order = session.replies.is_sorted_by(|one, next| one.sequence < next.sequence);
        self.require(is_in_order, "replies out of order")?;

        let window = u64::from(self.head.limits.window);
        let entries = id.0.saturating_add(1)..=self.head.applied.index.0;
        for executed in &session.replies {
            let distance = executed.sequence.checked_sub(session.acked_below);
            self.require(distance.is_some_and(|distance| distance < window), "reply outside the window")?;
            self.require(entries.contains(&executed.at.0), "reply index out of range")?;
        }
        Ok(())
    }

    /// Fails with `what` as the damage of the current record, unless the condition `holds`.
    fn require(&self, holds: bool, what: &'static str) -> Result<(), SnapshotDecodeError> {
        if holds { Ok(()) } else { Err(self.damage_error(what)) }
    }

    /// Returns the error for damage in the current record.
    fn damage_error(&self, what: &'static str) -> SnapshotDecodeError {
        SnapshotDecodeError::Damaged { at: self.record_offset, what }
    }
}
