//! How a subcommand ends: its exit code, and its error message if it has failed.
//!
//! Scripts rely on the exit codes, above all on the difference between a write that was not done, which is safe to
//! repeat, and a write whose outcome is unknown. A subcommand reports an error as a [`CliFailure`], which pairs a
//! message with such a code. The `From` conversions at the end choose the code for the library's errors.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

pub(crate) use raftmap::chain;
use raftmap::net::identity::hide_private_keys;
use serde_json::{Map, Value};

use super::terminal::output::{self, OutputStyle};
use super::terminal::wording::with_flag_names;

/// The exit codes that `raftmap --help` documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CliExitCode {
    /// The command succeeded.
    Done = 0,
    /// A negative result: the key is absent, the version does not match, or corruption was found.
    No = 1,
    /// The arguments or the configuration are wrong. (clap uses the same code.)
    Usage = 2,
    /// A write may have happened or may still happen.
    Unknown = 3,
    /// The operation did not take effect, and never will.
    NotDone = 4,
    /// A storage error, or the data directory is in use.
    Storage = 5,
}

/// The process's exit code: a [`CliExitCode`], or the status of a child command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessExitCode(u8);

impl From<CliExitCode> for ProcessExitCode {
    fn from(exit: CliExitCode) -> Self {
        Self(exit as u8)
    }
}

impl From<ExitStatus> for ProcessExitCode {
    /// Follows the shell convention: 128 plus the signal's number if a signal killed the child.
    fn from(status: ExitStatus) -> Self {
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        Self(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
    }
}

impl From<ProcessExitCode> for u8 {
    fn from(code: ProcessExitCode) -> Self {
        code.0
    }
}

/// The result of a subcommand. An outcome that needs no error message, such as an absent key, is `Ok` with its exit
/// code.
pub(crate) type CliCommandResult = Result<CliExitCode, CliFailure>;

/// An error message with its exit code.
#[derive(Debug)]
pub(crate) struct CliFailure {
    exit: CliExitCode,
    /// The message for the user. `None` if nothing should be printed.
    message: Option<String>,
    /// Extra fields for the `--json` error object.
    details: Map<String, Value>,
}

/// Hints that the command appends to the library's error messages, as pairs of a phrase and the hint for a message with
/// that phrase.
///
/// The library knows neither the command's flags nor whether there is a cluster. Hints are selected by text and not by
/// type, because an error may arrive wrapped in another.
const ERROR_MESSAGE_HINTS: [(&str, &str); 5] = [
    ("no answer within ", "`raftmap status` shows which nodes answer, and what they wait for"),
    ("no space left for the log", "`raftmap status` shows which nodes are short of disk space"),
    ("set by the size of the disk", DISK_QUOTA_HINT),
    ("too small for another copy of the map", DISK_QUOTA_HINT),
    ("certificate does not allow", "so does `raftmap cert show`"),
];

/// A client cannot tell a small disk from a small `--disk-quota`.
const DISK_QUOTA_HINT: &str = "a node's --disk-quota counts as its disk: if it has one, raise that";

/// Appends the first matching hint from [`ERROR_MESSAGE_HINTS`] to a message, in parentheses.
fn with_error_hint(message: String) -> String {
    match ERROR_MESSAGE_HINTS.iter().find(|(phrase, _)| message.contains(phrase)) {
        Some((_, hint)) => format!("{message} ({hint})"),
        None => message,
    }
}

impl CliFailure {
    /// Creates a failure. Where `message` names options of the library, they are replaced by the command's flags.
    pub(crate) fn new(exit: CliExitCode, message: impl ToString) -> Self {
        let message = with_flag_names(&message.to_string()).into_owned();
        Self { exit, message: Some(message), details: Map::new() }
    }

    /// Creates a failure that ends the command with `exit`, and prints nothing.
    fn silent(exit: CliExitCode) -> Self {
        Self { exit, message: None, details: Map::new() }
    }

    /// Returns the message, which is empty for a silent failure.
    pub(crate) fn message(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }

    /// Sets the extra fields of the `--json` error object.
    pub(crate) fn with_details(self, details: Map<String, Value>) -> Self {
        Self { details, ..self }
    }

    /// Appends text to the message, after a semicolon.
    pub(crate) fn append_message(self, more: &str) -> Self {
        let message = format!("{}; {more}", self.message());
        Self { message: Some(message), ..self }
    }

    /// Replaces the exit code.
    pub(crate) fn with_exit(self, exit: CliExitCode) -> Self {
        Self { exit, ..self }
    }

    /// Creates a failure for wrong arguments or a wrong configuration.
    pub(crate) fn usage(message: impl ToString) -> Self {
        Self::new(CliExitCode::Usage, message)
    }

    /// Creates a failure for an operation that did not take effect, and never will.
    pub(crate) fn not_done(message: impl ToString) -> Self {
        Self::new(CliExitCode::NotDone, message)
    }

    /// Prints the message to stderr, and with `--json` also an error object to stdout. Returns the failure's exit code.
    pub(crate) fn print(self, style: OutputStyle) -> CliExitCode {
        let Some(message) = &self.message else { return self.exit };

        let message = with_error_hint(hide_private_keys(message).into_owned());
        super::terminal::stderr::queue_stderr_message(&format!("raftmap: {message}"), true);

        if style == OutputStyle::Json {
            let mut object = self.details;
            object.insert("error".into(), message.into());
            object.insert("exit_code".into(), (self.exit as u8).into());
            // If stdout is closed, the exit code still reports the failure.
            let _ignored = output::print_line(&Value::from(object).to_string());
        }
        self.exit
    }
}

impl From<raftmap::Error> for CliFailure {
    fn from(error: raftmap::Error) -> Self {
        match error {
            raftmap::Error::Unknown(ref pending) if pending.lacks_descriptors() => {
                Self::new(CliExitCode::Unknown, chain(&error))
            }
            // The request id is lost when this process exits, so the user can learn the outcome only by reading the key.
            raftmap::Error::Unknown(_) => Self::new(
                CliExitCode::Unknown,
                "the outcome is unknown: the write was sent, and no answer came in time; read the key to see \
                 whether it happened, now or a little later, before writing again",
            ),
            raftmap::Error::SessionExpired
            | raftmap::Error::Unfinished(_)
            | raftmap::Error::PartlyDone { .. } => Self::new(CliExitCode::Unknown, chain(&error)),
            raftmap::Error::Connect(error) => Self::usage(chain(&error)),
            // `Error` guarantees that every other variant means the call had no effect.
            _ => Self::not_done(chain(&error)),
        }
    }
}

/// Converts an error in printing a result. A broken pipe counts as success, because the reader has read all that it
/// wants.
impl From<io::Error> for CliFailure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::silent(CliExitCode::Done);
        }
        Self::not_done(format!("cannot print the result: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_have_their_documented_numbers() {
        let codes = [
            CliExitCode::Done,
            CliExitCode::No,
            CliExitCode::Usage,
            CliExitCode::Unknown,
            CliExitCode::NotDone,
            CliExitCode::Storage,
        ];
        assert_eq!(codes.map(|exit| exit as u8), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn library_error_messages_get_their_command_line_hints() {
        let messages = include_str!("../../tests/expected/errors.txt");
        for (phrase, hint) in ERROR_MESSAGE_HINTS {
            let message = messages.lines().find(|message| message.contains(phrase)).expect(phrase);
            assert!(with_error_hint(message.into()).contains(hint));
        }
    }

    /// A single node refuses writes while `status` says only that it is short of disk space.
    #[test]
    fn the_hint_for_a_lack_of_space_promises_no_full_disk() {
        let message = with_error_hint(raftmap::Error::NoSpace.to_string());
        assert!(message.ends_with("are short of disk space)"), "{message}");
    }

    #[test]
    fn library_errors_map_to_the_exit_codes_unknown_and_not_done() {
        assert_eq!(CliFailure::from(raftmap::Error::SessionExpired).exit, CliExitCode::Unknown);
        assert_eq!(CliFailure::from(raftmap::Error::NoLeader).exit, CliExitCode::NotDone);
        assert_eq!(CliFailure::from(raftmap::Error::NoSpace).exit, CliExitCode::NotDone);
    }
}
