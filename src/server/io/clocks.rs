//! Reads the machine's clocks, from which the replica derives [log time](crate::replica::machine::time).

use std::cell::Cell;
use std::time::Duration;

use crate::clerk::clock::time_since_boot;
pub(crate) use crate::clerk::clock::unix_ms;
use crate::wire::notes::{BootId, ClockReading};

/// The clocks of this machine.
pub(crate) struct MachineClocks {
    boot: BootId,
    /// What the next reading adds to the wall clock.
    ahead: Cell<Duration>,
}

impl MachineClocks {
    /// Finds out which boot this is. With `ahead_at_boot`, it seems to be a new one, whose clock is that far ahead at first.
    pub(crate) fn new(ahead_at_boot: Option<Duration>) -> Self {
        // An unknown boot must differ from all others.
        let known = describe_boot().filter(|_| ahead_at_boot.is_none());
        let text = known.unwrap_or_else(|| format!("{} {:?}", unix_ms(), time_since_boot()));

        let mut boot = BootId::default();
        blake3::Hasher::new().update(text.as_bytes()).finalize_xof().fill(&mut boot.0);
        Self { boot, ahead: Cell::new(ahead_at_boot.unwrap_or_default()) }
    }

    pub(crate) fn read(&self) -> ClockReading {
        // In this order, a delay between the two makes a gap shorter, and never longer.
        let wall_ms = unix_ms().saturating_add(self.ahead.take().as_millis() as u64);
        ClockReading { boot: self.boot, uptime_ms: time_since_boot().as_millis() as u64, wall_ms }
    }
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
