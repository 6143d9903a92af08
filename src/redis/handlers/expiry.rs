//! TTLs, expiry times and `TIME`. This is the only place in raftmap that uses the calendar time: this node's clock converts
//! between a client's absolute expiry time and a TTL.

use std::time::{Duration, UNIX_EPOCH};

use crate::redis::commands::Command;
use crate::redis::reply::{CommandResult, ErrorReply, Reply, refusal};
use crate::redis::resp::number;

/// Named after the options of `SET`: seconds or milliseconds, relative to now or to the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) enum ExpiryUnit {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl ExpiryUnit {
    pub(in crate::redis) fn named(option: &str) -> Option<Self> {
        let all = [("EX", Self::Ex), ("PX", Self::Px), ("EXAT", Self::ExAt), ("PXAT", Self::PxAt)];
        all.into_iter().find(|(name, _)| *name == option).map(|(_, unit)| unit)
    }

    fn milliseconds(self) -> u16 {
        match self {
            Self::Ex | Self::ExAt => 1_000,
            Self::Px | Self::PxAt => 1,
        }
    }

    /// The duration until `time`, or zero if it has passed.
    pub(in crate::redis) fn until(self, time: &[u8], command: &Command) -> Result<Duration, ErrorReply> {
        let now = i64::try_from(now().as_millis()).unwrap_or(i64::MAX);
        let from = match self {
            Self::Ex | Self::Px => now,
            Self::ExAt | Self::PxAt => 0,
        };
        let end =
            number(time)?.checked_mul(self.milliseconds().into()).and_then(|time| time.checked_add(from));
        let left = end.ok_or_else(|| invalid(command))?.saturating_sub(now);
        Ok(Duration::from_millis(u64::try_from(left).unwrap_or(0)))
    }

    /// The inverse of `until`, rounded to the unit.
    pub(in crate::redis) fn express(self, left: Duration) -> u128 {
        let time = match self {
            Self::Ex | Self::Px => left,
            Self::ExAt | Self::PxAt => now().saturating_add(left),
        };
        let unit = u128::from(self.milliseconds());
        (time.as_millis() + unit / 2) / unit
    }

    /// Like `until`, but rejects a `time` that is not positive.
    pub(in crate::redis) fn positive(self, time: &[u8], command: &Command) -> Result<Duration, ErrorReply> {
        if number(time)? > 0 { self.until(time, command) } else { Err(invalid(command)) }
    }
}

pub(in crate::redis) fn time(_: &Command) -> CommandResult {
    let now = now();
    let parts = [now.as_secs(), now.subsec_micros().into()];
    Ok(Reply::Array(parts.map(|part| Reply::text(part.to_string())).into()))
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn invalid(command: &Command) -> ErrorReply {
    refusal(format!("invalid expire time in '{}' command", command.name.to_lowercase()))
}
