//! Pairs that make a map outgrow the memory of a test's nodes, and their expected values.

use std::collections::BTreeMap;
use std::ops::Range;

use raftmap::{Clerk, Keys};

use crate::{Cluster, DEADLINE, eventually, noise};

/// The number of pairs that take about one MiB.
pub const PAIRS_PER_MIB: u64 = 256;
const VALUE_BYTES: usize = 4_000;

/// For each key that exists, the round that wrote it.
#[derive(Default)]
pub struct BulkPairs {
    rounds: BTreeMap<u64, u64>,
    round: u64,
}

impl BulkPairs {
    /// Gives these keys new values.
    pub async fn put(&mut self, clerk: &Clerk, numbers: Range<u64>) {
        self.round += 1;
        clerk.put_many(numbers.clone().map(|number| (key(number), value(number, self.round)))).await.unwrap();
        self.rounds.extend(numbers.map(|number| (number, self.round)));
    }

    pub async fn delete(&mut self, clerk: &Clerk, numbers: Range<u64>) {
        clerk.delete_all(Keys::range(key(numbers.start)..key(numbers.end))).await.unwrap();
        self.rounds.retain(|number, _| !numbers.contains(number));
    }

    /// Asserts that the map has exactly the expected pairs under `bulk/`, with their full values.
    pub async fn check(&self, clerk: &Clerk) {
        let mut pairs = clerk.pairs(Keys::prefix("bulk/"));
        for (number, round) in &self.rounds {
            let pair = pairs.next().await.expect("more pairs").unwrap();
            assert_eq!(pair.key, key(*number));
            assert!(pair.value == value(*number, *round), "{} is not of round {round}", key(*number));
        }
        assert!(pairs.next().await.is_none(), "a deleted pair is back");
    }
}

fn key(number: u64) -> String {
    format!("bulk/{number:06}")
}

/// Every eighth value compresses.
fn value(number: u64, round: u64) -> Vec<u8> {
    let repeats = if number.is_multiple_of(8) { 10 } else { 1 };
    noise(round << 32 | number, VALUE_BYTES / repeats).repeat(repeats).into_bytes()
}

impl Cluster {
    /// Whether a node's directory has a table file, complete or not.
    pub fn has_tables(&self, id: u64) -> bool {
        let mut files = std::fs::read_dir(self.node_dir(id)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().contains("table"))
    }

    /// A node's counters, once it answers.
    pub async fn counters(&self, id: u64) -> BTreeMap<String, u64> {
        let (address, options) = (self.addresses[&id], self.options());
        let ask = async || raftmap::admin::metrics(address, &options, DEADLINE).await;
        eventually(&format!("the counters of node {id}"), ask).await.counters
    }
}
