//! Members whose tables are damaged.

use super::*;
use crate::replica::tables::intake::RefusedSnapshot;

impl TableCluster {
    /// Damages a value, and has a stale read find that.
    #[track_caller]
    pub(super) fn damage_table(&mut self, at: usize) {
        self.flip_value_bit(at, UNCACHED_KEY);
        let read = self.cluster.send_request(at, RequestBody::Stale(Query::Get { key: UNCACHED_KEY.into() }));
        let job = self.take_job(at, is_read_job).expect("the value is not in the cache");
        self.run_job(at, job);
        assert!(matches!(self.cluster.take_response(at, read), Some(Err(Refusal::NotServing { .. }))));
        assert!(self.replica(at).tables().awaits_repair());
    }

    #[track_caller]
    fn check_repaired(&mut self) {
        self.run_ticks_with_reports(20);
        let digests = [0, 1, 2]
            .map(|at| (self.replica(at).tables().damage(), self.replica(at).map().digest().unwrap()));
        assert_eq!(digests, [(None, digests[0].1); 3]);
        for at in 0..3 {
            let names: Vec<_> = self.replica(at).map().tables().iter().map(|table| table.name()).collect();
            assert_eq!(self.disks[at].1.list().unwrap(), names, "the damaged table is unlinked");
        }
    }
}

#[test]
fn an_idle_follower_with_a_damaged_table_serves_no_read_until_it_is_repaired() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.damage_table(follower);
    let warm = || RequestBody::Stale(Query::Get { key: "z0017".into() });
    assert!(matches!(
        cluster.cluster.call(follower, warm()),
        Err(Refusal::NotServing { leader: Some(_), .. })
    ));
    cluster.run_ticks_with_reports(20);
    let transfer = cluster.take_transfer();
    cluster.run_ticks_with_reports(500);
    assert!(cluster.take_job(cluster.leader, is_transfer_job).is_none(), "one transfer runs at a time");
    cluster.run_job(cluster.leader, transfer);
    cluster.check_repaired();
    assert_eq!(cluster.replica(cluster.leader).raft().status().dropped, 0);
    cluster.run_ticks_with_reports(500);
    assert!(cluster.take_job(cluster.leader, is_transfer_job).is_none());
}

#[test]
fn two_damaged_members_go_on_acknowledging_and_keep_the_entries_after_their_snapshot() {
    let mut cluster = TableCluster::of_three();
    let followers = cluster.followers();
    followers.into_iter().for_each(|follower| cluster.damage_table(follower));
    cluster.run_ticks_with_reports(20);
    let transfers = [cluster.take_transfer(), cluster.take_transfer()];
    cluster.write(put("zz", "acknowledged during the transfer"));
    cluster.run_ticks_with_reports(10);
    // Only the two followers have the entry now.
    cluster.cluster.partitioned = vec![cluster.leader];
    let held = |cluster: &TableCluster| {
        followers
            .map(|at| (cluster.replica(at).raft().last_index(), cluster.replica(at).raft().commit_index()))
    };
    let before = held(&cluster);
    transfers.into_iter().for_each(|transfer| cluster.run_job(cluster.leader, transfer));
    assert_eq!(held(&cluster), before);
    cluster.run_ticks_with_reports(300);
    cluster.leader = cluster.cluster.leader();
    assert_eq!(cluster.read("zz"), "acknowledged during the transfer");
}

#[test]
fn a_snapshot_below_the_applied_index_does_not_repair_a_damaged_member() {
    let adjust =
        |config| ReplicaConfig { tables: small_table_sizes(), scrub_period: Some(Duration::MAX), ..config };
    let mut cluster = TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust));
    let [follower, _] = cluster.followers();
    cluster.damage_table(follower);
    cluster.run_ticks_with_reports(20);
    let transfer = cluster.take_transfer();
    // The block can be read for a while.
    cluster.flip_value_bit(follower, UNCACHED_KEY);
    cluster.write(put("zz", "seen"));
    cluster.run_ticks_with_reports(150);
    let applied = cluster.replica(follower).map().applied();
    assert_eq!(applied, cluster.replica(cluster.leader).map().applied());
    cluster.damage_table(follower);
    cluster.run_job(cluster.leader, transfer);
    assert_eq!(
        (cluster.replica(follower).map().applied(), cluster.replica(follower).tables().awaits_repair()),
        (applied, true)
    );
    cluster.run_ticks_with_reports(20);
    let transfer = cluster.take_transfer();
    cluster.run_job(cluster.leader, transfer);
    cluster.check_repaired();
}

#[test]
fn a_member_that_cannot_be_repaired_stops_when_a_read_needs_a_damaged_block() {
    let adjust = |config| ReplicaConfig { tables: small_table_sizes(), repair_enabled: false, ..config };
    let mut cluster = TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust));
    let [follower, _] = cluster.followers();
    cluster.flip_value_bit(follower, UNCACHED_KEY);
    cluster.cluster.send_request(follower, RequestBody::Stale(Query::Get { key: UNCACHED_KEY.into() }));
    let Some(BackgroundJob::Tables(job)) = cluster.take_job(follower, is_read_job) else {
        panic!("the value is in the cache")
    };
    let ((replica, effects), now) = (&mut cluster.cluster.nodes[follower], cluster.cluster.now);
    replica.step(now, job.run(&cluster.disks[follower].1, &NoReadAhead).unwrap(), effects);
    let Err(StopReason::Storage(why)) = replica.advance(now, effects) else {
        panic!("the node still serves")
    };
    assert!(why.ends_with("keep the directory, and replace this member"), "{why}");
}

#[test]
fn a_damaged_member_applies_nothing_so_that_a_slow_transfer_can_end() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.damage_table(follower);
    cluster.run_ticks_with_reports(20);
    let transfer = cluster.take_transfer();
    cluster.write(put("zz", "needs no block"));
    cluster.run_ticks_with_reports(20);
    cluster.run_job(cluster.leader, transfer);
    cluster.check_repaired();
}

#[test]
fn a_leader_whose_write_finds_a_damaged_table_transfers_leadership_and_is_repaired() {
    let mut cluster = TableCluster::of_three();
    let (old, [damaged, healthy]) = (cluster.leader, cluster.followers());
    cluster.damage_table(damaged);
    cluster.flip_value_bit(old, "k07");
    let write = cluster.send_write(Command::Append { key: "k07".into(), value: "!".into() });
    cluster.run_ticks_with_reports(30);
    assert_eq!(cluster.take_response(write), Some(Err(Refusal::Lost)));
    cluster.leader = cluster.cluster.leader();
    assert_eq!(cluster.leader, healthy);
    while let Some(transfer) = cluster.take_job(healthy, is_transfer_job) {
        cluster.run_job(healthy, transfer);
    }
    cluster.check_repaired();
    assert_eq!(cluster.read("k07"), format!("{OLD_VALUE}!"));
}

#[test]
fn a_damaged_member_with_the_only_copy_of_a_write_is_elected_and_replicates_the_write() {
    let mut cluster = TableCluster::of_three();
    let (old, [damaged, healthy]) = (cluster.leader, cluster.followers());
    cluster.cluster.partitioned = vec![healthy];
    cluster.write(put("zz", "on two disks"));
    cluster.cluster.partitioned = vec![old];
    cluster.damage_table(damaged);
    cluster.run_ticks_with_reports(600);
    cluster.leader = cluster.cluster.leader();
    let read = cluster.send_get("zz");
    cluster.run_ticks_with_reports(1);
    assert_eq!(
        (cluster.leader, cluster.take_response(read).map(value_of).as_deref()),
        (healthy, Some("on two disks"))
    );
}

#[test]
fn if_all_members_have_damaged_tables_they_refuse_clients_and_report_the_cause() {
    let mut cluster = TableCluster::of_three();
    [cluster.followers()[0], cluster.followers()[1], cluster.leader]
        .into_iter()
        .for_each(|at| cluster.damage_table(at));
    cluster.run_ticks_with_reports(300);
    for at in 0..3 {
        assert!(cluster.take_job(at, is_transfer_job).is_none());
        assert!(matches!(cluster.cluster.call(at, RequestBody::Open), Err(Refusal::NotServing { .. })));
        let Ok(ResponseBody::NodeInfo(info)) = cluster.cluster.call(at, RequestBody::NodeInfo) else {
            panic!("it answers")
        };
        let why = info.waits_for.unwrap();
        assert!(why.starts_with("/d/table-") && why.ends_with("restore a backup"), "{why}");
    }
}

#[test]
fn a_damaged_voter_counts_as_failed_and_is_not_made_the_leader() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    let tolerates =
        |cluster: &mut TableCluster| match cluster.cluster.call(cluster.leader, RequestBody::Members) {
            Ok(ResponseBody::Members(members)) => members.tolerates,
            other => panic!("{other:?}"),
        };
    cluster.damage_table(follower);
    cluster.run_ticks_with_reports(20);
    assert_eq!(tolerates(&mut cluster), Some(0));
    let refused = cluster
        .cluster
        .call(cluster.leader, RequestBody::AdminRequest(AdminRequest::Lead(Some(member_at(follower).id))));
    assert!(format!("{refused:?}").contains("has a damaged table"), "{refused:?}");
    let transfer = cluster.take_transfer();
    cluster.run_job(cluster.leader, transfer);
    cluster.check_repaired();
    assert_eq!(tolerates(&mut cluster), Some(1));
}

#[test]
fn a_merge_that_finds_a_damaged_table_starts_a_repair() {
    let adjust = |config| ReplicaConfig {
        tables: TableSizeLimits { slack_bytes: 0, ..small_table_sizes() },
        ..config
    };
    let mut cluster = TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust));
    let [follower, _] = cluster.followers();
    cluster.flip_value_bit(follower, "k07");
    for _ in 0..4 {
        cluster.write(put("zz", &"x".repeat(2 * TREE_BYTES)));
        cluster.run_ticks_with_reports(5);
    }
    assert!(cluster.replica(follower).tables().awaits_repair());
    cluster.run_ticks_with_reports(20);
    let transfer = cluster.take_transfer();
    cluster.run_job(cluster.leader, transfer);
    cluster.check_repaired();
}

#[test]
fn a_damaged_member_reports_that_its_disk_has_no_space_for_the_repair() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.damage_table(follower);
    let refused = RefusedSnapshot {
        index: Index(1_000),
        is_whole: true,
        length: 3 << 20,
        needed: 3 << 20,
        free: 1 << 20,
    };
    let (disk, _) = &cluster.disks[follower];
    disk.set_quota(Some(disk.used() + refused.free));
    cluster.cluster.step(follower, ReplicaInput::SnapshotRefused(refused));
    cluster.run_ticks_with_reports(1);
    let Ok(ResponseBody::NodeInfo(info)) = cluster.cluster.call(follower, RequestBody::NodeInfo) else {
        panic!("it answers")
    };
    assert!(info.waits_for.unwrap().contains("has 1 MiB for the leader's snapshot, and needs 3 MiB"));
}

#[test]
fn a_damaged_member_without_room_keeps_its_tables_until_it_learns_that_the_others_hold_their_entries() {
    let mut cluster = TableCluster::of_three();
    let [damaged, lagging] = cluster.followers();
    cluster.cluster.partitioned = vec![lagging];
    cluster.write(put("zz", "only two members have this"));
    cluster.run_ticks_with_reports(20);
    cluster.damage_table(damaged);

    // The member refuses each attempt at a repair. Returns whether it has dropped its tables.
    let refuse_repair = |cluster: &mut TableCluster| {
        cluster.run_ticks_with_reports(600);
        let BackgroundJob::SendSnapshot { peer, snapshot, .. } = cluster.take_transfer() else {
            unreachable!()
        };
        assert_eq!(peer.id, member_at(damaged).id);

        let index = snapshot.position.index;
        let refused = RefusedSnapshot { index, is_whole: true, length: 1, needed: 1, free: 0 };
        cluster.cluster.step(damaged, ReplicaInput::SnapshotRefused(refused));
        cluster.cluster.step(cluster.leader, ReplicaInput::SnapshotSent { peer, result: Err(()) });
        cluster.replica(damaged).map().tables()[0].lacks_file()
    };
    assert!(!refuse_repair(&mut cluster));
    assert!(!refuse_repair(&mut cluster));

    // The damaged member misses the news that the third has caught up, and nothing is written afterwards.
    cluster.cluster.partitioned.clear();
    cluster.cluster.run_ticks(300);
    cluster.cluster.nodes[cluster.leader].1.notes.clear();
    assert!((0..2).any(|_| refuse_repair(&mut cluster)));
}
