//! The nodes' settings and resource bounds. Limits are small, so that log compaction, snapshots and full disks occur within
//! seconds.

use std::time::Duration;

use raftmap::storage::segment_bytes;

/// The time for each step that a healthy cluster must complete: an election, a catch-up, a pending call. Exceeding it fails the
/// run, so it is long enough for a busy machine.
pub(crate) const CLUSTER_SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Extra `serve` arguments for every node.
pub(crate) const TORTURE_SERVE_ARGS: [&str; 6] =
    ["--max-raft-state", "256KiB", "--limit-value", "16KiB", "--disk-quota", "64MiB"];

/// The same with `--large`. The quota of the map follows the disk, and a scrub passes several times in a cycle.
pub(crate) fn large_map_serve_args(disk_quota: &str) -> Vec<&str> {
    [&TORTURE_SERVE_ARGS[..5], &[disk_quota, "--scrub-period", "5s"]].concat()
}

/// With `--large`: the memories of nodes whose map moves to tables at 3 to 6 MiB, and of one that keeps it in memory.
pub(crate) const SMALL_NODE_MEMORY_LIMITS: [u64; 5] = [16 << 20, 20 << 20, 24 << 20, 28 << 20, 32 << 20];
pub(crate) const AMPLE_NODE_MEMORY: u64 = 256 << 20;
/// The [bulk](super::bulk) has 12 MiB at first, and up to a quarter less once its deletes and puts balance.
pub(crate) const BULK_KEY_COUNT: u64 = 6_000;
pub(crate) const BULK_VALUE_BYTES_MAX: u64 = 4 << 10;

/// The values in [`TORTURE_SERVE_ARGS`], in bytes.
pub(crate) const MAX_RAFT_STATE: u64 = 256 << 10;
const TORTURE_NODE_VALUE_SIZE_LIMIT: u64 = 16 << 10;
pub(crate) const DISK_QUOTA: u64 = 64 << 20;
/// With `--large`: the default, which is also the most; and the least, with which the map is near its quota.
pub(crate) const LARGE_MAP_DISK_QUOTA: u64 = 256 << 20;
pub(crate) const LARGE_MAP_DISK_QUOTA_MIN: u64 = 56 << 20;

/// With `--large`: the [keys with a TTL](super::ttls), from 1,000 on the smallest disk to 61,000 on the largest.
pub(crate) const fn ttl_key_count(disk_quota: u64) -> u64 {
    1_000 + 300 * (disk_quota.saturating_sub(LARGE_MAP_DISK_QUOTA_MIN) >> 20)
}

/// The file that uses up the quota of a node's data directory.
pub(crate) const DISK_FILLER_FILE_NAME: &str = "ballast";
/// The exit code of a node that starts on a full disk.
pub(crate) const NO_SPACE_EXIT_CODE: i32 = 5;

/// The largest log entry: a value, plus room for its key, session and framing.
const LOG_ENTRY_BYTES_MAX: u64 = TORTURE_NODE_VALUE_SIZE_LIMIT + 4_096;
/// The bound on the log after the latest snapshot. A node takes no more entries at twice `--max-raft-state`; one may overshoot.
pub(crate) const OBSERVED_LOG_BYTES_ALLOWED: u64 = 2 * MAX_RAFT_STATE + LOG_ENTRY_BYTES_MAX;
/// Segments allowed beyond twice `--max-raft-state`. A snapshot is due at four, as only whole segments are deleted. The other
/// four: the active one, a spare, a spare from before a restart, and one being created.
const EXTRA_LOG_SEGMENTS_ALLOWED: u64 = 4 + 4;
/// Snapshots on disk: the current one, the previous one, and one being written or received.
const SNAPSHOT_FILES_MAX: u64 = 3;
/// Snapshot bytes beyond what the audit reads after a cycle: sessions, and values that were temporarily large.
const EXTRA_SNAPSHOT_BYTES_ALLOWED: u64 = 128 << 10;
/// Snapshot overhead per key-value pair.
pub(crate) const SNAPSHOT_OVERHEAD_PER_PAIR: u64 = 64;

/// The bound on a data directory without ballast, if the keys and values of all retained cycles never exceeded `map_bytes`.
pub(crate) fn disk_bytes_max(map_bytes: u64) -> u64 {
    let segment = segment_bytes(Some(MAX_RAFT_STATE), LOG_ENTRY_BYTES_MAX as u32);
    2 * MAX_RAFT_STATE
        + EXTRA_LOG_SEGMENTS_ALLOWED * segment
        + SNAPSHOT_FILES_MAX * (map_bytes + EXTRA_SNAPSHOT_BYTES_ALLOWED)
}

/// Roughly the bytes of the bulk and of the keys with a TTL, on disks of this size.
pub(crate) const fn bulk_bytes(disk_quota: u64) -> u64 {
    BULK_KEY_COUNT * (BULK_VALUE_BYTES_MAX / 2 + SNAPSHOT_OVERHEAD_PER_PAIR)
        + ttl_key_count(disk_quota) * SNAPSHOT_OVERHEAD_PER_PAIR
}

/// What the bulk adds to the bound on a directory: tables of up to twice its size, their merge, and a transfer or quarantined tables.
pub(crate) const BULK_DATA_EXTRA_DISK_BYTES_MAX: u64 = 5 * bulk_bytes(LARGE_MAP_DISK_QUOTA);

/// The bound on a node's peak memory: several times the usual 40 MB.
pub(crate) const NODE_PEAK_MEMORY_BYTES_MAX: u64 = 128 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::size;

    #[test]
    fn the_bound_constants_equal_the_serve_flags_that_the_nodes_get() {
        let argument_bytes = |name: &str| {
            let at = TORTURE_SERVE_ARGS.iter().position(|argument| *argument == name).expect(name);
            size::parse_byte_size(TORTURE_SERVE_ARGS[at + 1]).expect(name)
        };
        assert_eq!(argument_bytes("--max-raft-state"), MAX_RAFT_STATE);
        assert_eq!(
            (argument_bytes("--limit-value"), argument_bytes("--disk-quota")),
            (TORTURE_NODE_VALUE_SIZE_LIMIT, DISK_QUOTA)
        );
        assert_eq!(large_map_serve_args("1GiB")[4..6], ["--disk-quota", "1GiB"]);
    }

    #[test]
    fn the_disk_and_log_bounds_are_small_multiples_of_the_log_limit() {
        let usual = disk_bytes_max(512 << 10);
        assert!((1 << 20..4 << 20).contains(&usual), "{usual}");
        assert!(usual < 20 * MAX_RAFT_STATE && OBSERVED_LOG_BYTES_ALLOWED < 3 * MAX_RAFT_STATE);
    }
}
