//! The device's content after a power cut, reconstructed from its initial image and the block log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use raftmap::storage::random::SplitMix64;
use serde::{Deserialize, Serialize};

use crate::block_log::{BlockLog, SECTOR_BYTES};
use crate::error::{Result, SetupContext};

const CHUNK_BYTES: u64 = 64 * 1024;

/// Which unflushed writes survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UnflushedWrites {
    /// All unflushed writes survive, as on a disk that writes in order.
    Ordered,
    /// All unflushed writes survive, and so do some sectors of the next write.
    Torn,
    /// A random subset of the unflushed writes survives, and some writes are torn at sector boundaries.
    Subset,
}

/// The moment of a simulated power cut, and its effect on unflushed writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PowerCut {
    /// The number of block log entries before the cut.
    pub(crate) at: usize,
    pub(crate) tear: UnflushedWrites,
    /// The seed that selects the surviving writes and sectors.
    pub(crate) seed: u64,
}

/// A sparse in-memory image of the device after the first `applied` entries of the block log.
#[derive(Debug)]
pub(crate) struct DiskImage {
    chunks: BTreeMap<u64, Vec<u8>>,
    length: u64,
    applied: usize,
}

impl DiskImage {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let mut file = File::open(path).or_broken("opening the first image")?;
        let length = file.seek(SeekFrom::End(0)).or_broken("measuring the first image")?;
        file.rewind().or_broken("rewinding the first image")?;
        let mut chunks = BTreeMap::new();
        let (mut buffer, zeros) = (vec![0; CHUNK_BYTES as usize], vec![0; CHUNK_BYTES as usize]);
        for at in 0..length.div_ceil(CHUNK_BYTES) {
            let bytes = usize::try_from(CHUNK_BYTES.min(length - at * CHUNK_BYTES)).unwrap_or(0);
            let part = &mut buffer[..bytes];
            file.read_exact(part).or_broken("reading the first image")?;
            if *part != zeros[..bytes] {
                chunks.insert(at, part.to_vec());
            }
        }
        Ok(Self { chunks, length, applied: 0 })
    }

    /// The number of block log entries that must be applied to the image before [`DiskImage::write_cut`] can write `cut`.
    pub(crate) fn entries_needed_for(log: &BlockLog, cut: &PowerCut) -> usize {
        match cut.tear {
            UnflushedWrites::Ordered | UnflushedWrites::Torn => cut.at,
            UnflushedWrites::Subset => log.flushed_entry_count(cut.at),
        }
    }

    /// Applies all writes up to entry `to`. Cuts are therefore made in the order of their [`DiskImage::entries_needed_for`].
    pub(crate) fn apply_log_until(&mut self, log: &BlockLog, to: usize) -> Result<()> {
        for entry in log.entries.iter().take(to).skip(self.applied) {
            self.write_at(entry.device_offset, &log.written_bytes(entry)?);
        }
        self.applied = self.applied.max(to);
        Ok(())
    }

    fn write_at(&mut self, mut at: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (chunk, inside) = (at / CHUNK_BYTES, (at % CHUNK_BYTES) as usize);
            let part = bytes.len().min(CHUNK_BYTES as usize - inside);
            let room = (CHUNK_BYTES.min(self.length - chunk * CHUNK_BYTES)) as usize;
            let into = self.chunks.entry(chunk).or_insert_with(|| vec![0; room]);
            into[inside..inside + part].copy_from_slice(&bytes[..part]);
            (at, bytes) = (at + part as u64, &bytes[part..]);
        }
    }

    /// Writes the device as `cut` left it, to a sparse file.
    pub(crate) fn write_cut(&self, log: &BlockLog, cut: &PowerCut, path: &Path) -> Result<()> {
        let file = File::create(path).or_broken("making an image")?;
        file.set_len(self.length).or_broken("sizing an image")?;
        for (at, bytes) in &self.chunks {
            file.write_all_at(bytes, at * CHUNK_BYTES).or_broken("writing an image")?;
        }
        let mut random = SplitMix64(cut.seed);
        match cut.tear {
            UnflushedWrites::Ordered => Ok(()),
            UnflushedWrites::Torn => match log.entries.get(cut.at) {
                Some(entry) => {
                    write_random_sectors(&file, entry.device_offset, &log.written_bytes(entry)?, &mut random)
                }
                None => Ok(()),
            },
            UnflushedWrites::Subset => write_subset(&file, log, cut, &mut random),
        }
    }
}

/// Applies the writes after the last flush: a random share is lost, a few are torn, and the others survive.
fn write_subset(file: &File, log: &BlockLog, cut: &PowerCut, random: &mut SplitMix64) -> Result<()> {
    let lost = random.below(101);
    for entry in log.entries.iter().take(cut.at).skip(log.flushed_entry_count(cut.at)) {
        let bytes = log.written_bytes(entry)?;
        if random.below(100) < 15 {
            write_random_sectors(file, entry.device_offset, &bytes, random)?;
        } else if random.below(100) >= lost {
            file.write_all_at(&bytes, entry.device_offset).or_broken("writing an image")?;
        }
    }
    Ok(())
}

/// The size of the device's first block, which is never torn. ext4's superblock has one checksum over two sectors, and ext4 does
/// not mount if the superblock is torn.
const SUPERBLOCK_BYTES: u64 = 4096;

/// Tears a write: writes a random subset of the sectors of `bytes` at offset `to`.
fn write_random_sectors(file: &File, to: u64, bytes: &[u8], random: &mut SplitMix64) -> Result<()> {
    let superblock = random.below(2) == 0;
    for (nth, sector) in (0..).zip(bytes.chunks(SECTOR_BYTES as usize)) {
        let at = to + nth * SECTOR_BYTES;
        let kept = random.below(2) == 0;
        if if at < SUPERBLOCK_BYTES { superblock } else { kept } {
            file.write_all_at(sector, at).or_broken("writing an image")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTORS: u64 = 16;

    /// Creates an empty device and a block log of `entries`, each a first sector and a sector count. A count of 0 is a flush. The
    /// n-th entry writes the byte n.
    fn block_log_of(scratch: &Path, entries: &[(u64, u64)]) -> BlockLog {
        let mut bytes = vec![0; SECTOR_BYTES as usize];
        let header: [u64; 4] = [0x006a_7366_7773_6872, 1, entries.len() as u64, SECTOR_BYTES];
        header.iter().zip(bytes.chunks_mut(8)).for_each(|(word, to)| to.copy_from_slice(&word.to_le_bytes()));
        for (nth, (sector, sectors)) in (1..).zip(entries) {
            let flush = u64::from(*sectors == 0);
            let mut entry = vec![0; SECTOR_BYTES as usize];
            let words = [*sector, *sectors, flush, 0];
            words
                .iter()
                .zip(entry.chunks_mut(8))
                .for_each(|(word, to)| to.copy_from_slice(&word.to_le_bytes()));
            bytes.extend(entry);
            bytes.extend(std::iter::repeat_n(nth, (sectors * SECTOR_BYTES) as usize));
        }
        std::fs::write(scratch.join("log"), bytes).unwrap();
        File::create(scratch.join("base")).unwrap().set_len(SECTORS * SECTOR_BYTES).unwrap();
        BlockLog::read(&scratch.join("log")).unwrap()
    }

    /// The first byte of each sector after the superblock, after a cut.
    fn sectors_after_cut(scratch: &Path, log: &BlockLog, cut: PowerCut) -> Vec<u8> {
        let mut image = DiskImage::read(&scratch.join("base")).unwrap();
        image.apply_log_until(log, DiskImage::entries_needed_for(log, &cut)).unwrap();
        image.write_cut(log, &cut, &scratch.join("cut")).unwrap();
        let bytes = std::fs::read(scratch.join("cut")).unwrap();
        assert_eq!(bytes.len() as u64, SECTORS * SECTOR_BYTES);
        bytes.iter().step_by(SECTOR_BYTES as usize).skip(8).copied().collect()
    }

    #[test]
    fn a_power_cut_keeps_flushed_writes_and_any_subset_of_the_unflushed() {
        let scratch = tempfile::tempdir().unwrap();
        let scratch = scratch.path();
        // Write 1 to sectors 8 and 9, write 2 to 9 and 10, a flush, write 4 to 10 and 11, write 5 to 14.
        let log = block_log_of(scratch, &[(8, 2), (9, 2), (0, 0), (10, 2), (14, 1)]);
        assert_eq!([0, 1, 2, 3, 4, 5].map(|at| log.flushed_entry_count(at)), [0, 0, 0, 3, 3, 3]);
        let ordered =
            |at| sectors_after_cut(scratch, &log, PowerCut { at, tear: UnflushedWrites::Ordered, seed: 0 });
        assert_eq!(ordered(0), [0; 8]);
        assert_eq!(ordered(1), [1, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(ordered(2), [1, 2, 2, 0, 0, 0, 0, 0]);
        assert_eq!(ordered(5), [1, 2, 4, 4, 0, 0, 5, 0]);
        let drawn = |at, tear| -> std::collections::BTreeSet<Vec<u8>> {
            (0..400).map(|seed| sectors_after_cut(scratch, &log, PowerCut { at, tear, seed })).collect()
        };
        // Three sectors were written after the flush, and each may be kept or lost.
        let subsets = drawn(5, UnflushedWrites::Subset);
        assert_eq!(subsets.len(), 8, "{subsets:?}");
        assert!(subsets.iter().all(|kept| kept[..2] == [1, 2] && [2, 4].contains(&kept[2])), "{subsets:?}");
        let torn = drawn(3, UnflushedWrites::Torn);
        assert_eq!(torn.len(), 4, "{torn:?}");
    }

    #[test]
    fn a_superblock_is_never_torn() {
        let scratch = tempfile::tempdir().unwrap();
        let log = block_log_of(scratch.path(), &[(2, 2)]);
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..40 {
            sectors_after_cut(scratch.path(), &log, PowerCut { at: 0, tear: UnflushedWrites::Torn, seed });
            let bytes = std::fs::read(scratch.path().join("cut")).unwrap();
            seen.insert((bytes[2 * SECTOR_BYTES as usize], bytes[3 * SECTOR_BYTES as usize]));
        }
        assert_eq!(Vec::from_iter(seen), [(0, 0), (1, 1)]);
    }
}
