//! Remembers in the map how far an import has come, so that a repeated one goes on from there.
//!
//! A file has *parts*: its pairs, and the jobs of each queue. A part's *fingerprint* is the hash of its content, so it is the same
//! under any name, through a pipe, and in each export of an unchanged map. Its *bookmark* is the number of its pairs or jobs that
//! are dealt with. The transaction that stores some of them also moves the bookmark, provided that no other import has moved it.
//!
//! A bookmark is a pair in [`InternalSpace::Imports`]. Its name is a prefix that the client may write, and the fingerprint. Its
//! value is [`BOOKMARK_FORMAT`], and the number as 8 bytes in big-endian order.

use std::collections::BTreeMap;

use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Bytes;
use raftmap::settings::Limits;
use raftmap::{Clerk, Condition, Error, InternalSpace, Keys, QueueKeys, Transaction};

const BOOKMARK_FORMAT: u8 = 1;
/// The most bookmarks that stay after an import.
const BOOKMARKS_MAX: usize = 1_000;

/// A part of a file: the jobs of a queue, or with `None` the pairs.
type Part = Option<QueueKeys>;

/// The fingerprint of each part of a file.
#[derive(Default)]
pub(super) struct Fingerprints(BTreeMap<Part, [u8; 16]>);

impl Fingerprints {
    /// Adds the next `pair` of `part`.
    pub(super) fn add(&mut self, part: Part, pair: &ImportedPair) {
        // Two exports of one pair differ in what is left of its TTL.
        let times = [pair.ttl, pair.until].map(|time| time.filter(|_| pair.version == 0).unwrap_or_default());
        let [ttl, until] = times.map(|time| time.as_millis() as u64);
        let numbers = [pair.version, ttl, until, pair.key.len() as u64].map(u64::to_be_bytes);

        let hash = self.0.entry(part).or_default();
        let mut hasher = blake3::Hasher::new();
        hasher.update(hash).update(numbers.as_flattened()).update(&pair.key).update(&pair.value);
        hasher.finalize_xof().fill(hash);
    }
}

/// The bookmarks of one file.
pub(super) struct Bookmarks {
    /// The start of the keys of all bookmarks that this client stores.
    prefix: Bytes,
    fingerprints: Fingerprints,
}

/// A bookmark as it was read from the map.
pub(super) struct Bookmark {
    key: Vec<u8>,
    version: u64,
    /// The number of pairs or jobs that are dealt with.
    pub(super) passed: u64,
}

impl Bookmarks {
    /// Returns the bookmarks of a client that may write the keys that begin with `writable`.
    pub(super) fn new(writable: &[u8], fingerprints: Fingerprints) -> Self {
        Self { prefix: InternalSpace::Imports.key(writable), fingerprints }
    }

    /// Reads the bookmark of `part`. It stays at the start in a map whose `limits` leave no room for its key.
    pub(super) async fn read(
        &self,
        clerk: &Clerk,
        limits: &Limits,
        part: &Part,
    ) -> raftmap::Result<Bookmark> {
        let key = [&self.prefix[..], &self.fingerprints.0.get(part).copied().unwrap_or_default()].concat();
        let found = if limits.check_key(&key).is_ok() { clerk.get(&key).await? } else { None };
        let Some(found) = found else { return Ok(Bookmark { key, version: 0, passed: 0 }) };

        match found.value.split_last_chunk() {
            Some(([BOOKMARK_FORMAT], passed)) => {
                Ok(Bookmark { key, version: found.version, passed: u64::from_be_bytes(*passed) })
            }
            _ => {
                Err(Error::Unsupported("a later release has imported this file: upgrade this program".into()))
            }
        }
    }

    /// Deletes all but the [`BOOKMARKS_MAX`] bookmarks that have moved last.
    pub(super) async fn forget_oldest(&self, clerk: &Clerk) -> raftmap::Result<()> {
        let mut all = clerk.pairs(Keys::prefix(&self.prefix)).into_vec().await?;
        all.sort_unstable_by_key(|bookmark| std::cmp::Reverse(bookmark.version));
        for old in all.iter().skip(BOOKMARKS_MAX) {
            clerk.delete(&old.key).await?;
        }
        Ok(())
    }
}

impl Bookmark {
    /// Returns `steps`, which deal with the pairs or jobs up to the number `last`, with the move of this bookmark.
    pub(super) fn moved_with(&self, steps: Transaction, last: u64) -> Transaction {
        let steps = steps.when(Condition::at(&self.key, self.version));
        steps.put(&self.key, [&[BOOKMARK_FORMAT][..], &last.max(self.passed).to_be_bytes()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_bookmark_has_its_golden_bytes_and_only_the_latest_ones_stay() {
        let node = raftmap::Node::temporary().await.unwrap();
        let clerk = node.with_whole_keys();
        let limits = Limits::default();
        let mut fingerprints = Fingerprints::default();
        let pair =
            ImportedPair { line: 1, key: "k".into(), value: "v".into(), ttl: None, until: None, version: 7 };
        fingerprints.add(None, &pair);
        let bookmarks = Bookmarks::new(b"app/", fingerprints);
        let read = async || bookmarks.read(&clerk, &limits, &None).await.unwrap();

        let older =
            (0..BOOKMARKS_MAX).map(|number| InternalSpace::Imports.key(format!("app/{number}").as_bytes()));
        _ = clerk.commit(older.fold(Transaction::new(), |all, key| all.put(key, ""))).await.unwrap();
        let unmoved = read().await;
        _ = clerk.commit(unmoved.moved_with(Transaction::new(), 258)).await.unwrap();
        _ = clerk.commit(unmoved.moved_with(Transaction::new(), 1)).await.unwrap();
        bookmarks.forget_oldest(&clerk).await.unwrap();

        let hashed = [&[0; 23][..], &[7], &[0; 23], b"\x01kv"].concat();
        let key = [b"\xff\xffraftmap\xc1iapp/", &blake3::hash(&hashed).as_bytes()[..16]].concat();
        assert_eq!(clerk.get(key).await.unwrap().unwrap().value, &b"\x01\0\0\0\0\0\0\x01\x02"[..]);
        assert_eq!(read().await.passed, 258);
        assert_eq!(clerk.count(Keys::prefix(&bookmarks.prefix)).await.unwrap(), BOOKMARKS_MAX as u64);
    }
}
