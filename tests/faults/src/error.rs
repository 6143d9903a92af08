//! The errors that end a script: a missing tool, a failed setup, or a failed check of raftmap.

use std::fmt;

/// Why a script stopped.
#[derive(Debug)]
pub(crate) enum ScriptError {
    /// A required tool, device or privilege is missing, so the script did not run.
    Skipped(String),
    /// The test setup failed, so the result is inconclusive.
    SetupFailed(String),
    /// raftmap failed a check.
    CheckFailed(String),
}

pub(crate) type Result<T> = std::result::Result<T, ScriptError>;

impl ScriptError {
    /// The message, without the prefix that `Display` adds.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Skipped(message) | Self::SetupFailed(message) | Self::CheckFailed(message) => message,
        }
    }

    /// The exit code: 1 for a failed check, 3 for an inconclusive run, and 77, automake's convention, for a skipped script.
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
