//! Removing a range of any size, whatever the cluster's limits.
//!
//! One transaction can clear at most 1,024 pairs. So the client reads a page of that many keys, clears the part of the
//! range that the page covers, and continues after the page's last key.

use std::time::Duration;

use bytes::Bytes;

use super::GuardedWrite;
use crate::clerk::error::{Error, Result};
use crate::clerk::single_keys::into_written;
use crate::clerk::{Clerk, Reads};
use crate::kv::{
    AbortReason, Aborted, Command, Keys, PAIRS_COUNTED_OR_CLEARED_MAX, Pair, PrefixableKeys, Scan,
    Transaction,
};

/// The maximum number of single deletes in flight, when a page cannot be cleared by one transaction.
const DELETES_IN_FLIGHT_MAX: usize = 64;

/// # Deleting a range
impl Clerk {
    /// Removes all of `keys`, however many, and returns their number.
    ///
    /// The call is not atomic. The keys are removed in ascending order, in transactions of up to 1,024 keys that each
    /// have the client's deadline. Other clients may see a partial result, and a key that is stored meanwhile may
    /// remain.
    ///
    /// For example, if the call fails at its third transaction, up to 2,048 keys are gone. If the outcome of the third
    /// transaction is unknown, up to 3,072 may be.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("tmp/a", "1").await?;
    /// assert_eq!(map.delete_all(raftmap::Keys::prefix("tmp/")).await?, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit), or [`Error::PartlyDone`] once keys have been removed. A retry removes the rest.
    #[doc(alias("clear"))]
    pub async fn delete_all(&self, keys: Keys) -> Result<u64> {
        let mut removed = 0;
        self.delete_all_counting(keys, &mut removed).await.map_err(|error| error.after_writes(removed))?;
        Ok(removed)
    }

    /// As [`delete_all`](Self::delete_all). `removed` counts the keys that are known to be removed, also after an
    /// error.
    #[doc(hidden)]
    pub async fn delete_all_counting(&self, mut keys: Keys, removed: &mut u64) -> Result<()> {
        // Work with full keys. Under the prefix, the key that equals the prefix would be empty, and an empty key is
        // refused.
        keys.prepend_prefix(&self.prefix);
        let clerk = Self { prefix: Bytes::new(), ..self.with_one_cluster().with_reads(Reads::Newest) };

        let mut scan = Scan { keys, after: None, limit: PAIRS_COUNTED_OR_CLEARED_MAX };
        loop {
            let page = clerk.scan_keys(scan.clone()).await?;
            let Some(last) = page.pairs.last() else { return Ok(()) };

            // Start at the previous page's last key, so that the cleared ranges overlap. A map on disk then records
            // them as a single removed range (a *hint*), which later scans jump over.
            let first = scan.after.clone().unwrap_or_else(|| Bytes::copy_from_slice(scan.keys.start_key()));
            let clear = Transaction::new().clear(Keys::range(first..=last.key.clone()));
            match clerk.commit_unconditional(clear).await {
                Ok(cleared) => *removed += cleared.number.unsigned_abs(),
                // Keys were inserted into the page's range since the scan, and the range has too many. Read a shorter
                // page.
                Err(Error::Undone(Aborted { why: AbortReason::TooMany, .. })) if scan.limit > 1 => {
                    scan.limit /= 2;
                    continue;
                }
                // A transaction is only guaranteed to fit one key and one value, so the two bounds of a range may be
                // too long for it. Delete the keys singly.
                Err(Error::TooLarge(_)) => {
                    for pairs in page.pairs.chunks(DELETES_IN_FLIGHT_MAX) {
                        clerk.delete_concurrently(pairs, removed).await?;
                    }
                }
                Err(error) => return Err(error),
            }

            scan.after = Some(last.key.clone());
        }
    }

    /// Deletes the keys of `pairs` concurrently, and adds the number of keys that existed to `removed`. If several
    /// deletes fail, an error with an unknown outcome is returned in preference to the others.
    async fn delete_concurrently(&self, pairs: &[Pair], removed: &mut u64) -> Result<()> {
        // Start all deletes before waiting for any.
        let mut deletes = Vec::with_capacity(pairs.len());
        for pair in pairs {
            let call = self.begin_write(Command::Delete { key: pair.key.clone() })?;
            deletes.push(GuardedWrite::new(self, call));
        }

        let without_retry = self.resolving(Duration::ZERO);
        let mut failed: Option<Error> = None;
        for delete in deletes {
            // After a failure, do not resolve unknown outcomes, or each further delete would wait out its own timeout.
            let clerk = if failed.is_some() { &without_retry } else { self };
            let response = clerk.finish_write(delete.disarm()).await;
            match response.and_then(into_written).and_then(|written| written.delete()) {
                Ok(existed) => *removed += u64::from(existed),
                Err(_) if failed.as_ref().is_some_and(Error::is_in_doubt) => {}
                Err(error) => failed = Some(error),
            }
        }

        match failed {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
