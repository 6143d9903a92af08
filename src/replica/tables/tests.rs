//! The rules of [`Tables`], on a map and a model disk, without a replica or a cluster.

mod space;
mod tiers;

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::table::{BlockCache, DiskUsage, TableDir, TombstonePolicy};
use raftmap_storage::types::{DiskId, Index, Position};

use super::damage::{TableDamage, TableFileOffset};
use super::intake::RefusedSnapshot;
use super::memory::{MapUsage, MemorySource, ProcessLimits, ProcessUsage};
use super::sweeps::PINNED_AFTER;
use super::*;
use crate::kv::{Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, Write};
use crate::raft::BatchNumber;
use crate::replica::backoff::FIRST_PAUSE_TICKS;
use crate::replica::disk::finding::Survey;
use crate::replica::disk::own::OwnDisk;
use crate::replica::disk::{DiskState, budget};

const OWNER: SessionOwner = SessionOwner([1; 16]);
const SCRUB_PERIOD: Duration = Duration::from_secs(10_000);

/// Returns a directory with small blocks. A table's fixed overhead is about one block, and these tables are small too.
fn table_dir(fs: ModelFs) -> TableDir<ModelFs> {
    TableDir::new(fs, Path::new("/d"), DiskId([1; 16]), BlockCache::new(1 << 20)).with_block_bytes(1_024)
}

/// A leader of a cluster of several, with tables.
pub(crate) struct Member {
    pub(crate) tables: Tables,
    pub(crate) map: StateMachine,
    dir: TableDir<ModelFs>,
    view: ReplicaView,
    disk: OwnDisk,
    now: Duration,
    /// What a sweep measures.
    room: Option<u64>,
    /// Whether a table can pack the values of `put`. Otherwise its file is as large as its records.
    values_pack: bool,
}

impl Member {
    /// Keys 0 to 39 are in one table, whose snapshot is recorded.
    pub(crate) fn new() -> Self {
        Self::with_values(false)
    }

    fn with_values(values_pack: bool) -> Self {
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
            dir: table_dir(fs),
            view: ReplicaView { is_leader: true, has_other_voter: true, ..ReplicaView::default() },
            disk: OwnDisk::default(),
            now: Duration::from_secs(1),
            room: None,
            values_pack,
        };
        member.apply(Request::Open { owner: OWNER });
        member.put_table(0..40);
        member.run_jobs();
        member
    }

    fn apply(&mut self, request: Request) {
        let position = Position::new(self.map.applied_index().0 + 1, 1);
        self.map = self.map.clone_allowing_blocking_reads();
        self.map.apply(position, Proposal { at: LogTime(0), request }).unwrap();
    }

    fn next_request_id(&self) -> RequestId {
        let sequence = self.map.applied_index().0;
        RequestId { session: SessionId(1), sequence, acked_below: sequence }
    }

    fn write(&mut self, command: Command) {
        let id = self.next_request_id();
        self.apply(Request::Write { owner: OWNER, write: Write { id, command } });
    }

    fn put(&mut self, keys: std::ops::Range<u32>) {
        for key in keys {
            let mut random = raftmap_storage::random::SplitMix64(key.into());
            let value = (0..200).map(|_| if self.values_pack { 7 } else { random.draw() as u8 }).collect();
            self.write(Command::Put { key: format!("{key:04}").into(), value });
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
    pub(crate) fn put_table(&mut self, keys: std::ops::Range<u32>) {
        self.put(keys);
        let batch = self.flush();
        self.tables.on_durable(batch);
    }

    /// Ends the sweeps that are due, and returns the merges.
    fn due_merges(&mut self) -> Vec<(Vec<Table>, TombstonePolicy)> {
        let mut merges = Vec::new();
        let plan = |frees_space| self.disk.begin_measurement(frees_space, self.view.disk.files.log_bytes);
        for job in self.tables.due_jobs(&self.map, self.view, plan) {
            match job {
                TableJob::Sweep { .. } => self.end_sweep(),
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
        self.end_sweep();
    }

    fn end_sweep(&mut self) {
        let usage = self.room.map(|room| DiskUsage { size: 1 << 30, free: room, ..DiskUsage::default() });
        self.tables.on_swept(true);
        self.disk.end_measurement(self.now, usage, self.view.disk.files, self.tables.has_unlisted_tables());
        self.follow_disk();
    }

    /// Passes the disk's capacity and its space on to the tables, as the replica does.
    fn follow_disk(&mut self) {
        self.tables.set_disk_capacity(self.disk.table_capacity());
        self.view.disk = self.disk.space(self.view.disk.files);
    }

    /// Begins a sweep if one is due, and returns whether it has.
    fn begin_sweep(&mut self) -> bool {
        let plan = |frees_space| self.disk.begin_measurement(frees_space, self.view.disk.files.log_bytes);
        self.tables.next_sweep(&self.map, plan).is_some()
    }

    fn survey(&self) -> Survey {
        Survey {
            space: self.view.disk,
            needs: self.tables.needs(&self.map),
            has_fresh_snapshot: self.view.is_writing_snapshot,
            has_failed_write: self.view.is_disk_full,
            is_log_full: false,
        }
    }

    fn judge_once(&mut self) {
        let finding = self.survey().finding(|| self.tables.relief(&self.map, self.view));
        self.disk.judge(self.now, finding, || None);
        if self.disk.awaits_confirmation() {
            self.tables.request_measurement(self.view);
        }
    }

    /// Judges the disk, and takes the measurements that the member asks for. Starts no merge.
    fn judge(&mut self) -> DiskState {
        loop {
            self.judge_once();
            if !self.begin_sweep() {
                return self.disk.state();
            }
            self.end_sweep();
        }
    }

    fn budget(&self) -> budget::DiskBudget {
        self.tables.budget_or_unlimited(&self.map, self.view)
    }

    fn expects_room(&mut self) -> bool {
        self.survey().is_freeing_space(self.tables.relief(&self.map, self.view))
    }

    /// Refuses a leader's snapshot that is as large as the map. Returns whether only dropping the tables would help.
    fn refuse_snapshot(&mut self, is_whole: bool) -> bool {
        let index = self.map.applied_index().next();
        let length = self.map.bytes_after_full_merge();
        self.tables.on_snapshot_refused(
            &self.map,
            self.view,
            RefusedSnapshot { index, is_whole, length, needed: length, free: 0 },
        )
    }

    fn tick(&mut self) -> Option<TableJob> {
        self.tables.tick(self.now, &self.map, self.view)
    }

    /// Reports damage at byte 100 of the oldest table.
    fn damage(&mut self) {
        let location = TableFileOffset { table: self.map.tables()[0].name(), offset: 100 };
        let damage = TableDamage { location, is_missing: false, description: "bad".into() };
        assert!(self.tables.on_damage(&self.map, self.view, damage));
        self.tables.update_repair(&self.map, self.view, || false);
    }
}

#[test]
fn all_tables_are_merged_once_more_than_half_the_live_bytes_are_superseded() {
    let mut member = Member::new();
    member.put_table(0..18);
    assert_eq!(member.run_jobs(), [0; 0]);
    member.put_table(18..22);
    assert_eq!(member.run_jobs(), [3]);
    assert_eq!(member.tables.contents(&member.map).superseded, 0);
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

/// Records that compress well beside their old neighbours may not do so beside their new ones.
#[test]
fn a_merge_of_packed_tables_is_promised_the_room_of_their_records() {
    let mut member = Member::with_values(true);
    member.put_table(0..40);
    assert_eq!(member.run_jobs(), [2]);
    member.put_table(0..40);
    let value_bytes = 40 * 200;
    assert!(file_bytes(member.map.tables()) < value_bytes);
    member.measure(u64::MAX);
    assert_eq!(member.due_merges().len(), 1);
    let promised: u64 = member.tables.merges.promised_sizes().map(|(_, bytes)| bytes).sum();
    assert!(promised >= value_bytes, "{promised}");
}

#[test]
fn a_failed_merge_is_repeated_after_pauses_that_double() {
    let mut member = Member::new();
    member.put_table(0..40);
    for pause_ticks in [FIRST_PAUSE_TICKS, 2 * FIRST_PAUSE_TICKS] {
        let (inputs, _) = member.due_merges().pop().unwrap();
        member.tables.on_merged(&mut member.map, inputs, None);
        for _ in 0..pause_ticks {
            assert_eq!(member.run_jobs(), [0; 0]);
            member.tick();
        }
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
fn a_member_is_short_only_if_its_disk_is_still_low_after_it_has_settled() {
    let mut member = Member::new();
    let needed = member.budget().needed();
    member.measure(needed + 1);
    assert_eq!(member.judge(), DiskState::Sufficient);

    // The file system shows the space of a deleted file late.
    member.measure(needed);
    member.room = Some(needed + 1);
    member.judge_once();
    assert_eq!(member.disk.state(), DiskState::Low);
    assert_eq!(member.judge(), DiskState::Sufficient);

    member.measure(needed);
    assert_eq!(member.judge(), DiskState::Short);
    assert!(member.disk.is_reported_low());
}

#[test]
fn a_member_is_not_short_while_a_merge_will_make_its_disk_suffice() {
    let mut member = Member::new();
    member.put_table(0..10);
    member.measure(member.budget().needed());
    assert_eq!(member.judge(), DiskState::Low);
    assert!(!member.disk.is_reported_low());
    member.run_jobs();
    assert_eq!(member.judge(), DiskState::Sufficient);

    // Here the merge fits too, but leaves the disk low.
    member.view.disk.files.log_bytes_max = 1 << 20;
    member.put_table(0..10);
    member.measure(member.budget().needed() - member.map.footprint());
    assert!(member.expects_room());
    assert_eq!(member.judge(), DiskState::Short);
}

#[test]
fn a_map_in_memory_that_has_grown_towards_its_quota_is_not_short_while_its_snapshot_is_written() {
    let mut member = Member::new();
    member.map = StateMachine::new(Limits::default());
    member.apply(Request::Open { owner: OWNER });
    member.put(0..4_000);
    let size = 3 * member.map.bytes_after_full_merge();
    // The log bound is still that of an empty map.
    member.view.is_writing_snapshot = true;
    member.view.disk.files.log_bytes_max = size / 2;
    member.tables = Tables::new(member.tables.config, &member.map);
    member
        .disk
        .on_started(Some(DiskUsage { size, free: size, ..DiskUsage::default() }), member.view.disk.files);
    member.follow_disk();

    member.judge_once();
    assert_eq!((member.disk.state(), member.disk.lacks_space()), (DiskState::Low, false));
}

#[test]
fn the_growth_of_the_log_since_the_measurement_is_not_taken_for_free_space() {
    let mut member = Member::new();
    member.measure(1 << 20);
    member.view.disk.files.log_bytes += 5_000;
    member.follow_disk();
    assert_eq!(member.budget().capacity, (1 << 20) - 5_000);
}

#[test]
fn writes_wait_only_for_a_while_for_a_replaced_table_that_a_reader_holds() {
    let mut member = Member::new();
    let held = member.map.tables()[0].clone();
    member.put_table(0..40);
    assert_eq!(member.run_jobs(), [2]);
    member.measure(1);
    assert!(member.expects_room());
    member.tick();
    member.now += PINNED_AFTER * 2;
    member.tick();
    member.measure(1);
    assert!(!member.expects_room());
    assert_eq!(member.tables.sweeps.retired().len(), 1);
    drop(held);
    member.run_jobs();
    assert!(member.tables.sweeps.retired().is_empty());
}

#[test]
fn a_merge_that_keeps_tombstones_is_sized_by_the_live_bytes() {
    let mut member = Member::new();
    member.put_table(0..40);
    member.put_table(0..40);
    let tables = file_bytes(member.map.tables());
    member.measure(tables + tables * 2 / 3);
    assert_eq!(
        member.due_merges().pop().map(|(inputs, kept)| (inputs.len(), kept)),
        Some((3, TombstonePolicy::KeepAll))
    );
}

#[test]
fn a_flush_waits_for_the_merge_whose_room_it_would_take() {
    let mut member = Member::new();
    member.put_table(0..10);
    member.put(10..20);
    member.measure(file_bytes(member.map.tables()) + member.budget().full_merge);
    assert!(member.tables.flush_awaits_merges(&member.map, member.view));
    assert_eq!(member.run_jobs(), [2]);
    assert!(!member.tables.flush_awaits_merges(&member.map, member.view));
}

#[test]
fn a_member_without_room_for_a_snapshot_merges_then_asks_for_the_whole_map_then_drops_its_tables() {
    let mut member = Member::new();
    member.put_table(0..10);
    member.measure(4 * member.budget().full_merge);
    assert!(!member.refuse_snapshot(false));
    assert_eq!(member.run_jobs(), [2]);
    assert_ne!(member.tables.report(&member.map, member.view, false).base, 0);

    assert!(!member.refuse_snapshot(false));
    assert_eq!(member.tables.report(&member.map, member.view, false).base, 0);
    assert_eq!(member.tables.disk_wait_message(&member.map, member.view), None, "the disk has room by now");
    let room = member.room.unwrap();
    member.measure(member.budget().tables);
    assert!(member.tables.disk_wait_message(&member.map, member.view).unwrap().contains("waits for room"));
    member.measure(room);

    assert!(member.refuse_snapshot(true));
    member.tables.drop_all(&mut member.map);
    member.tables.update_repair(&member.map, member.view, || false);
    assert!(member.tables.awaits_repair());
    assert_eq!(file_bytes(member.map.tables()), 0);
    assert_eq!(member.tables.status(&member.map, member.view).damaged, 0);
    member.map = Member::new().map;
    member.tables.update_repair(&member.map, member.view, || false);
    assert_eq!(member.tables.status(&member.map, member.view).repairs, 0, "nothing speaks against its disk");
}

#[test]
fn a_member_that_is_too_full_to_merge_awaits_the_whole_map_only_while_the_others_have_room() {
    let mut member = Member::new();
    member.put_table(0..40);
    member.measure(file_bytes(member.map.tables()) * 5 / 4);
    for others_have_free_space in [false, true, false] {
        member.tables.update_repair(&member.map, member.view, || others_have_free_space);
        assert_eq!(member.tables.awaits_repair(), others_have_free_space);
    }
}

#[test]
fn a_full_member_whose_deletes_will_make_room_does_not_await_the_whole_map() {
    let mut member = Member::new();
    member.measure(file_bytes(member.map.tables()) * 3 / 2);
    for key in 0..30 {
        member.write(Command::Delete { key: format!("{key:04}").into() });
    }
    member.tables.update_repair(&member.map, member.view, || true);
    assert!(!member.tables.awaits_repair());
}

#[test]
fn tables_are_not_dropped_for_a_map_that_could_never_be_merged_on_this_disk() {
    let mut member = Member::new();
    member.measure(member.budget().full_merge * 3 / 2);
    assert!(!member.refuse_snapshot(true));
}

#[test]
fn a_run_begins_no_merge_before_it_writes_and_finishes_the_merge_that_it_has_begun() {
    let mut member = Member::new();
    member.put_table(0..40);
    member.tables.inherit_tables();
    member.view.is_deferring_work = true;
    assert_eq!(member.run_jobs(), [0; 0]);
    assert!(!member.tables.has_work_to_finish(&member.map, member.view, None));
    member.view.is_deferring_work = false;
    assert_eq!(member.due_merges().len(), 1);
    assert!(member.tables.has_work_to_finish(&member.map, member.view, None));
}

#[test]
fn a_host_that_hands_over_finishes_a_merge_only_if_it_has_no_later_entries() {
    for (later_entries, is_awaited) in [(0, true), (1, false)] {
        let mut member = Member::new();
        member.put_table(0..40);
        let hands_over_at = Some(Index(member.map.applied_index().0 - later_entries));
        assert_eq!(member.due_merges().len(), 1);
        assert_eq!(member.tables.has_work_to_finish(&member.map, member.view, hands_over_at), is_awaited);
    }
}

#[test]
fn a_flush_waits_for_a_merge_that_earlier_runs_have_left_with_more_superseded_than_live_bytes() {
    let mut member = Member::new();
    member.put_table(0..40);
    member.put_table(0..10);
    member.tables.inherit_tables();
    assert_eq!(member.due_merges().len(), 1);
    assert!(member.tables.flush_awaits_merges(&member.map, member.view));
}

/// The sizes of the first of these maps, in a process with 600 MiB and 256 descriptors. One map moves to tables at 112.5 MiB.
/// Each map is given with the mebibytes that must stay in memory. A map with tables is ten times as large.
fn sizes_among(maps: &[(MemorySource, u64, bool)]) -> TableSizeLimits {
    let memory_bytes = 600 << 20;
    let usage = |mebibytes: u64, has_tables: bool| {
        let bytes = mebibytes << 20;
        let (map_bytes, peak_bytes) = if has_tables { (10 * bytes, 0) } else { (bytes, bytes) };
        MapUsage { bytes, has_tables, mergeable_tables: 0, map_bytes, peak_bytes, memory_bytes }
    };
    let mut total = ProcessUsage::default();
    for &(source, mebibytes, has_tables) in maps {
        total.add(source, usage(mebibytes, has_tables));
    }
    let common =
        total.common_share(memory_bytes, ProcessLimits { open_files: Some(256), stack_bytes_per_map: 0 });
    let share = usage(maps[0].1, maps[0].2).share(maps[0].0, common);
    TableSizeLimits::for_memory(Some(memory_bytes)).within_process(share)
}

#[test]
fn a_private_map_moves_at_its_part_of_the_memory_only_if_the_sum_exceeds_the_whole() {
    use MemorySource::{Own, Promised, Shared};
    let moves_at = |maps: &[_]| sizes_among(maps).map_bytes >> 20;
    assert_eq!(moves_at(&[(Shared, 100, false), (Shared, 10, false)]), 111);
    assert_eq!(moves_at(&[(Shared, 100, false), (Shared, 20, false)]), 55);
    assert_eq!(moves_at(&[(Shared, 100, false), (Shared, 1, true)]), 111);
    assert_eq!(moves_at(&[(Shared, 100, false), (Shared, 10, true)]), 55);
    assert_eq!(moves_at(&[(Shared, 100, false), (Promised, 20, false)]), 55);
    assert_eq!(moves_at(&[(Shared, 100, false), (Own, 100, false)]), 112);
    assert_eq!(moves_at(&[(Promised, 100, false), (Shared, 100, false)]), 112);
}

#[test]
fn maps_divide_their_caches_and_descriptors() {
    use MemorySource::{Own, Shared};
    let sizes = sizes_among(&[(Shared, 0, true), (Shared, 10, true), (Own, 10, true)]);
    assert_eq!((sizes.cache_bytes >> 20, sizes.tables_max), (49, 22));
}

#[test]
fn many_maps_keep_only_the_tables_for_which_their_process_has_descriptors() {
    let kept = |maps: usize, without_tables: usize| {
        let mut all = vec![(MemorySource::Own, 10, true); maps];
        all.extend(vec![(MemorySource::Own, 1, false); without_tables]);
        sizes_among(&all).tables_max - 1
    };
    assert_eq!([1, 10, 25, 30, 100].map(|maps| kept(maps, 0)), [64, 6, 2, 1, 1]);
    assert_eq!(kept(2, 33), 7);
}

#[test]
fn an_open_waits_only_if_tables_take_its_descriptors_and_merges_will_free_them() {
    let waits = |maps: usize, mergeable_tables: usize| {
        let mut total = ProcessUsage::default();
        for _ in 0..maps {
            total.add(
                MemorySource::Own,
                MapUsage { has_tables: true, mergeable_tables, ..MapUsage::default() },
            );
        }
        total.awaits_descriptors_from_merges(256)
    };
    assert!(waits(25, 3) && waits(30, 2));
    assert!(!waits(10, 8) && !waits(25, 2) && !waits(40, 1));
}

#[test]
fn shared_maps_leave_descriptors_for_their_sockets() {
    let tables_max = |maps_with_sockets| {
        let mut total = ProcessUsage::default();
        (0..16)
            .for_each(|_| total.add(MemorySource::Own, MapUsage { has_tables: true, ..MapUsage::default() }));
        total.maps_with_sockets = maps_with_sockets;
        total.common_share(0, ProcessLimits { open_files: Some(256), stack_bytes_per_map: 0 }).tables_max
    };
    assert_eq!([0, 16].map(tables_max), [5, 3]);
}

#[test]
fn tables_beyond_the_descriptors_of_a_map_go_in_one_merge() {
    let mut member = Member::new();
    for table in 1..7 {
        member.put_table(table * 100..table * 100 + 1);
    }
    assert_eq!(member.run_jobs(), [0; 0]);

    member.tables.set_process_share(ProcessShare { tables_max: 2, ..ProcessShare::WHOLE });
    assert_eq!(member.run_jobs(), [7]);
}

#[test]
fn a_read_only_map_gives_up_its_copy_once_other_maps_need_the_memory() {
    let mut member = Member::new();
    member.put_table(0..2_000);
    let copy = member.map.load_resident_copy(Default::default(), || false).unwrap().unwrap();
    member.map.adopt_resident_copy(copy);

    for (cache_bytes, is_dropped) in [(member.map.footprint(), false), (member.map.footprint() / 2, true)] {
        let quick_open = Some(QuickOpenLimits::PRIVATE_MAP);
        member.tables.sizes = TableSizeLimits { cache_bytes, quick_open, ..member.tables.sizes.read_only() };
        assert_eq!(member.tables.is_residence_step_due(&member.map, || member.view), is_dropped);
    }
}

#[test]
fn only_a_large_and_fast_load_in_key_order_drops_the_copy() {
    let drops_copy = |first: u32, pairs: u32, pause: Duration| {
        let mut member = Member::new();
        member.put_table(1_000..1_001);
        let copy = member.map.load_resident_copy(Default::default(), || false).unwrap().unwrap();
        member.map.adopt_resident_copy(copy);
        member.tables.sizes.quick_open =
            Some(QuickOpenLimits { map_bytes: 10_000, ..QuickOpenLimits::PRIVATE_MAP });

        (first..first + pairs).step_by(100).any(|start| {
            member.now += pause;
            member.tick();
            member.put(start..start + 100);
            member.tables.is_residence_step_due(&member.map, || member.view)
        })
    };

    assert!(drops_copy(2_000, 1_000, Duration::ZERO));
    assert!(!drops_copy(2_000, 200, Duration::ZERO), "small");
    assert!(!drops_copy(2_000, 1_000, Duration::from_secs(5)), "slow");
    assert!(!drops_copy(100, 1_000, Duration::ZERO), "among older keys");
}

#[test]
fn a_damaged_member_reports_that_and_merges_nothing_until_the_block_is_readable() {
    let mut member = Member::new();
    member.damage();
    member.put_table(0..40);
    let report = member.tables.report(&member.map, member.view, false);
    assert_eq!((report.base, report.damaged_at), (0, Some(member.map.applied_index().0)));
    assert_eq!(member.tables.take_scrub_mark().unwrap().suspect.unwrap().offset, 100);
    assert_eq!(member.run_jobs(), [0; 0]);

    assert!(member.tick().is_none());
    member.now += Duration::from_secs(1);
    assert!(matches!(member.tick(), Some(TableJob::Scrub { range, .. }) if range == (100..101)));
    assert_eq!(member.tables.on_scrubbed(&member.map, Ok(())), Some(ScrubFinding::Healed));
    assert!(member.tables.update_repair(&member.map, member.view, || false));
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn a_damaged_node_awaits_repair_only_if_another_voter_can_send_the_map() {
    for has_other_voter in [true, false] {
        let mut member = Member::new();
        member.view = ReplicaView { has_other_voter, ..member.view };
        member.damage();
        assert_eq!(member.tables.awaits_repair(), has_other_voter);
    }
}
