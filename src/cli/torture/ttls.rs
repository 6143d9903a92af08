//! The keys with a TTL in a run with `--large`, which test that a node keeps TTLs correctly when the map is in tables
//! on disk.
//!
//! At the default disk size there are so many of these keys that their TTLs alone outgrow the memory of the smaller
//! nodes. The values are empty.
//!
//! One writer owns all the keys, and changes them in *batches*, each batch in one transaction. It renews a batch, lets
//! it expire or stores it again, and remembers the resulting [`BatchState`]. After each cycle of faults, it checks
//! every batch against that state. These operations are not in the run's history file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error, Keys, Transaction};
use tokio::time::sleep;

use super::clients::TortureSharedState;
use super::settings::CLUSTER_SETTLE_TIMEOUT;
use super::stats::Problem;
use super::streams;
use crate::cli::random::random_stream;

const KEYS_PER_BATCH: u64 = 200;
/// The TTL of keys that must not expire: a year, which is longer than any run.
const LASTING_TTL: Duration = Duration::from_secs(365 * 86_400);
/// The TTL of keys that are meant to expire.
const BRIEF_TTL: Duration = Duration::from_millis(500);
/// The pause between two writes, and between two checks whether a batch has expired.
const PAUSE: Duration = Duration::from_millis(200);

/// The state in which the latest write has left the keys of a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
enum BatchState {
    /// The keys must exist, with most of [`LASTING_TTL`] left.
    Lasting,
    /// The keys were given [`BRIEF_TTL`], and must be gone soon.
    Expiring,
    /// A write has an unknown outcome and may take effect at any time, so the batch is neither changed nor checked
    /// again.
    InDoubt,
}

/// The client that writes and checks the keys with a TTL.
pub(super) struct TortureTtlWriter {
    clerk: Clerk,
    random: SplitMix64,
    /// The state of each batch, by batch number.
    batches: Vec<BatchState>,
}

impl TortureTtlWriter {
    /// Stores `key_count` lasting keys, rounded up to whole batches, and returns their writer.
    ///
    /// # Errors
    /// The cluster did not accept the keys in time.
    pub(super) async fn load(clerk: &Clerk, seed: u64, key_count: u64) -> Result<Self, Problem> {
        let clerk = clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
        let batch_count = key_count.div_ceil(KEYS_PER_BATCH);
        let rows = (0..batch_count).flat_map(batch_keys).map(|key| (key, ""));
        let loaded = clerk.load_for(rows, LASTING_TTL).await;
        loaded.map_err(|error| format!("cannot store the keys with a TTL: {error}"))?;

        let batches = vec![BatchState::Lasting; batch_count as usize];
        Ok(Self { clerk, random: random_stream(seed, streams::TTL_WRITER), batches })
    }

    /// Changes random batches until the run's clients are told to stop, and then returns this writer. The writer rests
    /// while the clients are slowed down for an operator mistake.
    pub(super) async fn work(mut self, shared: Arc<TortureSharedState>) -> Self {
        while !shared.is_stopped() {
            if !shared.is_slow() {
                self.change_one_batch().await;
            }
            sleep(PAUSE).await;
        }
        self
    }

    /// Changes a random batch. A lasting batch is renewed, or one time in four is made to expire. An expiring batch is
    /// stored again.
    async fn change_one_batch(&mut self) {
        let batch = self.random.scaled_below(self.batches.len() as u64);
        let state = &mut self.batches[batch as usize];

        let keys = batch_keys(batch);
        let touch = |ttl| batch_keys(batch).fold(Transaction::new(), |all, key| all.touch(key, ttl));
        let (transaction, new_state) = match *state {
            BatchState::InDoubt => return,
            BatchState::Lasting if self.random.one_in(4) => (touch(BRIEF_TTL), BatchState::Expiring),
            BatchState::Lasting => (touch(LASTING_TTL), BatchState::Lasting),
            BatchState::Expiring => {
                let put = |all: Transaction, key| all.put_for(key, "", LASTING_TTL);
                (keys.fold(Transaction::new(), put), BatchState::Lasting)
            }
        };

        match self.clerk.apply(transaction).await {
            Ok(_) => *state = new_state,
            Err(Error::Unknown(_) | Error::SessionExpired) => *state = BatchState::InDoubt,
            // Any other error guarantees that the transaction was not applied.
            Err(_) => {}
        }
    }

    /// Checks that each lasting key exists with its TTL, and that all expiring keys disappear. All faults must have
    /// been undone. Returns the number of keys that were checked.
    ///
    /// # Errors
    /// A key is wrong, or cannot be read.
    pub(super) async fn audit(&self) -> Result<u64, Problem> {
        let begun = Instant::now();
        let mut checked = 0;

        for (batch, state) in (0..).zip(&self.batches) {
            match state {
                BatchState::InDoubt => continue,
                BatchState::Lasting => self.check_lasting_batch(batch).await?,
                BatchState::Expiring => self.wait_until_batch_expires(batch, begun).await?,
            }
            checked += KEYS_PER_BATCH;
        }
        Ok(checked)
    }

    /// Checks that every key of `batch` exists, and has at least half of [`LASTING_TTL`] left.
    async fn check_lasting_batch(&self, batch: u64) -> Result<(), Problem> {
        let results = self.clerk.get_with_ttl(batch_keys(batch)).await.map_err(unreadable)?;

        for (key, found) in batch_keys(batch).zip(results) {
            // `left` is `None` for a key that is missing or has no TTL, and `None` compares as less than any time.
            let left = found.and_then(|found| found.left);
            if left < Some(LASTING_TTL / 2) {
                return Err(format!("{key} was given a TTL of a year, and has {left:?}"));
            }
        }
        Ok(())
    }

    /// Waits until no key of `batch` is left. All batches share one timeout, which runs from `audit_begun`.
    async fn wait_until_batch_expires(&self, batch: u64, audit_begun: Instant) -> Result<(), Problem> {
        let prefix = batch_prefix(batch);
        while self.clerk.count(Keys::prefix(&prefix)).await.map_err(unreadable)? > 0 {
            if audit_begun.elapsed() > CLUSTER_SETTLE_TIMEOUT {
                return Err(format!("keys under {prefix} have outlived their TTL"));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

/// Describes a read that has failed during the audit.
fn unreadable(error: Error) -> Problem {
    format!("cannot read the keys with a TTL after healing: {error}")
}

fn batch_prefix(batch: u64) -> String {
    format!("ttl/{batch:03}/")
}

fn batch_keys(batch: u64) -> impl Iterator<Item = String> {
    (0..KEYS_PER_BATCH).map(move |number| format!("{}{number:03}", batch_prefix(batch)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_audit_finds_a_lost_key_and_a_lost_ttl() {
        let map = raftmap::Node::temporary().await.unwrap();
        let writer = TortureTtlWriter::load(&map, 1, 400).await.unwrap();
        assert_eq!(writer.audit().await, Ok(400));
        map.put("ttl/001/007", "").await.unwrap();
        assert!(writer.audit().await.unwrap_err().starts_with("ttl/001/007"));
        map.delete("ttl/000/199").await.unwrap();
        assert!(writer.audit().await.unwrap_err().starts_with("ttl/000/199"));
    }
}
