//! Stores the bytes of a file on the model disk in copy-on-write pages.
//!
//! Crash tests copy the whole disk after every call, and each call changes little. Copies of a file therefore share
//! their pages, and a page is duplicated only when a write changes it. Each page also caches its hash, so that
//! comparing disks does not hash the same bytes again and again.

use std::sync::{Arc, OnceLock};

use super::disk::{SECTOR_BYTES, Sector};

/// The size of the unit in which content is shared, copied and hashed.
const PAGE_BYTES: usize = 4_096;

/// The bytes of one file. Cloning is cheap, because clones share their pages.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelFileContent {
    pages: Vec<Arc<ModelPageWithHash>>,
    /// The length of the file in bytes. Any bytes of the last page beyond it are 0.
    length: usize,
}

/// One page of a file's content.
#[derive(Clone, Debug)]
struct ModelPageWithHash {
    bytes: [u8; PAGE_BYTES],
    /// The hash of `bytes`, computed lazily and shared by all copies of the page.
    hash: OnceLock<blake3::Hash>,
}

impl ModelFileContent {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Extends the file with zeros to `length`, if it is shorter.
    pub(super) fn grow(&mut self, length: usize) {
        let pages = length.div_ceil(PAGE_BYTES);

        // All new pages share one page of zeros until they are written.
        if pages > self.pages.len() {
            self.pages
                .resize(pages, Arc::new(ModelPageWithHash { bytes: [0; PAGE_BYTES], hash: OnceLock::new() }));
        }

        self.length = self.length.max(length);
    }

    /// Writes `bytes` at `offset`, and returns whether that changed anything. The bytes must lie within the file's
    /// length.
    pub(super) fn put(&mut self, offset: usize, bytes: &[u8]) -> bool {
        let mut changed = false;
        let mut at = offset;
        let mut left = bytes;

        while !left.is_empty() {
            let in_page = at % PAGE_BYTES;
            let (part, rest) = left.split_at(left.len().min(PAGE_BYTES - in_page));
            let range = in_page..in_page + part.len();

            // Compare first, so that a page stays shared if the write leaves it as it is.
            let page = &mut self.pages[at / PAGE_BYTES];
            if page.bytes[range.clone()] != *part {
                let page = Arc::make_mut(page);
                page.bytes[range].copy_from_slice(part);
                page.hash.take();
                changed = true;
            }

            at += part.len();
            left = rest;
        }
        changed
    }

    /// Copies bytes from `offset` on into `buf`, and returns their number. Stops at the end of the file.
    pub(super) fn read(&self, offset: usize, buf: &mut [u8]) -> usize {
        let length = buf.len().min(self.length.saturating_sub(offset));

        let mut done = 0;
        while done < length {
            let at = offset + done;
            let page = &self.pages[at / PAGE_BYTES];
            let in_page = at % PAGE_BYTES;

            let part = (length - done).min(PAGE_BYTES - in_page);
            buf[done..done + part].copy_from_slice(&page.bytes[in_page..in_page + part]);
            done += part;
        }
        length
    }

    /// Returns a copy of the whole file.
    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.pages.len() * PAGE_BYTES);
        for page in self.pages.iter() {
            bytes.extend_from_slice(&page.bytes);
        }
        bytes.truncate(self.length);
        bytes
    }

    /// Returns a summary that is equal for files with equal bytes: the length, followed by the hash of each page.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        let mut fingerprint = (self.length as u64).to_le_bytes().to_vec();
        for page in &self.pages {
            fingerprint.extend_from_slice(page.hash.get_or_init(|| blake3::hash(&page.bytes)).as_bytes());
        }
        fingerprint
    }

    /// Returns the bytes of sector `number`. Any part beyond the end of the file reads as zeros.
    pub(super) fn sector(&self, number: u64) -> Sector {
        let mut sector = [0; SECTOR_BYTES];
        self.read(number as usize * SECTOR_BYTES, &mut sector);
        sector
    }

    /// Overwrites sector `number`, as far as it lies within the file's length.
    pub(super) fn put_sector(&mut self, number: u64, sector: &Sector) {
        let start = number as usize * SECTOR_BYTES;
        let within_file = self.length.saturating_sub(start).min(SECTOR_BYTES);
        self.put(start, &sector[..within_file]);
    }
}

impl From<Vec<u8>> for ModelFileContent {
    fn from(bytes: Vec<u8>) -> Self {
        let mut image = Self::default();
        image.grow(bytes.len());
        image.put(0, &bytes);
        image
    }
}
