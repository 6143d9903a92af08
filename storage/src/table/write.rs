//! Writes a table in one pass, from records that arrive in key order.
//!
//! A table is an immutable sorted file. It consists of *parts*, such as its pairs and their tombstones, and each part
//! is a tree that is built from the bottom up. Level 0 has the data blocks, which hold the records. The higher levels
//! have index blocks. An index entry consists of a child's *handle* (its location and checksum) and its *separator*, a
//! key that divides the child from the previous one.
//!
//! The writer holds only one unfinished block for each level of each part:
//!
//! 1. [`TableWriter::add`] appends a record to its part's data block. A long value is written *out of line*, before the
//!    block, and the record gets the value's handle.
//! 2. A full block is appended to the file, and its handle is entered in the block one level up. That block may become
//!    full in turn. An index block of level 1 also gets a Bloom filter of the keys below it.
//! 3. [`TableWriter::publish`] writes the unfinished blocks and the footer, syncs the temporary file, and gives it its
//!    name.
//!
//! For example, the keys `apple` and `apricot` fill one data block, and `avocado` begins the next. The first block is
//! written, and is entered in the index block under the empty separator. The second gets the separator `av`, the
//! shortest prefix of `avocado` above `apricot`. Publishing writes the second block, the index block as the root, and
//! the footer.
//!
//! From [`TableFormat::Second`] on, data blocks and out-of-line values are *packed* (compressed) if that saves enough. Data
//! blocks that are not packed are sized and padded to end at page boundaries where possible.

use std::path::PathBuf;

use bytes::Bytes;

use super::block::{self, BlockBuilder, BlockHandle, INLINE_VALUE_TAG, OUT_OF_LINE_VALUE_TAG, put_varint};
use super::capacity::DiskShare;
use super::directory::TableDir;
use super::footer::{PartFooter, TABLE_MAGIC, TableFooter};
use super::label::BlockLabel;
use super::name::TableName;
use super::packing::Packer;
use super::read::Table;
use super::{KeySpace, TABLE_KEY_BYTES_MAX, TableFormat, TablePart, TableRecord};
use crate::fs::{File, Fs, write_all_at};
use crate::snapshot::{CREATE_TEMP_OPERATION_TEXT, SnapshotError};

/// The maximum length of a value, in bytes.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// A block is at least this many times as long as its key in the parent block, so that long keys do not make the index
/// large.
const BLOCK_TO_KEY_SIZE_RATIO: usize = 8;

/// Index blocks above the lowest level are this many times as long as other blocks.
const UPPER_INDEX_BLOCK_FACTOR: usize = 4;

/// The number of buffered bytes at which they are written to the file.
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The number of bytes after which the file is synced, so that the log's next sync does not have to wait for a whole
/// table.
const BYTES_BETWEEN_SYNCS: u64 = 4 << 20;

/// The maximum size in bytes of the hints in one footer. A *hint* names a range of an older table whose records have
/// all been removed, so that scans can skip it.
const STORED_HINT_BYTES_MAX: u64 = 256 << 10;

/// The hints in a footer also take at most one part in this many of their table's uncompressed size.
const TABLE_TO_HINT_SIZE_RATIO: u64 = 16;

/// A data block is padded to a page boundary only if that takes at most one part in this many of the block size.
const PADDING_DIVISOR: usize = 8;

/// The length from which an uncompressed value is written directly, instead of being copied into the write buffer.
const UNBUFFERED_VALUE_BYTES_MIN: usize = WRITE_BUFFER_BYTES / 4;

/// The level of data blocks in a part's tree.
const DATA_LEVEL: usize = 0;
/// The level of the index blocks directly above the data blocks. Only these have Bloom filters.
const LOWEST_INDEX_LEVEL: usize = 1;

/// Writes one table. A writer that is dropped before it is published leaves nothing on the disk.
pub struct TableWriter<F: Fs> {
    dir: TableDir<F>,
    output: TableTempFile<F>,
    /// The log index up to which tombstones may be missing. See [`Table::tombstone_horizon`].
    horizon: u64,
    /// The state of each part, indexed by [`TablePart`].
    parts: [TablePartBuilder; TablePart::ALL.len()],
    /// A lower bound on the keys of the map's expiry queue, which is passed on to the footer.
    expiry_floor: Option<Bytes>,
    /// Whether a record could not be added. The table is then incomplete, and must not be published.
    has_failed: bool,
}

/// The temporary file of a table that is being written, and its write buffer.
struct TableTempFile<F: Fs> {
    temp: F::Temp,
    /// The path that the file gets when it is published.
    path: PathBuf,
    /// The range of log indexes whose changes the table holds.
    name: TableName,
    format: TableFormat,
    /// The target size of a block.
    block_bytes: usize,
    /// Scratch space for a data block before it is packed.
    plain: Vec<u8>,
    /// The number of bytes that packing has saved so far.
    saved_bytes: u64,
    /// The bytes that follow offset `written`, and have not been written to the file yet.
    buffer: Vec<u8>,
    /// The number of bytes written to the file.
    written: u64,
    /// The number of bytes that have been synced.
    synced: u64,
    /// Counts the written bytes towards the directory's disk usage.
    disk_use: DiskShare,
}

/// Builds the tree of blocks for one part of a table.
#[derive(Default)]
struct TablePartBuilder {
    /// The label of the latest data block, or of an empty one at offset 0. `None` until the first record.
    last_label: Option<BlockLabel>,
    /// The unfinished block of each level: the data block first, then the index blocks. Empty until the first record.
    levels: Vec<BlockBuilder>,
    /// The hashes for the next Bloom filter: of the keys below the unfinished index block of level 1, and of the keys
    /// in the unfinished data block.
    hashes: Vec<u32>,
    /// Packs data blocks. Blocks and values may compress differently, so each kind has its own backoff.
    block_packer: Packer,
    /// Packs out-of-line values.
    value_packer: Packer,
    /// The part's description for the footer, completed by [`finish`](Self::finish).
    footer: PartFooter,
    /// The key of the latest record.
    last_key: Vec<u8>,
}

impl<F: Fs> TableWriter<F> {
    /// Starts the table `name` in a new temporary file in `dir`.
    pub(super) fn create(dir: TableDir<F>, name: TableName, horizon: u64) -> Result<Self, SnapshotError> {
        let path = dir.path_of(name);
        let temp = dir
            .fs
            .temp(&dir.path)
            .map_err(|error| SnapshotError::io(CREATE_TEMP_OPERATION_TEXT, &path, error))?;

        let block_bytes = dir.block_bytes;
        let disk_use = dir.new_disk_usage_tracker();
        let output = TableTempFile {
            temp,
            path,
            name,
            format: TableFormat::default(),
            block_bytes,
            plain: Vec::new(),
            saved_bytes: 0,
            buffer: table_start(TableFormat::default()),
            written: 0,
            synced: 0,
            disk_use,
        };

        Ok(Self { dir, output, horizon, parts: Default::default(), expiry_floor: None, has_failed: false })
    }

    /// Sets the file format, which is [`TableFormat::Third`] by default. Call this before adding the first record.
    pub fn set_format(&mut self, format: TableFormat) {
        self.output.format = format;
        self.output.buffer = table_start(format);
    }

    /// Sets the table's [`Table::expiry_floor`]. The first format does not store it.
    pub fn set_expiry_floor(&mut self, floor: Option<Bytes>) {
        self.expiry_floor = floor;
    }

    /// Adds a record, whose key must be above all earlier keys of its part.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] or [`SnapshotError::Io`] if a write fails. [`SnapshotError::Unsupported`] if the
    /// record is out of order, too long, or of a part that the format lacks. After any error, every call returns
    /// [`SnapshotError::Failed`].
    pub fn add(&mut self, record: TableRecord<'_>) -> Result<(), SnapshotError> {
        self.check_usable()?;

        // The flag is cleared at the end, so any early return leaves the writer failed.
        self.has_failed = true;
        let part = &mut self.parts[record.part as usize];
        let is_in_order = part.footer.records == 0 || *record.key > *part.last_key;
        let has_part = self.output.format > TableFormat::First || record.part.space() == KeySpace::Pairs;
        let fits = record.key.len() <= TABLE_KEY_BYTES_MAX && record.value.len() <= VALUE_BYTES_MAX;
        if !(is_in_order && has_part && fits) {
            let what = "a record that is out of order, too long or of a later format";
            return Err(SnapshotError::Unsupported { path: self.output.path.clone(), what });
        }

        part.add(record, &mut self.output)?;
        if self.output.buffer.len() >= WRITE_BUFFER_BYTES {
            self.output.flush()?;
        }

        self.has_failed = false;
        Ok(())
    }

    /// Finishes the table, makes it durable under its name, and opens it. Any existing table of the same name is
    /// replaced.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] leaves nothing behind. After [`SnapshotError::Io`] the file may or may not exist.
    pub fn publish(mut self) -> Result<Table, SnapshotError> {
        self.write_footer()?;
        self.output.sync()?;

        let TableTempFile { temp, path, disk_use, .. } = self.output;
        let file = self.dir.persist(temp, &path)?;
        let table = Table::open_in_dir(file, &path, &self.dir.cache, &self.dir.hints, Some(disk_use))?;
        self.dir.hold(&table);
        Ok(table)
    }

    /// Finishes the table and opens it, without giving its file a name. The file disappears when the table is dropped.
    pub(super) fn finish_unnamed(mut self) -> Result<Table, SnapshotError> {
        self.write_footer()?;
        let TableTempFile { temp, path, disk_use, .. } = self.output;
        Table::open_in_dir(temp, &path, &self.dir.cache, &Default::default(), Some(disk_use))
    }

    /// Writes the unfinished blocks of all parts, followed by the footer.
    fn write_footer(&mut self) -> Result<(), SnapshotError> {
        self.check_usable()?;

        let mut footer = TableFooter::new(self.output.format, self.dir.disk, self.output.name, self.horizon);
        footer.parts = self.parts.each_mut().map(|part| part.finish(&mut self.output));
        footer.saved_bytes = self.output.saved_bytes;
        footer.expiry_floor = self.expiry_floor.take();

        // Store hints about removed ranges of older tables, so that they survive a restart.
        let unpacked_bytes = self.output.offset() + footer.saved_bytes;
        let hint_bytes = STORED_HINT_BYTES_MAX.min(unpacked_bytes / TABLE_TO_HINT_SIZE_RATIO);
        footer.hints = self.dir.hints.to_store_in(footer.name, hint_bytes as usize);

        footer.put(&mut self.output.buffer);
        if footer.format == TableFormat::Third {
            self.output.repeat_roots_and_footer(footer)?;
        }
        self.output.flush()
    }

    /// Returns an error if an earlier call has failed.
    fn check_usable(&self) -> Result<(), SnapshotError> {
        if self.has_failed { Err(SnapshotError::Failed { path: self.output.path.clone() }) } else { Ok(()) }
    }
}

/// Returns the first bytes of a table: the magic, and in the third format space for the end of the first footer.
fn table_start(format: TableFormat) -> Vec<u8> {
    let first_footer_end = if format == TableFormat::Third { &[0; size_of::<u64>()][..] } else { &[] };
    [&TABLE_MAGIC, first_footer_end].concat()
}

impl TablePartBuilder {
    /// Appends a record to the data block, after ending that block if the record does not fit.
    fn add<F: Fs>(
        &mut self,
        record: TableRecord<'_>,
        output: &mut TableTempFile<F>,
    ) -> Result<(), SnapshotError> {
        let TableRecord { part, key, value, version } = record;

        // Even the smallest part has a data block and an index block.
        if self.levels.is_empty() {
            self.levels.resize_with(LOWEST_INDEX_LEVEL + 1, BlockBuilder::default);
            self.levels[DATA_LEVEL].label_bytes = output.format.label_bytes();
            self.last_label = Some(BlockLabel { part, previous_end: 0, handle: BlockHandle::default() });
            self.footer.first_key = Bytes::copy_from_slice(key);
        }

        // A value of more than half a block is stored out of line.
        let is_out_of_line = value.len() > output.block_bytes / 2;
        let inline_bytes = if is_out_of_line { 0 } else { value.len() };
        self.end_data_block_if_full(key, BlockBuilder::ENTRY_OVERHEAD + key.len() + inline_bytes, output);

        let handle =
            if is_out_of_line { Some(output.append_value(value, &mut self.value_packer)?) } else { None };
        let payload = self.levels[DATA_LEVEL].begin_entry(key);
        put_varint(payload, version);
        if let Some(handle) = handle {
            payload.push(OUT_OF_LINE_VALUE_TAG);
            handle.put(payload);
        } else {
            payload.push(INLINE_VALUE_TAG);
            payload.extend_from_slice(value);
        }

        self.hashes.push(block::bloom_hash(key));
        self.footer.records += 1;
        self.footer.bytes += (key.len() + value.len()) as u64;
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    /// Ends the data block if the next entry, which has `key` and needs `entry_bytes`, would make it too long.
    #[inline]
    fn end_data_block_if_full<F: Fs>(
        &mut self,
        key: &[u8],
        entry_bytes: usize,
        output: &mut TableTempFile<F>,
    ) {
        // A block that ends at a page boundary costs only one page to read, and lets the next block begin at one.
        // Packed blocks have unpredictable sizes, and are not aligned.
        let is_packing = self.block_packer.has_packed_last();
        let target_length = if is_packing { output.block_bytes } else { output.length_to_boundary() };
        let data = &self.levels[DATA_LEVEL];
        if data.count() == 0 || data.length() + entry_bytes <= target_length {
            return;
        }

        // The next block's key in the index is the shortest prefix of `key` that is above the previous key. If that
        // prefix would be long, this block grows beyond its target instead.
        let common_prefix = key.iter().zip(&self.last_key).take_while(|(one, other)| one == other).count();
        if data.length() < BLOCK_TO_KEY_SIZE_RATIO * common_prefix {
            return;
        }

        let gap = target_length.saturating_sub(data.length());
        let should_pad = !is_packing && gap <= output.block_bytes / PADDING_DIVISOR;
        self.end_block(DATA_LEVEL, if should_pad { gap } else { 0 }, output);
        key[..=common_prefix].clone_into(&mut self.levels[DATA_LEVEL].separator);
    }

    /// Writes the block of `level` with `padding` extra bytes, and enters it in its parent. Ends the parent too if that
    /// makes it full.
    fn end_block<F: Fs>(&mut self, level: usize, padding: usize, output: &mut TableTempFile<F>) {
        let handle = self.write_block(level, padding, output);

        // The topmost block has no parent yet, so the tree grows by a level.
        if self.levels.len() == level + 1 {
            self.levels.push(BlockBuilder::default());
        }

        // Enter the block in its parent. A parent takes over the separator of its first child, as its own key in the
        // level above.
        let [.., child, parent] = &mut self.levels[..level + 2] else { return };
        if parent.count() == 0 {
            parent.separator.clone_from(&child.separator);
        }
        handle.put(parent.begin_entry(&child.separator));

        // An index block of the lowest level must also leave space for its Bloom filter.
        let (length, target_length) = if level == DATA_LEVEL {
            (parent.length() + block::bloom_filter_bytes(self.hashes.len()), output.block_bytes)
        } else {
            (parent.length(), UPPER_INDEX_BLOCK_FACTOR * output.block_bytes)
        };
        let is_full = length >= target_length.max(BLOCK_TO_KEY_SIZE_RATIO * child.separator.len());

        // A parent needs at least two children, or the tree would never narrow to a root.
        if is_full && parent.count() >= 2 {
            self.end_block(level + 1, 0, output);
        }
    }

    /// Appends the block of `level` to the output, with `padding` extra bytes, and returns its handle.
    fn write_block<F: Fs>(
        &mut self,
        level: usize,
        padding: usize,
        output: &mut TableTempFile<F>,
    ) -> BlockHandle {
        // Only the lowest index level has a Bloom filter.
        let hashes = if level == LOWEST_INDEX_LEVEL { std::mem::take(&mut self.hashes) } else { Vec::new() };
        let extra = padding + block::bloom_filter_bytes(hashes.len());
        if level > DATA_LEVEL || output.format == TableFormat::First {
            return output.append(|out| self.levels[level].finish(extra, &hashes, out));
        }

        // A data block of a later format is assembled separately, so that it can be packed.
        let mut plain = std::mem::take(&mut output.plain);
        plain.clear();
        self.levels[DATA_LEVEL].finish(extra, &hashes, &mut plain);
        let packed = output.append_packed(&plain, &mut self.block_packer);
        let mut handle = packed.unwrap_or_else(|| output.append(|out| out.extend_from_slice(&plain)));
        output.plain = plain;

        if let Some(label) = self.last_label.as_mut().filter(|_| output.format == TableFormat::Third) {
            *label = BlockLabel { previous_end: label.handle.end() as u32, handle, ..*label };
            let stored = &mut output.buffer[(handle.offset - output.written) as usize..];
            label.put_into(stored, output.name);
            handle.crc = crc32fast::hash(stored);
        }
        handle
    }

    /// Writes the unfinished blocks from the bottom up, and returns the part's description for the footer. Returns
    /// `None` if the part has no records.
    fn finish<F: Fs>(&mut self, output: &mut TableTempFile<F>) -> Option<PartFooter> {
        if self.levels.is_empty() {
            return None;
        }

        // End every block below the top. That may add a level, so the number of levels is read anew each time.
        let mut level = DATA_LEVEL;
        while level + 1 < self.levels.len() {
            if self.levels[level].count() > 0 {
                self.end_block(level, 0, output);
            }
            level += 1;
        }

        let root = self.write_block(level, 0, output);
        let last_key = Bytes::copy_from_slice(&self.last_key);
        Some(PartFooter { levels: level, root, last_key, ..self.footer.clone() })
    }
}

impl<F: Fs> TableTempFile<F> {
    /// Returns the file offset of the next byte to be appended.
    fn offset(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Returns the length at which a block that begins now would end at a multiple of the block size. If that block
    /// would be very short, it extends to the following multiple.
    ///
    /// With blocks of 4096 bytes, the result is 3096 at offset 1000, but 96 + 4096 at offset 4000.
    fn length_to_boundary(&self) -> usize {
        let length = self.block_bytes - (self.offset() % self.block_bytes as u64) as usize;
        let is_very_short = length < self.block_bytes / 4;
        if is_very_short { length + self.block_bytes } else { length }
    }

    /// Lets `put` append bytes to the buffer, and returns the handle of those bytes.
    fn append(&mut self, put: impl FnOnce(&mut Vec<u8>)) -> BlockHandle {
        let offset = self.offset();
        let start = self.buffer.len();
        put(&mut self.buffer);

        let bytes = &self.buffer[start..];
        BlockHandle { offset, length: bytes.len() as u32, crc: crc32fast::hash(bytes), unpacked_length: 0 }
    }

    /// Appends the packed form of `plain`, and returns its handle. Returns `None` and appends nothing if `plain` should
    /// be stored as it is.
    fn append_packed(&mut self, plain: &[u8], packer: &mut Packer) -> Option<BlockHandle> {
        if self.format == TableFormat::First {
            return None;
        }

        let mut is_packed = false;
        let label_bytes = self.format.label_bytes();
        let handle = self.append(|out| is_packed = packer.pack(plain, label_bytes, out));
        if !is_packed {
            return None;
        }

        self.saved_bytes += plain.len() as u64 - u64::from(handle.length);
        Some(BlockHandle { unpacked_length: plain.len() as u32, ..handle })
    }

    /// Appends an out-of-line value, packed if that is worthwhile, and returns its handle.
    fn append_value(&mut self, value: &[u8], packer: &mut Packer) -> Result<BlockHandle, SnapshotError> {
        if let Some(handle) = self.append_packed(value, packer) {
            return Ok(handle);
        }
        if value.len() < UNBUFFERED_VALUE_BYTES_MIN {
            return Ok(self.append(|out| out.extend_from_slice(value)));
        }

        // Write a long value directly, instead of copying it into the buffer.
        let handle = BlockHandle {
            offset: self.offset(),
            length: value.len() as u32,
            crc: crc32fast::hash(value),
            unpacked_length: 0,
        };
        self.flush_and_write(value)?;
        Ok(handle)
    }

    /// Notes at the file's start where `footer` ends, and appends a gap and copies of the roots and of `footer`. The
    /// buffer must still hold the roots, and end with `footer`.
    fn repeat_roots_and_footer(&mut self, mut footer: TableFooter) -> Result<(), SnapshotError> {
        let end = self.offset().to_le_bytes();
        if self.written == 0 {
            self.buffer[TABLE_MAGIC.len()..][..end.len()].copy_from_slice(&end);
        } else {
            write_all_at(&self.temp, &end, TABLE_MAGIC.len() as u64)
                .map_err(|error| SnapshotError::io("write", &self.path, error))?;
        }

        // The gap keeps one lost page of the disk from taking both copies.
        self.buffer.resize(self.buffer.len() + self.block_bytes, 0);
        for PartFooter { root, .. } in footer.parts.iter_mut().flatten() {
            let start = (root.offset - self.written) as usize;
            *root = self.append(|out| out.extend_from_within(start..start + root.length as usize));
        }
        footer.put(&mut self.buffer);
        Ok(())
    }

    /// Writes the buffer to the file.
    fn flush(&mut self) -> Result<(), SnapshotError> {
        self.flush_and_write(&[])
    }

    /// Writes the buffer to the file, followed by `more`. Syncs the file if enough unsynced bytes have accumulated.
    fn flush_and_write(&mut self, more: &[u8]) -> Result<(), SnapshotError> {
        write_all_at(&self.temp, &self.buffer, self.written)
            .and_then(|()| write_all_at(&self.temp, more, self.offset()))
            .map_err(|error| SnapshotError::io("write", &self.path, error))?;

        self.written = self.offset() + more.len() as u64;
        self.buffer.clear();
        // A very long block may have enlarged the buffer. Do not keep that memory.
        self.buffer.shrink_to(2 * WRITE_BUFFER_BYTES);
        self.disk_use.grow_to(self.written);

        if self.written - self.synced >= BYTES_BETWEEN_SYNCS { self.sync() } else { Ok(()) }
    }

    /// Syncs the file, unless all written bytes are synced already.
    fn sync(&mut self) -> Result<(), SnapshotError> {
        if self.synced < self.written {
            self.temp.sync_data().map_err(|error| SnapshotError::io("sync", &self.path, error))?;
        }
        self.synced = self.written;
        Ok(())
    }
}
