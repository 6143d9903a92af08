//! The file format in which sorted map output reaches the reduce tasks, with its writer and its reader.
//!
//! A *pair* is a key and a *rest*. For a Rust program the rest is the value. For a line printed by a command, the rest
//! is everything after the key, including the tab if there is one, so that the line can be reproduced exactly.
//!
//! A file holds one or more *lists* of sorted pairs. Equal pairs are adjacent in a list, so they are stored once, with
//! a count. A list is a sequence of checksummed blocks that ends with an empty block, so a truncated file is detected.
//! Each block has this layout:
//!
//! | bytes | field                                                                     |
//! |-------|---------------------------------------------------------------------------|
//! | 4     | length of the block's content, little-endian; 0: no more blocks            |
//! | 4     | CRC-32 of the content                                                      |
//! | …     | pairs: count, length of the key, length of the rest (LEB128), key, rest    |

use std::fs::File;
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use super::error::Error;

/// The maximum size of a pair's key and rest together, in bytes.
pub(super) const MAP_OUTPUT_PAIR_BYTES_MAX: usize = 16 << 20;
/// The size in bytes at which a block is closed. A pair never spans blocks, so a block can be larger by up to one pair.
const SORTED_LIST_FILE_BLOCK_BYTES: usize = 64 * 1024;
/// The maximum size in bytes of the header before a pair's key: three LEB128 numbers of at most ten bytes each.
const PAIR_HEADER_BYTES_MAX: usize = 30;

/// One record of a map program's output. Pairs are ordered bytewise by key, and then by rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MapOutputPair<'a> {
    pub(super) key: &'a [u8],
    /// The value. For a command's line, this includes the tab before the value.
    pub(super) rest: &'a [u8],
}

/// Writes lists of sorted pairs to a new file.
pub(super) struct SortedListWriter {
    file: BufWriter<File>,
    /// The file's path, for error messages.
    path: PathBuf,
    /// The content of the block that is being filled.
    block: Vec<u8>,
    /// The key and the rest of the latest pair, which is held back because an equal pair may follow.
    last: Vec<u8>,
    /// The length of the held-back pair's key.
    last_key_len: usize,
    /// The count of the held-back pair, or 0 if no pair is held back.
    last_times: u64,
}

impl SortedListWriter {
    pub(super) fn create(path: &Path) -> Result<Self, Error> {
        let file = File::create(path).map_err(Error::io_error_mapper("write", path))?;
        let file = BufWriter::new(file);
        Ok(Self {
            file,
            path: path.into(),
            block: Vec::new(),
            last: Vec::new(),
            last_key_len: 0,
            last_times: 0,
        })
    }

    /// Adds `times` occurrences of `pair` to the current list. Pairs must be added in sorted order.
    pub(super) fn add(&mut self, pair: MapOutputPair<'_>, times: u64) -> Result<(), Error> {
        if self.last_times > 0 && self.last_pair() == pair {
            self.last_times += times;
            return Ok(());
        }

        self.flush_last_pair()?;
        self.last.extend_from_slice(pair.key);
        self.last.extend_from_slice(pair.rest);
        self.last_key_len = pair.key.len();
        self.last_times = times;
        Ok(())
    }

    /// Returns the pair that is held back.
    fn last_pair(&self) -> MapOutputPair<'_> {
        let (key, rest) = self.last.split_at(self.last_key_len);
        MapOutputPair { key, rest }
    }

    /// Encodes the held-back pair, if there is one, into the block. Writes the block if it is full.
    fn flush_last_pair(&mut self) -> Result<(), Error> {
        if self.last_times > 0 {
            for number in
                [self.last_times, self.last_key_len as u64, (self.last.len() - self.last_key_len) as u64]
            {
                put_varint(&mut self.block, number);
            }
            self.block.append(&mut self.last);
            self.last_times = 0;
        }

        if self.block.len() >= SORTED_LIST_FILE_BLOCK_BYTES { self.write_block() } else { Ok(()) }
    }

    /// Writes the current block with its header, even if it is empty, and begins a new block.
    fn write_block(&mut self) -> Result<(), Error> {
        let length = self.block.len() as u32;
        let crc = crc32fast::hash(&self.block);
        let written = [&length.to_le_bytes(), &crc.to_le_bytes(), &self.block[..]]
            .into_iter()
            .try_for_each(|bytes| self.file.write_all(bytes));
        self.block.clear();
        written.map_err(Error::io_error_mapper("write", &self.path))
    }

    /// Ends the current list, and returns the offset in the file at which the next list begins.
    pub(super) fn end_list(&mut self) -> Result<u64, Error> {
        self.flush_last_pair()?;
        if !self.block.is_empty() {
            self.write_block()?;
        }

        // An empty block marks the end of the list.
        self.write_block()?;
        self.file.stream_position().map_err(Error::io_error_mapper("write", &self.path))
    }

    /// Flushes the file without syncing it. The last list must have been ended.
    pub(super) fn finish(mut self) -> Result<(), Error> {
        self.file.flush().map_err(Error::io_error_mapper("write", &self.path))
    }

    /// Flushes and fsyncs the file. The last list must have been ended.
    pub(super) fn finish_and_sync(mut self) -> Result<(), Error> {
        self.file.flush().map_err(Error::io_error_mapper("write", &self.path))?;
        self.file.get_ref().sync_all().map_err(Error::io_error_mapper("write", &self.path))
    }
}

/// Appends `number` in LEB128: seven bits per byte, lowest first, with the top bit set in every byte but the last.
fn put_varint(block: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        block.push(number as u8 | 0x80);
        number >>= 7;
    }
    block.push(number as u8);
}

/// A cursor over one list in a file. It starts on the list's first pair.
pub(super) struct SortedListReader {
    file: File,
    /// The file's path, for error messages.
    path: PathBuf,
    /// The content of the current block.
    block: Vec<u8>,
    /// The offset in `block` at which the next pair begins.
    next: usize,
    /// The offsets in `block` at which the current pair's key begins, its rest begins, and its rest ends.
    bounds: [usize; 3],
    /// The count of the current pair.
    times: u64,
}

impl SortedListReader {
    /// Opens the list that starts at the offset `at` in `file`, and moves to its first pair. Returns `None` if the list
    /// is empty.
    pub(super) fn open(mut file: File, path: PathBuf, at: u64) -> Result<Option<Self>, Error> {
        file.seek(SeekFrom::Start(at)).map_err(Error::io_error_mapper("read", &path))?;
        let mut reader = Self { file, path, block: Vec::new(), next: 0, bounds: [0; 3], times: 0 };
        let has_pair = reader.advance()?;
        Ok(has_pair.then_some(reader))
    }

    /// Returns the current pair.
    pub(super) fn pair(&self) -> MapOutputPair<'_> {
        let [key, rest, end] = self.bounds;
        MapOutputPair { key: &self.block[key..rest], rest: &self.block[rest..end] }
    }

    /// Returns how often the current pair occurs in the list.
    pub(super) fn repeat_count(&self) -> u64 {
        self.times
    }

    /// Moves to the next pair. Returns `false` at the end of the list.
    pub(super) fn advance(&mut self) -> Result<bool, Error> {
        if self.next == self.block.len() {
            let has_more = self.read_block()?;
            if !has_more {
                return Ok(false);
            }
        }

        match self.decode_pair() {
            Some(()) => Ok(true),
            None => Err(Error::Damaged(format!("{} has a pair that does not fit", self.path.display()))),
        }
    }

    /// Makes the pair at the offset `next` the current pair. Returns `None`, and changes nothing, if that pair is
    /// malformed or reaches beyond the block.
    fn decode_pair(&mut self) -> Option<()> {
        let mut at = self.next;
        let times = read_varint(&self.block, &mut at)?;
        let key_len = usize::try_from(read_varint(&self.block, &mut at)?).ok()?;
        let rest_len = usize::try_from(read_varint(&self.block, &mut at)?).ok()?;

        let rest_start = at.checked_add(key_len)?;
        let rest_end = rest_start.checked_add(rest_len)?;
        if rest_end > self.block.len() {
            return None;
        }

        self.times = times;
        self.bounds = [at, rest_start, rest_end];
        self.next = rest_end;
        Some(())
    }

    /// Reads the next block and verifies its checksum. Returns `false` if it is the empty block that ends the list.
    fn read_block(&mut self) -> Result<bool, Error> {
        let mut header = [0; 8];
        self.file.read_exact(&mut header).map_err(Error::io_error_mapper("read", &self.path))?;
        let [a, b, c, d, crc @ ..] = header;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;

        // Check the length before allocating, because the header may be corrupt.
        let damaged = |what| Error::Damaged(format!("{} has {what}", self.path.display()));
        if length > SORTED_LIST_FILE_BLOCK_BYTES + MAP_OUTPUT_PAIR_BYTES_MAX + PAIR_HEADER_BYTES_MAX {
            return Err(damaged("a block that is too long"));
        }

        self.block.resize(length, 0);
        self.next = 0;
        self.file.read_exact(&mut self.block).map_err(Error::io_error_mapper("read", &self.path))?;
        if crc32fast::hash(&self.block) != u32::from_le_bytes(crc) {
            return Err(damaged("a wrong checksum"));
        }
        Ok(length > 0)
    }
}

/// Reads a LEB128 number at the offset `at`, and moves `at` past it. Returns `None` if the number is cut off or too
/// long.
fn read_varint(block: &[u8], at: &mut usize) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *block.get(*at)?;
        *at += 1;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, lists: &[&[(&str, &str)]]) -> Vec<u64> {
        let mut writer = SortedListWriter::create(path).unwrap();
        let mut starts = vec![0];
        for list in lists {
            for (key, rest) in *list {
                writer.add(MapOutputPair { key: key.as_bytes(), rest: rest.as_bytes() }, 1).unwrap();
            }
            starts.push(writer.end_list().unwrap());
        }
        writer.finish_and_sync().unwrap();
        starts
    }

    fn read(path: &Path, at: u64) -> Result<Vec<(String, String, u64)>, Error> {
        let mut found = Vec::new();
        let mut reader = SortedListReader::open(File::open(path).unwrap(), path.into(), at)?;
        while let Some(list) = &mut reader {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            found.push((text(list.pair().key), text(list.pair().rest), list.repeat_count()));
            if !list.advance()? {
                break;
            }
        }
        Ok(found)
    }

    #[test]
    fn a_sorted_file_round_trips_pairs_and_stores_duplicates_with_a_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sorted");
        let long = "v".repeat(300_000);
        let starts =
            write(&path, &[&[("a", ""), ("a", "\t1"), ("a", "\t1"), ("b", &long)], &[], &[("", "x")]]);
        let expected = [("a".into(), String::new(), 1), ("a".into(), "\t1".into(), 2), ("b".into(), long, 1)];
        assert_eq!(read(&path, starts[0]).unwrap(), expected);
        assert_eq!(read(&path, starts[1]).unwrap(), []);
        assert_eq!(read(&path, starts[2]).unwrap(), [(String::new(), "x".into(), 1)]);
    }

    #[test]
    fn truncation_or_corruption_at_any_byte_of_a_sorted_file_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sorted");
        write(&path, &[&[("a", "1"), ("b", "22"), ("b", "22"), ("c", "333")]]);
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            std::fs::write(&path, &whole[..at]).unwrap();
            assert!(read(&path, 0).is_err(), "cut off at {at}");
            let mut bytes = whole.clone();
            bytes[at] ^= 0x10;
            std::fs::write(&path, &bytes).unwrap();
            assert!(read(&path, 0).is_err(), "changed at {at}");
        }
    }
}
