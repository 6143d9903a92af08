//! A cluster under random faults: lost, duplicated and late messages, partitions, crashes in the middle of a batch, slow syncs,
//! tiny windows and logs, snapshots, proposals and reads. Safety is checked at every step. After the faults, all members must
//! converge.
//!
//! `RAFTMAP_SEED=17 cargo test --lib raft::tests::random` runs one world again.

use raftmap_storage::random::Lcg;
use raftmap_storage::types::{Index, NodeId, frame_len};

use super::harness::cluster::{Cluster, Voters, config};
use super::members;
use crate::raft::{RoleKind, entry};

const WORLDS: u64 = 100;
const STEPS: usize = 1_200;
/// Payload bytes of the largest command.
const LARGEST: u64 = 130;
/// The highest bound of a log; in half of the worlds every other member's is lower.
const LOG_BYTES: u64 = 1_000;

/// Prints the seed if the test panics.
struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!("world {seed} broke: RAFTMAP_SEED={seed} cargo test --lib raft::tests::random");
        }
    }
}

#[test]
fn random_faults_break_no_raft_invariant_and_the_cluster_converges() {
    for_each_seed(sample!(20, WORLDS), |seed| drop(run_with_faults(seed, false, Voters::WithDiskIds)));
}

/// Disks are lost and replaced, nodes join, voters are removed, and leadership is transferred. Known bugs need all worlds.
#[test]
fn membership_changes_under_random_faults_break_no_invariant() {
    for_each_seed(WORLDS, |seed| drop(run_with_faults(seed, true, Voters::WithDiskIds)));
}

/// A third of the logs begin with static voters. Half of the proposals span several indexes.
#[test]
fn multi_index_entries_stay_atomic_under_random_faults() {
    let mut spans = 0;
    for_each_seed(sample!(16, WORLDS), |seed| {
        let stored = if seed / 2 % 3 == 0 { Voters::Static } else { Voters::WithDiskIds };
        let committed_entries = run_with_faults(seed, seed % 2 == 1, stored).committed_entries;
        spans +=
            committed_entries.iter().filter(|entry| entry::log_indexes_spanned(&entry.payload) > 1).count();
    });
    assert!(spans > 0, "no span was committed");
}

fn for_each_seed(worlds: u64, world: impl FnMut(u64)) {
    if let Ok(seed) = std::env::var("RAFTMAP_SEED") {
        return [seed.parse().unwrap()].into_iter().for_each(world);
    }
    let worlds = std::env::var("RAFTMAP_SEEDS").map_or(worlds, |worlds| worlds.parse().unwrap());
    assert!(worlds > 0, "at least one seed must run");
    (0..worlds).for_each(world);
}

fn run_with_faults(seed: u64, changes: bool, stored: Voters) -> Cluster {
    let _named = SeedOnPanic(seed);
    let mut rng = Lcg(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ 0x5DEE_CE66);
    let mut cluster = build(&mut rng, seed, stored);
    cluster.quiet = true;
    let lost = rng.below(150);
    let fault_rate = 1 + rng.below(4);
    for step in 0..STEPS {
        inject_faults(&mut cluster, &mut rng, fault_rate);
        random_step(&mut cluster, &mut rng, step, lost);
        if changes {
            members::random_membership_event(&mut cluster, &mut rng);
        }
        if step % 50 == 0 {
            cluster.check_logs_and_maps();
            check_bound(&cluster);
        }
    }
    heal_and_converge(&mut cluster, changes);
    cluster.check_logs_and_maps();
    cluster
}

fn build(rng: &mut Lcg, seed: u64, stored: Voters) -> Cluster {
    let size = [1, 2, 3, 3, 3, 3, 5, 5][rng.below(8)];
    let bounded = rng.per_mille(600);
    let lowest = [LOG_BYTES, 400][rng.below(2)];
    let (entries, window) = (1 + rng.below(8), 1 + rng.below(4));
    let tail_bytes = [0, 60, 500, 100_000][rng.below(4)];
    let slow = rng.per_mille(500);
    let mut cluster = Cluster::stored(stored, size, |id| {
        let mut config = config(id);
        config.seed = seed;
        config.append_entries_max = entries;
        config.inflight_appends_max = window;
        config.append_bytes_max = 200;
        config.inflight_bytes_max = 400;
        config.tail_bytes = tail_bytes;
        config.log_bytes_max = bounded.then_some(if id.0 % 2 == 0 { lowest } else { LOG_BYTES });
        config
    });
    cluster.members.values_mut().for_each(|member| member.disk.slow = slow);
    cluster.map_bytes = [0, 20, 200][rng.below(3)];
    cluster
}

fn any_member(cluster: &Cluster, rng: &mut Lcg) -> NodeId {
    NodeId(rng.below(cluster.members.len()) as u64 + 1)
}

/// Injects random faults, at a rate that depends on the seed.
fn inject_faults(cluster: &mut Cluster, rng: &mut Lcg, fault_rate: usize) {
    let id = any_member(cluster, rng);
    if rng.per_mille(4 * fault_rate) {
        let frames_kept = rng.below(6);
        cluster.crash(id, frames_kept);
    }
    if rng.per_mille(60) && cluster.members[&id].raft.is_none() {
        cluster.start(id);
        cluster.connect(id);
    }
    if rng.per_mille(5 * fault_rate) {
        let other = any_member(cluster, rng);
        cluster.cut.insert((id, other));
        if rng.per_mille(700) {
            cluster.cut.insert((other, id));
        }
    }
    if rng.per_mille(15) {
        cluster.cut.clear();
    }
    if rng.per_mille(20) {
        cluster.member(id).held = true;
    }
    if rng.per_mille(150) {
        cluster.member(id).held = false;
        cluster.process_ready(id);
    }
}

/// The log stays below its bound plus one largest entry. No-ops and configurations are exempt.
fn check_bound(cluster: &Cluster) {
    for raft in cluster.members.values().filter_map(|member| member.raft.as_ref()) {
        if raft.core.config.log_bytes_max.is_none() {
            continue;
        }
        let (status, log) = (raft.status(), &raft.core.log);
        let live = (status.snapshot.0 + 1..=status.last.index.0).map(Index);
        let is_configuration = |index: &Index| raft.core.configurations.iter().any(|(at, _)| at == index);
        let payload = |index: Index| log.payload_bytes(index, index);
        let no_op_bytes =
            [entry::no_op_payload(), entry::named_no_op_payload(0)].map(|no_op| no_op.len() as u64);
        let exempt = live.filter(|index| no_op_bytes.contains(&payload(*index)) || is_configuration(index));
        let bytes = status.raft_state_bytes - exempt.map(|index| frame_len(payload(index))).sum::<u64>();
        assert!(
            bytes < LOG_BYTES + frame_len(LARGEST),
            "{bytes} bytes at a bound of {LOG_BYTES}: {status:?}"
        );
    }
}

/// One random step of normal operation.
fn random_step(cluster: &mut Cluster, rng: &mut Lcg, step: usize, lost: usize) {
    let id = any_member(cluster, rng);
    if rng.per_mille(400) {
        cluster.tick(id);
    }
    let target = if rng.per_mille(800) { cluster.leader().unwrap_or(id) } else { id };
    if rng.per_mille(250) {
        propose(cluster, target, step, rng.below(120));
    }
    if rng.per_mille(80) {
        cluster.read(target);
        cluster.process_ready(target);
    }
    if rng.per_mille(100) {
        cluster.sync(id);
        cluster.process_ready(id);
    }
    if rng.per_mille(30) {
        cluster.snapshot(id);
    }
    if rng.per_mille(200) {
        cluster.complete_reads(id);
    }
    seal(cluster, id);
    transfer_snapshots(cluster, rng);
    for _ in 0..rng.below(4) {
        deliver_one(cluster, rng, lost);
    }
}

fn propose(cluster: &mut Cluster, id: NodeId, step: usize, size: usize) {
    let mut body = format!("{step} ").into_bytes();
    body.resize(body.len() + size, b'.');
    if let Some(raft) = cluster.raft(id) {
        let span = entry::multi_write_span_payload(2 + size % 3, &body);
        if step.is_multiple_of(2) && span.len() as u64 <= raft.free_span_bytes() {
            raft.propose(span).expect("there is room for it");
        } else {
            let _busy_or_follower = raft.propose(entry::command_payload(&body));
        }
    }
    cluster.process_ready(id);
}

/// Seals all durable entries at once, so that as many as possible are evicted.
fn seal(cluster: &mut Cluster, id: NodeId) {
    let last = cluster.members[&id].disk.last().index;
    if let Some(raft) = cluster.raft(id) {
        raft.mark_evictable_through(last);
        raft.check_invariants();
    }
}

/// Plays the drivers' part: sends the requested snapshots after a random delay.
fn transfer_snapshots(cluster: &mut Cluster, rng: &mut Lcg) {
    let Some(from) = cluster.leader() else { return };
    let Some(raft) = cluster.raft(from) else { return };
    let status = raft.status();
    for peer in status.peers {
        if peer.state != crate::raft::PeerReplicationState::Snapshot || !rng.per_mille(100) {
            continue;
        }
        if !members::has_snapshot_for_joiners(cluster, from) {
            cluster.snapshot(from);
        }
        let snapshot =
            cluster.members[&from].disk.snapshot.filter(|_| members::has_snapshot_for_joiners(cluster, from));
        let arrives = !cluster.is_cut(from, peer.id) && rng.per_mille(800);
        let result = if arrives { snapshot.ok_or(()) } else { Err(()) };
        let incarnation = cluster.incarnation(peer.id);
        if let Some(raft) = cluster.raft(from) {
            raft.on_snapshot_transfer_result(incarnation, result);
        }
        cluster.process_ready(from);
        if let (Ok(snapshot), true) = (result, rng.per_mille(900)) {
            cluster.install(from, peer.id, status.term, snapshot);
        }
    }
}

/// Any message may come next, twice, or never.
fn deliver_one(cluster: &mut Cluster, rng: &mut Lcg, lost: usize) {
    if cluster.network.is_empty() {
        return;
    }
    let near = cluster.network.len().min(1 + rng.below(6));
    let Some(envelope) = cluster.network.remove(rng.below(near)) else { return };
    if cluster.is_cut(envelope.from.id, envelope.to) || rng.per_mille(lost) {
        return;
    }
    if rng.per_mille(50) {
        cluster.network.push_back(envelope.clone());
    }
    cluster.deliver(envelope);
}

/// Ends all faults, and waits until a leader commits a command and all members converge.
fn heal_and_converge(cluster: &mut Cluster, changes: bool) {
    cluster.cut.clear();
    for id in cluster.ids() {
        cluster.member(id).held = false;
        if cluster.members[&id].raft.is_none() {
            cluster.start(id);
            cluster.connect(id);
        }
        cluster.process_ready(id);
    }
    let mut rng = Lcg(1);
    let mut proposed = false;
    // A static configuration waits for a voter that has lost its disk, until that voter may be replaced.
    for _ in 0..400 + config(NodeId(1)).member_replacement_wait_ticks() {
        for id in cluster.ids() {
            cluster.tick(id);
            cluster.snapshot(id);
            cluster.complete_reads(id);
            seal(cluster, id);
        }
        transfer_snapshots(cluster, &mut rng);
        while let Some(envelope) = cluster.network.pop_front() {
            cluster.deliver(envelope);
        }
        if let Some(leader) = cluster.leader().filter(|_| changes) {
            cluster.ids().into_iter().for_each(|id| members::request_join(cluster, leader, id));
        }
        // A change waits until the earlier proposals are committed.
        if let Some(leader) = cluster.leader().filter(|leader| !changes || is_idle(cluster, *leader)) {
            proposed |=
                cluster.raft(leader).is_some_and(|raft| raft.propose(entry::command_payload(b"end")).is_ok());
            cluster.process_ready(leader);
        }
        if proposed && has_settled(cluster) && (!changes || members::are_all_voters(cluster)) {
            return;
        }
    }
    let states: Vec<_> =
        cluster.members.values().flat_map(|member| &member.raft).map(|raft| raft.status()).collect();
    let configurations =
        cluster.members.values().flat_map(|member| &member.raft).map(|raft| raft.configuration());
    let configurations: Vec<_> = configurations
        .map(|configuration| super::harness::trace::describe_configuration(configuration))
        .collect();
    panic!("the cluster did not converge: {configurations:?} {states:#?}");
}

fn is_idle(cluster: &Cluster, leader: NodeId) -> bool {
    let Some(status) = cluster.members[&leader].raft.as_ref().map(|raft| raft.status()) else { return false };
    status.committed == status.last.index && status.peers.iter().all(|peer| peer.matched == status.last.index)
}

fn has_settled(cluster: &Cluster) -> bool {
    let statuses: Vec<_> =
        cluster.members.values().flat_map(|member| &member.raft).map(|raft| raft.status()).collect();
    let leads = statuses.iter().filter(|status| status.role == RoleKind::Leader).count() == 1;
    let commits: Vec<_> = statuses.iter().map(|status| status.committed).collect();
    // Each round proposes once more, so a follower may lag by one entry.
    let spread = commits.iter().max().map_or(0, |max| max.0) - commits.iter().min().map_or(0, |min| min.0);
    let reads = cluster.members.values().all(|member| member.reads.is_empty());
    leads && spread <= 1 && reads
}
