//! Checks that each node's log, disk and memory usage stay within the bounds in `settings`.
//!
//! raftmap promises to use bounded resources under any fault, so exceeding a bound fails the run like a lost write. The
//! check runs at the end of each cycle, on the healed cluster. It also records the peak usage for the report.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use raftmap::cluster::NodeStatus;
use tokio::time::{Instant, sleep};

use super::AUDIT_POLL_INTERVAL;
use crate::cli::terminal::output::print_note;
use crate::cli::torture::cluster::nodes::NodeProcesses;
use crate::cli::torture::large::excess_memory_use;
use crate::cli::torture::settings::{
    BULK_DATA_EXTRA_DISK_BYTES_MAX, NODE_PEAK_MEMORY_BYTES_MAX, OBSERVED_LOG_BYTES_ALLOWED, disk_bytes_max,
};
use crate::cli::torture::stats::{Problem, TortureStats};

/// Checks each node's log, disk and memory usage, and adds a problem to `stats` for each bound that is exceeded.
/// `map_bytes` is the largest size that the clients' keys and values have had so far.
///
/// # Errors
/// A node does not report its status, or a directory cannot be measured.
pub(crate) async fn check_resource_bounds(
    nodes: &NodeProcesses,
    map_bytes: u64,
    timeout: Duration,
    stats: &mut TortureStats,
) -> Result<(), Problem> {
    // Only a run with `--large` limits the nodes' memory. Its filler data needs additional disk space.
    let mut disk_bound = disk_bytes_max(map_bytes);
    if nodes.have_memory_limits() {
        disk_bound += BULK_DATA_EXTRA_DISK_BYTES_MAX;
    }

    for (id, status) in wait_for_all_statuses(nodes, timeout).await? {
        let log = status.raft_state_bytes;
        let log_fits = stats.log.record_and_is_within(log, OBSERVED_LOG_BYTES_ALLOWED);
        if !log_fits {
            stats.add_problem(format!(
                "node {id} keeps {log} bytes of log, above the bound of {OBSERVED_LOG_BYTES_ALLOWED}"
            ));
        }

        // Take the larger of the directory's measured size and the size that the node reports.
        let dir = nodes.directory(id);
        let disk =
            directory_bytes(&dir).map_err(|error| format!("cannot measure {}: {error}", dir.display()))?;
        let disk = disk.max(status.disk_bytes);
        let disk_fits = stats.disk.record_and_is_within(disk, disk_bound);
        if !disk_fits {
            stats.add_problem(format!(
                "node {id} takes {disk} bytes of disk, above the bound of {disk_bound}"
            ));
        }

        let Some(process) = nodes.pid(id) else { continue };
        let Some(memory) = peak_resident_bytes(process) else {
            static NOTE: Once = Once::new();
            NOTE.call_once(|| {
                print_note("raftmap: a node's peak memory is checked only on Linux without an emulator")
            });
            continue;
        };
        let memory_fits = stats.memory.record_and_is_within(memory, NODE_PEAK_MEMORY_BYTES_MAX);
        if !memory_fits {
            stats.add_problem(format!(
                "node {id} took {memory} bytes of memory, above the bound of {NODE_PEAK_MEMORY_BYTES_MAX}"
            ));
        }
    }

    // A map that is too large for a node's memory must have moved to tables.
    for (id, counters) in nodes.counters().await {
        if let Some((held, bound)) = excess_memory_use(&counters) {
            stats.add_problem(format!(
                "node {id} has {held} bytes of its map in memory, above the bound of {bound}"
            ));
        }
    }
    Ok(())
}

/// Polls the nodes until every running node responds, and returns their statuses by node id.
async fn wait_for_all_statuses(
    nodes: &NodeProcesses,
    timeout: Duration,
) -> Result<BTreeMap<u64, NodeStatus>, Problem> {
    let begun = Instant::now();
    while begun.elapsed() < timeout {
        let statuses = nodes.statuses_with_growing_timeout(begun.elapsed()).await;
        if statuses.len() == nodes.running_count() {
            return Ok(statuses);
        }
        sleep(AUDIT_POLL_INTERVAL).await;
    }

    Err(format!("the nodes did not all report their status within {timeout:?}"))
}

/// Returns the total size of the files in `dir`, without descending into subdirectories. A file that is deleted during
/// the listing counts as 0.
pub(crate) fn directory_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for file in std::fs::read_dir(dir)? {
        match file?.metadata() {
            Ok(metadata) => bytes += metadata.len(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// Returns the peak resident memory of the process with this id, or `None` if the system does not report it.
fn peak_resident_bytes(process: u32) -> Option<u64> {
    // An emulator's own memory would count as the node's. It writes the code that it runs, which raftmap never does.
    let mappings = std::fs::read(format!("/proc/{process}/maps")).ok()?;
    if String::from_utf8_lossy(&mappings).contains(" rwxp ") {
        return None;
    }

    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directorys_size_is_the_sum_of_its_files() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for (name, bytes) in [("a", 1_000), ("b", 24)] {
            std::fs::write(dir.path().join(name), vec![0; bytes]).expect("written");
        }
        assert_eq!(directory_bytes(dir.path()).expect("readable"), 1_024);
        assert!(directory_bytes(&dir.path().join("gone")).is_err(), "a missing directory is an error");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_peak_memory_of_the_test_process_is_read_as_above_a_mebibyte() {
        assert!(peak_resident_bytes(std::process::id()).is_some_and(|bytes| bytes > 1 << 20));
    }
}
