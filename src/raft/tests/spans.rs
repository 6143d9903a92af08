//! Entries that span several indexes. `random` tests them under faults.

use raftmap_storage::types::{Entry, Index, NodeId, Position};

use super::harness::cluster::{Cluster, config};
use super::units::{NoStore, follower_of_two, from_leader};
use crate::raft::{Append, AppendOutcome, Message, MessageBody, Raft, entry};

fn run(cluster: &mut Cluster, ticks: u64) {
    for _ in 0..ticks {
        for id in cluster.ids() {
            cluster.tick(id);
            cluster.snapshot(id);
        }
        while let Some(envelope) = cluster.network.pop_front() {
            cluster.deliver(envelope);
        }
    }
}

/// Three members that have a leader.
fn three_members() -> Cluster {
    let mut cluster = Cluster::new(3, config);
    cluster.ids().into_iter().for_each(|id| cluster.connect(id));
    run(&mut cluster, 100);
    cluster
}

fn leader(cluster: &mut Cluster) -> &mut Raft {
    let id = cluster.leader().unwrap();
    cluster.raft(id).unwrap()
}

#[test]
fn an_acknowledgement_inside_a_span_does_not_advance_the_match_index() {
    let mut cluster = three_members();
    let id = cluster.leader().unwrap();
    let from = cluster.incarnation(NodeId(id.0 % 3 + 1));
    let last = leader(&mut cluster).propose(entry::multi_write_span_payload(3, b"")).unwrap();
    cluster.process_ready(id);
    let raft = leader(&mut cluster);
    let mut matched_after = |matched| {
        let body = MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: false });
        raft.step(from, Message { term: last.term, body });
        raft.status().peers.iter().find(|peer| peer.id == from.id).unwrap().matched
    };
    assert_eq!(matched_after(last.index.prev()), Index(last.index.0 - 3));
    assert_eq!(matched_after(last.index), last.index);
}

#[test]
fn a_deposed_leader_whose_log_ends_inside_a_span_of_its_successor_catches_up() {
    let mut cluster = three_members();
    let deposed = cluster.leader().unwrap();
    let lost = [(); 3].map(|()| leader(&mut cluster).propose(entry::command_payload(b"lost")).unwrap())[2];
    cluster.process_ready(deposed);
    cluster.network.clear();
    cluster.crash(deposed, usize::MAX);
    run(&mut cluster, 100);
    let last = leader(&mut cluster).propose(entry::multi_write_span_payload(8, b"")).unwrap();
    run(&mut cluster, 10);
    cluster.start(deposed);
    assert_eq!(cluster.raft(deposed).unwrap().status().last, lost);
    assert!(leader(&mut cluster).core.log.entry_continues_after_index(lost.index));
    cluster.connect(deposed);
    run(&mut cluster, 20);
    assert_eq!(cluster.raft(deposed).unwrap().status().last, last);
}

#[test]
fn spans_of_the_largest_size_never_pass_the_limit_of_the_log() {
    let mut cluster = three_members();
    let raft = leader(&mut cluster);
    raft.core.config.log_bytes_max = Some(4_000);
    while let Some(body_len) =
        (raft.free_span_bytes() as usize).checked_sub(entry::MULTI_WRITE_SPAN_HEADER_BYTES)
    {
        raft.propose(entry::multi_write_span_payload(2, &vec![1; body_len])).unwrap();
    }
    assert!((3_500..=4_000).contains(&raft.raft_state_bytes()), "{}", raft.raft_state_bytes());
}

#[test]
fn a_follower_commits_and_matches_only_whole_spans() {
    let mut raft = follower_of_two(&[1], 1000);
    let mut append = |prev, commit, entries| {
        from_leader(
            &mut raft,
            2,
            MessageBody::Append(Append { number: 1, prev, commit: Index(commit), entries }),
        );
        raft.ready(&mut NoStore).unwrap();
        raft.check_invariants();
        (raft.status().last.index.0, raft.status().committed.0)
    };
    let span =
        |last, count| vec![Entry::new(Position::new(last, 2), entry::multi_write_span_payload(count, b""))];
    assert_eq!(append(Position::new(1, 1), 1, span(3, 3)), (1, 0), "its index and its span disagree");
    assert_eq!(append(Position::new(1, 1), 3, span(4, 3)), (4, 1));
    assert_eq!(append(Position::new(3, 2), 3, span(5, 2)), (4, 1), "no entry ends at index 3");
    assert_eq!(append(Position::new(4, 2), 4, Vec::new()), (4, 4));
    assert_eq!(append(Position::new(3, 2), 4, span(5, 2)), (4, 4), "it overlaps a committed span");
}

#[test]
fn a_follower_with_small_limits_takes_a_span_of_the_largest_size() {
    for (body_len, expected) in [(60_000, 3), (70_000, 1)] {
        let mut raft = follower_of_two(&[1], 1000);
        raft.core.config.payload_max = 33_000;
        let entries =
            vec![Entry::new(Position::new(3, 2), entry::multi_write_span_payload(2, &vec![1; body_len]))];
        let append = Append { number: 1, prev: Position::new(1, 1), commit: Index(1), entries };
        from_leader(&mut raft, 2, MessageBody::Append(append));
        assert_eq!(raft.status().last.index, Index(expected));
    }
}
