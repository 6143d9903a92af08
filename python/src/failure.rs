//! Chooses the Python exception for an error. The exceptions themselves are in `python/raftmap/_errors.py`.

use pyo3::prelude::*;
use raftmap::Error;

/// An exception that is yet to be raised. It holds no Python object, so a future can create it without the GIL.
pub(crate) struct Failure {
    /// The name of the exception's class.
    class: &'static str,
    message: String,
    /// Whether the same call may succeed later.
    is_retryable: bool,
}

impl Failure {
    /// Creates a failure that a retry does not mend.
    pub(crate) fn new(class: &'static str, message: impl Into<String>) -> Self {
        Self { class, message: message.into(), is_retryable: false }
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
        let error = Error::from(error);
        let class = match error {
            _ if error.is_in_doubt() => "UnknownOutcome",
            Error::TooLarge(_) => "TooLarge",
            Error::ReadOnly => "ReadOnly",
            Error::NoAnswer { .. }
            | Error::NotConnected { .. }
            | Error::NoLeader
            | Error::LeaderUnreached { .. }
            | Error::Contended
            | Error::DeadlineExceeded { .. } => "Timeout",
            _ => "NotDone",
        };

        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let message = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        Self { class, message, is_retryable: error.is_retryable() }
    }
}

impl Failure {
    /// Creates the exception.
    pub(crate) fn into_exception(self, py: Python<'_>) -> PyErr {
        let arguments = (self.class, self.message, self.is_retryable);
        match py.import("raftmap._errors").and_then(|errors| errors.call_method1("from_rust", arguments)) {
            Ok(exception) => PyErr::from_value(exception),
            Err(error) => error,
        }
    }
}
