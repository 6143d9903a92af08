//! Keeps glibc's allocator to one arena under `ulimit -v` or `ulimit -d`.
//!
//! Otherwise each thread reserves 64 MiB of address space, and cannot use what another has freed. Safe Rust can change that only by
//! a variable that is read when the program starts, so the process replaces itself once.

use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Resource, getrlimit};

const MALLOC_ARENA_MAX_VARIABLE: &str = "MALLOC_ARENA_MAX";

/// Starts this command line again in the same process, with one arena. Returns if that is not needed or not possible; the node then
/// derives a smaller quota. Call it before the first thread starts.
pub(super) fn reexec_with_one_malloc_arena() {
    let is_limited =
        [Resource::As, Resource::Data].into_iter().any(|resource| getrlimit(resource).current.is_some());
    if !cfg!(all(target_os = "linux", target_env = "gnu"))
        || !is_limited
        || std::env::var_os(MALLOC_ARENA_MAX_VARIABLE).is_some()
    {
        return;
    }
    let mut arguments = std::env::args_os();
    let (Ok(program), Some(name)) = (std::env::current_exe(), arguments.next()) else { return };
    // The dynamic loader is the program if it was run by hand, and has taken its own arguments away.
    if !program.file_name().is_some_and(|file| file.as_encoded_bytes().starts_with(b"ld-")) {
        let _goes_on_as_it_is =
            Command::new(program).arg0(name).args(arguments).env(MALLOC_ARENA_MAX_VARIABLE, "1").exec();
    }
}
