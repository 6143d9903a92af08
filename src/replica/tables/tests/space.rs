//! The answers of the [`DiskBudget`], held against each other and against real tables, at every size of the disk.

use super::*;
use crate::replica::disk::budget::DiskBudget;

const PAIRS: u64 = 80;
const VALUE_BYTES: usize = 600;
const DOOMED_KEY_BYTES: usize = 300;

/// How a map came to its tables, and what its member is doing.
#[derive(Clone, Copy, Debug)]
struct History {
    values_pack: bool,
    /// Tombstones and overwritten pairs, in hundredths of the live bytes.
    tombstone_percent: u64,
    overwritten_percent: u64,
    is_streaming: bool,
}

fn all_histories() -> Vec<History> {
    let mut all = Vec::new();
    for tombstone_percent in [0, 5, 9, 20, 70] {
        for overwritten_percent in [0, 8, 60] {
            for (values_pack, is_streaming) in [(true, false), (false, false), (false, true)] {
                all.push(History { values_pack, tombstone_percent, overwritten_percent, is_streaming });
            }
        }
    }
    all
}

impl Member {
    /// A member with this history. Its log has half of the files that it may have.
    fn with_history(history: History) -> Self {
        let mut member = Self::with_values(true);
        member.put_pairs(0..PAIRS, history);
        let doomed =
            member.map.bytes_after_full_merge() * history.tombstone_percent / 100 / DOOMED_KEY_BYTES as u64;
        let doomed_key = |number| format!("{number:q<DOOMED_KEY_BYTES$}").into();
        for number in 0..doomed {
            member.write(Command::Put { key: doomed_key(number), value: "".into() });
        }
        member.put_table(0..1);
        member.tables.request_full_merge(&member.map, member.map.applied_index());
        member.run_jobs();

        for number in 0..doomed {
            member.write(Command::Delete { key: doomed_key(number) });
        }
        member.put_pairs(0..PAIRS * history.overwritten_percent / 100, history);
        member.put_table(0..1);

        // Without overwrites, the tombstones have outlived a merge, and are all that the next one could drop.
        if history.overwritten_percent == 0 {
            let merged = member.dir.merge(member.map.tables(), u64::MAX, TombstonePolicy::KeepAll, || false);
            member.tables.adopt(&mut member.map, merged.unwrap().unwrap());
            member.tables = Tables::new(member.tables.config, &member.map);
        }

        member.view.is_streaming = history.is_streaming;
        member.view.disk.files.log_bytes = 6_000;
        member.view.disk.files.log_bytes_max = 12_000;
        member.tables.config.sizes.log_bytes = member.view.disk.files.log_bytes;
        member
    }

    fn put_pairs(&mut self, numbers: std::ops::Range<u64>, history: History) {
        for number in numbers {
            let value = self.value(VALUE_BYTES, history);
            self.write(Command::Put { key: format!("pair {number:03}").into(), value });
        }
    }

    fn value(&self, length: usize, history: History) -> bytes::Bytes {
        let mut random = raftmap_storage::random::SplitMix64(self.map.applied_index().0);
        (0..length).map(|_| if history.values_pack { 7 } else { random.draw() as u8 }).collect()
    }

    /// The same member with the same tables, on a new disk that has this capacity.
    fn on_disk(&self, capacity: u64) -> Self {
        let fs = ModelFs::new(1);
        fs.create_dir_all(Path::new("/d")).unwrap();
        let mut member = Self {
            tables: Tables::new(self.tables.config, &self.map),
            map: self.map.clone(),
            dir: table_dir(fs),
            disk: OwnDisk::default(),
            ..*self
        };
        member.tables.sweeps.request();
        assert!(member.begin_sweep());
        member.measure(capacity);
        member
    }

    /// Runs the merge of all tables that is due, if there is one. Returns the bytes of records that it has dropped.
    fn run_full_merge(&mut self) -> Option<u64> {
        let free = self.budget().free();
        let all = self.map.tables().len();
        let (inputs, tombstones) = self.due_merges().into_iter().find(|(inputs, _)| inputs.len() == all)?;
        let merged = self.dir.merge(&inputs, u64::MAX, tombstones, || false).unwrap().unwrap();
        assert!(merged.file_bytes() <= free, "a merge has taken {} of {free} bytes", merged.file_bytes());
        let dropped = record_bytes(&inputs) - merged.record_bytes();

        // The next member of the sweep needs the inputs, so they cannot be closed.
        self.tables.on_merged(&mut self.map, inputs, Some(merged));
        *self = self.on_disk(self.room.unwrap());
        Some(dropped)
    }
}

/// Calls `check` for each history, with each capacity from no free space to three times the full merge.
fn sweep(check: impl Fn(Member, &str)) {
    let steps = if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { 600 } else { 60 };
    for history in all_histories() {
        let member = Member::with_history(history);
        let DiskBudget { tables, full_merge, .. } = member.budget();
        for step in 0..steps {
            let capacity = tables + 3 * full_merge * step / steps;
            check(member.on_disk(capacity), &format!("{history:?} with {capacity} bytes"));
        }
    }
}

#[test]
fn a_flush_waits_only_for_a_merge_that_begins_and_ends_the_wait() {
    let waits = std::cell::Cell::new(0);
    sweep(|mut member, case| {
        // The first merge may keep the tombstones for a stream, and only then do they have to go too.
        for _ in 0..if member.view.is_streaming { 2 } else { 1 } {
            let is_awaited = member.tables.flush_awaits_merges(&member.map, member.view);
            let dropped = member.run_full_merge();
            assert!(dropped != Some(0), "{case}: the merge has gained nothing");
            assert!(dropped.is_some() || !is_awaited, "{case}: no merge begins");
            waits.set(waits.get() + u32::from(is_awaited));
        }
        assert!(
            !member.tables.flush_awaits_merges(&member.map, member.view),
            "{case}: the flush still waits"
        );
        assert_eq!(member.run_full_merge(), None, "{case}: the merge is due again");
    });
    assert!(waits.get() > 50, "{waits:?}");
}

#[test]
fn what_is_called_reclaimable_is_dropped_on_a_low_disk() {
    sweep(|mut member, case| {
        let reclaimable = member.tables.reclaimable_bytes(&member.map, member.view);
        assert_eq!(member.expects_room(), reclaimable > 0, "{case}");
        if reclaimable > 0 && member.budget().is_low() {
            assert!(member.run_full_merge() >= Some(reclaimable), "{case}: {reclaimable} were reclaimable");
        }
    });
}

#[test]
fn the_deletes_of_an_emptied_map_are_not_held_back_where_a_merging_flush_fits() {
    let held = std::cell::Cell::new(0);
    sweep(|mut member, case| {
        let first_keys = (0..40).map(|key| format!("{key:04}"));
        for key in first_keys.chain((0..PAIRS).map(|number| format!("pair {number:03}"))) {
            member.write(Command::Delete { key: key.into() });
        }
        assert_eq!(member.map.len(), 0);

        let Member { tables, map, view, .. } = &member;
        if tables.is_cramped(map, *view) && member.budget().free() > 10_000 {
            assert!(tables.is_merging_flush_due(map, *view), "{case}");
            held.set(held.get() + 1);
        }
    });
    assert!(held.get() > 50, "{held:?}");
}

#[test]
fn the_merge_on_a_low_disk_is_repeated_after_a_failure() {
    let mut member = Member::new();
    member.put_table(0..10);
    member.measure(member.budget().needed());
    let (inputs, _) = member.due_merges().pop().unwrap();
    member.tables.on_merged(&mut member.map, inputs, None);
    for _ in 0..FIRST_PAUSE_TICKS {
        member.tick();
    }
    assert_eq!(member.run_jobs(), [2]);
}

#[test]
fn a_write_that_is_admitted_on_the_smallest_disk_can_be_flushed_and_merged() {
    for (history, length) in all_histories().into_iter().zip([10, 5_000, 60_000, 300_000].into_iter().cycle())
    {
        let mut member = Member::with_history(history);
        member.view.disk.files.log_bytes = u64::MAX;
        // One of these is an overwrite, so the merge has something to drop.
        member.put_pairs(PAIRS - 1..PAIRS + 10, history);
        let value = member.value(length, History { values_pack: false, ..history });
        let capacity = member.budget().needed() + DiskBudget::cost_of_write(length as u64 + 100);

        member.write(Command::Put { key: "long".into(), value });
        member.put_table(0..0);
        let mut member = member.on_disk(capacity);
        member.tables.request_full_merge(&member.map, member.map.applied_index());
        assert!(member.run_full_merge().is_some(), "{history:?} and {length} bytes: the merge does not fit");
    }
}

#[test]
fn the_space_that_superseded_records_take_is_reported_with_compression() {
    let history =
        History { values_pack: true, tombstone_percent: 0, overwritten_percent: 60, is_streaming: false };
    let member = Member::with_history(history).on_disk(1 << 20);
    let status = member.tables.status(&member.map, member.view);
    assert!(status.superseded_bytes > status.bytes, "{status:?}");
    assert!((status.bytes / 4..status.bytes / 2).contains(&status.superseded_file_bytes), "{status:?}");
}

#[test]
fn a_measurement_beside_replaced_tables_that_await_their_record_does_not_lower_the_budget() {
    let mut member = Member::new();
    member.measure(1 << 20);
    member.tables.sweeps.on_tables_replaced(Index(u64::MAX));
    member.measure(1);
    assert_eq!((member.budget().capacity, member.disk.free_bytes()), (1 << 20, Some(1)));
}

#[test]
fn the_budget_has_the_figures_of_the_manual() {
    assert!(DiskBudget::new(2_250).holds_map(1_000) && !DiskBudget::new(2_249).holds_map(1_000));
    let disk = DiskBudget::new(24_000);
    assert_eq!([disk.quota(), disk.quota_in_cluster(6_001), disk.log_bound()], [8_000, 6_000, 1_000]);

    // A map at either default quota is not low after its merge, also beside the snapshot file of a leader without tables.
    for (live, file) in [(8_000, 0), (6_000, 6_000)] {
        let copy = budget::with_margin(live);
        let log = budget::LOG_CLAIM_RATIO * disk.log_bound();
        let map = DiskBudget { tables: copy, flush: disk.log_bound(), log, full_merge: copy, ..disk };
        assert!(map.needed() + file < disk.capacity);
    }
}

#[test]
fn a_map_in_memory_has_room_at_its_quota_where_the_file_system_keeps_a_tenth() {
    let disk = DiskBudget::new(24_000);
    let copy = budget::with_margin(disk.quota());

    // The log bound follows the latest snapshot, which a low disk replaces only once it is this far behind.
    let snapshot = disk.quota() - disk.quota() / budget::LOW_DISK_SUPERSEDED_DIVISOR;
    let log = budget::LOG_CLAIM_RATIO * disk.log_bound_beside_snapshots(snapshot);
    assert!(!DiskBudget { tables: copy, log, full_merge: copy, ..DiskBudget::new(21_600) }.is_low());
}

#[test]
fn no_write_waits_for_the_tables_that_a_failed_snapshot_was_to_free() {
    let mut member = Member::new();
    member.tables.sweeps.on_tables_replaced(Index(u64::MAX));
    assert!(member.expects_room());

    member.tables.on_snapshot_failed();
    member.run_jobs();
    assert!(!member.expects_room());
}
