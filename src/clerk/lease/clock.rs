//! A clock that runs on while the machine sleeps: what others have waited for meanwhile counts.

use std::time::Duration;

/// Time since the machine was started.
#[cfg(target_os = "linux")]
pub(in crate::clerk) fn now() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Elsewhere the time that the machine has slept is not seen: a token tells who comes too late.
#[cfg(not(target_os = "linux"))]
pub(in crate::clerk) fn now() -> Duration {
    use std::sync::OnceLock;
    use std::time::Instant;
    static BEGUN: OnceLock<Instant> = OnceLock::new();
    BEGUN.get_or_init(Instant::now).elapsed()
}
