//! Worlds whose maps outgrow memory: their parameters, and the invariants of a node's tables.
//!
//! Each member has its own tiny size limits, or none, so the digests compare maps with different layers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::kv::{Scan, StateMachine};
use raftmap::replica::tables::QuickOpenLimits;
use raftmap::replica::tables::sizes::TableSizeLimits;
use raftmap::server::io::snapshot::tables::{load_map_with_tables, snapshot_needs_tables};
use raftmap::storage::model::{ModelFs, PowerCutEffect};
use raftmap::storage::snapshot::{SnapshotError, SnapshotFileReader};
use raftmap::storage::table::{BlockCache, Table, TableDir, TableError, TableName, tables_covering_index};

use crate::features::Feature;
use crate::node::SimNode;
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::World;

/// The fault rates of table jobs during the fault phase.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableFaultRates {
    /// The share of jobs that end late, some by many election timeouts, in thousandths.
    pub late: u64,
    /// The share of jobs that meet a read error or a full disk, in thousandths.
    pub failing: u64,
    /// The share of scheduled faults that also damage a table, in thousandths.
    pub damaged: u64,
}

impl TableFaultRates {
    fn draw(rng: &mut SimRng, seed: u64) -> Self {
        let (late, failing) = (rng.pick(&[0, 3, 20]), rng.pick(&[0, 10, 50]));
        Self { late, failing, damaged: SimRng::new(seed, "rot").pick(&[0, 100, 400]) }
    }
}

impl Setup {
    /// Whether reads find blocks in a page cache, announce others, and share jobs. So it is on Linux.
    pub fn has_page_cache(&self) -> bool {
        Feature::PageCache.is_in(self.seed)
    }

    /// Whether the world's node keeps a resident copy. Only a private map has one, so the node must stay alone.
    pub fn keeps_resident_copies(&self) -> bool {
        let stays_alone = self.nodes == 1 && self.operator.is_none() && !self.faults.membership_changes;
        Feature::ResidentCopies.is_in(self.seed)
            && stays_alone
            && self.tables.is_some()
            && self.tight_disks.is_none()
    }

    pub fn damages_tables(&self) -> bool {
        self.tables.is_some_and(|faults| faults.damaged > 0)
    }

    /// Whether bits also flip in the tables of a node that has no other member.
    pub fn damages_sole_members(&self) -> bool {
        Feature::DamagedAlone.is_in(self.seed) && self.damages_tables()
    }

    /// Gives a world with an operator maps that outgrow memory.
    #[must_use]
    pub fn with_tables_for_operator(self) -> Self {
        let max_raft_state = self.max_raft_state.or(Some(16_000));
        let faults = Feature::MixedTables
            .is_in(self.seed)
            .then(|| TableFaultRates::draw(&mut SimRng::new(self.seed, "tables"), self.seed));
        Self {
            tables: Some(TableFaultRates { damaged: 0, ..faults.unwrap_or_default() }),
            max_raft_state,
            ..self
        }
    }

    /// As [`with_tables_for_operator`](Self::with_tables_for_operator), and bits rot in the tables.
    #[must_use]
    pub fn with_damaged_tables_for_operator(self) -> Self {
        let setup = self.with_tables_for_operator();
        Self { tables: setup.tables.map(|faults| TableFaultRates { damaged: 400, ..faults }), ..setup }
    }

    /// Gives the world maps that outgrow memory. One such world in four begins with a single node.
    pub(crate) fn with_tables(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, "tables");
        self.tables = Some(TableFaultRates::draw(&mut rng, self.seed));
        self.max_raft_state = self.max_raft_state.or(Some(16_000));
        self.faults.full_disk |= rng.below(3) == 0;
        self.load.keys *= rng.pick(&[1, 4, 16]);
        if rng.below(4) == 0 {
            (self.nodes, self.net.duplicated, self.faults.graceful_stop) = (1, 0, false);
            self.faults.membership_changes = rng.below(2) == 0;
        }
        let mut mix = SimRng::new(self.seed, "beside tables");
        if Feature::MixedTables.is_in(self.seed) && mix.below(4) == 0 {
            self = self.with_no_lead_members();
        }
        if rng.below(4) == 0 { self.with_packs() } else { self }
    }
}

/// Draws the table size limits of one member. One member in five has no limit on its memory.
pub fn draw_table_sizes(rng: &mut SimRng) -> TableSizeLimits {
    if rng.below(5) == 0 {
        return TableSizeLimits::for_memory(None);
    }
    TableSizeLimits {
        map_bytes: rng.pick(&[0, 300, 300, 3_000]),
        tree_bytes: rng.pick(&[300, 1_500, 10_000]),
        lookups_max: rng.pick(&[4, 16_384]),
        log_bytes: rng.pick(&[2_000, 20_000, 1 << 20]),
        cache_bytes: rng.pick(&[0, 4_000, 20_000, 1 << 20]),
        held_tree_bytes: {
            let _keeps_the_worlds_of_pinned_seeds = rng.below(3);
            rng.pick(&[1_000, 1 << 20])
        },
        block_bytes: rng.pick(&[64, 64, 64, 512]),
        tables_max: rng.pick(&[2, 4, 8, 96]),
        slack_bytes: rng.pick(&[0, 200, 5_000]),
        trailing_bytes: rng.pick(&[0, 0, 4_000, 1 << 20]),
        trailing_indexes: u64::MAX,
        memory_bytes: u64::MAX,
        readers: rng.pick(&[1, 2, 4]),
        reads_per_job: 1,
        batch_keys: rng.pick(&[1, 4, 1_024]),
        amplifying_writes: 16,
        scrub_bytes: rng.pick(&[700, 1 << 20]),
        follows_memory: false,
        is_read_only: false,
        quick_open: None,
    }
}

/// Returns `sizes` with the limits of a private map, and mostly with enough memory for a resident copy.
pub fn with_resident_copy(sizes: TableSizeLimits, rng: &mut SimRng) -> TableSizeLimits {
    let limits = QuickOpenLimits {
        map_bytes: rng.pick(&[0, 300, 3_000]),
        disk_bytes: 0,
        log_bytes: 0,
        reads_min: rng.pick(&[1, 8, 64]),
        ..QuickOpenLimits::PRIVATE_MAP
    };
    let share = rng.pick(&[4_000, 20_000, 1 << 20, 1 << 20]);
    TableSizeLimits { map_bytes: share, cache_bytes: share, quick_open: Some(limits), ..sizes }
}

fn table_name_of(path: &Path) -> Option<TableName> {
    TableName::parse(path.file_name()?.to_str()?)
}

/// The paths and contents of the segments, the snapshot files, `NODE` and the tables.
pub fn files_and_tables(disk: &ModelFs) -> Vec<(PathBuf, Vec<u8>)> {
    let tables = disk.files().into_iter().filter(|path| table_name_of(path).is_some());
    let tables = tables.filter_map(|path| disk.peek(&path).map(|bytes| (path, bytes)));
    crate::damage::log_and_snapshot_files(disk).into_iter().chain(tables).collect()
}

pub fn table_names(disk: &ModelFs) -> Vec<TableName> {
    disk.files().iter().filter_map(|path| table_name_of(path)).collect()
}

impl SimNode {
    /// Lets a check read the node's tables, without meeting or using up a fault.
    pub fn without_disk_faults<T>(&self, check: impl FnOnce() -> T) -> T {
        self.disk.with_faults([], check)
    }

    /// The digest of the running node's map; `None` if a table is damaged.
    pub fn map_digest(&self, map: &StateMachine) -> Option<[u8; 32]> {
        self.ok_unless_damaged(self.without_disk_faults(|| map.digest()))
    }

    /// The result of a check's read of the node's tables. An error is allowed only if the world damages tables, or
    /// the node has dropped them.
    pub fn ok_unless_damaged<T>(&self, read: Result<T, TableError>) -> Option<T> {
        read.inspect_err(|error| {
            let is_missing =
                matches!(error, TableError::File(cause) if matches!(**cause, SnapshotError::Missing { .. }));
            let is_dropped = self.may_have_dropped_tables && (is_missing || error.is_damage());
            assert!(
                self.may_have_damaged_tables && error.is_damage() || is_dropped,
                "{}: {error:?}",
                self.id()
            )
        })
        .ok()
    }

    /// Checks that the replica's task made no call on a table file, unless it has no peers, and has tried the page cache or has
    /// tried entries beside a damaged table. Only the replica has run since the disk's trace began.
    pub fn check_replica_left_tables_alone(&self, was_alone: bool, knows_of_damage: bool) {
        if was_alone && (self.has_page_cache || knows_of_damage) {
            return;
        }
        let call = self.disk.trace().into_iter().find(|step| table_name_of(&step.path).is_some());
        assert!(call.is_none(), "{}: the replica's task has made a call on a table: {call:?}", self.id());
    }

    /// Checks that no superseded table is left, and that the size of the others is in proportion to the map.
    pub fn check_tables_merged(&self) -> Result<(), String> {
        let (id, Some(process)) = (self.id(), &self.process) else { return Ok(()) };
        if process.table_jobs.in_flight_count() > 0 {
            return Err(format!("node {id} still has jobs on its tables"));
        }
        let (map, recorded) = (process.replica.map(), process.replica.raft().snapshot_index().0);
        let mut listed = table_names(&self.disk);
        listed.retain(|name| name.through <= recorded);
        let needed =
            tables_covering_index(&listed, recorded).ok().filter(|_| map.has_tables()).unwrap_or_default();
        if listed.len() != needed.len() {
            return Err(format!("node {id} keeps {listed:?}, and needs {needed:?}"));
        }
        // A map may shrink by an eighth before that triggers a snapshot, whose tables may be 1.5 times the live size.
        let (tables, TableSizeLimits { slack_bytes, tables_max: most, .. }) =
            (map.tables(), self.sizes.tables);
        let (live, bytes) =
            (map.bytes_after_full_merge(), tables.iter().map(Table::record_bytes).sum::<u64>());
        if bytes > (live * 8 / 7 + slack_bytes + 1) * 3 / 2 + slack_bytes || tables.len() > most {
            return Err(format!("node {id} has {bytes} bytes of records for {live}, in {tables:?}"));
        }
        Ok(())
    }

    /// Checks that the resident copy of `map` has the same pairs and TTLs as its layers.
    pub fn check_resident_copy(&self, map: &StateMachine) {
        let contents = |map: &StateMachine| {
            let pairs = map.scan(&Scan::prefix(""))?.pairs;
            let ttls: Result<Vec<_>, _> = pairs.iter().map(|pair| map.remaining_ttl(&pair.key)).collect();
            Ok((pairs, ttls?))
        };
        let layers = map.clone_allowing_blocking_reads().without_resident_copy();
        if let Some(expected) = self.ok_unless_damaged(self.without_disk_faults(|| contents(&layers))) {
            let copied = contents(map).expect("a resident copy reads no table");
            assert_eq!(copied, expected, "{}: the resident copy differs from the layers", self.id());
        }
    }

    /// The total size of the tables on the node's disk.
    pub fn table_bytes(&self) -> u64 {
        let files = self.disk.files().into_iter().filter(|path| table_name_of(path).is_some());
        files.filter_map(|path| self.disk.peek(&path)).map(|bytes| bytes.len() as u64).sum()
    }
}

impl World {
    /// Checks that after a power cut at this moment, the tables would give the map of the recorded snapshot.
    pub fn check_tables_survive_power_cut(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let Some(disk_id) =
            node.disk_id.filter(|_| self.setup.checks_invariants && !node.allowance.allows_failure())
        else {
            return;
        };
        let disk = node.disk.fork_after_power_cut(PowerCutEffect::Some(self.rngs.tables.draw()));
        let Some(snapshot) = self.expect_check(node.recover_copy(&disk)).snapshot else { return };
        let reader = SnapshotFileReader::open(&disk, node.dir(), &snapshot).expect("the log has opened");
        if !snapshot_needs_tables(&reader).expect("it was verified") {
            return;
        }
        let (id, index) = (node.id(), snapshot.position.index);
        let tables =
            TableDir::new(disk, node.dir(), disk_id, BlockCache::new(0)).open_snapshot_tables(index.0);
        let Some(tables) = node.ok_unless_damaged(tables.map_err(TableError::from)) else { return };
        let map = load_map_with_tables(&reader, tables)
            .unwrap_or_else(|error| panic!("{id} after a power cut: {error}"));
        let Some(digest) = node.ok_unless_damaged(map.digest()) else { return };
        let checked = self.checker.check_map_digest(id, index, digest);
        self.expect_check(checked);
        self.trace.sometimes("tables were read as a power cut would leave them");
    }

    /// Draws how much longer than usual a table job takes.
    pub fn draw_job_delay(&mut self) -> Duration {
        let late =
            self.setup.tables.filter(|_| self.fault_schedule.is_running()).map_or(0, |faults| faults.late);
        if !self.rngs.tables.chance_per_mille(late) {
            return Duration::ZERO;
        }
        let timeout = self.setup.timing.election_max;
        let by = self.rngs.tables.duration_between(timeout / 4, (timeout * 16).min(Duration::from_secs(5)));
        if by > timeout {
            // A leader that cannot apply entries steps down.
            self.checker.election_budget += 2;
            self.trace.sometimes("a job on the tables outlasted an election timeout");
        }
        by
    }
}
