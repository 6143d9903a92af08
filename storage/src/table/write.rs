//! Writes a table in one pass, holding one block of each level in memory.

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

const VALUE_BYTES_MAX: usize = 1 << 20;
/// A block is at least this many times as long as its key in the index, so that long keys do not make the index large.
const BLOCK_TO_KEY_SIZE_RATIO: usize = 8;
/// Index blocks above the lowest level are this many times as long as other blocks.
const UPPER_INDEX_BLOCK_FACTOR: usize = 4;
/// Bytes that are written at once.
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// Bytes between two syncs, so that the log's next sync does not wait for a whole table.
const BYTES_BETWEEN_SYNCS: u64 = 4 << 20;
/// The hints of older tables take at most this many bytes, and a sixteenth of the table that stores them.
const STORED_HINT_BYTES_MAX: u64 = 256 << 10;

/// Writes one table. Dropped unpublished, it leaves nothing behind.
pub struct TableWriter<F: Fs> {
    dir: TableDir<F>,
    output: TableTempFile<F>,
    name: TableName,
    horizon: u64,
    /// Indexed by [`TablePart`].
    parts: [TablePartBuilder; TablePart::ALL.len()],
    expiry_floor: Option<Bytes>,
    has_failed: bool,
}

struct TableTempFile<F: Fs> {
    temp: F::Temp,
    /// The final path.
    path: PathBuf,
    format: TableFormat,
    block_bytes: usize,
    /// A data block before it is packed.
    plain: Vec<u8>,
    saved_bytes: u64,
    /// The bytes after `written`.
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
    disk_use: DiskShare,
}

#[derive(Default)]
struct TablePartBuilder {
    /// The block that is being filled on each level: the data block first, then the index blocks.
    levels: Vec<BlockBuilder>,
    /// Of the keys below the lowest index block, and of those in the data block.
    hashes: Vec<u32>,
    block_packer: Packer,
    value_packer: Packer,
    footer: PartFooter,
    last_key: Vec<u8>,
}

impl<F: Fs> TableWriter<F> {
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

    /// Chooses the format, before the first record. Otherwise it is the first.
    pub fn set_format(&mut self, format: TableFormat) {
        self.output.format = format;
    }

    /// See [`Table::expiry_floor`]. The first format has none.
    pub fn set_expiry_floor(&mut self, floor: Option<Bytes>) {
        self.expiry_floor = floor;
    }

    /// Adds a record whose key is above all others of its part.
    ///
    /// # Errors
    /// [`SnapshotError::NoSpace`] or [`SnapshotError::Io`]; [`SnapshotError::Unsupported`] for a record that is out of order or
    /// too long. Every later call returns [`SnapshotError::Failed`].
    pub fn add(&mut self, record: TableRecord<'_>) -> Result<(), SnapshotError> {
        self.check_usable()?;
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

    /// Writes the footer, syncs the file, renames it and syncs the directory. It replaces a table of the same name.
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

    /// A table that is gone once it is dropped.
    pub(super) fn finish_unnamed(mut self) -> Result<Table, SnapshotError> {
        self.write_footer()?;
        let TableTempFile { temp, path, disk_use, .. } = self.output;
        Table::open_in_dir(temp, &path, &self.dir.cache, &Default::default(), Some(disk_use))
    }

    fn write_footer(&mut self) -> Result<(), SnapshotError> {
        self.check_usable()?;
        let mut footer = TableFooter::new(self.output.format, self.dir.disk, self.name, self.horizon);
        footer.parts = self.parts.each_mut().map(|part| part.finish(&mut self.output));
        footer.saved_bytes = self.output.saved_bytes;
        footer.expiry_floor = self.expiry_floor.take();
        let hint_bytes = STORED_HINT_BYTES_MAX.min((self.output.offset() + footer.saved_bytes) / 16);
        footer.hints = self.dir.hints.to_store_in(self.name, hint_bytes as usize);
        footer.put(&mut self.output.buffer);
        self.output.write(&[])
    }

    fn check_usable(&self) -> Result<(), SnapshotError> {
        if self.has_failed { Err(SnapshotError::Failed { path: self.output.path.clone() }) } else { Ok(()) }
    }
}

impl TablePartBuilder {
    fn add<F: Fs>(
        &mut self,
        TableRecord { key, value, version, .. }: TableRecord<'_>,
        output: &mut TableTempFile<F>,
    ) -> Result<(), SnapshotError> {
        if self.levels.is_empty() {
            self.levels.resize_with(2, BlockBuilder::default);
            self.footer.first_key = Bytes::copy_from_slice(key);
        }
        let is_apart = value.len() > output.block_bytes / 2;
        let length = BlockBuilder::ENTRY_OVERHEAD + key.len() + if is_apart { 0 } else { value.len() };
        let data = &self.levels[0];
        let is_packing = self.block_packer.has_packed_last();
        let room = if is_packing { output.block_bytes } else { output.length_to_boundary() };
        if data.count() > 0 && data.length() + length > room {
            let shared = key.iter().zip(&self.last_key).take_while(|(one, other)| one == other).count();
            if data.length() >= BLOCK_TO_KEY_SIZE_RATIO * shared {
                // A block that ends at a boundary of the disk's pages costs one page to read, and lets the next begin at one.
                let gap = room.saturating_sub(data.length());
                self.end_block(0, if gap <= output.block_bytes / 8 && !is_packing { gap } else { 0 }, output);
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

    /// Writes the block of one level, and enters it in the level above.
    fn end_block<F: Fs>(&mut self, level: usize, padding: usize, output: &mut TableTempFile<F>) {
        let handle = self.write_block(level, padding, output);
        if self.levels.len() == level + 1 {
            self.levels.push(BlockBuilder::default());
        }
        let [.., child, parent] = &mut self.levels[..level + 2] else { return };
        if parent.count() == 0 {
            parent.separator.clone_from(&child.separator);
        }
        handle.put(parent.begin_entry(&child.separator));
        let (length, enough) = match level {
            0 => (parent.length() + block::bloom_filter_bytes(self.hashes.len()), output.block_bytes),
            _ => (parent.length(), UPPER_INDEX_BLOCK_FACTOR * output.block_bytes),
        };
        if parent.count() >= 2 && length >= enough.max(BLOCK_TO_KEY_SIZE_RATIO * child.separator.len()) {
            self.end_block(level + 1, 0, output);
        }
    }

    fn write_block<F: Fs>(
        &mut self,
        level: usize,
        padding: usize,
        output: &mut TableTempFile<F>,
    ) -> BlockHandle {
        let hashes = if level == 1 { std::mem::take(&mut self.hashes) } else { Vec::new() };
        let extra = padding + block::bloom_filter_bytes(hashes.len());
        if level > 0 || output.format == TableFormat::First {
            return output.append(|out| self.levels[level].finish(extra, &hashes, out));
        }
        let mut plain = std::mem::take(&mut output.plain);
        plain.clear();
        self.levels[0].finish(extra, &hashes, &mut plain);
        let packed = output.append_packed(&plain, &mut self.block_packer);
        let handle = packed.unwrap_or_else(|| output.append(|out| out.extend_from_slice(&plain)));
        output.plain = plain;
        handle
    }

    /// Writes the blocks that are left. `None`: the part has no records.
    fn finish<F: Fs>(&mut self, output: &mut TableTempFile<F>) -> Option<PartFooter> {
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
    fn offset(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// The length at which a block that begins now ends at a multiple of the block size, without being very short.
    fn length_to_boundary(&self) -> usize {
        let room = self.block_bytes - (self.offset() % self.block_bytes as u64) as usize;
        if room < self.block_bytes / 4 { room + self.block_bytes } else { room }
    }

    fn append(&mut self, put: impl FnOnce(&mut Vec<u8>)) -> BlockHandle {
        let offset = self.offset();
        let start = self.buffer.len();
        put(&mut self.buffer);
        let bytes = &self.buffer[start..];
        BlockHandle { offset, length: bytes.len() as u32, crc: crc32fast::hash(bytes), unpacked_length: 0 }
    }

    /// `None`: `plain` is to be stored as it is, and nothing was appended.
    fn append_packed(&mut self, plain: &[u8], packer: &mut Packer) -> Option<BlockHandle> {
        let mut is_packed = false;
        let may_pack = self.format > TableFormat::First;
        let handle = self.append(|out| is_packed = may_pack && packer.pack(plain, out));
        is_packed.then(|| {
            self.saved_bytes += plain.len() as u64 - u64::from(handle.length);
            BlockHandle { unpacked_length: plain.len() as u32, ..handle }
        })
    }

    /// A long plain value goes past the buffer.
    fn append_value(&mut self, value: &[u8], packer: &mut Packer) -> Result<BlockHandle, SnapshotError> {
        if let Some(handle) = self.append_packed(value, packer) {
            return Ok(handle);
        }
        if value.len() < WRITE_BUFFER_BYTES / 4 {
            return Ok(self.append(|out| out.extend_from_slice(value)));
        }
        let handle = BlockHandle {
            offset: self.offset(),
            length: value.len() as u32,
            crc: crc32fast::hash(value),
            unpacked_length: 0,
        };
        self.write(value).map(|()| handle)
    }

    /// Writes the buffer, and then `more`.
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

    fn sync(&mut self) -> Result<(), SnapshotError> {
        if self.synced < self.written {
            self.temp.sync_data().map_err(|error| SnapshotError::io("sync", &self.path, error))?;
        }
        self.synced = self.written;
        Ok(())
    }
}
