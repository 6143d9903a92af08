//! How a script here can end other than well: a tool is missing, the machine refuses, or raftmap broke a
//! promise.

use std::fmt;

/// Why a script stopped.
#[derive(Debug)]
pub(crate) enum ScriptError {
    /// Something that it needs is not here: no verdict.
    Skipped(String),
    /// The scenery failed: no verdict either, and worth a look.
    SetupFailed(String),
    /// The check is red.
    CheckFailed(String),
}

pub(crate) type Result<T> = std::result::Result<T, ScriptError>;

impl ScriptError {
    /// The reason, without the verdict.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Skipped(message) | Self::SetupFailed(message) | Self::CheckFailed(message) => message,
        }
    }

    /// 1: red. 3: no verdict. 77: skipped, as automake has it.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::CheckFailed(_) => 1,
            Self::SetupFailed(_) => 3,
            Self::Skipped(_) => 77,
        }
    }
}

impl fmt::Display for ScriptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Skipped(message) => write!(f, "skipped: {message}"),
            Self::SetupFailed(message) => write!(f, "no verdict: {message}"),
            Self::CheckFailed(message) => write!(f, "RED: {message}"),
        }
    }
}

/// Turns any error into a setup failure, with a description of the attempted step.
pub(crate) trait SetupContext<T> {
    fn or_broken(self, doing: &str) -> Result<T>;
}

impl<T, E: fmt::Display> SetupContext<T> for std::result::Result<T, E> {
    fn or_broken(self, doing: &str) -> Result<T> {
        self.map_err(|error| ScriptError::SetupFailed(format!("{doing}: {error}")))
    }
}
