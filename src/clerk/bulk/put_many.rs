//! Many independent puts from one caller.
//!
//! [`Clerk::put_many`] keeps a window of puts in flight. It starts puts while the window has capacity, and otherwise
//! waits for the oldest put, so the results are in the order of the pairs. Concurrent puts may be applied in any order.
//! A pair whose key is already in flight therefore waits for the earlier put.
//!
//! For example, with the keys `a`, `b`, `a`, `c`, the first two puts start at once. The second `a` starts when the
//! first has its result, and `c` starts right after it.
//!
//! After a failure, no further put starts. The call still waits for the puts in flight, so that it can report each
//! outcome.

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::error::{apply, debug_with_message};

use super::GuardedWrite;
use crate::clerk::error::{Error, Result};
use crate::clerk::single_keys::into_written;
use crate::clerk::{Clerk, copy_to_bytes};

/// The maximum number of puts that one call has in flight. This leaves half of the client's limit on writes to other
/// callers.
const IN_FLIGHT_PUTS_MAX: usize = crate::clerk::UNRESOLVED_WRITES_MAX as usize / 2;
/// No further put is started while the keys and values in flight have this many bytes.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// The error of a [`Clerk::put_many`] in which a put failed.
#[apply(debug_with_message)]
#[non_exhaustive]
pub struct PutManyError {
    /// The result of each pair that was taken from the iterator, in their order, as [`Clerk::put`] would return it.
    pub results: Vec<Result<u64>>,
    /// The position in `results` of the first error. All pairs before it are stored.
    pub failed: usize,
}

impl fmt::Display for PutManyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the put of pair {} failed, and no pair after pair {} was sent",
            self.failed + 1,
            self.results.len()
        )
    }
}

impl std::error::Error for PutManyError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let mut errors = self.results.iter().filter_map(|result| result.as_ref().err());
        Some(errors.find(|error| !matches!(error, Error::NotSent))?)
    }
}

/// Converts to the first error that leaves an outcome unknown, or else to the first error other than `NotSent`. The
/// latter comes within [`Error::PartlyDone`] if other pairs are stored.
impl From<PutManyError> for Error {
    fn from(failure: PutManyError) -> Self {
        let stored = failure.results.iter().flatten().count();
        let errors = failure.results.into_iter().filter_map(Result::err);
        // Rank unknown outcomes first and `NotSent` last, as `false` sorts before `true`. Among equals, the earliest
        // error wins.
        errors
            .min_by_key(|error| (!error.is_in_doubt(), matches!(error, Self::NotSent)))
            .unwrap_or(Self::NotSent)
            .after_writes(stored as u64)
    }
}

/// A put that has no result yet.
struct PutInFlight<'a> {
    key: Bytes,
    /// The length of the key and the value together.
    bytes: usize,
    /// The started put, or the error with which it was refused at once.
    write: Result<GuardedWrite<'a>>,
}

/// # Many independent puts
impl Clerk {
    /// Stores many pairs, hundreds at a time, and returns their versions. The puts are independent, not atomic
    /// together: each has its own version and deadline. Puts of the same key take effect in order, and puts of
    /// different keys in any order.
    ///
    /// A repeated key waits for its earlier put. [`load`](Self::load) has no such wait, is faster, and keeps no result
    /// for each pair.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let versions = map.put_many((0..1_000).map(|number| (format!("user/{number}"), "new"))).await?;
    /// assert_eq!(map.get("user/7").await?.ok_or("absent")?.version, versions[7]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No pair is taken after a put is known to have failed. [`PutManyError`] has the outcome of each pair that was
    /// taken.
    pub async fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Vec<u64>, PutManyError> {
        let mut pairs = pairs.into_iter().map(|(key, value)| (copy_to_bytes(key), copy_to_bytes(value)));
        let mut results = Vec::new();
        // The position in `results` of the first error.
        let mut failed = None;
        // The pair that has been taken from the iterator, and is not started yet.
        let mut next = pairs.next();

        // The window: the puts in flight, oldest first, with their keys and their total size.
        let mut in_flight = VecDeque::new();
        let mut keys_in_flight = HashSet::new();
        let mut bytes_in_flight = 0;
        // A handle that reports an unknown outcome at once, instead of retrying the write beyond its deadline.
        let without_retry = self.resolving(Duration::ZERO);

        loop {
            // Start the next put, if the window has capacity and its key is not in flight. `insert` both tests and
            // claims the key: it returns `false` if the key is in the set already.
            let has_capacity = failed.is_none()
                && in_flight.len() < IN_FLIGHT_PUTS_MAX
                && bytes_in_flight < IN_FLIGHT_BYTES_MAX;
            let startable = next.take_if(|(key, _)| has_capacity && keys_in_flight.insert(key.clone()));
            if let Some((key, value)) = startable {
                let bytes = key.len() + value.len();
                let write = self.begin_put(&key, &value).map(|call| GuardedWrite::new(self, call));
                // A pair that is refused at once ends the input.
                if write.is_ok() {
                    next = pairs.next();
                }
                bytes_in_flight += bytes;
                in_flight.push_back(PutInFlight { key, bytes, write });
                continue;
            }

            // Otherwise wait for the oldest put.
            let Some(oldest) = in_flight.pop_front() else { break };
            let result = match oldest.write {
                Ok(write) => {
                    // After a failure, do not resolve unknown outcomes, or each further put would wait out its own
                    // timeout.
                    let clerk = if failed.is_some() { &without_retry } else { self };
                    let response = clerk.finish_write(write.disarm()).await;
                    response.and_then(into_written).and_then(|written| written.put())
                }
                Err(error) => Err(error),
            };

            // Remove the put from the window, and record its result.
            keys_in_flight.remove(&oldest.key);
            bytes_in_flight -= oldest.bytes;
            if result.is_err() && failed.is_none() {
                failed = Some(results.len());
            }
            results.push(result);
        }

        // After a failure, one pair may be left that was taken from the iterator and never started.
        if next.is_some() {
            results.push(Err(Error::NotSent));
        }

        match failed {
            Some(failed) => Err(PutManyError { results, failed }),
            None => Ok(results.into_iter().flatten().collect()),
        }
    }
}
