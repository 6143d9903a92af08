//! An open table. Every byte that it returns has passed its checksum.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fmt, io};

use bytes::Bytes;

use super::block::{self, BlockBuilder, BlockHandle, BlockValue, TableBlock};
use super::cache::{BlockCache, BlockKind};
use super::cursor::{Direction, TableCursor};
use super::directory::DiskShare;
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

/// An immutable sorted file. Clones share it, and keep it readable after it is unlinked. Dropping the last one closes the file,
/// which is slow if that frees its space.
#[derive(Clone)]
pub struct Table(Arc<OpenTableFile>);

// Nothing in it changes, but for caches.
impl std::panic::UnwindSafe for Table {}
impl std::panic::RefUnwindSafe for Table {}

struct OpenTableFile {
    file: Arc<dyn File>,
    path: PathBuf,
    length: u64,
    footer: TableFooter,
    /// Indexed by [`TablePart`]. That of a part without records is empty.
    roots: [TableBlock; TablePart::ALL.len()],
    cache: BlockCache,
    number: u64,
    hints: ScanSkipHints,
    /// Declared after the file, so that its bytes count until they are free.
    disk_use: Option<DiskShare>,
}

/// Stands in for a file that was given up.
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

/// What a table has under a key.
#[derive(Clone, Debug)]
pub struct FoundRecord {
    /// The log index of the change.
    pub version: u64,
    block: Bytes,
    value: BlockValue,
}

impl FoundRecord {
    /// The length of the value, which is known without reading it.
    pub fn value_length(&self) -> usize {
        self.value.length()
    }
}

impl Table {
    /// Reads the footer and the roots of a file. `path` is for messages.
    ///
    /// # Errors
    /// Those bytes are damaged, of a later format, or cannot be read.
    pub fn open(file: impl File, path: &Path, cache: &BlockCache) -> Result<Self, SnapshotError> {
        Self::open_in_dir(file, path, cache, &ScanSkipHints::default(), None)
    }

    pub(super) fn open_in_dir(
        file: impl File,
        path: &Path,
        cache: &BlockCache,
        hints: &ScanSkipHints,
        mut disk_use: Option<DiskShare>,
    ) -> Result<Self, SnapshotError> {
        let length = file.len().map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, path, error))?;
        if let Some(disk_use) = disk_use.as_mut() {
            disk_use.grow_to(length);
        }
        let mut shared = OpenTableFile {
            footer: TableFooter::read(&file, path, length)?,
            file: Arc::new(file),
            path: path.into(),
            length,
            roots: Default::default(),
            cache: cache.clone(),
            number: cache.next_table_number(),
            hints: hints.clone(),
            disk_use,
        };
        for part in TablePart::ALL {
            if let Some(root) = shared.footer.parts[part as usize].as_ref().map(|part| part.root) {
                shared.roots[part as usize] = shared.block_of(shared.read(root)?, root)?;
            }
        }
        hints.load(std::mem::take(&mut shared.footer.hints));
        Ok(Self(Arc::new(shared)))
    }

    /// This table without its file, which can then be freed. Every read of a block fails as one of a damaged table.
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

    /// A table without a file that may have any key, so that every read of it fails.
    pub(super) fn placeholder(
        path: &Path,
        name: TableName,
        disk: DiskId,
        record_bytes: u64,
        cache: &BlockCache,
    ) -> Self {
        let mut builder = BlockBuilder::default();
        BlockHandle { length: 1, ..BlockHandle::default() }.put(builder.begin_entry(&[]));
        let mut root = Vec::new();
        builder.finish(0, &[], &mut root);
        let above_all_keys = Bytes::from(vec![u8::MAX; super::TABLE_KEY_BYTES_MAX + 2]);
        let any_key = PartFooter { records: 1, levels: 2, last_key: above_all_keys, ..PartFooter::default() };
        let root = TableBlock::new(root.into(), 1).unwrap_or_default();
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

    pub(super) fn open_file(&self) -> OpenFile {
        OpenFile { file: self.0.file.clone(), length: self.0.length }
    }

    /// Whether it stands in for a table whose file was given up.
    pub fn lacks_file(&self) -> bool {
        self.0.length == 0
    }

    /// The range of log indexes whose changes it holds.
    pub fn name(&self) -> TableName {
        self.0.footer.name
    }

    /// The directory that it was written for.
    pub fn disk(&self) -> DiskId {
        self.0.footer.disk
    }

    /// It has every tombstone above this index. Only a table that begins at index 0 may lack any.
    pub fn tombstone_horizon(&self) -> u64 {
        self.0.footer.horizon
    }

    /// The length of its file.
    pub fn file_bytes(&self) -> u64 {
        self.0.length
    }

    /// The length that its file would have without compression. A merge may need that much for its records.
    pub fn unpacked_bytes(&self) -> u64 {
        self.0.length.saturating_add(self.0.footer.saved_bytes)
    }

    /// The format of its file.
    pub fn format(&self) -> TableFormat {
        self.0.footer.format
    }

    /// At its last index, no key of the [expiry queue](KeySpace::ExpiryQueue) was below this, in any table. `None`: not known.
    pub fn expiry_floor(&self) -> Option<&Bytes> {
        self.0.footer.expiry_floor.as_ref()
    }

    /// The bytes of all tables that are open or being written in its [`TableDir`](super::TableDir); 0 without one.
    pub fn bytes_of_all_tables_in_dir(&self) -> u64 {
        self.0.disk_use.as_ref().map_or(0, DiskShare::total)
    }

    /// The cache that it shares with those tables.
    pub fn cache(&self) -> &BlockCache {
        &self.0.cache
    }

    /// The bytes of its keys and values, and [`RECORD_OVERHEAD_BYTES`] for each record.
    pub fn record_bytes(&self) -> u64 {
        TablePart::ALL.into_iter().map(|part| self.record_bytes_of(part)).sum()
    }

    /// One part's share of the [`record_bytes`](Self::record_bytes).
    pub fn record_bytes_of(&self, part: TablePart) -> u64 {
        self.part_footer(part).map_or(0, |part| part.bytes + part.records * RECORD_OVERHEAD_BYTES)
    }

    /// The first and the last key of a part; `None` if it has no records.
    #[inline]
    pub fn key_range(&self, part: TablePart) -> Option<(&Bytes, &Bytes)> {
        self.part_footer(part).map(|part| (&part.first_key, &part.last_key))
    }

    /// Whether both are clones of one table.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Whether there is another clone.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Looks a key up in one part.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn get(
        &self,
        part: TablePart,
        key: &[u8],
        access: DiskWaitPolicy,
    ) -> Result<Option<FoundRecord>, TableError> {
        let in_range = |part: &&PartFooter| *part.first_key <= *key && *key <= *part.last_key;
        let Some(footer) = self.part_footer(part).filter(in_range) else { return Ok(None) };
        let child = |index: &TableBlock| {
            self.require_well_formed(index, index.child_for(key).and_then(|at| index.child(at)))
        };
        let mut below = None;
        for _ in 1..footer.levels {
            below = Some(self.block(
                BlockKind::Index,
                child(below.as_ref().unwrap_or(self.root(part)))?,
                access,
            )?);
        }
        let index = below.as_ref().unwrap_or(self.root(part));
        if !self.require_well_formed(index, index.bloom_filter_may_contain(block::bloom_hash(key)))? {
            return Ok(None);
        }
        let data = self.block(BlockKind::Data, child(index)?, access)?;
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

    /// The value of a record that [`get`](Self::get) has found in this table. It keeps no block in memory.
    ///
    /// # Errors
    /// See [`TableError`].
    pub fn value(&self, found: &FoundRecord, access: DiskWaitPolicy) -> Result<Bytes, TableError> {
        match &found.value {
            BlockValue::Inline(range) => Ok(Bytes::copy_from_slice(&found.block[range.clone()])),
            BlockValue::OutOfLine(handle) => self.read_through_cache(BlockKind::Data, *handle, access),
        }
    }

    /// Notes that newer tombstones hide all of this table's records in a range.
    pub fn add_scan_skip_hint(&self, space: KeySpace, range: ScanSkipHint) {
        self.0.hints.add((self.name(), space), range);
    }

    /// A noted range that holds `key`, and whose removals were all before `index`.
    pub fn scan_skip_hint_containing(&self, space: KeySpace, key: &[u8], index: u64) -> Option<ScanSkipHint> {
        self.0.hints.containing((self.name(), space), key, index)
    }

    /// Reads every byte that is not in the cache, and checks the order, the versions and the number of the records.
    ///
    /// # Errors
    /// The first damage, or a failed read.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        self.verify_with_progress(drop)
    }

    /// As [`verify`](Self::verify). `verified` gets each record's share of the [`record_bytes`](Self::record_bytes).
    ///
    /// # Errors
    /// As [`verify`](Self::verify).
    pub fn verify_with_progress(&self, mut verified: impl FnMut(usize)) -> Result<(), SnapshotError> {
        let TableName { after, through } = self.name();
        let damaged = |what| self.damaged(self.0.length, what);
        for part in TablePart::ALL {
            let mut records = 0;
            let mut bytes = 0;
            let mut last = Vec::new();
            let mut cursor =
                TableCursor::new(self.clone(), part, Direction::Ascending, DiskWaitPolicy::Blocking);
            while cursor.key().is_some() {
                let record = cursor.record()?;
                if records > 0 && *record.key <= *last || record.version <= after || record.version > through
                {
                    return Err(damaged("a record is out of order, or of another range of the log").into());
                }
                records += 1;
                bytes += (record.key.len() + record.value.len()) as u64;
                verified(record.key.len() + record.value.len() + RECORD_OVERHEAD_BYTES as usize);
                record.key.clone_into(&mut last);
                cursor.step()?;
            }
            let is_described =
                |it: &PartFooter| (it.records, it.bytes, &*it.last_key) == (records, bytes, &last);
            if !self.part_footer(part).is_none_or(is_described) {
                return Err(damaged("the footer describes other records").into());
            }
        }
        Ok(())
    }

    #[inline]
    pub(super) fn part_footer(&self, part: TablePart) -> Option<&PartFooter> {
        self.0.footer.parts[part as usize].as_ref()
    }

    pub(super) fn root(&self, part: TablePart) -> &TableBlock {
        &self.0.roots[part as usize]
    }

    fn block(
        &self,
        kind: BlockKind,
        handle: BlockHandle,
        access: DiskWaitPolicy,
    ) -> Result<TableBlock, TableError> {
        self.block_of(self.read_through_cache(kind, handle, access)?, handle)
    }

    pub(super) fn block_of(&self, bytes: Bytes, handle: BlockHandle) -> Result<TableBlock, TableError> {
        self.0.block_of(bytes, handle)
    }

    /// The bytes of a handle, through the cache.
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

    /// The bytes of a handle, from the file.
    pub(super) fn read_bypassing_cache(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        self.0.read(handle)
    }

    /// The block or the value of a handle, from the bytes that it points to. `None`: they are damaged.
    pub(super) fn checked_content(&self, stored: &[u8], handle: BlockHandle) -> Option<Bytes> {
        self.0
            .check(stored, handle)
            .ok()
            .map(|unpacked| unpacked.unwrap_or_else(|| Bytes::copy_from_slice(stored)))
    }

    /// Fills `buffer` from `offset` on. `false`: the read has failed. The caller checks the bytes.
    pub(super) fn read_unchecked(&self, buffer: &mut [u8], offset: u64) -> bool {
        crate::fs::read_exact_at(&*self.0.file, buffer, offset).is_ok()
    }

    pub(super) fn evict_from_page_cache(&self, range: std::ops::Range<u64>) {
        self.0.file.evict_from_page_cache(range);
    }

    /// Reads again what the open has read outside of blocks.
    pub(super) fn check_header_and_footer(&self) -> Result<(), TableError> {
        let OpenTableFile { file, path, length, .. } = &*self.0;
        match file.len().map_err(|error| SnapshotError::io(READ_OPERATION_TEXT, path, error))? {
            found if found == *length => Ok(TableFooter::read(&**file, path, found).map(drop)?),
            found => Err(self.damaged(found.min(*length), "the file's length has changed")),
        }
    }

    /// What was decoded from `block`.
    #[inline]
    pub(super) fn require_well_formed<T>(
        &self,
        block: &TableBlock,
        decoded: Option<T>,
    ) -> Result<T, TableError> {
        decoded.ok_or_else(|| self.damaged(block.offset, MALFORMED_BLOCK_TEXT))
    }

    #[cold]
    pub(super) fn damaged(&self, offset: u64, what: &'static str) -> TableError {
        SnapshotError::damaged(&self.0.path, offset, what).into()
    }
}

const MALFORMED_BLOCK_TEXT: &str = "a block is malformed";

/// A longer value is not announced: the reads of one job would fetch far more than that job takes.
const ANNOUNCED_BYTES_MAX: u32 = 64 << 10;

impl OpenTableFile {
    /// The bytes of a handle that the block cache lacks.
    fn read_missed(
        &self,
        kind: BlockKind,
        handle: BlockHandle,
        access: DiskWaitPolicy,
    ) -> Result<Bytes, TableError> {
        match access {
            DiskWaitPolicy::Blocking => self.read(handle),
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

    /// Damage is a miss here. The read that blocks reports it.
    fn read_from_page_cache(&self, handle: BlockHandle) -> Option<Bytes> {
        let bytes = self.cache.page_cache().attempt(handle.length, || {
            let mut bytes = self.cache.buffer(handle.length as usize);
            self.file.read_if_cached(bytes.as_mut(), handle.offset).then_some(bytes)
        })?;
        sometimes!("a block was read from the page cache in place");
        Some(self.check(bytes.as_ref(), handle).ok()?.unwrap_or_else(|| bytes.into()))
    }

    /// An index block is not announced: the data block behind it would be read without notice.
    fn announce(&self, kind: BlockKind, handle: BlockHandle) -> TableError {
        let may_announce = kind == BlockKind::Data && handle.length <= ANNOUNCED_BYTES_MAX;
        if may_announce && self.file.announce_read(handle.offset..handle.end()) {
            sometimes!("a block was announced");
            TableError::Announced
        } else {
            TableError::NotCached
        }
    }

    fn read(&self, handle: BlockHandle) -> Result<Bytes, TableError> {
        let mut bytes = self.cache.buffer(handle.length as usize);
        media::read_detecting_media_errors(&*self.file, bytes.as_mut(), handle.offset)
            .map_err(|failure| SnapshotError::read(&self.path, handle.offset, failure))?;
        let damaged = |what| SnapshotError::damaged(&self.path, handle.offset, what);
        Ok(self.check(bytes.as_ref(), handle).map_err(damaged)?.unwrap_or_else(|| bytes.into()))
    }

    /// Checks the bytes that a handle points to. Returns their unpacked form, if they are packed.
    fn check(&self, stored: &[u8], handle: BlockHandle) -> Result<Option<Bytes>, &'static str> {
        if crc32fast::hash(stored) != handle.crc {
            return Err("a block's checksum does not match");
        }
        if !handle.is_packed() {
            return Ok(None);
        }
        sometimes!("a packed block was read");
        let mut plain = self.cache.buffer(handle.content_length());
        if packing::unpack(stored, plain.as_mut()) {
            Ok(Some(plain.into()))
        } else {
            Err(MALFORMED_BLOCK_TEXT)
        }
    }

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
