//! A point-in-time view of the state, serialized while the map keeps changing.

use std::mem;
use std::sync::Arc;

use imbl::ordmap;
use imbl::shared_ptr::DefaultSharedPtr;
use raftmap_storage::types::Position;

use super::format::{self, Head, put_life, put_session};
use crate::kv::command::{LogTime, SessionId};
use crate::kv::machine::StateMachine;
use crate::kv::session::Session;
use crate::kv::store::key::Key;
use crate::kv::store::page::PAGE_BYTES;
use crate::kv::store::tree::Pages;

/// A chunk ends with the record that fills it to this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// The state at one log position. Cheap to take and to clone, and readable from another thread; it shares memory with the map
/// copy-on-write.
#[derive(Clone, Debug)]
pub struct Image {
    machine: StateMachine,
}

impl Image {
    pub(in crate::kv) fn new(machine: StateMachine) -> Self {
        Self { machine }
    }

    /// The last entry whose effect it contains.
    pub fn applied(&self) -> Position {
        self.machine.applied()
    }

    /// The content of a snapshot, for [`Restore`](crate::kv::Restore): never empty, in lazily built chunks of at most 64 KiB plus
    /// one record. Equal states give equal chunks.
    pub fn chunks(&self) -> Chunks<'_> {
        let mut start = vec![self.machine.version];
        Head::of(&self.machine).put(self.machine.version, &mut start);
        let pages = self.machine.pairs.tree.pages_from(&[]);
        let (sessions, ttls) = (self.machine.sessions.table.iter(), self.machine.pairs.ttls.ends.iter());
        Chunks { start, pages, pairs: format::Pairs(&[]), sessions, ttls }
    }

    /// BLAKE3 of the content.
    pub fn digest(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        let (mut chunks, mut chunk) = (self.chunks(), Vec::new());
        while chunks.fill(&mut chunk) {
            hasher.update(&chunk);
        }
        *hasher.finalize().as_bytes()
    }
}

/// The content of an [`Image`], piece by piece.
pub struct Chunks<'a> {
    /// The version and the head, until the first chunk takes them.
    start: Vec<u8>,
    pages: Pages<'a>,
    /// The remaining pairs of the current page.
    pairs: format::Pairs<'a>,
    sessions: ordmap::Iter<'a, SessionId, Arc<Session>, DefaultSharedPtr>,
    ttls: ordmap::Iter<'a, Key, LogTime, DefaultSharedPtr>,
}

impl Chunks<'_> {
    /// Appends the next record, or all that are left of a page if they fit; `false` where there is none.
    fn put_next(&mut self, chunk: &mut Vec<u8>) -> bool {
        if self.pairs.0.is_empty()
            && let Some(page) = self.pages.next()
        {
            self.pairs = page.pairs();
        }
        if !self.pairs.0.is_empty() && chunk.len() + self.pairs.0.len() <= CHUNK_BYTES {
            chunk.extend_from_slice(mem::take(&mut self.pairs.0));
        } else if let Some(pair) = self.pairs.next() {
            pair.put(chunk);
        } else if let Some((id, session)) = self.sessions.next() {
            put_session(chunk, *id, session);
        } else if let Some((key, end)) = self.ttls.next() {
            put_life(chunk, key, *end);
        } else {
            return false;
        }
        true
    }

    /// Overwrites `chunk` with the next chunk; `false` if there is none.
    fn fill(&mut self, chunk: &mut Vec<u8>) -> bool {
        chunk.clear();
        chunk.append(&mut self.start);
        while chunk.len() < CHUNK_BYTES && self.put_next(chunk) {}
        !chunk.is_empty()
    }
}

impl Iterator for Chunks<'_> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + PAGE_BYTES);
        self.fill(&mut chunk).then_some(chunk)
    }
}
