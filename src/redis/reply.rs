//! The replies to Redis commands, and their encoding in RESP, the Redis protocol.
//!
//! A command returns a [`RespReply`] without regard to the protocol's version. The connection encodes the reply in
//! RESP2, or in RESP3 if the client has asked for that with `HELLO`. RESP2 lacks maps and pushes, so they become arrays
//! there.

use std::fmt::{Display, Write};

use bytes::{BufMut, Bytes, BytesMut};

/// The RESP version of a client's replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RespVersion {
    Two = 2,
    Three = 3,
}

/// A reply to a command, or a message that is pushed to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RespReply {
    /// A simple string, such as `OK`.
    Status(&'static str),
    /// A simple string that a script has made, and which may therefore contain line breaks.
    ScriptStatus(String),
    Error(ErrorReply),
    Integer(i64),
    /// A string of arbitrary bytes.
    Bulk(Bytes),
    /// An absent string.
    Nil,
    /// An absent array, such as the reply to an aborted `EXEC`. It differs from `Nil` only in RESP2.
    NilArray,
    Array(Vec<RespReply>),
    /// A map, given as alternating names and values.
    Map(Vec<RespReply>),
    /// A message for a subscriber, or the confirmation of a change to its subscriptions.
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

impl RespReply {
    /// Gives a script's `TRYAGAIN` the code `LOADING`, which redis-py raises as an error of the connection. After any other
    /// error of its script, django-redis increments with `GET` and `SET`, and so loses concurrent increments.
    pub(super) fn for_script(self) -> Self {
        match self {
            Self::Error(ErrorReply { text, kind: kind @ FailureKind::TryAgain }) => {
                Self::Error(ErrorReply { text: text.replacen("TRYAGAIN", "LOADING", 1), kind })
            }
            reply => reply,
        }
    }
}

pub(super) type CommandResult = Result<RespReply, ErrorReply>;

pub(super) const OK_REPLY: RespReply = RespReply::Status("OK");

/// Returns an error reply with the generic code `ERR`.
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

    /// Returns an integer reply. A count that does not fit becomes `i64::MAX`, and a `bool` becomes 0 or 1.
    pub(super) fn saturating_integer(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns the reply's approximate memory usage in bytes.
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

    /// Appends the reply's encoding to `out`.
    pub(super) fn encode(&self, version: RespVersion, out: &mut BytesMut) {
        // Every reply begins with a line whose first character gives its type. A line break within a status or an error
        // would end that line early, and so becomes a space.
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

        // The items of a collection follow the line that counts them.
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
