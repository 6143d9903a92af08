//! A file's bytes, in copy-on-write pages: a model disk is copied often and changed little.

use std::sync::{Arc, OnceLock};

use super::disk::{SECTOR_BYTES, Sector};

const PAGE_BYTES: usize = 4_096;

/// Bytes of the last page beyond `length` are 0.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelFileContent {
    pages: Vec<Arc<ModelPageWithHash>>,
    length: usize,
}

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
        if pages > self.pages.len() {
            self.pages
                .resize(pages, Arc::new(ModelPageWithHash { bytes: [0; PAGE_BYTES], hash: OnceLock::new() }));
        }
        self.length = self.length.max(length);
    }

    /// Writes within the length; says whether that changed anything.
    pub(super) fn put(&mut self, offset: usize, bytes: &[u8]) -> bool {
        let mut changed = false;
        let mut at = offset;
        let mut left = bytes;
        while !left.is_empty() {
            let (part, rest) = left.split_at(left.len().min(PAGE_BYTES - at % PAGE_BYTES));
            let range = at % PAGE_BYTES..at % PAGE_BYTES + part.len();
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

    /// Reads from `offset` on, up to the end of the file.
    pub(super) fn read(&self, offset: usize, buf: &mut [u8]) -> usize {
        let length = buf.len().min(self.length.saturating_sub(offset));
        let mut done = 0;
        while done < length {
            let at = offset + done;
            let part = (length - done).min(PAGE_BYTES - at % PAGE_BYTES);
            buf[done..done + part]
                .copy_from_slice(&self.pages[at / PAGE_BYTES].bytes[at % PAGE_BYTES..at % PAGE_BYTES + part]);
            done += part;
        }
        length
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.pages.len() * PAGE_BYTES);
        for page in self.pages.iter() {
            bytes.extend_from_slice(&page.bytes);
        }
        bytes.truncate(self.length);
        bytes
    }

    /// Equal for equal bytes.
    pub(super) fn fingerprint(&self) -> Vec<u8> {
        let mut fingerprint = (self.length as u64).to_le_bytes().to_vec();
        for page in &self.pages {
            fingerprint.extend_from_slice(page.hash.get_or_init(|| blake3::hash(&page.bytes)).as_bytes());
        }
        fingerprint
    }

    /// A sector, zeros where the file has ended.
    pub(super) fn sector(&self, number: u64) -> Sector {
        let mut sector = [0; SECTOR_BYTES];
        self.read(number as usize * SECTOR_BYTES, &mut sector);
        sector
    }

    /// Writes the part of the sector that lies within the file's length.
    pub(super) fn put_sector(&mut self, number: u64, sector: &Sector) {
        let start = number as usize * SECTOR_BYTES;
        let there = self.length.saturating_sub(start).min(SECTOR_BYTES);
        self.put(start, &sector[..there]);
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
