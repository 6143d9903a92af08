//! The layout of a *board*, on which the host of a shared map posts recent pairs for its guests.
//!
//! A board is a row of pages of 4 KiB. A key's [hash](KeyHash) selects the one page that may have its record. Numbers are
//! in little-endian order:
//!
//! ```text
//! page    CRC-32 of the next two fields (u32), length of the records (u16), the records, anything
//! record  length of the key (u16), length of the value (u16), version (u64), log index (u64), key, value
//! ```
//!
//! Version 0 says that the key is absent. A page with a wrong checksum has no records: it is blank, or being written.

use bytes::Bytes;

use crate::kv::Versioned;

/// The version of this layout and its hash.
pub const BOARD_LAYOUT: u8 = 1;
/// The size of a page in bytes.
pub const PAGE_BYTES: usize = 4_096;

const CHECKSUM_BYTES: usize = 4;
const PAGE_HEADER_BYTES: usize = CHECKSUM_BYTES + 2;
const RECORD_HEADER_BYTES: usize = 20;
/// 2^64 divided by the golden ratio. Multiplying by it spreads the checksums of similar keys.
const HASH_MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;

/// The bytes of one page.
pub type Page = [u8; PAGE_BYTES];

/// The hash of a key, which is the same in every process and build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Hashes `key`.
    pub fn of(key: &[u8]) -> Self {
        Self(u64::from(crc32fast::hash(key)).wrapping_mul(HASH_MULTIPLIER))
    }

    /// Returns the number of the key's page on a board of `page_count` pages.
    pub fn page(self, page_count: u32) -> usize {
        (((self.0 >> 32) * u64::from(page_count)) >> 32) as usize
    }

    /// Returns bits of the hash that tell the keys of one page apart.
    pub fn tag(self) -> u16 {
        (self.0 >> 16) as u16
    }
}

/// What a key held in the map's state at a log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value, which is empty if the key is absent.
    pub value: &'a [u8],
    /// The key's version, or 0 if the key is absent.
    pub version: u64,
    /// The log index of the state.
    pub index: u64,
}

impl<'a> Record<'a> {
    /// Returns the record of a get that has `found` this in the state at `index`.
    pub fn of_get(key: &'a [u8], found: Option<&'a Versioned>, index: u64) -> Self {
        let (value, version) = found.map_or((&[][..], 0), |found| (&found.value[..], found.version));
        Self { key, value, version, index }
    }

    /// Returns what a get of the key finds.
    pub fn found(&self) -> Option<Versioned> {
        (self.version != 0)
            .then(|| Versioned { value: Bytes::copy_from_slice(self.value), version: self.version })
    }

    /// Returns whether an empty page has space for this record.
    pub fn fits_page(&self) -> bool {
        PAGE_HEADER_BYTES + self.encoded_len() <= PAGE_BYTES
    }

    fn encoded_len(&self) -> usize {
        RECORD_HEADER_BYTES + self.key.len() + self.value.len()
    }

    /// Decodes the record at the start of `bytes`, and returns it with the bytes behind it.
    fn decode(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (key_len, rest) = bytes.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (index, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*key_len).into())?;
        let (value, rest) = rest.split_at_checked(u16::from_le_bytes(*value_len).into())?;
        Some((
            Self { key, value, version: u64::from_le_bytes(*version), index: u64::from_le_bytes(*index) },
            rest,
        ))
    }
}

/// Returns the records of `page`, newest first.
pub fn records(page: &Page) -> impl Iterator<Item = Record<'_>> {
    let mut rest = checked_records(page).unwrap_or_default();
    std::iter::from_fn(move || {
        let record;
        (record, rest) = Record::decode(rest)?;
        Some(record)
    })
}

/// Returns the bytes of the records of `page`, or `None` if they do not have its checksum.
fn checked_records(page: &Page) -> Option<&[u8]> {
    let (checksum, rest) = page.split_first_chunk::<CHECKSUM_BYTES>()?;
    let (length, records) = rest.split_first_chunk::<2>()?;
    let records = records.get(..u16::from_le_bytes(*length).into())?;

    let is_whole = crc32fast::hash(&rest[..length.len() + records.len()]).to_le_bytes() == *checksum;
    is_whole.then_some(records)
}

/// Encodes a page into `bytes`, without its unused end. It gets those of `records` for which it has space, in order.
pub fn encode_page<'a>(records: impl Iterator<Item = Record<'a>>, bytes: &mut Vec<u8>) {
    bytes.clear();
    bytes.resize(PAGE_HEADER_BYTES, 0);
    for record in records {
        if bytes.len() + record.encoded_len() <= PAGE_BYTES {
            bytes.extend((record.key.len() as u16).to_le_bytes());
            bytes.extend((record.value.len() as u16).to_le_bytes());
            bytes.extend(record.version.to_le_bytes());
            bytes.extend(record.index.to_le_bytes());
            bytes.extend_from_slice(record.key);
            bytes.extend_from_slice(record.value);
        }
    }

    let length = (bytes.len() - PAGE_HEADER_BYTES) as u16;
    bytes[CHECKSUM_BYTES..PAGE_HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[CHECKSUM_BYTES..]);
    bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLOR: Record<'_> = Record { key: b"color", value: b"red", version: 7, index: 9 };
    const ABSENT: Record<'_> = Record { key: b"x", value: b"", version: 0, index: 8 };

    fn encoded(records: &[Record<'_>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode_page(records.iter().copied(), &mut bytes);
        bytes
    }

    fn page_of(start: &[u8]) -> Page {
        let mut page = [0; PAGE_BYTES];
        page[..start.len()].copy_from_slice(start);
        page
    }

    #[test]
    fn a_page_and_the_hash_have_their_golden_bytes() {
        let golden = b"c\xff\x91Q\x31\0\x05\0\x03\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0colorred\x01\0\0\0\0\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0x";
        assert_eq!(encoded(&[COLOR, ABSENT]), golden);
        assert_eq!(Vec::from_iter(records(&page_of(golden))), [COLOR, ABSENT]);
        assert_eq!([&b"color"[..], b"x", b""].map(|key| KeyHash::of(key).page(8_192)), [3320, 6395, 0]);
    }

    #[test]
    fn a_record_without_space_falls_off_and_a_smaller_one_behind_it_stays() {
        let large = Record { value: &[1; PAGE_BYTES - 31], ..COLOR };
        assert!(large.fits_page() && !Record { key: b"colour", ..large }.fits_page());
        assert_eq!(Vec::from_iter(records(&page_of(&encoded(&[large, ABSENT])))), [large]);
        assert_eq!(Vec::from_iter(records(&page_of(&encoded(&[COLOR, large, ABSENT])))), [COLOR, ABSENT]);
    }

    #[test]
    fn a_page_that_is_read_while_it_is_written_is_the_old_one_or_the_new_one_or_empty() {
        let green = Record { value: b"green", version: 12, index: 12, ..COLOR };
        let [old, new] = [[COLOR, ABSENT], [green, ABSENT]];
        let pages = [old, new].map(|records| page_of(&encoded(&records)));

        for (front, back) in [(0, 1), (1, 0)] {
            for cut in 0..64 {
                let torn = page_of(&[&pages[front][..cut], &pages[back][cut..]].concat());
                let found = Vec::from_iter(records(&torn));
                assert!(found.is_empty() || found == old || found == new, "{found:?}");
            }
        }
    }

    #[test]
    fn random_bytes_are_no_records_and_are_read_within_bounds_even_with_a_checksum() {
        for seed in 0..100_u32 {
            let mut page: Page = std::array::from_fn(|at| {
                (KeyHash::of(&(seed << 12 | at as u32).to_le_bytes()).0 >> 56) as u8
            });
            // Short lengths, so that some records are complete.
            page[5] %= 16;
            (page[7], page[9]) = (0, 0);
            assert_eq!(records(&page).count(), 0);

            let end = PAGE_HEADER_BYTES + usize::from(u16::from_le_bytes([page[4], page[5]]));
            let checksum = crc32fast::hash(&page[CHECKSUM_BYTES..end.min(PAGE_BYTES)]);
            page[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
            assert!(records(&page).map(|record| record.encoded_len()).sum::<usize>() <= end);
        }
    }
}
