//! Read stamps: which nodes give one, and when a leader takes it in place of a round of heartbeats.

use raftmap_storage::types::{NodeId, Term};

use super::harness::cluster::{Cluster, config, disk_id};
use super::harness::steady::{LEADER, incarnation, led_cluster, node, run_ticks, settle};
use crate::raft::{Incarnation, ReadStamp, RoleKind};

#[test]
fn a_stamp_confirms_a_read_only_if_its_follower_and_the_leader_are_a_quorum() {
    for (voters, is_quorum) in [(3, true), (4, false), (5, false)] {
        let mut cluster = led_cluster(voters);
        let stamp = node(&mut cluster, 2).read_stamp().unwrap();

        let leader = node(&mut cluster, 1);
        let expected = is_quorum.then_some(leader.commit_index());
        assert_eq!(leader.stamped_read_index(stamp), expected, "{voters} voters");
        assert_eq!(node(&mut cluster, 3).stamped_read_index(stamp), None);
    }
}

#[test]
fn a_stamp_of_another_term_disk_or_node_confirms_nothing() {
    let mut cluster = led_cluster(3);
    let stamp = node(&mut cluster, 2).read_stamp().unwrap();
    let on_another_disk = Incarnation { disk: disk_id(NodeId(2), 2), ..stamp.voter };

    for wrong in [
        ReadStamp { term: Term(stamp.term.0 - 1), ..stamp },
        ReadStamp { term: Term(stamp.term.0 + 1), ..stamp },
        ReadStamp { voter: on_another_disk, ..stamp },
        ReadStamp { voter: incarnation(4), ..stamp },
    ] {
        assert_eq!(node(&mut cluster, 1).stamped_read_index(wrong), None, "{wrong:?}");
    }
}

#[test]
fn a_node_gives_a_stamp_only_once_it_has_heard_from_a_leader() {
    let mut cluster = led_cluster(3);
    assert_eq!(node(&mut cluster, 1).read_stamp(), None);

    cluster.crash(NodeId(2), 0);
    cluster.start_unchecked(NodeId(2));
    assert_eq!(node(&mut cluster, 2).read_stamp(), None);

    run_ticks(&mut cluster, 3);
    assert!(node(&mut cluster, 2).read_stamp().is_some());
}

#[test]
fn a_follower_gives_no_stamp_for_a_term_that_a_crash_could_undo() {
    let mut cluster = Cluster::new(3, config);
    cluster.member(NodeId(3)).held = true;
    while node(&mut cluster, 1).soft_state().role == RoleKind::Follower {
        cluster.tick(LEADER);
    }
    settle(&mut cluster);

    assert_eq!(node(&mut cluster, 3).soft_state().leader, Some(LEADER));
    assert_eq!(node(&mut cluster, 3).read_stamp(), None);
    cluster.sync(NodeId(3));
    assert!(node(&mut cluster, 3).read_stamp().is_some());
}
