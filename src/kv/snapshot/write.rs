//! A point-in-time view of the state, serialized while the map keeps changing.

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
use crate::kv::layers::{FrozenTree, ReadResult, StorageLayers};
use crate::kv::machine::StateMachine;
use crate::kv::query::scan::{Pair, Scan};
use crate::kv::session::Session;
use crate::kv::store::page::{LEAF_PAGE_BYTES_MAX, LeafPage};
use crate::kv::store::pairs::PairStore;
use crate::kv::store::tree::{IntoPages, PairTree};

/// A chunk ends with the record that fills it to this many bytes.
const SNAPSHOT_ENCODER_CHUNK_BYTES: usize = 64 * 1024;
/// TTLs are read this many at a time.
const TTLS_PER_READ: usize = 256;

/// The state at one log position. Cheap to take and to clone, and readable from another thread; it shares memory with the map
/// copy-on-write.
#[derive(Clone, Debug)]
pub struct SnapshotImage {
    machine: StateMachine,
}

impl SnapshotImage {
    pub(in crate::kv) fn new(machine: StateMachine) -> Self {
        Self { machine }
    }

    /// The last entry whose effect it contains.
    pub fn applied(&self) -> Position {
        self.machine.applied()
    }

    /// Whether its pairs are in tables, so that reading all of them takes long.
    pub fn has_tables(&self) -> bool {
        self.machine.has_tables()
    }

    /// How many such images a node may hold for one purpose, if it allows `in_memory` of a map in memory. One with tables keeps two
    /// trees, and the tables that merges replace, for as long as it takes to read the whole map.
    pub fn copies_max(&self, in_memory: usize) -> usize {
        if self.has_tables() { 1 } else { in_memory }
    }

    /// The frozen tree, if that was frozen at this very position: with the tables before it, it holds all pairs.
    pub fn own_frozen_tree(&self) -> Option<&FrozenTree> {
        self.machine.frozen().filter(|frozen| frozen.name().through == self.applied().index.0)
    }

    /// Lets go of the frozen tree and the tables, once all are durable. Only
    /// [`into_chunks_without_pairs`](Self::into_chunks_without_pairs) may follow.
    pub(crate) fn release_pairs(&mut self) {
        self.machine.pairs.layers = Some(StorageLayers::above_tables(Vec::new(), self.applied().index.0));
    }

    /// As [`StateMachine::take_table_files`]. Its frozen tree can still be written.
    pub(crate) fn release_table_files(&mut self) {
        self.machine.take_table_files();
    }

    /// As [`StateMachine::replace_tables`].
    pub(crate) fn replace_tables(&mut self, merged: &raftmap_storage::table::Table) {
        self.machine.replace_tables(merged);
    }

    /// The leased keys, which the content of a snapshot does not tell from other keys with a TTL.
    pub(crate) fn keys_held_by_leases(&self) -> impl Iterator<Item = crate::kv::LeasedKeyExpiry> {
        self.machine.leased_keys()
    }

    /// The content of a snapshot, for [`SnapshotDecoder`](crate::kv::SnapshotDecoder): never empty, in lazily built chunks of at most 64 KiB plus
    /// one record. Equal states give equal chunks, whatever their layers. With tables, the chunks wait for the disk.
    pub fn chunks(&self) -> SnapshotChunks {
        self.clone().into_chunks()
    }

    /// As [`chunks`](Self::chunks), and releases each page once it is read: the map need not copy that page for a later write.
    pub fn into_chunks(self) -> SnapshotChunks {
        let start = self.encoded_head();
        let scan = self
            .has_tables()
            .then(|| (Box::new(self.machine.pairs.clone_allowing_blocking_reads()), Scan::prefix("")));
        let ttls = Some(self.ttls_alone());
        SnapshotChunks { scan, ttls, ..SnapshotChunks::new(start, self.machine) }
    }

    /// The TTLs, and no pair that need not stay with them. Their reads wait for the disk.
    fn ttls_alone(&self) -> (Box<PairStore>, Bytes) {
        let pairs = self.machine.pairs.clone_allowing_blocking_reads();
        let layers = pairs.ttl_layers().cloned();
        (Box::new(PairStore { layers, ttls: pairs.ttls, ..PairStore::default() }), Bytes::new())
    }

    /// The start of that content: its version and its head, whose length depends on the version alone.
    pub(crate) fn encoded_head(&self) -> Vec<u8> {
        let mut start = vec![self.machine.version];
        SnapshotHeadRecord::from_machine(&self.machine).encode(self.machine.version, &mut start);
        start
    }

    /// The content of a snapshot whose pairs are in tables.
    pub fn into_chunks_without_pairs(mut self) -> SnapshotChunks {
        let has_ttls = !self.machine.allows_ttls_in_tables();
        let flags = SNAPSHOT_HAS_TABLES_FLAG + if has_ttls { 0 } else { SNAPSHOT_TTLS_IN_TABLES_FLAG };
        let mut start = vec![flags + self.machine.version];
        SnapshotHeadRecord::from_machine(&self.machine).encode(self.machine.version, &mut start);
        let ttl_key_bytes = (!has_ttls).then(|| self.machine.keys_with_ttl_bytes());
        encode_snapshot_tables_record(&mut start, self.machine.data_bytes(), ttl_key_bytes);
        self.machine.pairs.tree = PairTree::default();
        SnapshotChunks {
            ttls: has_ttls.then(|| self.ttls_alone()),
            ..SnapshotChunks::new(start, self.machine)
        }
    }

    /// BLAKE3 of the content.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn digest(&self) -> ReadResult<[u8; 32]> {
        self.digest_unless_cancelled(|| false).map(Option::unwrap_or_default)
    }

    /// As [`digest`](Self::digest). `None`: `is_cancelled` has become true.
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

/// The content of an [`SnapshotImage`], piece by piece. A chunk that has failed can be asked for again.
pub struct SnapshotChunks {
    /// The version and the head, or a chunk that has failed halfway: the start of the next chunk.
    start: Vec<u8>,
    pages: IntoPages,
    page: LeafPage,
    /// The bytes of `page` that are in chunks already.
    read: usize,
    /// With layers, in place of the pages: the scan for the next pairs, and the rest of its last page.
    scan: Option<(Box<PairStore>, Scan)>,
    scanned: std::vec::IntoIter<Pair>,
    sessions: ordmap::ConsumingIter<SessionId, Arc<Session>, DefaultSharedPtr>,
    /// The TTLs from this key on are not read yet.
    ttls: Option<(Box<PairStore>, Bytes)>,
    read_ttls: std::vec::IntoIter<(Bytes, LogTime)>,
}

impl SnapshotChunks {
    fn new(start: Vec<u8>, machine: StateMachine) -> Self {
        let PairStore { tree, layers, .. } = machine.pairs;
        Self {
            start,
            pages: if layers.is_some() { PairTree::default() } else { tree }.into_pages(),
            page: LeafPage::default(),
            read: 0,
            scan: None,
            scanned: Vec::new().into_iter(),
            sessions: machine.sessions.table.into_iter(),
            ttls: None,
            read_ttls: Vec::new().into_iter(),
        }
    }

    /// The next pair of a map with layers.
    fn next_scanned_pair(&mut self) -> ReadResult<Option<Pair>> {
        if self.scanned.len() == 0
            && let Some((pairs, scan)) = &self.scan
        {
            let page = pairs.scan(scan)?;
            self.scan = self.scan.take().and_then(|(pairs, scan)| Some((pairs, scan.next(&page)?)));
            self.scanned = page.pairs.into_iter();
        }
        Ok(self.scanned.next())
    }

    fn next_ttl(&mut self) -> ReadResult<Option<(Bytes, LogTime)>> {
        if self.read_ttls.len() == 0
            && let Some((pairs, start)) = &mut self.ttls
        {
            let read = pairs.expiries_from(start, TTLS_PER_READ)?;
            match read.last() {
                Some((last, _)) => *start = raftmap_storage::table::next_possible_key(last),
                None => self.ttls = None,
            }
            self.read_ttls = read.into_iter();
        }
        Ok(self.read_ttls.next())
    }

    /// Appends the next record, or all that are left of a page if they fit; `false` where there is none.
    fn append_next_record(&mut self, chunk: &mut Vec<u8>) -> ReadResult<bool> {
        if self.read == self.page.records().len()
            && let Some(page) = self.pages.next()
        {
            self.page = page;
            self.read = 0;
        }
        let unread = &self.page.records()[self.read..];
        if !unread.is_empty() && chunk.len() + unread.len() <= SNAPSHOT_ENCODER_CHUNK_BYTES {
            chunk.extend_from_slice(unread);
            self.read += unread.len();
        } else if let Some(pair) = format::PairRecordIter(unread).next() {
            pair.encode(chunk);
            self.read += pair.record_bytes();
        } else if let Some(Pair { key, value, version }) = self.next_scanned_pair()? {
            StoredPair { key: &key, value: &value, version }.encode(chunk);
        } else if let Some((id, session)) = self.sessions.next() {
            encode_session(chunk, id, &session);
        } else if let Some((key, end)) = self.next_ttl()? {
            encode_ttl_record(chunk, &key, end);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Overwrites `chunk` with the next chunk; `false` if there is none.
    fn fill_chunk(&mut self, chunk: &mut Vec<u8>) -> ReadResult<bool> {
        chunk.clear();
        chunk.append(&mut self.start);
        while chunk.len() < SNAPSHOT_ENCODER_CHUNK_BYTES
            && self.append_next_record(chunk).inspect_err(|_| self.start = chunk.clone())?
        {}
        Ok(!chunk.is_empty())
    }
}

impl Iterator for SnapshotChunks {
    type Item = ReadResult<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut chunk = Vec::with_capacity(SNAPSHOT_ENCODER_CHUNK_BYTES + LEAF_PAGE_BYTES_MAX);
        self.fill_chunk(&mut chunk).map(|is_filled| is_filled.then_some(chunk)).transpose()
    }
}
