//! Writes that count exactly once, whatever happens to the nodes. This file must compile against the last release too.

use std::time::Duration;

use raftmap::errors::Pending;
use raftmap::{Clerk, Error};

/// The longest that one write may take.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Short enough that a failover leaves some writes with an unknown outcome.
pub(super) const CALL_DEADLINE: Duration = Duration::from_secs(2);
/// Between two writes: all nodes share one machine.
pub(super) const PAUSE: Duration = Duration::from_millis(10);
/// Numbers in one value, which has a size limit.
const NUMBERS_PER_VALUE: u64 = 100;

/// Retries `write` while it was definitely not done. The inner `Err` is a write of unknown outcome, to be resolved.
pub(super) async fn retry<T, F: Future<Output = Result<T, Error>>>(
    write: impl Fn() -> F,
) -> Result<Result<T, Pending>, Error> {
    let begun = tokio::time::Instant::now();
    loop {
        match write().await {
            Ok(done) => return Ok(Ok(done)),
            Err(Error::Unknown(pending)) => return Ok(Err(pending)),
            Err(error @ Error::SessionExpired) => return Err(error),
            Err(error) if begun.elapsed() > WRITE_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Appends `NUMBER;` to `KEY/000000`, or to the next such key after each hundred numbers.
pub(super) async fn append(clerk: &Clerk, key: &str, number: u64) -> Result<(), Error> {
    let key = format!("{key}/{:06}", number / NUMBERS_PER_VALUE);
    if let Err(pending) = retry(|| clerk.append(&key, format!("{number};"))).await? {
        pending.resolve(WRITE_TIMEOUT).await?;
    }
    Ok(())
}
