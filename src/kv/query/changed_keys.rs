//! A summary of the [change history](super::history), by which a watch resumes after a restart.
//!
//! A restarted node's history begins at its snapshot, and a private map often writes one as it closes. A watch that
//! resumes from its last event is then a few entries behind the history, although those entries have changed other keys
//! only. So a node that stops keeps [`ChangedKeys`]: when each key has last changed before the snapshot.
//!
//! The summary is small, because it cuts older keys down to ever shorter prefixes. A prefix stands for all of its keys,
//! so it can cause a needless gap, but never hides a change.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::scan::Keys;
use crate::codec::octets;

/// The lengths to which keys are cut, from the newest changes to the oldest. The last leaves at most 256 keys and as many prefixes.
const KEY_LENGTHS: [usize; 6] = [usize::MAX, 32, 16, 8, 4, 1];
/// The bytes that the keys of each length may take. All of them fit into a state file.
const BYTES_PER_KEY_LENGTH: usize = 4_800;
/// The most bytes that a change takes beside its key.
const CHANGE_OVERHEAD_BYTES: usize = 13;

/// The keys that have changed between a log index and a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// The digest of the snapshot at which the summary ends.
    pub(crate) snapshot: [u8; 32],
    /// The summary has every change after this index.
    pub(crate) since: u64,
    /// The latest change of each key or prefix, newest first.
    pub(crate) changes: Vec<LatestChange>,
}

/// The latest change of a key, or of any key with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LatestChange {
    pub(crate) index: u64,
    #[serde(with = "octets")]
    pub(crate) key: Bytes,
    pub(crate) is_prefix: bool,
}

impl ChangedKeys {
    /// Summarises the `earlier` summary and the changes that follow it, each given as its index and key, in order.
    pub(super) fn extended(earlier: &Self, later: &[(u64, &[u8])], snapshot: [u8; 32]) -> Self {
        let later = later.iter().rev().map(|&(index, key)| (index, key, false));
        let older = earlier.changes.iter().map(|change| (change.index, &change.key[..], change.is_prefix));

        let mut changes = Vec::new();
        let mut listed = BTreeSet::new();
        let mut lengths = &KEY_LENGTHS[..];
        let mut bytes = 0;
        for (index, whole_key, was_prefix) in later.chain(older) {
            while let [length, shorter @ ..] = lengths {
                let key = whole_key.get(..*length).unwrap_or(whole_key);
                let is_prefix = was_prefix || key.len() < whole_key.len();
                if listed.contains(&(key, is_prefix)) {
                    break;
                }

                bytes += key.len() + CHANGE_OVERHEAD_BYTES;
                if bytes <= BYTES_PER_KEY_LENGTH || shorter.is_empty() {
                    listed.insert((key, is_prefix));
                    changes.push(LatestChange { index, key: Bytes::copy_from_slice(key), is_prefix });
                    break;
                }
                lengths = shorter;
                bytes = 0;
            }
        }
        Self { snapshot, since: earlier.since, changes }
    }

    /// Returns whether a watch of `keys` has certainly no change between the index `after` and the snapshot.
    pub(super) fn are_unchanged(&self, keys: &Keys, after: u64) -> bool {
        let mut later = self.changes.iter().take_while(|change| change.index > after);
        after >= self.since && !later.any(|change| change.may_concern(keys))
    }
}

impl LatestChange {
    fn may_concern(&self, keys: &Keys) -> bool {
        if !self.is_prefix {
            return keys.reaches(&self.key);
        }

        keys.reaches(&self.key) || keys.start_key().starts_with(&self.key)
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::random::SplitMix64;

    use super::*;

    fn extended(earlier: &ChangedKeys, changes: &[(u64, Vec<u8>)]) -> ChangedKeys {
        ChangedKeys::extended(
            earlier,
            &Vec::from_iter(changes.iter().map(|(at, key)| (*at, &key[..]))),
            [0; 32],
        )
    }

    #[test]
    fn a_summary_of_many_keys_is_small_and_hides_no_change() {
        let mut random = SplitMix64(1);
        let mut key = || {
            let length = 1 + random.draw() % 60;
            Vec::from_iter((0..length).map(|_| random.draw() as u8))
        };
        let changes = Vec::from_iter((1..=3_000).map(|index| (index, key())));
        let summary =
            changes.chunks(1_000).fold(ChangedKeys::default(), |summary, run| extended(&summary, run));

        assert!(crate::codec::encode(&summary, 31 << 10).is_ok());
        for (index, key) in changes.iter().step_by(7) {
            for keys in [Keys::prefix(key), Keys::prefix(&key[..1]), Keys::range(&key[..]..=&key[..])] {
                assert!(!summary.are_unchanged(&keys, index - 1), "{keys:?} at {index}");
            }
        }
    }

    #[test]
    fn a_range_is_unchanged_behind_many_changes_of_other_keys_but_not_before_the_summary() {
        let others = (12..3_000).map(|index| (index, format!("app/logs/{index:020}").into_bytes()));
        let changes = Vec::from_iter([(11, b"app/mail/1".to_vec())].into_iter().chain(others));
        let summary = extended(&ChangedKeys { since: 10, ..ChangedKeys::default() }, &changes);

        let is_unchanged = |prefix, after| summary.are_unchanged(&Keys::prefix(prefix), after);
        assert!(is_unchanged("app/mail/", 11) && !is_unchanged("app/mail/", 10));
        assert!(is_unchanged("other/", 10) && !is_unchanged("other/", 9));
    }
}
