//! Evaluates the commands of several clients on one draft, so that they can share a commit. This is the part of
//! [`rounds`](super::rounds) that does no I/O.
//!
//! - A *job* is one client's commands that must be atomic, and a *round* is one attempt to execute some jobs together.
//! - A *draft* ([`TransactionDraft`]) holds the keys that were read, and collects the writes. If a command uses a key
//!   that was not read, the draft records that key as *missing*.
//! - A key's *version* is the log index of its last change. A *watched* key is one that the client has named in
//!   `WATCH`.
//!
//! For example, take a draft in which only `k` has been read, with the value `a`:
//!
//! | job               | outcome                                                                  |
//! |-------------------|--------------------------------------------------------------------------|
//! | `APPEND k b`      | finished; the draft now stores `ab`                                      |
//! | `APPEND k c`      | finished; it sees `ab`, and the draft stores `abc`                       |
//! | `GETDEL k`        | deferred, because subscribers to changes of `k` would never see `abc`    |
//! | `APPEND other x`  | misses the key `other`, and is evaluated again once that has been read   |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::commands::RedisCommand;
use super::draft::{EvaluateFn, TransactionDraft};
use super::reply::RespReply;
use crate::Result;

/// How long a round evaluates jobs before it leaves the remaining jobs for the next round.
const ROUND_TIME_MAX: Duration = Duration::from_millis(50);

/// The reply to each command of a job, or `None` if a watched key has changed and nothing was applied.
pub(super) type Replies = Option<Vec<RespReply>>;

/// The commands of a job, and the conditions under which they may run. This part of a job is shared with the thread
/// that evaluates scripts.
pub(super) struct AtomicCommands {
    pub(super) commands: Vec<RedisCommand>,
    /// The versions that keys had at the client's `WATCH`, and must still have.
    pub(super) watched: BTreeMap<Bytes, u64>,
    /// Identifies the cluster in which the commands must run, or is `None` if any cluster will do. The number counts
    /// how often the clerk has changed cluster, as it does after a restore.
    pub(super) cluster: Option<u64>,
}

/// What the evaluation of one job on a draft has shown.
pub(super) enum Evaluated {
    /// The job has this result, provided that the draft commits.
    Finished(Result<Replies>),
    /// The job must be evaluated again once these keys are read.
    MissingKeys(BTreeSet<Bytes>),
    /// The job must wait for the next round. It would remove a key that an earlier job of this round stores, or the
    /// reverse, and watches would then never see the earlier write.
    Deferred,
}

/// Evaluates jobs in order, each on top of the writes of those before it. `run` evaluates one command. Stops early
/// after a failure, or when the round's time is up. Returns the draft, and an entry for each of the first jobs.
///
/// Normally, only a job that gets its replies leaves its writes in the draft. `looks_ahead` is set if the caller can
/// read again. A job with missing keys then also leaves its writes, as a guess at what it will write. The caller must
/// then discard the draft and all results, but the later jobs have shown which keys they will need.
pub(super) fn evaluate_in_order(
    mut draft: TransactionDraft,
    works: &[Arc<AtomicCommands>],
    looks_ahead: bool,
    run: &mut EvaluateFn<'_>,
) -> (TransactionDraft, Vec<Evaluated>) {
    let mut evaluated = Vec::new();
    let begun = Instant::now();

    for work in works {
        // Work on a copy, so that a job without replies leaves no writes behind.
        let mut job_draft = draft.fork_for_next_client();

        // Look at every watched key, even after a change is found, so that all missing keys are recorded at once.
        let mut watched_key_changed = false;
        for (key, version) in &work.watched {
            watched_key_changed |= job_draft.version(key) != *version || job_draft.has_written(key);
        }

        let replies: Result<Vec<RespReply>> =
            work.commands.iter().map(|command| run(&mut job_draft, command)).collect();
        let replies = match replies {
            Ok(replies) => replies,
            Err(error) => {
                // Only the first job fails. A later job is left for the next round, because the scripts before it
                // have used a part of its processor time.
                if evaluated.is_empty() {
                    evaluated.push(Evaluated::Finished(Err(error)));
                }
                break;
            }
        };

        if !job_draft.missing_keys.is_empty() {
            evaluated.push(Evaluated::MissingKeys(std::mem::take(&mut job_draft.missing_keys)));
            if looks_ahead {
                draft = job_draft;
            }
        } else if watched_key_changed {
            evaluated.push(Evaluated::Finished(Ok(None)));
        } else if job_draft.reverts_existence_in(&draft) {
            evaluated.push(Evaluated::Deferred);
        } else {
            evaluated.push(Evaluated::Finished(Ok(Some(replies))));
            draft = job_draft;
        }

        if begun.elapsed() > ROUND_TIME_MAX {
            break;
        }
    }

    (draft, evaluated)
}
