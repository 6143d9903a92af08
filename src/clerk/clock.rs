//! A clock that advances during system suspend, because leases expire on the cluster meanwhile.

use std::time::Duration;

/// The time since boot.
#[cfg(target_os = "linux")]
pub(in crate::clerk) fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// On other systems, time spent in suspend is not counted. Fencing tokens still expose a holder whose lease has expired.
#[cfg(not(target_os = "linux"))]
pub(in crate::clerk) fn now() -> Duration {
    use std::sync::OnceLock;
    use std::time::Instant;
    static BEGUN: OnceLock<Instant> = OnceLock::new();
    BEGUN.get_or_init(Instant::now).elapsed()
}
