//! Rebuilds a state machine from a snapshot's content, fed in chunks of any size. Every record is validated as untrusted input.

use std::time::Duration;

use raftmap_storage::table::{Part, Record, Table};
use raftmap_storage::types::Position;
use thiserror::Error;

use super::format::{
    FIRST_FORMAT_VERSION, FORMAT_VERSION, HeadRecord, RECORD_HEADER_BYTES, RecordBody, RecordKind,
    WITH_TABLES_FLAG, take_life, take_pair, take_session,
};
use crate::kv::command::SessionId;
use crate::kv::layers::Layers;
use crate::kv::limits::Limits;
use crate::kv::machine::StateMachine;
use crate::kv::session::Session;
use crate::kv::store::builder::PairStoreBuilder;
use crate::kv::store::pairs::PairStore;
use crate::kv::store::ttl::Ttls;
use crate::kv::transaction::PARTS_MAX;

/// Why a snapshot's content was rejected. No part of it is used then.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RestoreError {
    /// Written by a later version of this program.
    #[error(
        "snapshot content has version {found}, this program reads up to {FORMAT_VERSION}: run the version that wrote it"
    )]
    Version {
        /// The version found.
        found: u8,
    },
    /// The content is not what an [`Image`](crate::kv::Image) writes: use another copy of the snapshot.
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
/// use raftmap::kv::{Limits, Restore, StateMachine};
///
/// let map = StateMachine::new(Limits::default());
/// let mut restore = Restore::new();
/// for chunk in map.image().chunks() {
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
    version: u8,
    head: HeadRecord,
    /// Whether the map will have its pairs in tables.
    is_for_tables: bool,
    /// Whether the content leaves them out.
    omits_pairs: bool,
    /// What such a content says of the bytes of all keys and values.
    data_bytes: Option<u64>,
    next: ExpectedItem,
    /// The part of the next header or body received so far.
    pending: Vec<u8>,
    /// Bytes consumed.
    fed: u64,
    /// The offset of the current record.
    record: u64,
    /// The first error, which every later call returns too.
    failed: Option<RestoreError>,
}

/// A content that was validated, without its pairs.
#[derive(Debug)]
pub(crate) struct SnapshotOutline {
    map: StateMachine,
    /// The content's length.
    end: u64,
}

impl SnapshotOutline {
    /// A map with the content's counts, sessions and TTLs, in which no lookup finds a pair.
    pub(crate) fn into_map(self) -> StateMachine {
        self.map
    }

    pub(crate) fn pairs(&self) -> u64 {
        self.map.len() as u64
    }

    pub(crate) fn ttls(&self) -> u64 {
        self.map.ttls_len() as u64
    }

    pub(crate) fn ttl(&self, key: &[u8]) -> Option<Duration> {
        self.map.ttl(key)
    }

    /// The check of [`SnapshotDecoder::finish`] that needs the pairs, of which `found` have a TTL.
    pub(crate) fn check_ttls(&self, found: u64) -> Result<(), RestoreError> {
        if found == self.ttls() {
            Ok(())
        } else {
            Err(RestoreError::Damaged { at: self.end, what: TTL_OF_ABSENT_KEY })
        }
    }
}

const TTL_OF_ABSENT_KEY: &str = "TTL of an absent key";

#[derive(Clone, Copy, Debug)]
enum ExpectedItem {
    Version,
    Header(RecordKind),
    Body(RecordKind, usize),
    End,
}

impl ExpectedItem {
    fn length(self) -> usize {
        match self {
            Self::Version => 1,
            Self::Header(_) => RECORD_HEADER_BYTES,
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
        let head = HeadRecord::default();
        Self {
            machine: StateMachine::new(head.limits),
            pairs: PairStoreBuilder::default(),
            ttls: Ttls::default(),
            version: FIRST_FORMAT_VERSION,
            head,
            is_for_tables: false,
            omits_pairs: false,
            data_bytes: None,
            next: ExpectedItem::Version,
            pending: Vec::new(),
            fed: 0,
            record: 0,
            failed: None,
        }
    }

    /// A decoder that keeps no pairs, for a map that will have them in tables. It also accepts a content without pairs.
    pub fn for_tables() -> Self {
        Self { is_for_tables: true, ..Self::new() }
    }

    /// Whether a content that begins with these bytes leaves its pairs to tables.
    pub fn needs_tables(start: &[u8]) -> bool {
        raftmap_storage::table::are_needed_by(start)
    }

    /// Consumes the next chunk, of any length.
    ///
    /// # Errors
    /// [`RestoreError`]. Every later call returns the same error.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        self.feed_passing(bytes, |_| {})
    }

    /// As [`SnapshotDecoder::feed`]. A decoder [`for_tables`](Self::for_tables) passes each pair to `pass`, in key order.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::feed`].
    pub fn feed_passing(
        &mut self,
        bytes: &[u8],
        mut pass: impl FnMut(Record<'_>),
    ) -> Result<(), RestoreError> {
        if self.failed.is_none() {
            self.failed = self.take(bytes, &mut pass).err();
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Returns the state machine, once the whole content has been fed.
    ///
    /// # Errors
    /// [`RestoreError::Incomplete`] if the content is truncated, or the error that [`SnapshotDecoder::feed`] returned.
    pub fn finish(self) -> Result<StateMachine, RestoreError> {
        let (at, map) = (self.record, self.without_tables()?);
        match map.pairs.ttls.expiries.keys().all(|key| map.pairs.tree.get(key).is_some()) {
            true => Ok(map),
            false => Err(RestoreError::Damaged { at, what: TTL_OF_ABSENT_KEY }),
        }
    }

    /// Checks that a content with all pairs has been fed. Returns the position of its last entry.
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn check_whole(&self) -> Result<Position, RestoreError> {
        self.check_fed()?;
        if self.omits_pairs { Err(RestoreError::NeedsTables) } else { Ok(self.head.applied) }
    }

    /// The position, the limits, and the number and the bytes of the pairs, once a content without pairs has been fed.
    pub(crate) fn summary(&self) -> Result<(Position, Limits, (u64, u64)), RestoreError> {
        let HeadRecord { applied, limits, pairs, .. } = self.head;
        self.check_fed().map(|()| (applied, limits, (pairs, self.data_bytes.unwrap_or(0))))
    }

    /// As [`SnapshotDecoder::check_whole`], and returns what a decoder [`for_tables`](Self::for_tables) has kept.
    pub(crate) fn finish_without_pairs(self) -> Result<SnapshotOutline, RestoreError> {
        self.check_whole()?;
        Ok(SnapshotOutline { end: self.record, map: self.without_tables()? })
    }

    fn check_fed(&self) -> Result<(), RestoreError> {
        match (&self.failed, self.next) {
            (Some(error), _) => Err(error.clone()),
            (None, ExpectedItem::End) => Ok(()),
            (None, ExpectedItem::Version | ExpectedItem::Header(_) | ExpectedItem::Body(..)) => {
                Err(RestoreError::Incomplete { at: self.fed })
            }
        }
    }

    /// As [`SnapshotDecoder::finish`], for a decoder [`for_tables`](Self::for_tables). `tables` have the pairs, oldest first. If
    /// they do not begin at index 0, the map is of no use before [`StateMachine::stack_on`].
    ///
    /// # Errors
    /// As [`SnapshotDecoder::finish`].
    pub fn finish_on(self, tables: Vec<Table>) -> Result<StateMachine, RestoreError> {
        let mut map = self.without_tables()?;
        let (pairs, bytes) = (map.pairs.length as u64, map.pairs.bytes);
        let has_all = tables.first().is_none_or(|oldest| oldest.name().after == 0);
        if has_all && pairs.saturating_add(bytes) > tables.iter().map(Table::record_bytes).sum() {
            return Err(RestoreError::Damaged { at: 1, what: "more pairs than its tables have" });
        }
        map.pairs.layers = Some(Layers::above(tables, map.applied.index.0));
        Ok(map)
    }

    fn without_tables(self) -> Result<StateMachine, RestoreError> {
        self.check_fed()?;
        let pairs = self.pairs.finish();
        let (length, bytes) = (self.head.pairs as usize, self.data_bytes.unwrap_or(pairs.bytes));
        Ok(StateMachine { pairs: PairStore { ttls: self.ttls, length, bytes, ..pairs }, ..self.machine })
    }

    fn take(&mut self, mut bytes: &[u8], pass: &mut impl FnMut(Record<'_>)) -> Result<(), RestoreError> {
        while !bytes.is_empty() {
            let wanted = self.next.length().saturating_sub(self.pending.len());
            if wanted == 0 {
                return Err(self.damaged("bytes after the last record"));
            }
            let (here, rest) = bytes.split_at(wanted.min(bytes.len()));
            self.fed += here.len() as u64;
            bytes = rest;
            if self.pending.is_empty() && here.len() == wanted {
                self.advance(here, pass)?;
                continue;
            }
            self.pending.extend_from_slice(here);
            if here.len() == wanted {
                let whole = std::mem::take(&mut self.pending);
                self.advance(&whole, pass)?;
                self.pending = whole;
                self.pending.clear();
            }
        }
        Ok(())
    }

    /// Processes the expected item, which `bytes` hold completely.
    fn advance(&mut self, bytes: &[u8], pass: &mut impl FnMut(Record<'_>)) -> Result<(), RestoreError> {
        match self.next {
            ExpectedItem::Version => self.version(bytes),
            ExpectedItem::Header(kind) => self.header(kind, bytes),
            ExpectedItem::Body(kind, _) => {
                match kind {
                    RecordKind::Head => self.head(bytes)?,
                    RecordKind::Pair => self.pair(bytes, pass)?,
                    RecordKind::Session => self.session(bytes)?,
                    RecordKind::Ttl => self.ttl(bytes)?,
                    RecordKind::Tables => {
                        self.data_bytes = Some(
                            RecordBody(bytes).u64().ok_or_else(|| self.damaged("no size of the pairs"))?,
                        );
                    }
                }
                self.next = self.following();
                self.record = self.fed;
                Ok(())
            }
            ExpectedItem::End => Ok(()),
        }
    }

    /// The next record to expect, according to the counts in the head.
    fn following(&self) -> ExpectedItem {
        if self.omits_pairs && self.data_bytes.is_none() {
            ExpectedItem::Header(RecordKind::Tables)
        } else if !self.omits_pairs && self.pairs.length() < self.head.pairs {
            ExpectedItem::Header(RecordKind::Pair)
        } else if (self.machine.sessions.len() as u64) < self.head.sessions {
            ExpectedItem::Header(RecordKind::Session)
        } else if (self.ttls.expiries.len() as u64) < self.head.ttls {
            ExpectedItem::Header(RecordKind::Ttl)
        } else {
            ExpectedItem::End
        }
    }

    fn version(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        match bytes {
            [_] if Self::needs_tables(bytes) && !self.is_for_tables => Err(RestoreError::NeedsTables),
            [version] if Self::needs_tables(bytes) => {
                self.omits_pairs = true;
                self.version(&[version - WITH_TABLES_FLAG])
            }
            [version @ FIRST_FORMAT_VERSION..=FORMAT_VERSION] => {
                self.version = *version;
                self.next = ExpectedItem::Header(RecordKind::Head);
                self.record = self.fed;
                Ok(())
            }
            [found, ..] => Err(RestoreError::Version { found: *found }),
            [] => Err(self.damaged("no version")),
        }
    }

    fn header(&mut self, expected: RecordKind, bytes: &[u8]) -> Result<(), RestoreError> {
        let mut header = RecordBody(bytes);
        let kind = header.array().and_then(|[byte]| RecordKind::from_byte(byte));
        self.check(kind == Some(expected), "unexpected record kind")?;
        let length = header.u32().map_or(usize::MAX, |length| length as usize);
        self.check(length <= expected.body_max(self.version, &self.head.limits), "length over the limits")?;
        // No body is empty, and an empty one would never be complete.
        self.check(length > 0, "empty body")?;
        self.next = ExpectedItem::Body(expected, length);
        Ok(())
    }

    fn head(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        let head = HeadRecord::take(self.version, RecordBody(bytes))
            .ok_or_else(|| self.damaged("wrong head length"))?;
        self.check(head.limits.check_workable().is_ok(), "limits out of range")?;
        self.check(head.sessions <= u64::from(head.limits.sessions), "more sessions than the limits allow")?;
        // Each pair and session was created by an entry of its own, except that one transaction can store several pairs.
        let together = if self.version == FIRST_FORMAT_VERSION { 1 } else { PARTS_MAX as u64 };
        let made = head.pairs.div_ceil(together).saturating_add(head.sessions);
        self.check(made <= head.applied.index.0, "more records than entries")?;
        self.check(head.ttls <= head.pairs, "more TTLs than pairs")?;
        self.machine = StateMachine::new(head.limits);
        self.machine.log_time = head.log_time;
        self.machine.applied = head.applied;
        self.machine.version = self.version;
        self.head = head;
        Ok(())
    }

    fn pair(&mut self, bytes: &[u8], pass: &mut impl FnMut(Record<'_>)) -> Result<(), RestoreError> {
        let pair = take_pair(RecordBody(bytes)).ok_or_else(|| self.damaged("pair shorter than its key"))?;
        let limits = &self.head.limits;
        self.check(limits.check_key(pair.key).is_ok(), "key outside the limits")?;
        self.check(limits.check_value(pair.value.len() as u64).is_ok(), "value outside the limits")?;
        self.check(pair.key > self.pairs.last_key(), "keys out of order")?;
        self.check((1..=self.head.applied.index.0).contains(&pair.version), "version out of range")?;
        if self.is_for_tables {
            self.pairs.count(pair);
            pass(Record { part: Part::Pairs, key: pair.key, value: pair.value, version: pair.version });
        } else {
            self.pairs.push(pair);
        }
        Ok(())
    }

    fn session(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        let (id, session) =
            take_session(self.version, RecordBody(bytes)).ok_or_else(|| self.damaged("malformed session"))?;
        let rises = self.machine.sessions.table.get_max().is_none_or(|(last, _)| *last < id);
        self.check(rises, "sessions out of order")?;
        self.check((1..=self.head.applied.index.0).contains(&id.0), "session id out of range")?;
        self.check(session.queued <= session.last_used, "session queued after its last use")?;
        self.check(session.last_used <= self.head.log_time, "session used in the future")?;
        self.check_replies(id, &session)?;
        self.machine.sessions.insert(id, session);
        Ok(())
    }

    fn ttl(&mut self, bytes: &[u8]) -> Result<(), RestoreError> {
        let (end, key) =
            take_life(RecordBody(bytes)).ok_or_else(|| self.damaged("TTL without an expiry time"))?;
        let rises = self.ttls.expiries.get_max().is_none_or(|(last, _)| last[..] < *key);
        self.check(rises, "TTLs out of order")?;
        self.ttls.set(key, Some(end));
        Ok(())
    }

    fn check_replies(&self, id: SessionId, session: &Session) -> Result<(), RestoreError> {
        self.check(session.acked_below > 0, "sequence numbers start at 1")?;
        let rising = session.replies.is_sorted_by(|one, next| one.sequence < next.sequence);
        self.check(rising, "replies out of order")?;
        let window = u64::from(self.head.limits.window);
        let entries = id.0.saturating_add(1)..=self.head.applied.index.0;
        for executed in &session.replies {
            let distance = executed.sequence.checked_sub(session.acked_below);
            self.check(distance.is_some_and(|distance| distance < window), "reply outside the window")?;
            self.check(entries.contains(&executed.at.0), "reply index out of range")?;
        }
        Ok(())
    }

    fn check(&self, holds: bool, what: &'static str) -> Result<(), RestoreError> {
        if holds { Ok(()) } else { Err(self.damaged(what)) }
    }

    fn damaged(&self, what: &'static str) -> RestoreError {
        RestoreError::Damaged { at: self.record, what }
    }
}
