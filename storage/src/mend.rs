//! Locates a single wrong byte from the CRC-32 that it has broken, so that a salvage can read past it.
//!
//! A CRC is linear: the difference between the computed and the stored checksum depends only on how a byte has changed,
//! and on how many bytes follow it. Running that difference backwards through the CRC finds both.
//!
//! Wider damage passes for one wrong byte with a chance of 255 in 2^32 for each covered byte. So a fix is only a
//! candidate. The caller confirms it by another checksum. No file is changed,
//! and a running node never uses this.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::fs::{File, MappedFile, read_exact_at};

/// The IEEE polynomial of CRC-32, with its bits reversed.
const POLYNOMIAL: u32 = 0xEDB8_8320;

/// Takes the `difference` between two checksums whose last `bytes` are the same, and returns their difference before those.
pub(crate) fn difference_before(bytes: usize, difference: u32) -> u32 {
    (0..8 * bytes).fold(difference, |difference, _| {
        let carry = difference >> 31;
        (difference ^ (carry * POLYNOMIAL)) << 1 | carry
    })
}

/// The bits to flip in one byte of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ByteFix {
    pub(crate) offset: u64,
    pub(crate) mask: u8,
}

impl ByteFix {
    /// Flips the bits if they lie in `bytes`, which were read from the offset `start`.
    pub(crate) fn apply(self, bytes: &mut [u8], start: u64) {
        let at = self.offset.checked_sub(start).and_then(|at| usize::try_from(at).ok());
        if let Some(byte) = at.and_then(|at| bytes.get_mut(at)) {
            *byte ^= self.mask;
        }
    }

    /// Returns every possible change of one byte in `range`.
    pub(crate) fn all_in(range: Range<u64>) -> impl Iterator<Item = Self> {
        range.flat_map(|offset| (1..=u8::MAX).map(move |mask| Self { offset, mask }))
    }

    /// Returns the changes of one byte in `covered` that make its checksum match. `covered` is the end of what the
    /// checksum covers, and `difference` is the computed checksum xor the stored one.
    pub(crate) fn in_covered(covered: Range<u64>, mut difference: u32) -> impl Iterator<Item = Self> {
        covered.rev().filter_map(move |offset| {
            difference = difference_before(1, difference);
            u8::try_from(difference).ok().filter(|mask| *mask != 0).map(|mask| Self { offset, mask })
        })
    }

    /// Like [`in_covered`](Self::in_covered), but the wrong byte may also be in the checksum, which is stored at
    /// `checksum_at`.
    pub(crate) fn candidates(
        covered: Range<u64>,
        checksum_at: u64,
        difference: u32,
    ) -> impl Iterator<Item = Self> {
        let bytes = (checksum_at..).zip(difference.to_le_bytes()).map(|(offset, mask)| Self { offset, mask });
        let wrong = Vec::from_iter(bytes.filter(|fix| fix.mask != 0));
        let in_checksum = if let [fix] = wrong[..] { Some(fix) } else { None };
        in_checksum.into_iter().chain(Self::in_covered(covered, difference))
    }

    /// Returns the candidates for `bytes`, which were read from the offset `start` and end with their own checksum.
    pub(crate) fn for_checksummed(bytes: &[u8], start: u64) -> Vec<Self> {
        let Some((covered, stored)) = bytes.split_last_chunk() else { return Vec::new() };
        let end = start + covered.len() as u64;
        Self::candidates(start..end, end, crc32fast::hash(covered) ^ u32::from_le_bytes(*stored)).collect()
    }
}

/// A read-only view of a file with one byte changed.
pub(crate) struct MendedFile {
    pub(crate) file: Arc<dyn File>,
    pub(crate) length: u64,
    pub(crate) fix: ByteFix,
}

impl File for MendedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = self.file.read_at(buffer, offset)?;
        self.fix.apply(buffer, offset);
        Ok(count)
    }

    fn write_at(&self, _buffer: &[u8], _offset: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn map(&self) -> io::Result<Bytes> {
        self.read(0, usize::MAX)
    }

    fn mapped(self) -> io::Result<Arc<dyn MappedFile>> {
        Ok(Arc::new(self))
    }
}

impl MappedFile for MendedFile {
    fn len(&self) -> usize {
        self.length as usize
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length.min(MappedFile::len(self).saturating_sub(offset))];
        read_exact_at(self, &mut bytes, offset as u64)?;
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::SplitMix64;

    #[test]
    fn any_wrong_byte_is_located_and_two_are_not_taken_for_one() {
        let mut random = SplitMix64(1);
        let mut sound = Vec::from_iter((0..300).map(|_| random.below(256) as u8));
        sound.extend(crc32fast::hash(&sound).to_le_bytes());
        assert_eq!(ByteFix::for_checksummed(&sound, 50), []);

        for offset in 50..50 + sound.len() as u64 {
            let fix = ByteFix { offset, mask: 1 + random.below(255) as u8 };
            let mut bytes = sound.clone();
            fix.apply(&mut bytes, 50);
            assert_eq!(ByteFix::for_checksummed(&bytes, 50), [fix]);

            bytes[(offset as usize + 7) % 300] ^= 1;
            assert_eq!(ByteFix::for_checksummed(&bytes, 50), []);
        }
    }
}
