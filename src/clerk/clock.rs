//! A clock that advances during system suspend, because leases expire on the cluster meanwhile.

use std::time::Duration;

#[cfg(target_os = "linux")]
const SUSPEND_AWARE_CLOCK_ID: rustix::time::ClockId = rustix::time::ClockId::Boottime;
/// Unlike Linux's, and unlike the clock behind `Instant`, it runs on during sleep (clock_gettime(3)).
#[cfg(target_vendor = "apple")]
const SUSPEND_AWARE_CLOCK_ID: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

/// The time since boot.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
pub(crate) fn time_since_boot() -> Duration {
    let now = rustix::time::clock_gettime(SUSPEND_AWARE_CLOCK_ID);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// On other systems, time spent in suspend is not counted. Fencing tokens still expose a holder whose lease has expired.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn time_since_boot() -> Duration {
    use std::sync::OnceLock;
    use std::time::Instant;
    static BEGUN: OnceLock<Instant> = OnceLock::new();
    BEGUN.get_or_init(Instant::now).elapsed()
}
