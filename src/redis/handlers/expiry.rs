//! Converts between the expiry times of Redis commands and the map's TTLs, and implements `TIME`.
//!
//! The map knows only TTLs, which are durations, but a client may give or ask for an absolute time. This node's
//! calendar clock converts between the two. No other part of the listener reads that clock.

use std::time::{Duration, UNIX_EPOCH};

use crate::redis::commands::RedisCommand;
use crate::redis::reply::{CommandResult, ErrorReply, RespReply, err_reply};
use crate::redis::resp::parse_integer_arg;

/// The form in which a command gives or returns an expiry time. The variants are named after the options of `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) enum ExpiryForm {
    /// Seconds from now.
    Ex,
    /// Milliseconds from now.
    Px,
    /// Seconds since the Unix epoch.
    ExAt,
    /// Milliseconds since the Unix epoch.
    PxAt,
}

impl ExpiryForm {
    /// Returns the form that an option in upper case names, or `None` for any other option.
    pub(in crate::redis) fn from_option_name(option: &str) -> Option<Self> {
        match option {
            "EX" => Some(Self::Ex),
            "PX" => Some(Self::Px),
            "EXAT" => Some(Self::ExAt),
            "PXAT" => Some(Self::PxAt),
            _ => None,
        }
    }

    fn millis_per_unit(self) -> u16 {
        match self {
            Self::Ex | Self::ExAt => 1_000,
            Self::Px | Self::PxAt => 1,
        }
    }

    /// Parses an expiry time in this form. Returns the duration until that time, or zero if the time has passed.
    /// `command` is needed only for the error message.
    pub(in crate::redis) fn parse_ttl(
        self,
        time: &[u8],
        command: &RedisCommand,
    ) -> Result<Duration, ErrorReply> {
        let now = i64::try_from(unix_time().as_millis()).unwrap_or(i64::MAX);
        let origin = match self {
            Self::Ex | Self::Px => now,
            Self::ExAt | Self::PxAt => 0,
        };

        // Compute the expiry in milliseconds since the epoch. As in Redis, an overflow is an error.
        let expires_at = parse_integer_arg(time)?
            .checked_mul(self.millis_per_unit().into())
            .and_then(|time| time.checked_add(origin));
        let left = expires_at.ok_or_else(|| invalid_expiry_error(command))?.saturating_sub(now);
        Ok(Duration::from_millis(u64::try_from(left).unwrap_or(0)))
    }

    /// Expresses the remaining TTL `left` in this form, rounded to the nearest unit. This is the inverse of
    /// `parse_ttl`.
    pub(in crate::redis) fn ttl_in_unit(self, left: Duration) -> u128 {
        let time = match self {
            Self::Ex | Self::Px => left,
            Self::ExAt | Self::PxAt => unix_time().saturating_add(left),
        };
        let unit = u128::from(self.millis_per_unit());
        (time.as_millis() + unit / 2) / unit
    }

    /// Parses an expiry time as `parse_ttl` does, but rejects a number that is zero or negative.
    pub(in crate::redis) fn parse_positive_ttl(
        self,
        time: &[u8],
        command: &RedisCommand,
    ) -> Result<Duration, ErrorReply> {
        if parse_integer_arg(time)? > 0 {
            self.parse_ttl(time, command)
        } else {
            Err(invalid_expiry_error(command))
        }
    }
}

/// `TIME`: replies with this node's Unix time, as seconds and microseconds.
pub(in crate::redis) fn time(_: &RedisCommand) -> CommandResult {
    let now = unix_time();
    let parts = [now.as_secs(), now.subsec_micros().into()];
    Ok(RespReply::Array(parts.map(|part| RespReply::bulk_string(part.to_string())).into()))
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn invalid_expiry_error(command: &RedisCommand) -> ErrorReply {
    err_reply(format!("invalid expire time in '{}' command", command.name.to_lowercase()))
}
