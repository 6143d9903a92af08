//! Worlds that begin on the logs of a stopped cluster of version 1 to 5. Each node migrates its directory, and at version 1
//! a leader must *raise* the static configuration to one with disk ids.
//!
//! No code of an old release runs. `history` makes up what that release would have logged, and `directories` stores a part of
//! it on each disk, with the product's storage code. The checks are told of these logs as if they had seen them being written,
//! so all the usual ones apply. Besides:
//!
//! - No leader appends a command before the raise.
//! - In the end every member has the disk ids, the old cluster id and every key that was committed.
//!
//! The members start at different times, and a leader that has appended the raise often crashes or is cut off at once.

mod directories;
mod history;

use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::raft::Raft;
use raftmap::raft::entry::{EntryKind, entry_kind};
use raftmap::raft::membership::request::AdminRequest;
use raftmap::storage::types::{Batch, Index, Term};

use crate::net::LinkEnd;
use crate::rng::SimRng;
use crate::setup::Setup;
use crate::world::{Event, World};

/// The term of the old cluster's last leader.
const LAST_OLD_TERM: Term = Term(3);
/// The longest time from the append of the raise to the fault that interrupts it: about a sync and a round trip.
const INTERRUPTION_DELAY_MAX: Duration = Duration::from_millis(10);

/// What the old cluster has left.
#[derive(Clone, Copy, Debug)]
pub struct OldLogs {
    /// The cluster version of the committed log.
    pub version: u8,
    /// Whether the log's first command holds the cluster id, as it could at version 1.
    pub has_id_entry: bool,
    /// Whether the members that have all committed entries have replaced most of them by a snapshot.
    pub is_compacted: bool,
    /// What the old cluster was doing when it stopped.
    pub unfinished: Unfinished,
    /// Whether the last machine never returns, so that an administrator must remove it. Only at version 1, whose raise waits for
    /// every voter.
    pub loses_voter: bool,
}

/// The change of configuration at the end of the last leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfinished {
    Nothing,
    /// A raise to this version, which no other member has.
    Raise(u8),
    /// A joint configuration that removes the last node.
    Removal,
    /// A joint configuration that gives the last node its vote.
    Promotion,
}

/// What the checks know about the old cluster.
#[derive(Debug)]
pub struct OldCluster {
    /// The cluster id, if the committed log has one.
    id: Option<ClusterUuid>,
    /// The committed keys that no client touches, each with the index of its put. The key is also the value.
    keys: Vec<(String, Index)>,
    /// How many more raises are interrupted.
    interruptions_left: u64,
    rng: SimRng,
}

impl Setup {
    /// Lets an ordinary world begin on old logs.
    pub(crate) fn on_old_logs(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, "old logs");
        let version = rng.pick(&[1, 1, 1, 2, 3, 4, 5]);
        let may_change_voters = self.faults.membership_changes && self.nodes > 1;

        let unfinished = match rng.below(4) {
            0 => Unfinished::Raise(rng.between(u64::from(version) + 1, 6) as u8),
            1 | 2 if may_change_voters && version > 1 => {
                rng.pick(&[Unfinished::Removal, Unfinished::Promotion])
            }
            _ => Unfinished::Nothing,
        };
        let may_lose_voter = may_change_voters && self.nodes > 2 && version == 1;
        self.old_logs = Some(OldLogs {
            version,
            has_id_entry: rng.below(2) == 0,
            is_compacted: rng.below(3) > 0,
            unfinished,
            loses_voter: may_lose_voter && rng.below(3) == 0,
        });

        // The old keys alone would exceed the smallest quotas.
        self.memory = None;
        // Without an administrator, version 1 takes no writes while a voter is missing.
        self.faults.broken_minority &= version > 1;
        self
    }
}

impl World {
    /// Schedules the start of each node that is left, within a few election timeouts.
    pub(crate) fn start_on_old_logs(&mut self) {
        let mut rng = SimRng::new(self.setup.seed, "old starts");
        for at in 0..self.nodes.len() {
            let delay = self.setup.timing.election_max * rng.pick(&[0, 0, 0, 1, 3]);
            self.schedule_at(delay, Event::Start(at));
        }

        if self.setup.old_logs.is_some_and(|plan| plan.loses_voter) {
            let lost = self.nodes.len() - 1;
            self.retire_node(lost);
            self.queue_admin_request(AdminRequest::Remove(self.nodes[lost].id()));
            self.trace.sometimes("a voter of version 1 was lost for good");
        }
    }

    /// Checks that a batch has no new command under a static configuration. If the batch has a leader's raise, may schedule a fault.
    pub(crate) fn check_batch_on_old_log(&mut self, node_index: usize, batch: &Batch) {
        let (Some(old), Some(process)) = (&mut self.old_cluster, &self.nodes[node_index].process) else {
            return;
        };
        let raft = process.replica.raft();
        let is_static_at = |index| raft.configuration_at(index).is_some_and(|it| it.is_static());

        if batch.snapshot.is_some_and(|mark| mark.reset && mark.snapshot.position.term <= LAST_OLD_TERM) {
            self.trace.sometimes("a snapshot of an old version reset a log");
        }

        let mut has_raise = false;
        for entry in batch.entries.iter().filter(|entry| entry.position.term > LAST_OLD_TERM) {
            let index = entry.position.index;
            let is_command = matches!(entry_kind(&entry.payload), Ok(EntryKind::Command | EntryKind::Span));
            assert!(!(is_command && is_static_at(index)), "entry {index} is a command before the raise");
            has_raise |= is_static_at(index.prev()) && !is_static_at(index);
        }

        let is_leader = process.replica.soft_state().leader == Some(self.nodes[node_index].id());
        if has_raise && is_leader && old.interruptions_left > 0 {
            old.interruptions_left -= 1;
            let delay = old.rng.duration_between(Duration::from_micros(10), INTERRUPTION_DELAY_MAX);
            self.schedule_after(delay, Event::InterruptRaise(node_index));
        }
    }

    /// Crashes the leader that has just appended the raise, or cuts it off from the other nodes.
    pub(crate) fn interrupt_raise(&mut self, node_index: usize) {
        let Some(old) = self.old_cluster.as_mut().filter(|_| self.fault_schedule.is_running()) else {
            return;
        };
        self.checker.election_budget += 2;
        if self.nodes.len() == 1 || old.rng.below(2) == 0 {
            return self.crash_and_restart(node_index);
        }

        let duration = self.setup.timing.election_max * old.rng.pick(&[1, 3]);
        let leader = LinkEnd::Node(node_index);
        let others = (0..self.nodes.len()).filter(|other| *other != node_index).map(LinkEnd::Node);
        self.links.set_cut_links(others.flat_map(|other| [(leader, other), (other, leader)]).collect());
        self.schedule_after(duration, Event::HealLinks);
        self.trace.sometimes("a leader was cut off during the raise");
    }

    /// Counts the crash of the node with this Raft state, if no raise has committed yet.
    pub(crate) fn mark_crash_on_old_log(&mut self, raft: &Raft) {
        let committed = self.checker.committed_configuration();
        if self.old_cluster.is_none() || !committed.is_some_and(|it| it.is_static()) {
            return;
        }
        self.trace.sometimes(if raft.configuration().is_static() {
            "a node crashed before the raise"
        } else {
            "a node crashed during the raise"
        });
    }

    /// Checks at the end that every healthy member has been raised, and has the old cluster id and keys.
    pub(crate) fn check_old_data_survived(&self) {
        let Some(old) = &self.old_cluster else { return };
        for node in self.healthy_nodes() {
            let (id, replica) = (node.id(), &node.process.as_ref().expect("healthy nodes run").replica);
            assert!(replica.raft().configuration().has_disk_ids(), "node {id} ends with static voters");

            let cluster_id = replica.membership().cluster_id();
            assert!(cluster_id.is_some(), "node {id} ends without a cluster id");
            assert!(old.id.is_none() || cluster_id == old.id, "cluster {:?} ends as {cluster_id:?}", old.id);

            let map = replica.map().clone_allowing_blocking_reads();
            for (key, index) in &old.keys {
                let found = map.get(key.as_bytes()).expect("all damage is repaired");
                let is_kept =
                    found.as_ref().is_some_and(|it| it.version == index.0 && it.value == key.as_bytes());
                assert!(is_kept, "{key} was committed at {index}, and node {id} ends with {found:?}");
            }
        }
    }
}
