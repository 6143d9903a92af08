//! The log that QEMU's `blklogwrites` keeps of a block device: every write and flush, in the order of their
//! completion.
//!
//! One sector of header (magic, version, number of entries, sector size), then the entries. Each is a sector of (first sector,
//! sectors, flags, length), followed by the bytes written. All integers are little-endian.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::error::{Result, ScriptError, SetupContext};

/// The unit that a disk writes atomically.
pub(crate) const SECTOR_BYTES: u64 = 512;

const MAGIC: u64 = 0x006a_7366_7773_6872;
const COUNT_OFFSET: u64 = 16;
const FLUSH_FLAG: u64 = 1;
const DISCARD_FLAG: u64 = 4;

/// One logged write or flush.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockLogEntry {
    /// The write's offset on the device, in bytes.
    pub(crate) device_offset: u64,
    /// The number of bytes written; 0 for a flush without data.
    pub(crate) length: u64,
    /// The offset of the written bytes in the log file.
    pub(crate) log_offset: u64,
    /// Whether the entry is a flush, whose completion makes all earlier entries durable.
    pub(crate) is_flush: bool,
}

/// The parsed block log of a finished recording.
#[derive(Debug)]
pub(crate) struct BlockLog {
    file: File,
    pub(crate) entries: Vec<BlockLogEntry>,
}

/// The number of entries so far, while the device is in use. The device updates it before it completes a flush, so every write
/// acknowledged after that flush is among these entries.
pub(crate) fn read_entry_count(log: &File) -> std::io::Result<u64> {
    u64_at(log, COUNT_OFFSET)
}

fn u64_at(file: &File, offset: u64) -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(u64::from_le_bytes(bytes))
}

impl BlockLog {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let file = File::open(path).or_broken("opening the block log")?;
        let header = |at| u64_at(&file, at).or_broken("reading the block log's header");
        if header(0)? != MAGIC {
            return Err(ScriptError::SetupFailed(format!("{} is no block log", path.display())));
        }
        let total = header(COUNT_OFFSET)?;
        let mut entries = Vec::new();
        let mut at = SECTOR_BYTES;
        for _ in 0..total {
            let field = |nth: u64| u64_at(&file, at + nth * 8).or_broken("reading the block log");
            let (sector, sectors, flags) = (field(0)?, field(1)?, field(2)?);
            if flags & DISCARD_FLAG != 0 {
                return Err(ScriptError::SetupFailed(
                    "the file system discarded blocks; format without discard".into(),
                ));
            }
            let length = sectors * SECTOR_BYTES;
            let flush = flags & FLUSH_FLAG != 0;
            entries.push(BlockLogEntry {
                device_offset: sector * SECTOR_BYTES,
                length,
                log_offset: at + SECTOR_BYTES,
                is_flush: flush,
            });
            at += SECTOR_BYTES + length;
        }
        Ok(Self { file, entries })
    }

    pub(crate) fn written_bytes(&self, entry: &BlockLogEntry) -> Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(entry.length).unwrap_or(usize::MAX)];
        self.file.read_exact_at(&mut bytes, entry.log_offset).or_broken("reading the block log")?;
        Ok(bytes)
    }

    /// The number of entries up to and including the last flush among the first `cut` entries.
    pub(crate) fn flushed_entry_count(&self, cut: usize) -> usize {
        self.entries.iter().take(cut).rposition(|entry| entry.is_flush).map_or(0, |at| at + 1)
    }
}
