//! Times as commands name them. The one place of the product that looks at a date: a client names one, and this
//! node's clock makes a length of time of it.

use std::time::{Duration, UNIX_EPOCH};

use super::commands::Command;
use super::resp::{Refusal, number, refusal};

/// By the options of `SET`: seconds or milliseconds, from now on or since 1970.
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

    /// How long it is until `time`; zero where that has passed.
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

    /// The same, where only a time above 0 may be named.
    pub(super) fn positive(self, time: &[u8], command: &Command) -> Result<Duration, Refusal> {
        if number(time)? > 0 { self.until(time, command) } else { Err(invalid(command)) }
    }
}

fn invalid(command: &Command) -> Refusal {
    refusal(format!("invalid expire time in '{}' command", command.name.to_lowercase()))
}
