//! The command table: each command's arity and handler. A command on keys has a row here and a function in `strings`.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::draft::Draft;
use super::events::Topic;
use super::expiry::Unit;
use super::resp::{Outcome, Refusal, Reply, WORD_BYTES, refusal, upper};
use super::{server_info, strings};

/// Applies a command to a draft. The command's arity has been checked.
pub(super) type Run = fn(&mut Draft, &Command) -> Outcome;

/// Selects a command's handler.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// Works on specific keys or on none, and is allowed inside `MULTI`.
    Drafted(Run),
    Dbsize,
    Keys,
    Scan,
    Flush,
    Watch,
    Unwatch,
    Multi,
    Exec,
    Discard,
    Subscribe(Topic),
    Unsubscribe(Topic),
    Auth,
    Hello,
    Client,
    Reset,
    Quit,
}

/// A known command with a valid number of arguments.
#[derive(Debug)]
pub(super) struct Command {
    /// In upper case.
    pub(super) name: String,
    pub(super) args: Vec<Bytes>,
    pub(super) kind: Kind,
}

const ANY: usize = usize::MAX;

fn row(name: &str) -> Option<(RangeInclusive<usize>, Kind)> {
    use Kind::Drafted;
    Some(match name {
        "GET" => (1..=1, Drafted(strings::get)),
        "MGET" => (1..=ANY, Drafted(strings::mget)),
        "STRLEN" => (1..=1, Drafted(strings::strlen)),
        "GETRANGE" => (3..=3, Drafted(strings::getrange)),
        "EXISTS" => (1..=ANY, Drafted(strings::exists)),
        "TYPE" => (1..=1, Drafted(strings::kind)),
        "SET" => (2..=ANY, Drafted(strings::set)),
        "SETNX" => (2..=2, Drafted(strings::msetnx)),
        "SETEX" => (3..=3, Drafted(|draft, command| strings::setex(draft, command, Unit::Ex))),
        "PSETEX" => (3..=3, Drafted(|draft, command| strings::setex(draft, command, Unit::Px))),
        "MSET" => (2..=ANY, Drafted(strings::mset)),
        "MSETNX" => (2..=ANY, Drafted(strings::msetnx)),
        "GETSET" => (2..=2, Drafted(strings::getset)),
        "GETDEL" => (1..=1, Drafted(strings::getdel)),
        "GETEX" => (1..=ANY, Drafted(strings::getex)),
        "APPEND" => (2..=2, Drafted(strings::append)),
        "SETRANGE" => (3..=3, Drafted(strings::setrange)),
        "INCR" | "DECR" => (1..=1, Drafted(strings::add)),
        "INCRBY" | "DECRBY" => (2..=2, Drafted(strings::add)),
        "DEL" | "UNLINK" => (1..=ANY, Drafted(strings::del)),
        "DELEX" => (1..=3, Drafted(strings::delex)),
        "DELIFEQ" => (2..=2, Drafted(strings::delifeq)),
        "RENAME" => (2..=2, Drafted(strings::rename)),
        "RENAMENX" => (2..=2, Drafted(strings::renamenx)),
        "COPY" => (2..=ANY, Drafted(strings::copy)),
        "EXPIRE" => (2..=ANY, Drafted(|draft, command| strings::expire(draft, command, Unit::Ex))),
        "PEXPIRE" => (2..=ANY, Drafted(|draft, command| strings::expire(draft, command, Unit::Px))),
        "EXPIREAT" => (2..=ANY, Drafted(|draft, command| strings::expire(draft, command, Unit::ExAt))),
        "PEXPIREAT" => (2..=ANY, Drafted(|draft, command| strings::expire(draft, command, Unit::PxAt))),
        "PERSIST" => (1..=1, Drafted(strings::persist)),
        "TTL" => (1..=1, Drafted(|draft, command| strings::ttl(draft, command, Unit::Ex))),
        "PTTL" => (1..=1, Drafted(|draft, command| strings::ttl(draft, command, Unit::Px))),
        "PING" => (0..=1, Drafted(server_info::ping)),
        "ECHO" => (1..=1, Drafted(server_info::ping)),
        "SELECT" => (1..=1, Drafted(server_info::select)),
        "CONFIG" => (1..=ANY, Drafted(server_info::config)),
        "INFO" => (0..=ANY, Drafted(server_info::info)),
        "COMMAND" => (0..=ANY, Drafted(|_, _| Ok(Reply::Array(Vec::new())))),
        "DBSIZE" => (0..=0, Kind::Dbsize),
        "KEYS" => (1..=1, Kind::Keys),
        "SCAN" => (1..=ANY, Kind::Scan),
        "FLUSHDB" | "FLUSHALL" => (0..=1, Kind::Flush),
        "WATCH" => (1..=ANY, Kind::Watch),
        "UNWATCH" => (0..=0, Kind::Unwatch),
        "MULTI" => (0..=0, Kind::Multi),
        "EXEC" => (0..=0, Kind::Exec),
        "DISCARD" => (0..=0, Kind::Discard),
        "SUBSCRIBE" => (1..=ANY, Kind::Subscribe(Topic::Channel)),
        "PSUBSCRIBE" => (1..=ANY, Kind::Subscribe(Topic::Pattern)),
        "UNSUBSCRIBE" => (0..=ANY, Kind::Unsubscribe(Topic::Channel)),
        "PUNSUBSCRIBE" => (0..=ANY, Kind::Unsubscribe(Topic::Pattern)),
        "AUTH" => (1..=2, Kind::Auth),
        "HELLO" => (0..=ANY, Kind::Hello),
        "CLIENT" => (1..=ANY, Kind::Client),
        "RESET" => (0..=0, Kind::Reset),
        // Blocks cross-protocol attacks: a web page can make a browser send commands to loopback after an HTTP request's headers.
        "QUIT" | "POST" | "HOST:" => (0..=ANY, Kind::Quit),
        _ => return None,
    })
}

impl Command {
    pub(super) fn of(words: Vec<Bytes>) -> Result<Self, Refusal> {
        let mut words = words.into_iter();
        let name = upper(&words.next().unwrap_or_default());
        let (arity, kind) = row(&name).ok_or_else(|| unknown(&name))?;
        let command = Self { name, args: words.collect(), kind };
        if arity.contains(&command.args.len()) { Ok(command) } else { Err(command.miscounted()) }
    }

    /// The first arguments, and the rest.
    pub(super) fn first<const N: usize>(&self) -> Result<(&[Bytes; N], &[Bytes]), Refusal> {
        self.args.split_first_chunk().ok_or_else(|| self.miscounted())
    }

    pub(super) fn miscounted(&self) -> Refusal {
        refusal(format!("wrong number of arguments for '{}' command", self.name.to_lowercase()))
    }

    /// The command's approximate memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + self.args.iter().map(|word| WORD_BYTES + word.len()).sum::<usize>()
    }
}

fn unknown(name: &str) -> Refusal {
    let why = match name {
        "EVAL" | "EVALSHA" | "SCRIPT" | "FCALL" | "FUNCTION" => {
            "raftmap runs no scripts; take a lock by SET key token NX PX ms, release it by DELEX key IFEQ token"
        }
        "PUBLISH" => "raftmap's only channels are those of keyspace events",
        _ => "raftmap holds strings",
    };
    refusal(format!("unknown command '{name}': {why}"))
}
