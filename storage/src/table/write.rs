//! Writes a table in one pass, from records that arrive in key order.
//!
//! A table consists of *parts*, such as its pairs and their tombstones, and each part is a tree that is built from the
//! bottom up. The writer holds only one unfinished block for each level of each part. Level 0 is the data block, and
//! the higher levels are index blocks.
//!
//! 1. [`TableWriter::add`] appends a record to its part's data block. A long value is written *out of line*, before the
//!    block, and the record gets its *handle*: the value's location and checksum.
//! 2. A full block is appended to the file, and its handle is entered in the block one level up. That block may become
//!    full in turn. An index block of level 1 also gets a Bloom filter of the keys below it.
//! 3. [`TableWriter::publish`] writes the unfinished blocks and the footer, syncs the temporary file, and gives it its
//!    name.
//!
//! In the second format, data blocks and out-of-line values are *packed* (compressed) if that saves enough. Data blocks
//! that are not packed are sized and padded to end at page boundaries where possible.

use std::path::PathBuf;

use bytes::Bytes;

use super::block::{self, BlockBuilder, BlockHandle, put_varint};
use super::directory::{DiskShare, TableDir};
use super::footer::{PartFooter, TABLE_MAGIC, TableFooter};
use super::name::TableName;
use super::packing::Packer;
use super::read::Table;
use super::{KeySpace, TABLE_KEY_BYTES_MAX, TableFormat, TablePart, TableRecord};
use crate::fs::{File, Fs, write_all_at};
use crate::snapshot::{CREATE_TEMP_OPERATION_TEXT, SnapshotError};

/// The maximum length of a value.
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

/// The maximum size of the hints about removed ranges of older tables in one footer. The hints are also limited to a
/// sixteenth of the table that stores them.
const STORED_HINT_BYTES_MAX: u64 = 256 << 10;

/// Writes one table. A writer that is dropped before it is published leaves nothing on the disk.
pub struct TableWriter<F: Fs> {
    dir: TableDir<F>,
    output: TableTempFile<F>,
    name: TableName,
    /// The log index up to which tombstones may be missing. See [`Table::tombstone_horizon`].
    horizon: u64,
    /// The state of each part, indexed by [`TablePart`].
    parts: [TablePartBuilder; TablePart::ALL.len()],
    expiry_floor: Option<Bytes>,
    /// Whether a record could not be added. The table is then incomplete, and must not be published.
    has_failed: bool,
}

/// The temporary file of a table that is being written, and its write buffer.
struct TableTempFile<F: Fs> {
    temp: F::Temp,
    /// The path that the file gets when it is published.
    path: PathBuf,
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
            format: TableFormat::First,
            block_bytes,
            plain: Vec::new(),
            saved_bytes: 0,
            buffer: TABLE_MAGIC.into(),
            written: 0,
            synced: 0,
            disk_use,
        };

        Ok(Self {
            dir,
            output,
            name,
            horizon,
            parts: Default::default(),
            expiry_floor: None,
            has_failed: false,
        })
    }

    /// Sets the file format, which is [`TableFormat::First`] by default. Call this before adding the first record.
    pub fn set_format(&mut self, format: TableFormat) {
        self.output.format = format;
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
            self.output.write(&[])?;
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

        let TableTempFile { temp, path, disk_use, format, .. } = self.output;
        let file = self.dir.persist(temp, &path, format)?;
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

        let mut footer = TableFooter::new(self.output.format, self.dir.disk, self.name, self.horizon);
        footer.parts = self.parts.each_mut().map(|part| part.finish(&mut self.output));
        footer.saved_bytes = self.output.saved_bytes;
        footer.expiry_floor = self.expiry_floor.take();

        // Store hints about removed ranges of older tables, so that they survive a restart.
        let hint_bytes = STORED_HINT_BYTES_MAX.min((self.output.offset() + footer.saved_bytes) / 16);
        footer.hints = self.dir.hints.to_store_in(self.name, hint_bytes as usize);

        footer.put(&mut self.output.buffer);
        self.output.write(&[])
    }

    /// Returns an error if an earlier call has failed.
    fn check_usable(&self) -> Result<(), SnapshotError> {
        if self.has_failed { Err(SnapshotError::Failed { path: self.output.path.clone() }) } else { Ok(()) }
    }
}

impl TablePartBuilder {
    /// Appends a record to the data block, after ending that block if the record does not fit.
    fn add<F: Fs>(
        &mut self,
        TableRecord { key, value, version, .. }: TableRecord<'_>,
        output: &mut TableTempFile<F>,
    ) -> Result<(), SnapshotError> {
        if self.levels.is_empty() {
            self.levels.resize_with(2, BlockBuilder::default);
            self.footer.first_key = Bytes::copy_from_slice(key);
        }

        // End the data block if the record does not fit. Packed blocks have unpredictable sizes, and are not aligned.
        let is_apart = value.len() > output.block_bytes / 2;
        let length = BlockBuilder::ENTRY_OVERHEAD + key.len() + if is_apart { 0 } else { value.len() };
        let data = &self.levels[0];
        let is_packing = self.block_packer.has_packed_last();
        let room = if is_packing { output.block_bytes } else { output.length_to_boundary() };
        if data.count() > 0 && data.length() + length > room {
            let shared = key.iter().zip(&self.last_key).take_while(|(one, other)| one == other).count();
            if data.length() >= BLOCK_TO_KEY_SIZE_RATIO * shared {
                // A block that ends at a page boundary costs only one page to read, and lets the next block begin at
                // one.
                let gap = room.saturating_sub(data.length());
                self.end_block(0, if gap <= output.block_bytes / 8 && !is_packing { gap } else { 0 }, output);
                // The next block's key in the index is the shortest prefix of `key` that is above the previous key.
                key[..=shared].clone_into(&mut self.levels[0].separator);
            }
        }

        let apart = is_apart.then(|| output.append_value(value, &mut self.value_packer)).transpose()?;
        let payload = self.levels[0].begin_entry(key);
        put_varint(payload, version);
        payload.push(is_apart.into());
        match apart {
            Some(handle) => handle.put(payload),
            None => payload.extend_from_slice(value),
        }

        self.hashes.push(block::bloom_hash(key));
        self.footer.records += 1;
        self.footer.bytes += (key.len() + value.len()) as u64;
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    /// Writes the block of `level` with `padding` extra bytes, and enters it in its parent. Ends the parent too if that
    /// makes it full.
    fn end_block<F: Fs>(&mut self, level: usize, padding: usize, output: &mut TableTempFile<F>) {
        let handle = self.write_block(level, padding, output);

        // A parent takes over the separator of its first child, as its own key in the level above.
        if self.levels.len() == level + 1 {
            self.levels.push(BlockBuilder::default());
        }
        let [.., child, parent] = &mut self.levels[..level + 2] else { return };
        if parent.count() == 0 {
            parent.separator.clone_from(&child.separator);
        }
        handle.put(parent.begin_entry(&child.separator));

        // A full parent needs at least two children, or the tree would never narrow to a root.
        let (length, enough) = match level {
            0 => (parent.length() + block::bloom_filter_bytes(self.hashes.len()), output.block_bytes),
            _ => (parent.length(), UPPER_INDEX_BLOCK_FACTOR * output.block_bytes),
        };
        if parent.count() >= 2 && length >= enough.max(BLOCK_TO_KEY_SIZE_RATIO * child.separator.len()) {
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
        let hashes = if level == 1 { std::mem::take(&mut self.hashes) } else { Vec::new() };
        let extra = padding + block::bloom_filter_bytes(hashes.len());
        if level > 0 || output.format == TableFormat::First {
            return output.append(|out| self.levels[level].finish(extra, &hashes, out));
        }

        // A data block of the second format is assembled separately, so that it can be packed.
        let mut plain = std::mem::take(&mut output.plain);
        plain.clear();
        self.levels[0].finish(extra, &hashes, &mut plain);
        let packed = output.append_packed(&plain, &mut self.block_packer);
        let handle = packed.unwrap_or_else(|| output.append(|out| out.extend_from_slice(&plain)));
        output.plain = plain;
        handle
    }

    /// Writes the unfinished blocks from the bottom up, and returns the part's description for the footer. Returns
    /// `None` if the part has no records.
    fn finish<F: Fs>(&mut self, output: &mut TableTempFile<F>) -> Option<PartFooter> {
        // Ending a block may add a level, so the number of levels is read anew each time.
        let mut level = 0;
        while level < self.levels.len().checked_sub(1)? {
            if self.levels[level].count() > 0 {
                self.end_block(level, 0, output);
            }
            level += 1;
        }

        let (root, last_key) = (self.write_block(level, 0, output), Bytes::copy_from_slice(&self.last_key));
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
    fn length_to_boundary(&self) -> usize {
        let room = self.block_bytes - (self.offset() % self.block_bytes as u64) as usize;
        if room < self.block_bytes / 4 { room + self.block_bytes } else { room }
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
        let mut is_packed = false;
        let may_pack = self.format > TableFormat::First;
        let handle = self.append(|out| is_packed = may_pack && packer.pack(plain, out));
        is_packed.then(|| {
            self.saved_bytes += plain.len() as u64 - u64::from(handle.length);
            BlockHandle { unpacked_length: plain.len() as u32, ..handle }
        })
    }

    /// Appends an out-of-line value, packed if that is worthwhile, and returns its handle.
    fn append_value(&mut self, value: &[u8], packer: &mut Packer) -> Result<BlockHandle, SnapshotError> {
        if let Some(handle) = self.append_packed(value, packer) {
            return Ok(handle);
        }
        if value.len() < WRITE_BUFFER_BYTES / 4 {
            return Ok(self.append(|out| out.extend_from_slice(value)));
        }

        // Write a long value directly, instead of copying it into the buffer.
        let handle = BlockHandle {
            offset: self.offset(),
            length: value.len() as u32,
            crc: crc32fast::hash(value),
            unpacked_length: 0,
        };
        self.write(value).map(|()| handle)
    }

    /// Writes the buffer to the file, followed by `more`. Syncs the file if enough unsynced bytes have accumulated.
    fn write(&mut self, more: &[u8]) -> Result<(), SnapshotError> {
        write_all_at(&self.temp, &self.buffer, self.written)
            .and_then(|()| write_all_at(&self.temp, more, self.offset()))
            .map_err(|error| SnapshotError::io("write", &self.path, error))?;

        self.written = self.offset() + more.len() as u64;
        self.buffer.clear();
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
