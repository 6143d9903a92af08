//! Worlds whose disks are only just large enough: equal disks, unequal memory, and a map near the default quota.
//!
//! A script overwrites the map again and again while members stay away, apply slowly, or share their disk with another program.
//! It checks progress. While the map is within the default quota and no other program takes a disk:
//!
//! - every member that is up catches up, also beside writes that its link outruns;
//! - its tables return to the documented bound;
//! - overwrites succeed.
//!
//! Whatever other programs take, writes commit while the members with room are a quorum.

mod crowding;
mod taken;

use std::collections::VecDeque;
use std::time::Duration;

use raftmap::cluster::QuotaSource;
use raftmap::replica::machine::Replica;
use raftmap::replica::tables::sizes::TableSizeLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::storage::table::Table;

pub use self::crowding::Crowding;
use crate::features::Feature;
use crate::history::{RecordedCallKind, RecordedOutcome};
use crate::node::SimNode;
use crate::rng::SimRng;
use crate::setup::{EnabledFaults, NetworkConditions, Setup};
use crate::tables::TableFaultRates;
use crate::world::World;

/// The time for a call, and for a member to catch up with an idle cluster.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// A member has caught up before the writes beside it amount to this many maps.
const MAPS_WRITTEN_DURING_CATCH_UP_MAX: u64 = 4;
/// The most bytes that a member at rest may still get back from its log's files.
const LOG_SHRINKAGE_MAX: u64 = 100_000;
/// The calls that the script has in flight.
const CALLS_IN_FLIGHT: usize = 8;
/// The bytes that the quota counts for a pair besides its value.
const PAIR_BYTES: u64 = 64 + 8;
/// And for its TTL.
const TTL_BYTES: u64 = 160 + 2 * 8;

/// The parameters of such a world.
#[derive(Clone, Debug)]
pub struct TightDisks {
    /// The size of each disk.
    pub disk_bytes: u64,
    /// Whether the disks show less free space than they have, as xfs does.
    pub hides_space: bool,
    /// The memory of each member.
    pub memories: Vec<u64>,
    /// The member whose jobs on tables take long, if there is one.
    pub slow_member: Option<usize>,
    /// The size of the map, in hundredths of the quota.
    pub fill_percent: u64,
    pub value_bytes: u64,
    pub packing: Packing,
    /// Whether each key gets a TTL after each put.
    pub has_ttls: bool,
    /// The bytes of a snapshot that a link carries in a second.
    pub link_bytes_per_second: u64,
    pub episodes: Vec<Episode>,
    /// `Some` if the script sweeps the free space of all disks instead.
    pub crowding: Option<Crowding>,
    /// Whether the first member that drops its tables then crashes. Only tests set this.
    pub crashes_without_tables: bool,
}

/// How well the values compress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    Well,
    Badly,
    /// It changes every few hundred writes, so an overwrite may take many times the room of what it replaces.
    Unevenly,
}

/// One part of the script. All members are up before it, and have caught up after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Episode {
    /// A part of the map is overwritten.
    Overwrites,
    /// A member is away for a part of the map, or for several maps, and returns to an idle cluster.
    Absence,
    /// The same, but the writes go on at a part of the link's speed.
    AbsenceBesideWrites,
    /// Another program leaves a follower no room for a merge, and a second follower is down.
    FullFollowerAndAbsence,
    /// Another program does that until the follower's tables have filled its disk, and then frees its space.
    FilledFollower,
    /// Other programs take any amount of any disks, in the middle of writes.
    TakenDisks,
}

impl Setup {
    pub(crate) fn with_tight_disks(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "tight disks");
        let mut setup = Self::draw_with_static_members(seed);
        let millis = Duration::from_millis;
        setup.nodes = rng.pick(&[3, 3, 3, 3, 5]);
        setup.coalesces_ticks = true;
        setup.varies_log_bound = false;
        setup.checks_disks_often = false;
        setup.faults = EnabledFaults { kill: true, power_cut: true, ..EnabledFaults::none() };
        setup.fault_duration = Duration::from_secs(100_000);
        setup.timing.heartbeat = millis(30);
        setup.timing.election_min = millis(150);
        setup.timing.election_max = millis(250);
        setup.clock_rates = vec![1_000; setup.nodes];
        setup.sync_durations = (0..setup.nodes).map(|_| rng.duration_between(millis(1), millis(4))).collect();
        setup.net = NetworkConditions::reliable(millis(1));
        setup.inbox = Default::default();
        setup.load.clients = 1;
        setup.load.window = 1_024;
        setup.load.is_open_loop = false;
        setup.load.deadline = PROGRESS_TIMEOUT;
        setup.load.abandon_per_mille = 0;
        setup.limits.value_bytes = 2_048;
        if Feature::CrowdedDisks.is_in(seed) {
            setup.limits.key_bytes = crowding::DOOMED_KEY_BYTES as u32;
        }
        setup.limits.sessions = 64;
        setup.limits.session_ttl_ms = 3_600_000;
        setup.max_raft_state = Some(rng.pick(&[16_000, 32_000]));
        setup.sizes = NodeSizeLimits::new(setup.max_raft_state, setup.limits.proposal_bytes() as u32 + 1);
        setup.sizes.log.segment_bytes = 16_384;
        setup.sizes.shrink_threshold_bytes = 2 * setup.sizes.log.segment_bytes;
        setup.sizes.tail_bytes = 4_000;
        setup.tables = Some(TableFaultRates::default());
        let mut plan = TightDisks::draw(&mut rng, setup.nodes);
        if Feature::TtlsInTables.is_in(seed) {
            plan.packing = rng.pick(&[Packing::Well, Packing::Badly, Packing::Unevenly, Packing::Unevenly]);
            plan.has_ttls = rng.below(2) == 0;
            plan.value_bytes /= if plan.has_ttls { rng.pick(&[1, 4]) } else { 1 };
        }
        plan.hides_space = Feature::HiddenSpace.is_in(seed);
        if Feature::TakenDisks.is_in(seed) {
            plan.let_programs_take_disks(&mut rng);
        }
        setup.tight_disks = Some(plan);
        match crowding::grid_point(seed) {
            Some(nth) => setup.with_crowded_disks(nth),
            None => setup,
        }
    }
}

impl TightDisks {
    fn draw(rng: &mut SimRng, nodes: usize) -> Self {
        let disk_bytes = rng.between(900_000, 1_400_000);
        // A share is a sixth of the memory. The largest one holds the map.
        let mut memories: Vec<u64> = (0..nodes).map(|_| disk_bytes / rng.pick(&[2, 4, 8])).collect();
        if rng.below(3) == 0 {
            memories[rng.index_below(nodes)] = disk_bytes * 8 / 5;
        }
        let kinds = [
            Episode::Overwrites,
            Episode::Absence,
            Episode::Absence,
            Episode::AbsenceBesideWrites,
            Episode::AbsenceBesideWrites,
            Episode::FullFollowerAndAbsence,
            Episode::FilledFollower,
        ];
        Self {
            disk_bytes,
            hides_space: false,
            memories,
            slow_member: (rng.below(2) == 0).then(|| rng.index_below(nodes)),
            fill_percent: rng.pick(&[70, 90, 100, 100]),
            value_bytes: rng.pick(&[600, 1_000, 2_000]),
            packing: Packing::Badly,
            has_ttls: false,
            link_bytes_per_second: rng.pick(&[100_000, 400_000]),
            episodes: (0..3).map(|_| rng.pick(&kinds)).collect(),
            crowding: None,
            crashes_without_tables: false,
        }
    }

    /// Gives a node its disk and its memory. The sizes have production's proportions, with the smallest ones scaled down too.
    pub(crate) fn equip(&self, node: &mut SimNode) {
        node.memory = Some(self.memories[node.index()]);
        let sizes = TableSizeLimits::for_memory(node.memory);
        node.sizes.tables = TableSizeLimits {
            log_bytes: 2 * sizes.tree_bytes,
            block_bytes: 1_024,
            follows_memory: false,
            ..sizes
        };
        node.table_rng = None;
        node.table_job_slowdown = if self.slow_member == Some(node.index()) { 20 } else { 1 };
        node.disk.set_size(self.disk_bytes);
        node.disk.set_quota(Some(self.disk_bytes));
        if self.hides_space {
            node.disk.hide_space_as_xfs();
        }
        node.was_full = true;
    }
}

/// What the script knows of the map.
struct Script {
    plan: TightDisks,
    rng: SimRng,
    /// The keys that it has stored. The next to be written is the first.
    keys: VecDeque<u64>,
    keys_created: u64,
}

impl Script {
    fn map_bytes(&self) -> u64 {
        self.keys.len() as u64 * self.bytes_per_key()
    }

    fn bytes_per_key(&self) -> u64 {
        self.plan.value_bytes + PAIR_BYTES + if self.plan.has_ttls { TTL_BYTES } else { 0 }
    }

    /// The value of the call with this number.
    fn value(&self, call: usize) -> String {
        let length = self.plan.value_bytes as usize - 1;
        let packs = match self.plan.packing {
            Packing::Well => true,
            Packing::Badly => false,
            Packing::Unevenly => (call / 300).is_multiple_of(2),
        };
        if packs {
            return format!("{call:x>length$};");
        }
        let mut noise = SimRng::new(call as u64, "value");
        let mut value: String = (8..length).map(|_| char::from(b'@' + noise.below(63) as u8)).collect();
        value.push_str(&format!("{call:8};"));
        value
    }

    /// The keys for this many hundredths of the map.
    fn key_count(&self, percent: u64) -> usize {
        self.keys.len() * percent as usize / 100
    }
}

impl World {
    /// Runs the script, and ends the fault phase.
    pub(crate) fn run_on_tight_disks(&mut self, plan: TightDisks) {
        let rng = SimRng::new(self.setup.seed, "script");
        let mut script = Script { plan, rng, keys: Default::default(), keys_created: 0 };
        self.clients[0].stopped = true;
        self.fill_map(&mut script);
        if let Some(crowding) = script.plan.crowding {
            self.sweep_free_space(&mut script, crowding);
        }
        for episode in script.plan.episodes.clone() {
            self.trace.record_event(self.now, 0, "episode", episode as u64, 0);
            match episode {
                Episode::Overwrites => self.overwrite_part(&mut script),
                Episode::Absence => self.keep_member_away(&mut script),
                Episode::AbsenceBesideWrites => self.catch_up_beside_writes(&mut script),
                Episode::FullFollowerAndAbsence => self.delete_beside_full_follower(&mut script),
                Episode::FilledFollower => self.fill_follower(&mut script),
                Episode::TakenDisks => self.write_while_disks_are_taken(&mut script),
            }
            self.await_members_at_rest();
            self.overwrite_part(&mut script);
            self.await_members_at_rest();
        }
        let count = script.keys.len();
        self.delete_keys(&mut script, count);
        self.await_members_at_rest();
        self.end_faults();
    }

    fn fill_map(&mut self, script: &mut Script) {
        self.await_state("the quota follows the disks", |world| {
            let set_by = world.leading_replica().and_then(|leader| leader.quota().set_by);
            matches!(set_by, Some(QuotaSource::Disk { .. })).then_some(()).ok_or(format!("{set_by:?}"))
        });
        let quota =
            |world: &Self| world.leading_replica().and_then(|it| it.quota().limit).unwrap_or(u64::MAX);
        while script.map_bytes() < quota(self) / 100 * script.plan.fill_percent && self.create_key(script) {}
        self.await_members_at_rest();
    }

    /// Returns whether the quota had room for the key.
    fn create_key(&mut self, script: &mut Script) -> bool {
        let key = script.keys_created;
        script.keys_created += 1;
        let is_stored = self.put_keys(script, &[key]);
        script.keys.extend(is_stored.then_some(key));
        is_stored
    }

    /// Deletes keys, and stores one less under new names, so that the map stays within its quota. All of it must succeed.
    fn replace_keys(&mut self, script: &mut Script, count: usize) {
        self.delete_keys(script, count);
        for _ in 1..count {
            assert!(
                self.create_key(script),
                "a new key was refused while a quorum had room{}",
                self.describe_members()
            );
        }
    }

    fn overwrite_part(&mut self, script: &mut Script) {
        let percent = script.rng.pick(&[20, 40, 100]);
        let count = script.key_count(percent);
        self.overwrite(script, count);
    }

    fn overwrite(&mut self, script: &mut Script, count: usize) {
        let is_done = self.try_overwrite(script, count);
        assert!(is_done, "an overwrite was refused within the default quota{}", self.describe_members());
    }

    /// Returns whether all of them succeeded.
    fn try_overwrite(&mut self, script: &mut Script, count: usize) -> bool {
        (0..count).step_by(CALLS_IN_FLIGHT).all(|done| {
            let count = CALLS_IN_FLIGHT.min(count - done);
            let keys: Vec<u64> = script.keys.iter().copied().take(count).collect();
            script.keys.rotate_left(count);
            self.put_keys(script, &keys)
        })
    }

    fn put_keys(&mut self, script: &Script, keys: &[u64]) -> bool {
        let mut calls = Vec::new();
        for key in keys {
            let value = script.value(self.history.len());
            calls.push(self.issue_scripted_call(0, &format!("k{key:07}"), RecordedCallKind::Put { value }));
        }
        let are_stored = self.await_calls(&calls);
        if script.plan.has_ttls {
            self.touch_keys(keys);
        }
        are_stored
    }

    /// Gives the keys a TTL that outlasts the world. Nothing waits for the outcome, which may be a refusal at the quota.
    fn touch_keys(&mut self, keys: &[u64]) {
        let ttl = Duration::from_secs(1_000_000);
        let touches =
            keys.iter().fold(raftmap::Transaction::new(), |all, key| all.touch(format!("k{key:07}"), ttl));
        self.clients[0].machine.start_transaction(self.now, self.now + PROGRESS_TIMEOUT, touches);
        self.run_client_outputs(0);
    }

    fn delete_keys(&mut self, script: &mut Script, count: usize) {
        let keys: Vec<u64> = script.keys.drain(..count).collect();
        for some in keys.chunks(CALLS_IN_FLIGHT) {
            let delete = |key| self.issue_scripted_call(0, &format!("k{key:07}"), RecordedCallKind::Delete);
            let calls: Vec<usize> = some.iter().map(delete).collect();
            assert!(
                self.await_calls(&calls),
                "a delete was refused while a quorum was up{}",
                self.describe_members()
            );
        }
    }

    /// Returns whether all of these calls of the history took effect.
    fn await_calls(&mut self, calls: &[usize]) -> bool {
        let timeout = self.now + PROGRESS_TIMEOUT + Duration::from_secs(1);
        while calls.iter().any(|call| self.history[*call].returned.is_none()) {
            assert!(
                self.step_until(timeout),
                "a write does not commit while a quorum is up{}",
                self.describe_members()
            );
        }
        calls.iter().all(|call| self.history[*call].outcome != RecordedOutcome::NotDone)
    }

    fn keep_member_away(&mut self, script: &mut Script) {
        let member = self.stop_member_for_writes(script);
        self.start_node(member);
    }

    /// Stops a member, changes the map, and returns that member. A member with much memory is chosen more often.
    fn stop_member_for_writes(&mut self, script: &mut Script) -> usize {
        let any = script.rng.index_below(self.nodes.len());
        let large = script.plan.memories.iter().position(|memory| *memory > script.plan.disk_bytes);
        let member = large.filter(|_| script.rng.below(3) > 0).unwrap_or(any);
        let crash = self.draw_crash();
        self.crash(member, crash);
        if script.rng.below(3) == 0 {
            let count = script.key_count(40);
            self.delete_keys(script, count);
            let _some_are_refused = (0..count).all(|_| self.create_key(script));
        }
        let percent = script.rng.pick(&[30, 60, 100, 100, 220]);
        let count = script.key_count(percent);
        self.overwrite(script, count);
        self.trace.sometimes("a member on a tight disk was away for many overwrites");
        member
    }

    fn catch_up_beside_writes(&mut self, script: &mut Script) {
        let member = self.stop_member_for_writes(script);
        self.start_node(member);
        // Its disk must outrun the writes too.
        let slowdown = if script.plan.slow_member == Some(member) { 5 } else { 1 };
        let bytes_per_second = script.plan.link_bytes_per_second / script.rng.pick(&[3, 6]) / slowdown;
        let interval = Duration::from_secs(script.bytes_per_key()) / bytes_per_second as u32;
        let mut commits = VecDeque::new();
        for _ in 0..script.key_count(100 * MAPS_WRITTEN_DURING_CATCH_UP_MAX) {
            let next = self.now + interval;
            // A leader that keeps tables for a transfer may lack the room for more.
            let _may_be_refused = self.try_overwrite(script, 1);
            while self.now < next && self.step_until(next) {}
            commits.push_back(self.highest_applied_index());
            if commits.len() > CALLS_IN_FLIGHT && commits.pop_front() <= Some(self.applied_index(member)) {
                return self.trace.sometimes("a member caught up beside writes");
            }
        }
        let id = self.nodes[member].id();
        panic!(
            "node {id} does not catch up, although its link outruns the writes{}",
            self.describe_members()
        );
    }

    fn delete_beside_full_follower(&mut self, script: &mut Script) {
        let followers = self.followers(script);
        let (full, absent) = (followers[0], &followers[1..=self.nodes.len() / 2]);
        let free = self.take_disk_space(script, full);
        let used = self.nodes[full].disk.used();
        for member in absent {
            let crash = self.draw_crash();
            self.crash(*member, crash);
        }
        self.run_for(Duration::from_secs(8));

        // A follower that the leader has refused values for must keep its space for the deletes. One that had room at
        // first may be filled by the values that are on their way when it runs out, and then nothing commits.
        let mut count = script.key_count(30);
        let mut in_doubt = Vec::new();
        if self.try_overwrite_without_room(script, &mut in_doubt) {
            // The follower may have freed space of its own meanwhile.
            let freed = used.saturating_sub(self.nodes[full].disk.used());
            assert!(
                free + freed + LOG_SHRINKAGE_MAX >= self.live_bytes(),
                "values were written although no quorum had room{}",
                self.describe_members()
            );
            let mut batches = 0..script.key_count(150) / CALLS_IN_FLIGHT;
            let _may_be_refused = batches.all(|_| self.try_overwrite_without_room(script, &mut in_doubt));
            count = 0;
        } else if in_doubt.is_empty() {
            self.delete_keys(script, count);
            self.trace.sometimes("deletes committed beside a follower without room");
        }

        self.nodes[full].disk.set_quota(Some(script.plan.disk_bytes));
        for member in absent {
            self.start_node(*member);
        }
        let _may_be_refused = self.await_calls(&in_doubt);
        self.await_members_at_rest();
        let _some_are_refused = (0..count).all(|_| self.create_key(script));
    }

    fn fill_follower(&mut self, script: &mut Script) {
        let full = self.followers(script)[0];
        self.take_disk_space(script, full);
        let count = script.key_count(150);
        self.overwrite(script, count);
        self.replace_keys(script, CALLS_IN_FLIGHT);
        self.trace.sometimes("another program freed its space on a full follower");
        // At first only so much that the map and its merge fit, and not beside the old tables.
        let log_bytes = self.replica(full).map_or(0, |replica| replica.view().disk.files.log_bytes);
        // A leader that has the map in memory sends a file, which takes its space once more.
        let is_mixed = script.plan.memories.iter().any(|memory| *memory > script.plan.disk_bytes);
        let just_enough = script.map_bytes() * if is_mixed { 7 } else { 5 } / 2 + log_bytes;
        self.nodes[full].disk.set_quota(Some(just_enough.min(script.plan.disk_bytes)));
        self.await_members_at_rest();
        self.nodes[full].disk.set_quota(Some(script.plan.disk_bytes));
    }

    /// Another program leaves a member less free space than the map takes. Returns that free space.
    fn take_disk_space(&mut self, script: &mut Script, member: usize) -> u64 {
        let node = &self.nodes[member];
        let free = script.map_bytes() / 100 * script.rng.pick(&[60, 85]);
        node.disk.set_quota(Some(script.plan.disk_bytes.min(node.disk.used() + free)));
        free
    }

    /// The followers in a random order, but those with tables first.
    fn followers(&self, script: &mut Script) -> Vec<usize> {
        let mut followers = script.rng.permutation(self.nodes.len());
        followers.retain(|member| Some(*member) != self.leader());
        followers.sort_by_key(|member| self.replica(*member).is_none_or(|it| !it.map().has_tables()));
        followers
    }

    /// Waits until every member has applied all writes, and has its tables within their bound.
    fn await_members_at_rest(&mut self) {
        self.await_state("every member catches up, and merges its tables", |world| {
            let highest = world.highest_applied_index();
            world.leader().ok_or("there is no leader")?;
            for (member, node) in world.nodes.iter().enumerate() {
                let applied = world.applied_index(member);
                if applied < highest {
                    let bytes = node.table_bytes();
                    return Err(format!(
                        "node {} is at {applied} of {highest}, with {bytes} bytes of tables",
                        node.id()
                    ));
                }
                node.check_tables_merged()?;
            }
            Ok(())
        });
    }

    fn await_state(&mut self, what: &str, check: impl Fn(&Self) -> Result<(), String>) {
        let timeout = self.now + PROGRESS_TIMEOUT;
        while let Err(why) = check(self) {
            assert!(self.now < timeout, "no progress: {what}, but {why}{}", self.describe_members());
            self.run_for(Duration::from_millis(100));
            self.maybe_crash_member_without_tables();
        }
    }

    fn maybe_crash_member_without_tables(&mut self) {
        let Some(plan) = self.setup.tight_disks.as_mut().filter(|plan| plan.crashes_without_tables) else {
            return;
        };
        let has_dropped_tables = |node: &SimNode| {
            let tables = node.process.as_ref().map_or(&[][..], |process| process.replica.map().tables());
            tables.iter().any(Table::lacks_file) && node.table_bytes() == 0
        };
        if let Some(member) = self.nodes.iter().position(has_dropped_tables) {
            plan.crashes_without_tables = false;
            let crash = self.draw_crash();
            self.crash(member, crash);
            self.start_node(member);
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step_until(end) {}
    }

    /// A line for each member, for the message of a failure.
    fn describe_members(&self) -> String {
        let describe = |member: usize| {
            let node = &self.nodes[member];
            let Some(replica) = self.replica(member) else {
                return format!("\n  node {} is down", node.id());
            };
            let (map, tables, view) = (replica.map(), replica.tables(), replica.view());
            format!(
                "\n  node {} {:?} at {} of {}: map {} of {:?}, {} tables of {} ({} to reclaim, {} merges), disk {}, log {}, {:?}, \
                 {view:?}; repair {}, {:?}",
                node.id(),
                replica.soft_state().role,
                map.applied_index(),
                replica.raft().last_index(),
                map.footprint(),
                replica.quota().limit,
                map.tables().len(),
                node.table_bytes(),
                tables.reclaimable_bytes(map, view),
                tables.status(map, view).merges_running,
                node.disk.used(),
                view.disk.files.log_bytes,
                (view.disk.reserve(tables.needs(map)), replica.disk().state()),
                tables.awaits_repair(),
                tables.refused_snapshot(map),
            )
        };
        (0..self.nodes.len()).map(describe).collect()
    }

    fn replica(&self, member: usize) -> Option<&Replica> {
        self.nodes[member].process.as_ref().map(|process| &process.replica)
    }

    fn leading_replica(&self) -> Option<&Replica> {
        self.replica(self.leader()?)
    }

    fn applied_index(&self, member: usize) -> u64 {
        self.replica(member).map_or(0, |replica| replica.map().applied_index().0)
    }

    fn highest_applied_index(&self) -> u64 {
        (0..self.nodes.len()).map(|member| self.applied_index(member)).max().unwrap_or(0)
    }
}
