//! Reads a view. Every pointer is checked, and every walk is bounded, so no content can crash or hang a reader.

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use raftmap_process::ParentOnly;
use raftmap_process::shared_memory::{Arena, SharedMemory};

use super::{
    BASE_LENGTH, Base, HEAD, INDEX, KEY_AT, KEY_LENGTH, LEDGER_LINE, LEVELS, LINKS, PREVIOUS, Published,
    REMOVED, SEEDS, SLOT_COUNT, SLOTS, STATE, VALUE_AT, VALUE_LENGTH, hash,
};
use crate::table::{Direction, TableError};

/// A mapped view. Clones share the mapping.
#[derive(Clone, Debug)]
pub struct View {
    memory: Arc<SharedMemory>,
    seeds: [u64; 2],
    /// The number of slots less one.
    slot_mask: u32,
}

/// What a view has of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewRecord<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value, or `None` if the key was removed.
    pub value: Option<&'a [u8]>,
    /// The log index of the write or the removal.
    pub version: u64,
}

// In this file, a `None` from a private function means that the view is malformed.
impl View {
    /// Maps the view that a host has sent.
    ///
    /// # Errors
    /// The file is no view, or cannot be mapped.
    pub fn open(file: BorrowedFd<'_>) -> io::Result<Self> {
        Self::over(Arc::new(SharedMemory::open(file)?)).ok_or(io::ErrorKind::InvalidData.into())
    }

    pub(super) fn over(memory: Arc<SharedMemory>) -> Option<Self> {
        let slot_count = memory.word(SLOT_COUNT).filter(|count| *count <= memory.word_count() / 2)?;
        let view = Self { memory, seeds: [0; 2], slot_mask: slot_count.checked_sub(1)? };
        Some(Self { seeds: [view.long(SEEDS)?, view.long(SEEDS + 2)?], ..view })
    }

    /// Tells the present and all later hosts of `directory` that this process keeps the view, until its last clone is dropped.
    ///
    /// # Errors
    /// As [`SharedMemory::enter_in_ledger`].
    pub fn enter_in_ledger(&self, directory: ParentOnly<File>) -> io::Result<()> {
        self.memory.enter_in_ledger(directory, self.memory.word(LEDGER_LINE).unwrap_or(u32::MAX))
    }

    /// Returns the tables below the view, or `None` if it is malformed.
    pub fn base(&self) -> Option<Base> {
        Base::decode(self.memory.bytes(Arena::Keys, 0, self.memory.word(BASE_LENGTH)?)?)
    }

    /// Returns a number that names the newest state, for [`Self::published`]. Returns `None` if the view may lack a write,
    /// because its writer has withdrawn it or has died.
    #[inline]
    pub fn stamp(&self) -> Option<u32> {
        if self.memory.is_inherited() {
            return None;
        }
        // The state was the newest when it was loaded only if the writer was still alive afterwards.
        let stamp = self.memory.word(STATE)?;
        (stamp != 0 && self.memory.is_writer_alive()).then_some(stamp)
    }

    /// Returns the state that `stamp` names, or `None` if the view is malformed.
    pub fn published(&self, stamp: u32) -> Option<Published> {
        let [index, deadline_ms, pairs, internal_pairs] =
            [0, 2, 4, 6].map(|at| self.long(stamp.checked_add(at)?));
        Some(Published {
            index: index?,
            deadline_ms: deadline_ms?,
            pairs: pairs?,
            internal_pairs: internal_pairs?,
        })
    }

    /// Returns whether the view will never have a later state.
    pub fn has_ended(&self) -> bool {
        !self.memory.is_writer_alive()
    }

    /// Returns what the view has of `key` as of the log `index`.
    ///
    /// # Errors
    /// The view is malformed.
    #[inline]
    pub fn get(&self, key: &[u8], index: u64) -> Result<Option<ViewRecord<'_>>, TableError> {
        let record = || match self.find(key, self.hash(key))?.1 {
            0 => Some(None),
            node => self.record(node, index),
        };
        record().ok_or(TableError::NotInView)
    }

    /// Returns a cursor at the first pair of `range` as of the log `index`. The range includes its start, and not its end.
    /// The cursor fails once it has passed more than `removed_max` removed keys.
    ///
    /// # Errors
    /// As [`ViewCursor::step`].
    pub fn cursor<'a>(
        &'a self,
        range: (&'a [u8], Option<&'a [u8]>),
        direction: Direction,
        index: u64,
        removed_max: u32,
    ) -> Result<ViewCursor<'a>, TableError> {
        let steps_left = self.memory.word_count();
        let mut cursor = ViewCursor {
            view: self,
            range,
            direction,
            index,
            node: 0,
            current: None,
            steps_left,
            removed_max,
        };
        cursor.begin().ok_or(TableError::NotInView)?;
        Ok(cursor)
    }

    #[inline]
    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        hash(key, self.seeds)
    }

    /// Returns the word `field` of the node or version `at`.
    #[inline]
    pub(super) fn field(&self, at: u32, field: u32) -> Option<u32> {
        self.memory.word(at.checked_add(field)?)
    }

    #[inline]
    fn long(&self, at: u32) -> Option<u64> {
        Some(u64::from(self.field(at, 0)?) | u64::from(self.field(at, 1)?) << 32)
    }

    #[inline]
    pub(super) fn key(&self, node: u32) -> Option<&[u8]> {
        self.memory.bytes(Arena::Keys, self.field(node, KEY_AT)?, self.field(node, KEY_LENGTH)?)
    }

    /// Returns the slot for `key`, and its node or 0.
    #[inline]
    pub(super) fn find(&self, key: &[u8], hash: u64) -> Option<(u32, u32)> {
        for probe in 0..=self.slot_mask {
            let slot = SLOTS + 2 * ((hash as u32).wrapping_add(probe) & self.slot_mask);
            // The writer stores the node last.
            let node = self.field(slot, 1)?;
            if node == 0 || (self.field(slot, 0)? == (hash >> 32) as u32 && self.key(node)? == key) {
                return Some((slot, node));
            }
        }
        None
    }

    /// Returns the last node below `key` on each level. Without a key, returns the last nodes.
    pub(super) fn path_below(&self, key: Option<&[u8]>) -> Option<[u32; LEVELS]> {
        let mut path = [HEAD; LEVELS];
        let (mut node, mut not_below, mut steps_left) = (HEAD, 0, self.memory.word_count());
        for level in (0..LEVELS).rev() {
            loop {
                let next = self.field(node, LINKS + level as u32)?;
                if next == 0 || next == not_below || key.is_some_and(|key| self.key(next) >= Some(key)) {
                    not_below = next;
                    break;
                }
                node = next;
                steps_left = steps_left.checked_sub(1)?;
            }
            path[level] = node;
        }
        Some(path)
    }

    /// Returns the newest version of `node` up to the log `index`, if it has one.
    #[inline]
    fn record(&self, node: u32, index: u64) -> Option<Option<ViewRecord<'_>>> {
        let mut at = self.field(node, 0)?;
        while at != 0 {
            let version = self.long(at.checked_add(INDEX)?)?;
            if version <= index {
                let value = match self.field(at, VALUE_LENGTH)? {
                    REMOVED => None,
                    length => Some(self.memory.bytes(Arena::Values, self.field(at, VALUE_AT)?, length)?),
                };
                return Some(Some(ViewRecord { key: self.key(node)?, value, version }));
            }
            // An older version was allocated earlier.
            at = self.field(at, 0).filter(|older| *older < at)?;
        }
        Some(None)
    }
}

/// A position among the pairs of one state of a view.
#[derive(Debug)]
pub struct ViewCursor<'a> {
    view: &'a View,
    range: (&'a [u8], Option<&'a [u8]>),
    direction: Direction,
    index: u64,
    /// The node of `current`.
    node: u32,
    current: Option<(&'a [u8], &'a [u8], u64)>,
    /// No list that ends is longer than this.
    steps_left: u32,
    removed_max: u32,
}

impl<'a> ViewCursor<'a> {
    /// Returns the key, the value and the version of the current pair, or `None` at the end. The pair may lie beyond the range.
    #[inline]
    pub fn current(&self) -> Option<(&'a [u8], &'a [u8], u64)> {
        self.current
    }

    /// Moves to the next pair.
    ///
    /// # Errors
    /// The cursor has passed too many removed keys, or the view is malformed.
    #[inline]
    pub fn step(&mut self) -> Result<(), TableError> {
        if self.current.is_none() {
            return Ok(());
        }
        self.next_node().and_then(|()| self.settle()).ok_or(TableError::NotInView)
    }

    fn begin(&mut self) -> Option<()> {
        let (start, end) = self.range;
        if self.direction == Direction::Descending {
            self.node = self.view.path_below(end)?[0];
            return self.settle();
        }

        // A node that was linked since the search may lie below the start, but has no version in this state.
        self.node = self.view.path_below(Some(start))?[0];
        self.next_node()?;
        self.settle()
    }

    #[inline]
    fn next_node(&mut self) -> Option<()> {
        self.steps_left = self.steps_left.checked_sub(1)?;
        let link = if self.direction == Direction::Ascending { LINKS } else { PREVIOUS };
        self.node = self.view.field(self.node, link)?;
        Some(())
    }

    /// Moves on to a node that has a value in this state.
    #[inline]
    fn settle(&mut self) -> Option<()> {
        self.current = None;
        while self.node != 0 && self.node != HEAD {
            if let Some(ViewRecord { key, value: Some(value), version }) =
                self.view.record(self.node, self.index)?
            {
                self.current = Some((key, value, version));
                break;
            }

            let key = self.view.key(self.node)?;
            let is_beyond_range = match self.direction {
                Direction::Ascending => self.range.1.is_some_and(|end| key >= end),
                Direction::Descending => key < self.range.0,
            };
            if is_beyond_range {
                break;
            }
            self.removed_max = self.removed_max.checked_sub(1)?;
            self.next_node()?;
        }
        Some(())
    }
}
