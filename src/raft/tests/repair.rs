//! The repair of a member whose state is damaged and whose log is intact.

use std::sync::Arc;

use raftmap_storage::types::{Index, NodeId, Position, SnapshotId};

use super::harness::cluster::{Cluster, config};
use super::harness::steady::{LEADER, incarnation, led_cluster, newcomer, node, request, run_ticks, settle};
use super::units::{NoStore, drain_messages, follower_of_two, from_leader};
use crate::raft::membership::configuration::Configuration;
use crate::raft::membership::request::{AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::{Append, AppendOutcome, Message, MessageBody, RoleKind, entry};

#[test]
fn only_a_leader_whose_log_ends_at_the_reported_index_appends_a_no_op() {
    let mut cluster = led_cluster(3);
    let last = node(&mut cluster, 1).last_index();
    for (id, reported, expected) in
        [(2, last, last), (1, Index(1), last), (1, last.next(), last), (1, last, last.next())]
    {
        node(&mut cluster, id).extend_log_beyond(reported);
        assert_eq!(node(&mut cluster, id).last_index(), expected, "n{id}, {reported}");
    }
    settle(&mut cluster);
    let committed = cluster.committed_entries.last().unwrap();
    assert_eq!((committed.position.index, &committed.payload), (last.next(), &entry::no_op_payload()));
}

#[test]
fn a_leader_accepts_the_acknowledgement_of_an_unrequested_snapshot_only_after_its_report() {
    let is_accepted = |sender, receiver, beyond_commit| {
        let mut cluster = led_cluster(3);
        cluster.crash(NodeId(3), 0);
        // The window of node 3 fills, so no append carries the last entries to it.
        for _ in 0..config(LEADER).inflight_appends_max + 2 {
            node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
            settle(&mut cluster);
        }
        let leader = node(&mut cluster, 1);
        leader.propose(entry::command_payload(b"uncommitted")).unwrap();
        let (term, matched) = (leader.status().term, Index(leader.commit_index().0 + beyond_commit));
        node(&mut cluster, sender).on_unrequested_snapshot_sent(NodeId(receiver), matched);
        let leader = node(&mut cluster, 1);
        let body = MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: false });
        leader.step(incarnation(3), Message { term, body });
        leader.status().peers[1].matched == matched
    };
    assert!(is_accepted(1, 3, 0));
    assert!(!is_accepted(2, 3, 0), "the sender is a follower");
    assert!(!is_accepted(1, 9, 0), "the receiver is no member");
    assert!(!is_accepted(1, 3, 1), "no snapshot holds an uncommitted entry");
}

#[test]
fn a_damaged_follower_installs_a_snapshot_above_its_applied_index_unless_its_log_contradicts_it() {
    let installed_and_contradicted = |needs_snapshot, index, term| {
        let mut raft = follower_of_two(&[1, 2, 2, 2, 2], 1000);
        let append = Append { number: 1, prev: Position::new(5, 2), commit: Index(4), entries: Vec::new() };
        from_leader(&mut raft, 2, MessageBody::Append(append));
        drain_messages(&mut raft);
        raft.on_applied(Index(2));
        raft.set_needs_snapshot(needs_snapshot);
        let snapshot = SnapshotId { position: Position::new(index, term), length: 1, digest: [0; 32] };
        let configuration = Arc::new(Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into()));
        from_leader(&mut raft, 2, MessageBody::InstallSnapshot { snapshot, configuration });
        assert_eq!(raft.last_index(), Index(5), "the later entries stay");
        let ready = raft.ready(&mut NoStore).unwrap();
        (ready.restore == Some(snapshot), ready.contradiction.is_some())
    };
    assert_eq!(installed_and_contradicted(true, 3, 2), (true, false));
    assert_eq!(installed_and_contradicted(true, 5, 2), (true, false));
    assert_eq!(installed_and_contradicted(false, 3, 2), (false, false), "the state is intact");
    assert_eq!(installed_and_contradicted(true, 2, 2), (false, false), "the entry is applied");
    assert_eq!(installed_and_contradicted(true, 3, 1), (false, true), "another entry is committed");
    assert_eq!(installed_and_contradicted(true, 5, 1), (false, true), "the term goes back");
}

#[test]
fn a_damaged_follower_campaigns_only_at_its_second_election_timeout() {
    for (needs_snapshot, after_first) in [(false, RoleKind::PreCandidate), (true, RoleKind::Follower)] {
        let mut cluster = Cluster::new(3, config);
        let raft = node(&mut cluster, 1);
        raft.set_needs_snapshot(needs_snapshot);
        for expected in [after_first, RoleKind::PreCandidate] {
            (0..raft.ticks_until_due()).for_each(|_| raft.tick());
            assert_eq!(raft.soft_state().role, expected);
        }
    }
}

/// Damages all nodes, so that none accepts a leadership transfer, and returns the leader of each of `ticks` ticks. The leaders take
/// the nodes in `intact` for intact.
fn leaders_among_damaged_nodes(intact: &[u64], ticks: usize) -> Vec<Option<NodeId>> {
    let mut cluster = led_cluster(3);
    let mut leaders = Vec::new();
    for _ in 0..ticks {
        for id in 1..=3 {
            node(&mut cluster, id).set_needs_snapshot(true);
            node(&mut cluster, id).hand_over_for_repair(|peer| !intact.contains(&peer.0));
        }
        run_ticks(&mut cluster, 1);
        leaders.push(cluster.leader());
    }
    leaders
}

#[test]
fn a_damaged_leader_keeps_its_term_while_no_voter_is_intact() {
    assert!(leaders_among_damaged_nodes(&[], 200).iter().all(|leader| *leader == Some(LEADER)));
}

/// The intact voter may need entries that only another damaged voter has.
#[test]
fn damaged_leaders_that_cannot_hand_over_take_turns_and_wait_ever_longer() {
    let leaders = leaders_among_damaged_nodes(&[1, 2, 3], 1_500);
    let mut reigns: Vec<&[Option<NodeId>]> = leaders.chunk_by(|one, next| one == next).collect();
    reigns.retain(|reign| reign[0].is_some());
    reigns.pop();
    assert!(reigns.len() >= 6 && reigns.windows(2).all(|pair| pair[0][0] != pair[1][0]), "{reigns:?}");

    let timeout = config(LEADER).election_ticks.1 as usize;
    for id in 1..=3 {
        let own = reigns.iter().filter(|reign| reign[0] == Some(NodeId(id)));
        for (nth, reign) in own.enumerate() {
            assert_eq!(reign.len() / timeout, 1 << nth, "reign {nth} of node {id}");
        }
    }
}

#[test]
fn a_sole_voter_tells_its_learner_of_no_entry_that_it_may_still_take_back() {
    let mut cluster = led_cluster(1);
    cluster.join(NodeId(2), Some(LEADER));
    let join = JoinRequest { wanted_role: JoinerWantedRole::Copy, ..newcomer(2) };
    let _under_way = request(&mut cluster, &AdminRequest::Join(join));
    run_ticks(&mut cluster, 30);

    let applied = node(&mut cluster, 1).last_index();
    node(&mut cluster, 1).pause_applying(true, false);
    node(&mut cluster, 1).propose(entry::command_payload(b"x")).unwrap();
    run_ticks(&mut cluster, 5);
    assert_eq!(node(&mut cluster, 1).commit_index(), applied.next());
    assert_eq!(node(&mut cluster, 1).witnessed()[&incarnation(1)].held.index, applied);
    assert_eq!(node(&mut cluster, 2).last_index(), applied);

    node(&mut cluster, 1).pause_applying(false, false);
    settle(&mut cluster);
    assert_eq!(node(&mut cluster, 2).last_index(), applied.next());
}
