//! Worlds in which other programs take the free space of every disk at once, and give it back.
//!
//! The thresholds of a node lie a few percent apart, and a fault between two of them escapes a few random draws. So consecutive
//! worlds walk a grid: the share of tombstones, how well the values pack, and whether the quota is raised. Each world then sweeps
//! the free space from more than twice the map down to less than the map, at an offset of its own.
//!
//! At every value, writes are applied or refused but never left waiting, deletes commit, reads are answered, and the members come
//! to rest. Once the space is back, overwrites succeed. In the end they must also succeed after deletes alone.

use std::time::Duration;

use raftmap::raft::membership::request::AdminRequest;
use raftmap::storage::table::KeySpace;

use super::{CALLS_IN_FLIGHT, PROGRESS_TIMEOUT, Packing, Script, TightDisks};
use crate::features::{CROWDED_SEED_STEP, Feature};
use crate::history::RecordedCallKind;
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::World;

/// The shares of tombstones, in hundredths of the live bytes. They lie around those at which the rules for merges change.
const TOMBSTONE_PERCENTS: [u64; 8] = [9, 4, 14, 30, 7, 0, 20, 60];
/// The most and the least free space, in thousandths of the live bytes. Below the least, the log itself finds no space.
const FREE_PER_MILLE_MAX: u64 = 2_200;
const FREE_PER_MILLE_MIN: u64 = 800;
/// The values of the free space in one world.
const STEPS: u64 = 10;
/// The length of a key that is stored only to be deleted.
pub(super) const DOOMED_KEY_BYTES: usize = 400;
/// Members at rest begin no snapshot, merge or transfer for this long. Every measurement of the disk falls into it.
const REST: Duration = Duration::from_secs(4);

/// One point of the grid.
#[derive(Clone, Copy, Debug)]
pub struct Crowding {
    pub tombstone_percent: u64,
    /// Whether an operator has raised the quota, and the map is larger than the default allows.
    pub is_quota_raised: bool,
    /// How far below the most free space the sweep begins, in thousandths of the live bytes.
    pub offset_per_mille: u64,
}

/// The number of this seed's point of the grid, if its disks are crowded.
pub(super) fn grid_point(seed: u64) -> Option<u64> {
    Feature::CrowdedDisks.is_in(seed).then_some(seed / CROWDED_SEED_STEP)
}

impl Setup {
    /// Makes a world with tight disks the nth point of the grid.
    pub(crate) fn with_crowded_disks(mut self, nth: u64) -> Self {
        let mut rng = SimRng::new(self.seed, "crowding");
        let crowding = Crowding {
            tombstone_percent: TOMBSTONE_PERCENTS[(nth / 4 % 8) as usize],
            is_quota_raised: nth % 4 >= 2,
            offset_per_mille: rng.below((FREE_PER_MILLE_MAX - FREE_PER_MILLE_MIN) / STEPS),
        };
        let badly = if (nth / 32).is_multiple_of(2) { Packing::Badly } else { Packing::Unevenly };

        self.nodes = rng.pick(&[1, 3, 3, 3, 3, 3]);
        let disk_bytes = rng.between(700_000, 1_000_000);
        self.tight_disks = self.tight_disks.map(|plan| TightDisks {
            disk_bytes,
            memories: (0..self.nodes).map(|_| disk_bytes / rng.pick(&[2, 4, 8])).collect(),
            slow_member: None,
            fill_percent: 60,
            packing: if nth.is_multiple_of(2) { Packing::Well } else { badly },
            episodes: Vec::new(),
            crowding: Some(crowding),
            ..plan
        });
        self
    }
}

impl World {
    /// Sweeps the free space of a filled map.
    pub(super) fn sweep_free_space(&mut self, script: &mut Script, crowding: Crowding) {
        if crowding.is_quota_raised {
            self.grow_beyond_default_quota(script);
        }

        for step in 0..STEPS {
            self.leave_tombstones(script, crowding.tombstone_percent);
            let below = crowding.offset_per_mille + step * (FREE_PER_MILLE_MAX - FREE_PER_MILLE_MIN) / STEPS;
            self.leave_free_space(self.live_bytes() * (FREE_PER_MILLE_MAX - below) / 1_000);

            // In half of the steps, the members measure their disks before the next write.
            if script.rng.below(2) == 0 {
                self.run_for(REST);
            }
            let percent = script.rng.pick(&[2, 6, 15]);
            let _may_be_refused = self.try_overwrite(script, script.key_count(percent));
            self.delete_keys(script, 1);
            let key = format!("k{:07}", script.keys[0]);
            let read = self.issue_scripted_call(0, &key, RecordedCallKind::Read);
            assert!(
                self.await_calls(&[read]),
                "a read was refused on crowded disks{}",
                self.describe_members()
            );
            self.await_no_heavy_job();

            for node in &self.nodes {
                node.disk.set_quota(Some(script.plan.disk_bytes));
            }
            self.run_for(REST);
            self.overwrite(script, CALLS_IN_FLIGHT);
        }
        self.trace.sometimes("the free space was swept on crowded disks");
        self.shrink_without_space_for_a_merge(script);
    }

    /// Deletes most keys while no disk can merge its tables, and members crash. Overwrites must then succeed.
    fn shrink_without_space_for_a_merge(&mut self, script: &mut Script) {
        self.leave_free_space(self.live_bytes() * FREE_PER_MILLE_MIN / 1_000);
        let _may_be_refused = self.try_overwrite(script, script.key_count(10));

        let tenth = script.keys.len().div_ceil(10);
        while script.keys.len() > tenth {
            self.delete_keys(script, tenth);
            if script.rng.below(3) == 0 {
                let member = script.rng.index_below(self.nodes.len());
                let crash = self.draw_crash();
                self.crash(member, crash);
                self.start_node(member);
            }
        }
        self.await_no_heavy_job();
        self.overwrite(script, 1);

        for node in &self.nodes {
            node.disk.set_quota(Some(script.plan.disk_bytes));
        }
    }

    /// Raises the quota, and stores keys until the disks refuse them or the map has half of a disk. Then deletes a fifth of the
    /// keys, so that overwrites fit again.
    fn grow_beyond_default_quota(&mut self, script: &mut Script) {
        let quota = Some(2 * script.plan.disk_bytes);
        self.queue_admin_request(AdminRequest::Quota(quota));
        self.await_state("the quota is raised", |world| {
            let limit = world.leading_replica().and_then(|leader| leader.quota().limit);
            (limit == quota).then_some(()).ok_or(format!("{limit:?}"))
        });

        let most = script.plan.disk_bytes / if script.plan.packing == Packing::Well { 1 } else { 2 };
        while script.map_bytes() < most && self.create_key(script) {}
        self.delete_keys(script, script.key_count(20));
        self.await_members_at_rest();
    }

    /// Stores and deletes long keys until their tombstones have this share of the live bytes, counting those that the leader's
    /// tables still have. The disks or the quota may refuse some of these keys.
    fn leave_tombstones(&mut self, script: &mut Script, percent: u64) {
        let tables = self.leading_replica().map_or(&[][..], |leader| leader.map().tables());
        let present: u64 =
            tables.iter().map(|table| table.record_bytes_of(KeySpace::Pairs.tombstones())).sum();
        let missing = (self.live_bytes() * percent / 100).saturating_sub(present);

        let mut doomed = Vec::new();
        for _ in (0..missing).step_by(CALLS_IN_FLIGHT * DOOMED_KEY_BYTES) {
            let numbers = script.keys_created..script.keys_created + CALLS_IN_FLIGHT as u64;
            script.keys_created = numbers.end;
            let keys: Vec<_> = numbers.map(|number| format!("{number:q<DOOMED_KEY_BYTES$}")).collect();
            let _may_be_refused = self.call_for_each(&keys, &RecordedCallKind::Put { value: ";".into() });
            doomed.extend(keys);
        }
        for keys in doomed.chunks(CALLS_IN_FLIGHT) {
            assert!(
                self.call_for_each(keys, &RecordedCallKind::Delete),
                "a delete was refused while a quorum was up"
            );
        }
    }

    /// Makes this call for each key, and returns whether all took effect.
    fn call_for_each(&mut self, keys: &[String], kind: &RecordedCallKind) -> bool {
        let calls: Vec<usize> =
            keys.iter().map(|key| self.issue_scripted_call(0, key, kind.clone())).collect();
        self.await_calls(&calls)
    }

    fn leave_free_space(&mut self, free: u64) {
        self.await_no_heavy_job();
        for node in &self.nodes {
            node.disk.set_quota(Some(node.disk.used() + free));
        }
    }

    pub(super) fn live_bytes(&self) -> u64 {
        let maps = (0..self.nodes.len()).filter_map(|member| Some(self.replica(member)?.map()));
        maps.map(|map| map.bytes_after_full_merge()).max().unwrap_or(0)
    }

    /// Waits until no member has begun a snapshot, a merge or a transfer for the time of a [`REST`].
    fn await_no_heavy_job(&mut self) {
        let begun = |world: &Self| -> u64 {
            world.nodes.iter().filter_map(|node| Some(node.process.as_ref()?.job_streaks.heavy_jobs)).sum()
        };
        let timeout = self.now + PROGRESS_TIMEOUT;
        loop {
            let before = begun(self);
            self.run_for(REST);
            if begun(self) == before {
                return;
            }
            assert!(self.now < timeout, "idle members go on with their jobs{}", self.describe_members());
        }
    }
}
