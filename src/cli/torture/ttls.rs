//! The keys with a TTL of a run with `--large`. At the default size of the disks, their TTLs alone outgrow the smaller nodes' memory.
//!
//! One writer changes them in batches, each in one transaction. These operations are not in the ledger.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error, Keys, Transaction};
use tokio::time::sleep;

use super::clients::TortureSharedState;
use super::settings::CLUSTER_SETTLE_TIMEOUT;
use super::stats::Problem;
use crate::cli::random::random_stream;

const KEYS_PER_BATCH: u64 = 200;
/// Longer than any run.
const LASTING_TTL: Duration = Duration::from_secs(365 * 86_400);
const BRIEF_TTL: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(200);

/// What the latest write has left of a batch's keys.
#[derive(Clone, Copy, Debug, PartialEq)]
enum BatchState {
    Lasting,
    Expiring,
    /// A write may take effect at any time, so the batch is left alone.
    InDoubt,
}

pub(super) struct TortureTtlWriter {
    clerk: Clerk,
    random: SplitMix64,
    batches: Vec<BatchState>,
}

impl TortureTtlWriter {
    /// Stores about `key_count` keys.
    ///
    /// # Errors
    /// The cluster has not taken them in time.
    pub(super) async fn load(clerk: &Clerk, seed: u64, key_count: u64) -> Result<Self, Problem> {
        let clerk = clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
        let batch_count = key_count.div_ceil(KEYS_PER_BATCH);
        let rows = (0..batch_count).flat_map(batch_keys).map(|key| (key, ""));
        let loaded = clerk.load_for(rows, LASTING_TTL).await;
        loaded.map_err(|error| format!("cannot store the keys with a TTL: {error}"))?;
        let batches = vec![BatchState::Lasting; batch_count as usize];
        Ok(Self { clerk, random: random_stream(seed, u64::MAX - 16), batches })
    }

    /// Renews batches, lets them expire and stores them again, until the clients are told to stop.
    pub(super) async fn work(mut self, shared: Arc<TortureSharedState>) -> Self {
        while !shared.is_stopped() {
            if !shared.is_slow() {
                self.change_one_batch().await;
            }
            sleep(PAUSE).await;
        }
        self
    }

    async fn change_one_batch(&mut self) {
        let batch = self.random.scaled_below(self.batches.len() as u64);
        let state = &mut self.batches[batch as usize];
        let keys = batch_keys(batch);
        let touch = |ttl| batch_keys(batch).fold(Transaction::new(), |all, key| all.touch(key, ttl));
        let (transaction, after) = match *state {
            BatchState::InDoubt => return,
            BatchState::Lasting if self.random.one_in(4) => (touch(BRIEF_TTL), BatchState::Expiring),
            BatchState::Lasting => (touch(LASTING_TTL), BatchState::Lasting),
            BatchState::Expiring => {
                let put = |all: Transaction, key| all.put_for(key, "", LASTING_TTL);
                (keys.fold(Transaction::new(), put), BatchState::Lasting)
            }
        };
        match self.clerk.apply(transaction).await {
            Ok(_) => *state = after,
            Err(Error::Unknown(_) | Error::SessionExpired) => *state = BatchState::InDoubt,
            Err(_) => {}
        }
    }

    /// Checks on a healed cluster that each lasting key is there with its TTL, and that all others expire. Returns the number of
    /// keys that were checked.
    ///
    /// # Errors
    /// A key is wrong, or cannot be read.
    pub(super) async fn audit(&self) -> Result<u64, Problem> {
        let unreadable = |error: Error| format!("cannot read the keys with a TTL after healing: {error}");
        let begun = Instant::now();
        let mut checked = 0;
        for (batch, state) in (0..).zip(&self.batches) {
            match state {
                BatchState::InDoubt => continue,
                BatchState::Lasting => {
                    let found = self.clerk.get_with_ttl(batch_keys(batch)).await.map_err(unreadable)?;
                    let left = found.into_iter().map(|found| found?.left);
                    let mut keys = batch_keys(batch).zip(left);
                    if let Some((key, left)) = keys.find(|(_, left)| *left < Some(LASTING_TTL / 2)) {
                        return Err(format!("{key} was given a TTL of a year, and has {left:?}"));
                    }
                }
                BatchState::Expiring => {
                    let prefix = batch_prefix(batch);
                    while self.clerk.count(Keys::prefix(&prefix)).await.map_err(unreadable)? > 0 {
                        if begun.elapsed() > CLUSTER_SETTLE_TIMEOUT {
                            return Err(format!("keys under {prefix} have outlived their TTL"));
                        }
                        sleep(PAUSE).await;
                    }
                }
            }
            checked += KEYS_PER_BATCH;
        }
        Ok(checked)
    }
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
