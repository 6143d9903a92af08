//! Chooses the Python exception for an error. The exceptions themselves are in `python/raftmap/_errors.py`.

use std::time::Duration;

use pyo3::prelude::*;
use raftmap::Error;

use crate::exit::call_python;

/// An exception that is yet to be raised. It holds no Python object, so a future can create it without the GIL.
pub(crate) struct Failure {
    /// The name of the exception's class.
    class: &'static str,
    message: String,
    /// Whether the same call may succeed later.
    is_retryable: bool,
    /// The call's deadline, if the call found no connection.
    unconnected_within: Option<Duration>,
    /// Whether servers have answered the call, but none as the leader.
    lacks_leader: bool,
    /// The number of keys that a bulk call had changed before it failed.
    done: u64,
}

impl Failure {
    /// Creates a failure that a retry does not mend.
    pub(crate) fn new(class: &'static str, message: impl Into<String>) -> Self {
        Self {
            class,
            message: message.into(),
            is_retryable: false,
            unconnected_within: None,
            lacks_leader: false,
            done: 0,
        }
    }

    /// Creates a `Timeout`.
    pub(crate) fn timeout(message: impl Into<String>) -> Self {
        Self { is_retryable: true, ..Self::new("Timeout", message) }
    }
}

/// The conversion drops the `Pending` of an unknown outcome, which would block later writes if it were kept.
impl<E> From<E> for Failure
where
    Error: From<E>,
{
    fn from(error: E) -> Self {
        let (error, done) = match Error::from(error) {
            Error::PartlyDone { done, cause, .. } => (*cause, done),
            error => (error, 0),
        };
        let class = match error {
            _ if error.is_in_doubt() => "UnknownOutcome",
            Error::TooLarge(_) => "TooLarge",
            Error::InsideTransaction => "RuntimeError",
            Error::JobLost => "JobLost",
            Error::ReadOnly => "ReadOnly",
            Error::HistoryLost { .. } => "HistoryLost",
            Error::QuotaExceeded { .. } | Error::NoSpace => "Full",
            Error::NoAnswer { .. }
            | Error::NotConnected { .. }
            | Error::NoLeader
            | Error::NoQuorum { .. }
            | Error::NotReady { .. }
            | Error::LeaderUnreached { .. }
            | Error::Contended
            | Error::DeadlineExceeded { .. } => "Timeout",
            _ => "NotDone",
        };

        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let message = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        let unconnected_within =
            if let Error::NotConnected { deadline, .. } = error { Some(deadline) } else { None };
        let lacks_leader = matches!(error, Error::NoLeader);
        Self { class, message, is_retryable: error.is_retryable(), unconnected_within, lacks_leader, done }
    }
}

impl Failure {
    /// Corrects the failure of a call that has taken `time`. The library has one error for servers that do not answer and for
    /// servers that refuse this client's identity, but it reports a refusal at once. No retry mends a refusal.
    pub(crate) fn after(self, time: Duration) -> Self {
        match self.unconnected_within {
            Some(deadline) if time < deadline / 2 => {
                Self { done: self.done, ..Self::new("NotDone", self.message) }
            }
            _ => self,
        }
    }

    pub(crate) fn lacks_leader(&self) -> bool {
        self.lacks_leader
    }

    /// Creates the exception.
    pub(crate) fn into_exception(self, py: Python<'_>) -> PyErr {
        let arguments = (self.class, self.message, self.is_retryable, self.done);
        match call_python(py, || py.import("raftmap._errors")?.call_method1("from_rust", arguments)) {
            Ok(exception) => PyErr::from_value(exception),
            Err(error) => error,
        }
    }
}
