//! A snapshot that is too large for memory: its counts and sessions, and a pass over its pairs with their TTLs. The TTLs come
//! last in the content, so a second reader walks them beside the pairs.

use std::time::Duration;

use bytes::{Buf, Bytes};
use raftmap_storage::table::{TablePart, TableRecord};

use super::format::{SNAPSHOT_RECORD_HEADER_BYTES, SnapshotRecordReader, decode_ttl_record};
use super::read::{SnapshotDecodeError, SnapshotDecoder, TTL_OF_ABSENT_KEY_MESSAGE};
use crate::kv::command::LogTime;
use crate::kv::machine::StateMachine;

/// A content that was validated, without its pairs and TTLs.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotWithoutPairs {
    pub(super) map: StateMachine,
    /// The offset of the first TTL record.
    pub(super) ttls_at: u64,
    /// The content's length.
    pub(super) end: u64,
}

/// The TTL records of a validated content.
struct TtlRecords<I> {
    chunks: I,
    /// Begins with the current record.
    unread: Bytes,
}

impl SnapshotWithoutPairs {
    /// A map with the content's counts and sessions, in which no lookup finds a pair or a TTL.
    pub(crate) fn to_map(&self) -> StateMachine {
        self.map.clone()
    }

    pub(crate) fn pair_count(&self) -> u64 {
        self.map.len() as u64
    }

    pub(crate) fn ttl_count(&self) -> u64 {
        self.map.keys_with_ttl_count() as u64
    }

    /// The check of [`SnapshotDecoder::finish`] that needs the pairs, of which `found` have a TTL.
    pub(crate) fn check_ttls(&self, found: u64) -> Result<(), SnapshotDecodeError> {
        if found == self.ttl_count() {
            Ok(())
        } else {
            Err(SnapshotDecodeError::Damaged { at: self.end, what: TTL_OF_ABSENT_KEY_MESSAGE })
        }
    }

    /// Passes each pair and its remaining TTL to `visit`, in key order, until that fails with the inner error. `content_from`
    /// reads the content from an offset on, and `has_read` gets the length of each chunk.
    pub(crate) fn for_each_pair<I: Iterator<Item = Result<Bytes, E>>, E, V>(
        &self,
        content_from: impl Fn(u64) -> I,
        invalid: impl Fn(SnapshotDecodeError) -> E,
        mut has_read: impl FnMut(usize),
        mut visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), V>,
    ) -> Result<Result<(), V>, E> {
        let ttls_at = if self.ttl_count() == 0 { self.end } else { self.ttls_at };
        let mut ttls = TtlRecords { chunks: content_from(ttls_at), unread: Bytes::new() };
        let mut decoder = SnapshotDecoder::without_keeping_ttls();
        for chunk in content_from(0) {
            let chunk = chunk?;
            has_read(chunk.len());
            let mut visited = Ok(Ok(()));
            let pass = |pair: TableRecord<'_>| {
                if pair.part == TablePart::Pairs && matches!(visited, Ok(Ok(()))) {
                    visited = ttls
                        .expiry_of(pair.key)
                        .map(|end| visit(pair, end.map(|end| self.map.time_until(end))));
                }
            };
            decoder.feed_and_pass_pairs(&chunk, pass).map_err(&invalid)?;
            if !matches!(visited, Ok(Ok(()))) {
                return visited;
            }
        }
        Ok(Ok(()))
    }
}

impl<I: Iterator<Item = Result<Bytes, E>>, E> TtlRecords<I> {
    /// Keys are asked for in ascending order.
    fn expiry_of(&mut self, key: &[u8]) -> Result<Option<LogTime>, E> {
        loop {
            match first_ttl_record(&self.unread) {
                Some((_, found, length)) if found < key => self.unread.advance(length),
                Some((end, found, _)) => return Ok((found == key).then_some(end)),
                None => match self.chunks.next().transpose()? {
                    Some(chunk) => self.unread = [&self.unread[..], &chunk].concat().into(),
                    None => return Ok(None),
                },
            }
        }
    }
}

/// The expiry time, the key and the length of the record. `None`: it is incomplete.
fn first_ttl_record(bytes: &[u8]) -> Option<(LogTime, &[u8], usize)> {
    let ([_, length @ ..], rest) = bytes.split_first_chunk::<SNAPSHOT_RECORD_HEADER_BYTES>()?;
    let body = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let (end, key) = decode_ttl_record(SnapshotRecordReader(body))?;
    Some((end, key, SNAPSHOT_RECORD_HEADER_BYTES + body.len()))
}
