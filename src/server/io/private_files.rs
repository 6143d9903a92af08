//! The clocks that a [private map](crate::Node::open) reads from its machine.

use crate::clerk::clock::time_since_boot;
pub(crate) use crate::clerk::clock::unix_ms;
use crate::replica::machine::{BootId, ClockReading};

/// Returns the id of the machine's current boot, if it is known, and a reading of the wall clock and the uptime.
pub(crate) fn read_machine_clocks() -> (Option<BootId>, ClockReading) {
    let boot =
        describe_boot().and_then(|text| blake3::hash(text.as_bytes()).as_bytes().first_chunk().copied());
    (boot.map(BootId), ClockReading::new(unix_ms(), time_since_boot()))
}

/// Returns a text that two processes have in common only if their uptimes can be compared. It includes the offsets of
/// the time namespace, which shift the uptime.
#[cfg(not(target_os = "macos"))]
fn describe_boot() -> Option<String> {
    let read = |path: &str| raftmap_process::without_forks(|| std::fs::read_to_string(path)).ok();
    let id = read("/proc/sys/kernel/random/boot_id").filter(|id| !id.trim().is_empty())?;
    Some(id + &read("/proc/self/timens_offsets").unwrap_or_default())
}

/// Returns a text that two processes have in common only if their uptimes can be compared.
#[cfg(target_os = "macos")]
fn describe_boot() -> Option<String> {
    use sysctl::Sysctl;
    sysctl::Ctl::new("kern.bootsessionuuid").ok()?.value_string().ok()
}
