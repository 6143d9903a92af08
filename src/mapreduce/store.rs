//! The client through which MapReduce reads and writes its JSON records in the replicated map.
//!
//! A job should survive elections and server failures, so every call is retried for up to a minute. Reads and deletes
//! are idempotent, and are simply repeated. A compare-and-swap is not: if an unanswered swap has succeeded, a
//! repetition would report a mismatch. Its outcome is therefore determined before it is sent again.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinError, JoinSet};

use super::error::Error;
use crate::results::{Compared, Scan, Written};
use crate::{Clerk, Pair};

/// The deadline for one try of a call. The next try goes to another server.
const STORE_CALL_ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// The pause before retrying a call that was refused immediately.
const CALL_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a call is retried before the worker gives up. Other workers continue, or the job resumes when it is run
/// again.
const STORE_CALL_GIVE_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of deletes that are in flight at once.
const DELETES_IN_FLIGHT_MAX: usize = 64;

/// A client of the replicated map that retries its calls, and encodes values as JSON.
#[derive(Clone, Debug)]
pub(super) struct RetryingClient {
    clerk: Clerk,
}

/// A key's decoded value, with the version at which it was read.
#[derive(Clone, Debug)]
pub(super) struct VersionedValue<T> {
    pub(super) version: u64,
    pub(super) value: T,
}

impl RetryingClient {
    pub(super) fn new(clerk: &Clerk) -> Self {
        Self { clerk: clerk.with_deadline(STORE_CALL_ATTEMPT_DEADLINE) }
    }

    /// Reads `key` and parses its value as JSON. Returns `None` if the key is absent.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<VersionedValue<T>>, Error> {
        let found = retry_idempotent(&self.clerk, || self.clerk.get(key)).await?;
        let Some(found) = found else { return Ok(None) };
        Ok(Some(VersionedValue { version: found.version, value: parse_json(key, &found.value)? }))
    }

    /// Stores `value` if `key` is at `version`, where 0 means that the key is absent. Returns the new version, or
    /// `None` if the key has another version.
    ///
    /// No two calls may have the same key and value, because a call may have to recognize its own write by the value.
    pub(super) async fn compare_and_swap(
        &self,
        key: &str,
        version: u64,
        value: &impl Serialize,
    ) -> Result<Option<u64>, Error> {
        let value = serde_json::to_vec(value).map_err(|error| corrupt_record_error(key, &error))?;
        let give_up_at = Instant::now() + STORE_CALL_GIVE_UP_TIMEOUT;

        let mut result = self.clerk.compare_and_put(key, version, &value).await;
        loop {
            result = match result {
                Ok(Compared::Swapped { version }) => return Ok(Some(version)),
                Ok(Compared::Mismatch { .. }) => return Ok(None),
                // No answer came in time. Ask for the outcome of the same write, instead of sending a second one.
                Err(crate::Error::Unknown(pending)) if Instant::now() < give_up_at => {
                    pending.resolve(STORE_CALL_ATTEMPT_DEADLINE).await.and_then(Written::compared)
                }
                // The cluster has forgotten this client's writes, and cannot tell the outcome. Reading the key reveals
                // it, because no other call writes this value.
                Err(crate::Error::SessionExpired) => {
                    let found = retry_idempotent(&self.clerk, || self.clerk.get(key)).await?;
                    let current_version = match found {
                        Some(found) if found.value == value => return Ok(Some(found.version)),
                        Some(found) => found.version,
                        None => 0,
                    };
                    if current_version != version {
                        return Ok(None);
                    }
                    self.clerk.compare_and_put(key, version, &value).await
                }
                // The write was not executed, so it is safe to send it again.
                Err(error) if is_retryable(&self.clerk, &error) && Instant::now() < give_up_at => {
                    tokio::time::sleep(CALL_RETRY_PAUSE).await;
                    self.clerk.compare_and_put(key, version, &value).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Deletes each key that begins with `prefix`, for which `unwanted` returns `true`, and whose version is below
    /// `before`.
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

    /// Returns all pairs of a scan, reading as many pages as it takes.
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

/// Returns the error of a finished delete task, if it has one. `deleted` is the result of `JoinSet::join_next`.
fn flatten_delete_result(deleted: Option<Result<Result<bool, Error>, JoinError>>) -> Result<(), Error> {
    match deleted {
        Some(Ok(result)) => result.map(|_existed| ()),
        // The delete tasks do not panic, and only a runtime shutdown cancels them.
        Some(Err(_)) | None => Ok(()),
    }
}

/// Parses the value of `key` as JSON. A malformed value is reported as `Error::Damaged`.
pub(super) fn parse_json<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(value).map_err(|error| corrupt_record_error(key, &error))
}

fn corrupt_record_error(key: &str, error: &serde_json::Error) -> Error {
    Error::Damaged(format!("the map's `{key}`: {error}"))
}

/// Repeats an idempotent call, a read or a delete, until it succeeds, fails permanently or has taken too long.
async fn retry_idempotent<T, F>(clerk: &Clerk, mut call: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = crate::Result<T>>,
{
    let give_up_at = Instant::now() + STORE_CALL_GIVE_UP_TIMEOUT;
    loop {
        match call().await {
            Ok(value) => return Ok(value),
            // The outcome is unknown, which does not matter for an idempotent call. The call has waited already, so it
            // needs no pause.
            Err(error) if error.is_in_doubt() && Instant::now() < give_up_at => {}
            Err(error) if is_retryable(clerk, &error) && Instant::now() < give_up_at => {
                tokio::time::sleep(CALL_RETRY_PAUSE).await
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns whether `error` means that the call was not executed and that a retry may succeed. A retry cannot succeed if
/// every server has refused this client's identity or cluster id.
fn is_retryable(clerk: &Clerk, error: &crate::Error) -> bool {
    if !error.is_transient() {
        return false;
    }

    let is_locked_out = matches!(error, crate::Error::NotConnected { .. }) && clerk.is_refused_by_all();
    !is_locked_out
}
