//! The nodes of a run with `--large`, whose map outgrows their memory, and what shows that they have used their tables.

use std::collections::BTreeMap;
use std::fmt;

use raftmap::storage::random::SplitMix64;
use serde_json::{Value, json};

use super::cluster::nodes::NodeProcesses;
use super::settings::{AMPLE_NODE_MEMORY, SMALL_NODE_MEMORY_LIMITS};
use crate::cli::random::random_stream;

/// Draws the memory of each machine. The draws have a random stream of their own, so they change no fault.
#[derive(Clone, Debug)]
pub(crate) struct MemoryLimits {
    random: SplitMix64,
    memories: BTreeMap<u64, u64>,
}

impl MemoryLimits {
    pub(crate) fn new(seed: u64, ids: &[u64]) -> Self {
        let mut drawn = Self { random: random_stream(seed, u64::MAX - 3), memories: BTreeMap::new() };
        for id in ids.iter() {
            drawn.pick_new_limit(*id);
        }
        drawn
    }

    /// Gives a node another machine. At most one has room for the whole map, and the others' memories differ if they can.
    pub(crate) fn pick_new_limit(&mut self, id: u64) {
        self.memories.remove(&id);
        let is_free = |memory: &u64| !self.memories.values().any(|other| other == memory);
        let small: Vec<u64> = SMALL_NODE_MEMORY_LIMITS.into_iter().filter(is_free).collect();
        let is_roomy = self.random.scaled_below(6) == 0 && is_free(&AMPLE_NODE_MEMORY);
        let small = small.get(self.random.scaled_below(small.len() as u64) as usize).copied();
        self.memories.insert(
            id,
            if is_roomy { AMPLE_NODE_MEMORY } else { small.unwrap_or(SMALL_NODE_MEMORY_LIMITS[0]) },
        );
    }

    pub(crate) fn memory(&self, id: u64) -> Option<u64> {
        self.memories.get(&id).copied()
    }
}

/// What a node with these counters holds of its map in memory, and the bound on that, if it exceeds the bound: half of the node's
/// memory. The bulk alone is larger than that on the smallest nodes.
pub(crate) fn excess_memory_use(counters: &BTreeMap<String, u64>) -> Option<(u64, u64)> {
    let of = |name: &str| counters.get(name).copied().unwrap_or(0);
    let held = match of("map_tables_now") {
        0 => of("map_used_bytes_now"),
        _ => of("map_tree_bytes_now") + of("map_cache_bytes_now") + of("map_ttl_bytes_now"),
    };
    let bound = counters.get("node_memory_bytes_now")? / 2;
    (held > bound).then_some((held, bound))
}

/// The counters of the nodes that the report has: each with its name in JSON, and its label in the text.
const REPORTED_TABLE_COUNTERS: [(&str, &str, &str); 5] = [
    ("map_tables_written", "written_min", "written"),
    ("map_table_merges", "merges_min", "merges"),
    ("map_cold_reads", "cold_reads_min", "cold reads"),
    ("node_snapshots_received_changes", "transfers_of_changes_min", "transfers of changes"),
    ("node_snapshots_received_whole", "whole_transfers_min", "whole transfers"),
];

/// What the nodes have done with tables. The counts are lower bounds: a killed node takes its latest ones along.
#[derive(Clone, Debug, Default)]
pub(crate) struct TortureTableActivity {
    /// The sums of [`REPORTED_TABLE_COUNTERS`].
    counts: [u64; REPORTED_TABLE_COUNTERS.len()],
    /// Each node's process, and its counts at the latest look.
    latest: BTreeMap<u64, (Option<u32>, [u64; REPORTED_TABLE_COUNTERS.len()])>,
    /// The cycles at whose end members with tables were compared with one without.
    pub(crate) mixed_cycles: u64,
    /// The reads of bulk keys that were checked, and the acknowledged writes.
    pub(crate) bulk_reads: u64,
    pub(crate) bulk_writes: u64,
    /// The reads of keys with a TTL that were checked.
    pub(crate) ttl_reads: u64,
    /// How often another program has taken free space of a disk.
    pub(crate) disks_crowded: u64,
    /// The tables that were damaged. Those that a node has reported; and those of them that it has replaced.
    pub(crate) damaged: u64,
    pub(crate) damage_found: u64,
    pub(crate) damage_repaired: u64,
}

impl TortureTableActivity {
    /// Adds what the nodes have counted since the last look. Returns how many of them have tables.
    pub(crate) async fn sample_counters(&mut self, nodes: &NodeProcesses) -> usize {
        let all = nodes.counters().await;
        for (id, counters) in &all {
            let counts = REPORTED_TABLE_COUNTERS.map(|(name, ..)| counters.get(name).copied().unwrap_or(0));
            self.add_counter_increases(*id, nodes.pid(*id), counts);
        }
        all.values()
            .filter(|counters| counters.get("map_tables_now").is_some_and(|tables| *tables > 0))
            .count()
    }

    pub(super) fn add_counter_increases(
        &mut self,
        id: u64,
        process: Option<u32>,
        counts: [u64; REPORTED_TABLE_COUNTERS.len()],
    ) {
        let latest = self.latest.insert(id, (process, counts)).filter(|(earlier, _)| *earlier == process);
        let before = latest.map(|(_, counts)| counts).unwrap_or_default();
        for ((sum, now), before) in self.counts.iter_mut().zip(counts).zip(before) {
            *sum += now.saturating_sub(before);
        }
    }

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
        for ((_, name, _), count) in REPORTED_TABLE_COUNTERS.iter().zip(self.counts) {
            all[name] = count.into();
        }
        all
    }
}

impl fmt::Display for TortureTableActivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = REPORTED_TABLE_COUNTERS
            .iter()
            .zip(self.counts)
            .map(|((.., label), count)| format!("{count} {label}"));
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
