//! The host's side of a shared map's *board*: a file in memory with recent pairs, which guests read without a request.
//!
//! Every record on the board is current for as long as the board is locked. Three rules keep it so:
//!
//! 1. **A change takes its key off the board** before any loan of the map or any response shows that change.
//! 2. **The answer to a guest's get is posted**, unless any key has changed since the state that gave the answer. The map
//!    may still be lent while a write is applied, so such an answer can be right and yet be too old to post.
//! 3. **A new value is posted only once the map that has it is lent.** All keys of its transaction are off the board by
//!    then, and no reader can find an older state.
//!
//! The file is made for the first guest that wants it. `wire/board.rs` has its layout, and `sharing/board.rs` reads it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Mutex;

use raftmap_storage::os::{BoardFile, SharedDir};

use super::node_state::lock;
use crate::kv::KeyEffect;
use crate::wire::board::{KeyHash, PAGE_BYTES, Record, encode_page, records};

/// A board takes one part in this many of its map's memory, from what the map reserves for the process.
const MEMORY_TO_BOARD_RATIO: u64 = 8;
/// The most pages of a board: 32 MiB.
const PAGES_MAX: u64 = 8_192;
/// The most new values that are posted with one loan. A bulk load must not pay for each of its pairs.
const STORED_POSTS_MAX: usize = 8;
/// The words of a [`PageSummary`]. With a dozen keys on a page, one other key in forty costs a read.
const SUMMARY_WORDS: usize = 8;

/// The board of one host.
#[derive(Debug)]
pub(crate) struct Board(Mutex<BoardState>);

#[derive(Debug, Default)]
struct BoardState {
    /// The file, from the first guest that wants it until the close.
    pages: Option<Pages>,
    is_closed: bool,
    /// The most pages that may take memory.
    pages_max: usize,
    /// The log index of the latest change of any key.
    changed_at: u64,
    /// Whether a guest's get was ever posted. Until then, new values are not worth posting.
    has_readers: bool,
    /// The current values that were stored since the last loan.
    stored: Vec<StoredPair>,
}

#[derive(Debug)]
struct StoredPair {
    key: Vec<u8>,
    value: Vec<u8>,
    /// The log index of the write, and so the key's version.
    index: u64,
}

/// The file, and what the host remembers of its pages.
#[derive(Debug)]
struct Pages {
    file: BoardFile,
    summaries: Vec<PageSummary>,
    /// The number of pages that were written, and so take memory.
    written_count: usize,
    /// The page that was last erased to free memory. The pages take turns.
    last_erased: usize,
    /// The buffer in which a page is encoded.
    encoded: Vec<u8>,
}

/// Tells without a system call that a key is not on a page.
#[derive(Clone, Copy, Debug, Default)]
struct PageSummary {
    /// Each key on the page sets the one bit that its hash selects.
    key_bits: [u64; SUMMARY_WORDS],
    is_written: bool,
}

impl Board {
    /// Creates the board of a map that may use `memory` bytes. It has no file yet.
    pub(crate) fn new(memory: Option<u64>) -> Self {
        let board = Self(Mutex::default());
        board.set_memory(memory.unwrap_or(u64::MAX));
        board
    }

    /// Keeps the board within its part of `memory` bytes, which shrink when the process opens further maps.
    pub(crate) fn set_memory(&self, memory: u64) {
        let pages_max = (memory / MEMORY_TO_BOARD_RATIO / PAGE_BYTES as u64).clamp(1, PAGES_MAX) as usize;
        let mut state = lock(&self.0);
        state.pages_max = pages_max;
        state.change_pages(|pages| pages.erase_down_to(pages_max));
    }

    /// Calls `send` with the board's descriptor, and returns its result. Returns `None` if there can be no board in `dir`.
    /// The descriptor must only reach other processes.
    pub(crate) fn share<T>(&self, dir: &SharedDir, send: impl FnOnce(BorrowedFd<'_>) -> T) -> Option<T> {
        let mut state = lock(&self.0);
        if state.pages.is_none() && !state.is_closed {
            let created = Pages::create(dir, state.pages_max);
            state.pages = created
                .inspect_err(|error| {
                    tracing::debug!(
                        target: "raftmap::node::io::board",
                        %error,
                        "guests get no board"
                    )
                })
                .ok();
        }
        state.pages.as_ref().map(|pages| send(pages.file.as_fd()))
    }

    /// Takes `key` off the board, because the write at `index` has changed it.
    pub(crate) fn on_key_changed(&self, index: u64, key: &[u8], effect: KeyEffect<'_>) {
        let mut state = lock(&self.0);
        state.changed_at = index;
        if !state.has_readers {
            return;
        }

        state.change_pages(|pages| pages.remove(key));
        state.stored.retain(|pair| pair.key != key);
        if let KeyEffect::Stored(value) = effect
            && state.stored.len() < STORED_POSTS_MAX
            && (Record { key, value, version: index, index }).fits_page()
        {
            state.stored.push(StoredPair { key: key.into(), value: value.into(), index });
        }
    }

    /// Posts the values that were just stored. A linearizable loan with all announced changes must have begun.
    pub(crate) fn on_lent(&self) {
        let mut state = lock(&self.0);
        while let Some(StoredPair { key, value, index }) = state.stored.pop() {
            state.post(Record { key: &key, value: &value, version: index, index });
        }
    }

    /// Takes every key off the board, because some have expired and are not removed yet.
    pub(crate) fn clear(&self) {
        let mut state = lock(&self.0);
        state.stored.clear();
        state.change_pages(|pages| pages.erase_down_to(0));
    }

    /// Posts the answer that a linearizable loan has given to a guest's get, unless it may be outdated already.
    pub(crate) fn on_answered(&self, answer: Record<'_>) {
        let mut state = lock(&self.0);
        if answer.index >= state.changed_at && answer.fits_page() && state.pages.is_some() {
            state.has_readers = true;
            state.post(answer);
        }
    }

    /// Unlocks the board for good, so that no guest believes it any more. Call this before the directory is unlocked.
    pub(crate) fn close(&self) {
        lock(&self.0).close();
    }
}

impl BoardState {
    fn post(&mut self, record: Record<'_>) {
        let pages_max = self.pages_max;
        self.change_pages(|pages| pages.post(record, pages_max));
    }

    /// Applies `change` to the file, if there is one. A failure closes the board, which may be left with an old value.
    fn change_pages(&mut self, change: impl FnOnce(&mut Pages) -> io::Result<()>) {
        if let Some(Err(error)) = self.pages.as_mut().map(change) {
            tracing::warn!(
                target: "raftmap::node::io::board",
                %error,
                "the board of a shared map has failed: its guests ask this host for every get"
            );
            self.close();
        }
    }

    fn close(&mut self) {
        // Closing the file ends its lock.
        *self = Self { is_closed: true, ..Self::default() };
    }
}

impl Pages {
    fn create(dir: &SharedDir, count: usize) -> io::Result<Self> {
        let file = dir.create_board((count * PAGE_BYTES) as u64)?;
        Ok(Self {
            file,
            summaries: vec![PageSummary::default(); count],
            written_count: 0,
            last_erased: 0,
            encoded: Vec::new(),
        })
    }

    fn page_of(&self, hash: KeyHash) -> usize {
        hash.page(self.summaries.len() as u32)
    }

    fn remove(&mut self, key: &[u8]) -> io::Result<()> {
        let hash = KeyHash::of(key);
        let number = self.page_of(hash);
        if self.summaries[number].may_have(hash) { self.rewrite(number, key, None) } else { Ok(()) }
    }

    /// Puts `record` first on its page, and keeps the pages that take memory within `written_max`.
    fn post(&mut self, record: Record<'_>, written_max: usize) -> io::Result<()> {
        let number = self.page_of(KeyHash::of(record.key));
        if !self.summaries[number].is_written {
            self.erase_down_to(written_max.saturating_sub(1))?;
            self.written_count += 1;
        }
        self.rewrite(number, record.key, Some(record))
    }

    /// Writes the page `number` again, with `new` in place of the record of `key`.
    fn rewrite(&mut self, number: usize, key: &[u8], new: Option<Record<'_>>) -> io::Result<()> {
        let offset = (number * PAGE_BYTES) as u64;
        let mut page = [0; PAGE_BYTES];
        self.file.read_at(&mut page, offset)?;

        // The summary may include a record that falls off, until the page is next written.
        let mut summary = PageSummary { is_written: true, ..PageSummary::default() };
        let kept = new.into_iter().chain(records(&page).filter(|record| record.key != key));
        encode_page(kept.inspect(|record| summary.add(KeyHash::of(record.key))), &mut self.encoded);

        self.summaries[number] = summary;
        self.file.write_at(&self.encoded, offset)
    }

    /// Erases pages until at most `written_max` take memory.
    fn erase_down_to(&mut self, written_max: usize) -> io::Result<()> {
        while self.written_count > written_max {
            self.last_erased = (self.last_erased + 1) % self.summaries.len();
            if std::mem::take(&mut self.summaries[self.last_erased]).is_written {
                self.written_count -= 1;
                self.file.erase((self.last_erased * PAGE_BYTES) as u64, PAGE_BYTES as u64)?;
            }
        }
        Ok(())
    }
}

impl PageSummary {
    fn add(&mut self, hash: KeyHash) {
        let (word, bit) = Self::bit_of(hash);
        self.key_bits[word] |= bit;
    }

    fn may_have(&self, hash: KeyHash) -> bool {
        let (word, bit) = Self::bit_of(hash);
        self.key_bits[word] & bit != 0
    }

    fn bit_of(hash: KeyHash) -> (usize, u64) {
        let tag = u32::from(hash.tag());
        ((tag / u64::BITS) as usize % SUMMARY_WORDS, 1 << (tag % u64::BITS))
    }
}
