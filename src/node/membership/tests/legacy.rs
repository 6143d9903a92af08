//! Logs that are told apart by the hello alone, and what a node remembers of its peers' data directories.

use super::*;

impl Node {
    /// A member of version 0.2.0 calls: it sends no extension.
    fn meet_released(&mut self, peer: &Plan) -> Result<(), Refusal> {
        self.judge(self.contact(Handshake { extension: None, ..peer.handshake() }))
    }

    /// By which data directory its hello says that it knows a peer.
    fn knows(&self, peer: u64) -> Option<DiskMark> {
        self.admission().hello(NodeId(peer)).knows()
    }

    /// The latest content of `PEERS`.
    fn stored_peers(&self) -> PeerStarts {
        let peers =
            |file: &StateFile| if let StateFile::Peers(peers) = file { Some(peers.clone()) } else { None };
        self.host.files.iter().rev().find_map(peers).unwrap_or_default()
    }
}

#[track_caller]
fn admit(ours: &Plan, theirs: &Plan) {
    assert_eq!(ours.start().meet_released(theirs), Ok(()));
}

#[track_caller]
fn refuse(ours: &Plan, theirs: &Plan, cause: Cause, words: &[&str]) {
    let mut node = ours.start();
    let refusal = node.meet_released(theirs).expect_err("it differs");
    assert!(refusal.cause == cause && words.iter().all(|word| refusal.words.contains(word)), "{refusal:?}");
    assert_eq!(node.membership.fault().is_some(), matches!(cause, Cause::Indistinguishable | Cause::Fenced));
}

/// A member that is held at protocol 1.
fn old(id: u64) -> Plan {
    Plan::level_1(id).speaking(1)
}

#[test]
fn initial_members_must_agree_on_the_bootstrap_entry_and_later_ones_need_not() {
    let differing = |plan| Plan { terms: 4, ..plan };
    for ours in [Plan::empty(1), Plan::level_1(1)] {
        refuse(&ours, &differing(Plan::empty(2)), Cause::Incompatible, &["ours terms 0;", "2's terms 4"]);
        admit(&ours, &differing(Plan::joiner(2)));
    }
    admit(&Plan::level_2(1, named(A, THREE)), &differing(Plan::empty(2)));
    admit(&Plan::empty(1), &differing(Plan::level_2(2, named(A, THREE))));
    admit(&Plan::level_2(1, named(A, THREE)), &differing(Plan::level_2(2, named(A, THREE))));
}

#[test]
fn logs_of_two_origins_have_nothing_to_do_with_each_other() {
    let ours = Plan::level_2(1, named(A, THREE));
    refuse(&ours, &Plan::level_2(2, named(B, THREE)), Cause::OtherCluster, &["log of another cluster"]);
    refuse(&ours, &old(2), Cause::Incompatible, &["upgrade the older one"]);
}

/// Release 0.2.0 announces protocol 3 if its log has that cluster version, and cannot read a span.
#[test]
fn a_released_member_is_refused_at_cluster_version_3_whatever_it_announces() {
    let third = |id| Plan::level_2(id, Configuration { cluster_version: Version::V3, ..named(A, THREE) });
    refuse(&third(1), &third(2), Cause::Incompatible, &["cluster version 3", "node 2 is too old"]);
    refuse(&third(1), &Plan::level_2(2, named(A, THREE)), Cause::Incompatible, &["upgrade the older one"]);
}

/// Release 0.3.0 does the same at cluster version 4, and cannot read a transaction in a span.
#[test]
fn a_member_that_only_claims_protocol_4_is_refused_at_cluster_version_4() {
    let fourth = |id| Plan::level_2(id, Configuration { cluster_version: Version::V4, ..named(A, THREE) });
    let mut handshake = fourth(2).handshake();
    let admit = |handshake| {
        let mut node = fourth(1).start();
        node.judge(node.contact(handshake))
    };
    assert_eq!(admit(handshake.clone()), Ok(()));
    handshake.hello.terms = handshake.hello.settings().into();
    assert!(
        admit(handshake)
            .is_err_and(|refusal| refusal.words.contains("version 4, for which node 2 is too old"))
    );
}

#[test]
fn a_restored_cluster_takes_no_log_of_level_1() {
    let ours = Plan::level_2(1, Configuration { era: 1, ..named(A, THREE) });
    refuse(&ours, &Plan::level_1(2), Cause::OtherCluster, &["was restored"]);
    admit(&ours, &Plan::empty(2));
}

/// Two of three were started without their volumes, and the third comes later: its log is the only one left.
#[test]
fn a_cluster_that_began_anew_is_kept_away_from_a_log_that_names_data_directories() {
    // As after a start: the configuration is not known to be committed.
    let ours = Plan { uncommitted: Some(named(A, THREE)), ..Plan::level_1(1) };
    let replaced = |cluster| Plan::level_2(2, named(cluster, &[(1, 1), (2, 4)])).on(4);
    admit(&ours, &Plan::level_1(2)); // it lags
    admit(&ours, &Plan::empty(2).on(4)); // it is to be filled
    admit(&ours, &replaced(A));
    refuse(&ours, &Plan::level_1(2).on(4), Cause::OtherCluster, &["bootstrapped another"]);
    refuse(&ours, &replaced(B), Cause::OtherCluster, &["bootstrapped another"]);
}

#[test]
fn an_initial_member_with_a_log_in_another_data_directory_has_begun_anew() {
    let (ours, anew) = (Plan::level_1(1).knowing(3, 3), Plan::level_1(3).on(4));
    admit(&Plan::level_1(1), &anew); // it comes late
    admit(&ours, &old(3).on(4)); // version 0.1.0 begins without asking
    refuse(&ours, &anew, Cause::Indistinguishable, &["bootstrapped another"]);
    refuse(&ours.of_cluster(A), &anew, Cause::OtherCluster, &["bootstrapped another"]);
}

#[test]
fn the_last_member_is_not_fenced_by_one_that_was_removed() {
    let found = Found { bootstrapped_alone: true, ..Found::default() };
    let ours = Plan { found, ..Plan::level_2(1, named(A, &[(1, 1)])) };
    let member = |cluster| Plan::level_2(2, named(cluster, &[(1, 7), (2, 2)]));
    admit(&ours, &member(A));
    refuse(&ours, &member(B), Cause::Fenced, &["began a new log alone"]);
}

#[test]
fn data_directories_that_came_back_are_told_from_those_that_were_replaced() {
    let check = |ours: Plan, theirs: Plan, words: Option<&str>| {
        let mut node = ours.start();
        assert_eq!(node.meet_released(&theirs), Ok(()));
        let logged = node.logged(3).map(|(logged, _)| logged);
        assert_eq!(logged.is_some(), words.is_some(), "{logged:?}");
        assert!(logged.iter().zip(words).all(|(logged, words)| logged.contains(words)), "{logged:?}");
    };
    let knowing = |on| old(1).knowing(3, on);
    let (later, earlier) = (|| old(3).at_boot(5), "boot counter is 2, and was 4 before");
    check(old(1), old(3), None);
    check(old(1), later().knowing(1, 8), None);
    check(knowing(3), later().knowing(1, 1), None);
    check(knowing(3), later().knowing(1, 8), None); // this side was replaced, and the other one says so
    check(knowing(3), old(3).at_boot(2).knowing(1, 1), Some(earlier));
    check(knowing(3), old(3).on(4), Some("restarted with an empty data directory"));
    check(knowing(4), later().knowing(1, 1), Some("went back from disk 04040404"));
    // A configuration says which data directory counts. An older copy is one all the same.
    let voter = |id| Plan::level_2(id, named(A, THREE));
    check(voter(1).knowing(3, 3), voter(3).on(4), None);
    check(voter(1).knowing(3, 3), voter(3).at_boot(2), Some(earlier));
}

#[test]
fn two_histories_are_refused_with_all_four_data_directories() {
    let (ours, theirs) = (old(1).knowing(63, 3), old(63).on(7).knowing(1, 8));
    refuse(&ours, &theirs, Cause::OtherCluster, &["01010101", "03030303", "07070707", "08080808"]);
}

#[test]
fn an_empty_data_directory_hears_at_each_start_that_another_was_there_before_it() {
    let mut node = Plan::level_1(1).start();
    assert_eq!(node.meet(&Plan::level_1(3).start()), None);
    for boot in 1..3 {
        assert_eq!(node.meet(&Plan::empty(3).on(4).at_boot(boot).start()), None);
        assert_eq!(node.knows(3), Some(DiskMark::of(disk(3))));
    }
    assert_eq!(node.logged(3), None);
}

#[test]
fn the_latest_data_directory_of_a_peer_is_remembered_by_the_next_run() {
    let mut node = old(1).start();
    assert_eq!(node.knows(3), None);
    for (on, boot, is_reported) in [(3, 4, false), (3, 5, false), (4, 1, true), (4, 2, true)] {
        assert_eq!(node.meet_released(&old(3).on(on).at_boot(boot)), Ok(()));
        assert_eq!(node.logged(3).is_some(), is_reported);
        assert_eq!(
            node.stored_peers(),
            [(NodeId(3), PeerStart { disk: disk(on), boot, memory: None, disk_space: None })].into()
        );
    }
    let again = Plan { found: Found { last_starts: node.stored_peers(), ..Found::default() }, ..old(1) };
    assert_eq!(again.start().knows(3), Some(DiskMark::of(disk(4))));
    refuse(&again, &old(3).on(7).knowing(1, 8), Cause::OtherCluster, &["two histories"]);
    admit(&again, &old(3).on(7));
    admit(&again, &Plan::empty(3).on(7).knowing(1, 8));
}

#[test]
fn initial_members_of_a_log_of_version_0_1_0_count_as_met() {
    let inherited = |id| Plan { no_ops: 1, ..Plan::level_1(id) };
    let mut node = inherited(1).start();
    assert_eq!(node.meet_released(&inherited(2)), Ok(()));
    assert_eq!(node.logged(2), None);
    let again =
        Plan { found: Found { last_starts: node.stored_peers(), ..Found::default() }, ..inherited(1) }
            .start();
    assert_eq!([again.knows(2), again.knows(3)], [disk(2), LOST_DISK].map(|disk| Some(DiskMark::of(disk))));
    assert_eq!(inherited(1).of_cluster(A).start().knows(3), None, "this version began it");
}

#[test]
fn two_that_take_turns_are_logged_once_each() {
    let mut node = old(1).knowing(3, 3).start();
    for _ in 0..3 {
        for on in [7, 3] {
            assert_eq!(node.meet_released(&old(3).on(on)), Ok(()));
            assert_eq!(node.logged(3).map(|(_, tick)| tick), Some(0));
        }
        node.tick(1);
    }
}

#[test]
fn a_voter_that_is_down_counts_with_the_memory_that_it_told_before_a_restart() {
    let down = PeerStart { disk: disk(3), boot: 4, memory: Some(300 << 20), disk_space: None };
    let found = Found { last_starts: [(NodeId(3), down)].into(), ..Found::default() };
    assert_eq!(Plan { found, ..old(1) }.start().membership.smallest_memory(), Some((300 << 20, NodeId(3))));
}
