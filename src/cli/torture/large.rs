//! The nodes' memory in a run with `--large`, and the evidence that the nodes have used tables.
//!
//! A node moves a map that outgrows its memory to [tables](raftmap::replica::tables). To test that, `--large` gives the
//! nodes little memory and loads filler pairs, the *bulk* (see `bulk`). This module has three parts:
//!
//! - [`MemoryLimits`] draws a different `--memory` for each node, so that members with different limits must work
//!   together.
//! - [`excess_memory_use`] checks that a node stays within its memory.
//! - [`TortureTableActivity`] sums up the work on tables for the report.

use std::collections::BTreeMap;
use std::fmt;

use raftmap::storage::random::SplitMix64;
use serde_json::{Value, json};

use super::cluster::nodes::NodeProcesses;
use super::settings::{AMPLE_NODE_MEMORY, SMALL_NODE_MEMORY_LIMITS};
use super::streams;
use crate::cli::random::random_stream;

/// The `--memory` of each node. The limits are drawn from their own random stream, so that they do not change the
/// faults of a seed.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLimits {
    random: SplitMix64,
    /// The limit in bytes, by node id.
    memories: BTreeMap<u64, u64>,
}

impl MemoryLimits {
    /// Draws a limit for each of the nodes `ids`.
    pub(crate) fn new(seed: u64, ids: &[u64]) -> Self {
        let mut drawn =
            Self { random: random_stream(seed, streams::MEMORY_LIMITS), memories: BTreeMap::new() };
        for id in ids.iter() {
            drawn.pick_new_limit(*id);
        }
        drawn
    }

    /// Draws a new limit for a node, as if the node had moved to another machine. At most one node has enough memory
    /// for the whole map, and the limits of the others differ if possible.
    pub(crate) fn pick_new_limit(&mut self, id: u64) {
        self.memories.remove(&id);
        let unused: Vec<u64> =
            SMALL_NODE_MEMORY_LIMITS.into_iter().filter(|limit| self.is_unused(*limit)).collect();

        // One draw in six asks for ample memory. A small limit is drawn in either case.
        let wants_ample = self.random.scaled_below(6) == 0;
        let position = self.random.scaled_below(unused.len() as u64) as usize;

        let limit = if wants_ample && self.is_unused(AMPLE_NODE_MEMORY) {
            AMPLE_NODE_MEMORY
        } else {
            unused.get(position).copied().unwrap_or(SMALL_NODE_MEMORY_LIMITS[0])
        };
        self.memories.insert(id, limit);
    }

    /// Returns whether no node has this `limit`.
    fn is_unused(&self, limit: u64) -> bool {
        self.memories.values().all(|other| *other != limit)
    }

    /// Returns a node's limit in bytes, or `None` for an unknown id.
    pub(crate) fn memory(&self, id: u64) -> Option<u64> {
        self.memories.get(&id).copied()
    }
}

/// Checks that a node fills at most half of its memory with the map, given the node's metrics by name. On the smallest
/// nodes, the bulk alone is larger than that bound.
///
/// If the node exceeds the bound, returns the bytes that it holds and the bound. Returns `None` otherwise, or if the
/// node reports no memory limit.
pub(crate) fn excess_memory_use(counters: &BTreeMap<String, u64>) -> Option<(u64, u64)> {
    let metric = |name: &str| counters.get(name).copied().unwrap_or(0);

    // Without tables the whole map is in memory. With tables, only the latest changes, the block cache and the TTLs
    // are. "Tree" is the metric's word for the latest changes.
    let held = match metric("map_tables_now") {
        0 => metric("map_used_bytes_now"),
        _ => metric("map_tree_bytes_now") + metric("map_cache_bytes_now") + metric("map_ttl_bytes_now"),
    };

    let bound = counters.get("node_memory_bytes_now")? / 2;
    (held > bound).then_some((held, bound))
}

/// A metric of the nodes that appears in the report.
struct ReportedCounter {
    /// The name under which a node reports the metric.
    metric: &'static str,
    /// The key in the JSON report.
    json_key: &'static str,
    /// The label in the text report.
    label: &'static str,
}

/// The metrics about tables that appear in the report. The number of written tables must stay first.
///
/// A *cold read* is a read that had to go to the disk. A *transfer* is a snapshot that a lagging node has received,
/// with either the changes that the node lacks or the whole map.
const REPORTED_TABLE_COUNTERS: [ReportedCounter; 5] = [
    ReportedCounter { metric: "map_tables_written", json_key: "written_min", label: "written" },
    ReportedCounter { metric: "map_table_merges", json_key: "merges_min", label: "merges" },
    ReportedCounter { metric: "map_cold_reads", json_key: "cold_reads_min", label: "cold reads" },
    ReportedCounter {
        metric: "node_snapshots_received_changes",
        json_key: "transfers_of_changes_min",
        label: "transfers of changes",
    },
    ReportedCounter {
        metric: "node_snapshots_received_whole",
        json_key: "whole_transfers_min",
        label: "whole transfers",
    },
];

/// A value for each of the [`REPORTED_TABLE_COUNTERS`], in the same order.
pub(super) type TableCounts = [u64; REPORTED_TABLE_COUNTERS.len()];

/// The metrics of one node at one time.
#[derive(Clone, Debug)]
struct Sample {
    /// The node's process id, which changes with each restart.
    process: Option<u32>,
    counts: TableCounts,
}

/// What the nodes and the clients have done with tables.
///
/// The counts that come from node metrics are lower bounds, because a killed node loses what it has counted since the
/// latest sample. For example, samples of 3 and 5 from one process and of 6 from its successor add up to 11, however
/// far the first process got beyond 5.
#[derive(Clone, Debug, Default)]
pub(crate) struct TortureTableActivity {
    /// The totals over all nodes.
    counts: TableCounts,
    /// The latest sample of each node, by node id.
    latest: BTreeMap<u64, Sample>,
    /// The number of cycles that ended with equal replicas while some members had tables and others had none.
    pub(crate) mixed_cycles: u64,
    /// The number of bulk keys that were read and checked.
    pub(crate) bulk_reads: u64,
    /// The number of acknowledged writes to bulk keys.
    pub(crate) bulk_writes: u64,
    /// The number of keys with a TTL that were read and checked.
    pub(crate) ttl_reads: u64,
    /// How often the simulated other program has taken free space on a disk.
    pub(crate) disks_crowded: u64,
    /// The number of tables in which bytes were flipped.
    pub(crate) damaged: u64,
    /// The number of damaged tables that their node has reported.
    pub(crate) damage_found: u64,
    /// The number of damaged tables that their node has both reported and replaced.
    pub(crate) damage_repaired: u64,
}

impl TortureTableActivity {
    /// Reads the nodes' metrics, and adds what the nodes have counted since the latest sample. Returns the number of
    /// nodes that have tables.
    pub(crate) async fn sample_counters(&mut self, nodes: &NodeProcesses) -> usize {
        let all = nodes.counters().await;
        for (id, counters) in &all {
            let counts =
                REPORTED_TABLE_COUNTERS.map(|counter| counters.get(counter.metric).copied().unwrap_or(0));
            self.add_counter_increases(*id, nodes.pid(*id), counts);
        }

        all.values()
            .filter(|counters| counters.get("map_tables_now").is_some_and(|tables| *tables > 0))
            .count()
    }

    /// Records a sample of node `id`, and adds the increase since the node's previous sample to the totals. If the
    /// `process` id has changed, the node has restarted and counts from 0 again.
    pub(super) fn add_counter_increases(&mut self, id: u64, process: Option<u32>, counts: TableCounts) {
        let previous_sample = self.latest.insert(id, Sample { process, counts });
        let before = match previous_sample {
            Some(previous) if previous.process == process => previous.counts,
            Some(_) | None => [0; REPORTED_TABLE_COUNTERS.len()],
        };

        for ((sum, now), before) in self.counts.iter_mut().zip(counts).zip(before) {
            *sum += now.saturating_sub(before);
        }
    }

    /// Returns the number of tables that the nodes are known to have written.
    pub(crate) fn tables_written(&self) -> u64 {
        self.counts[0]
    }

    pub(crate) fn json(&self) -> Value {
        let mut all = json!({
            "mixed_cycles": self.mixed_cycles,
            "bulk_reads": self.bulk_reads,
            "bulk_writes": self.bulk_writes,
            "ttl_reads": self.ttl_reads,
            "disks_crowded": self.disks_crowded,
            "damaged": self.damaged,
            "damage_found": self.damage_found,
            "damage_repaired": self.damage_repaired,
        });

        for (counter, count) in REPORTED_TABLE_COUNTERS.iter().zip(self.counts) {
            all[counter.json_key] = count.into();
        }
        all
    }
}

impl fmt::Display for TortureTableActivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = REPORTED_TABLE_COUNTERS
            .iter()
            .zip(self.counts)
            .map(|(counter, count)| format!("{count} {}", counter.label));
        writeln!(f, "tables      at least {}", counts.collect::<Vec<_>>().join(", "))?;

        let Self { mixed_cycles, bulk_reads, bulk_writes, damaged, damage_found, damage_repaired, .. } = self;
        writeln!(f, "            {damaged} damaged, {damage_found} found, {damage_repaired} repaired")?;
        writeln!(f, "            {} times another program took free space of a disk", self.disks_crowded)?;
        writeln!(f, "            {} checked reads of keys with a TTL", self.ttl_reads)?;
        writeln!(
            f,
            "            {bulk_writes} writes and {bulk_reads} checked reads of bulk keys; {mixed_cycles} cycles with a \
             member without tables"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn drawn_node_memories_differ_and_at_most_one_holds_the_whole_map() {
        let mut with_roomy = 0;
        for seed in 0..100 {
            let mut memories = MemoryLimits::new(seed, &[1, 2, 3]);
            with_roomy += u64::from(memories.memories.values().any(|memory| *memory == AMPLE_NODE_MEMORY));
            for id in [2, 1, 3, 3, 1] {
                assert_eq!(memories.memories.values().collect::<BTreeSet<_>>().len(), 3, "{memories:?}");
                memories.pick_new_limit(id);
            }
        }
        assert!((20..50).contains(&with_roomy), "{with_roomy}");
    }

    #[test]
    fn a_map_above_half_of_a_nodes_memory_is_reported_as_excess() {
        let excess = |counters: &[(&str, u64)]| {
            let all = counters.iter().chain(&[("node_memory_bytes_now", 16), ("map_used_bytes_now", 12)]);
            excess_memory_use(&all.map(|(name, count)| (name.to_string(), *count)).collect())
        };
        assert_eq!(excess(&[]), Some((12, 8)));
        let with_tables =
            |tree| [("map_tables_now", 1), ("map_cache_bytes_now", 3), ("map_tree_bytes_now", tree)];
        assert_eq!([excess(&with_tables(5)), excess(&with_tables(6))], [None, Some((9, 8))]);
    }

    #[test]
    fn table_counters_accumulate_across_node_restarts() {
        let mut used = TortureTableActivity::default();
        for (id, process, count, sum) in [(1, 7, 3, 3), (1, 7, 5, 5), (2, 8, 1, 6), (1, 9, 6, 12)] {
            used.add_counter_increases(id, Some(process), [count; 5]);
            assert_eq!(used.tables_written(), sum);
        }
    }
}
