//! Tunes glibc's allocator for a process that has little memory or address space.
//!
//! Safe Rust can change the allocator's settings only through environment variables, which glibc reads when the program
//! starts. So the process sets the variables and replaces itself, once, by an `exec` of the same command line.

use std::os::unix::process::CommandExt;
use std::path::Path;

use super::invocation;

use rustix::process::{Resource, getrlimit};

/// The setting for a process under `ulimit -v` or `ulimit -d`: all threads share one heap (arena). Otherwise each
/// thread reserves 64 MiB of address space, and cannot use the memory that another thread has freed.
const ONE_ARENA: [(&str, &str); 1] = [("MALLOC_ARENA_MAX", "1")];
/// The settings for a node with little memory: a buffer of 512 KiB or more gets its own mapping, which returns to the
/// system when the buffer is freed. Otherwise each thread's heap stays as large as it ever was while it held long
/// values.
///
/// Setting that threshold also stops glibc from adapting the trim threshold, whose default would return memory to the
/// system after every batch of writes. So the trim threshold is raised to 4 MiB.
const LONG_BUFFERS_ARE_UNMAPPED: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "524288"), ("MALLOC_TRIM_THRESHOLD_", "4194304")];
/// The memory limit in bytes up to which a node gets [`LONG_BUFFERS_ARE_UNMAPPED`]. With more memory, the node can
/// afford what the heaps keep, and keeping it saves page faults.
const SMALL_MEMORY_MAX: u64 = 512 << 20;
/// The environment variable that marks the second start, and so prevents an endless loop. The settings themselves
/// cannot serve as the mark, because glibc may remove them from the environment of a program with file capabilities.
const REEXEC_MARKER_VARIABLE: &str = "_RAFTMAP_REEXECUTED";

/// Restarts this command line in the same process, with the allocator settings that it needs. Settings that the user
/// has made are kept. `memory` is the memory limit in bytes, if the command runs a node.
///
/// Returns only if no restart is needed or possible. Call this before the first thread starts.
pub(super) fn reexec_with_allocator_settings(memory: Option<u64>) {
    let has_ulimit =
        [Resource::As, Resource::Data].into_iter().any(|resource| getrlimit(resource).current.is_some());
    let has_little_memory = memory.is_some_and(|bytes| bytes <= SMALL_MEMORY_MAX);

    let mut settings = Vec::new();
    if has_ulimit {
        settings.extend(ONE_ARENA);
    }
    if has_little_memory {
        settings.extend(LONG_BUFFERS_ARE_UNMAPPED);
    }
    settings.retain(|(name, _)| std::env::var_os(name).is_none());

    let uses_glibc = cfg!(all(target_os = "linux", target_env = "gnu"));
    let has_restarted = std::env::var_os(REEXEC_MARKER_VARIABLE).is_some();
    if !uses_glibc || settings.is_empty() || has_restarted {
        return;
    }

    settings.push((REEXEC_MARKER_VARIABLE, "1"));
    let Ok(mut command) = invocation::own_command() else { return };

    // If the user ran the program through the dynamic loader, the executable is the loader. It has removed its own
    // arguments, so the command line cannot be repeated.
    let is_loader = Path::new(command.get_program())
        .file_name()
        .is_some_and(|file| file.as_encoded_bytes().starts_with(b"ld-"));
    if is_loader {
        return;
    }

    // `exec` returns only if it fails. The process then continues with the default settings.
    let _error = command.args(invocation::command_line().into_iter().skip(1)).envs(settings).exec();
}
