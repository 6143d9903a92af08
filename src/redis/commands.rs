//! The command table: the name, the arity, the keys and the handler of every supported Redis command.
//!
//! [`RedisCommand::parse`] looks a client's words up in the table, and the session then dispatches on the command's
//! [`RedisCommandKind`]. A command on specific keys runs on a *draft* ([`TransactionDraft`]), which holds the keys that
//! were read and collects the writes of a transaction. Adding such a command takes a row here and a function in
//! `handlers::strings`.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use bytes::Bytes;

use self::RedisCommandKind::{Local, Read, Write};
use super::channels::{self, TopicKind};
use super::draft::TransactionDraft;
use super::handlers::expiry::{self, ExpiryForm};
use super::handlers::{command_info, float, server_info, strings};
use super::reply::{CommandResult, ErrorReply, err_reply};
use super::resp::{ARG_OVERHEAD_BYTES, parse_integer_arg, upper_case_arg};

/// Executes a command on a draft. The command's arity has already been checked.
pub(super) type DraftHandler = fn(&mut TransactionDraft, &RedisCommand) -> CommandResult;

/// How a command is executed. The first three variants carry the handler. The others are named after their commands,
/// and are dispatched by the session.
#[derive(Clone, Copy, Debug)]
pub(super) enum RedisCommandKind {
    /// Reads specific keys, and writes none.
    Read(DraftHandler),
    /// May write specific keys, or publish a message.
    Write(DraftHandler),
    /// Needs neither the cluster nor the connection's state.
    Local(fn(&RedisCommand) -> CommandResult),
    /// `EVAL` and its variants.
    Eval,
    Script,
    Dbsize,
    Keys,
    Scan,
    /// `FLUSHDB` and `FLUSHALL`.
    Flush,
    Watch,
    Unwatch,
    Multi,
    Exec,
    Discard,
    Subscribe(TopicKind),
    Unsubscribe(TopicKind),
    Ping,
    Info,
    Role,
    Sentinel,
    Select,
    Config,
    Auth,
    Hello,
    Client,
    Reset,
    Quit,
}

/// Which arguments of a command are keys. This serves `COMMAND`, and the keys that a script declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyArgPositions {
    None,
    First,
    FirstTwo,
    All,
    /// Keys alternate with values.
    Pairs,
    /// The second argument is the number of keys that follow it.
    Counted,
}

/// A row of the command table: the name, the permitted numbers of arguments after the name, the keys and the handler.
pub(super) type CommandSpec = (&'static str, RangeInclusive<usize>, KeyArgPositions, RedisCommandKind);

/// A known command with a valid number of arguments.
#[derive(Clone, Debug)]
pub(super) struct RedisCommand {
    /// The name in upper case.
    pub(super) name: &'static str,
    /// The arguments, without the name.
    pub(super) args: Vec<Bytes>,
    pub(super) kind: RedisCommandKind,
    keys: KeyArgPositions,
}

/// No name in the table is longer than this, so a longer word skips the exact lookup.
const COMMAND_NAME_BYTES_MAX: usize = 16;
const UNLIMITED_ARG_COUNT: usize = usize::MAX;

/// Every supported command.
pub(super) static COMMAND_TABLE: &[CommandSpec] = &[
    ("GET", 1..=1, KeyArgPositions::First, Read(strings::get)),
    ("MGET", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::All, Read(strings::mget)),
    ("STRLEN", 1..=1, KeyArgPositions::First, Read(strings::strlen)),
    ("GETRANGE", 3..=3, KeyArgPositions::First, Read(strings::getrange)),
    ("EXISTS", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::All, Read(strings::exists)),
    ("TYPE", 1..=1, KeyArgPositions::First, Read(strings::type_of_key)),
    ("SET", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::First, Write(strings::set)),
    ("SETNX", 2..=2, KeyArgPositions::First, Write(strings::msetnx)),
    (
        "SETEX",
        3..=3,
        KeyArgPositions::First,
        Write(|draft, command| strings::setex(draft, command, ExpiryForm::Ex)),
    ),
    (
        "PSETEX",
        3..=3,
        KeyArgPositions::First,
        Write(|draft, command| strings::setex(draft, command, ExpiryForm::Px)),
    ),
    ("MSET", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Pairs, Write(strings::mset)),
    ("MSETNX", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Pairs, Write(strings::msetnx)),
    ("GETSET", 2..=2, KeyArgPositions::First, Write(strings::getset)),
    ("GETDEL", 1..=1, KeyArgPositions::First, Write(strings::getdel)),
    ("GETEX", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::First, Write(strings::getex)),
    ("APPEND", 2..=2, KeyArgPositions::First, Write(strings::append)),
    ("SETRANGE", 3..=3, KeyArgPositions::First, Write(strings::setrange)),
    ("INCR", 1..=1, KeyArgPositions::First, Write(strings::incrby)),
    ("DECR", 1..=1, KeyArgPositions::First, Write(strings::incrby)),
    ("INCRBY", 2..=2, KeyArgPositions::First, Write(strings::incrby)),
    ("DECRBY", 2..=2, KeyArgPositions::First, Write(strings::incrby)),
    ("INCRBYFLOAT", 2..=2, KeyArgPositions::First, Write(float::incrbyfloat)),
    ("DEL", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::All, Write(strings::del)),
    ("UNLINK", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::All, Write(strings::del)),
    ("DELEX", 1..=3, KeyArgPositions::First, Write(strings::delex)),
    ("DELIFEQ", 2..=2, KeyArgPositions::First, Write(strings::delifeq)),
    ("RENAME", 2..=2, KeyArgPositions::FirstTwo, Write(strings::rename)),
    ("RENAMENX", 2..=2, KeyArgPositions::FirstTwo, Write(strings::renamenx)),
    ("COPY", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::FirstTwo, Write(strings::copy)),
    (
        "EXPIRE",
        2..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::First,
        Write(|draft, command| strings::expire(draft, command, ExpiryForm::Ex)),
    ),
    (
        "PEXPIRE",
        2..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::First,
        Write(|draft, command| strings::expire(draft, command, ExpiryForm::Px)),
    ),
    (
        "EXPIREAT",
        2..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::First,
        Write(|draft, command| strings::expire(draft, command, ExpiryForm::ExAt)),
    ),
    (
        "PEXPIREAT",
        2..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::First,
        Write(|draft, command| strings::expire(draft, command, ExpiryForm::PxAt)),
    ),
    ("PERSIST", 1..=1, KeyArgPositions::First, Write(strings::persist)),
    (
        "TTL",
        1..=1,
        KeyArgPositions::First,
        Read(|draft, command| strings::ttl(draft, command, ExpiryForm::Ex)),
    ),
    (
        "PTTL",
        1..=1,
        KeyArgPositions::First,
        Read(|draft, command| strings::ttl(draft, command, ExpiryForm::Px)),
    ),
    (
        "EXPIRETIME",
        1..=1,
        KeyArgPositions::First,
        Read(|draft, command| strings::ttl(draft, command, ExpiryForm::ExAt)),
    ),
    (
        "PEXPIRETIME",
        1..=1,
        KeyArgPositions::First,
        Read(|draft, command| strings::ttl(draft, command, ExpiryForm::PxAt)),
    ),
    ("PUBLISH", 2..=2, KeyArgPositions::None, Write(channels::publish)),
    ("EVAL", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Counted, RedisCommandKind::Eval),
    ("EVAL_RO", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Counted, RedisCommandKind::Eval),
    ("EVALSHA", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Counted, RedisCommandKind::Eval),
    ("EVALSHA_RO", 2..=UNLIMITED_ARG_COUNT, KeyArgPositions::Counted, RedisCommandKind::Eval),
    ("SCRIPT", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Script),
    ("ECHO", 1..=1, KeyArgPositions::None, Local(server_info::ping)),
    ("TIME", 0..=0, KeyArgPositions::None, Local(expiry::time)),
    ("COMMAND", 0..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, Local(command_info::command_introspection)),
    ("PING", 0..=1, KeyArgPositions::None, RedisCommandKind::Ping),
    ("INFO", 0..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Info),
    ("ROLE", 0..=0, KeyArgPositions::None, RedisCommandKind::Role),
    ("SENTINEL", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Sentinel),
    ("SELECT", 1..=1, KeyArgPositions::None, RedisCommandKind::Select),
    ("CONFIG", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Config),
    ("DBSIZE", 0..=0, KeyArgPositions::None, RedisCommandKind::Dbsize),
    ("KEYS", 1..=1, KeyArgPositions::None, RedisCommandKind::Keys),
    ("SCAN", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Scan),
    ("FLUSHDB", 0..=1, KeyArgPositions::None, RedisCommandKind::Flush),
    ("FLUSHALL", 0..=1, KeyArgPositions::None, RedisCommandKind::Flush),
    ("WATCH", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::All, RedisCommandKind::Watch),
    ("UNWATCH", 0..=0, KeyArgPositions::None, RedisCommandKind::Unwatch),
    ("MULTI", 0..=0, KeyArgPositions::None, RedisCommandKind::Multi),
    // `EXEC` takes no arguments. Its handler checks that, because the error must also discard the transaction.
    ("EXEC", 0..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Exec),
    ("DISCARD", 0..=0, KeyArgPositions::None, RedisCommandKind::Discard),
    (
        "SUBSCRIBE",
        1..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::None,
        RedisCommandKind::Subscribe(TopicKind::Channel),
    ),
    (
        "PSUBSCRIBE",
        1..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::None,
        RedisCommandKind::Subscribe(TopicKind::Pattern),
    ),
    (
        "UNSUBSCRIBE",
        0..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::None,
        RedisCommandKind::Unsubscribe(TopicKind::Channel),
    ),
    (
        "PUNSUBSCRIBE",
        0..=UNLIMITED_ARG_COUNT,
        KeyArgPositions::None,
        RedisCommandKind::Unsubscribe(TopicKind::Pattern),
    ),
    ("AUTH", 1..=2, KeyArgPositions::None, RedisCommandKind::Auth),
    ("HELLO", 0..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Hello),
    ("CLIENT", 1..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Client),
    ("RESET", 0..=0, KeyArgPositions::None, RedisCommandKind::Reset),
    ("QUIT", 0..=UNLIMITED_ARG_COUNT, KeyArgPositions::None, RedisCommandKind::Quit),
];

/// Returns the table's row for a name in upper case.
pub(super) fn find_command(name: &str) -> Option<&'static CommandSpec> {
    static BY_NAME: LazyLock<HashMap<&str, &CommandSpec>> =
        LazyLock::new(|| COMMAND_TABLE.iter().map(|row| (row.0, row)).collect());
    BY_NAME.get(name).copied()
}

impl RedisCommandKind {
    /// Returns whether the command is evaluated on a draft, and so can share a transaction with other commands.
    pub(super) fn runs_in_transaction_draft(self) -> bool {
        matches!(self, Read(_) | Write(_) | Self::Eval)
    }

    pub(super) fn needs_lua(self) -> bool {
        matches!(self, Self::Eval | Self::Script)
    }
}

impl RedisCommand {
    /// Looks up the command that the first word names, in any case, and checks the number of arguments.
    pub(super) fn parse(args: Vec<Bytes>) -> Result<Self, ErrorReply> {
        let mut args = args.into_iter();
        let first_word = args.next().unwrap_or_default();

        // Most clients send upper case, which needs no copy.
        let (name, arity, keys, kind) = match find_command_exactly(&first_word) {
            Some(row) => row,
            None => find_command_ignoring_case(&first_word)?,
        };

        let command = Self { name, args: args.collect(), kind: *kind, keys: *keys };
        if arity.contains(&command.args.len()) { Ok(command) } else { Err(command.wrong_arity_error()) }
    }

    /// Returns the same command with other arguments, whose number is not checked.
    pub(super) fn with_args(&self, args: &[Bytes]) -> Self {
        Self { args: args.to_vec(), ..*self }
    }

    /// Returns the first `N` arguments and the remaining ones, or an arity error if there are fewer than `N`.
    pub(super) fn split_args<const N: usize>(&self) -> Result<(&[Bytes; N], &[Bytes]), ErrorReply> {
        self.args.split_first_chunk().ok_or_else(|| self.wrong_arity_error())
    }

    /// Returns the arguments that are keys. Fails if a script's number of keys is invalid.
    pub(super) fn keys(&self) -> Result<Vec<Bytes>, ErrorReply> {
        let args = self.args.iter().cloned();
        Ok(match self.keys {
            KeyArgPositions::None => Vec::new(),
            KeyArgPositions::First => args.take(1).collect(),
            KeyArgPositions::FirstTwo => args.take(2).collect(),
            KeyArgPositions::All => args.collect(),
            KeyArgPositions::Pairs => args.step_by(2).collect(),
            KeyArgPositions::Counted => {
                let ([_, count], rest) = self.split_args()?;
                let count = usize::try_from(parse_integer_arg(count)?)
                    .map_err(|_| err_reply("Number of keys can't be negative"))?;
                let too_few = || err_reply("Number of keys can't be greater than number of args");
                rest.get(..count).ok_or_else(too_few)?.to_vec()
            }
        })
    }

    pub(super) fn wrong_arity_error(&self) -> ErrorReply {
        err_reply(format!("wrong number of arguments for '{}' command", self.name.to_lowercase()))
    }

    /// Returns the command's approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.args.iter().map(|arg| ARG_OVERHEAD_BYTES + arg.len()).sum::<usize>()
    }
}

/// Returns the table's row if `word` is a command's name in upper case.
#[inline]
fn find_command_exactly(word: &[u8]) -> Option<&'static CommandSpec> {
    if word.len() > COMMAND_NAME_BYTES_MAX {
        return None;
    }
    find_command(str::from_utf8(word).ok()?)
}

/// Returns the table's row for a name in any case, or the error for an unknown command.
fn find_command_ignoring_case(arg: &[u8]) -> Result<&'static CommandSpec, ErrorReply> {
    let name = upper_case_arg(arg);

    // A web page can make a browser send an HTTP request to loopback, with Redis commands in its body. Treating the
    // request's first lines as `QUIT` closes the connection before those commands run.
    let name = if name == "POST" || name == "HOST:" { "QUIT" } else { &name };
    find_command(name).ok_or_else(|| unknown_command_error(name))
}

fn unknown_command_error(name: &str) -> ErrorReply {
    let why = match name {
        "FCALL" | "FUNCTION" => "raftmap has no functions, use EVAL",
        _ => "raftmap holds strings",
    };
    err_reply(format!("unknown command '{name}': {why}"))
}
