//! Writes one batch of an import to the cluster.
//!
//! The keys in a batch are distinct, so its pairs can be written concurrently and in any order. *Plain* pairs, which
//! have no TTL and overwrite whatever is there, go together in one `Clerk::put_many`. Every other pair needs a call of
//! its own. Any of the writes may fail, so the caller is told the earliest line that failed, from which the user can
//! resume.

use raftmap::errors::PutManyError;
use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Compared;
use raftmap::{Clerk, Condition, Transacted, Transaction};
use tokio::task::JoinSet;

use super::{ImportBatch, ImportCounts};

/// The earliest pair of a batch whose write failed. Pairs from later lines may have been stored.
pub(super) struct BatchFailure {
    /// The pair's line in the file.
    pub(super) line: usize,
    pub(super) error: raftmap::Error,
}

/// Writes the pairs of `batch`, and adds the outcomes to `done`: a pair is either `put`, or `kept` out because
/// `if_absent` is set and its key exists.
pub(super) async fn put_batch(
    clerk: &Clerk,
    batch: ImportBatch,
    if_absent: bool,
    done: &mut ImportCounts,
) -> Result<(), BatchFailure> {
    let (mut plain, others): (Vec<ImportedPair>, Vec<ImportedPair>) =
        batch.into_values().partition(|pair| pair.ttl.is_none() && !if_absent);
    plain.sort_unstable_by_key(|pair| pair.line);

    // Start the single writes first, so that they run beside `put_many`. Each task returns its pair's line, and whether
    // the pair was stored.
    let mut puts = JoinSet::new();
    for pair in others {
        let clerk = clerk.clone();
        puts.spawn(async move { (pair.line, put_imported_pair(&clerk, &pair, if_absent).await) });
    }

    let mut failed: Option<BatchFailure> = None;
    match clerk.put_many(plain.iter().map(|pair| (&pair.key, &pair.value))).await {
        Ok(versions) => done.put += versions.len() as u64,
        Err(PutManyError { results, .. }) => {
            // `results` has one result for each pair, and some of them may be successes.
            done.put += results.iter().flatten().count() as u64;
            // The results are in the order of `plain`, which is sorted by line.
            failed = plain.iter().zip(results).find_map(|(pair, result)| {
                let error = result.err()?;
                Some(BatchFailure { line: pair.line, error })
            });
        }
    }

    // Wait for every write even after a failure, so that the counts are complete and the earliest failure is found.
    while let Some(ended) = puts.join_next().await {
        match ended {
            Ok((_, Ok(true))) => done.put += 1,
            Ok((_, Ok(false))) => done.kept += 1,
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

/// Writes a pair that has a TTL, or whose key must be absent. Returns `false` if nothing was stored because `if_absent`
/// is set and the key exists.
async fn put_imported_pair(
    clerk: &Clerk,
    ImportedPair { key, value, ttl, .. }: &ImportedPair,
    if_absent: bool,
) -> raftmap::Result<bool> {
    if let Some(ttl) = ttl {
        let mut put = Transaction::new().put_for(key, value, *ttl);
        if if_absent {
            put = put.when(Condition::absent(key));
        }
        return Ok(matches!(clerk.commit(put).await?, Transacted::Done { .. }));
    }

    // Without a TTL, the pair is here because of `if_absent`. Version 0 stands for an absent key.
    Ok(matches!(clerk.compare_and_put(key, 0, value).await?, Compared::Swapped { .. }))
}
