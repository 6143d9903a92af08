//! The workload of a 0.5.0 client: appends, a bulk load with a TTL, scans that lend their pairs or omit the values, a transaction
//! that reads both ends of a range, and one with more steps than 0.4.0 allowed. The client checks all but the first itself, and
//! panics at a wrong answer.

use std::time::Duration;

use raftmap::{Attempt, Clerk, Error, Keys, Transaction};
use tokio::time::timeout;

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

/// The rows that a round loads.
const ROWS: u64 = 8;
/// No test lasts as long as this TTL.
const ROW_TTL: Duration = Duration::from_secs(86_400);
/// The steps of a wide transaction. Cluster version 4 allows 1,024.
const WIDE_STEPS: u64 = 1_025;
/// A wide transaction is slow in a debug build, so only one of this many rounds has one.
const ROUNDS_PER_WIDE_TRANSACTION: u64 = 16;

/// Runs rounds until `end` resolves, and returns how many. A round appends its number and makes the other calls, so the appends
/// stand still if one of those does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let eager = clerk.with_deadline(CALL_DEADLINE);
    let own = clerk.with_deadline(WRITE_TIMEOUT).within(format!("{key}:"));

    let mut end = std::pin::pin!(end);
    let mut rounds = 0_u64;
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;

        // Each round has rows of its own, so a removed row that comes back is found in the next round.
        let rows = Vec::from_iter((0..ROWS).map(|number| format!("row/{rounds:06}/{number}")));
        own.load_for(Vec::from_iter(rows.iter().map(|row| (row, row))), ROW_TTL).await?;
        check_rows(&own, &rows).await?;
        remove_both_ends(&own, &rows).await?;
        own.delete_all(Keys::prefix(format!("row/{rounds:06}/"))).await?;

        if rounds.is_multiple_of(ROUNDS_PER_WIDE_TRANSACTION) {
            add_in_wide_transaction(&own, rounds / ROUNDS_PER_WIDE_TRANSACTION).await?;
        }
        rounds += 1;
    }
    Ok(rounds)
}

/// The map has exactly these rows, each with its key as its value, and with a TTL.
async fn check_rows(clerk: &Clerk, rows: &[String]) -> Result<(), Error> {
    let mut values = Vec::new();
    clerk.range(Keys::prefix("row/")).visit(|pair| values.push(pair.value.to_vec())).await?;
    assert!(values.iter().eq(rows.iter().map(String::as_bytes)), "{rows:?}: {values:?}");

    let keys = clerk.range(Keys::prefix("row/")).keys_only().into_vec().await?;
    assert!(keys.iter().map(|pair| &pair.key).eq(rows), "{rows:?}: {keys:?}");

    for found in clerk.get_with_ttl(rows).await? {
        assert!(found.as_ref().is_some_and(|found| found.left.is_some()), "{rows:?}: {found:?}");
    }
    Ok(())
}

/// Removes the first and the last of `rows` in one transaction, which finds them by itself.
async fn remove_both_ends(clerk: &Clerk, rows: &[String]) -> Result<(), Error> {
    let remove = |attempt: Attempt| async move {
        let mut ends = attempt.first(Keys::prefix("row/"), 1).await?;
        ends.extend(attempt.last(Keys::prefix("row/"), 1).await?);
        for pair in &ends {
            attempt.delete(&pair.key);
        }
        Ok::<_, Error>(ends)
    };
    let ends = clerk.transact(remove).await?;

    let wanted = [&rows[0], &rows[rows.len() - 1]];
    assert!(ends.iter().map(|pair| &pair.key).eq(wanted), "{rows:?}: {ends:?}");
    Ok(())
}

/// Adds one to a counter in each step of a transaction, after `earlier` such transactions. A step that is lost or applied twice
/// changes the sum.
async fn add_in_wide_transaction(clerk: &Clerk, earlier: u64) -> Result<(), Error> {
    let transaction = (0..WIDE_STEPS).fold(Transaction::new(), |steps, _| steps.add("count", 1));
    clerk.apply(transaction).await?;

    assert_eq!(clerk.add("count", 0).await? as u64, (earlier + 1) * WIDE_STEPS);
    Ok(())
}
