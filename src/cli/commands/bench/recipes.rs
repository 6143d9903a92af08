//! Per-client state and operations for the transaction, watch and lock benchmarks.

use std::time::Duration;

use raftmap::{Clerk, Error, Event, Keys, Lease, Versioned, Watch};

use super::BenchOperation;
use crate::cli::exit::CliFailure;

/// The TTL of leases, and the timeout for a watch to report a change.
const LEASE_TTL_AND_WATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// What one client does.
pub(super) enum BenchClientWorkload {
    Put,
    PutFor,
    Append,
    Get,
    Add(Clerk),
    Transfer(Clerk),
    Follow(Clerk, Box<Watch>),
    Lock(Lease),
}

impl BenchClientWorkload {
    pub(super) async fn for_each_client(
        op: BenchOperation,
        clients: u32,
        clerks: &[Clerk],
        watcher: &Clerk,
    ) -> Result<Vec<Self>, CliFailure> {
        let mut works = Vec::new();
        for (number, clerk) in (0..clients).zip(clerks.iter().cycle()) {
            works.push(match op {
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
                    let own = format!("bench/watched/{number:06}/");
                    Self::Follow(clerk.within(&own), watcher.watch(Keys::prefix(&own), None).await?.into())
                }
            });
        }
        Ok(works)
    }
}

pub(super) async fn transfer_between_accounts(numbers: &Clerk, keys: [&[u8]; 2]) -> Result<(), Error> {
    let number = |found: Versioned| str::from_utf8(&found.value).ok()?.parse::<i64>().ok();
    let moved = numbers.transact(|t| async move {
        let amount = i64::from(keys[0] != keys[1]);
        for ((key, found), by) in keys.iter().zip(t.get_many(keys).await?).zip([-amount, amount]) {
            t.put(key, found.and_then(number).unwrap_or(0).saturating_add(by).to_string());
        }
        Ok(())
    });
    moved.await
}

pub(super) async fn put_and_await_event(
    own: &Clerk,
    watch: &mut Watch,
    key: &[u8],
    value: &[u8],
) -> Result<(), Error> {
    let version = own.put(key, value).await?;
    loop {
        let next = tokio::time::timeout(LEASE_TTL_AND_WATCH_TIMEOUT, watch.next()).await;
        match next.map_err(|_| Error::NoAnswer { deadline: LEASE_TTL_AND_WATCH_TIMEOUT })?? {
            Event::Changes { index, .. } if index < version => {}
            Event::Changes { .. } => return Ok(()),
            Event::Gap { .. } => return Err(Error::Busy("a watch has missed changes")),
        }
    }
}
