//! `raftmap transact`: runs a transaction that is given as a file of JSON lines.
//!
//! Each line is a *condition* on a key, such as its version, or a *step* that changes keys. The cluster checks all
//! conditions and applies all steps atomically. There are three outcomes:
//!
//! - The transaction is *done*.
//! - A condition is *unmet*, and nothing is changed.
//! - A step cannot be applied, such as an `add` on a value that is no number. The transaction is *aborted*, and nothing
//!   is changed.
//!
//! The cluster names a condition by its position among the conditions, and a step by its position among the steps. This
//! module translates those positions back into lines of the file.

use std::path::PathBuf;

use raftmap::errors::AbortReason;
use raftmap::lines::parts::{self, Clause, ClauseLine};
use raftmap::{Condition, Error, Keys, Transacted, Transaction};
use serde_json::json;

use super::calls::{call_once, exit_after_effect};
use crate::cli::args::files;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::OutputStyle;

/// The most conditions that a transaction may have, and also the most steps.
const CONDITIONS_OR_STEPS_MAX: usize = 4_096;

const TRANSACT_HELP: &str = "\
FILE has one condition or step per line: up to 4,096 of each, within about 1 MiB. The steps are applied atomically, and only if all conditions are met:
  {\"when\":\"at\",\"key\":\"stock\",\"version\":7}      the key has this version
  {\"when\":\"absent\",\"key\":\"order/1\"}            also `present`
  {\"when\":\"holds\",\"key\":\"state\",\"value\":\"open\"}
  {\"do\":\"put\",\"key\":\"order/1\",\"value\":\"tea\"}   also `append`
  {\"do\":\"add\",\"key\":\"orders\",\"by\":1}           a decimal number; an absent key counts as 0
  {\"do\":\"push\",\"key\":\"log/\",\"value\":\"…\"}       creates a key with this prefix, sorted after earlier ones
  {\"do\":\"delete\",\"key\":\"draft/1\"}
  {\"do\":\"clear\",\"key\":\"tmp/\"}                  deletes a prefix (1,024 keys at most); \"all\":true instead of a key matches all
  {\"do\":\"touch\",\"key\":\"cart\",\"for_ms\":5000}    sets a TTL; `put`, `add` and `push` also take for_ms

Give binary data as base64 in `key_base64` and `value_base64`. With --json the result has done, version and number (the sum of \
the last `add`, or how many keys the last `clear` deleted); or done, line and current if a condition is not met.

Exit codes: 0 done, 1 a condition is not met, 2 the file is invalid, 3 unknown outcome, 4 not done.

Examples:
  raftmap transact move.jsonl
  echo '{\"do\":\"clear\",\"key\":\"tmp/\"}' | raftmap transact -";

#[derive(Debug, clap::Args)]
#[command(after_help = TRANSACT_HELP)]
pub(crate) struct TransactArgs {
    /// The file; `-` is standard input
    file: PathBuf,
    #[command(flatten)]
    cluster: MapArgs,
}

impl TransactArgs {
    /// Reads the file, commits the transaction, and prints its outcome.
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let refused = |what: String| CliFailure::usage(format!("{}: {what}", self.file.display()));
        let input = files::open_text_file(&self.file)
            .map_err(|error| refused(format!("cannot be opened: {error}")))?;
        let lines = parts::read_transaction_lines(input, CONDITIONS_OR_STEPS_MAX)
            .map_err(|error| refused(error.to_string()))?;
        if lines.is_empty() {
            return Err(refused("has no condition and no step".into()));
        }

        let (conditions, steps): (Vec<ClauseLine>, Vec<ClauseLine>) =
            lines.into_iter().partition(ClauseLine::is_condition);

        // Remember the line of each condition and step, for the messages.
        let condition_lines: Vec<usize> = conditions.iter().map(|line| line.line).collect();
        let returns_number = steps.iter().any(|line| matches!(line.part, Clause::Add(_) | Clause::Clear));
        let step_lines: Vec<usize> = steps.iter().map(|line| line.line).collect();
        let transaction =
            conditions.into_iter().chain(steps).fold(Transaction::new(), add_line_to_transaction);

        // Take an abort, which the library calls `Undone`, out of the general errors, because it gets a message of its
        // own below.
        let outcome = call_once(&self.cluster, MapUse::Write, |clerk| async move {
            match clerk.commit(transaction).await {
                Err(Error::Undone(aborted)) => Ok(Err(aborted)),
                other => other.map(Ok),
            }
        });

        match outcome.await? {
            // `number` is the sum of the last `add`, or how many keys the last `clear` deleted.
            Ok(Transacted::Done { version, number }) => {
                let message = || {
                    if returns_number {
                        format!("version {version}, number {number}")
                    } else {
                        format!("version {version}")
                    }
                };
                let json = || json!({ "done": true, "version": version, "number": number });
                exit_after_effect(style.print(message, json), CliExitCode::Done)
            }
            // `current` is the present version of the key in the unmet condition.
            Ok(Transacted::Unmet { condition, current }) => {
                let line = condition_lines.get(condition).copied().unwrap_or_default();
                let message = || format!("not done: line {line} is not met, the version is {current}");
                exit_after_effect(
                    style.print(message, || json!({ "done": false, "line": line, "current": current })),
                    CliExitCode::No,
                )
            }
            Err(aborted) => {
                let line = step_lines.get(aborted.step).copied().unwrap_or_default();
                Err(abort_failure(line, aborted.why))
            }
        }
    }
}

/// Returns the failure for a transaction that was aborted by the step in `line`.
fn abort_failure(line: usize, why: AbortReason) -> CliFailure {
    let failure = CliFailure::not_done(format!("nothing was changed, line {line} cannot be done: {why}"));
    // A `clear` has matched more keys than one transaction may delete.
    if why == AbortReason::TooMany {
        return failure.append_message("raftmap delete --prefix does that");
    }
    failure
}

/// Returns `transaction` with the condition or step of one line added.
fn add_line_to_transaction(
    transaction: Transaction,
    ClauseLine { key, part, ttl, .. }: ClauseLine,
) -> Transaction {
    match (part, ttl) {
        // Conditions. The file's `absent` arrives as `At(0)`.
        (Clause::At(version), _) => transaction.when(Condition::at(key, version)),
        (Clause::Present, _) => transaction.when(Condition::present(key)),
        (Clause::Holds(value), _) => transaction.when(Condition::holds(key, value)),

        // Steps. `keep` removes a key's TTL.
        (Clause::Put(value), Some(ttl)) => transaction.put_for(key, value, ttl),
        (Clause::Put(value), None) => transaction.put(key, value),
        (Clause::Append(value), _) => transaction.append(key, value),
        (Clause::Delete, _) => transaction.delete(key),
        (Clause::Add(by), Some(ttl)) => transaction.add_for(key, by, ttl),
        (Clause::Add(by), None) => transaction.add(key, by),
        (Clause::Push(value), Some(ttl)) => transaction.push_for(key, value, ttl),
        (Clause::Push(value), None) => transaction.push(key, value),
        (Clause::Touch, Some(ttl)) => transaction.touch(key, ttl),
        (Clause::Touch, None) => transaction.keep(key),
        (Clause::Clear, _) => transaction.clear(Keys::prefix(key)),
    }
}
