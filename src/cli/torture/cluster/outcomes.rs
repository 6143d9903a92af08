//! Converts the map's responses into the checkers' types.

use std::time::Duration;

use bytes::Bytes;
use raftmap::check::{Outcome, Reply, ValueFingerprint};
use raftmap::{Command, Error, Pending, Reply as Answer, Versioned, Written};

/// The value that a command writes.
pub(crate) fn written_value(command: &Command) -> Option<Bytes> {
    match command {
        Command::Put { value, .. } | Command::Append { value, .. } | Command::CompareAndPut { value, .. } => {
            Some(value.clone())
        }
        Command::Delete { .. } => None,
    }
}

/// A write's outcome. An unknown write may take effect later, or never.
pub(crate) fn history_outcome_of_write(result: &raftmap::Result<Written>, returned_ns: u64) -> Outcome {
    match result {
        Ok(Written { index, reply }) => match history_reply_of_write(reply) {
            Some(reply) => Outcome::Done { returned_ns, index: *index, reply },
            None => Outcome::Refused { returned_ns },
        },
        Err(Error::Unknown(_) | Error::SessionExpired) => Outcome::Unknown,
        // Every other error guarantees that the write was not applied, and the checkers verify that.
        Err(_) => Outcome::Refused { returned_ns },
    }
}

/// Retries a write under its original request id until its outcome is known. `timeout` returns each attempt's timeout, or `None`
/// to give up. Any other error leaves the outcome unknown, since the write was already sent, and is reported as an expired
/// session.
pub(crate) async fn resolve_unknown_outcome(
    mut pending: Pending,
    mut timeout: impl FnMut() -> Option<Duration>,
) -> raftmap::Result<Written> {
    while let Some(time) = timeout() {
        match pending.resolve(time).await {
            Ok(written) => return Ok(written),
            Err(Error::Unknown(again)) => pending = again,
            Err(_) => return Err(Error::SessionExpired),
        }
    }
    Err(Error::Unknown(pending))
}

/// A write's reply, or [`None`] if the write exceeded a limit and was not applied.
fn history_reply_of_write(answer: &Answer) -> Option<Reply> {
    match answer {
        Answer::Put { version } | Answer::Append { version, .. } | Answer::Swapped { version } => {
            Some(Reply::Stored { version: *version })
        }
        Answer::Mismatch { current } => Some(Reply::Mismatch { current: *current }),
        Answer::Delete { existed } => Some(Reply::Deleted { existed: *existed }),
        Answer::OutsideLimits(_) => None,
    }
}

/// A read's reply.
pub(crate) fn history_reply_of_read(found: Option<&Versioned>) -> Reply {
    match found {
        Some(found) => Reply::Found { version: found.version, value: ValueFingerprint::of(&found.value) },
        None => Reply::Absent,
    }
}
