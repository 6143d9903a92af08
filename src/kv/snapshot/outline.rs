//! Reads a snapshot that may be too large for memory, such as a backup, without building its map.
//!
//! A snapshot's *content* holds the pairs, then the client sessions, and then the TTLs. It is read in two passes:
//!
//! 1. A [`SnapshotDecoder`] validates the content, and keeps only its counts and sessions: a [`SnapshotWithoutPairs`].
//! 2. [`SnapshotWithoutPairs::for_each_pair`] reads the content again, and passes on each pair with its TTL. Pairs and
//!    TTLs are both sorted by key, so a second reader walks through the TTLs in step with the pairs.
//!
//! For example, take the pairs `a`, `b` and `c`, of which only `b` has a TTL. The second reader waits at `b` while `a`
//! is visited, supplies the TTL of `b`, and is exhausted when `c` is visited. Memory use is thus about one chunk for
//! each reader, however large the content is.

use std::time::Duration;

use bytes::{Buf, Bytes};
use raftmap_storage::table::{TablePart, TableRecord};

use super::format::{SNAPSHOT_RECORD_HEADER_BYTES, SnapshotRecordReader, decode_ttl_record};
use super::read::{SnapshotDecodeError, SnapshotDecoder, TTL_OF_ABSENT_KEY_MESSAGE};
use crate::kv::command::LogTime;
use crate::kv::machine::StateMachine;

/// The outline of a validated content: everything except its pairs and TTLs.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotWithoutPairs {
    /// A map with the content's counts and sessions, but without any pair or TTL.
    pub(super) map: StateMachine,
    /// The byte offset of the first TTL record in the content. Meaningless if there are no TTLs.
    pub(super) ttls_at: u64,
    /// The length of the content in bytes.
    pub(super) end: u64,
}

/// A cursor over the TTL records of a validated content.
struct TtlRecords<I> {
    /// The rest of the content.
    chunks: I,
    /// The bytes that were taken from `chunks` and not yet passed. They begin with the current record.
    unread: Bytes,
}

impl SnapshotWithoutPairs {
    /// Returns a map with the content's counts and sessions, in which no lookup finds a pair or a TTL.
    pub(crate) fn to_map(&self) -> StateMachine {
        self.map.clone()
    }

    pub(crate) fn pair_count(&self) -> u64 {
        self.map.exported_len()
    }

    pub(crate) fn ttl_count(&self) -> u64 {
        self.map.keys_with_ttl_count() as u64
    }

    /// Checks that every TTL belongs to a pair, given that a pass over all pairs has `found` so many with a TTL. The
    /// first pass cannot check this, because it keeps no pairs.
    pub(crate) fn check_ttls(&self, found: u64) -> Result<(), SnapshotDecodeError> {
        if found == self.ttl_count() {
            Ok(())
        } else {
            Err(SnapshotDecodeError::Damaged { at: self.end, what: TTL_OF_ABSENT_KEY_MESSAGE })
        }
    }

    /// Calls `visit` with each pair and its remaining TTL, in key order.
    ///
    /// - `content_from` returns the chunks of the content from a byte offset on. It is called twice.
    /// - `invalid` converts a decoding error into the caller's error type.
    /// - `has_read` receives the length of each chunk, for reporting progress.
    ///
    /// There are two kinds of error. `Err(E)` is a failure to read or decode the content, and `Ok(Err(V))` is the first
    /// error that `visit` returned.
    pub(crate) fn for_each_pair<I: Iterator<Item = Result<Bytes, E>>, E, V>(
        &self,
        content_from: impl Fn(u64) -> I,
        invalid: impl Fn(SnapshotDecodeError) -> E,
        mut has_read: impl FnMut(usize),
        mut visit: impl FnMut(TableRecord<'_>, Option<Duration>) -> Result<(), V>,
    ) -> Result<Result<(), V>, E> {
        // Start the second reader at the TTLs, or at the end of the content if there are none.
        let ttls_at = if self.ttl_count() == 0 { self.end } else { self.ttls_at };
        let mut ttls = TtlRecords { chunks: content_from(ttls_at), unread: Bytes::new() };
        let mut decoder = SnapshotDecoder::without_keeping_ttls();

        for chunk in content_from(0) {
            let chunk = chunk?;
            has_read(chunk.len());

            // The decoder's callback cannot fail, so keep the first error and ignore the rest of the chunk. The decoder
            // also passes on the TTL records, which the second reader has already handled.
            let mut visited = Ok(Ok(()));
            let pass = |pair: TableRecord<'_>| {
                if pair.part == TablePart::Pairs && matches!(visited, Ok(Ok(()))) {
                    visited = ttls.expiry_of(pair.key).map(|expires_at| {
                        let remaining_ttl = expires_at.map(|time| self.map.time_until(time));
                        visit(pair, remaining_ttl)
                    });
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
    /// Returns the expiry time of `key`, or `None` if it has no TTL. Keys must be asked for in ascending order.
    fn expiry_of(&mut self, key: &[u8]) -> Result<Option<LogTime>, E> {
        loop {
            match first_ttl_record(&self.unread) {
                // Skip the TTLs of lower keys.
                Some((_, ttl_key, length)) if ttl_key < key => self.unread.advance(length),
                Some((expires_at, ttl_key, _)) => return Ok((ttl_key == key).then_some(expires_at)),
                // The current record is incomplete, so read on.
                None => match self.chunks.next().transpose()? {
                    Some(chunk) => self.unread = [&self.unread[..], &chunk].concat().into(),
                    None => return Ok(None),
                },
            }
        }
    }
}

/// Decodes the TTL record at the start of `bytes` as its expiry time, its key, and its total length in bytes. Returns
/// `None` if the record is incomplete.
fn first_ttl_record(bytes: &[u8]) -> Option<(LogTime, &[u8], usize)> {
    let ([_, length @ ..], rest) = bytes.split_first_chunk::<SNAPSHOT_RECORD_HEADER_BYTES>()?;
    let body = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let (expires_at, key) = decode_ttl_record(SnapshotRecordReader(body))?;
    Some((expires_at, key, SNAPSHOT_RECORD_HEADER_BYTES + body.len()))
}
