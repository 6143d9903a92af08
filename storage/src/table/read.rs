//! An open table: looks up keys, and reads checked blocks for cursors, the scrub and salvage.
//!
//! A table consists of *parts*, such as its pairs and their tombstones. Each part is a tree of index blocks above data
//! blocks. A *handle* points from a parent to a child and holds the child's checksum, so every byte that a table
//! returns has been checked. Opening a table reads only its footer and the root of each part.
//!
//! [`Table::get`] takes these steps:
//!
//! 1. It compares the key with the part's first and last key, which the footer has.
//! 2. It descends from the root to an index block of the lowest level.
//! 3. It asks that block's Bloom filter, which rules out most absent keys.
//! 4. It searches the one data block that may hold the key.
//!
//! A long value is stored *out of line*, outside its data block, and only [`Table::value`] reads it. All these reads go
//! through the [`BlockCache`]. On a miss, the caller's [`DiskWaitPolicy`] decides whether to read the file or to return
//! an error.
//!
//! Some further terms:
//!
//! - A record may be a [tombstone](crate::table). A record's *version* is the log index of its change.
//! - The *stored* bytes of a block or value may be *packed* (compressed). Its *content* is those bytes after they have
//!   been checked and unpacked.
//! - To *announce* a block is to ask the operating system to start reading it in the background.
//! - The *scrub* checks a table's file in the background, and *salvage* reads what is left of a damaged one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fmt, io};

use bytes::Bytes;

use super::block::{self, BlockBuilder, BlockHandle, BlockValue, TableBlock};
use super::buffers::BlockBuffer;
use super::cache::{BlockCache, BlockKind};
use super::capacity::DiskShare;
use super::cursor::{Direction, TableCursor};
use super::footer::{PartFooter, TableFooter};
use super::name::TableName;
use super::packing;
use super::removed::{ScanSkipHint, ScanSkipHints};
use super::{DiskWaitPolicy, KeySpace, RECORD_OVERHEAD_BYTES, TableError, TableFormat, TablePart};
use crate::fs::File;
use crate::held::OpenFile;
use crate::media;
use crate::snapshot::{READ_OPERATION_TEXT, SnapshotError};
use crate::types::DiskId;

const MALFORMED_BLOCK_TEXT: &str = "a block is malformed";

/// The length of the longest block or value that is announced to the operating system. With longer values, one batch of
/// reads would make the disk fetch far more than the batch goes on to use.
const ANNOUNCED_BYTES_MAX: u32 = 64 << 10;

/// An open, immutable sorted file. Clones share the file, and keep it readable after it is unlinked. Dropping the last
/// clone closes the file, which is slow if that frees its disk space.
#[derive(Clone)]
pub struct Table(Arc<OpenTableFile>);

// A panic cannot leave a table inconsistent, because nothing in it changes except caches.
impl std::panic::UnwindSafe for Table {}
impl std::panic::RefUnwindSafe for Table {}

/// The state that the clones of a [`Table`] share.
struct OpenTableFile {
    file: Arc<dyn File>,
    /// The path of the file, for error messages.
    path: PathBuf,
    /// The length of the file in bytes, or 0 if the table has no file.
    length: u64,
    footer: TableFooter,
    /// The root index block of each part, indexed by [`TablePart`]. A part without records has an empty root.
    roots: [TableBlock; TablePart::ALL.len()],
    cache: BlockCache,
    /// The number that identifies this table's blocks in `cache`.
    number: u64,
    /// The ranges of removed records that scans may skip, shared by all tables of the directory.
    hints: ScanSkipHints,
    /// Counts the file towards its directory's disk usage. It is declared after `file`, and so dropped after it: the
    /// bytes count until they are really free.
    disk_use: Option<DiskShare>,
}

/// Stands in for the file of a table that has none. Reads find the end of the file at once, which counts as damage.
struct EmptyFile;

impl File for EmptyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn read_at(&self, _buffer: &mut [u8], _offset: u64) -> io::Result<usize> {
        Ok(0)
    }

    fn write_at(&self, _buffer: &[u8], _offset: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn map(&self) -> io::Result<Bytes> {
        Ok(Bytes::new())
    }
}

/// A record that [`Table::get`] has found. [`Table::value`] returns its value.
#[derive(Clone, Debug)]
pub struct FoundRecord {
    /// The log index at which the key was written or removed.
    pub version: u64,
    /// The data block that holds the record.
    block: Bytes,
    /// The location of the value, within `block` or out of line.
    value: BlockValue,
}

impl FoundRecord {
    /// Returns the length of the value, without reading it.
    pub fn value_length(&self) -> usize {
        self.value.length()
    }
}

impl Table {
    /// Opens `file` as a table, reading its footer and its root blocks. `path` is used only in error messages.
    ///
    /// # Errors
    /// No copy of the footer and the roots is intact, a read fails, or the table has a later format.
    pub fn open(file: impl File, path: &Path, cache: &BlockCache) -> Result<Self, SnapshotError> {
        Self::open_in_dir(file, path, cache, &ScanSkipHints::default(), None)
    }

    /// Like [`open`](Self::open), for a table of a directory. Adds the hints in the footer to the directory's `hints`,
    /// and counts the file's length in `disk_use`.
    pub(super) fn open_in_dir(
        file: impl File,
        path: &Path,
        cache: &BlockCache,
        hints: &ScanSkipHints,
        mut disk_use: Option<DiskShare>,
    ) -> Result<Self, SnapshotError> {
        let length = file.len().map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, path, error))?;
        if let Some(disk_use) = disk_use.as_mut() {
            disk_use.finish_at(length);
        }

        let mut shared = OpenTableFile {
            footer: TableFooter::new(
                TableFormat::First,
                DiskId([0; 16]),
                TableName { after: 0, through: 0 },
                0,
            ),
            file: Arc::new(file),
            path: path.into(),
            length,
            roots: Default::default(),
            cache: cache.clone(),
            number: cache.next_table_number(),
            hints: hints.clone(),
            disk_use,
        };

        let last = TableFooter::read_end(&*shared.file, path, length).map_err(TableError::from);
        if let Err(error) = last.and_then(|footer| shared.load(footer)) {
            if !error.is_damage() {
                return Err(error.into());
            }

            let first = TableFooter::read_first(&*shared.file, path, length).map_err(TableError::from);
            match first.and_then(|(footer, _)| shared.load(footer)) {
                Ok(()) => {
                    tracing::warn!(%error, "a table was opened by the other copy of its footer; check the disk")
                }
                Err(second) => return Err(if second.is_damage() { error } else { second }.into()),
            }
        }

        hints.load(std::mem::take(&mut shared.footer.hints));
        Ok(Self(Arc::new(shared)))
    }

    /// Wraps a damaged file for a salvage, which reads its blocks by their handles. No lookup works in the result.
    pub(super) fn without_roots(
        file: Arc<dyn File>,
        path: &Path,
        length: u64,
        footer: TableFooter,
        cache: &BlockCache,
    ) -> Self {
        Self(Arc::new(OpenTableFile {
            file,
            path: path.into(),
            length,
            footer,
            roots: Default::default(),
            cache: cache.clone(),
            number: cache.next_table_number(),
            hints: ScanSkipHints::default(),
            disk_use: None,
        }))
    }

    /// Returns a copy of this table without its file, so that the file's disk space can be freed. In the copy, every
    /// read of a block fails as if the table were damaged.
    #[doc(hidden)]
    #[must_use]
    pub fn without_file(&self) -> Self {
        let OpenTableFile { path, footer, roots, cache, .. } = &*self.0;
        Self(Arc::new(OpenTableFile {
            file: Arc::new(EmptyFile),
            path: path.clone(),
            length: 0,
            footer: footer.clone(),
            roots: roots.clone(),
            cache: cache.clone(),
            number: cache.next_table_number(),
            hints: ScanSkipHints::default(),
            disk_use: None,
        }))
    }

    /// Creates a stand-in for a missing table. It has no file but claims that it may hold any key, so that a lookup
    /// fails instead of reporting an absent key or an older value. It reports `record_bytes` as the size of its pairs.
    pub(super) fn placeholder(
        path: &Path,
        name: TableName,
        disk: DiskId,
        record_bytes: u64,
        cache: &BlockCache,
    ) -> Self {
        // Build a root with one child, a single byte at offset 0, which cannot be read from the empty file. The root
        // claims offset 1, because a child must precede its parent.
        let mut builder = BlockBuilder::default();
        BlockHandle { length: 1, ..BlockHandle::default() }.put(builder.begin_entry(&[]));
        let mut root = Vec::new();
        builder.finish(0, &[], &mut root);
        let root = TableBlock::new(root.into(), 1).unwrap_or_default();

        // Let the records of each key space (the pairs, and two sets for TTLs) range over all keys. With two index
        // levels, a lookup reads the child, and fails, before it asks any Bloom filter.
        let above_all_keys = Bytes::from(vec![u8::MAX; super::TABLE_KEY_BYTES_MAX + 2]);
        let any_key = PartFooter { records: 1, levels: 2, last_key: above_all_keys, ..PartFooter::default() };
        let mut footer = TableFooter::new(TableFormat::First, disk, name, name.through);
        for space in KeySpace::ALL {
            let bytes = if space == KeySpace::Pairs { record_bytes } else { 0 };
            footer.parts[space.records() as usize] = Some(PartFooter { bytes, ..any_key.clone() });
        }

        Self(Arc::new(OpenTableFile {
            file: Arc::new(EmptyFile),
            path: path.into(),
            length: 0,
            footer,
            roots: TablePart::ALL.map(|_| root.clone()),
            cache: cache.clone(),
            number: cache.next_table_number(),
            hints: ScanSkipHints::default(),
            disk_use: None,
        }))
    }

    /// Returns a shared handle on the file, which keeps it readable.
    pub(super) fn open_file(&self) -> OpenFile {
        OpenFile { file: self.0.file.clone(), length: self.0.length }
    }

    /// Returns whether this table is a stand-in that has no file.
    pub fn lacks_file(&self) -> bool {
        self.0.length == 0
    }

    /// Returns the range of log indexes whose changes the table holds.
    pub fn name(&self) -> TableName {
        self.0.footer.name
    }

    /// Returns the id of the data directory for which the table was written.
    pub fn disk(&self) -> DiskId {
        self.0.footer.disk
    }

    /// Returns the log index up to which a merge may have dropped tombstones. The table has every tombstone above this
    /// index. Only a table that begins at index 0 may lack any.
    pub fn tombstone_horizon(&self) -> u64 {
        self.0.footer.horizon
    }

    /// Returns the length of the table's file.
    pub fn file_bytes(&self) -> u64 {
        self.0.length
    }

    /// Returns the length that the file would have without compression. A merge may need that much space for these
    /// records.
    pub fn unpacked_bytes(&self) -> u64 {
        self.0.length.saturating_add(self.0.footer.saved_bytes)
    }

    /// Returns the format version of the table's file.
    pub fn format(&self) -> TableFormat {
        self.0.footer.format
    }

    /// Returns a lower bound on the keys of the [expiry queue](KeySpace::ExpiryQueue), which lists the map's keys by
    /// their expiry time, or `None` if no bound is known. The bound holds for the whole map, as of this table's last
    /// log index.
    pub fn expiry_floor(&self) -> Option<&Bytes> {
        self.0.footer.expiry_floor.as_ref()
    }

    /// Returns the bytes of all tables that are open or being written in this table's [`TableDir`](super::TableDir), or
    /// 0 if the table was opened without a directory.
    pub fn bytes_of_all_tables_in_dir(&self) -> u64 {
        self.0.disk_use.as_ref().map_or(0, DiskShare::total)
    }

    /// Returns the block cache that this table uses.
    pub fn cache(&self) -> &BlockCache {
        &self.0.cache
    }

    /// Returns the total length of all keys and values, plus [`RECORD_OVERHEAD_BYTES`] for each record.
    pub fn record_bytes(&self) -> u64 {
        TablePart::ALL.into_iter().map(|part| self.record_bytes_of(part)).sum()
    }

    /// Returns the [`record_bytes`](Self::record_bytes) of one part.
    pub fn record_bytes_of(&self, part: TablePart) -> u64 {
        self.part_footer(part).map_or(0, |part| part.bytes + part.records * RECORD_OVERHEAD_BYTES)
    }

    /// Returns the first and the last key of a part, or `None` if the part has no records.
    #[inline]
    pub fn key_range(&self, part: TablePart) -> Option<(&Bytes, &Bytes)> {
        self.part_footer(part).map(|part| (&part.first_key, &part.last_key))
    }

    /// Returns whether `self` and `other` are clones of the same open table.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns whether another clone of this table exists, which keeps the file open.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Looks up `key` in one part. Returns `None` if the part has no record of it.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn get(
        &self,
        part: TablePart,
        key: &[u8],
        access: DiskWaitPolicy,
    ) -> Result<Option<FoundRecord>, TableError> {
        let Some(footer) = self.part_footer(part) else { return Ok(None) };
        if *key < *footer.first_key || *key > *footer.last_key {
            return Ok(None);
        }

        // Descend to the index block of the lowest level, which may be the root itself.
        let mut below_root: Option<TableBlock> = None;
        for _ in 1..footer.levels {
            let parent = below_root.as_ref().unwrap_or(self.root(part));
            let child = self.child_handle(parent, key)?;
            below_root = Some(self.block(BlockKind::Index, child, access)?);
        }
        let index = below_root.as_ref().unwrap_or(self.root(part));

        // The Bloom filter saves reading a data block for most absent keys.
        let may_contain = index.bloom_filter_may_contain(block::bloom_hash(key));
        if !self.require_well_formed(index, may_contain)? {
            return Ok(None);
        }

        let data = self.block(BlockKind::Data, self.child_handle(index, key)?, access)?;
        self.find_in_data_block(data, key)
    }

    /// Returns the handle of the child of `index` that would hold `key`.
    #[inline]
    fn child_handle(&self, index: &TableBlock, key: &[u8]) -> Result<BlockHandle, TableError> {
        self.require_well_formed(index, index.child_for(key).and_then(|at| index.child(at)))
    }

    /// Searches the data block `data` for the record of `key`.
    #[inline]
    fn find_in_data_block(&self, data: TableBlock, key: &[u8]) -> Result<Option<FoundRecord>, TableError> {
        let at = self.require_well_formed(&data, data.partition_point(|other| other < key))?;
        if at == data.count {
            return Ok(None);
        }

        let (found, payload) = self.require_well_formed(&data, data.entry(at))?;
        if data.bytes[found] != *key {
            return Ok(None);
        }

        let (version, value) = self.require_well_formed(&data, data.record(payload))?;
        Ok(Some(FoundRecord { version, block: data.bytes, value }))
    }

    /// Returns the value of a record that [`get`](Self::get) has found in this table. A value inside a data block is
    /// copied, so that the result does not keep the block in memory.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn value(&self, found: &FoundRecord, access: DiskWaitPolicy) -> Result<Bytes, TableError> {
        match &found.value {
            BlockValue::Inline(range) => Ok(Bytes::copy_from_slice(&found.block[range.clone()])),
            BlockValue::OutOfLine(handle) => self.read_through_cache(BlockKind::Data, *handle, access),
        }
    }

    /// Records that newer tombstones hide all of this table's records in `range`, so that later scans can skip them.
    pub fn add_scan_skip_hint(&self, space: KeySpace, range: ScanSkipHint) {
        self.0.hints.add((self.name(), space), range);
    }

    /// Forgets the hints of all tables in the directory that depend on an entry after the log index `index`.
    pub fn forget_scan_skip_hints_after(&self, index: u64) {
        self.0.hints.forget_after(index);
    }

    /// Returns a range of removed records that contains `key`, if one is known whose removals all happened before log
    /// index `index`.
    pub fn scan_skip_hint_containing(&self, space: KeySpace, key: &[u8], index: u64) -> Option<ScanSkipHint> {
        self.0.hints.containing((self.name(), space), key, index)
    }

    /// Reads and checks all records, including their order, their versions and their number. Some blocks may come from
    /// the block cache instead of the file.
    ///
    /// # Errors
    /// The first damage found, or a failed read.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        self.verify_with_progress(drop)
    }

    /// Like [`verify`](Self::verify), but reports progress. For each record, `verified` is called with that record's
    /// contribution to [`record_bytes`](Self::record_bytes).
    ///
    /// # Errors
    /// The same as for [`verify`](Self::verify).
    pub fn verify_with_progress(&self, mut verified: impl FnMut(usize)) -> Result<(), SnapshotError> {
        for part in TablePart::ALL {
            self.verify_part(part, &mut verified)?;
        }

        // An open has checked both ends of an older table.
        if self.format() == TableFormat::Third {
            self.check_header_and_footer()?;
        }
        Ok(())
    }

    /// Reads all records of `part`, and checks them against each other, the table's name and the footer.
    fn verify_part(&self, part: TablePart, verified: &mut impl FnMut(usize)) -> Result<(), TableError> {
        // The table holds the changes after the log index `after`, up to `through`.
        let TableName { after, through } = self.name();
        let mut records = 0;
        let mut bytes = 0;
        let mut last_key: Vec<u8> = Vec::new();

        let mut cursor = TableCursor::new(self.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
        while cursor.key().is_some() {
            let record = cursor.record()?;
            let is_in_order = records == 0 || *record.key > *last_key;
            let is_in_log_range = after < record.version && record.version <= through;
            if !is_in_order || !is_in_log_range {
                let what = "a record is out of order, or of another range of the log";
                return Err(self.damaged(self.0.length, what));
            }

            let length = record.key.len() + record.value.len();
            records += 1;
            bytes += length as u64;
            verified(length + RECORD_OVERHEAD_BYTES as usize);
            record.key.clone_into(&mut last_key);
            cursor.step()?;
        }

        let Some(footer) = self.part_footer(part) else { return Ok(()) };
        if footer.records != records || footer.bytes != bytes || *footer.last_key != *last_key {
            return Err(self.damaged(self.0.length, "the footer describes other records"));
        }
        Ok(())
    }

    /// Returns the footer's description of `part`, or `None` if the part has no records.
    #[inline]
    pub(super) fn part_footer(&self, part: TablePart) -> Option<&PartFooter> {
        self.0.footer.parts[part as usize].as_ref()
    }

    /// Returns the number of levels of index blocks in `part`, or 0 if the part has no records.
    #[inline]
    pub(super) fn index_levels(&self, part: TablePart) -> usize {
        self.part_footer(part).map_or(0, |footer| footer.levels)
    }

    /// Returns the root index block of `part`.
    pub(super) fn root(&self, part: TablePart) -> &TableBlock {
        &self.0.roots[part as usize]
    }

    /// Returns the block that `handle` points to, through the block cache.
    fn block(
        &self,
        kind: BlockKind,
        handle: BlockHandle,
        access: DiskWaitPolicy,
    ) -> Result<TableBlock, TableError> {
        self.block_of(self.read_through_cache(kind, handle, access)?, handle)
    }

    /// Interprets `bytes`, the checked content that `handle` points to, as a block.
    pub(super) fn block_of(&self, bytes: Bytes, handle: BlockHandle) -> Result<TableBlock, TableError> {
        self.0.block_of(bytes, handle)
    }

    /// Returns the checked content that `handle` points to, from the block cache if possible. Content that had to be
    /// read is added to the cache.
    pub(super) fn read_through_cache(
        &self,
        kind: BlockKind,
        handle: BlockHandle,
        access: DiskWaitPolicy,
    ) -> Result<Bytes, TableError> {
        let key = (self.0.number, handle.offset);
        if let Some(bytes) = self.0.cache.get(kind, key) {
            return Ok(bytes);
        }

        let bytes = self.0.read_missed(kind, handle, access)?;
        self.0.cache.insert(kind, key, bytes.clone());
        Ok(bytes)
    }

    /// Reads and checks the content that `handle` points to, without using the block cache. Blocks on the disk.
    pub(super) fn read_bypassing_cache(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        self.0.read(handle)
    }

    /// Checks `stored`, the bytes that `handle` points to, and returns their uncompressed content. Returns `None` if
    /// they are damaged.
    pub(super) fn checked_content(&self, stored: &[u8], handle: BlockHandle) -> Option<Bytes> {
        let unpacked = self.0.check_and_unpack(stored, handle).ok()?;
        Some(unpacked.unwrap_or_else(|| Bytes::copy_from_slice(stored)))
    }

    /// Fills `buffer` from `offset` in the file, and returns whether the read succeeded. The caller must verify the
    /// checksums.
    pub(super) fn read_unchecked(&self, buffer: &mut [u8], offset: u64) -> bool {
        crate::fs::read_exact_at(&*self.0.file, buffer, offset).is_ok()
    }

    /// Returns the bytes of `range` without checking them.
    pub(super) fn read_with_zeros_for_lost_sectors(
        &self,
        range: std::ops::Range<u64>,
    ) -> Result<Vec<u8>, TableError> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        media::read_with_zeros_for_lost_sectors(&*self.0.file, &mut bytes, range.start)
            .map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, &self.0.path, error))?;
        Ok(bytes)
    }

    /// Asks the operating system to forget its copy of `range`, so that the next read reaches the disk.
    pub(super) fn evict_from_page_cache(&self, range: std::ops::Range<u64>) {
        self.0.file.evict_from_page_cache(range);
    }

    /// Checks the file's length, its magic, and each copy of its footer and its roots.
    pub(super) fn check_header_and_footer(&self) -> Result<(), TableError> {
        let OpenTableFile { file, path, length, .. } = &*self.0;
        let found = file.len().map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, path, error))?;
        if found != *length {
            return Err(self.damaged(found.min(*length), "the file's length has changed"));
        }

        TableFooter::check_magic(&**file, path)?;
        let last = TableFooter::read_end(&**file, path, found)?;
        if last.format < TableFormat::Third {
            return Ok(());
        }

        let (first, first_end) = TableFooter::read_first(&**file, path, found)?;
        for root in first.roots().chain(last.roots()) {
            self.0.read(root)?;
        }

        let gap_end = last.roots().next().map_or(last.offset, |root| root.offset);
        let gap_bytes =
            gap_end.checked_sub(first_end).filter(|bytes| *bytes <= block::BLOCK_LENGTH_MAX as u64);
        let Some(gap_bytes) = gap_bytes else {
            return Err(self.damaged(first_end, "the last footer is missing"));
        };
        let crc = crc32fast::hash(&vec![0; gap_bytes as usize]);
        self.0
            .read(BlockHandle { offset: first_end, length: gap_bytes as u32, crc, unpacked_length: 0 })
            .map(drop)
    }

    /// Unwraps a value that was decoded from `block`, or reports the block as malformed if decoding has failed.
    #[inline]
    pub(super) fn require_well_formed<T>(
        &self,
        block: &TableBlock,
        decoded: Option<T>,
    ) -> Result<T, TableError> {
        decoded.ok_or_else(|| self.damaged(block.offset, MALFORMED_BLOCK_TEXT))
    }

    /// Returns the error for damage at `offset` in this table's file.
    #[cold]
    pub(super) fn damaged(&self, offset: u64, what: &'static str) -> TableError {
        SnapshotError::damaged(&self.0.path, offset, what).into()
    }
}

impl OpenTableFile {
    /// Adopts `footer`, and reads the root of each part into memory, so that a lookup never has to fetch it.
    fn load(&mut self, footer: TableFooter) -> Result<(), TableError> {
        // Labels and a second footer show that a file is a table, even if its first sector is lost.
        if footer.format < TableFormat::Third {
            TableFooter::check_magic(&*self.file, &self.path)?;
        }

        self.footer = footer;
        for part in TablePart::ALL {
            let Some(PartFooter { root, .. }) = self.footer.parts[part as usize] else { continue };
            self.roots[part as usize] = self.block_of(self.read(root)?, root)?;
        }
        Ok(())
    }

    /// Reads content that is missing from the block cache, as far as `access` allows.
    fn read_missed(
        &self,
        kind: BlockKind,
        handle: BlockHandle,
        access: DiskWaitPolicy,
    ) -> Result<Bytes, TableError> {
        match access {
            DiskWaitPolicy::Blocking => self.read(handle),
            // `is_default` says whether this policy is configured to try the operating system's page cache too.
            DiskWaitPolicy::Cached if !self.cache.page_cache().is_default.load(Ordering::Relaxed) => {
                Err(TableError::NotCached)
            }
            DiskWaitPolicy::Cached | DiskWaitPolicy::PageCached => {
                self.read_from_page_cache(handle).ok_or(TableError::NotCached)
            }
            DiskWaitPolicy::Announcing => {
                self.read_from_page_cache(handle).ok_or_else(|| self.announce(kind, handle))
            }
        }
    }

    /// Returns the checked content if the operating system's page cache has it. Damage counts as a miss here, because
    /// the blocking read that follows will report it.
    fn read_from_page_cache(&self, handle: BlockHandle) -> Option<Bytes> {
        let bytes = self.cache.page_cache().attempt(handle.length, || {
            let mut bytes = BlockBuffer::new(handle.length as usize);
            self.file.read_if_cached(bytes.as_mut(), handle.offset).then_some(bytes)
        })?;
        sometimes!("a block was read from the page cache in place");

        let unpacked = self.check_and_unpack(bytes.as_ref(), handle).ok()?;
        Some(unpacked.unwrap_or_else(|| bytes.into()))
    }

    /// Asks the operating system to start reading a data block, and returns the error that tells the caller whether it
    /// did.
    ///
    /// An index block is not announced, because the repeated read would then fetch the data block below it without an
    /// announcement.
    fn announce(&self, kind: BlockKind, handle: BlockHandle) -> TableError {
        let may_announce = kind == BlockKind::Data && handle.length <= ANNOUNCED_BYTES_MAX;
        if may_announce && self.file.announce_read(handle.offset..handle.end()) {
            sometimes!("a block was announced");
            TableError::Announced
        } else {
            TableError::NotCached
        }
    }

    /// Reads the content that `handle` points to from the file, checks it, and decompresses it if necessary.
    fn read(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        let mut bytes = BlockBuffer::new(handle.length as usize);
        media::read_detecting_media_errors(&*self.file, bytes.as_mut(), handle.offset)
            .map_err(|failure| SnapshotError::read(&self.path, handle.offset, failure))?;

        let unpacked = self
            .check_and_unpack(bytes.as_ref(), handle)
            .map_err(|what| SnapshotError::damaged(&self.path, handle.offset, what))?;
        Ok(unpacked.unwrap_or_else(|| bytes.into()))
    }

    /// Checks `stored`, the bytes that `handle` points to. Returns their decompressed form, or `None` if they are not
    /// compressed and can be used as they are. An error describes the damage.
    fn check_and_unpack(&self, stored: &[u8], handle: BlockHandle) -> Result<Option<Bytes>, &'static str> {
        if crc32fast::hash(stored) != handle.crc {
            return Err("a block's checksum does not match");
        }
        if !handle.is_packed() {
            return Ok(None);
        }

        sometimes!("a packed block was read");
        let mut plain = BlockBuffer::new(handle.content_length());
        let packed = stored.get(self.footer.format.label_bytes()..).unwrap_or_default();
        if packing::unpack(packed, plain.as_mut()) {
            Ok(Some(plain.into()))
        } else {
            Err(MALFORMED_BLOCK_TEXT)
        }
    }

    /// Interprets `bytes`, the checked content that `handle` points to, as a block.
    fn block_of(&self, bytes: Bytes, handle: BlockHandle) -> Result<TableBlock, TableError> {
        let malformed = || SnapshotError::damaged(&self.path, handle.offset, MALFORMED_BLOCK_TEXT).into();
        TableBlock::new(bytes, handle.offset).ok_or_else(malformed)
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.name(), self.0.length)
    }
}
