//! What is left of a limit on address space (`ulimit -v`) or on data (`ulimit -d`).
//!
//! Unlike RAM and cgroups, these count memory that is mapped and never used: the stacks of threads, and in address space also the
//! program's code and 64 MiB that glibc's allocator reserves for each thread. A thread cannot use another's reservation, and the
//! process aborts once it has used up its own and the rest of the limit.

use std::sync::OnceLock;

use rustix::process::{Resource, getrlimit};

use super::memory::read_proc_file;

/// The stack of a thread.
pub(super) const THREAD_STACK_BYTES: u64 = 2 << 20;
/// The buffers of the network and the log, which are mapped in full and seldom filled.
const MAPPED_BUFFER_BYTES: u64 = 16 << 20;
/// What glibc reserves for an arena. It gives each thread its own, up to a maximum number.
const MALLOC_ARENA_BYTES: u64 = 64 << 20;

/// What a process had mapped when its first node started, and the most arenas that it gets besides the main one.
#[derive(Clone, Copy, Debug)]
struct InitialUsage {
    address_space: u64,
    data: u64,
    extra_arenas: u64,
}

/// Measured once: later figures include the map, and a quota must not move with them. Unset without a limit.
static INITIAL_MAPPINGS: OnceLock<InitialUsage> = OnceLock::new();

/// Whether [`usable_address_space_bytes`] has found a limit.
pub(super) fn is_address_space_limited() -> bool {
    INITIAL_MAPPINGS.get().is_some()
}

/// The bytes that the limits leave to a node that starts this many threads. `None`: there is no such limit.
pub(super) fn usable_address_space_bytes(threads: impl FnOnce() -> u64) -> Option<u64> {
    let [address_space, data] = [Resource::As, Resource::Data].map(|resource| getrlimit(resource).current);
    address_space.or(data)?;
    let threads = threads();
    let process = INITIAL_MAPPINGS.get_or_init(|| {
        let process = InitialUsage::measure();
        if address_space.is_some_and(|limit| process.arena_bytes(threads) > limit / 4) {
            tracing::warn!(
                "the allocator reserves much of this process's limit on address space, which lowers the quota: start the process \
                 with MALLOC_ARENA_MAX=1"
            );
        }
        process
    });
    process.bytes_left_within_rlimits(address_space, data, threads)
}

impl InitialUsage {
    fn measure() -> Self {
        let status = read_proc_file("/proc/self/status".as_ref()).unwrap_or_default();
        let bytes = |name| super::memory::parse_kb_field(&status, name).unwrap_or(0);
        let setting = |name| std::env::var(name).ok();
        let extra_arenas = match cfg!(all(target_os = "linux", target_env = "gnu")) {
            true => malloc_arenas_max(setting("GLIBC_TUNABLES"), setting("MALLOC_ARENA_MAX")) - 1,
            false => 0,
        };
        Self { address_space: bytes("VmSize:"), data: bytes("VmData:"), extra_arenas }
    }

    fn arena_bytes(&self, threads: u64) -> u64 {
        self.extra_arenas.min(threads) * MALLOC_ARENA_BYTES
    }

    fn bytes_left_within_rlimits(
        &self,
        address_space: Option<u64>,
        data: Option<u64>,
        threads: u64,
    ) -> Option<u64> {
        let left = |limit: u64, mapped: u64| {
            limit.saturating_sub(mapped + MAPPED_BUFFER_BYTES + threads * THREAD_STACK_BYTES)
        };
        let address_space = address_space.map(|limit| {
            let left = left(limit, self.address_space);
            // Where arenas take everything, the map still has the room within one of them.
            left.saturating_sub(self.arena_bytes(threads)).max(left.min(MALLOC_ARENA_BYTES / 2))
        });
        address_space.into_iter().chain(data.map(|limit| left(limit, self.data))).min()
    }
}

/// The most arenas that glibc makes, by the two variables that set it.
fn malloc_arenas_max(tunables: Option<String>, variable: Option<String>) -> u64 {
    let tunables = tunables.unwrap_or_default();
    let tuned = tunables.split(':').rev().find_map(|tunable| tunable.strip_prefix("glibc.malloc.arena_max="));
    let set =
        tuned.or(variable.as_deref()).and_then(|number| number.parse().ok()).filter(|arenas| *arenas > 0);
    // The default is eight for each of the machine's processors, so about one for each of a node's threads.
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
