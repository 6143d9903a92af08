//! Members whose tables are damaged.

use super::*;

impl Large {
    /// Damages a value, and has a stale read find that.
    #[track_caller]
    fn damage(&mut self, at: usize) {
        self.flip(at, COLD);
        let read = self.world.ask(at, Ask::Stale(Query::Get { key: COLD.into() }));
        let job = self.take(at, is_read).expect("the value is not in the cache");
        self.run(at, job);
        assert!(matches!(self.world.answer(at, read), Some(Err(Refusal::NotLeader { .. }))));
        assert!(self.replica(at).awaits_repair());
    }

    #[track_caller]
    fn check_repaired(&mut self) {
        self.pass_with_reports(20);
        let digests =
            [0, 1, 2].map(|at| (self.replica(at).damage(), self.replica(at).map().digest().unwrap()));
        assert_eq!(digests, [(None, digests[0].1); 3]);
        for at in 0..3 {
            let names: Vec<_> = self.replica(at).map().tables().iter().map(|table| table.name()).collect();
            assert_eq!(self.disks[at].1.list().unwrap(), names, "the damaged table is unlinked");
        }
    }
}

#[test]
fn an_idle_follower_is_repaired_and_serves_nothing_until_then() {
    let mut large = Large::three();
    let [follower, _] = large.followers();
    large.damage(follower);
    let warm = || Ask::Stale(Query::Get { key: "z0017".into() });
    assert!(matches!(large.world.call(follower, warm()), Err(Refusal::NotLeader { leader: Some(_) })));
    large.pass_with_reports(20);
    let transfer = large.transfer();
    large.pass_with_reports(500);
    assert!(large.take(large.leader, is_transfer).is_none(), "one transfer runs at a time");
    large.run(large.leader, transfer);
    large.check_repaired();
    assert_eq!(large.replica(large.leader).raft().status().dropped, 0);
    large.pass_with_reports(500);
    assert!(large.take(large.leader, is_transfer).is_none());
}

#[test]
fn two_damaged_members_go_on_acknowledging_and_keep_the_entries_after_their_snapshot() {
    let mut large = Large::three();
    let followers = large.followers();
    followers.into_iter().for_each(|follower| large.damage(follower));
    large.pass_with_reports(20);
    let transfers = [large.transfer(), large.transfer()];
    large.write(put("zz", "acknowledged during the transfer"));
    large.pass_with_reports(10);
    // Only the two followers have the entry now.
    large.world.cut = vec![large.leader];
    let held = |large: &Large| {
        followers.map(|at| (large.replica(at).raft().last_index(), large.replica(at).raft().commit_index()))
    };
    let before = held(&large);
    transfers.into_iter().for_each(|transfer| large.run(large.leader, transfer));
    assert_eq!(held(&large), before);
    large.pass_with_reports(300);
    large.leader = large.world.leader();
    assert_eq!(large.read("zz"), "acknowledged during the transfer");
}

#[test]
fn a_snapshot_below_the_applied_index_repairs_nothing() {
    let adjust = |config| ReplicaConfig { tables: sizes(), scrub_period: Some(Duration::MAX), ..config };
    let mut large = Large::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    let [follower, _] = large.followers();
    large.damage(follower);
    large.pass_with_reports(20);
    let transfer = large.transfer();
    // The block can be read for a while.
    large.flip(follower, COLD);
    large.write(put("zz", "seen"));
    large.pass_with_reports(150);
    let applied = large.replica(follower).map().applied();
    assert_eq!(applied, large.replica(large.leader).map().applied());
    large.damage(follower);
    large.run(large.leader, transfer);
    assert_eq!(
        (large.replica(follower).map().applied(), large.replica(follower).awaits_repair()),
        (applied, true)
    );
    large.pass_with_reports(20);
    let transfer = large.transfer();
    large.run(large.leader, transfer);
    large.check_repaired();
}

#[test]
fn a_damaged_member_applies_nothing_so_that_a_slow_transfer_can_end() {
    let mut large = Large::three();
    let [follower, _] = large.followers();
    large.damage(follower);
    large.pass_with_reports(20);
    let transfer = large.transfer();
    large.write(put("zz", "needs no block"));
    large.pass_with_reports(20);
    large.run(large.leader, transfer);
    large.check_repaired();
}

#[test]
fn a_leader_whose_write_meets_damage_gives_way_and_is_repaired() {
    let mut large = Large::three();
    let (old, [damaged, healthy]) = (large.leader, large.followers());
    large.damage(damaged);
    large.flip(old, "k07");
    let write = large.ask_to(Command::Append { key: "k07".into(), value: "!".into() });
    large.pass_with_reports(30);
    assert_eq!(large.answer(write), Some(Err(Refusal::Lost)));
    large.leader = large.world.leader();
    assert_eq!(large.leader, healthy);
    while let Some(transfer) = large.take(healthy, is_transfer) {
        large.run(healthy, transfer);
    }
    large.check_repaired();
    assert_eq!(large.read("k07"), format!("{OLD}!"));
}

#[test]
fn a_damaged_member_that_alone_has_the_latest_write_is_elected_and_passes_it_on() {
    let mut large = Large::three();
    let (old, [damaged, healthy]) = (large.leader, large.followers());
    large.world.cut = vec![healthy];
    large.write(put("zz", "on two disks"));
    large.world.cut = vec![old];
    large.damage(damaged);
    large.pass_with_reports(600);
    large.leader = large.world.leader();
    let read = large.ask_for("zz");
    large.pass_with_reports(1);
    assert_eq!((large.leader, large.answer(read).map(value).as_deref()), (healthy, Some("on two disks")));
}

#[test]
fn members_that_are_all_damaged_refuse_clients_and_say_why() {
    let mut large = Large::three();
    [large.followers()[0], large.followers()[1], large.leader].into_iter().for_each(|at| large.damage(at));
    large.pass_with_reports(300);
    for at in 0..3 {
        assert!(large.take(at, is_transfer).is_none());
        assert!(matches!(large.world.call(at, Ask::Open), Err(Refusal::NotLeader { .. })));
        let Ok(Answer::NodeInfo(info)) = large.world.call(at, Ask::NodeInfo) else { panic!("it answers") };
        let why = info.waits_for.unwrap();
        assert!(why.starts_with("/d/table-") && why.ends_with("restore a backup"), "{why}");
    }
}

#[test]
fn a_damaged_voter_counts_as_failed_and_is_not_made_the_leader() {
    let mut large = Large::three();
    let [follower, _] = large.followers();
    let tolerates = |large: &mut Large| match large.world.call(large.leader, Ask::Members) {
        Ok(Answer::Members(members)) => members.tolerates,
        other => panic!("{other:?}"),
    };
    large.damage(follower);
    large.pass_with_reports(20);
    assert_eq!(tolerates(&mut large), Some(0));
    let refused =
        large.world.call(large.leader, Ask::AdminRequest(AdminRequest::Lead(Some(member(follower).id))));
    assert!(format!("{refused:?}").contains("has a damaged table"), "{refused:?}");
    let transfer = large.transfer();
    large.run(large.leader, transfer);
    large.check_repaired();
    assert_eq!(tolerates(&mut large), Some(1));
}

#[test]
fn a_merge_that_meets_damage_begins_a_repair() {
    let adjust = |config| ReplicaConfig { tables: TableSizes { slack_bytes: 0, ..sizes() }, ..config };
    let mut large = Large::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    let [follower, _] = large.followers();
    large.flip(follower, "k07");
    for _ in 0..4 {
        large.write(put("zz", &"x".repeat(2 * TREE_BYTES)));
        large.pass_with_reports(5);
    }
    assert!(large.replica(follower).awaits_repair());
    large.pass_with_reports(20);
    let transfer = large.transfer();
    large.run(large.leader, transfer);
    large.check_repaired();
}

#[test]
fn a_damaged_member_says_that_its_disk_has_no_room_for_the_repair() {
    let mut large = Large::three();
    let [follower, _] = large.followers();
    large.damage(follower);
    large.world.nodes[follower].0.found_tables(Some(TREE_BYTES as u64), false);
    let Ok(Answer::NodeInfo(info)) = large.world.call(follower, Ask::NodeInfo) else { panic!("it answers") };
    assert!(info.waits_for.unwrap().ends_with("free some space, or replace this member"));
}
