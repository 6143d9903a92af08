//! Redis transactions: `WATCH`, `MULTI`, `EXEC` and `DISCARD`.
//!
//! `WATCH` records the current version of some keys, which is the log index of their last change. `MULTI` makes the
//! session queue the following commands instead of running them. `EXEC` then executes the queue as one transaction of
//! the map, unless a watched key has a different version by then.

use bytes::Bytes;

use super::{COMMAND_BYTES_MAX, RedisSession};
use crate::redis::commands::{RedisCommand, RedisCommandKind};
use crate::redis::handlers::server_info;
use crate::redis::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply};
use crate::redis::store::WatchedKeys;

/// The most keys that one connection can watch.
const WATCHED_KEYS_MAX: usize = 512;

/// The commands that a connection has queued since `MULTI`.
#[derive(Default)]
pub(super) struct MultiExecQueue {
    commands: Vec<RedisCommand>,
    /// The memory of the queued commands, which `COMMAND_BYTES_MAX` limits.
    bytes: usize,
    /// Whether a command was rejected, which makes `EXEC` fail.
    is_aborted: bool,
}

impl MultiExecQueue {
    /// Adds a command to the queue. Fails if the command cannot run inside `MULTI`, or if the queue becomes too large.
    pub(super) fn queue(&mut self, command: RedisCommand) -> Result<(), ErrorReply> {
        // A command is either evaluated as a part of the transaction, or answered by the session afterwards.
        let runs_in_transaction = command.kind.runs_in_transaction_draft()
            || matches!(
                command.kind,
                RedisCommandKind::Local(_) | RedisCommandKind::Ping | RedisCommandKind::Script
            );
        let runs_in_session = matches!(
            command.kind,
            RedisCommandKind::Unwatch
                | RedisCommandKind::Select
                | RedisCommandKind::Config
                | RedisCommandKind::Info
                | RedisCommandKind::Client
        );
        let is_allowed = runs_in_transaction || runs_in_session;
        if !is_allowed {
            return Err(err_reply(format!("raftmap cannot run '{}' inside MULTI", command.name)));
        }

        self.bytes = self.bytes.saturating_add(command.memory_bytes());
        if self.bytes > COMMAND_BYTES_MAX {
            return Err(err_reply("the commands of a transaction have 4 MiB at most"));
        }

        self.commands.push(command);
        Ok(())
    }

    /// Makes the coming `EXEC` fail.
    pub(super) fn mark_aborted(&mut self) {
        self.is_aborted = true;
    }
}

impl RedisSession {
    /// `WATCH key...`: makes the next `EXEC` depend on these keys being unchanged.
    pub(super) async fn watch(&mut self, keys: Vec<Bytes>) -> CommandResult {
        if self.multi.is_some() {
            return Err(err_reply("WATCH inside MULTI is not allowed"));
        }

        // In a pipeline, `EXEC` may follow a failed `WATCH` before the client sees the failure. That `EXEC` must abort,
        // so watch some key at a version that no key can have.
        let result = self.read_watched_versions(keys).await;
        if result.is_err() {
            self.watched.versions.insert("-".into(), u64::MAX);
        }
        result
    }

    /// Reads and records the versions of `keys`. A key that is already watched keeps its first version.
    async fn read_watched_versions(&mut self, keys: Vec<Bytes>) -> CommandResult {
        if self.watched.versions.len() + keys.len() > WATCHED_KEYS_MAX {
            return Err(err_reply(format!("a connection watches {WATCHED_KEYS_MAX} keys at most")));
        }

        // Versions are comparable only within one cluster, so all reads and the `EXEC` use the same pinned clerk.
        let store = self.database_unless_refusing_pipeline()?;
        let pinned = self.watched.clerk.clone().unwrap_or_else(|| store.root.with_one_cluster());
        let clerk = pinned.within(&store.database.prefix);
        self.watched.clerk = Some(pinned);

        let (_, found) = clerk.get_many(&keys).await?;
        for (key, found) in keys.into_iter().zip(found) {
            self.watched.versions.entry(key).or_insert(found.map_or(0, |found| found.version));
        }

        Ok(OK_REPLY)
    }

    /// `UNWATCH`: forgets all watched keys.
    pub(super) fn unwatch(&mut self) -> RespReply {
        self.watched = WatchedKeys::default();
        OK_REPLY
    }

    /// `MULTI`: begins to queue commands.
    pub(super) fn multi(&mut self) -> CommandResult {
        if self.multi.is_some() {
            return Err(err_reply("MULTI calls can not be nested"));
        }
        self.multi = Some(MultiExecQueue::default());
        Ok(OK_REPLY)
    }

    /// `DISCARD`: drops the queued commands, and forgets the watched keys.
    pub(super) fn discard(&mut self) -> CommandResult {
        if self.multi.is_none() {
            return Err(err_reply("DISCARD without MULTI"));
        }
        self.multi = None;
        Ok(self.unwatch())
    }

    /// `EXEC`: executes the queued commands atomically, and replies with their replies, or with nil if a watched key
    /// has changed. The transaction and the watches end whether or not it succeeds.
    pub(super) async fn exec(&mut self, exec: &RedisCommand) -> CommandResult {
        if !exec.args.is_empty() {
            self.multi = None;
            self.watched = WatchedKeys::default();
            return Err(ErrorReply::new(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            ));
        }

        let multi = self.multi.take().ok_or_else(|| err_reply("EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        if multi.is_aborted {
            return Err(ErrorReply::new("EXECABORT Transaction discarded because of previous errors."));
        }

        let store = self.database_unless_refusing_pipeline()?;
        let Some(mut replies) = store.exec(&multi.commands, &watched, self.reply_by).await? else {
            return Ok(RespReply::NilArray);
        };

        // The transaction has replied with a placeholder to each command that only the session can answer.
        for (command, reply) in multi.commands.iter().zip(&mut replies) {
            *reply = RespReply::from(match command.kind {
                RedisCommandKind::Select => self.parse_database_number(command).map(|_| OK_REPLY),
                RedisCommandKind::Config => server_info::config(command, self.server.stores.len()),
                RedisCommandKind::Info => self.info(command).await,
                RedisCommandKind::Client => self.handle_client_subcommand(command),
                _ => continue,
            });
        }

        Ok(RespReply::Array(replies))
    }
}
