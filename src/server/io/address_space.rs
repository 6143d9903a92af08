//! Computes how much memory a limit on address space (`ulimit -v`) or on data (`ulimit -d`) leaves to a node.
//!
//! Unlike RAM and cgroups, these limits also count memory that is mapped but never used. Both count the stacks of
//! threads. The limit on address space also counts the program's code, and the *arena* of 64 MiB that glibc's allocator
//! reserves for each thread, up to a [maximum](limit_arenas). A thread cannot use the arena of another thread, so the process aborts once any thread has
//! used up its own arena and the rest of the limit.
//!
//! This module subtracts those mappings from the limits, and `memory` compares the result with the other limits.

use std::sync::OnceLock;

use raftmap_process::threads::limit_arenas;
use rustix::process::{Resource, getrlimit};

use super::memory::read_proc_file;

/// The size of a thread's stack, in bytes.
pub(super) const THREAD_STACK_BYTES: u64 = 2 << 20;

/// The bytes allowed for the buffers of the network and the log, which are mapped in full but seldom filled.
const MAPPED_BUFFER_BYTES: u64 = 16 << 20;

/// The bytes of address space that glibc reserves for an arena. Each thread gets its own arena, up to a maximum number.
const MALLOC_ARENA_BYTES: u64 = 64 << 20;

/// What the process had mapped when its first node started, and how many arenas it may add.
#[derive(Clone, Copy, Debug)]
struct InitialUsage {
    /// The bytes that counted against the limit on address space.
    address_space: u64,
    /// The bytes that counted against the limit on data.
    data: u64,
    /// The most arenas that the allocator creates besides its main arena.
    extra_arenas: u64,
}

/// The usage of this process, which is measured only if the process has a limit.
///
/// It is measured once. A later measurement would include the map itself, so the quota, which is derived from the
/// usable memory, would shrink as the map grows.
static INITIAL_MAPPINGS: OnceLock<InitialUsage> = OnceLock::new();

/// Returns whether an earlier call of [`usable_address_space_bytes`] has found a limit on address space or on data.
pub(super) fn is_address_space_limited() -> bool {
    INITIAL_MAPPINGS.get().is_some()
}

/// Returns the bytes that the limits leave to a node. `threads` returns the number of threads that the node starts.
/// Returns `None` if the process has neither limit.
pub(super) fn usable_address_space_bytes(threads: impl FnOnce() -> u64) -> Option<u64> {
    let address_space = getrlimit(Resource::As).current;
    let data = getrlimit(Resource::Data).current;
    if address_space.is_none() && data.is_none() {
        return None;
    }

    INITIAL_MAPPINGS.get_or_init(InitialUsage::measure).bytes_left_within_rlimits(
        address_space,
        data,
        threads(),
    )
}

impl InitialUsage {
    /// Reads the current usage from `/proc`, and the allocator's settings from the environment. A size that cannot be
    /// read counts as zero.
    fn measure() -> Self {
        let status = read_proc_file("/proc/self/status".as_ref()).unwrap_or_default();
        let bytes = |name| super::memory::parse_kb_field(&status, name).unwrap_or(0);

        let variable = |name| std::env::var(name).ok();
        let uses_glibc = cfg!(all(target_os = "linux", target_env = "gnu"));
        let extra_arenas = if uses_glibc {
            limit_arenas().unwrap_or_else(|| {
                malloc_arenas_max(variable("GLIBC_TUNABLES"), variable("MALLOC_ARENA_MAX"))
            }) - 1
        } else {
            0
        };

        Self { address_space: bytes("VmSize:"), data: bytes("VmData:"), extra_arenas }
    }

    /// Returns the bytes of address space that the allocator reserves for `threads` threads.
    fn arena_bytes(&self, threads: u64) -> u64 {
        self.extra_arenas.min(threads) * MALLOC_ARENA_BYTES
    }

    /// Returns the bytes that the tighter of the two limits leaves to a node with `threads` threads. `address_space`
    /// and `data` are the limits in bytes, and `None` means unlimited.
    fn bytes_left_within_rlimits(
        &self,
        address_space: Option<u64>,
        data: Option<u64>,
        threads: u64,
    ) -> Option<u64> {
        let buffers_and_stacks = MAPPED_BUFFER_BYTES + threads * THREAD_STACK_BYTES;
        let data_left = data.map(|limit| limit.saturating_sub(self.data + buffers_and_stacks));

        let address_space_left = address_space.map(|limit| {
            let before_arenas = limit.saturating_sub(self.address_space + buffers_and_stacks);
            let after_arenas = before_arenas.saturating_sub(self.arena_bytes(threads));

            // Even if the arenas take the whole limit, the map can use the memory inside one of them.
            let within_one_arena = before_arenas.min(MALLOC_ARENA_BYTES / 2);
            after_arenas.max(within_one_arena)
        });

        address_space_left.into_iter().chain(data_left).min()
    }
}

/// Returns the most arenas that glibc creates, given the environment variables `GLIBC_TUNABLES` (`tunables`) and
/// `MALLOC_ARENA_MAX` (`variable`). The tunable takes precedence.
fn malloc_arenas_max(tunables: Option<String>, variable: Option<String>) -> u64 {
    let tunables = tunables.unwrap_or_default();
    let tuned = tunables.split(':').rev().find_map(|tunable| tunable.strip_prefix("glibc.malloc.arena_max="));
    let set =
        tuned.or(variable.as_deref()).and_then(|number| number.parse().ok()).filter(|arenas| *arenas > 0);

    // By default glibc allows eight arenas per processor. That is about one for each of a node's threads, so the
    // default counts as unlimited.
    set.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usable_address_space_excludes_existing_mappings_stacks_and_arenas() {
        let left = |extra_arenas, address_space: Option<u64>, data: Option<u64>| {
            let process = InitialUsage { address_space: 50 << 20, data: 10 << 20, extra_arenas };
            let [address_space, data] = [address_space, data].map(|limit| limit.map(|limit| limit << 20));
            process.bytes_left_within_rlimits(address_space, data, 10).map(|bytes| bytes >> 20)
        };
        assert_eq!(left(0, None, None), None);
        assert_eq!(left(0, Some(512), None), Some(512 - 50 - 36));
        assert_eq!(left(3, Some(512), None), Some(512 - 50 - 36 - 3 * 64));
        assert_eq!(left(99, Some(2_048), None), Some(2_048 - 50 - 36 - 10 * 64));
        assert_eq!(left(99, Some(512), None), Some(32));
        assert_eq!(left(99, Some(2_048), Some(512)), Some(512 - 10 - 36));
    }

    #[test]
    fn the_arena_limit_is_parsed_from_the_environment_as_glibc_does() {
        let arenas =
            |tunables: &str, variable: &str| malloc_arenas_max(Some(tunables.into()), Some(variable.into()));
        assert_eq!([arenas("", "2"), arenas("a=1:glibc.malloc.arena_max=3", "2")], [2, 3]);
        assert_eq!([arenas("", "0"), arenas("", ""), malloc_arenas_max(None, None)], [u64::MAX; 3]);
    }
}
