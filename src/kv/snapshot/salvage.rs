//! Reads the intact records of a snapshot's content of which some chunks are lost.
//!
//! A lost chunk also hides where the next record begins. So each later offset is tried, until one begins an unbroken
//! chain of well-formed records in the right order. Bytes inside a value hardly pass for that.

use bytes::{Buf, Bytes, BytesMut};

use super::format::{
    FIRST_SNAPSHOT_FORMAT_VERSION, NEWEST_SNAPSHOT_FORMAT_VERSION, SNAPSHOT_RECORD_HEADER_BYTES,
    SnapshotHeadRecord, SnapshotRecordKind, SnapshotRecordReader, decode_pair, decode_session,
    decode_ttl_record,
};
use crate::kv::command::LogTime;
use crate::kv::limits::Limits;
use crate::kv::machine::StateMachine;
use crate::kv::query::scan::Pair;

/// How far a chain of records is followed, in bytes. That is several of the longest records.
const LOOKAHEAD_BYTES: usize = 4 << 20;

/// The intact records of a content. `chunks` has a `None` for each lost chunk.
pub(crate) struct ContentSalvage<I> {
    chunks: I,
    /// The intact bytes that were taken from `chunks` and not yet passed.
    unread: BytesMut,
    /// What follows `unread`, or `None` if that is the next chunk.
    boundary: Option<Boundary>,
    /// Whether `unread` begins with a record, or with the content's first byte.
    is_aligned: bool,
    /// The content's format version, once its first byte is passed or lost.
    version: Option<u8>,
    /// The last log index of the snapshot.
    index: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Boundary {
    LostChunk,
    End,
}

/// A record of a content, or a gap among them.
pub(crate) enum SalvagedRecord {
    /// An empty map with the content's limits and time, and the numbers of its sessions and TTLs.
    Head {
        map: Box<StateMachine>,
        sessions: u64,
        ttls: u64,
    },
    Pair(Pair),
    /// A session, for [`StateMachine::add_salvaged_session`].
    Session(Bytes),
    Ttl(Bytes, LogTime),
    Gap,
}

/// What some bytes begin with.
enum Start<'a> {
    /// A well-formed record: its kind, its key if it has one, and its length with the header.
    Record(SnapshotRecordKind, &'a [u8], usize),
    /// What may be the first part of a record.
    Incomplete,
    Other,
}

impl<I: Iterator<Item = Result<Option<Bytes>, E>>, E> ContentSalvage<I> {
    /// Begins to read the content of the snapshot at the log index `index`.
    pub(crate) fn new(chunks: I, index: u64) -> Self {
        Self { chunks, unread: BytesMut::new(), boundary: None, is_aligned: true, version: None, index }
    }

    fn advance(&mut self) -> Result<Option<SalvagedRecord>, E> {
        while self.boundary.is_none() && self.unread.len() < LOOKAHEAD_BYTES {
            match self.chunks.next().transpose()? {
                Some(Some(chunk)) => self.unread.extend_from_slice(&chunk),
                Some(None) => self.boundary = Some(Boundary::LostChunk),
                None => self.boundary = Some(Boundary::End),
            }
        }

        // Without the first byte, assume the format that can hold anything.
        let version = *self
            .version
            .get_or_insert_with(|| self.unread.try_get_u8().unwrap_or(NEWEST_SNAPSHOT_FORMAT_VERSION));
        if !(FIRST_SNAPSHOT_FORMAT_VERSION..=NEWEST_SNAPSHOT_FORMAT_VERSION).contains(&version) {
            return Ok(None);
        }

        if !self.is_aligned {
            let skipped = (0..self.unread.len()).find(|at| self.begins_chain(&self.unread[*at..]));
            self.unread.advance(skipped.unwrap_or(self.unread.len()));
            self.is_aligned = skipped.is_some();
        }

        if let Start::Record(kind, _, length) = self.start_of(&self.unread) {
            let body = self.unread.split_to(length).split_off(SNAPSHOT_RECORD_HEADER_BYTES).freeze();
            return Ok(Some(decode(kind, version, &body).unwrap_or(SalvagedRecord::Gap)));
        }
        if self.unread.is_empty() && self.boundary == Some(Boundary::End) {
            return Ok(None);
        }

        self.unread.clear();
        self.is_aligned = false;
        self.boundary = self.boundary.filter(|boundary| *boundary == Boundary::End);
        Ok(Some(SalvagedRecord::Gap))
    }

    /// Returns whether `bytes` consist of at least one whole record, in the order of the format.
    fn begins_chain(&self, mut bytes: &[u8]) -> bool {
        let mut previous = None;
        loop {
            match self.start_of(bytes) {
                Start::Record(kind, key, length) => {
                    let order = Some((kind as u8, key));
                    if kind == SnapshotRecordKind::Head || order < previous {
                        return false;
                    }
                    previous = order;
                    bytes = &bytes[length..];
                }
                Start::Incomplete => {
                    return previous.is_some() && (bytes.is_empty() || self.boundary != Some(Boundary::End));
                }
                Start::Other => return false,
            }
        }
    }

    fn start_of<'a>(&self, bytes: &'a [u8]) -> Start<'a> {
        let Some(([kind, length @ ..], rest)) = bytes.split_first_chunk::<SNAPSHOT_RECORD_HEADER_BYTES>()
        else {
            return Start::Incomplete;
        };
        let length = u32::from_le_bytes(*length) as usize;
        let limits = &Limits::WIDEST;
        let is_possible =
            |kind: &SnapshotRecordKind| length <= kind.body_bytes_max(NEWEST_SNAPSHOT_FORMAT_VERSION, limits);
        let Some(kind) = SnapshotRecordKind::from_byte(*kind).filter(is_possible) else {
            return Start::Other;
        };
        let Some(body) = rest.get(..length).map(SnapshotRecordReader) else { return Start::Incomplete };

        let is_index = |index: u64| (1..=self.index).contains(&index);
        let is_key = |key: &&[u8]| limits.check_key(key).is_ok();
        let key = match kind {
            SnapshotRecordKind::Head => Some(&[][..]),
            SnapshotRecordKind::Pair => {
                decode_pair(body).filter(|pair| is_index(pair.version)).map(|pair| pair.key).filter(is_key)
            }
            SnapshotRecordKind::Session => decode_session(NEWEST_SNAPSHOT_FORMAT_VERSION, body)
                .filter(|(id, _)| is_index(id.0))
                .map(|_| &[][..]),
            SnapshotRecordKind::Ttl => decode_ttl_record(body).map(|(_, key)| key).filter(is_key),
            SnapshotRecordKind::Tables => None,
        };
        key.map_or(Start::Other, |key| Start::Record(kind, key, SNAPSHOT_RECORD_HEADER_BYTES + length))
    }
}

impl<I: Iterator<Item = Result<Option<Bytes>, E>>, E> Iterator for ContentSalvage<I> {
    type Item = Result<SalvagedRecord, E>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().transpose()
    }
}

fn decode(kind: SnapshotRecordKind, version: u8, body: &Bytes) -> Option<SalvagedRecord> {
    let reader = SnapshotRecordReader(body);
    Some(match kind {
        SnapshotRecordKind::Head => {
            let head = SnapshotHeadRecord::decode(version, reader)?;
            head.limits.check_stored_ranges().ok()?;
            let empty = StateMachine::in_place_of_snapshot(head.limits, head.applied, head.log_time);
            let map = StateMachine { anchors: head.anchors, ..empty }.into();
            SalvagedRecord::Head { map, sessions: head.sessions, ttls: head.ttls }
        }
        SnapshotRecordKind::Pair => {
            let pair = decode_pair(reader)?;
            SalvagedRecord::Pair(Pair {
                key: body.slice_ref(pair.key),
                value: body.slice_ref(pair.value),
                version: pair.version,
            })
        }
        SnapshotRecordKind::Session => SalvagedRecord::Session(body.clone()),
        SnapshotRecordKind::Ttl => {
            let (end, key) = decode_ttl_record(reader)?;
            SalvagedRecord::Ttl(body.slice_ref(key), end)
        }
        SnapshotRecordKind::Tables => return None,
    })
}

impl StateMachine {
    /// Adds the session of a [`SalvagedRecord::Session`], unless the map has it.
    pub(crate) fn add_salvaged_session(&mut self, record: &[u8]) {
        if let Some((id, session)) =
            decode_session(NEWEST_SNAPSHOT_FORMAT_VERSION, SnapshotRecordReader(record))
            && !self.sessions.table.contains_key(&id)
        {
            self.sessions.insert(id, session);
        }
    }
}
