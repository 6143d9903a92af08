//! The settings of the nodes that `raftmap torture` starts, and the bounds on their resources that the test enforces.
//!
//! The nodes get small limits, so that log compaction, snapshots and full disks occur within seconds. The first half of
//! this file has these limits. The second half derives from them how much log, disk and memory a correct node may use,
//! which `audit` checks after each *cycle* of faults.
//!
//! - A node's *disk* is simulated by a quota on its data directory, the option `--disk-quota`.
//! - A *segment* is one file of a node's write-ahead log.
//! - A run with `--large` gives the nodes little memory, so that they must move the map to
//!   [tables](raftmap::replica::tables). It fills the map with the *bulk*, a fixed set of keys with large values, and
//!   with many empty keys that have a TTL.

use std::time::Duration;

use raftmap::storage::segment_bytes;

/// The time that a healthy cluster gets for any one step, such as an election, a catch-up or a pending call. The run
/// fails if a step takes longer, so the timeout is long enough for a busy machine.
pub(crate) const CLUSTER_SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The extra `serve` arguments for every node. The value of `--disk-quota` must stay last, because
/// [`large_map_serve_args`] replaces that value.
pub(crate) const TORTURE_SERVE_ARGS: [&str; 6] =
    ["--max-raft-state", "256KiB", "--limit-value", "16KiB", "--disk-quota", "64MiB"];

/// Returns the extra `serve` arguments for a run with `--large`, in which each node's disk has the size `disk_quota`.
///
/// The nodes derive the quota of the map from that size. The scrub, which reads all tables to find damage, completes
/// several times in each cycle.
pub(crate) fn large_map_serve_args(disk_quota: &str) -> Vec<&str> {
    [&TORTURE_SERVE_ARGS[..5], &[disk_quota, "--scrub-period", "5s"]].concat()
}

/// The usual values of `--memory` with `--large`, in bytes. These nodes move the map to tables at 3 to 6 MiB.
pub(crate) const SMALL_NODE_MEMORY_LIMITS: [u64; 5] = [16 << 20, 20 << 20, 24 << 20, 28 << 20, 32 << 20];
/// The `--memory`, in bytes, of the occasional node that can keep a large map in memory.
pub(crate) const AMPLE_NODE_MEMORY: u64 = 256 << 20;
/// The number of keys in the [bulk](super::bulk). The bulk has 12 MiB at first, and up to a quarter less once its
/// deletes and puts balance.
pub(crate) const BULK_KEY_COUNT: u64 = 6_000;
/// The size of the largest value in the bulk. The average value has half this size.
pub(crate) const BULK_VALUE_BYTES_MAX: u64 = 4 << 10;

/// The value of `--max-raft-state` in [`TORTURE_SERVE_ARGS`], in bytes: the log size at which a node takes a snapshot.
pub(crate) const MAX_RAFT_STATE: u64 = 256 << 10;
/// The value of `--limit-value` in [`TORTURE_SERVE_ARGS`], in bytes.
const TORTURE_NODE_VALUE_SIZE_LIMIT: u64 = 16 << 10;
/// The value of `--disk-quota` in [`TORTURE_SERVE_ARGS`], in bytes.
pub(crate) const DISK_QUOTA: u64 = 64 << 20;
/// The default disk size of a node with `--large`, in bytes. This is also the largest size that a user may choose.
pub(crate) const LARGE_MAP_DISK_QUOTA: u64 = 256 << 20;
/// The smallest disk size of a node with `--large`, in bytes. On such a disk the map is near its quota.
pub(crate) const LARGE_MAP_DISK_QUOTA_MIN: u64 = 56 << 20;

/// Returns the number of [keys with a TTL](super::ttls) for disks of `disk_quota` bytes. The smallest disk gets 1,000
/// keys, and each further MiB adds 300, which makes 61,000 on the largest disk.
pub(crate) const fn ttl_key_count(disk_quota: u64) -> u64 {
    1_000 + 300 * (disk_quota.saturating_sub(LARGE_MAP_DISK_QUOTA_MIN) >> 20)
}

/// The name of the file that makes a node's disk full, by using up the quota of the data directory.
pub(crate) const DISK_FILLER_FILE_NAME: &str = "ballast";
/// The exit code of a node that refuses to start because its disk is full.
pub(crate) const NO_SPACE_EXIT_CODE: i32 = 5;

/// The size of the largest log entry: the largest value, plus an allowance for the key, the session and the framing.
const LOG_ENTRY_BYTES_MAX: u64 = TORTURE_NODE_VALUE_SIZE_LIMIT + 4_096;
/// The bound on the log after a node's latest snapshot. A node takes no more entries once its log has reached twice
/// `--max-raft-state`, but the last entry may overshoot that size.
pub(crate) const OBSERVED_LOG_BYTES_ALLOWED: u64 = 2 * MAX_RAFT_STATE + LOG_ENTRY_BYTES_MAX;
/// The number of log segments that a node may keep on disk beyond twice `--max-raft-state`.
///
/// A segment has a quarter of `--max-raft-state`, so a snapshot is due after four segments. Four extra segments are
/// allowed because a snapshot frees only whole segments. The other four are the segment that is being written, a spare
/// segment, a spare from before a restart, and a segment that is being created.
const EXTRA_LOG_SEGMENTS_ALLOWED: u64 = 4 + 4;
/// The most snapshot files on a node's disk: the current file, the previous file, and a file that is being written or
/// received.
const SNAPSHOT_FILES_MAX: u64 = 3;
/// The allowance for the parts of a snapshot that the audit does not see when it reads all keys after a cycle: client
/// sessions, and values that were temporarily large.
const EXTRA_SNAPSHOT_BYTES_ALLOWED: u64 = 128 << 10;
/// The bytes that a snapshot is assumed to need for each pair, in addition to the key and the value.
pub(crate) const SNAPSHOT_OVERHEAD_PER_PAIR: u64 = 64;

/// Returns the bound on the size of a data directory, for a map that never exceeded `map_bytes`. The directory holds
/// the log, some extra segments and the snapshot files. The file that makes a disk full must have been removed.
///
/// For example, a map of 512 KiB gives 512 KiB of log, 8 segments of 64 KiB and 3 snapshots of 640 KiB: about 2.9 MiB.
pub(crate) fn disk_bytes_max(map_bytes: u64) -> u64 {
    let segment = segment_bytes(Some(MAX_RAFT_STATE), LOG_ENTRY_BYTES_MAX as u32);
    2 * MAX_RAFT_STATE
        + EXTRA_LOG_SEGMENTS_ALLOWED * segment
        + SNAPSHOT_FILES_MAX * (map_bytes + EXTRA_SNAPSHOT_BYTES_ALLOWED)
}

/// Returns the approximate size of the bulk and of the keys with a TTL together, for disks of `disk_quota` bytes.
pub(crate) const fn bulk_bytes(disk_quota: u64) -> u64 {
    BULK_KEY_COUNT * (BULK_VALUE_BYTES_MAX / 2 + SNAPSHOT_OVERHEAD_PER_PAIR)
        + ttl_key_count(disk_quota) * SNAPSHOT_OVERHEAD_PER_PAIR
}

/// The bytes by which `--large` raises the bound on a data directory: five times [`bulk_bytes`]. That covers tables of
/// up to twice the size of the data, the output of their merge, and either tables that are arriving from the leader or
/// damaged tables that the node has set aside.
pub(crate) const BULK_DATA_EXTRA_DISK_BYTES_MAX: u64 = 5 * bulk_bytes(LARGE_MAP_DISK_QUOTA);

/// The bound on a node's peak resident memory. It is several times the usual 40 MB.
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
