//! What a member with tables is sent, and what it does with a snapshot that comes too late.

use raftmap_storage::snapshot::parse_file_name;
use raftmap_storage::table::{MergedTableView, Table};

use super::*;
use crate::replica::transfers::stream::OutgoingSnapshotStream;

#[test]
fn a_follower_that_lags_by_a_few_tables_is_sent_the_log() {
    let adjust = |config| ReplicaConfig {
        tables: TableSizeLimits { trailing_bytes: 1 << 20, ..small_table_sizes() },
        ..config
    };
    let mut cluster = TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust));
    let (leader, follower) = (cluster.leader, (cluster.leader + 1) % 3);
    cluster.cluster.partitioned = vec![follower];
    cluster.fill_tree();
    cluster.run_all_jobs();
    cluster.cluster.partitioned.clear();
    cluster.run_ticks_and_jobs(50);
    assert_eq!(cluster.replica(follower).map().applied(), cluster.replica(leader).map().applied());
    assert!(cluster.replica(follower).map().has_tables(), "a snapshot would have arrived in memory");
}

#[test]
fn the_table_of_a_snapshot_that_comes_too_late_is_unlinked() {
    let mut cluster = TableCluster::of_three();
    let (leader, follower) = (cluster.leader, (cluster.leader + 1) % 3);
    let ((fs, dir), mut map) = (cluster.disks[follower].clone(), StateMachine::new(Limits::default()));
    let (needed, configuration) =
        (dir.list().unwrap(), cluster.replica(leader).raft().configuration().clone());
    map.skip_entry(Position::new(1, 1));
    let snapshot =
        save::write_snapshot(&fs, Path::new(DIR), CLUSTER, &map.snapshot_image(), &configuration, None)
            .unwrap();
    map.freeze();
    map.replace_frozen(
        &dir.create_writer_for_received_table(TableName { after: 0, through: 1 }, 0)
            .unwrap()
            .publish()
            .unwrap(),
    );
    let (from, term) = (member_at(leader).id, cluster.replica(leader).soft_state().term);
    cluster.cluster.step(
        follower,
        ReplicaInput::SnapshotArrived(
            ReceivedSnapshot { from, term, snapshot, configuration, map, streamed_bytes: None }.into(),
        ),
    );
    cluster.run_ticks_and_jobs(1);
    assert_eq!(dir.list().unwrap(), needed);
}

impl TableCluster {
    /// Cuts a follower off while the leader writes two tables, and returns it.
    fn make_follower_lag(&mut self) -> usize {
        let [follower, _] = self.followers();
        self.run_ticks_with_reports(5);
        self.cluster.partitioned = vec![follower];
        for _ in 0..2 {
            self.fill_tree();
            self.run_ticks_with_reports(5);
        }
        follower
    }
}

#[test]
fn the_table_of_a_late_snapshot_replaces_older_tables_both_on_disk_and_in_the_map() {
    let mut cluster = TableCluster::of_three();
    let [follower, _] = cluster.followers();
    cluster.fill_tree();
    cluster.run_ticks_and_jobs(5);
    let leader = cluster.replica(cluster.leader);
    let (term, configuration) = (leader.soft_state().term, leader.raft().configuration().clone());
    let (fs, _) = &cluster.disks[cluster.leader];
    let mut names = fs.list(Path::new(DIR)).unwrap();
    names.retain(|name| parse_file_name(name).is_some());
    let newest = Path::new(DIR).join(names.iter().max().unwrap());
    let snapshot = *SnapshotFileReader::of_file(fs.open(&newest, false).unwrap(), &newest).unwrap().id();
    let changes = MergedTableView::changes_since(leader.map().tables(), 0).unwrap();
    let stream = Some(OutgoingSnapshotStream::new(changes).into());
    let (peer, tables) = (member_at(follower), Vec::new());
    cluster.run_job(
        cluster.leader,
        BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream, configuration },
    );
    cluster.run_ticks_and_jobs(5);
    let in_map: Vec<_> = cluster.replica(follower).map().tables().iter().map(Table::name).collect();
    assert_eq!(in_map, [TableName { after: 0, through: snapshot.position.index.0 }]);
    assert_eq!(cluster.disks[follower].1.list().unwrap(), in_map);
}

#[test]
fn a_snapshot_transfer_waits_for_the_table_report_of_a_newly_connected_member() {
    let mut cluster = TableCluster::of_three();
    let follower = cluster.make_follower_lag();
    cluster.cluster.nodes[follower].1.memory = Some(1 << 30);
    cluster.cluster.run_ticks(300);
    cluster.cluster.partitioned.clear();
    cluster.cluster.connect_to_all(follower);

    // These ticks deliver no reports.
    cluster.cluster.run_ticks(20);
    cluster.run_ticks_with_reports(200);
    let transfer = cluster.take_transfer();
    assert!(
        matches!(&transfer, BackgroundJob::SendSnapshot { stream: Some(stream), .. } if stream.base_index() > 0)
    );
}

#[test]
fn a_snapshot_transfer_waits_until_a_disconnected_member_is_connected_again() {
    let mut cluster = TableCluster::of_three();
    let leader = cluster.leader;
    let [follower, _] = cluster.followers();
    cluster.cluster.step(leader, ReplicaInput::Connection(PeerEvent::Disconnected(member_at(follower).id)));
    assert_eq!(cluster.make_follower_lag(), follower);
    cluster.cluster.nodes[follower].1.memory = Some(1 << 30);

    // This cluster delivers Raft messages without a connection, so the Raft core asks for a snapshot.
    cluster.cluster.partitioned.clear();
    cluster.run_ticks_with_reports(300);
    assert!(cluster.take_job(leader, is_transfer_job).is_none());

    cluster.cluster.connect_to_all(follower);
    cluster.run_ticks_with_reports(300);
    let transfer = cluster.take_transfer();
    assert!(
        matches!(&transfer, BackgroundJob::SendSnapshot { stream: Some(stream), .. } if stream.base_index() > 0)
    );
}

impl TableCluster {
    /// Delivers a stream to a lagging follower while the leader compacts its log past that snapshot. Returns the snapshot's index,
    /// the follower, and its reports since, which the leader has not received.
    fn deliver_outdated_stream_without_report(&mut self) -> (u64, usize, Vec<(NodeId, PeerNote)>) {
        let follower = self.make_follower_lag();
        self.cluster.partitioned.clear();
        self.run_ticks_with_reports(200);
        let transfer = self.take_transfer();
        let BackgroundJob::SendSnapshot { snapshot, .. } = transfer else { panic!("{transfer:?}") };
        // The leader keeps as much log as the map has bytes, so the log must outgrow the map.
        for _ in 0..32 {
            self.write(put("z", &"x".repeat(TREE_BYTES)));
            self.run_ticks_with_reports(5);
        }
        self.run_job(self.leader, transfer);
        (snapshot.position.index.0, follower, std::mem::take(&mut self.cluster.nodes[follower].1.notes))
    }
}

#[test]
fn the_transfer_after_a_delivered_stream_waits_for_the_report_and_holds_only_the_newer_changes() {
    let mut cluster = TableCluster::of_three();
    let (delivered, follower, delayed) = cluster.deliver_outdated_stream_without_report();
    cluster.cluster.run_ticks(100);
    cluster.cluster.nodes[follower].1.notes = delayed;
    cluster.run_ticks_with_reports(300);
    let BackgroundJob::SendSnapshot { stream: Some(stream), .. } = cluster.take_transfer() else {
        panic!("the follower has tables")
    };
    assert_eq!(stream.base_index(), delivered);
}

#[test]
fn a_member_that_never_reports_a_delivered_stream_is_sent_another() {
    let mut cluster = TableCluster::of_three();
    cluster.deliver_outdated_stream_without_report();
    cluster.cluster.run_ticks(1_000);
    cluster.take_transfer();
}

#[test]
fn a_leader_keeps_all_tombstones_while_it_streams_a_snapshot() {
    let adjust = |config| ReplicaConfig {
        tables: TableSizeLimits { slack_bytes: 0, ..small_table_sizes() },
        ..config
    };
    let mut cluster = TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust));
    cluster.make_follower_lag();
    cluster.cluster.partitioned.clear();
    cluster.run_ticks_with_reports(200);
    let _slow = cluster.take_transfer();
    let began = cluster.replica(cluster.leader).map().applied_index().0;
    for round in 0..3 {
        let key = format!("{round}").repeat(TREE_BYTES / 4);
        cluster.write(put(&key, &"x".repeat(8 * TREE_BYTES)));
        cluster.run_ticks_with_reports(5);
        cluster.write(Command::Delete { key: key.into() });
        cluster.run_ticks_with_reports(5);
    }
    let tables = cluster.replica(cluster.leader).map().tables();
    assert_eq!(tables.len(), 1, "the deletes were merged");
    assert!(tables[0].tombstone_horizon() <= began);
}

#[test]
fn the_table_of_a_late_snapshot_that_overlaps_two_tables_is_added_to_the_map() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    (0..3).for_each(|number| cluster.write(put(&format!("y{number}"), "")));
    cluster.fill_tree();
    cluster.run_all_jobs();
    let mut map = cluster.replica(0).map().clone();
    let boundary = map.tables()[0].name().through;
    let name = TableName { after: boundary - 1, through: boundary + 1 };
    let late =
        cluster.disks[0].1.create_writer_for_received_table(name, boundary).unwrap().publish().unwrap();
    assert_eq!(map.replace_tables(&late).map(|replaced| replaced.len()), Some(0));
    let on_disk = cluster.disks[0].1.open_snapshot_tables(map.applied_index().0).unwrap();
    assert!(map.tables().iter().map(Table::name).eq(on_disk.iter().map(Table::name)));
}
