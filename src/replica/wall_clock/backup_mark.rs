//! Tells a restore how old a backup is, so that its TTLs go on in real time.
//!
//! A backup has only log times. Its *mark* adds the offset between the wall clock and log time when it was taken. Like the
//! [marks of leases](crate::server::io::snapshot), it travels among the revoked keys of the configuration in the backup's
//! header, because release 0.8.0 refuses any new field. No certificate has such a fingerprint.

use std::time::Duration;

use super::{is_plausible, offset_between};
use crate::kv::LogTime;
use crate::raft::membership::configuration::{BAN_LIST_MAX, Configuration};

/// The first bytes of a mark, of which the last is the format version. The offset follows, and then zeros.
const MAGIC: [u8; 8] = *b"RAFTAGE\x01";

/// Records in the configuration of a backup that the wall clock shows `wall_ms` at `log_time`.
pub(crate) fn add_clock_mark(configuration: &mut Configuration, wall_ms: u64, log_time: LogTime) {
    if is_plausible(wall_ms) && configuration.revoked.len() < BAN_LIST_MAX {
        let mut mark = [0; 32];
        mark[..16].copy_from_slice(&[MAGIC, offset_between(wall_ms, log_time).to_le_bytes()].concat());
        configuration.revoked.insert(mark);
    }
}

/// Removes the mark from the configuration of a backup, and returns its offset in milliseconds.
pub(crate) fn take_clock_mark(configuration: &mut Configuration) -> Option<i64> {
    // A cluster that 0.8.0 has restored keeps the mark of that backup. The latest mark has the highest offset.
    let offsets = configuration.revoked.iter().filter_map(|key| key.strip_prefix(&MAGIC)?.first_chunk());
    let offset_ms = offsets.map(|offset| i64::from_le_bytes(*offset)).max();
    configuration.revoked.retain(|key| !key.starts_with(&MAGIC));
    offset_ms
}

/// Returns the time from `log_time` until the wall clock shows `wall_ms`, given their offset. Without one, returns zero.
pub(crate) fn time_since(log_time: LogTime, offset_ms: Option<i64>, wall_ms: u64) -> Duration {
    let then_ms = offset_ms.map(|offset_ms| log_time.0.saturating_add_signed(offset_ms));
    Duration::from_millis(then_ms.map_or(0, |then_ms| wall_ms.saturating_sub(then_ms)))
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::NodeId;

    use super::*;

    #[test]
    fn a_mark_has_its_golden_bytes_and_leaves_the_revoked_keys_as_they_were() {
        let mut configuration = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
        configuration.revoked.insert([0xff; 32]);
        let unmarked = configuration.clone();

        add_clock_mark(&mut configuration, 60_000, LogTime(7));
        assert_eq!(configuration, unmarked, "a clock in 1970 was never set");

        add_clock_mark(&mut configuration, (1 << 41) + 9, LogTime(7));
        let golden = [&b"RAFTAGE\x01\x02\0\0\0\0\x02"[..], &[0; 18]].concat();
        assert_eq!(configuration.revoked.first().unwrap()[..], golden);
        assert_eq!(take_clock_mark(&mut configuration), Some((1 << 41) + 2));
        assert_eq!(configuration, unmarked);
    }
}
