//! The rules of [`Tables`], on a map and a model disk, without a replica or a cluster.

use std::collections::BTreeMap;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::table::{BlockCache, TableDir, TombstonePolicy};
use raftmap_storage::types::{DiskId, NodeId, Position};

use super::damage::{TableDamage, TableFileOffset};
use super::merges::MERGE_RETRY_TICKS;
use super::space::{MEASUREMENT_AGE_MAX, RETIRED_SPACE_TIMEOUT, full_merge_bytes};
use super::*;
use crate::kv::{
    Command, Limits, LogTime, Proposal, RequestId, SessionId, SessionOwner, StateMachineRequest, Write,
};
use crate::raft::BatchNumber;
use crate::raft::membership::configuration::Configuration;
use crate::wire::client::Refusal;
use crate::wire::table_report::MemberTableReport;

const OWNER: SessionOwner = SessionOwner([1; 16]);
const SCRUB_PERIOD: Duration = Duration::from_secs(10_000);

/// A leader of a cluster of several, with tables.
pub(in crate::node) struct Member {
    pub(in crate::node) tables: Tables,
    pub(in crate::node) map: StateMachine,
    dir: TableDir<ModelFs>,
    view: ReplicaView,
    now: Duration,
    /// What a sweep measures.
    room: Option<u64>,
}

impl Member {
    /// Keys 0 to 39 are in one table, whose snapshot is recorded.
    pub(in crate::node) fn new() -> Self {
        let fs = ModelFs::new(1);
        fs.create_dir_all(Path::new("/d")).unwrap();
        let map = StateMachine::new(Limits::default());
        let config = TablesConfig {
            sizes: TableSizeLimits { slack_bytes: 0, log_bytes: 0, ..TableSizeLimits::for_memory(None) },
            max_raft_state: Some(1 << 20),
            scrub_period: Some(SCRUB_PERIOD),
            repair_enabled: true,
        };
        let mut member = Self {
            tables: Tables::new(config, &map),
            map,
            dir: TableDir::new(fs, Path::new("/d"), DiskId([1; 16]), BlockCache::new(1 << 20)),
            view: ReplicaView {
                is_leader: true,
                has_other_voter: true,
                cluster_allows_tables: true,
                ..ReplicaView::default()
            },
            now: Duration::from_secs(1),
            room: None,
        };
        member.apply(StateMachineRequest::Open { owner: OWNER });
        member.put_table(0..40);
        member.run_jobs();
        member
    }

    fn apply(&mut self, request: StateMachineRequest) {
        let position = Position::new(self.map.applied_index().0 + 1, 1);
        self.map = self.map.clone_allowing_blocking_reads();
        self.map.apply(position, Proposal { at: LogTime(0), request }).unwrap();
    }

    fn write(&mut self, command: Command) {
        let sequence = self.map.applied_index().0;
        let id = RequestId { session: SessionId(1), sequence, acked_below: sequence };
        self.apply(StateMachineRequest::Write { owner: OWNER, write: Write { id, command } });
    }

    fn put(&mut self, keys: std::ops::Range<u32>) {
        for key in keys {
            self.write(Command::Put { key: format!("{key:03}").into(), value: vec![7; 200].into() });
        }
    }

    /// Writes the tree as a table, and submits its snapshot to the log.
    fn flush(&mut self) -> BatchNumber {
        self.tables.freeze(&mut self.map);
        self.tables.on_snapshot_taken(&self.map);
        let frozen = self.map.frozen().unwrap();
        let mut writer = self.dir.create(frozen.name(), frozen.tombstone_horizon_index()).unwrap();
        frozen.records().try_for_each(|record| writer.add(record)).unwrap();
        self.tables.on_flushed(&mut self.map, writer.publish().unwrap()).unwrap();
        self.tables.on_snapshot_written();
        let batch = BatchNumber(self.map.applied_index().0);
        self.tables.on_snapshot_submitted(batch, self.map.applied_index());
        batch
    }

    /// Adds a table with these keys, and records its snapshot.
    pub(in crate::node) fn put_table(&mut self, keys: std::ops::Range<u32>) {
        self.put(keys);
        let batch = self.flush();
        self.tables.on_durable(batch);
    }

    /// Ends the sweeps that are due, and returns the merges.
    fn due_merges(&mut self) -> Vec<(Vec<Table>, TombstonePolicy)> {
        let mut merges = Vec::new();
        for job in self.tables.due_jobs(&self.map, self.view) {
            match job {
                TableJob::Sweep { .. } => self.tables.on_swept(self.now, self.room, true),
                TableJob::Merge { inputs, tombstones, .. } => merges.push((inputs, tombstones)),
                other => panic!("{other:?}"),
            }
        }
        merges
    }

    /// Runs jobs until none is due, and returns how many tables each merge took.
    fn run_jobs(&mut self) -> Vec<usize> {
        let mut counts = Vec::new();
        loop {
            for (inputs, tombstones) in self.due_merges() {
                counts.push(inputs.len());
                let merged = self.dir.merge(&inputs, u64::MAX, tombstones, || false).unwrap();
                self.tables.on_merged(&mut self.map, inputs, merged);
            }
            if !self.tables.sweeps.is_requested() {
                return counts;
            }
        }
    }

    fn measure(&mut self, room: u64) {
        self.room = Some(room);
        self.tables.on_swept(self.now, self.room, true);
    }

    fn check_room(&mut self) -> Result<(), Refusal> {
        self.tables.check_room(self.now, &self.map, self.view)
    }

    fn tick(&mut self) -> Option<TableJob> {
        self.tables.tick(self.now, &self.map, self.view)
    }

    /// Reports damage at byte 100 of the oldest table.
    fn damage(&mut self) {
        let location = TableFileOffset { table: self.map.tables()[0].name(), offset: 100 };
        let damage = TableDamage { location, is_missing: false, description: "bad".into() };
        assert!(self.tables.on_damage(&self.map, self.view, damage));
        self.tables.update_repair(&self.map, self.view);
    }
}

#[test]
fn all_tables_are_merged_once_more_than_half_the_live_bytes_are_superseded() {
    let mut member = Member::new();
    member.put_table(0..18);
    assert_eq!(member.run_jobs(), [0; 0]);
    member.put_table(18..22);
    assert_eq!(member.run_jobs(), [3]);
    assert_eq!(member.tables.superseded_bytes(&member.map), 0);
}

#[test]
fn a_table_is_not_merged_before_its_snapshot_is_recorded() {
    let mut member = Member::new();
    member.put(0..40);
    let batch = member.flush();
    member.tables.on_durable(BatchNumber(batch.0 - 1));
    member.measure(u64::MAX);
    assert_eq!(member.run_jobs(), [0; 0]);
    member.tables.on_durable(batch);
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn tables_whose_keys_do_not_overlap_wait_for_24_times_the_size_of_the_oldest() {
    let mut member = Member::new();
    for table in 1..24 {
        member.put_table(40 * table..40 * (table + 1));
        assert_eq!(member.run_jobs(), [0; 0], "table {table}");
    }
    member.put_table(960..1_010);
    assert_eq!(member.run_jobs(), [25]);
}

#[test]
fn a_merge_without_room_begins_after_a_scheduled_sweep_has_found_some() {
    let mut member = Member::new();
    member.put_table(0..40);
    member.measure(file_bytes(member.map.tables()));
    assert_eq!(member.run_jobs(), [0; 0]);
    member.room = Some(u64::MAX);
    for _ in 0..SWEEP_DELAY_TICKS {
        assert!(!member.tables.sweeps.is_requested());
        member.tick();
    }
    assert!(member.due_merges().is_empty());
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn a_failed_merge_is_repeated_after_a_pause() {
    let mut member = Member::new();
    member.put_table(0..40);
    let (inputs, _) = member.due_merges().pop().unwrap();
    member.tables.on_merged(&mut member.map, inputs, None);
    for _ in 0..MERGE_RETRY_TICKS {
        assert_eq!(member.run_jobs(), [0; 0]);
        member.tick();
    }
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn a_merge_keeps_tombstones_only_for_other_members() {
    for (is_sole_member, expected) in [(true, TombstonePolicy::DropAll), (false, TombstonePolicy::KeepAll)] {
        let mut member = Member::new();
        member.view.is_sole_member = is_sole_member;
        member.put_table(0..40);
        assert_eq!(member.due_merges()[0].1, expected);
    }
}

#[test]
fn a_write_is_refused_for_room_only_by_a_fresh_measurement() {
    let mut member = Member::new();
    let needed = file_bytes(member.map.tables()) + full_merge_bytes(&member.map);
    member.measure(needed);
    assert_eq!(member.check_room(), Ok(()));
    member.measure(needed - 1);
    assert_eq!(member.check_room(), Err(Refusal::NoSpace));
    member.now += MEASUREMENT_AGE_MAX;
    assert_eq!(member.check_room(), Err(Refusal::Busy));
    member.run_jobs();
    assert_eq!(member.check_room(), Err(Refusal::NoSpace));
}

#[test]
fn writes_wait_only_for_a_while_for_a_replaced_table_that_a_reader_holds() {
    let mut member = Member::new();
    let held = member.map.tables()[0].clone();
    member.put_table(0..40);
    assert_eq!(member.run_jobs(), [2]);
    member.measure(1);
    assert_eq!(member.check_room(), Err(Refusal::Busy));
    member.now += RETIRED_SPACE_TIMEOUT * 2;
    member.measure(1);
    assert_eq!(member.check_room(), Err(Refusal::NoSpace));
    assert_eq!(member.tables.sweeps.retired().len(), 1);
    drop(held);
    member.run_jobs();
    assert!(member.tables.sweeps.retired().is_empty());
}

#[test]
fn a_write_needs_a_quorum_with_room() {
    let member = Member::new();
    let configuration = Configuration::from_bootstrap_voters(&[1, 2, 3].map(NodeId).into());
    let check = |rooms: &[u64]| {
        let low = |room: &u64| MemberTableReport {
            is_low_on_space: true,
            disk_space: Some(*room),
            ..MemberTableReport::default()
        };
        let reports: BTreeMap<_, _> = (2..).map(NodeId).zip(rooms.iter().map(low)).collect();
        member.tables.check_quorum_room(&member.map, &configuration, &reports)
    };
    assert_eq!(check(&[1]), Ok(()));
    assert_eq!(check(&[1, 1 << 30]), Err(Refusal::Busy));
    assert_eq!(check(&[1, 1]), Err(Refusal::NoSpace));
}

#[test]
fn a_damaged_member_reports_that_and_merges_nothing_until_the_block_is_readable() {
    let mut member = Member::new();
    member.damage();
    member.put_table(0..40);
    let report = member.tables.report(&member.map, member.view);
    assert_eq!((report.base, report.damaged_at), (0, Some(member.map.applied_index().0)));
    assert_eq!(member.tables.take_scrub_mark().unwrap().suspect.unwrap().offset, 100);
    assert_eq!(member.run_jobs(), [0; 0]);

    assert!(member.tick().is_none());
    member.now += Duration::from_secs(1);
    assert!(matches!(member.tick(), Some(TableJob::Scrub { range, .. }) if range == (100..101)));
    assert_eq!(member.tables.on_scrubbed(&member.map, Ok(())), Some(ScrubFinding::Healed));
    assert!(member.tables.update_repair(&member.map, member.view));
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn a_damaged_node_awaits_repair_only_if_another_voter_can_send_the_map() {
    for (has_other_voter, cluster_allows_tables) in [(true, true), (true, false), (false, true)] {
        let mut member = Member::new();
        member.view = ReplicaView { has_other_voter, cluster_allows_tables, ..member.view };
        member.damage();
        assert_eq!(member.tables.awaits_repair(), has_other_voter && cluster_allows_tables);
    }
}
