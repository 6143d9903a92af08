//! The workload of a 0.1.0 client: appends.

use raftmap::{Clerk, Error};

use super::writes::{self, CALL_DEADLINE, PAUSE};

/// Appends `0;`, `1;`, `2;` … until `end` resolves, and returns how many numbers it appended.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let clerk = clerk.with_deadline(CALL_DEADLINE);
    let (mut end, mut rounds) = (std::pin::pin!(end), 0);
    while tokio::time::timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&clerk, &key, rounds).await?;
        rounds += 1;
    }
    Ok(rounds)
}
