//! Replies, and their encoding in RESP2 and RESP3.

use std::fmt::{Display, Write};

use bytes::{BufMut, Bytes, BytesMut};

/// The RESP version of a client's replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RespVersion {
    Two = 2,
    Three = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RespReply {
    Status(&'static str),
    /// A status that a script has made.
    ScriptStatus(String),
    Error(ErrorReply),
    Integer(i64),
    Bulk(Bytes),
    Nil,
    NilArray,
    Array(Vec<RespReply>),
    /// Alternating names and values.
    Map(Vec<RespReply>),
    Push(Vec<RespReply>),
}

/// A reply that reports a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ErrorReply {
    /// What the client sees. The text starts with its error code, such as `ERR`.
    pub(super) text: String,
    pub(super) kind: FailureKind,
}

/// What kind of failure an [`ErrorReply`] reports. A connection needs the kind to recognize a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The cluster has not executed the command, and a retry may succeed.
    TryAgain,
    /// The cluster may have executed the write, or may still execute it.
    UnknownOutcome,
    /// Any other failure, such as an invalid command or an error that a script has raised.
    Other,
}

impl ErrorReply {
    /// Returns an error of the kind [`FailureKind::Other`]. `text` must start with an error code.
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), kind: FailureKind::Other }
    }

    /// Returns the `TRYAGAIN` error for a command that was not executed, for the temporary reason `why`.
    pub(super) fn try_again(why: impl Display) -> Self {
        Self { text: format!("TRYAGAIN not done: {why}"), kind: FailureKind::TryAgain }
    }

    /// Returns the error for a command that may or may not have taken effect.
    pub(super) fn unknown_outcome(why: &str) -> Self {
        Self { text: format!("ERR unknown outcome: {why}"), kind: FailureKind::UnknownOutcome }
    }

    /// Returns whether the failure is of a kind that a timeout causes.
    pub(super) fn may_be_timeout(&self) -> bool {
        matches!(self.kind, FailureKind::TryAgain | FailureKind::UnknownOutcome)
    }
}

pub(super) type CommandResult = Result<RespReply, ErrorReply>;

pub(super) const OK_REPLY: RespReply = RespReply::Status("OK");

/// An error reply with the code `ERR`.
pub(super) fn err_reply(message: impl Display) -> ErrorReply {
    ErrorReply::new(format!("ERR {message}"))
}

pub(super) fn syntax_error() -> ErrorReply {
    err_reply("syntax error")
}

pub(super) fn not_an_integer_error() -> ErrorReply {
    err_reply("value is not an integer or out of range")
}

impl RespReply {
    pub(super) fn bulk_string(text: impl Into<Bytes>) -> Self {
        Self::Bulk(text.into())
    }

    pub(super) fn bulk_or_nil(value: Option<Bytes>) -> Self {
        value.map_or(Self::Nil, Self::Bulk)
    }

    pub(super) fn saturating_integer(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// The reply's approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Status(_) | Self::Integer(_) | Self::Nil | Self::NilArray => 0,
                Self::ScriptStatus(message) => message.len(),
                Self::Error(error) => error.text.len(),
                Self::Bulk(bytes) => bytes.len(),
                Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                    items.iter().map(Self::memory_bytes).sum()
                }
            }
    }

    pub(super) fn encode(&self, version: RespVersion, out: &mut BytesMut) {
        let mut line = |kind: char, message: &dyn Display| _ = write!(out, "{kind}{message}\r\n");
        match (self, version) {
            (Self::Status(message), _) => line('+', message),
            (Self::ScriptStatus(message), _) => line('+', &message.replace(['\r', '\n'], " ")),
            (Self::Error(error), _) => line('-', &error.text.replace(['\r', '\n'], " ")),
            (Self::Integer(number), _) => line(':', number),
            (Self::Nil | Self::NilArray, RespVersion::Three) => line('_', &""),
            (Self::Nil, RespVersion::Two) => line('$', &-1),
            (Self::NilArray, RespVersion::Two) => line('*', &-1),
            (Self::Map(items), RespVersion::Three) => line('%', &(items.len() / 2)),
            (Self::Push(items), RespVersion::Three) => line('>', &items.len()),
            (Self::Array(items) | Self::Map(items) | Self::Push(items), _) => line('*', &items.len()),
            (Self::Bulk(bytes), _) => {
                line('$', &bytes.len());
                out.put_slice(bytes);
                out.put_slice(b"\r\n");
            }
        }
        if let Self::Array(items) | Self::Map(items) | Self::Push(items) = self {
            for item in items.iter() {
                item.encode(version, out);
            }
        }
    }
}

impl From<CommandResult> for RespReply {
    fn from(outcome: CommandResult) -> Self {
        outcome.unwrap_or_else(Self::Error)
    }
}
