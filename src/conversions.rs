//! Converts the crate's other errors into [`Error`], so that one `Result` serves a whole program.
//!
//! An error that wraps the [`Error`] of a call is unwrapped, so that a write with an unknown outcome is still
//! recognized as such. An error about a change that continues in the cluster becomes [`Error::Unfinished`]. Any other
//! error becomes [`Error::Other`].

use raftmap_net::IdentityError;

use crate::Error;
use crate::admin::InitError;
use crate::backup::BackupError;
use crate::cluster::{Fault, StopReason};
use crate::errors::{
    AddressError, BulkLoadStopCause, ClusterUuidError, ConfigError, LoadError, MemberError, OptionsError,
    SourceError, StartError,
};
use crate::restore::RestoreError;

/// Implements the conversion of each listed error type into [`Error::Other`].
macro_rules! others {
    ($($other:ty),*) => {$(
        impl From<$other> for Error {
            fn from(error: $other) -> Self {
                Self::Other(error.into())
            }
        }
    )*};
}

others!(
    StartError,
    ConfigError,
    OptionsError,
    IdentityError,
    AddressError,
    ClusterUuidError,
    Fault,
    StopReason
);
others!(BackupError, RestoreError, SourceError);
#[cfg(feature = "redis")]
others!(crate::redis::ListenError);

// A program meets these two while it prepares a start: `free_addresses` returns an I/O error, and parsing a listen
// address returns the other.
others!(std::io::Error, std::net::AddrParseError);

impl From<MemberError> for Error {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::Call(error) => error,
            MemberError::Unfinished { .. } => Self::Unfinished(error.into()),
            MemberError::NoMajority(_)
            | MemberError::LastVoter
            | MemberError::Older { .. }
            | MemberError::RefusedLate { .. }
            | MemberError::Refused(_) => Self::Other(error.into()),
        }
    }
}

impl From<InitError> for Error {
    fn from(error: InitError) -> Self {
        match error {
            InitError::Connect(error) => Self::Connect(error),
            InitError::Unfinished { .. } => Self::Unfinished(error.into()),
            InitError::Members(_) | InitError::Refused(_) | InitError::NotReady(_) => {
                Self::Other(error.into())
            }
        }
    }
}

/// Keeps only the cause of a failed load, within [`Error::PartlyDone`] if rows were stored.
impl<E: Into<Box<dyn std::error::Error + Send + Sync>>, P> From<LoadError<E, P>> for Error {
    fn from(error: LoadError<E, P>) -> Self {
        let cause = match error.cause {
            BulkLoadStopCause::Map(error) => error,
            // The source of the rows may be another map, whose error is then passed on as it is.
            BulkLoadStopCause::Row(error) => error.into().downcast().map_or_else(Self::Other, |error| *error),
        };
        cause.after_writes(error.stored)
    }
}

#[cfg(feature = "mapreduce")]
impl From<crate::mapreduce::Error> for Error {
    fn from(error: crate::mapreduce::Error) -> Self {
        // Even a failed call stays wrapped, because the job's message says that the job can be resumed. `is_in_doubt`
        // still finds the wrapped error.
        Self::Other(error.into())
    }
}

#[cfg(feature = "json")]
impl From<crate::typed::TypedError> for Error {
    fn from(error: crate::typed::TypedError) -> Self {
        use crate::typed::TypedError::{Call, Key, KeyType, Overlap, Value};
        match error {
            Call(error) => error,
            Value { .. } | Key { .. } | KeyType { .. } | Overlap { .. } => Self::Other(error.into()),
        }
    }
}
