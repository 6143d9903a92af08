//! Stores an old cluster's history on the nodes' disks, each member's part in its own data directory.
//!
//! The *holders* are a quorum that has every committed entry. The first of them was the last leader, and has the whole tail.
//! The other members lag, and one of them may have the branch.

use raftmap::raft::entry::CONFIGURATION;
use raftmap::replica::membership::files::{ClusterRecord, StateFileWrite};
use raftmap::server::io::snapshot::save;
use raftmap::server::io::state_files::StateFiles;
use raftmap::server::start::open::sync_all_queued;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, HardState, SnapshotMark};
use raftmap::storage::{DataDirIdentity, Wal, open_keeping};
use raftmap::wire::cluster::CommittedEntryFingerprint;

use super::history::{OldHistory, Step};
use super::{LAST_OLD_TERM, OldCluster, OldLogs, Unfinished};
use crate::atlas::majority_size;
use crate::node::{CLUSTER, SimNode};
use crate::rng::SimRng;
use crate::world::World;

/// What one member has stored.
struct MemberLog<'a> {
    /// The member's entries, from index 1.
    steps: &'a [Step],
    /// How many of the entries the member knew to be committed, and has applied.
    applied: usize,
    /// Whether a snapshot replaces the applied entries.
    is_compacted: bool,
    hard_state: HardState,
}

impl World {
    /// Puts the logs of `plan` onto the empty disks, and tells the checks of them.
    pub(crate) fn store_old_logs(&mut self, plan: OldLogs) {
        let mut rng = SimRng::new(self.setup.seed, "old history");
        let wals: Vec<Wal<ModelFs>> = self.nodes.iter_mut().map(create_directory).collect();
        let history = OldHistory::draw(plan, &self.nodes, self.setup.limits, &mut rng);

        let logs = self.draw_member_logs(plan, &history, &mut rng);
        for (at, wal) in wals.into_iter().enumerate() {
            self.store_member_log(at, wal, &logs[at], &history);
            self.nodes[at].disk.set_directory_format(self.nodes[at].dir(), plan.version.into());
        }

        for step in &history.trunk[..history.committed] {
            let (position, configuration) = (step.entry.position, &step.configuration);
            let mark = (position.term, step.entry.payload_crc);
            let checked = self.checker.check_committed_entry(
                &self.nodes,
                &[configuration],
                position.index,
                mark,
                position.term,
            );
            self.expect_check(checked);
            let checked = self.checker.configurations.check_no_dropped_disk_returns(
                &self.nodes,
                position.index,
                configuration,
            );
            self.expect_check(checked);
        }
        self.checker.max_term = LAST_OLD_TERM;
        self.checker.election_budget = LAST_OLD_TERM.0;

        self.mark_old_logs(plan, &history);
        let interruptions_left = rng.below(4);
        self.old_cluster = Some(OldCluster { id: history.id, keys: history.keys, interruptions_left, rng });
    }

    /// Draws each node's part of the history, in the order of the nodes.
    fn draw_member_logs<'a>(
        &mut self,
        plan: OldLogs,
        history: &'a OldHistory,
        rng: &mut SimRng,
    ) -> Vec<MemberLog<'a>> {
        let OldHistory { trunk, shared, committed, .. } = history;
        let joiner = (plan.unfinished == Unfinished::Promotion).then_some(self.nodes.len() - 1);
        let voters = rng.permutation(self.nodes.len() - usize::from(joiner.is_some()));
        let holders = &voters[..majority_size(voters.len())];
        let with_branch = voters.get(holders.len()).copied().filter(|_| rng.below(2) == 0);
        let last_vote = HardState { term: LAST_OLD_TERM, vote: Some(self.nodes[holders[0]].id()) };
        let tail_end = trunk.len() - usize::from(matches!(plan.unfinished, Unfinished::Raise(_)));
        let mut between = |low: usize, high: usize| rng.between(low as u64, high as u64) as usize;

        let mut logs = Vec::new();
        for at in 0..self.nodes.len() {
            let log = if Some(at) == joiner {
                // A joiner's log begins with the leader's snapshot.
                let steps = &trunk[..between(*committed, tail_end)];
                MemberLog { steps, applied: *committed, is_compacted: true, hard_state: last_vote }
            } else if holders.contains(&at) {
                let end = if at == holders[0] { trunk.len() } else { between(*committed, tail_end) };
                let applied = between(shared + 1, *committed);
                MemberLog {
                    steps: &trunk[..end],
                    applied,
                    is_compacted: plan.is_compacted,
                    hard_state: last_vote,
                }
            } else {
                let steps = if Some(at) == with_branch {
                    self.trace.sometimes("old logs differed at an index");
                    &history.branch
                } else {
                    &trunk[..between(1, *committed)]
                };
                let hard_state = HardState { term: steps[steps.len() - 1].entry.position.term, vote: None };
                let applied = between(1, steps.len().min(*shared));
                MemberLog { steps, applied, is_compacted: false, hard_state }
            };
            logs.push(log);
        }
        logs
    }

    /// Writes one member's log, snapshot and file `CLUSTER`.
    fn store_member_log(
        &mut self,
        node_index: usize,
        mut wal: Wal<ModelFs>,
        log: &MemberLog<'_>,
        history: &OldHistory,
    ) {
        let node = &mut self.nodes[node_index];
        let entries = Vec::from_iter(log.steps.iter().map(|step| step.entry.clone()));
        let newest = &log.steps[log.steps.len() - 1].configuration;
        node.configuration = Some(newest.clone());
        if let Some(model) = &mut self.model {
            model.record_written(&entries);
        }

        let mut batches = vec![Batch { hard_state: Some(log.hard_state), entries, ..Batch::default() }];
        if log.is_compacted {
            let Step { map, configuration, .. } = &log.steps[log.applied - 1];
            let image = map.snapshot_image();
            let written = save::write_snapshot(
                &node.disk,
                node.dir(),
                CLUSTER,
                &image,
                configuration,
                Some(&wal.guard()),
            );
            let snapshot = written.expect("the disk is well");
            self.checker
                .check_snapshot_id(node.id(), snapshot, false)
                .expect("one history gives one snapshot");
            batches
                .push(Batch { snapshot: Some(SnapshotMark { snapshot, reset: false }), ..Batch::default() });
        }

        for (number, batch) in (1..).zip(batches) {
            self.checker.check_submitted_batch(node, number, &batch).expect("the old logs match");
            wal.push(number, batch).expect("the batch follows the log");
            sync_all_queued(&mut wal).expect("the disk is well");
            node.shadow.mark_durable_through(number).expect("each member has voted once");
        }

        // A member records the cluster id when it applies the id entry, which a snapshot of version 1 does not hold.
        if let Some(entry) = &history.id_entry
            && entry.position.index.0 <= log.applied as u64
        {
            let record = ClusterRecord {
                id: history.id,
                id_entry: Some(CommittedEntryFingerprint::of(entry)),
                init: None,
            };
            let files = StateFiles::new(node.disk.clone(), node.dir(), wal.disk_id(), wal.guard());
            files.store(&StateFileWrite::Cluster(record)).expect("the disk is well");
        }
        node.disk = node.disk.fork_after_process_kill();
    }

    /// Hits the coverage marks that describe the stored logs.
    fn mark_old_logs(&mut self, plan: OldLogs, history: &OldHistory) {
        self.trace.sometimes(match plan.version {
            1 if plan.has_id_entry => "old logs had version 1 and an id entry",
            1 => "old logs had version 1 and no id entry",
            2 => "old logs had version 2",
            3 => "old logs had version 3",
            4 => "old logs had version 4",
            _ => "old logs had version 5",
        });
        if history.trunk.len() > history.committed {
            self.trace.sometimes("old logs had an uncommitted tail");
        }
        match plan.unfinished {
            Unfinished::Nothing => {}
            Unfinished::Raise(_) => self.trace.sometimes("old logs had a raise on one member only"),
            Unfinished::Removal | Unfinished::Promotion => {
                self.trace.sometimes("old logs had a joint configuration")
            }
        }
    }
}

/// Creates the node's data directory, and returns its empty log.
fn create_directory(node: &mut SimNode) -> Wal<ModelFs> {
    let identity = DataDirIdentity { cluster: CLUSTER, node: node.id() };
    let opened = open_keeping(node.disk.clone(), node.dir(), identity, node.sizes.log, CONFIGURATION);
    let (wal, ..) = opened.expect("the disk is well");
    node.disk_id = Some(wal.disk_id());
    wal
}
