//! Calls to the replicated map, retried until their outcome is known, so that a job survives elections and server failures.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinError, JoinSet};

use super::error::Error;
use crate::{Clerk, Compared, Pair, Scan, Written};

/// The deadline of one attempt. The next attempt goes to another server.
const STORE_CALL_ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// The pause before retrying a call that was refused immediately.
const CALL_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A worker gives up after this long without a response. Other workers continue, or the job resumes when it is run again.
const STORE_CALL_GIVE_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Limit on concurrent deletes.
const DELETES_IN_FLIGHT_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct RetryingClient {
    clerk: Clerk,
}

#[derive(Clone, Debug)]
pub(super) struct VersionedValue<T> {
    pub(super) version: u64,
    pub(super) value: T,
}

impl RetryingClient {
    pub(super) fn new(clerk: &Clerk) -> Self {
        Self { clerk: clerk.with_deadline(STORE_CALL_ATTEMPT_DEADLINE) }
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<VersionedValue<T>>, Error> {
        let found = retry_idempotent(&self.clerk, || self.clerk.get(key)).await?;
        found
            .map(|found| Ok(VersionedValue { version: found.version, value: parse_json(key, &found.value)? }))
            .transpose()
    }

    /// Compare-and-swap: stores `value` if `key` is at `version` (0: absent) and returns the new version, or `None` on a
    /// mismatch. No two calls may have the same key and value.
    pub(super) async fn compare_and_swap(
        &self,
        key: &str,
        version: u64,
        value: &impl Serialize,
    ) -> Result<Option<u64>, Error> {
        let value = serde_json::to_vec(value).map_err(|error| corrupt_record_error(key, &error))?;
        let end = Instant::now() + STORE_CALL_GIVE_UP_TIMEOUT;
        let mut result = self.clerk.compare_and_put(key, version, &value).await;
        loop {
            result = match result {
                Ok(Compared::Swapped { version }) => return Ok(Some(version)),
                Ok(Compared::Mismatch { .. }) => return Ok(None),
                Err(crate::Error::Unknown(pending)) if Instant::now() < end => {
                    pending.resolve(STORE_CALL_ATTEMPT_DEADLINE).await.and_then(Written::compared)
                }
                // The outcome is unknown, but reading the key reveals it: no other call writes this value.
                Err(crate::Error::SessionExpired) => {
                    let found = retry_idempotent(&self.clerk, || self.clerk.get(key)).await?;
                    match found {
                        Some(found) if found.value == value => return Ok(Some(found.version)),
                        found if found.as_ref().map_or(0, |found| found.version) != version => {
                            return Ok(None);
                        }
                        _ => self.clerk.compare_and_put(key, version, &value).await,
                    }
                }
                Err(error) if is_retryable(&self.clerk, &error) && Instant::now() < end => {
                    tokio::time::sleep(CALL_RETRY_PAUSE).await;
                    self.clerk.compare_and_put(key, version, &value).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Deletes the keys with `prefix` that are `unwanted` and whose version is below `before`.
    pub(super) async fn delete_matching(
        &self,
        prefix: &str,
        unwanted: impl Fn(&[u8]) -> bool,
        before: u64,
    ) -> Result<(), Error> {
        let pairs = self.scan_all(Scan::prefix(prefix)).await?;
        let mut deleting = JoinSet::new();
        for pair in pairs.into_iter().filter(|pair| pair.version < before && unwanted(&pair.key)) {
            if deleting.len() == DELETES_IN_FLIGHT_MAX {
                flatten_delete_result(deleting.join_next().await)?;
            }
            let clerk = self.clerk.clone();
            // Deletes are idempotent, so retrying is safe.
            deleting.spawn(async move { retry_idempotent(&clerk, || clerk.delete(&pair.key)).await });
        }
        while !deleting.is_empty() {
            flatten_delete_result(deleting.join_next().await)?;
        }
        Ok(())
    }

    /// All pairs of a scan.
    pub(super) async fn scan_all(&self, scan: Scan) -> Result<Vec<Pair>, Error> {
        let mut pairs = Vec::new();
        let mut next = Some(scan);
        while let Some(scan) = next {
            let mut page = retry_idempotent(&self.clerk, || self.clerk.scan(scan.clone())).await?;
            next = scan.next(&page);
            pairs.append(&mut page.pairs);
        }
        Ok(pairs)
    }
}

fn flatten_delete_result(deleted: Option<Result<Result<bool, Error>, JoinError>>) -> Result<(), Error> {
    // The delete tasks do not panic, and only a runtime shutdown cancels them.
    deleted.and_then(Result::ok).transpose().map(|_| ())
}

pub(super) fn parse_json<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(value).map_err(|error| corrupt_record_error(key, &error))
}

fn corrupt_record_error(key: &str, error: &serde_json::Error) -> Error {
    Error::Damaged(format!("the map's `{key}`: {error}"))
}

/// Retries an idempotent call: a read or a delete.
async fn retry_idempotent<T, F>(clerk: &Clerk, mut call: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = crate::Result<T>>,
{
    let deadline = Instant::now() + STORE_CALL_GIVE_UP_TIMEOUT;
    loop {
        match call().await {
            Ok(value) => return Ok(value),
            // The call has waited already, so it needs no pause.
            Err(error) if error.is_in_doubt() && Instant::now() < deadline => {}
            Err(error) if is_retryable(clerk, &error) && Instant::now() < deadline => {
                tokio::time::sleep(CALL_RETRY_PAUSE).await
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Whether the call was not executed, and a retry may succeed.
fn is_retryable(clerk: &Clerk, error: &crate::Error) -> bool {
    error.is_transient() && !(matches!(error, crate::Error::NotConnected { .. }) && clerk.is_refused_by_all())
}
