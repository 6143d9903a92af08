//! Calls on the map, each repeated until it is known how it ended. An election or a server that is away does
//! not end a job.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinError, JoinSet};

use super::error::Error;
use crate::{Clerk, Compared, Pair, Scan, Written};

/// Of one attempt. The next one asks another server.
const DEADLINE: Duration = Duration::from_secs(2);
/// For whatever was refused at once.
const PAUSE: Duration = Duration::from_millis(50);
/// Whoever gets no answer for so long leaves: others go on, or the job goes on when it is called again.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Keys that are removed at the same time.
const DELETE_AT_ONCE: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct Store {
    clerk: Clerk,
}

/// A value and the version that it has.
#[derive(Clone, Debug)]
pub(super) struct Read<T> {
    pub(super) version: u64,
    pub(super) value: T,
}

impl Store {
    pub(super) fn new(clerk: &Clerk) -> Self {
        Self { clerk: clerk.with_deadline(DEADLINE) }
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<Read<T>>, Error> {
        let found = again(|| self.clerk.get(key)).await?;
        found.map(|found| Ok(Read { version: found.version, value: parse(key, &found.value)? })).transpose()
    }

    /// Stores `value` where `key` is at `version`, 0 where it is absent, and returns the new one; `None`: it
    /// is at another one. No two calls may have the same key and value.
    pub(super) async fn swap(
        &self,
        key: &str,
        version: u64,
        value: &impl Serialize,
    ) -> Result<Option<u64>, Error> {
        let value = serde_json::to_vec(value).map_err(|error| damaged(key, &error))?;
        let end = Instant::now() + SILENCE_MAX;
        let mut result = self.clerk.compare_and_put(key, version, &value).await;
        loop {
            result = match result {
                Ok(Compared::Swapped { version }) => return Ok(Some(version)),
                Ok(Compared::Mismatch { .. }) => return Ok(None),
                Err(crate::Error::Unknown(pending)) if Instant::now() < end => {
                    pending.resolve(DEADLINE).await.and_then(Written::compared)
                }
                // Whether it was done, the key tells: nobody else writes this value.
                Err(crate::Error::SessionExpired) => {
                    let found = again(|| self.clerk.get(key)).await?;
                    match found {
                        Some(found) if found.value == value => return Ok(Some(found.version)),
                        found if found.as_ref().map_or(0, |found| found.version) != version => {
                            return Ok(None);
                        }
                        _ => self.clerk.compare_and_put(key, version, &value).await,
                    }
                }
                Err(error) if passes(&error) && Instant::now() < end => {
                    tokio::time::sleep(PAUSE).await;
                    self.clerk.compare_and_put(key, version, &value).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Removes what begins with `prefix`, is `unwanted`, and was written before `version`.
    pub(super) async fn clear(
        &self,
        prefix: &str,
        unwanted: impl Fn(&[u8]) -> bool,
        before: u64,
    ) -> Result<(), Error> {
        let pairs = self.scan(Scan::prefix(prefix)).await?;
        let mut deleting = JoinSet::new();
        for pair in pairs.into_iter().filter(|pair| pair.version < before && unwanted(&pair.key)) {
            if deleting.len() == DELETE_AT_ONCE {
                ended(deleting.join_next().await)?;
            }
            let clerk = self.clerk.clone();
            // Deleted twice is deleted.
            deleting.spawn(async move { again(|| clerk.delete(&pair.key)).await });
        }
        while !deleting.is_empty() {
            ended(deleting.join_next().await)?;
        }
        Ok(())
    }

    /// All pairs of a scan.
    pub(super) async fn scan(&self, scan: Scan) -> Result<Vec<Pair>, Error> {
        let (mut pairs, mut next) = (Vec::new(), Some(scan));
        while let Some(scan) = next {
            let mut page = again(|| self.clerk.scan(scan.clone())).await?;
            next = scan.next(&page);
            pairs.append(&mut page.pairs);
        }
        Ok(pairs)
    }
}

fn ended(deleted: Option<Result<Result<bool, Error>, JoinError>>) -> Result<(), Error> {
    // Nothing in there panics, and only the runtime's end cancels it.
    deleted.and_then(Result::ok).transpose().map(|_| ())
}

/// What a key holds, as it is expected there.
pub(super) fn parse<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(value).map_err(|error| damaged(key, &error))
}

fn damaged(key: &str, error: &serde_json::Error) -> Error {
    Error::Damaged(format!("the map's `{key}`: {error}"))
}

/// Repeats what may be repeated: reads and removals.
async fn again<T, F>(mut call: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = crate::Result<T>>,
{
    let end = Instant::now() + SILENCE_MAX;
    loop {
        match call().await {
            Ok(value) => return Ok(value),
            Err(crate::Error::Unknown(_) | crate::Error::SessionExpired) if Instant::now() < end => {}
            Err(error) if passes(&error) && Instant::now() < end => tokio::time::sleep(PAUSE).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Whether another attempt may fare better. After each of these the call was not done.
fn passes(error: &crate::Error) -> bool {
    match error {
        crate::Error::NoAnswer { .. }
        | crate::Error::NotConnected { .. }
        | crate::Error::NoLeader
        | crate::Error::LeaderUnreached { .. }
        | crate::Error::Busy(_)
        | crate::Error::NoSpace
        | crate::Error::Unreachable { .. }
        | crate::Error::Stopped => true,
        crate::Error::Unknown(_)
        | crate::Error::SessionExpired
        | crate::Error::TooLarge(_)
        | crate::Error::QuotaExceeded { .. }
        | crate::Error::Unsupported(_)
        | crate::Error::Undone(_)
        | crate::Error::Contended
        | crate::Error::DeadlineExceeded { .. }
        | crate::Error::Released
        | crate::Error::ClusterChanged
        | crate::Error::Connect(_)
        | crate::Error::RuntimeEnded
        | crate::Error::Protocol(_)
        | crate::Error::NotAllowed => false,
    }
}
