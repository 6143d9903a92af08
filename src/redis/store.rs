//! Executes Redis commands on the keys of one database.
//!
//! A simple command, such as `GET`, `INCR` or `SET NX`, is a single call of the `Clerk`, the map's client. Any other command on
//! keys runs in a [round](super::rounds), which reads the keys, evaluates the command, and commits its writes if the
//! keys have not changed meanwhile. This module also turns the errors of the `Clerk` into Redis error replies.
//!
//! - A *database* is the part of the map's keys that lies under one prefix.
//! - A key's *version* is the log index of its last change.
//! - A *pinned* clerk, made by `with_one_cluster`, fails with [`Error::ClusterChanged`] once the cluster has been
//!   replaced, as by a restore. Work that takes several calls uses one, so that it cannot span two clusters.
//! - `reply_by` is the time by which the client must have its reply.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::commands::RedisCommand;
use super::database::RedisDatabase;
use super::draft::TransactionDraft;
use super::handlers::strings::{overflow_error, parse_increment};
use super::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply, not_an_integer_error};
use super::rounds::{RoundRunner, TIME_LEFT_TO_COMMIT_MIN};
use super::{LuaScriptEngine, channels};
use crate::errors::{AbortReason, Aborted};
use crate::settings::Reads;
use crate::{Clerk, Error, Transacted};

/// The time within which a command is answered. Client libraries resend a command, even `INCR`, after two seconds or
/// more, so the reply must come sooner.
pub(super) const DEFAULT_COMMAND_DEADLINE: Duration = Duration::from_millis(1_500);
/// The most keys that one read of the map returns.
const KEYS_PER_READ_MAX: usize = 1_024;
/// The most keys that are remembered as taken.
const TAKEN_KEYS_MAX: usize = 1_024;

/// The keys that a connection has watched with `WATCH`.
#[derive(Default)]
pub(super) struct WatchedKeys {
    /// The version that each key had when it was first watched, or 0 if it was absent.
    pub(super) versions: BTreeMap<Bytes, u64>,
    /// A clerk that is pinned to the cluster that the versions came from. After a restore, the cluster is a different
    /// one, in which equal versions do not imply equal values. `None` before the first `WATCH`.
    pub(super) clerk: Option<Clerk>,
}

/// The checksums of keys that a command has recently failed to create. A key may displace another, and a wrong answer
/// only costs a read or a write.
struct TakenKeys([AtomicU32; TAKEN_KEYS_MAX]);

impl TakenKeys {
    fn contains(&self, key: &[u8]) -> bool {
        let (slot, checksum) = self.slot(key);
        slot.load(Ordering::Relaxed) == checksum
    }

    fn insert(&self, key: &[u8]) {
        let (slot, checksum) = self.slot(key);
        slot.store(checksum, Ordering::Relaxed);
    }

    fn remove(&self, key: &[u8]) {
        let (slot, checksum) = self.slot(key);
        let _held_another_key = slot.compare_exchange(checksum, 0, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn slot(&self, key: &[u8]) -> (&AtomicU32, u32) {
        let checksum = crc32fast::hash(key);
        (&self.0[checksum as usize % TAKEN_KEYS_MAX], checksum)
    }
}

/// Access to the keys of one database, shared by all connections.
pub(super) struct RedisDatabaseStore {
    /// A clerk that adds the database's prefix to each key.
    pub(super) clerk: Clerk,
    /// A clerk without that prefix, because a transaction may also publish, which writes a key of database 0.
    pub(super) root: Clerk,
    pub(super) database: Arc<RedisDatabase>,
    /// The time allowed for a command. This is [`DEFAULT_COMMAND_DEADLINE`] outside tests.
    pub(super) deadline: Duration,
    rounds: Arc<RoundRunner>,
    taken_keys: Box<TakenKeys>,
}

impl RedisDatabaseStore {
    pub(super) fn new(
        clerk: &Clerk,
        database: RedisDatabase,
        scripts: Option<Arc<LuaScriptEngine>>,
        deadline: Duration,
    ) -> Self {
        // Redis commands are linearizable, whichever kind of reads the given clerk was set to.
        let root = clerk.with_reads(Reads::Newest).with_deadline(deadline);
        let database = Arc::new(database);
        let rounds = RoundRunner::new(root.clone(), database.clone(), scripts);
        let taken_keys = Box::new(TakenKeys(std::array::from_fn(|_| AtomicU32::new(0))));
        Self { clerk: root.within(&database.prefix), root, database, deadline, rounds, taken_keys }
    }

    pub(super) fn runs_scripts(&self) -> bool {
        self.rounds.runs_scripts()
    }

    /// Executes one command. A command that maps to a single `Clerk` call needs no prior read, and cannot conflict.
    pub(super) async fn execute_one(&self, command: &RedisCommand, reply_by: Instant) -> CommandResult {
        let clerk = self.clerk.with_deadline(reply_by - Instant::now());

        // The guards send a `SET` or an increment of the empty key, or of the key that is reserved for `PUBLISH`, to a
        // round. The round refuses the empty key, and in database 0 the reserved key.
        Ok(match (command.name, &command.args[..]) {
            ("GET", [key]) => RespReply::bulk_or_nil(clerk.get(key).await?.map(|found| found.value)),
            ("SET", [key, value]) if !key.is_empty() && key != channels::PUBSUB_MESSAGES_KEY => {
                clerk.put(key, value).await.map(|_| OK_REPLY)?
            }
            ("DEL" | "UNLINK", [key]) => RespReply::saturating_integer(clerk.delete(key).await?),
            ("DEL" | "UNLINK", _) => self.execute_in_chunks(command, reply_by).await?,
            ("EXISTS", keys) if keys.len() > KEYS_PER_READ_MAX => self.count_existing(keys).await?,
            ("EXISTS", keys) => match self.execute_in_round(None, command, reply_by).await {
                Err(Error::TooLarge(_)) => self.count_existing(keys).await?,
                reply => reply?,
            },
            ("INCR" | "DECR" | "INCRBY" | "DECRBY", [key, ..])
                if !key.is_empty() && key != channels::PUBSUB_MESSAGES_KEY =>
            {
                RespReply::Integer(clerk.add(key, parse_increment(command)?).await?)
            }
            ("SET" | "SETNX", [key, ..]) if creates_only(command) => {
                self.create(key, command, reply_by).await?
            }
            _ => self.execute_in_round(None, command, reply_by).await?,
        })
    }

    /// Executes a command that stores `key` only if it is absent.
    ///
    /// The key is usually a free lock, so the write is committed without a prior read, on the condition that the key is
    /// absent. But a failed condition costs an entry in the log, so a client that polls a held lock is served by reads.
    async fn create(
        &self,
        key: &Bytes,
        command: &RedisCommand,
        reply_by: Instant,
    ) -> crate::Result<RespReply> {
        let refusal = if command.name == "SET" { RespReply::Nil } else { RespReply::Integer(0) };

        let mut draft = TransactionDraft::new(self.database.clone(), [(key.clone(), None)].into());
        let reply = draft.evaluate(command)?;
        let has_time = Instant::now() + TIME_LEFT_TO_COMMIT_MIN <= reply_by;
        if draft.has_writes() && has_time && !self.taken_keys.contains(key) {
            match self.root.with_deadline(reply_by - Instant::now()).commit(draft.into_transaction()?).await {
                Ok(Transacted::Done { .. }) => return Ok(reply),
                Ok(Transacted::Unmet { .. }) => {
                    self.taken_keys.insert(key);
                    return Ok(refusal);
                }
                // If the key exists, the command needs no space.
                Err(Error::QuotaExceeded { .. } | Error::NoSpace | Error::TooLarge(_)) => {}
                Err(error) => return Err(error),
            }
        }

        let reply = self.execute_in_round(None, command, reply_by).await?;
        if reply != refusal {
            self.taken_keys.remove(key);
        }
        Ok(reply)
    }

    /// Executes one command in a round. If `pinned` is given, the command runs only in the cluster that this clerk is
    /// pinned to.
    async fn execute_in_round(
        &self,
        pinned: Option<&Clerk>,
        command: &RedisCommand,
        reply_by: Instant,
    ) -> crate::Result<RespReply> {
        let commands = std::slice::from_ref(command);
        let replies = self.rounds.execute(pinned, commands, &BTreeMap::new(), reply_by).await?;
        Ok(replies.and_then(|mut replies| replies.pop()).unwrap_or(RespReply::Nil))
    }

    /// Executes an `EXISTS` that is too large for a round, at one point in time.
    async fn count_existing(&self, keys: &[Bytes]) -> crate::Result<RespReply> {
        let length_max = self.root.limits().await?.key_bytes as usize;
        let may_exist =
            |key: &&Bytes| !key.is_empty() && self.database.prefix.len() + key.len() <= length_max;
        let keys = Vec::from_iter(keys.iter().filter(may_exist).cloned());
        let found = self.clerk.get_any_number(&keys, false).await?;
        Ok(RespReply::saturating_integer(found.iter().flatten().count()))
    }

    /// Executes `DEL` or `UNLINK`, which take any number of keys and reply with a count.
    ///
    /// The command is atomic if its keys fit into one transaction. Otherwise it runs in pieces, each with its own
    /// deadline, and their counts are added.
    async fn execute_in_chunks(&self, command: &RedisCommand, mut reply_by: Instant) -> CommandResult {
        let pinned = self.root.with_one_cluster();

        // The pieces are a stack, whose top holds the first keys.
        let mut pieces = Vec::from_iter(command.args.chunks(KEYS_PER_READ_MAX).rev());
        let mut sum = 0;

        while let Some(keys) = pieces.pop() {
            match self.execute_in_round(Some(&pinned), &command.with_args(keys), reply_by).await {
                Ok(RespReply::Integer(count)) => {
                    sum += count;
                    reply_by = Instant::now() + self.deadline;
                }
                Ok(other) => return Ok(other),
                // Try again with two halves.
                Err(Error::TooLarge(_)) if keys.len() > 1 => {
                    pieces.extend(keys.chunks(keys.len().div_ceil(2)).rev())
                }
                // This single key is outside the limits, so it cannot exist and counts as 0.
                Err(Error::TooLarge(_)) => {}
                Err(error) if sum > 0 => {
                    return Err(partial_delete_error(error));
                }
                Err(error) => return Err(error.into()),
            }
        }

        Ok(RespReply::Integer(sum))
    }

    /// Executes adjacent commands of a pipeline with one commit, and returns a reply for each.
    pub(super) async fn execute_batch(
        &self,
        commands: &[RedisCommand],
        reply_by: Instant,
    ) -> crate::Result<Vec<RespReply>> {
        Ok(self.rounds.execute(None, commands, &BTreeMap::new(), reply_by).await?.unwrap_or_default())
    }

    /// Executes the commands of a `MULTI` atomically. Returns `None`, with nothing applied, if a watched key has
    /// changed or was watched in another cluster.
    pub(super) async fn exec(
        &self,
        commands: &[RedisCommand],
        watched: &WatchedKeys,
        reply_by: Instant,
    ) -> crate::Result<Option<Vec<RespReply>>> {
        match self.rounds.execute(watched.clerk.as_ref(), commands, &watched.versions, reply_by).await {
            Err(Error::ClusterChanged) if watched.clerk.is_some() => Ok(None),
            replies => replies,
        }
    }
}

/// Returns whether a `SET` or `SETNX` stores its key only if that is absent, and has a fixed reply otherwise.
fn creates_only(command: &RedisCommand) -> bool {
    let has_option =
        |name: &[u8]| command.args.iter().skip(2).any(|option| option.eq_ignore_ascii_case(name));
    command.name == "SETNX" || (has_option(b"NX") && !has_option(b"GET") && !has_option(b"IFNE"))
}

/// Returns the reply for a command that removes keys in several transactions, and has failed part of the way.
pub(super) fn partial_delete_error(error: Error) -> ErrorReply {
    let cause = ErrorReply::from(error);
    ErrorReply { text: format!("ERR some keys may be left: {}", cause.text), kind: cause.kind }
}

impl From<Error> for ErrorReply {
    fn from(error: Error) -> Self {
        match error {
            // The request may have been applied, so the client must not be told to retry it.
            _ if error.is_in_doubt() => {
                Self::unknown_outcome("the write may have happened, or may still happen")
            }
            // The map has refused an increment.
            Error::Undone(Aborted { why: AbortReason::NoNumber, .. }) => not_an_integer_error(),
            Error::Undone(Aborted { why: AbortReason::Overflow, .. }) => overflow_error(),
            Error::QuotaExceeded { .. } => Self::new(format!("OOM {error}")),
            // This is no `TRYAGAIN`, because only an operator can free the disk.
            Error::NoSpace => err_reply(error),
            // These errors are temporary for a Redis client, because its next command reads the keys afresh.
            Error::Released | Error::SnapshotExpired | Error::Unmet { .. } | Error::ClusterChanged => {
                Self::try_again(error)
            }
            _ if error.is_transient() => Self::try_again(error),
            _ => err_reply(error),
        }
    }
}
