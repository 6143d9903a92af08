//! Executes commands on the map: as one call of the client where there is one, and otherwise in a [round](super::rounds).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::commands::{RedisCommand, RedisCommandKind};
use super::database::RedisDatabase;
use super::handlers::strings::{overflow_error, parse_increment};
use super::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply, not_an_integer_error};
use super::rounds::CommandBatcher;
use super::{LuaScriptEngine, channels};
use crate::{AbortReason, Aborted, Clerk, Error, Reads};

/// Clients resend a command, even `INCR`, after two seconds or more, so the reply must come sooner.
pub(super) const DEFAULT_COMMAND_DEADLINE: Duration = Duration::from_millis(1_500);
/// The most keys that one read returns.
const KEYS_PER_READ_MAX: usize = 1_024;

/// What `WATCH` has read.
#[derive(Default)]
pub(super) struct WatchedKeys {
    /// The versions that the keys had; 0: absent.
    pub(super) versions: BTreeMap<Bytes, u64>,
    /// Pinned to the cluster that the versions came from: in another cluster, equal versions do not imply equal values.
    pub(super) clerk: Option<Clerk>,
}

/// The keys of one database.
pub(super) struct RedisDatabaseStore {
    /// Within the database's prefix.
    pub(super) clerk: Clerk,
    /// Without that prefix, because a transaction may also publish.
    pub(super) root: Clerk,
    pub(super) database: Arc<RedisDatabase>,
    /// The time for a command: [`DEFAULT_COMMAND_DEADLINE`], outside tests.
    pub(super) deadline: Duration,
    rounds: Arc<CommandBatcher>,
}

impl RedisDatabaseStore {
    pub(super) fn new(
        clerk: &Clerk,
        database: RedisDatabase,
        scripts: Option<Arc<LuaScriptEngine>>,
        deadline: Duration,
    ) -> Self {
        let root = clerk.with_reads(Reads::Newest).with_deadline(deadline);
        let database = Arc::new(database);
        let rounds = CommandBatcher::new(root.clone(), database.clone(), scripts);
        Self { clerk: root.within(&database.prefix), root, database, deadline, rounds }
    }

    pub(super) fn runs_scripts(&self) -> bool {
        self.rounds.runs_scripts()
    }

    /// Executes one command. A command that maps to a single `Clerk` call needs no prior read and no retry.
    pub(super) async fn execute_one(&self, command: &RedisCommand, end: Instant) -> CommandResult {
        let clerk = self.clerk.with_deadline(end - Instant::now());
        Ok(match (command.name, &command.args[..]) {
            ("GET", [key]) => RespReply::bulk_or_nil(clerk.get(key).await?.map(|found| found.value)),
            ("SET", [key, value]) if !key.is_empty() && key != channels::PUBSUB_MESSAGES_KEY => {
                clerk.put(key, value).await.map(|_| OK_REPLY)?
            }
            ("DEL" | "UNLINK", [key]) => RespReply::saturating_integer(clerk.delete(key).await?),
            ("DEL" | "UNLINK" | "EXISTS", _) => self.execute_in_chunks(command, end).await?,
            ("INCR" | "DECR" | "INCRBY" | "DECRBY", [key, ..]) if !key.is_empty() => {
                RespReply::Integer(clerk.add(key, parse_increment(command)?).await?)
            }
            _ => self.execute_via_batcher(None, command, end).await?,
        })
    }

    async fn execute_via_batcher(
        &self,
        bound: Option<&Clerk>,
        command: &RedisCommand,
        end: Instant,
    ) -> crate::Result<RespReply> {
        let commands = std::slice::from_ref(command);
        let replies = self.rounds.execute(bound, commands, &BTreeMap::new(), end).await?;
        Ok(replies.and_then(|mut replies| replies.pop()).unwrap_or(RespReply::Nil))
    }

    /// Executes a command that counts its keys: atomically if one transaction holds them, and otherwise in pieces that do.
    async fn execute_in_chunks(&self, command: &RedisCommand, mut end: Instant) -> CommandResult {
        let bound = self.root.with_one_cluster();
        let mut pieces = Vec::from_iter(command.args.chunks(KEYS_PER_READ_MAX).rev());
        let mut sum = 0;
        while let Some(keys) = pieces.pop() {
            match self.execute_via_batcher(Some(&bound), &command.with_args(keys), end).await {
                Ok(RespReply::Integer(count)) => {
                    sum += count;
                    end = Instant::now() + self.deadline;
                }
                Ok(other) => return Ok(other),
                Err(Error::TooLarge(_)) if keys.len() > 1 => {
                    pieces.extend(keys.chunks(keys.len().div_ceil(2)).rev())
                }
                // A key outside the limits does not exist.
                Err(Error::TooLarge(_)) => {}
                Err(error) if sum > 0 && matches!(command.kind, RedisCommandKind::Write(_)) => {
                    return Err(partial_delete_error(error));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(RespReply::Integer(sum))
    }

    /// Executes adjacent commands of a pipeline with one commit.
    pub(super) async fn execute_batch(
        &self,
        commands: &[RedisCommand],
        end: Instant,
    ) -> crate::Result<Vec<RespReply>> {
        Ok(self.rounds.execute(None, commands, &BTreeMap::new(), end).await?.unwrap_or_default())
    }

    /// Executes the commands atomically. Returns `None`, with nothing applied, if a watched key has changed.
    pub(super) async fn exec(
        &self,
        commands: &[RedisCommand],
        watched: &WatchedKeys,
        end: Instant,
    ) -> crate::Result<Option<Vec<RespReply>>> {
        match self.rounds.execute(watched.clerk.as_ref(), commands, &watched.versions, end).await {
            Err(Error::ClusterChanged) if watched.clerk.is_some() => Ok(None),
            replies => replies,
        }
    }
}

/// The failure of a command that removes keys in several transactions.
pub(super) fn partial_delete_error(error: Error) -> ErrorReply {
    let cause = ErrorReply::from(error);
    ErrorReply { text: format!("ERR some keys may be left: {}", cause.text), kind: cause.kind }
}

impl From<Error> for ErrorReply {
    fn from(error: Error) -> Self {
        match error {
            _ if error.is_in_doubt() => {
                Self::unknown_outcome("the write may have happened, or may still happen")
            }
            Error::Undone(Aborted { why: AbortReason::NoNumber, .. }) => not_an_integer_error(),
            Error::Undone(Aborted { why: AbortReason::Overflow, .. }) => overflow_error(),
            Error::QuotaExceeded { .. } => Self::new(format!("OOM {error}")),
            // Only an operator can free the disk.
            Error::NoSpace => err_reply(error),
            // The client's next command reads again, so these pass too.
            Error::Released | Error::SnapshotExpired | Error::Unmet { .. } | Error::ClusterChanged => {
                Self::try_again(error)
            }
            _ if error.is_transient() => Self::try_again(error),
            _ => err_reply(error),
        }
    }
}
