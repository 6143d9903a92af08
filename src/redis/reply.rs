//! Replies, and their encoding in RESP2 and RESP3.

use std::fmt::{Display, Write};

use bytes::{BufMut, Bytes, BytesMut};

/// The RESP version of a client's replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Two = 2,
    Three = 3,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Status(&'static str),
    /// A status that a script has made.
    ScriptStatus(String),
    Error(Refusal),
    Integer(i64),
    Bulk(Bytes),
    Nil,
    NilArray,
    Array(Vec<Reply>),
    /// Alternating names and values.
    Map(Vec<Reply>),
    Push(Vec<Reply>),
}

/// An error reply. The text starts with its error code, such as `ERR`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal(pub(super) String);

pub(super) type Outcome = Result<Reply, Refusal>;

pub(super) const OK: Reply = Reply::Status("OK");

/// An error reply with the code `ERR`.
pub(super) fn refusal(words: impl Display) -> Refusal {
    Refusal(format!("ERR {words}"))
}

pub(super) fn syntax() -> Refusal {
    refusal("syntax error")
}

pub(super) fn no_number() -> Refusal {
    refusal("value is not an integer or out of range")
}

impl Reply {
    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        Self::Bulk(text.into())
    }

    pub(super) fn value(value: Option<Bytes>) -> Self {
        value.map_or(Self::Nil, Self::Bulk)
    }

    pub(super) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// The reply's approximate memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Status(_) | Self::Integer(_) | Self::Nil | Self::NilArray => 0,
                Self::ScriptStatus(words) | Self::Error(Refusal(words)) => words.len(),
                Self::Bulk(bytes) => bytes.len(),
                Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                    items.iter().map(Self::memory).sum()
                }
            }
    }

    pub(super) fn write(&self, version: Version, out: &mut BytesMut) {
        let mut line = |kind: char, words: &dyn Display| _ = write!(out, "{kind}{words}\r\n");
        match (self, version) {
            (Self::Status(words), _) => line('+', words),
            (Self::ScriptStatus(words), _) => line('+', &words.replace(['\r', '\n'], " ")),
            (Self::Error(Refusal(words)), _) => line('-', &words.replace(['\r', '\n'], " ")),
            (Self::Integer(number), _) => line(':', number),
            (Self::Nil | Self::NilArray, Version::Three) => line('_', &""),
            (Self::Nil, Version::Two) => line('$', &-1),
            (Self::NilArray, Version::Two) => line('*', &-1),
            (Self::Map(items), Version::Three) => line('%', &(items.len() / 2)),
            (Self::Push(items), Version::Three) => line('>', &items.len()),
            (Self::Array(items) | Self::Map(items) | Self::Push(items), _) => line('*', &items.len()),
            (Self::Bulk(bytes), _) => {
                line('$', &bytes.len());
                out.put_slice(bytes);
                out.put_slice(b"\r\n");
            }
        }
        if let Self::Array(items) | Self::Map(items) | Self::Push(items) = self {
            items.iter().for_each(|item| item.write(version, out));
        }
    }
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Self {
        outcome.unwrap_or_else(Self::Error)
    }
}
