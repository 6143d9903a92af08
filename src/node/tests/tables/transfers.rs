//! What a member with tables is sent, and what it does with a snapshot that comes too late.

use raftmap_storage::snapshot::parse_file_name;
use raftmap_storage::table::{Changes, Table};

use super::*;
use crate::node::snapshot::stream::Outgoing;

#[test]
fn a_follower_that_lags_by_a_few_tables_is_sent_the_log() {
    let adjust =
        |config| ReplicaConfig { tables: TableSizes { trailing_bytes: 1 << 20, ..sizes() }, ..config };
    let mut large = Large::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    let (leader, follower) = (large.leader, (large.leader + 1) % 3);
    large.world.cut = vec![follower];
    large.fill_tree();
    large.work();
    large.world.cut.clear();
    large.pass(50);
    assert_eq!(large.replica(follower).map().applied(), large.replica(leader).map().applied());
    assert!(large.replica(follower).map().has_tables(), "a snapshot would have arrived in memory");
}

#[test]
fn the_table_of_a_snapshot_that_comes_too_late_is_unlinked() {
    let mut large = Large::three();
    let (leader, follower) = (large.leader, (large.leader + 1) % 3);
    let ((fs, dir), mut map) = (large.disks[follower].clone(), StateMachine::new(Limits::default()));
    let (needed, configuration) = (dir.list().unwrap(), large.replica(leader).raft().configuration().clone());
    map.skip_entry(Position::new(1, 1));
    let snapshot = save::write(&fs, Path::new(DIR), CLUSTER, &map.image(), &configuration, None).unwrap();
    map.freeze();
    map.replace_frozen(&dir.receive(TableName { after: 0, through: 1 }, 0).unwrap().publish().unwrap());
    let (from, term) = (member(leader).id, large.replica(leader).soft_state().term);
    large.world.step(
        follower,
        Input::SnapshotArrived(
            Arrived { from, term, snapshot, configuration, map, streamed_bytes: None }.into(),
        ),
    );
    large.pass(1);
    assert_eq!(dir.list().unwrap(), needed);
}

impl Large {
    /// Cuts a follower off while the leader writes two tables, and returns it.
    fn leave_behind(&mut self) -> usize {
        let [follower, _] = self.followers();
        self.pass_with_reports(5);
        self.world.cut = vec![follower];
        for _ in 0..2 {
            self.fill_tree();
            self.pass_with_reports(5);
        }
        follower
    }
}

#[test]
fn a_late_table_that_replaces_others_on_disk_replaces_them_in_the_map() {
    let mut large = Large::three();
    let [follower, _] = large.followers();
    large.fill_tree();
    large.pass(5);
    let leader = large.replica(large.leader);
    let (term, configuration) = (leader.soft_state().term, leader.raft().configuration().clone());
    let (fs, _) = &large.disks[large.leader];
    let mut names = fs.list(Path::new(DIR)).unwrap();
    names.retain(|name| parse_file_name(name).is_some());
    let newest = Path::new(DIR).join(names.iter().max().unwrap());
    let snapshot = *Reader::of_file(fs.open(&newest, false).unwrap(), &newest).unwrap().id();
    let changes = Changes::since(leader.map().tables(), 0).unwrap();
    let stream = Some(Outgoing::new(changes).into());
    let (peer, tables) = (member(follower), Vec::new());
    large.run(large.leader, Job::SendSnapshot { peer, term, snapshot, tables, stream, configuration });
    large.pass(5);
    let in_map: Vec<_> = large.replica(follower).map().tables().iter().map(Table::name).collect();
    assert_eq!(in_map, [TableName { after: 0, through: snapshot.position.index.0 }]);
    assert_eq!(large.disks[follower].1.list().unwrap(), in_map);
}

#[test]
fn a_transfer_waits_for_the_report_of_a_member_that_has_just_connected() {
    let mut large = Large::three();
    let follower = large.leave_behind();
    large.world.nodes[follower].1.memory = Some(1 << 30);
    large.world.run(300);
    large.world.cut.clear();
    large.world.connect(follower);
    let delayed = std::mem::take(&mut large.world.nodes[follower].1.notes);
    large.world.run(20);
    large.world.nodes[follower].1.notes = delayed;
    large.pass_with_reports(200);
    let transfer = large.transfer();
    assert!(matches!(&transfer, Job::SendSnapshot { stream: Some(stream), .. } if stream.after() > 0));
}

#[test]
fn a_leader_keeps_all_tombstones_while_it_sends_a_stream() {
    let adjust = |config| ReplicaConfig { tables: TableSizes { slack_bytes: 0, ..sizes() }, ..config };
    let mut large = Large::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    large.leave_behind();
    large.world.cut.clear();
    large.pass_with_reports(200);
    let _slow = large.transfer();
    let began = large.replica(large.leader).map().applied_index().0;
    for round in 0..3 {
        let key = format!("{round}").repeat(TREE_BYTES / 4);
        large.write(put(&key, &"x".repeat(8 * TREE_BYTES)));
        large.pass_with_reports(5);
        large.write(Command::Delete { key: key.into() });
        large.pass_with_reports(5);
    }
    let tables = large.replica(large.leader).map().tables();
    assert_eq!(tables.len(), 1, "the deletes were merged");
    assert!(tables[0].horizon() <= began);
}

#[test]
fn a_late_table_between_two_others_is_read_and_scrubbed_too() {
    let mut large = Large::alone(sizes());
    (0..3).for_each(|number| large.write(put(&format!("y{number}"), "")));
    large.fill_tree();
    large.work();
    let mut map = large.replica(0).map().clone();
    let boundary = map.tables()[0].name().through;
    let name = TableName { after: boundary - 1, through: boundary + 1 };
    let late = large.disks[0].1.receive(name, boundary).unwrap().publish().unwrap();
    assert_eq!(map.replace_tables(&late).map(|replaced| replaced.len()), Some(0));
    let on_disk = large.disks[0].1.open_cover(map.applied_index().0).unwrap();
    assert!(map.tables().iter().map(Table::name).eq(on_disk.iter().map(Table::name)));
}
