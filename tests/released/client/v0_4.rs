//! The workload of a 0.4.0 client: appends, transactions that a leader joins into spans, transactions that take turns on a key
//! of all clients, a bulk load, and a read in descending order. The client checks all but the first itself, and panics at a wrong
//! answer.

use raftmap::{Clerk, Error, Keys};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

/// Concurrent transactions in a round, and rows of its load.
const BATCH: i64 = 8;
/// All clients contend for this key.
const HOT_KEY: &str = "hot";

/// How often a client's transaction on that key may fail as contended in a whole run. A call gives up long before its
/// deadline if one of its commits was slow, as in a failover. More failures mean that the client starves.
const CONTENDED_MAX: u32 = 3;

/// Runs rounds until `end` resolves, and returns how many. A round appends its number and makes all the other calls, so the
/// appends stand still if one of those does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let eager = clerk.with_deadline(CALL_DEADLINE);
    let shared = clerk.with_deadline(WRITE_TIMEOUT);
    let own = shared.within(format!("{key}:"));

    let mut end = std::pin::pin!(end);
    let mut rounds = 0;
    let mut hot_count = 0;
    let mut contended = 0;
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;
        // A transaction of a span that is lost or applied twice changes the sums.
        let before = rounds as i64 * BATCH;
        assert_eq!(add_concurrently(&own).await?, Vec::from_iter(before + 1..=before + BATCH), "{key}");
        let count = increment_hot_key(&shared, &mut contended).await?;
        assert!(count > hot_count, "{key}: {count} after {hot_count}");
        hot_count = count;
        load_and_remove_rows(&own, rounds).await?;
        rounds += 1;
    }
    Ok(rounds)
}

/// Returns the sums, sorted.
async fn add_concurrently(clerk: &Clerk) -> Result<Vec<i64>, Error> {
    let add = |clerk: Clerk| async move { clerk.add("count", 1).await };
    let adds: JoinSet<_> = std::iter::repeat_n(clerk.clone(), BATCH as usize).map(add).collect();
    let mut sums = adds.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    sums.sort_unstable();
    Ok(sums)
}

/// Returns the new count. Adds the calls that it had to repeat to `contended`.
async fn increment_hot_key(clerk: &Clerk, contended: &mut u32) -> Result<u64, Error> {
    let increment = |attempt: raftmap::Attempt| async move {
        let found = attempt.get(HOT_KEY).await?;
        let count = found.map_or(0, |found| u64::from_le_bytes(found.value[..].try_into().unwrap())) + 1;
        attempt.put(HOT_KEY, count.to_le_bytes());
        Ok::<_, Error>(count)
    };
    loop {
        match clerk.transact(increment).await {
            Err(Error::Contended) if *contended < CONTENDED_MAX => *contended += 1,
            ended => return ended,
        }
    }
}

/// Each round has rows of its own, so a removed row that comes back is found in the next.
async fn load_and_remove_rows(clerk: &Clerk, round: u64) -> Result<(), Error> {
    let keys = Vec::from_iter((0..BATCH).map(|number| format!("row/{round:06}/{number}")));
    clerk.load(keys.iter().map(|key| (key, "")).collect::<Vec<_>>()).await?;
    // A read snapshot ends with the member that holds it.
    match clerk.range_back(Keys::prefix("row/")).into_vec().await {
        Ok(rows) => assert!(rows.iter().map(|row| &row.key).eq(keys.iter().rev()), "round {round}: {rows:?}"),
        Err(Error::SnapshotExpired) => {}
        Err(error) => return Err(error),
    }
    clerk.delete_all(Keys::prefix(format!("row/{round:06}/"))).await?;
    Ok(())
}
