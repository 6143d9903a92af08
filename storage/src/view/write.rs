//! Appends to a view. Each record is complete before the word that links it is stored.

use std::fs::File;
use std::io;
use std::sync::Arc;

use raftmap_process::ParentOnly;
use raftmap_process::shared_memory::{Arena, Lifeline, SharedMemoryWriter};

use super::{
    BASE_LENGTH, Base, HEAD, KEY_AT, KEY_LENGTH, LEDGER_LINE, LEVELS, LINKS, PREVIOUS, Published, REMOVED,
    SEEDS, SLOT_COUNT, SLOTS, STATE, VERSION_WORDS, View,
};

/// About what a pair takes besides its key and its value: its node, its version and up to four slots.
const PAIR_OVERHEAD_BYTES: u64 = 76;
/// A view has slots for at least this many new keys.
const SPARE_KEYS: u64 = 2_048;

/// The one writer of a view. After an error it must publish nothing more.
#[derive(Debug)]
pub struct ViewWriter {
    pub(super) memory: SharedMemoryWriter,
    view: View,
    /// The last node on each level, behind which a key above all others is linked without a search.
    tails: [u32; LEVELS],
    /// The keys that may still be added. The hash table is never fuller than three quarters.
    keys_left: u64,
}

impl ViewWriter {
    /// Returns about the memory that a new view needs for so many `pairs`, whose keys and values have `bytes`.
    pub fn bytes_for(pairs: u64, bytes: u64) -> u64 {
        bytes.saturating_add(pairs.saturating_mul(PAIR_OVERHEAD_BYTES))
    }

    /// Creates an empty view of up to `capacity` bytes, which expects so many `keys` at first. Readers believe it only while
    /// the calling thread keeps the lifeline.
    ///
    /// # Errors
    /// The system has no shared memory, or too little.
    pub fn create(capacity: u64, keys: u64, base: &Base, seeds: [u64; 2]) -> io::Result<(Self, Lifeline)> {
        let (mut memory, lifeline) =
            SharedMemoryWriter::create(usize::try_from(capacity).unwrap_or(usize::MAX))?;
        let slot_count = (2 * (keys + SPARE_KEYS)).next_power_of_two();
        memory.allocate_words(SLOTS as usize + 2 * slot_count as usize)?;

        let base = base.encode();
        memory.append(Arena::Keys, &base)?;
        memory.store(BASE_LENGTH, base.len() as u32);
        memory.store(SLOT_COUNT, slot_count as u32);
        store_all(&memory, SEEDS, seeds.map(halves).as_flattened());

        let view = View::over(memory.memory().clone()).ok_or(io::ErrorKind::InvalidData)?;
        Ok((Self { memory, view, tails: [HEAD; LEVELS], keys_left: slot_count / 4 * 3 }, lifeline))
    }

    /// Sets the line on which readers [enter](View::enter_in_ledger) the view in the ledger.
    pub fn set_ledger_line(&self, line: u32) {
        self.memory.store(LEDGER_LINE, line);
    }

    /// Returns the file from which other processes [open](View::open) the view.
    pub fn file(&self) -> &Arc<ParentOnly<File>> {
        self.memory.file()
    }

    /// Records that the entry at the log `index` has given `key` this value, or has removed it. Readers ignore that until
    /// the index is published. The versions of one key must come in their order.
    ///
    /// # Errors
    /// The view is full, or the system is out of memory.
    pub fn write(&mut self, key: &[u8], value: Option<&[u8]>, index: u64) -> io::Result<()> {
        let hash = self.view.hash(key);
        let node = match self.view.find(key, hash).ok_or(io::ErrorKind::InvalidData)? {
            (slot, 0) => self.add_node(key, hash, slot)?,
            (_, node) => node,
        };

        let (length, at) = match value {
            Some(value) => (value.len() as u32, self.memory.append(Arena::Values, value)?),
            None => (REMOVED, 0),
        };
        let version = self.memory.allocate_words(VERSION_WORDS)?;
        let [low, high] = halves(index);
        store_all(&self.memory, version, &[self.view.field(node, 0).unwrap_or(0), length, at, low, high]);
        self.memory.store(node, version);
        Ok(())
    }

    /// Makes `state` the newest one. All its changes must have been written.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn publish(&mut self, state: Published) -> io::Result<()> {
        let fields = [state.index, state.deadline_ms, state.pairs, state.internal_pairs].map(halves);
        let at = self.memory.allocate_words(2 * fields.len())?;
        store_all(&self.memory, at, fields.as_flattened());
        self.memory.store(STATE, at);
        Ok(())
    }

    /// Leaves the view without a newest state, until the next is published.
    pub fn withdraw(&self) {
        self.memory.store(STATE, 0);
    }

    /// Damages the view, for a test of its reader.
    #[doc(hidden)]
    pub fn overwrite_word(&self, at: u32, word: u32) {
        self.memory.store(at, word);
    }

    /// Adds a node without versions for `key`, whose free `slot` is known.
    fn add_node(&mut self, key: &[u8], hash: u64, slot: u32) -> io::Result<u32> {
        self.keys_left = self.keys_left.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        let is_last = self.tails[0] == HEAD || self.view.key(self.tails[0]) < Some(key);
        let path = if is_last { Some(self.tails) } else { self.view.path_below(Some(key)) };
        let path = path.ok_or(io::ErrorKind::InvalidData)?;

        let levels = (1 + (hash >> 32).trailing_zeros() as usize / 2).min(LEVELS);
        let key_at = self.memory.append(Arena::Keys, key)?;
        let node = self.memory.allocate_words(LINKS as usize + levels)?;
        self.memory.store(node + KEY_AT, key_at);
        self.memory.store(node + KEY_LENGTH, key.len() as u32);
        self.memory.store(node + PREVIOUS, path[0]);

        // A reader that finds the node on one level goes on from there on the lower ones, so those are linked first.
        for (level, before) in path.into_iter().enumerate().take(levels) {
            let link = LINKS + level as u32;
            let next = self.view.field(before, link).unwrap_or(0);
            self.memory.store(node + link, next);
            self.memory.store(before + link, node);
            if next == 0 {
                self.tails[level] = node;
            } else if level == 0 {
                self.memory.store(next + PREVIOUS, node);
            }
        }

        store_all(&self.memory, slot, &[(hash >> 32) as u32, node]);
        Ok(node)
    }
}

impl Drop for ViewWriter {
    fn drop(&mut self) {
        if !self.memory.memory().is_inherited() {
            self.withdraw();
        }
    }
}

fn halves(long: u64) -> [u32; 2] {
    [long as u32, (long >> 32) as u32]
}

#[inline]
fn store_all(memory: &SharedMemoryWriter, at: u32, words: &[u32]) {
    for (at, word) in (at..).zip(words) {
        memory.store(at, *word);
    }
}
