//! The workload of a 0.3.0 client: appends, write batches that a leader turns into spans, transactions, read snapshots and a
//! mirror. The client checks all but the first itself, and panics at a wrong answer.

use raftmap::{Clerk, Error, Keys};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

/// Concurrent writes in a round.
const BATCH: usize = 16;

/// Runs rounds until `end` resolves, and returns how many. A round appends its number and makes all the other calls, so the
/// appends stand still if one of those does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let (eager, own) = (clerk.with_deadline(CALL_DEADLINE), clerk.within(format!("{key}:")));
    let own = own.with_deadline(WRITE_TIMEOUT);
    let mirror = own.mirror(Keys::all()).await?;

    let (mut end, mut rounds) = (std::pin::pin!(end), 0);
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;
        rounds += 1;
        assert_eq!(own.add("count", 1).await?, rounds as i64, "{key}");
        let versions = append_concurrently(&own).await?;
        let last = versions[BATCH - 1];
        assert!(versions.is_sorted_by(|one, next| one < next), "{key}: shared versions in {versions:?}");

        // A write of a span that is lost or applied twice changes the length.
        let found = own.get("batch").await?.expect("the batch is lost");
        assert_eq!((found.version, found.value.len()), (last, BATCH), "{key}");
        timeout(WRITE_TIMEOUT, mirror.reached(last)).await.expect("the mirror stands still")?;
        assert_eq!(mirror.view().get("batch").map(|found| found.version), Some(last), "{key}");
        // A read snapshot ends with the member that holds it.
        let count = own.count(Keys::all()).await;
        assert!(matches!(count, Ok(2) | Err(Error::SnapshotExpired)), "{key}: {count:?}");
        assert!(own.delete("batch").await?, "{key}");
    }
    Ok(rounds)
}

/// Returns the versions of the appends, sorted.
async fn append_concurrently(clerk: &Clerk) -> Result<Vec<u64>, Error> {
    let append = |clerk: Clerk| async move { clerk.append("batch", "x").await };
    let appends: JoinSet<_> = std::iter::repeat_n(clerk.clone(), BATCH).map(append).collect();
    let mut versions = appends.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    versions.sort_unstable();
    Ok(versions)
}
