//! The workloads of `raftmap bench`: the state that each client needs for the operation that `--op` selects.
//!
//! A plain put, append or get needs no state. Counters, locks and watched keys live under prefixes of their own, below
//! `bench/`, so that they do not meet the values that other runs have stored. The two operations that take several
//! calls, a transfer and a watched put, are implemented here too.

use std::time::Duration;

use raftmap::results::Event;
use raftmap::{Clerk, Error, Keys, Lease, Versioned, Watch};

use super::BenchOperation;
use crate::cli::exit::CliFailure;

/// The TTL of leases, and the timeout for a watch to report a change.
const LEASE_TTL_AND_WATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The operation that one client repeats, with the state that the operation needs.
pub(super) enum BenchClientWorkload {
    Put,
    /// A put with a TTL.
    PutFor,
    Append,
    Get,
    /// Increments a counter. The clerk is confined to the prefix of the counters.
    Add(Clerk),
    /// Moves 1 between two counters in a transaction. The clerk is confined to the prefix of the counters.
    Transfer(Clerk),
    /// Puts a key and waits until the watch reports it. The clerk and the watch cover a prefix that only this client
    /// uses.
    Follow(Clerk, Box<Watch>),
    /// Acquires and releases a lock under this lease.
    Lock(Lease),
}

impl BenchClientWorkload {
    /// Prepares one workload for each of `clients` clients, which are assigned to `clerks` in rotation. All watches are
    /// opened on `watcher`.
    pub(super) async fn for_each_client(
        op: BenchOperation,
        clients: u32,
        clerks: &[Clerk],
        watcher: &Clerk,
    ) -> Result<Vec<Self>, CliFailure> {
        let mut workloads = Vec::new();
        for (number, clerk) in (0..clients).zip(clerks.iter().cycle()) {
            workloads.push(match op {
                BenchOperation::Put => Self::Put,
                BenchOperation::PutFor => Self::PutFor,
                BenchOperation::Append => Self::Append,
                BenchOperation::Get => Self::Get,
                BenchOperation::Add => Self::Add(clerk.within("bench/numbers/")),
                BenchOperation::Transfer => Self::Transfer(clerk.within("bench/numbers/")),
                BenchOperation::Lock => {
                    Self::Lock(clerk.within("bench/locks/").lease(LEASE_TTL_AND_WATCH_TIMEOUT).await?)
                }
                BenchOperation::Follow => {
                    let prefix = format!("bench/watched/{number:06}/");
                    Self::Follow(
                        clerk.within(&prefix),
                        watcher.watch(Keys::prefix(&prefix), None).await?.into(),
                    )
                }
            });
        }
        Ok(workloads)
    }
}

/// Moves 1 from the first counter in `keys` to the second, in one transaction. A key that is absent or holds no number
/// counts as 0.
pub(super) async fn transfer_between_accounts(counters: &Clerk, keys: [&[u8]; 2]) -> Result<(), Error> {
    let transfer = counters.transact(|transaction| async move {
        // Both keys are drawn at random. If they are equal, nothing is moved.
        let amount = i64::from(keys[0] != keys[1]);
        let values = transaction.get_many(keys).await?;

        for ((key, found), change) in keys.iter().zip(values).zip([-amount, amount]) {
            let balance = found.and_then(parse_counter).unwrap_or(0);
            transaction.put(key, balance.saturating_add(change).to_string());
        }
        Ok(())
    });
    transfer.await
}

/// Returns the decimal number that a value holds, if it holds one.
fn parse_counter(found: Versioned) -> Option<i64> {
    str::from_utf8(&found.value).ok()?.parse().ok()
}

/// Puts a key, and waits until `watch` has reported that write.
pub(super) async fn put_and_await_event(
    confined: &Clerk,
    watch: &mut Watch,
    key: &[u8],
    value: &[u8],
) -> Result<(), Error> {
    let version = confined.put(key, value).await?;

    loop {
        let Ok(event) = tokio::time::timeout(LEASE_TTL_AND_WATCH_TIMEOUT, watch.next()).await else {
            return Err(Error::NoAnswer { deadline: LEASE_TTL_AND_WATCH_TIMEOUT });
        };
        match event? {
            // These changes are from an earlier write.
            Event::Changes { index, .. } if index < version => {}
            Event::Changes { .. } => return Ok(()),
            Event::Gap { .. } => return Err(Error::Busy("a watch has missed changes")),
        }
    }
}
