//! The writes of a recording, and the maps that a power cut may leave of them.
//!
//! Each writer has its own keys, and one write in flight. So after a cut its keys must be exactly as some prefix of its writes
//! left them: one with every write that was acknowledged, and none that was not sent yet.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::storage::random::SplitMix64;
use serde::{Deserialize, Serialize};

use crate::ledger::BlockLogPosition;

pub(super) const TTL_UNIT: Duration = Duration::from_secs(365 * 86_400);
pub(super) const WRITERS: usize = 4;
/// Keys of all writers. Key `n` belongs to writer `n % WRITERS`, so each table has keys of all.
pub(super) const KEYS: usize = 1024;

/// The version and value of each key that exists.
pub(super) type Pairs = BTreeMap<usize, (u64, Bytes)>;

/// A put, a delete, or a transaction of several.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RecordedWrite {
    /// The new value's length for each key; `None` deletes it.
    pub(super) changes: BTreeMap<usize, Option<usize>>,
    /// The version that the write gave to the keys that it put.
    pub(super) version: u64,
    pub(super) sent: BlockLogPosition,
    pub(super) acked: BlockLogPosition,
}

/// Each writer's writes, in order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WriteHistory(pub(super) [Vec<RecordedWrite>; WRITERS]);

pub(super) fn key_name(key: usize) -> String {
    format!("key/{key:04}")
}

/// The value that the `nth` write of a writer gives to `key`. No other write has the same value.
pub(super) fn value(key: usize, nth: usize, length: usize) -> Bytes {
    let stamp = format!("{key}@{nth} ");
    let mut random = SplitMix64((nth * KEYS + key) as u64);
    // Three quarters of the keys have values that do not compress.
    let mut byte = || if key < KEYS / 4 { b'.' } else { random.draw() as u8 };
    stamp.bytes().chain((0..length).map(|_| byte())).collect()
}

/// The TTL that a value is stored with. None ends during a run.
pub(super) fn ttl_of(value: &[u8]) -> Option<Duration> {
    let years = value.len() as u32 % 3;
    (years > 0).then(|| years * TTL_UNIT)
}

impl WriteHistory {
    /// The number of writes that were acknowledged by `at`.
    pub(super) fn acked_count(&self, at: BlockLogPosition) -> usize {
        self.0.iter().map(|writes| writes.partition_point(|write| write.acked <= at)).sum()
    }

    /// Returns the prefix of each writer's writes that results in `found`. Their positions are reset to 0, so that a later
    /// recording treats them as acknowledged from its start. The error names a wrong key.
    pub(super) fn surviving_writes(&self, found: &Pairs, at: BlockLogPosition) -> Result<Self, String> {
        let mut survivors = Self::default();
        for (writer, writes) in self.0.iter().enumerate() {
            let acked = writes.partition_point(|write| write.acked <= at);
            let sent = writes.partition_point(|write| write.sent <= at);
            let mut kept = sent;
            while let Some(wrong) = first_wrong_key(writer, &writes[..kept], found) {
                if kept == acked {
                    return Err(wrong);
                }
                kept -= 1;
            }
            let due = |write: &RecordedWrite| RecordedWrite { sent: 0, acked: 0, ..write.clone() };
            survivors.0[writer] = writes[..kept].iter().map(due).collect();
        }
        Ok(survivors)
    }
}

/// Describes the first key of `writer` whose state in `found` differs from the result of `writes`.
fn first_wrong_key(writer: usize, writes: &[RecordedWrite], found: &Pairs) -> Option<String> {
    let mut latest = vec![None; KEYS];
    for (nth, write) in writes.iter().enumerate() {
        for (key, length) in &write.changes {
            latest[*key] = length.map(|length| (write.version, nth, length));
        }
    }
    let describe = |pair: Option<&(u64, Bytes)>| match pair {
        Some((version, value)) => {
            format!("{} bytes {:?}... at version {version}", value.len(), value.slice(..value.len().min(12)))
        }
        None => "absent".into(),
    };
    (writer..KEYS).step_by(WRITERS).find_map(|key| {
        let due = latest[key].map(|(version, nth, length)| (version, value(key, nth, length)));
        let (due, found) = (due.as_ref(), found.get(&key));
        (due != found)
            .then(|| format!("{} is {}, and should be {}", key_name(key), describe(found), describe(due)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts how many of four fixed writes survive a cut at `at`; `None` expects a violation. `found` pairs each existing key
    /// with the number of the write that stored it.
    #[track_caller]
    fn check(at: BlockLogPosition, found: &[(usize, usize)], survivors: Option<usize>) {
        let changes: [&[(usize, Option<usize>)]; 4] =
            [&[(0, Some(9))], &[(0, Some(9))], &[(4, Some(9)), (8, Some(9))], &[(0, None)]];
        let mut history = WriteHistory::default();
        for (nth, changes) in (0..).zip(changes) {
            let changes = changes.iter().copied().collect();
            history.0[0].push(RecordedWrite { changes, version: nth, sent: 10 * nth, acked: 10 * nth + 5 });
        }
        let found = found.iter().map(|&(key, nth)| (key, (nth as u64, value(key, nth, 9)))).collect();
        assert_eq!(history.surviving_writes(&found, at).ok().map(|kept| kept.acked_count(0)), survivors);
    }

    #[test]
    fn a_write_in_flight_survives_whole_or_not_at_all() {
        check(22, &[(0, 1)], Some(2));
        check(22, &[(0, 1), (4, 2), (8, 2)], Some(3));
        check(22, &[(0, 1), (4, 2)], None);
    }

    #[test]
    fn a_lost_write_a_returned_key_and_an_unsent_write_are_found() {
        check(5, &[], None);
        check(15, &[(0, 0)], None);
        check(35, &[(4, 2), (8, 2)], Some(4));
        check(35, &[(0, 1), (4, 2), (8, 2)], None);
        check(7, &[(0, 1)], None);
        check(7, &[(0, 0), (1, 0)], None);
    }
}
