//! Settings of glibc's allocator for a process with little memory or address space.
//!
//! Safe Rust can change them only by variables that are read when the program starts, so the process replaces itself once.

use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Resource, getrlimit};

/// For `ulimit -v` and `ulimit -d`. Otherwise each thread reserves 64 MiB of address space, and cannot use what another has freed.
const ONE_ARENA: [(&str, &str); 1] = [("MALLOC_ARENA_MAX", "1")];
/// Otherwise the heap of each thread keeps the most long values that it ever held. A fixed first threshold also fixes the second,
/// whose default would return memory after every batch.
const LONG_BUFFERS_ARE_UNMAPPED: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "524288"), ("MALLOC_TRIM_THRESHOLD_", "4194304")];
/// With more memory, what the heaps keep is a small part of the reserve, and saves page faults.
const SMALL_MEMORY_MAX: u64 = 512 << 20;
/// Marks the second start. The settings cannot: glibc may remove them from the environment of a program with file capabilities.
const REEXEC_MARKER_VARIABLE: &str = "_RAFTMAP_REEXECUTED";

/// Starts this command line again in the same process, with the settings that it needs and the user has not made. `memory` is a
/// node's limit. Returns if that is not needed or not possible. Call it before the first thread starts.
pub(super) fn reexec_with_allocator_settings(memory: Option<u64>) {
    let is_limited =
        [Resource::As, Resource::Data].into_iter().any(|resource| getrlimit(resource).current.is_some());
    let is_small = memory.is_some_and(|bytes| bytes <= SMALL_MEMORY_MAX);
    let mut settings = Vec::new();
    if is_limited {
        settings.extend(ONE_ARENA);
    }
    if is_small {
        settings.extend(LONG_BUFFERS_ARE_UNMAPPED);
    }
    settings.retain(|(name, _)| std::env::var_os(name).is_none());
    if !cfg!(all(target_os = "linux", target_env = "gnu"))
        || settings.is_empty()
        || std::env::var_os(REEXEC_MARKER_VARIABLE).is_some()
    {
        return;
    }
    settings.push((REEXEC_MARKER_VARIABLE, "1"));
    let mut arguments = std::env::args_os();
    let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) else { return };
    // The dynamic loader is the program if it was run by hand, and has taken its own arguments away.
    if !program.file_name().is_some_and(|file| file.as_encoded_bytes().starts_with(b"ld-")) {
        let _goes_on_as_it_is = Command::new(program).arg0(name).args(arguments).envs(settings).exec();
    }
}
