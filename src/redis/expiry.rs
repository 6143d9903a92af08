//! TTL and expiry time arguments. This is the only place in raftmap that uses the calendar time: this node's clock converts a
//! client's absolute expiry time into a TTL.

use std::time::{Duration, UNIX_EPOCH};

use super::commands::Command;
use super::resp::{Refusal, number, refusal};

/// Named after the options of `SET`: seconds or milliseconds, relative to now or to the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl Unit {
    pub(super) fn named(option: &str) -> Option<Self> {
        let all = [("EX", Self::Ex), ("PX", Self::Px), ("EXAT", Self::ExAt), ("PXAT", Self::PxAt)];
        all.into_iter().find(|(name, _)| *name == option).map(|(_, unit)| unit)
    }

    pub(super) fn milliseconds(self) -> u16 {
        match self {
            Self::Ex | Self::ExAt => 1_000,
            Self::Px | Self::PxAt => 1,
        }
    }

    /// The duration until `time`, or zero if it has passed.
    pub(super) fn until(self, time: &[u8], command: &Command) -> Result<Duration, Refusal> {
        let now = i64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
        let from = match self {
            Self::Ex | Self::Px => now,
            Self::ExAt | Self::PxAt => 0,
        };
        let end =
            number(time)?.checked_mul(self.milliseconds().into()).and_then(|time| time.checked_add(from));
        let left = end.ok_or_else(|| invalid(command))?.saturating_sub(now);
        Ok(Duration::from_millis(u64::try_from(left).unwrap_or(0)))
    }

    /// Like `until`, but rejects a `time` that is not positive.
    pub(super) fn positive(self, time: &[u8], command: &Command) -> Result<Duration, Refusal> {
        if number(time)? > 0 { self.until(time, command) } else { Err(invalid(command)) }
    }
}

fn invalid(command: &Command) -> Refusal {
    refusal(format!("invalid expire time in '{}' command", command.name.to_lowercase()))
}
