//! Executes a pipeline: the commands that a client sends without waiting for their replies.
//!
//! Two rules keep a long pipeline fast:
//!
//! - **Adjacent commands on keys form a *batch*,** which is one transaction and so needs one fsync. In `SET a 1`,
//!   `INCR b`, `PING`, `GET a`, the first two commands are a batch. `PING` cannot run in a transaction, and ends the
//!   batch. If a batch is rejected as a whole, its commands run one by one, so that only the command at fault fails.
//! - **After a command has timed out, the rest of its pipeline is refused** with `TRYAGAIN`, as far as it needs the
//!   cluster. The client thus waits for one deadline, and not for one deadline per command.
//!
//! Commands must run in order, and can wait in three places. The oldest are in the session's queue `unbatched`, which
//! holds those that must run one by one. The batch is filled only while that queue is empty. The newest are still
//! unparsed in `input`. In the example, `PING` waits in `unbatched` while `GET a` is still in `input`.
//!
//! The session's `reply_by` is the time by which the next reply is due. It is set afresh after each command or batch.

use std::time::Duration;

use bytes::BytesMut;
use tokio::time::Instant;

use super::{COMMAND_BYTES_MAX, RedisSession, UNAUTHENTICATED_BYTES_MAX};
use crate::Error;
use crate::redis::commands::RedisCommand;
use crate::redis::reply::{ErrorReply, RespReply, err_reply};
use crate::redis::resp::RespParser;
use crate::redis::rounds::TIME_LEFT_TO_COMMIT_MIN;
use crate::redis::store::{DEFAULT_COMMAND_DEADLINE, RedisDatabaseStore};

/// The most pipelined commands that are batched into one transaction.
const BATCH_COMMANDS_MAX: usize = 256;
/// A script joins a batch only if the batch has fewer commands than this, because all scripts of a transaction share
/// one limit on processor time.
const SCRIPT_POSITION_IN_BATCH_MAX: usize = 32;
/// How long commands are executed before their replies are sent. A client that gets no reply for too long resends its
/// whole pipeline.
const REPLY_FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// How many bytes of new replies are produced before they are sent.
const REPLY_FLUSH_BYTES: usize = 1 << 20;
/// The longest time for which commands are refused after a timeout. This ends the refusal for a client that never
/// pauses, and whose pipeline therefore has no end.
const PIPELINE_REFUSAL_TIME_MAX: Duration = DEFAULT_COMMAND_DEADLINE;

impl RedisSession {
    /// Executes the complete commands in `input`, until their replies are due to be sent. Returns whether more commands
    /// may remain, in which case the caller must call again without waiting for input.
    pub(in crate::redis) async fn execute_input(
        &mut self,
        parser: &mut RespParser,
        input: &mut BytesMut,
    ) -> bool {
        let mut batch = Vec::new();
        let output_before = self.output.len();
        let begun = Instant::now();
        self.reply_by = begun + self.current_database().deadline;

        while self.is_open() {
            // Stop so that replies are sent, but never while commands are held in a batch that has not run.
            let is_time_up = begun.elapsed() > REPLY_FLUSH_INTERVAL && batch.is_empty();
            if is_time_up || self.output.len() > output_before + REPLY_FLUSH_BYTES {
                return true;
            }

            // Commands that could not be batched come before all further input.
            if let Some(command) = self.unbatched.pop_front() {
                self.run_and_reply(command).await;
                continue;
            }

            let bytes_max =
                if self.is_authenticated() { COMMAND_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
            match parser.next_command(input, bytes_max) {
                Ok(Some(words)) => match RedisCommand::parse(words) {
                    // A lone command needs no batch.
                    command if batch.is_empty() && input.is_empty() => self.run_and_reply(command).await,
                    Ok(command) if self.may_join_batch(&command, batch.len()) => batch.push(command),
                    // Any other command ends the batch, and runs after it.
                    command => {
                        self.run_batch(std::mem::take(&mut batch)).await;
                        self.unbatched.push_back(command);
                    }
                },
                // The input holds no further complete command.
                Ok(None) => {
                    self.run_batch(std::mem::take(&mut batch)).await;
                    if self.unbatched.is_empty() {
                        return false;
                    }
                }
                // The rest of the input cannot be parsed. Answer the commands before it, and close.
                Err(malformed) => {
                    self.run_batch(std::mem::take(&mut batch)).await;
                    while let Some(command) = self.unbatched.pop_front()
                        && self.is_open()
                    {
                        self.run_and_reply(command).await;
                    }
                    self.close_with_error(err_reply(malformed));
                }
            }
        }

        false
    }

    /// Returns whether `command` can be added to a batch that has `batch_len` commands so far.
    fn may_join_batch(&self, command: &RedisCommand, batch_len: usize) -> bool {
        let is_plain = self.is_authenticated()
            && self.multi.is_none()
            && self.subscriptions.is_empty()
            && !self.is_refusing_pipeline();
        let fits = if command.kind.needs_lua() {
            batch_len < SCRIPT_POSITION_IN_BATCH_MAX && self.current_database().runs_scripts()
        } else {
            batch_len < BATCH_COMMANDS_MAX
        };

        is_plain && command.kind.runs_in_transaction_draft() && fits
    }

    /// Executes a batch in one transaction, and writes the replies. A batch of one command, or one whose transaction is
    /// rejected, is queued in `unbatched` instead, to run command by command.
    async fn run_batch(&mut self, commands: Vec<RedisCommand>) {
        if commands.len() < 2 {
            self.unbatched.extend(commands.into_iter().map(Ok));
            return;
        }

        let outcome = self.current_database().execute_batch(&commands, self.reply_by).await;
        let replies = match outcome {
            Ok(replies) => replies,
            Err(error) if is_worth_running_one_by_one(&error) && !self.is_too_late_to_commit() => {
                self.unbatched.extend(commands.into_iter().map(Ok));
                return;
            }
            Err(error) => {
                let refusal = ErrorReply::from(error);
                self.refuse_pipeline_if_timeout(&refusal);
                vec![RespReply::Error(refusal); commands.len()]
            }
        };

        for (command, reply) in commands.iter().zip(replies) {
            self.reply_to(command.kind, reply);
        }
        self.reply_by = Instant::now() + self.current_database().deadline;
    }

    /// Returns whether the next reply is due so soon that no commit would be started for it.
    fn is_too_late_to_commit(&self) -> bool {
        Instant::now() + TIME_LEFT_TO_COMMIT_MIN > self.reply_by
    }

    /// Starts refusing the rest of the pipeline if the failure is a timeout, and has the quorum checked. A failure
    /// counts as a timeout if it is of the right kind, and the command's time is nearly or fully used up.
    pub(super) fn refuse_pipeline_if_timeout(&mut self, error: &ErrorReply) {
        if self.is_too_late_to_commit() && error.may_be_timeout() {
            self.refusing_until = Some(Instant::now() + PIPELINE_REFUSAL_TIME_MAX);
            self.server.health.request_check();
        }
    }

    /// Returns whether commands that need the cluster are being refused, because an earlier command has timed out.
    pub(in crate::redis) fn is_refusing_pipeline(&self) -> bool {
        self.refusing_until.is_some_and(|until| Instant::now() < until)
    }

    /// Ends the refusal. The connection calls this once all input that has arrived is answered.
    pub(in crate::redis) fn stop_refusing_pipeline(&mut self) {
        self.refusing_until = None;
    }

    /// Returns the selected database for a command that needs the cluster, or `TRYAGAIN` while the pipeline is refused.
    pub(super) fn database_unless_refusing_pipeline(&self) -> Result<&RedisDatabaseStore, ErrorReply> {
        if self.is_refusing_pipeline() {
            return Err(ErrorReply::try_again("an earlier command of this pipeline timed out"));
        }
        Ok(self.current_database())
    }
}

/// Returns whether a batch that has failed with `error` had no effect, and some of its commands may succeed alone.
/// These errors can be caused by a single command, or by the size of all commands together.
fn is_worth_running_one_by_one(error: &Error) -> bool {
    matches!(
        error,
        Error::TooLarge(_)
            | Error::Undone(_)
            | Error::Unsupported(_)
            | Error::QuotaExceeded { .. }
            | Error::NoSpace
            | Error::Damaged { .. }
    )
}
