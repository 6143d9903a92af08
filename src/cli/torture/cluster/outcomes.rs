//! Converts the responses that a client gets into the types of the linearizability checkers (`raftmap::check`).
//!
//! The checkers know three outcomes of a write. A write is *done* if it was acknowledged, and must then take effect
//! exactly once. It is *refused* if the cluster has guaranteed that it was not applied. Otherwise its outcome is
//! *unknown*, and it may take effect at any later time, or never.

use std::time::Duration;

use bytes::Bytes;
use raftmap::check::{Outcome, Reply, ValueFingerprint};
use raftmap::errors::Pending;
use raftmap::results::{Command, Reply as Answer, Written};
use raftmap::{Error, Versioned};

/// Returns the value that a command writes, or `None` for a delete.
pub(crate) fn written_value(command: &Command) -> Option<Bytes> {
    match command {
        Command::Put { value, .. } | Command::Append { value, .. } | Command::CompareAndPut { value, .. } => {
            Some(value.clone())
        }
        Command::Delete { .. } => None,
    }
}

/// Converts the result of a write into its outcome. `returned_ns` is the time of the response, in nanoseconds since the
/// start of the run.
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

/// Retries a write under its original request id until its outcome is known.
///
/// `timeout` is called before each attempt, and returns the attempt's timeout or `None` to give up. Giving up returns
/// `Error::Unknown`. If an attempt fails with any other error, the outcome can no longer be learned, since the write
/// was already sent. That case is reported as `Error::SessionExpired`.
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

/// Converts the reply to a write. Returns `None` if the write exceeded a limit and was not applied.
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

/// Converts the result of a get, where `None` means that the key was absent.
pub(crate) fn history_reply_of_read(found: Option<&Versioned>) -> Reply {
    match found {
        Some(found) => Reply::Found { version: found.version, value: ValueFingerprint::of(&found.value) },
        None => Reply::Absent,
    }
}
