//! A point-in-time view of the state, serialized while the map keeps changing.

use std::sync::Arc;

use imbl::ordmap;
use imbl::shared_ptr::DefaultSharedPtr;
use raftmap_storage::types::Position;

use super::format::{self, Head, put_life, put_session};
use crate::kv::command::{LogTime, SessionId};
use crate::kv::machine::StateMachine;
use crate::kv::session::Session;
use crate::kv::store::key::Key;
use crate::kv::store::page::{PAGE_BYTES, Page};
use crate::kv::store::tree::IntoPages;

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

    /// The leased keys, which the content of a snapshot does not tell from other keys with a TTL.
    pub(crate) fn leased(&self) -> impl Iterator<Item = crate::kv::Leased> {
        self.machine.leased()
    }

    /// The content of a snapshot, for [`Restore`](crate::kv::Restore): never empty, in lazily built chunks of at most 64 KiB plus
    /// one record. Equal states give equal chunks.
    pub fn chunks(&self) -> Chunks {
        self.clone().into_chunks()
    }

    /// As [`chunks`](Self::chunks), and releases each page once it is read: the map need not copy that page for a later write.
    pub fn into_chunks(self) -> Chunks {
        let machine = self.machine;
        let mut start = vec![machine.version];
        Head::of(&machine).put(machine.version, &mut start);
        let (sessions, ttls) = (machine.sessions.table.into_iter(), machine.pairs.ttls.ends.into_iter());
        Chunks {
            start,
            pages: machine.pairs.tree.into_pages(),
            page: Page::default(),
            read: 0,
            sessions,
            ttls,
        }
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
pub struct Chunks {
    /// The version and the head, until the first chunk takes them.
    start: Vec<u8>,
    pages: IntoPages,
    page: Page,
    /// The bytes of `page` that are in chunks already.
    read: usize,
    sessions: ordmap::ConsumingIter<SessionId, Arc<Session>, DefaultSharedPtr>,
    ttls: ordmap::ConsumingIter<Key, LogTime, DefaultSharedPtr>,
}

impl Chunks {
    /// Appends the next record, or all that are left of a page if they fit; `false` where there is none.
    fn put_next(&mut self, chunk: &mut Vec<u8>) -> bool {
        if self.read == self.page.records().len()
            && let Some(page) = self.pages.next()
        {
            (self.page, self.read) = (page, 0);
        }
        let unread = &self.page.records()[self.read..];
        if !unread.is_empty() && chunk.len() + unread.len() <= CHUNK_BYTES {
            chunk.extend_from_slice(unread);
            self.read += unread.len();
        } else if let Some(pair) = format::Pairs(unread).next() {
            pair.put(chunk);
            self.read += pair.length();
        } else if let Some((id, session)) = self.sessions.next() {
            put_session(chunk, id, &session);
        } else if let Some((key, end)) = self.ttls.next() {
            put_life(chunk, &key, end);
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

impl Iterator for Chunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + PAGE_BYTES);
        self.fill(&mut chunk).then_some(chunk)
    }
}
