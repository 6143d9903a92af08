//! A core at its limits: of terms, disk time, disk space, members and pending reads.

use std::sync::Arc;

use raftmap_storage::types::{Batch, Entry, Index, NodeId, Position, SnapshotId};

use super::units::{NoStore, drain_messages, follower_of_two, from_leader as from_peer, restored, started};
use crate::raft::entry::{self, VOTERS_MAX};
use crate::raft::membership::configuration::{Configuration, WILDCARD_DISK_ID};
use crate::raft::message::TERM_MAX;
use crate::raft::role::read_index::PENDING_READS_MAX;
use crate::raft::{
    Append, AppendOutcome, EvictedEntries, EvictedReadError, Incarnation, MessageBody, PersistedRaftState,
    Raft, ReadIndexError, RoleKind,
};

/// No term follows the maximum, so no election can start in it.
#[test]
fn a_node_in_the_maximum_term_does_not_campaign() {
    let at = |term| {
        let mut raft = started(restored(&[1], term));
        (0..1_000).for_each(|_| raft.tick());
        raft.check_invariants();
        raft.ready(&mut NoStore).unwrap().messages.len()
    };
    assert!(at(TERM_MAX.0 - 1) > 0);
    assert_eq!(at(TERM_MAX.0), 0);
}

/// The candidate cannot start another term.
#[test]
fn a_candidate_that_loses_in_the_maximum_term_stops_campaigning() {
    let mut raft = started(restored(&[1], TERM_MAX.0 - 1));
    while raft.soft_state().role != RoleKind::PreCandidate {
        raft.tick();
    }
    from_peer(&mut raft, TERM_MAX.0, MessageBody::PreVoteReply { granted: true });
    assert_eq!(drain_messages(&mut raft).len(), 2, "a pre-vote request and a vote request");
    assert_eq!((raft.soft_state().role, raft.soft_state().term), (RoleKind::Candidate, TERM_MAX));
    (0..1_000).for_each(|_| raft.tick());
    raft.check_invariants();
    assert_eq!(raft.soft_state().role, RoleKind::Follower);
    assert_eq!(raft.ready(&mut NoStore).unwrap().messages, []);
}

/// A store whose reads never complete.
struct HungStore;

impl EvictedEntries for HungStore {
    fn read(&mut self, _: Index, _: Index, _: usize) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        Ok(None)
    }
}

/// Runs a leader of two whose reads of committed entries hang. Returns it, and the ticks until it stepped down.
fn lead_with_hung_reads(syncs: bool) -> (Raft, u32) {
    let on_disk = PersistedRaftState { tail: vec![], sealed_through: Index(1), ..restored(&[1], 1) };
    let mut raft = started(on_disk);
    let hear = |raft: &mut Raft, body, syncs| {
        from_peer(raft, 2, body);
        if let Some((number, _)) = raft.ready(&mut HungStore).unwrap().batch.filter(|_| syncs) {
            raft.on_durable(number);
        }
    };
    while raft.soft_state().role != RoleKind::PreCandidate {
        raft.tick();
    }
    hear(&mut raft, MessageBody::PreVoteReply { granted: true }, true);
    hear(&mut raft, MessageBody::VoteReply { granted: true }, true);
    hear(
        &mut raft,
        MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(2), full: false }),
        true,
    );
    assert_eq!((raft.status().committed, raft.soft_state().role), (Index(2), RoleKind::Leader));
    let mut ticks = 0;
    while raft.soft_state().role == RoleKind::Leader && ticks < 1_000 {
        raft.tick();
        hear(&mut raft, MessageBody::HeartbeatReply { round: 0, stuck: false }, syncs);
        ticks += 1;
    }
    (raft, ticks)
}

/// The leader cannot apply entries, so every client read would wait.
#[test]
fn a_leader_whose_log_read_hangs_steps_down_and_campaigns_only_after_the_read() {
    let (mut raft, ticks) = lead_with_hung_reads(true);
    assert_eq!(ticks, 81, "eight of the shortest election timeouts");
    (0..1_000).for_each(|_| raft.tick());
    assert_eq!(raft.soft_state().role, RoleKind::Follower);
    raft.on_evicted_read();
    (0..20).for_each(|_| raft.tick());
    assert_eq!(raft.soft_state().role, RoleKind::PreCandidate);
}

/// With a read-only load, no write would reveal the hung disk.
#[test]
fn a_leader_waiting_for_a_log_read_probes_its_disk_and_steps_down_sooner() {
    assert_eq!(lead_with_hung_reads(false).1, 21);
}

/// The follower skips the entries and reports that it is full, but accepts a new leader's no-op. It reports once when there is
/// space again.
#[test]
fn a_follower_with_a_full_disk_accepts_a_no_op_but_no_commands() {
    let mut raft = follower_of_two(&[1], 1000);
    let bodies =
        |raft: &mut Raft| drain_messages(raft).into_iter().map(|sent| sent.message.body).collect::<Vec<_>>();
    let append = |raft: &mut Raft, index, payload| {
        let prev = Position::new(index - 1, if index == 2 { 1 } else { 2 });
        let entries = vec![Entry::new(Position::new(index, 2), payload)];
        from_peer(raft, 2, MessageBody::Append(Append { number: 1, prev, commit: Index(0), entries }));
        bodies(raft)
    };
    let accepted = |matched, full| {
        [MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(matched), full })].to_vec()
    };
    raft.set_disk_full(true);
    assert_eq!(append(&mut raft, 2, entry::no_op_payload()), accepted(2, false));
    assert_eq!(append(&mut raft, 3, entry::command_payload(b"x")), accepted(2, true));
    assert_eq!(raft.status().last, Position::new(2, 2));
    raft.set_disk_full(true);
    assert_eq!(bodies(&mut raft), []);
    raft.set_disk_full(false);
    assert_eq!(bodies(&mut raft), accepted(2, false));
    raft.set_disk_full(false);
    assert_eq!(bodies(&mut raft), []);
    assert_eq!(append(&mut raft, 3, entry::command_payload(b"x")), accepted(3, false));
}

/// The file that is being created may find no space, and an entry that waited for it would block every later vote.
#[test]
fn an_entry_beyond_the_preallocated_space_is_accepted_only_if_a_spare_segment_is_expected() {
    let mut raft = follower_of_two(&[1], 1000);
    let append = |raft: &mut Raft| {
        let entries = vec![Entry::new(Position::new(2, 2), entry::command_payload(&[0; 200]))];
        let append = Append { number: 1, prev: Position::new(1, 1), commit: Index(0), entries };
        from_peer(raft, 2, MessageBody::Append(append));
        let (number, batch) = raft.ready(&mut NoStore).unwrap().batch.expect("a sync brings the next report");
        raft.on_durable(number);
        batch.entries.len()
    };
    raft.set_preallocated_bytes(Some(100), false);
    assert_eq!([append(&mut raft), append(&mut raft)], [0, 0]);
    raft.set_preallocated_bytes(Some(100), true);
    assert_eq!(append(&mut raft), 1);
}

#[test]
fn a_truncated_entry_in_an_unsynced_batch_still_counts_as_used_disk_space() {
    let mut raft = follower_of_two(&[1], 1000);
    let append = |raft: &mut Raft, prev: Position, term, payload| {
        let entries = vec![Entry::new(Position::new(prev.index.0 + 1, term), payload)];
        from_peer(raft, term, MessageBody::Append(Append { number: 1, prev, commit: Index(0), entries }));
        raft.ready(&mut NoStore).unwrap();
        raft.status().last
    };
    append(&mut raft, Position::new(1, 1), 2, entry::command_payload(&[0; 1_000]));
    let no_op = append(&mut raft, Position::new(1, 1), 3, entry::no_op_payload());
    raft.set_preallocated_bytes(Some(1_500), true);
    assert_eq!(append(&mut raft, no_op, 3, entry::command_payload(&[0; 1_000])), no_op);
    assert_eq!(append(&mut raft, no_op, 3, entry::command_payload(&[0; 100])), Position::new(3, 3));
}

/// The limit is that of a bootstrap entry.
#[test]
fn a_snapshot_with_too_many_voters_is_dropped() {
    for (voters, taken) in [(VOTERS_MAX, true), (VOTERS_MAX + 1, false)] {
        let mut raft = follower_of_two(&[1], 1000);
        let snapshot = SnapshotId { position: Position::new(9, 2), length: 1, digest: [0; 32] };
        let configuration =
            Arc::new(Configuration::from_bootstrap_voters(&(1..=voters as u64).map(NodeId).collect()));
        from_peer(&mut raft, 2, MessageBody::InstallSnapshot { snapshot, configuration });
        let status = raft.status();
        assert_eq!((status.committed == Index(9), status.dropped == 0), (taken, taken), "{voters} voters");
    }
}

/// The driver may still be sending a file to a node that was removed.
#[test]
fn a_snapshot_transfer_result_for_a_non_member_is_ignored() {
    let mut raft = leader_of_two();
    let _ = raft.ready(&mut NoStore).unwrap();
    let before = raft.status();
    raft.on_snapshot_transfer_result(Incarnation { id: NodeId(9), disk: WILDCARD_DISK_ID }, Err(()));
    raft.check_invariants();
    assert_eq!((raft.status(), raft.has_ready()), (before, false));
}

#[test]
fn reads_beyond_the_pending_limit_are_refused_as_busy() {
    let (mut raft, mut taken) = (leader_of_two(), 1);
    let refusal = loop {
        match raft.read_index() {
            Ok(_) => taken += 1,
            Err(refusal) => break refusal,
        }
        assert!(taken <= PENDING_READS_MAX, "pending reads are not limited");
    };
    assert_eq!((taken, refusal), (PENDING_READS_MAX, ReadIndexError::Busy { max: PENDING_READS_MAX }));
}

/// Nothing is written to a full disk, so only a probe can reveal that it hangs.
#[test]
fn a_leader_with_a_full_disk_probes_it_and_steps_down_if_the_probe_hangs() {
    let mut raft = leader_of_two();
    let mut asked = Vec::new();
    for (no_space, ends) in [(false, 0), (true, 1)] {
        raft.set_disk_full(no_space);
        for _ in 0..10 {
            raft.tick();
            from_peer(&mut raft, 2, MessageBody::HeartbeatReply { round: 0, stuck: false });
            asked.extend(raft.ready(&mut NoStore).unwrap().batch);
        }
        assert_eq!(asked.len(), ends, "{asked:?}");
    }
    let (number, batch) = asked.remove(0);
    assert_eq!(batch, Batch::default());
    raft.on_durable(number);
    for _ in 0..100 {
        raft.tick();
        from_peer(&mut raft, 2, MessageBody::HeartbeatReply { round: 0, stuck: false });
        asked.extend(raft.ready(&mut NoStore).unwrap().batch);
    }
    assert_eq!(
        (asked.len(), raft.soft_state().role),
        (1, RoleKind::Follower),
        "the second probe never completes"
    );
}

/// A leader also probes its disk when it cannot commit: proposals then wait for the followers, so no write tests the disk.
#[test]
fn a_leader_that_cannot_commit_probes_its_disk_and_steps_down_if_the_probe_hangs() {
    let mut raft = leader_of_two();
    raft.propose(entry::command_payload(b"x")).unwrap();
    let (number, _) = raft.ready(&mut NoStore).unwrap().batch.expect("the entry");
    raft.on_durable(number);
    let mut asked = Vec::new();
    for _ in 0..100 {
        raft.tick();
        from_peer(&mut raft, 2, MessageBody::HeartbeatReply { round: 0, stuck: false });
        asked.extend(raft.ready(&mut NoStore).unwrap().batch);
    }
    assert_eq!((asked.len(), raft.soft_state().role), (1, RoleKind::Follower), "{asked:?}");
}

/// A healthy disk takes longer for more bytes: 64 KiB a tick is fast enough.
#[test]
fn a_leader_gives_its_disk_more_time_for_a_large_write() {
    let ticks_until_step_down = |bytes: usize| {
        let mut raft = leader_of_two();
        raft.propose(entry::command_payload(&vec![0; bytes])).unwrap();
        let ticks = (1..200).find(|_| {
            raft.tick();
            from_peer(&mut raft, 2, MessageBody::HeartbeatReply { round: 0, stuck: false });
            raft.ready(&mut NoStore).unwrap();
            raft.soft_state().role == RoleKind::Follower
        });
        ticks.expect("the leader steps down, since the write never completes")
    };
    assert_eq!(ticks_until_step_down(1_000_000) - ticks_until_step_down(1), 15);
}

/// A leader that has committed its no-op, and has one pending read.
fn leader_of_two() -> Raft {
    let mut raft = follower_of_two(&[1], 1000);
    for _ in 0..100 {
        raft.tick();
        for sent in drain_messages(&mut raft) {
            let body = match &sent.message.body {
                MessageBody::PreVote { .. } => MessageBody::PreVoteReply { granted: true },
                MessageBody::Vote { .. } => MessageBody::VoteReply { granted: true },
                MessageBody::Append(Append { prev, entries, .. }) => {
                    let matched = entries.last().map_or(prev.index, |entry| entry.position.index);
                    MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: false })
                }
                _ => continue,
            };
            from_peer(&mut raft, sent.message.term.0, body);
        }
        if raft.read_index().is_ok() {
            return raft;
        }
    }
    panic!("the node did not become leader");
}
