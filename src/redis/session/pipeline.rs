//! Pipelines. Adjacent commands on keys share one transaction, and so one fsync. Once a command has waited out its deadline,
//! those that were sent behind it are refused at once, so that the client waits for one deadline and not for one each.

use std::time::Duration;

use bytes::BytesMut;
use tokio::time::Instant;

use super::{COMMAND_BYTES_MAX, Session, UNAUTHENTICATED_BYTES_MAX};
use crate::Error;
use crate::redis::commands::Command;
use crate::redis::reply::{ErrorReply, Reply, refusal};
use crate::redis::resp::Parser;
use crate::redis::rounds::COMMIT_TIME_MIN;
use crate::redis::store::{DEADLINE, DatabaseStore};

/// The most pipelined commands that are batched into one transaction.
const BATCH_COMMANDS_MAX: usize = 256;
/// A script joins a batch only among its first commands, because the scripts of a transaction share one time limit.
const BATCH_SCRIPTS_MAX: usize = 32;
/// Replies are flushed after this time or `FLUSH_BYTES`, because a client that gets no reply resends its whole pipeline.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
const FLUSH_BYTES: usize = 1 << 20;
/// The longest time for which commands are refused after a timeout, for a client that never pauses.
const REFUSE_AFTER_TIMEOUT_MAX: Duration = DEADLINE;

impl Session {
    /// Executes the complete commands in `input` for one [`FLUSH_INTERVAL`]. Returns whether more may remain.
    pub(in crate::redis) async fn take(&mut self, parser: &mut Parser, input: &mut BytesMut) -> bool {
        let (mut batch, replied) = (Vec::new(), self.output.len());
        let begun = Instant::now();
        self.end = begun + self.store().deadline;
        while self.is_open() {
            if begun.elapsed() > FLUSH_INTERVAL && batch.is_empty()
                || self.output.len() > replied + FLUSH_BYTES
            {
                return true;
            }
            if let Some(command) = self.singly.pop_front() {
                self.run(command).await;
                continue;
            }
            let next =
                parser.next(input, if self.is_in() { COMMAND_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX });
            match next.map(|args| args.map(Command::of)) {
                // A lone command needs no batch.
                Ok(Some(command)) if batch.is_empty() && input.is_empty() => self.run(command).await,
                Ok(Some(Ok(command))) if self.may_gather(&command, batch.len()) => batch.push(command),
                next => {
                    self.run_gathered(std::mem::take(&mut batch)).await;
                    match next {
                        Ok(Some(command)) => self.singly.push_back(command),
                        Ok(None) if self.singly.is_empty() => return false,
                        Ok(None) => {}
                        Err(malformed) => {
                            while let Some(command) = self.singly.pop_front()
                                && self.is_open()
                            {
                                self.run(command).await;
                            }
                            self.close(refusal(malformed));
                        }
                    }
                }
            }
        }
        false
    }

    fn may_gather(&self, command: &Command, batch: usize) -> bool {
        let is_plain =
            self.is_in() && self.multi.is_none() && self.subscriptions.is_empty() && !self.is_late();
        let fits = match command.kind.needs_lua() {
            true => batch < BATCH_SCRIPTS_MAX && self.store().runs_scripts(),
            false => batch < BATCH_COMMANDS_MAX,
        };
        is_plain && command.kind.is_drafted() && fits
    }

    /// Executes a batch in one transaction. If the transaction is rejected, the commands run one by one.
    async fn run_gathered(&mut self, commands: Vec<Command>) {
        let replies = match commands.len() {
            ..2 => None,
            count => match self.store().batch(&commands, self.end).await {
                Ok(replies) => Some(replies),
                Err(
                    Error::TooLarge(_)
                    | Error::Undone(_)
                    | Error::Unsupported(_)
                    | Error::QuotaExceeded { .. }
                    | Error::NoSpace,
                ) if !self.is_nearly_over() => None,
                Err(error) => {
                    let refusal = ErrorReply::from(error);
                    self.note_failure(&refusal);
                    Some(vec![Reply::Error(refusal); count])
                }
            },
        };
        let Some(replies) = replies else { return self.singly.extend(commands.into_iter().map(Ok)) };
        self.reply_all(replies);
        self.end = Instant::now() + self.store().deadline;
    }

    fn is_nearly_over(&self) -> bool {
        Instant::now() + COMMIT_TIME_MIN > self.end
    }

    /// Starts refusing the rest of the pipeline if the failure is a timeout.
    pub(super) fn note_failure(&mut self, ErrorReply(why): &ErrorReply) {
        if self.is_nearly_over() && (why.contains("TRYAGAIN") || why.contains("unknown outcome")) {
            self.late_until = Some(Instant::now() + REFUSE_AFTER_TIMEOUT_MAX);
            self.server.health.doubt();
        }
    }

    pub(in crate::redis) fn is_late(&self) -> bool {
        self.late_until.is_some_and(|until| Instant::now() < until)
    }

    /// All input that has arrived is answered.
    pub(in crate::redis) fn end_pipeline(&mut self) {
        self.late_until = None;
    }

    /// The selected database, for a command that needs the cluster.
    pub(super) fn in_time(&self) -> Result<&DatabaseStore, ErrorReply> {
        match self.is_late() {
            true => {
                Err(ErrorReply("TRYAGAIN not done: an earlier command of this pipeline timed out".into()))
            }
            false => Ok(self.store()),
        }
    }
}
