//! Writes one batch of an import to the cluster.
//!
//! The keys in a batch are distinct, so its pairs can be written concurrently and in any order. *Plain* pairs, which
//! have no TTL and overwrite whatever is there, go together in one `Clerk::put_many`. Every other pair needs a call of
//! its own. Any of the writes may fail, so the caller is told the earliest line that failed, from which the user can
//! resume.

use std::time::{Duration, SystemTime};

use raftmap::errors::PutManyError;
use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Compared;
use raftmap::{Clerk, Condition, Transacted, Transaction};
use tokio::task::JoinSet;

use super::{ImportCounts, PairsByKey};

/// What becomes of a key that the map already has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfPresent {
    Overwrite,
    Keep,
    /// The default. A pair with a version is a copy of a map's past, so another value in the map may be newer, and the
    /// pair is refused. Any other pair says what the value should be, and overwrites as a put does.
    RefuseOldCopy,
}

impl IfPresent {
    /// Returns whether `pair` is refused if its key has another value.
    pub(super) fn guards(self, pair: &ImportedPair) -> bool {
        self == Self::RefuseOldCopy && pair.version > 0
    }

    fn overwrites_with(self, pair: &ImportedPair) -> bool {
        self != Self::Keep && !self.guards(pair)
    }
}

/// Why a pair was not imported.
pub(super) enum PairError {
    Call(raftmap::Error),
    /// This key has another value in the map.
    OtherValue(Vec<u8>),
    /// The queue with this name has had other jobs.
    QueueUsed(Vec<u8>),
}

/// What has become of a pair.
enum PairOutcome {
    Put,
    Kept,
    Expired,
}

/// The earliest pair of a batch whose write failed. Pairs from later lines may have been stored.
pub(super) struct BatchFailure {
    /// The pair's line in the file.
    pub(super) line: usize,
    pub(super) error: PairError,
}

/// Writes the pairs of `batch`, and adds the outcomes to `done`.
pub(super) async fn put_batch(
    clerk: &Clerk,
    batch: PairsByKey,
    if_present: IfPresent,
    done: &mut ImportCounts,
) -> Result<(), BatchFailure> {
    let is_plain =
        |pair: &ImportedPair| pair.ttl.or(pair.until).is_none() && if_present.overwrites_with(pair);
    let (mut plain, others): (Vec<ImportedPair>, Vec<ImportedPair>) = batch.into_values().partition(is_plain);
    plain.sort_unstable_by_key(|pair| pair.line);

    // Start the single writes first, so that they run beside `put_many`. Each task returns its pair's line and outcome.
    let mut puts = JoinSet::new();
    for pair in others {
        let clerk = clerk.clone();
        puts.spawn(async move { (pair.line, put_imported_pair(&clerk, &pair, if_present).await) });
    }

    let mut failed: Option<BatchFailure> = None;
    match clerk.put_many(plain.iter().map(|pair| (&pair.key, &pair.value))).await {
        Ok(versions) => done.put += versions.len() as u64,
        Err(PutManyError { results, .. }) => {
            // `results` has one result for each pair, and some of them may be successes.
            done.put += results.iter().flatten().count() as u64;
            // The results are in the order of `plain`, which is sorted by line.
            failed = plain.iter().zip(results).find_map(|(pair, result)| {
                let error = PairError::Call(result.err()?);
                Some(BatchFailure { line: pair.line, error })
            });
        }
    }

    // Wait for every write even after a failure, so that the counts are complete and the earliest failure is found.
    while let Some(ended) = puts.join_next().await {
        match ended {
            Ok((_, Ok(PairOutcome::Put))) => done.put += 1,
            Ok((_, Ok(PairOutcome::Kept))) => done.kept += 1,
            Ok((_, Ok(PairOutcome::Expired))) => done.expired += 1,
            Ok((line, Err(error))) if failed.as_ref().is_none_or(|earliest| line < earliest.line) => {
                failed = Some(BatchFailure { line, error });
            }
            Ok((_, Err(_))) => {}
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        }
    }

    failed.map_or(Ok(()), Err)
}

/// Returns the cause of `error`, if it arose because the servers now belong to another cluster or have lost their history.
///
/// A put that was in flight meanwhile reports only that its outcome is unknown, so this makes one more call, which
/// reveals the cause.
pub(super) async fn find_cluster_change(clerk: &Clerk, error: &raftmap::Error) -> Option<raftmap::Error> {
    use raftmap::Error::{ClusterChanged, HistoryLost, SessionExpired};
    if !matches!(error, ClusterChanged | SessionExpired) && !clerk.is_refused_by_all() {
        return None;
    }
    clerk.len().await.err().filter(|cause| matches!(cause, ClusterChanged | HistoryLost { .. }))
}

/// Fails at the earliest pair of `batch` that [`put_batch`] would refuse because its key has another value. Writes
/// nothing.
pub(super) async fn check_batch(
    clerk: &Clerk,
    batch: PairsByKey,
    if_present: IfPresent,
) -> Result<(), BatchFailure> {
    let now = SystemTime::now();
    let mut checks = JoinSet::new();
    for pair in batch.into_values() {
        if if_present.guards(&pair) && pair.ttl_at(now) != Some(Duration::ZERO) {
            let clerk = clerk.clone();
            checks.spawn(async move {
                let error = check_no_other_value(&clerk, &pair).await.err()?;
                Some(BatchFailure { line: pair.line, error })
            });
        }
    }
    checks.join_all().await.into_iter().flatten().min_by_key(|failed| failed.line).map_or(Ok(()), Err)
}

async fn check_no_other_value(clerk: &Clerk, pair: &ImportedPair) -> Result<(), PairError> {
    match clerk.get(&pair.key).await.map_err(PairError::Call)? {
        Some(found) if found.value != pair.value => Err(PairError::OtherValue(pair.key.clone())),
        Some(_) | None => Ok(()),
    }
}

/// Writes a pair that has a TTL, or whose key must be absent.
async fn put_imported_pair(
    clerk: &Clerk,
    pair: &ImportedPair,
    if_present: IfPresent,
) -> Result<PairOutcome, PairError> {
    let ImportedPair { key, value, .. } = pair;
    let is_stored = match pair.ttl_at(SystemTime::now()) {
        Some(Duration::ZERO) => return Ok(PairOutcome::Expired),
        Some(ttl) => {
            let mut put = Transaction::new().put_for(key, value, ttl);
            if !if_present.overwrites_with(pair) {
                put = put.when(Condition::absent(key));
            }
            clerk.commit(put).await.map(|ended| matches!(ended, Transacted::Done { .. }))
        }
        None if if_present.overwrites_with(pair) => clerk.put(key, value).await.map(|_| true),
        // Version 0 stands for an absent key.
        None => {
            clerk.compare_and_put(key, 0, value).await.map(|ended| matches!(ended, Compared::Swapped { .. }))
        }
    };
    if is_stored.map_err(PairError::Call)? {
        return Ok(PairOutcome::Put);
    }

    // A key that is gone by now was deleted after this write, and stays so.
    if if_present.guards(pair) {
        check_no_other_value(clerk, pair).await?;
    }
    Ok(PairOutcome::Kept)
}
