//! The core's parts in isolation, at their edge cases.

mod disk;
mod log;
mod progress;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{
    Entry, EntryMeta, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark, Term, frame_len,
};

use super::harness::cluster::{Voters, config, configuration_of_voters, disk_id, skip_startup_check};
use crate::raft::config::{PersistedRaftState, RaftConfigError};
use crate::raft::disk::DurabilityTracker;
use crate::raft::entry::VOTERS_MAX;
use crate::raft::log::{EntryBatchLimits, RaftLog};
use crate::raft::membership::configuration::Configuration;
use crate::raft::role::progress::{AppendRejectionEffect, FollowerProgress, ReplicationMode};
use crate::raft::role::read_index::UnconfirmedReads;
use crate::raft::{
    Append, AppendOutcome, BatchNumber, EvictedEntries, EvictedReadError, Incarnation, Message, MessageBody,
    Outbound, Raft, RaftConfig, ReadId, entry,
};

const IN_TERM_1: HardState = HardState { term: Term(1), vote: None };

fn limits(count_max: usize, bytes_max: usize) -> EntryBatchLimits {
    EntryBatchLimits { count_max, bytes_max }
}

fn entry_of_size(index: u64, term: u64, size: usize) -> Entry {
    Entry::new(Position::new(index, term), Bytes::from(vec![1; size]))
}

/// A log of these terms from index 1 on, ten bytes each, with a heap of `tail` bytes.
fn log(terms: &[u64], tail: usize) -> RaftLog {
    let mut log = RaftLog::new(Position::ZERO, Vec::new(), Vec::new(), Index(0), tail);
    terms.iter().zip(1..).for_each(|(term, index)| log.append(entry_of_size(index, *term, 10)));
    log
}

/// A store that returns the given entries.
struct Store(Vec<Entry>);

impl EvictedEntries for Store {
    fn read(&mut self, from: Index, _: Index, _: usize) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        Ok(Some(self.0.iter().filter(|entry| entry.position.index >= from).cloned().collect()))
    }
}

pub(super) struct NoStore;

impl EvictedEntries for NoStore {
    fn read(&mut self, _: Index, _: Index, _: usize) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        Err(EvictedReadError::from_store_error("no such segment"))
    }
}

fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.position.index.0).collect()
}

#[test]
fn reads_share_rounds_and_are_confirmed_once() {
    let mut reads = UnconfirmedReads::default();
    assert!(!reads.try_begin_round(Index(1)), "no read is waiting");
    reads.add(ReadId(1));
    reads.add(ReadId(2));
    assert!(reads.try_begin_round(Index(7)));
    reads.add(ReadId(3));
    assert!(!reads.try_begin_round(Index(8)), "one round at a time");
    assert_eq!(reads.confirm(0), []);
    assert_eq!(reads.confirm(1), [(ReadId(1), Index(7)), (ReadId(2), Index(7))]);
    assert_eq!(reads.confirm(1), []);
    assert!(reads.try_begin_round(Index(9)));
    reads.add(ReadId(4));
    assert_eq!(reads.abandon().collect::<Vec<_>>(), [ReadId(3), ReadId(4)]);
}

#[test]
fn an_invalid_raft_config_is_refused_with_its_reason() {
    let good = config(NodeId(1));
    assert_eq!(good.validate(), Ok(()));
    let check = |change: &dyn Fn(&mut crate::raft::RaftConfig), expected: RaftConfigError| {
        let mut config = good.clone();
        change(&mut config);
        assert_eq!(config.validate(), Err(expected));
    };
    check(&|config| config.id = NodeId(0), RaftConfigError::NodeIdZero);
    check(&|config| config.append_bytes_max = 0, RaftConfigError::Zero { field: "append_bytes_max" });
    check(&|config| config.log_bytes_max = Some(0), RaftConfigError::Zero { field: "log_bytes_max" });
    check(&|config| config.election_ticks = (9, 8), RaftConfigError::ElectionRange { min: 9, max: 8 });
    check(
        &|config| config.election_ticks = (3, 8),
        RaftConfigError::ElectionTooShort { heartbeat: 3, election: 3 },
    );
}

pub(super) fn restored(terms: &[u64], term: u64) -> PersistedRaftState {
    let log = terms.iter().map(|term| EntryMeta { term: Term(*term), payload_len: 10 }).collect();
    let tail = terms.iter().zip(1..).map(|(term, index)| entry_of_size(index, *term, 10)).collect();
    let configuration = configuration_of_voters(Voters::WithDiskIds, &[NodeId(1), NodeId(2)].into());
    PersistedRaftState {
        hard_state: HardState { term: Term(term), vote: None },
        membership: configuration.membership(),
        configurations: vec![(Index(0), configuration.into())],
        log,
        tail,
        ..PersistedRaftState::default()
    }
}

#[test]
fn inconsistent_restored_state_is_refused_at_startup() {
    let start = |restored| Raft::new(config(NodeId(1)), restored);
    let refused = |restored| match start(restored) {
        Ok(_) => panic!("started"),
        Err(RaftConfigError::Restored { at, what }) => (at.index.0, what),
        Err(other) => panic!("{other}"),
    };
    assert!(start(restored(&[1, 2, 2], 2)).is_ok());
    assert_eq!(refused(restored(&[1, 2, 1], 2)), (3, "the term goes back"));
    assert_eq!(refused(restored(&[1, 2, 3], 2)), (3, "its term is above the node's"));
    let mut short = restored(&[1, 1, 1], 1);
    short.tail.remove(0);
    assert_eq!(refused(short.clone()), (1, "the entry is neither sealed nor in memory"));
    short.sealed_through = Index(1);
    assert!(start(short.clone()).is_ok());
    short.tail[1] = entry_of_size(3, 1, 11);
    assert_eq!(refused(short), (3, "the entry differs from its metadata"));
    let mut long = restored(&[1, 1], 1);
    long.log.pop();
    assert_eq!(refused(long), (1, "the tail has more entries than the log"));
    let mut moved = restored(&[1, 1], 1);
    moved.tail[0] = entry_of_size(7, 1, 10);
    assert_eq!(refused(moved), (1, "the entry differs from its metadata"));
    let mut crowd = restored(&[1], 1);
    crowd.membership.voters = (1..=VOTERS_MAX as u64 + 1).map(NodeId).collect();
    assert!(matches!(start(crowd), Err(RaftConfigError::TooManyVoters { count: 65 })));
    let mut stranger = restored(&[1], 1);
    stranger.membership.voters = [NodeId(2)].into();
    stranger.configurations.clear();
    assert!(matches!(start(stranger), Err(RaftConfigError::NotAVoter { .. })));
}

#[test]
fn committed_entries_are_delivered_after_a_failed_log_read_is_retried() {
    let mut restored = restored(&[1, 1, 1], 1);
    let alone = configuration_of_voters(Voters::WithDiskIds, &[NodeId(1)].into());
    restored.configurations = vec![(Index(0), alone.into())];
    restored.tail.clear();
    restored.sealed_through = Index(3);
    let mut raft = started(restored);
    raft.tick(); // alone, it leads at once
    let mut store = Store((1..=3).map(|index| entry_of_size(index, 1, 10)).collect());
    let number = raft.ready(&mut store).unwrap().batch.unwrap().0;
    raft.on_durable(number);
    assert!(raft.ready(&mut NoStore).is_err());
    assert!(raft.has_ready());
    assert_eq!(indexes(&raft.ready(&mut store).unwrap().committed), [1, 2, 3]);
    assert_eq!(indexes(&raft.ready(&mut NoStore).unwrap().committed), [4], "the no-op is in memory");
    assert!(!raft.has_ready());
}

pub(super) fn follower_of_two(terms: &[u64], tail_bytes: usize) -> Raft {
    let restored = restored(terms, *terms.last().unwrap());
    let mut raft = Raft::new(RaftConfig { tail_bytes, ..config(NodeId(1)) }, restored).unwrap();
    skip_startup_check(&mut raft);
    raft
}

/// Node 1 on this state, past its startup check.
pub(super) fn started(restored: PersistedRaftState) -> Raft {
    let mut raft = Raft::new(config(NodeId(1)), restored).unwrap();
    skip_startup_check(&mut raft);
    raft
}

/// Syncs every batch, and returns all messages that the core sends.
pub(super) fn drain_messages(raft: &mut Raft) -> Vec<Outbound> {
    let mut output = Vec::new();
    while raft.has_ready() {
        let ready = raft.ready(&mut NoStore).unwrap();
        output.extend(ready.messages);
        if let Some((number, _)) = ready.batch {
            raft.on_durable(number);
        }
    }
    output
}

pub(super) fn from_leader(raft: &mut Raft, term: u64, body: MessageBody) {
    let from = Incarnation { id: NodeId(2), disk: disk_id(NodeId(2), 1) };
    raft.step(from, Message { term: Term(term), body });
    raft.check_invariants();
}

#[test]
fn a_late_seal_report_does_not_evict_entries_that_replaced_the_sealed_entries() {
    let mut raft = follower_of_two(&[1, 1, 1], 0);
    let entries = vec![Entry::new(Position::new(2, 2), entry::command_payload(b"new"))];
    let prev = Position::new(1, 1);
    from_leader(
        &mut raft,
        2,
        MessageBody::Append(Append { number: 1, prev, commit: Index(0), entries: entries.clone() }),
    );
    raft.mark_evictable_through(Index(3));
    let (number, batch) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    assert_eq!(batch.entries, entries);
    raft.mark_evictable_through(Index(3));
    raft.on_durable(number);
    raft.check_invariants();
}

/// Entries that one leader sent and the next one cut before they were written are not acknowledged.
#[test]
fn entries_truncated_before_their_write_are_not_acknowledged() {
    let mut raft = follower_of_two(&[1], 1000);
    let entry = |term, index| Entry::new(Position::new(index, term), entry::command_payload(b"x"));
    let append = |entries| {
        MessageBody::Append(Append { number: 1, prev: Position::new(1, 1), commit: Index(0), entries })
    };
    from_leader(&mut raft, 2, append(Vec::new()));
    from_leader(&mut raft, 2, append(vec![entry(2, 2), entry(2, 3)]));
    from_leader(&mut raft, 3, append(vec![entry(3, 2)]));
    let (number, batch) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    assert_eq!(batch.entries, [entry(3, 2)]);
    raft.on_durable(number);
    let output = drain_messages(&mut raft);
    let output: Vec<_> = output.iter().map(|sent| (sent.message.term.0, &sent.message.body)).collect();
    let accepted =
        |matched| MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(matched), full: false });
    assert_eq!(
        output,
        [(2, &accepted(1)), (3, &accepted(2))],
        "the acknowledgement of the remaining entry is kept"
    );
}

/// Entries that a snapshot replaced before they were written are not acknowledged.
#[test]
fn entries_dropped_by_a_snapshot_before_their_write_are_not_acknowledged() {
    let mut raft = follower_of_two(&[1], 1000);
    let entries = (2..=4).map(|index| entry_of_size(index, 2, 10)).collect();
    let prev = Position::new(1, 1);
    from_leader(&mut raft, 2, MessageBody::Append(Append { number: 1, prev, commit: Index(0), entries }));
    let snapshot = SnapshotId { position: Position::new(3, 3), length: 1, digest: [0; 32] };
    let configuration = Arc::new(Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into()));
    from_leader(&mut raft, 3, MessageBody::InstallSnapshot { snapshot, configuration });
    let output = drain_messages(&mut raft);
    let output: Vec<_> = output.iter().map(|sent| (sent.message.term.0, &sent.message.body)).collect();
    let accepted = MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(3), full: false });
    assert_eq!(output, [(3, &accepted)], "entry 4 was never on this disk");
}

#[test]
fn an_append_is_ignored_while_a_snapshot_resets_the_log() {
    let mut raft = follower_of_two(&[1, 1, 1], 1000);
    let snapshot = SnapshotId { position: Position::new(9, 2), length: 1, digest: [0; 32] };
    let configuration = Arc::new(Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into()));
    from_leader(&mut raft, 2, MessageBody::InstallSnapshot { snapshot, configuration });
    let append = MessageBody::Append(Append {
        number: 1,
        prev: snapshot.position,
        commit: Index(9),
        entries: vec![Entry::new(Position::new(10, 2), entry::command_payload(b"next"))],
    });
    from_leader(&mut raft, 2, append.clone());
    let (number, batch) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    assert_eq!(batch.snapshot, Some(SnapshotMark { snapshot, reset: true }));
    assert_eq!(batch.entries, []);
    raft.on_durable(number);
    assert_eq!(drain_messages(&mut raft).len(), 1, "the ignored append is not acknowledged");
    // The resent append is accepted.
    from_leader(&mut raft, 2, append);
    assert_eq!(indexes(&raft.ready(&mut NoStore).unwrap().batch.unwrap().1.entries), [10]);
}

#[test]
fn an_older_local_snapshot_is_ignored_after_a_newer_snapshot() {
    let mut raft = follower_of_two(&[1, 1, 1], 1000);
    let snapshot = |index| SnapshotId { position: Position::new(index, 1), length: 1, digest: [0; 32] };
    from_leader(
        &mut raft,
        1,
        MessageBody::Append(Append {
            number: 1,
            prev: Position::new(3, 1),
            commit: Index(3),
            entries: Vec::new(),
        }),
    );
    assert_eq!(raft.ready(&mut NoStore).unwrap().committed.len(), 3);
    raft.on_applied(Index(3));
    raft.snapshot_published(snapshot(3));
    raft.snapshot_published(snapshot(2));
    let (number, batch) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    assert_eq!(batch.snapshot, Some(SnapshotMark { snapshot: snapshot(3), reset: false }));
    assert!(!raft.has_ready());
    raft.on_durable(number);
    assert_eq!(raft.status().snapshot, Index(3));
    assert_eq!(raft.raft_state_bytes(), frame_len(16));
    raft.snapshot_published(snapshot(2));
    assert!(!raft.has_ready());
}

#[test]
fn a_local_snapshot_is_ignored_after_a_leader_snapshot_has_reset_the_log() {
    let mut raft = follower_of_two(&[1, 1, 1], 1000);
    let newer = SnapshotId { position: Position::new(9, 2), length: 1, digest: [0; 32] };
    let configuration = Arc::new(Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into()));
    from_leader(&mut raft, 2, MessageBody::InstallSnapshot { snapshot: newer, configuration });
    // This snapshot was being written when the leader's arrived, and belongs to the dropped log.
    raft.snapshot_published(SnapshotId { position: Position::new(3, 1), length: 1, digest: [0; 32] });
    let (_, batch) = raft.ready(&mut NoStore).unwrap().batch.unwrap();
    assert_eq!(batch.snapshot, Some(SnapshotMark { snapshot: newer, reset: true }));
}

#[test]
#[should_panic(expected = "snapshot at 3@1, applied 0")]
fn publishing_a_snapshot_beyond_the_applied_index_panics() {
    let mut raft = follower_of_two(&[1, 1, 1], 1000);
    raft.snapshot_published(SnapshotId { position: Position::new(3, 1), length: 1, digest: [0; 32] });
}

#[test]
fn an_append_with_an_oversized_entry_is_dropped() {
    let mut raft = follower_of_two(&[1], usize::MAX);
    let max = raft.core.config.payload_max;
    let append = |size| {
        MessageBody::Append(Append {
            number: 1,
            prev: Position::new(1, 1),
            commit: Index(0),
            entries: vec![entry_of_size(2, 2, size)],
        })
    };
    from_leader(&mut raft, 2, append(max + 1));
    assert_eq!((raft.status().last, raft.status().dropped), (Position::new(1, 1), 1));
    from_leader(&mut raft, 2, append(max));
    assert_eq!((raft.status().last, raft.status().dropped), (Position::new(2, 2), 1));
}

#[test]
fn the_acknowledgement_of_a_sent_snapshot_is_awaited_until_a_timeout() {
    let mut peer = FollowerProgress::new(Index(9), limits(8, 1_000), 0);
    assert!(!peer.awaits_snapshot(0, 50));
    peer.on_snapshot_requested(Index(0));
    assert!(peer.awaits_snapshot(1_000, 50), "the driver will report the result");
    peer.on_snapshot_result(Ok(Index(5)), 100);
    assert!(peer.awaits_snapshot(150, 50));
    assert!(!peer.awaits_snapshot(151, 50));
    peer.on_snapshot_requested(Index(0));
    peer.on_snapshot_result(Err(()), 200);
    assert!(!peer.awaits_snapshot(200, 50));
}

/// Each try reads the whole file, and may fill the follower's disk.
#[test]
fn repeated_snapshot_failures_double_the_backoff_up_to_a_cap() {
    let mut peer = FollowerProgress::new(Index(9), limits(8, 1_000), 0);
    peer.recent_active = true;
    let fail = |peer: &mut FollowerProgress| {
        peer.on_snapshot_requested(Index(0));
        peer.on_snapshot_result(Err(()), 0);
        (1..).find(|ticks| peer.should_retry_snapshot(*ticks, 10))
    };
    let rests: Vec<_> = (0..6).map_while(|_| fail(&mut peer)).collect();
    assert_eq!(rests, [10, 20, 40, 80, 80, 80]);
    peer.on_snapshot_requested(Index(0));
    peer.on_snapshot_result(Ok(Index(5)), 0);
    assert_eq!(fail(&mut peer), Some(10));
}

/// Otherwise, under enough write load, each snapshot would be outdated on arrival.
#[test]
fn entries_after_a_snapshot_are_retained_while_an_empty_member_receives_it() {
    let mut peer = FollowerProgress::new(Index(9), limits(8, 1_000), 0);
    peer.on_snapshot_requested(Index(5));
    (0..2).for_each(|_| peer.on_quorum_check()); // a new follower counts as heard
    for _ in 0..10 {
        peer.on_empty_log();
        peer.on_quorum_check();
        assert_eq!((peer.first_needed_index(), peer.is_recently_active()), (Some(Index(6)), false));
    }
    (0..4).for_each(|_| peer.on_quorum_check());
    assert_eq!(peer.first_needed_index(), None, "the follower has timed out");
}

#[test]
fn a_full_follower_that_needs_a_snapshot_takes_the_entries_that_its_leader_must_commit_first() {
    for (needs_snapshot, expected) in [(false, 2), (true, 3)] {
        let mut raft = follower_of_two(&[1], 1000);
        let append = |prev, commit| {
            let entries =
                vec![Entry::new(Position::new(prev + 1, 1), crate::raft::entry::command_payload(b"old"))];
            MessageBody::Append(Append {
                number: prev,
                prev: Position::new(prev, 1),
                commit: Index(commit),
                entries,
            })
        };
        from_leader(&mut raft, 2, append(1, 2));
        raft.set_log_bound(Some(1));
        raft.set_needs_snapshot(needs_snapshot);
        from_leader(&mut raft, 2, append(2, 0));
        assert_eq!(raft.status().last.index, Index(expected));
    }
}
