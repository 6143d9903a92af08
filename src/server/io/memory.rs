//! Finds out how much memory this process may use.
//!
//! The *usable memory* is the smallest of the machine's RAM, the limits of the process's cgroups, what its resource
//! limits leave (see `address_space`), and the `memory` option. A node derives the sizes of its queues and caches from
//! that figure, and also its [quota](crate::cluster::Quota).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::address_space;
use crate::replica::sizes::MEMBER_MEMORY_MIN;
use crate::server::io::runtime::worker_thread_count;
use crate::wire::client::REQUEST_BYTES_MAX;

/// The ratio of the usable memory to the largest size of a single queue.
const MEMORY_TO_QUEUE_RATIO: u64 = 32;

/// The most threads that a node has besides those of its runtime: five permanent threads, and some for snapshots and
/// backups.
const NON_RUNTIME_THREADS_MAX: u64 = 10;

/// The number of threads that a private map has while it is written to.
const PRIVATE_MAP_THREADS: u64 = 7;

/// The least memory, in bytes, in which a busy member is safe. With less, the memory that the quota leaves free is too
/// small for the member's queues.
const MEMBER_SAFE_MEMORY_BYTES_MIN: u64 = 96 << 20;

/// Logs a warning if a member has so little usable `memory` that its quota cannot keep it from running out.
pub(crate) fn warn_if_low(memory: Option<u64>) {
    if let Some(memory) = memory
        && memory < MEMBER_SAFE_MEMORY_BYTES_MIN
    {
        tracing::warn!(
            "this member can use only {} MiB of memory, and may run out of it under load whatever the quota: leave it at least {} MiB",
            memory >> 20,
            MEMBER_SAFE_MEMORY_BYTES_MIN >> 20
        );
    }
}

/// Logs a warning, once per process, if the process occupies more than nine tenths of the `usable` bytes.
///
/// The maps do not shrink in response. The program's own use of memory goes up and down, whereas a map that has moved
/// to tables on disk never moves back.
pub(crate) fn warn_if_nearly_full(usable: u64) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);

    if HAS_WARNED.load(Ordering::Relaxed) {
        return;
    }

    let Some(resident) = resident_memory() else { return };
    if resident <= usable / 10 * 9 {
        return;
    }

    // Several maps may get here at once, and only the first one warns.
    let had_warned = HAS_WARNED.swap(true, Ordering::Relaxed);
    if !had_warned {
        tracing::warn!(
            "this process uses {} of the {} MiB that it may, all of which its maps count on: leave the program its part with the \
             option `memory`",
            resident >> 20,
            usable >> 20
        );
    }
}

/// Returns the usable memory in bytes. `given` is the node's `memory` option. Returns `None` if no limit is known.
pub(crate) fn usable_memory(given: Option<u64>) -> Option<u64> {
    let threads = || worker_thread_count() as u64 + NON_RUNTIME_THREADS_MAX;
    let within_rlimits = address_space::usable_address_space_bytes(threads);

    // Keep to the minimum, because other members would take a smaller figure for a mistake, and ignore it.
    let within_rlimits = within_rlimits.map(|bytes| bytes.max(MEMBER_MEMORY_MIN));
    within_rlimits.into_iter().chain(resident_memory_limit(given)).min()
}

/// Returns the smallest of `given`, the machine's RAM and the limits of this process's cgroups, in bytes. Returns
/// `None` if none of them is known.
pub(crate) fn resident_memory_limit(given: Option<u64>) -> Option<u64> {
    #[cfg(target_os = "macos")]
    let given = given.into_iter().chain(ram_of_macos());
    given.into_iter().chain(system_memory_limit(read_proc_file)).min()
}

/// Returns the bytes of RAM that this process occupies, without mapped files if the kernel reports those separately.
/// Returns `None` on systems other than Linux.
pub(crate) fn resident_memory() -> Option<u64> {
    let status = read_proc_file("/proc/self/status".as_ref())?;
    parse_kb_field(&status, "RssAnon:").or_else(|| parse_kb_field(&status, "VmRSS:"))
}

/// Returns whether the process has a resource limit that counts the stacks and heaps of its threads.
pub(crate) fn limit_counts_stacks() -> bool {
    address_space::is_address_space_limited()
}

/// Returns the bytes that the thread stacks of one more private map count against the process's resource limits.
/// Returns 0 if there is no such limit.
pub(crate) fn private_map_stack_bytes() -> u64 {
    if limit_counts_stacks() { PRIVATE_MAP_THREADS * address_space::THREAD_STACK_BYTES } else { 0 }
}

/// Finds the line of `text` that begins with `name`, such as `MemTotal: 8 kB`, and returns its value in bytes.
pub(crate) fn parse_kb_field(text: &str, name: &str) -> Option<u64> {
    let field = text.lines().find_map(|line| line.strip_prefix(name))?;
    field.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1_024)
}

/// Reads a file in `/proc` or `/sys`. Returns `None` if the file cannot be read.
pub(crate) fn read_proc_file(path: &Path) -> Option<String> {
    raftmap_process::read_proc_file(path).ok()
}

/// Returns the size limit of one queue, in bytes. That is `usual`, or less if the usable `memory` is small. Low memory
/// never reduces the limit below two requests of the largest size.
pub(crate) fn queue_bytes_max(usual: usize, memory: Option<u64>) -> usize {
    let Some(memory) = memory else { return usual };
    let affordable = usize::try_from(memory / MEMORY_TO_QUEUE_RATIO).unwrap_or(usize::MAX);
    usual.min(affordable.max(2 * REQUEST_BYTES_MAX))
}

/// Returns the machine's RAM in bytes.
#[cfg(target_os = "macos")]
fn ram_of_macos() -> Option<u64> {
    use sysctl::Sysctl;
    sysctl::Ctl::new("hw.memsize").ok()?.value_string().ok()?.parse().ok()
}

/// Returns the smallest of the machine's RAM and the limits of this process's cgroups, as Linux reports them. `read`
/// returns the content of a file.
fn system_memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let ram = read("/proc/meminfo".as_ref()).and_then(|text| parse_kb_field(&text, "MemTotal:"));
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits =
        groups.lines().flat_map(cgroup_limit_files).filter_map(|file| parse_cgroup_limit(&read(&file)?));
    limits.chain(ram).min()
}

/// Parses the limit in a cgroup's file, in bytes. Returns `None` for `max`, which cgroups version 2 writes for no
/// limit.
///
/// Version 1 hides the ancestors of a container's cgroup, but reports their limit in a line of `memory.stat`.
fn parse_cgroup_limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

/// Returns the files that may limit the memory of the cgroup in one `line` of `/proc/self/cgroup`.
///
/// The files of all ancestors are included. Their limits apply too, and a container sees its own cgroup as the root.
fn cgroup_limit_files(line: &str) -> Vec<PathBuf> {
    // A line has the form `id:controllers:path`.
    let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':')) else {
        return Vec::new();
    };

    // Version 2 of cgroups lists no controllers. Version 1 has a separate hierarchy for the memory controller.
    let (root, names): (_, &[&str]) = match controllers {
        "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes", "memory.stat"])
        }
        _ => return Vec::new(),
    };

    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    groups.flat_map(|group| names.iter().map(move |name| Path::new(root).join(group).join(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(groups: &str, files: &[(&str, &str)], expected: u64) {
        let system = [("/proc/meminfo", "MemTotal:  8 kB\nMemFree: 1 kB\n"), ("/proc/self/cgroup", groups)];
        let read = |path: &Path| {
            system
                .iter()
                .chain(files)
                .find(|(name, _)| Path::new(name) == path)
                .map(|(_, text)| (*text).to_owned())
        };
        assert_eq!(system_memory_limit(read), Some(expected));
    }

    #[test]
    fn the_memory_limit_is_the_smallest_of_ram_and_all_enclosing_cgroups() {
        check("", &[], 8_192);
        check("0::/a/b\n", &[("/sys/fs/cgroup/a/b/memory.max", "max\n")], 8_192);
        check(
            "0::/a/b\n",
            &[("/sys/fs/cgroup/a/b/memory.max", "7000\n"), ("/sys/fs/cgroup/a/memory.high", "6000\n")],
            6_000,
        );
        check("0::/\n", &[("/sys/fs/cgroup/memory.max", "5000\n")], 5_000);
        check(
            "5:cpu:/x\n4:blkio,memory:/a\n",
            &[("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "4000\n")],
            4_000,
        );
        check(
            "4:memory:/ecs/task/container\n",
            &[(
                "/sys/fs/cgroup/memory/memory.stat",
                "rss 0\nhierarchical_memory_limit 2000\nhierarchical_memsw_limit 1\n",
            )],
            2_000,
        );
        check("4:memory:/docker/1f\n", &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n")], 3_000);
        check(
            "4:memory:/\n",
            &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")],
            8_192,
        );
    }
}
