//! Exit codes for scripts, and error messages.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};

pub(crate) use raftmap::chain;
use serde_json::{Map, Value};

use super::terminal::output::{self, Style};
use super::terminal::wording::translate_to_flags;

/// The documented exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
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

/// The process's exit code: an [`Exit`], or the status of a child command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessCode(u8);

impl From<Exit> for ProcessCode {
    fn from(exit: Exit) -> Self {
        Self(exit as u8)
    }
}

impl From<ExitStatus> for ProcessCode {
    /// Follows the shell convention: 128 plus the signal's number if a signal killed the child.
    fn from(status: ExitStatus) -> Self {
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        Self(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
    }
}

impl From<ProcessCode> for ExitCode {
    fn from(code: ProcessCode) -> Self {
        Self::from(code.0)
    }
}

pub(crate) type Outcome = Result<Exit, Failure>;

/// An error message with its exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    /// Empty if nothing should be printed.
    message: String,
    /// Extra fields for the `--json` error object.
    details: Map<String, Value>,
}

/// What the command adds to a message of the library, which knows neither its flags nor that there is a cluster. Each hint is
/// found by a phrase, because an error may arrive inside another.
const HINTS: [(&str, &str); 4] = [
    ("no answer within ", "`raftmap status` shows which nodes answer, and what they wait for"),
    ("no space left for the log", "the full disk is the leader's"),
    ("a larger quota with", "the command for that is `raftmap quota`"),
    ("certificate does not allow", "so does `raftmap cert show`"),
];

fn with_hint(message: String) -> String {
    match HINTS.iter().find(|(phrase, _)| message.contains(phrase)) {
        Some((_, hint)) => format!("{message} ({hint})"),
        None => message,
    }
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl ToString) -> Self {
        Self { exit, message: translate_to_flags(&message.to_string()).into_owned(), details: Map::new() }
    }

    pub(crate) fn with_details(self, details: Map<String, Value>) -> Self {
        Self { details, ..self }
    }

    /// Appends text to the message, after a semicolon.
    pub(crate) fn and(self, more: &str) -> Self {
        Self { message: format!("{}; {more}", self.message), ..self }
    }

    pub(crate) fn with_exit(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    pub(crate) fn usage(message: impl ToString) -> Self {
        Self::new(Exit::Usage, message)
    }

    pub(crate) fn not_done(message: impl ToString) -> Self {
        Self::new(Exit::NotDone, message)
    }

    /// Prints the message to stderr, and with `--json` also an error object to stdout.
    pub(crate) fn print(self, style: Style) -> Exit {
        if self.message.is_empty() {
            return self.exit;
        }
        let message = with_hint(self.message);
        super::terminal::stderr::queue_message(&format!("raftmap: {message}"), true);
        if style == Style::Json {
            let mut object = self.details;
            object.insert("error".into(), message.into());
            object.insert("exit_code".into(), (self.exit as u8).into());
            // If stdout is closed, the exit code still reports the failure.
            let _gone = output::print_line(&Value::from(object).to_string());
        }
        self.exit
    }
}

impl From<raftmap::Error> for Failure {
    fn from(error: raftmap::Error) -> Self {
        match error {
            // The request id is lost when this process exits, so the user can learn the outcome only by reading the key.
            raftmap::Error::Unknown(_) => Self::new(
                Exit::Unknown,
                "the outcome is unknown: the write was sent, and no answer came in time; read the key to see \
                 whether it happened, now or a little later, before writing again",
            ),
            raftmap::Error::SessionExpired | raftmap::Error::Unfinished(_) => {
                Self::new(Exit::Unknown, chain(&error))
            }
            raftmap::Error::Connect(error) => Self::usage(chain(&error)),
            // `Error` guarantees that every other variant means the call had no effect.
            _ => Self::not_done(chain(&error)),
        }
    }
}

/// A failure to print a result. A broken pipe is not an error: the reader has read all it wants.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::new(Exit::Done, "");
        }
        Self::not_done(format!("cannot print the result: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_have_their_documented_numbers() {
        let codes = [Exit::Done, Exit::No, Exit::Usage, Exit::Unknown, Exit::NotDone, Exit::Storage];
        assert_eq!(codes.map(|exit| exit as u8), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn library_error_messages_get_their_command_line_hints() {
        let messages = include_str!("../../tests/snapshots/errors.txt");
        for (phrase, hint) in HINTS {
            let message = messages.lines().find(|message| message.contains(phrase)).expect(phrase);
            assert!(with_hint(message.into()).contains(hint));
        }
    }

    #[test]
    fn library_errors_map_to_the_exit_codes_unknown_and_not_done() {
        assert_eq!(Failure::from(raftmap::Error::SessionExpired).exit, Exit::Unknown);
        assert_eq!(Failure::from(raftmap::Error::NoLeader).exit, Exit::NotDone);
        assert_eq!(Failure::from(raftmap::Error::NoSpace).exit, Exit::NotDone);
    }
}
