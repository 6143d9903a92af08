//! A clock that keeps advancing while the system is suspended.
//!
//! `Instant` stands still while a machine sleeps, but the cluster's time goes on. A client that used `Instant` would
//! wake up and trust a lease that has long expired, or take an old state of the map for a recent one.

use std::time::Duration;

/// On Linux, `CLOCK_BOOTTIME` includes the time in suspend.
#[cfg(target_os = "linux")]
const SUSPEND_AWARE_CLOCK_ID: rustix::time::ClockId = rustix::time::ClockId::Boottime;
/// On Apple's systems, `CLOCK_MONOTONIC` includes the time in suspend, unlike the clock behind `Instant`
/// (clock_gettime(3)).
#[cfg(target_vendor = "apple")]
const SUSPEND_AWARE_CLOCK_ID: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

/// Returns the time since the system booted, including the time in suspend.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
pub(crate) fn time_since_boot() -> Duration {
    let now = rustix::time::clock_gettime(SUSPEND_AWARE_CLOCK_ID);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Returns the time since the first call. On these other systems, the time in suspend is not counted. Fencing tokens
/// still expose a lock holder whose lease has expired.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn time_since_boot() -> Duration {
    use std::sync::OnceLock;
    use std::time::Instant;

    static BEGUN: OnceLock<Instant> = OnceLock::new();
    BEGUN.get_or_init(Instant::now).elapsed()
}

/// Returns the wall clock in milliseconds since 1970, or 0 if it shows an earlier time.
pub(crate) fn unix_ms() -> u64 {
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
