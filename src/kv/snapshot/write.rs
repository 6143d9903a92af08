//! Serializes a point-in-time view of the map, while the map itself keeps changing.
//!
//! A [`SnapshotImage`] is a copy-on-write clone of the map, so taking one does not delay the entries that follow.
//! Another thread turns the image into [`SnapshotChunks`], which produces the snapshot's *content* piece by piece: a
//! head record, the pairs, the client sessions, and the TTLs. The `format` module describes the bytes.
//!
//! The pairs come from one of three places:
//!
//! - A map in memory stores them in *pages*, the leaves of its B+tree. These already have the snapshot's format, so
//!   they are simply copied. So are those of a resident copy, for a backup.
//! - A larger map keeps them in LSM tables, which are scanned. That reads the disk, and is done for backups, digests
//!   and transfers to other members.
//! - A map with tables that only compacts its log leaves the pairs out, because they are already on disk.
//!
//! # Maps with tables
//!
//! Such a map consists of *layers*: a tree in memory that takes the writes, and the table files below it. For a
//! snapshot, the node *freezes* that tree, writes it to a new table, and then writes the content without pairs. Each
//! table or frozen tree is named after the log entries whose changes it holds, and `name().through` is the last of
//! those. The TTLs are either in the tables too, or all in memory.
//!
//! An image keeps its layers alive. The `release_*` methods let go of them early, and nothing but their documentation
//! keeps a caller from reading the pairs afterwards.

use std::sync::Arc;

use bytes::Bytes;
use imbl::ordmap;
use imbl::shared_ptr::DefaultSharedPtr;
use raftmap_storage::types::Position;

use super::format::{
    self, SNAPSHOT_HAS_TABLES_FLAG, SNAPSHOT_TTLS_IN_TABLES_FLAG, SnapshotHeadRecord, StoredPair,
    encode_session, encode_snapshot_tables_record, encode_ttl_record,
};
use crate::kv::command::{LogTime, SessionId};
use crate::kv::layers::{FlushKind, FrozenTree, ReadResult, StorageLayers};
use crate::kv::machine::StateMachine;
use crate::kv::query::scan::{Pair, Scan};
use crate::kv::session::Session;
use crate::kv::store::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::{IntoPages, PairTree};

/// The target length of a chunk in bytes. A chunk ends with the record that reaches this length.
const SNAPSHOT_ENCODER_CHUNK_BYTES: usize = 64 * 1024;
/// The number of TTLs that are fetched from the map at a time.
const TTLS_PER_READ: usize = 256;

/// The state at one log position. Cheap to take and to clone, and readable from another thread; it shares memory with the map
/// copy-on-write.
#[derive(Clone, Debug)]
pub struct SnapshotImage {
    machine: StateMachine,
    flush: FlushKind,
}

impl SnapshotImage {
    pub(in crate::kv) fn new(machine: StateMachine) -> Self {
        Self { machine, flush: FlushKind::PLAIN }
    }

    /// Sets how a snapshot of this image writes its [frozen tree](Self::own_frozen_tree).
    pub(crate) fn flushed_as(self, flush: FlushKind) -> Self {
        Self { flush, ..self }
    }

    pub(crate) fn flush_kind(&self) -> FlushKind {
        self.flush
    }

    /// Returns the image's tables, oldest first.
    pub(crate) fn tables(&self) -> &[raftmap_storage::table::Table] {
        self.machine.tables()
    }

    /// Returns an empty map with the image's limits, position, log time and anchors.
    pub(crate) fn head(&self) -> StateMachine {
        let empty =
            StateMachine::in_place_of_snapshot(self.machine.limits, self.applied(), self.machine.log_time);
        StateMachine { anchors: self.machine.anchors.clone(), ..empty }
    }

    /// Returns the position of the last entry whose effect the image contains.
    pub fn applied(&self) -> Position {
        self.machine.applied()
    }

    /// Returns whether the pairs are in tables, so that reading all of them takes long.
    pub fn has_tables(&self) -> bool {
        self.machine.has_tables()
    }

    /// Returns how many images like this one a node may hold at once for one purpose, such as backups. `in_memory` is
    /// the number that the caller allows for a map in memory.
    ///
    /// An image with tables is limited to one, because it is expensive to hold. For as long as it takes to read the
    /// whole map, it keeps up to two memtables in memory, and keeps the tables that merges replace on disk.
    pub fn copies_max(&self, in_memory: usize) -> usize {
        if self.has_tables() { 1 } else { in_memory }
    }

    /// Returns the frozen tree (the memtable that awaits its flush), if it was frozen at exactly the image's position.
    /// That tree and the tables before it then hold all pairs of the image.
    pub fn own_frozen_tree(&self) -> Option<&FrozenTree> {
        self.machine.frozen().filter(|frozen| frozen.name().through == self.applied().index.0)
    }

    /// Drops the image's references to the frozen tree and the tables, once all are durable.
    ///
    /// Afterwards the caller may only use [`into_chunks_without_pairs`](Self::into_chunks_without_pairs), which needs
    /// just the counts of the pairs. Any other content would silently lack the pairs.
    pub(crate) fn release_pairs(&mut self) {
        self.machine.pairs.layers = Some(StorageLayers::above_tables(Vec::new(), self.applied().index.0));
    }

    /// Drops the image's references to the table files, so that they can be deleted. The frozen tree can still be
    /// written, but any read that needs a table file fails.
    pub(crate) fn release_table_files(&mut self) {
        self.machine.take_table_files();
    }

    /// Puts `merged` in the place of the tables that it contains, so that the image no longer keeps those on disk.
    pub(crate) fn replace_tables(&mut self, merged: &raftmap_storage::table::Table) {
        self.machine.replace_tables(merged);
    }

    /// Returns the snapshot's content for [`SnapshotDecoder`](crate::kv::SnapshotDecoder), in lazily built chunks of at
    /// most 64 KiB plus one record.
    ///
    /// The content is never empty. Equal states give equal chunks, whether their pairs are in memory or in tables.
    /// Reading tables waits for the disk.
    pub fn chunks(&self) -> SnapshotChunks {
        self.clone().into_chunks()
    }

    /// Returns the same content as [`chunks`](Self::chunks), and releases each page once it is read. The map then need
    /// not copy that page for a later write.
    pub fn into_chunks(mut self) -> SnapshotChunks {
        let start = self.encoded_head();

        // The pages of a resident copy are taken out of the image, so that the reader of the TTLs does not hold them.
        if self.machine.has_resident_copy() {
            let pages = std::mem::take(self.machine.pairs.first_tree_mut()).into_pages();
            let ttls = Some(self.ttl_reader());
            return SnapshotChunks { pages, ttls, ..SnapshotChunks::new(start, self.machine) };
        }

        // A map with tables is scanned. For a map in memory, `SnapshotChunks::new` takes the pages instead.
        let scan = if self.has_tables() {
            let pairs = Box::new(self.machine.pairs.clone_allowing_blocking_reads());
            Some(PairReader { pairs, next_scan: Scan::prefix("") })
        } else {
            None
        };
        let ttls = Some(self.ttl_reader());
        SnapshotChunks { scan, ttls, ..SnapshotChunks::new(start, self.machine) }
    }

    /// Returns a reader of the TTLs that starts at the first key, and waits for the disk. The reader does not hold the
    /// tree of pairs, so that tree's pages can be released as they are copied.
    fn ttl_reader(&self) -> TtlReader {
        let pairs = self.machine.pairs.clone_allowing_blocking_reads();
        let layers = pairs.layers.as_ref().cloned();
        // Build a store that has only what a read of TTLs needs: those in memory, and the older layers if they hold
        // TTLs.
        let store = Box::new(PairStore { layers, ttls: pairs.ttls, ..PairStore::default() });
        TtlReader { store, next_key: Bytes::new() }
    }

    /// Returns the start of the content with pairs: the version byte and the head record.
    pub(crate) fn encoded_head(&self) -> Vec<u8> {
        let mut start = vec![self.machine.version];
        SnapshotHeadRecord::from_machine(&self.machine).encode(self.machine.version, &mut start);
        start
    }

    /// Returns the short content of a snapshot whose pairs and TTLs are in tables.
    pub fn into_chunks_without_pairs(mut self) -> SnapshotChunks {
        // The content begins with the version byte, the head, and the sizes of what it omits. The flags are the two
        // highest bits of the version byte, which no version uses, so adding a flag sets its bit.
        let flags = SNAPSHOT_HAS_TABLES_FLAG + SNAPSHOT_TTLS_IN_TABLES_FLAG;
        let mut start = vec![flags + self.machine.version];
        SnapshotHeadRecord::from_machine(&self.machine).encode(self.machine.version, &mut start);
        let ttl_key_bytes = self.machine.keys_with_ttl_bytes();
        let internal = self.machine.pairs.internal;
        encode_snapshot_tables_record(&mut start, self.machine.data_bytes(), ttl_key_bytes, internal);

        // Only the sessions follow.
        self.machine.pairs.tree = PairTree::default();
        SnapshotChunks::new(start, self.machine)
    }

    /// Returns the BLAKE3 hash of the content.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn digest(&self) -> ReadResult<[u8; 32]> {
        self.digest_unless_cancelled(|| false).map(Option::unwrap_or_default)
    }

    /// Returns the [`digest`](Self::digest), or `None` if `is_cancelled` returns `true`. It is asked once per chunk.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn digest_unless_cancelled(&self, is_cancelled: impl Fn() -> bool) -> ReadResult<Option<[u8; 32]>> {
        let mut hasher = blake3::Hasher::new();
        let mut chunks = self.chunks();
        let mut chunk = Vec::new();

        while chunks.fill_chunk(&mut chunk)? {
            if is_cancelled() {
                return Ok(None);
            }
            hasher.update(&chunk);
        }

        Ok(Some(*hasher.finalize().as_bytes()))
    }
}

/// An iterator over the content of a [`SnapshotImage`], chunk by chunk. After an error, the next call retries the chunk
/// that failed.
///
/// The records come from four sources, each of which is used up before the next. Three of them are read in batches, and
/// have a second field for the current batch:
///
/// | records                    | source     | current batch |
/// |----------------------------|------------|---------------|
/// | pairs of a map in memory   | `pages`    | `page`        |
/// | pairs of a map with tables | `scan`     | `scanned`     |
/// | sessions                   | `sessions` |               |
/// | TTLs                       | `ttls`     | `read_ttls`   |
pub struct SnapshotChunks {
    /// The bytes with which the next chunk begins: the version and the head at first, and later the completed part of a
    /// chunk that has failed.
    start: Vec<u8>,
    /// The pages of a map in memory that or of a resident copy that have not been begun.
    pages: IntoPages,
    /// The page that is being copied.
    page: LeafPage,
    /// The number of bytes of `page` that are already in chunks.
    page_offset: usize,
    /// The source of the pairs of a map with tables. `None` for a map in memory, and once all pairs have been read.
    scan: Option<PairReader>,
    /// The pairs that the scan has read, and that are not in a chunk yet.
    scanned: std::vec::IntoIter<Pair>,
    /// The sessions that are not in a chunk yet.
    sessions: ordmap::ConsumingIter<SessionId, Arc<Session>, DefaultSharedPtr>,
    /// The source of the TTLs. `None` if the content has no TTLs left to read.
    ttls: Option<TtlReader>,
    /// The keys and expiry times that have been read, and that are not in a chunk yet.
    read_ttls: std::vec::IntoIter<(Bytes, LogTime)>,
}

/// The position of a scan over all pairs of a map with tables.
struct PairReader {
    pairs: Box<PairStore>,
    /// The request for the next group of pairs.
    next_scan: Scan,
}

/// The position of a pass over all TTLs, in key order.
struct TtlReader {
    /// A store that holds the map's TTLs, but not its tree of pairs.
    store: Box<PairStore>,
    /// The key from which the next read starts.
    next_key: Bytes,
}

impl SnapshotChunks {
    /// Creates an iterator over `start`, the pages of a map in memory, and the sessions. The caller adds the sources of
    /// scanned pairs and of TTLs.
    fn new(start: Vec<u8>, machine: StateMachine) -> Self {
        let PairStore { tree, layers, .. } = machine.pairs;
        Self {
            start,
            pages: if layers.is_some() { PairTree::default() } else { tree }.into_pages(),
            page: LeafPage::default(),
            page_offset: 0,
            scan: None,
            scanned: Vec::new().into_iter(),
            sessions: machine.sessions.table.into_iter(),
            ttls: None,
            read_ttls: Vec::new().into_iter(),
        }
    }

    /// Returns the next pair of a map with tables, scanning further if needed. Returns `None` after the last pair.
    fn next_scanned_pair(&mut self) -> ReadResult<Option<Pair>> {
        if self.scanned.len() == 0
            && let Some(reader) = &self.scan
        {
            let found = reader.pairs.scan_stored(&reader.next_scan)?;

            // The read has succeeded, so move the reader past these pairs. `next` returns `None` after the last group,
            // in which case the reader stays taken and its memory is freed.
            if let Some(PairReader { pairs, next_scan }) = self.scan.take()
                && let Some(next_scan) = next_scan.next(&found)
            {
                self.scan = Some(PairReader { pairs, next_scan });
            }
            self.scanned = found.pairs.into_iter();
        }

        Ok(self.scanned.next())
    }

    /// Returns the next key with a TTL and its expiry time, reading more if needed. Returns `None` after the last.
    fn next_ttl(&mut self) -> ReadResult<Option<(Bytes, LogTime)>> {
        if self.read_ttls.len() == 0
            && let Some(reader) = &mut self.ttls
        {
            let read = reader.store.expiries_from(&reader.next_key, TTLS_PER_READ)?;
            match read.last() {
                Some((last, _)) => reader.next_key = raftmap_storage::table::next_possible_key(last),
                None => self.ttls = None,
            }
            self.read_ttls = read.into_iter();
        }

        Ok(self.read_ttls.next())
    }

    /// Appends the next record to `chunk`, or the whole rest of a page if it fits. Returns `false` if no record is
    /// left.
    fn append_next_record(&mut self, chunk: &mut Vec<u8>) -> ReadResult<bool> {
        // Move to the next page once the current page is copied.
        if self.page_offset == self.page.records().len()
            && let Some(page) = self.pages.next()
        {
            self.page = page;
            self.page_offset = 0;
        }

        // Take from the first source that has anything left, in the order of the format.
        let unread = &self.page.records()[self.page_offset..];
        if !unread.is_empty() && chunk.len() + unread.len() <= SNAPSHOT_ENCODER_CHUNK_BYTES {
            chunk.extend_from_slice(unread);
            self.page_offset += unread.len();
        } else if let Some(pair) = format::PairRecordIter(unread).next() {
            pair.encode(chunk);
            self.page_offset += pair.record_bytes();
        } else if let Some(Pair { key, value, version }) = self.next_scanned_pair()? {
            StoredPair { key: &key, value: &value, version }.encode(chunk);
        } else if let Some((id, session)) = self.sessions.next() {
            encode_session(chunk, id, &session);
        } else if let Some((key, expires_at)) = self.next_ttl()? {
            encode_ttl_record(chunk, &key, expires_at);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Overwrites `chunk` with the next chunk. Returns `false` if the content has ended.
    fn fill_chunk(&mut self, chunk: &mut Vec<u8>) -> ReadResult<bool> {
        chunk.clear();
        chunk.append(&mut self.start);

        while chunk.len() < SNAPSHOT_ENCODER_CHUNK_BYTES {
            match self.append_next_record(chunk) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    // The records so far cannot be read again, so keep them for the retry.
                    self.start = chunk.clone();
                    return Err(error);
                }
            }
        }

        Ok(!chunk.is_empty())
    }
}

impl Iterator for SnapshotChunks {
    type Item = ReadResult<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut chunk = Vec::with_capacity(SNAPSHOT_ENCODER_CHUNK_BYTES + LEAF_PAGE_BYTES_MAX);
        match self.fill_chunk(&mut chunk) {
            Ok(true) => Some(Ok(chunk)),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }
}
