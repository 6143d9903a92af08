//! Returns disk space by compacting the log before it reaches its size bound.
//!
//! A compaction runs on request, or when the map has shrunk to less than half. It passes through these stages:
//!
//! 1. *Rotating*: the log begins a new segment file, so that all older segments can go.
//! 2. *Snapshotting*: the replica takes a snapshot that covers the committed entries.
//! 3. *Merging*: a map with [tables](crate::replica::tables) may merge them all, which drops overwritten and deleted
//!    pairs.
//! 4. *Purging*: the log deletes the files that it no longer needs. Then the requests are answered.
//!
//! Without a request, a compaction runs only if it frees more than it writes. So it at most doubles what a node writes.
//!
//! A request may ask for a compaction only if the directory is *wasteful*, several times as large as the map needs. If
//! it is not, and its log is short enough for a quick open, the request goes straight to stage 4.

use raftmap_storage::types::Index;
use raftmap_storage::{SpaceReclaimOutcome, SpaceReclaimStep};

use crate::kv::StateMachine;
use crate::raft::Raft;
use crate::replica::machine::{
    BackgroundJob, CompactCondition, LogSyncReport, Replica, ReplicaEnvironment, Requester,
};
use crate::replica::tables::Tables;
use crate::wire::client::{Refusal, ResponseBody};

/// The maximum number of requests that wait for the next compaction. Further requests get [`Refusal::Busy`].
const QUEUED_COMPACTION_REQUESTS_MAX: usize = 1_024;
/// The estimated size of one client session in a snapshot, in bytes.
const SNAPSHOT_BYTES_PER_SESSION: u64 = 64;
/// This many bytes of log or of deleted pairs are not worth a compaction. They amount to some 25 runs of a program that
/// writes once.
const WASTED_BYTES_TO_COMPACT_MIN: u64 = 16 << 10;
/// The files of a growing log normally take at most this many times its bytes: the log itself, the unused rest of the
/// active segment, and a spare segment.
const LOG_FILES_RATIO_MAX: u64 = 8;

/// The running compaction, and the requests for the next.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct CompactionState {
    stage: CompactionStage,
    /// The requests that the running compaction answers.
    current_requesters: Vec<Requester>,
    /// The requests that have arrived since the running compaction began.
    queued_requests: Vec<(Requester, CompactCondition)>,
    /// The map's largest size since the last compaction began.
    peak_map_bytes: u64,
    /// Whether the running compaction also merges all tables.
    merges_all_tables: bool,
}

/// What the running compaction waits for.
///
/// | from | to | when | in |
/// |---|---|---|---|
/// | `Idle` | `Rotating` | a compaction is due | `maybe_begin_compaction` |
/// | `Idle` | `Purging` | requests find nothing wasted | `maybe_begin_compaction` |
/// | `Idle` | `Purging` | the disk is low | `purge_log_if_idle` |
/// | `Rotating` | `Snapshotting` | the log reports back | `on_log_space_reclaimed` |
/// | `Snapshotting` | `Merging` | the snapshot is recorded | `advance_space_reclaiming_compaction` |
/// | `Merging` | `Purging` | no merge is left | `advance_space_reclaiming_compaction` |
/// | `Purging` | `Idle` | the log reports back | `on_log_space_reclaimed` |
///
/// A compaction whose snapshot does not fit or fails returns to `Idle` early.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CompactionStage {
    /// No compaction is running.
    #[default]
    Idle,
    /// The log is beginning a new segment.
    Rotating,
    /// The log has yet to record a snapshot that covers this index.
    Snapshotting(Index),
    /// The tables are being merged, and the merge's inputs deleted.
    Merging,
    /// The log is deleting its unused files.
    Purging,
}

impl CompactionState {
    /// Returns the index that a snapshot must cover, if the compaction waits for a snapshot.
    pub(super) fn awaited_snapshot_index(&self) -> Option<Index> {
        match self.stage {
            CompactionStage::Snapshotting(through) => Some(through),
            CompactionStage::Idle
            | CompactionStage::Rotating
            | CompactionStage::Merging
            | CompactionStage::Purging => None,
        }
    }

    /// Has the log delete the files that it keeps for reuse, unless a running compaction will do so.
    pub(in crate::replica::machine) fn purge_log_if_idle(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.stage == CompactionStage::Idle {
            self.stage = CompactionStage::Purging;
            effects.reclaim_log_space(SpaceReclaimStep::Purge);
        }
    }

    /// Ends the running compaction, and sends `body` to each of its requests.
    pub(in crate::replica::machine) fn finish(
        &mut self,
        body: &Result<ResponseBody, Refusal>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.stage = CompactionStage::Idle;
        for requester in self.current_requesters.drain(..) {
            requester.reply(body.clone(), effects);
        }
    }

    /// Refuses all requests, because the node stops.
    pub(in crate::replica::machine) fn refuse_all(&mut self, effects: &mut impl ReplicaEnvironment) {
        self.current_requesters.extend(self.queued_requests.drain(..).map(|(requester, _)| requester));
        self.finish(&Err(Refusal::Stopping), effects);
    }

    /// Queues a request for the next compaction, or refuses it if too many are queued.
    pub(in crate::replica::machine) fn queue_request(
        &mut self,
        requester: Requester,
        condition: CompactCondition,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.queued_requests.len() >= QUEUED_COMPACTION_REQUESTS_MAX {
            return requester.reply(Err(Refusal::Busy), effects);
        }
        self.queued_requests.push((requester, condition));
    }

    /// Records the map's current size if it is the largest since the last compaction began.
    pub(in crate::replica::machine) fn update_peak(&mut self, map: &StateMachine) {
        self.peak_map_bytes = self.peak_map_bytes.max(estimated_snapshot_bytes(map));
    }

    /// Returns whether the compaction is in its merging stage, and has no merge left to wait for.
    fn has_merged(&self, tables: &Tables) -> bool {
        self.stage == CompactionStage::Merging && (!self.merges_all_tables || tables.is_full_merge_over())
    }

    /// Returns whether the compaction can go on without a new input: its merges have ended, or the Raft core has work
    /// ready that may record its snapshot in the log.
    pub(in crate::replica::machine) fn has_work_left(&self, tables: &Tables, raft: &Raft) -> bool {
        self.has_merged(tables) || (self.awaited_snapshot_index().is_some() && raft.has_ready())
    }

    /// Ends a compaction that waits for a snapshot, because the snapshot cannot be written or recorded.
    pub(in crate::replica::machine) fn abort(
        &mut self,
        refusal: Refusal,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if self.awaited_snapshot_index().is_some() {
            self.finish(&Err(unless_descriptors_lack(refusal, effects)), effects);
        }
    }

    /// Returns whether the deleted pairs, the log or the log's files are out of proportion to the map. A restart
    /// would read `log_bytes` of the log.
    fn is_directory_wasteful(
        &self,
        map: &StateMachine,
        tables: &Tables,
        log_bytes: u64,
        log_file_bytes: u64,
    ) -> bool {
        let map_bytes = estimated_snapshot_bytes(map);
        // The tables are far larger than the map, or a snapshot file duplicates them.
        if tables.are_bloated(map, map_bytes) || tables.has_pairs_twice() {
            return true;
        }

        // Up to twice the size of the map is tolerated, both for its earlier size and for the log.
        let tolerated = 2 * map_bytes + WASTED_BYTES_TO_COMPACT_MIN;
        if self.peak_map_bytes > tolerated || log_bytes > tolerated {
            return true;
        }

        // The log is short, but its files are mostly unused space. They are too large if they exceed what a growing log
        // normally takes, plus the same tolerance.
        log_file_bytes > LOG_FILES_RATIO_MAX * (log_bytes + WASTED_BYTES_TO_COMPACT_MIN) + tolerated
    }
}

/// Returns the approximate size of a snapshot of the map.
fn estimated_snapshot_bytes(map: &StateMachine) -> u64 {
    map.footprint() + map.sessions_len() as u64 * SNAPSHOT_BYTES_PER_SESSION
}

/// Returns the refusal of a compaction that has failed: `usual`, unless the process has no free file descriptor.
fn unless_descriptors_lack(usual: Refusal, effects: &impl ReplicaEnvironment) -> Refusal {
    if effects.lacks_descriptors() { Refusal::NoDescriptors } else { usual }
}

impl Replica {
    /// Begins a compaction if one is due, or moves the running compaction to its next stage.
    pub(super) fn advance_space_reclaiming_compaction(&mut self, effects: &mut impl ReplicaEnvironment) {
        self.compaction.update_peak(&self.map);

        match self.compaction.stage {
            CompactionStage::Idle => self.maybe_begin_compaction(effects),
            CompactionStage::Snapshotting(through) if self.raft.snapshot_index() >= through => {
                // `self.evicted` maps old segments into memory, to read their entries back. Start its jobs that unmap
                // them, because a deleted file keeps its space for as long as it is mapped.
                for read_job in self.evicted.take_jobs() {
                    effects.start_job(BackgroundJob::ReadEvicted(read_job));
                }

                self.compaction.stage = CompactionStage::Merging;
                if self.compaction.merges_all_tables {
                    self.tables.request_full_merge(&self.map, through);
                }

                // There may be no merge to wait for, so check the new stage at once.
                self.advance_space_reclaiming_compaction(effects);
            }
            CompactionStage::Merging if self.compaction.has_merged(&self.tables) => {
                self.compaction.stage = CompactionStage::Purging;
                effects.reclaim_log_space(SpaceReclaimStep::Purge);
            }
            // The snapshot is not recorded yet. A log with a bound records it without help, but a log without a bound
            // must be told to.
            CompactionStage::Snapshotting(through) => self.compact_unbounded_log(through),
            CompactionStage::Rotating | CompactionStage::Merging | CompactionStage::Purging => {}
        }
    }

    /// Begins a compaction if a request wants one or the map has shrunk. If the requests find nothing wasted, only
    /// unused files are deleted.
    fn maybe_begin_compaction(&mut self, effects: &mut impl ReplicaEnvironment) {
        let requests = &self.compaction.queued_requests;
        let is_forced = requests.iter().any(|(_, condition)| *condition == CompactCondition::Always);

        // An open waits for its request. It must not end before the next map's open can have its descriptors.
        if !requests.is_empty() && !is_forced && self.tables.is_freeing_inherited_descriptors(&self.map) {
            return;
        }

        let is_wasteful = !requests.is_empty()
            && self.compaction.is_directory_wasteful(
                &self.map,
                &self.tables,
                self.log_stats.log_bytes,
                self.node_files().log_bytes,
            );
        let mut is_worthwhile = is_wasteful || self.has_map_shrunk();

        // On a disk that is nearly full, the rotation would use up the log's last spare file, and the snapshot would
        // free nothing. Further deletes would then be refused. Try again once the map has halved once more.
        if is_worthwhile && !self.can_afford_compaction(effects) {
            self.compaction.peak_map_bytes = estimated_snapshot_bytes(&self.map);
            is_worthwhile = false;
        }

        let speeds_up_open = !self.compaction.queued_requests.is_empty()
            && (self.tables.would_flush_speed_up_open(&self.map, self.log_stats.log_bytes)
                || self.tables.may_replay_meet_damage(&self.map));

        let (stage, step) = if is_forced || is_worthwhile || speeds_up_open {
            sometimes!("a compaction began before the log reached its bound");
            self.compaction.peak_map_bytes = estimated_snapshot_bytes(&self.map);
            // A private map puts off merges until its first write. End that delay if space is to be freed.
            if is_forced || is_worthwhile {
                self.run.allow_work();
            }
            (CompactionStage::Rotating, SpaceReclaimStep::Rotate)
        } else if !self.compaction.queued_requests.is_empty() {
            (CompactionStage::Purging, SpaceReclaimStep::Purge)
        } else {
            return;
        };

        // Decide whether stage 3 merges the tables: if they are far larger than the map, or if a request is
        // unconditional.
        self.compaction.merges_all_tables = !self.run.is_deferring_work()
            && self.tables.compaction_merges(&self.map, is_forced, estimated_snapshot_bytes(&self.map));
        self.compaction.current_requesters =
            self.compaction.queued_requests.drain(..).map(|(requester, _)| requester).collect();

        self.compaction.stage = stage;
        effects.reclaim_log_space(step);
    }

    /// Handles the log's report that it has finished rotating or purging.
    pub(in crate::replica::machine) fn on_log_space_reclaimed(
        &mut self,
        outcome: SpaceReclaimOutcome,
        disk: &LogSyncReport,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.log_stats.record_sizes(disk);
        self.raft.set_preallocated_bytes(disk.log_capacity_bytes, disk.expects_spare);

        match self.compaction.stage {
            // Do not begin a snapshot that cannot fit. It would only fill the disk for other programs.
            // Otherwise go on even if the rotation has failed, because a snapshot still frees the older segments.
            CompactionStage::Rotating => {
                if self.lacks_space_for_snapshot(effects) {
                    self.compaction.finish(&Err(Refusal::NoSpace), effects);
                } else {
                    self.compaction.stage = CompactionStage::Snapshotting(self.raft.commit_index());
                }
            }
            CompactionStage::Purging => {
                let response = match outcome {
                    _ if self.compaction.merges_all_tables && self.tables.has_full_merge_failed() => {
                        let damage =
                            self.tables.damage().filter(|damage| !damage.is_missing && self.is_sole_voter());
                        let refusal = damage.map(|damage| damage.refusal_of_call());
                        Err(refusal.unwrap_or_else(|| unless_descriptors_lack(Refusal::NoSpace, effects)))
                    }
                    SpaceReclaimOutcome::Done => Ok(ResponseBody::Status(self.status().into())),
                    SpaceReclaimOutcome::NoSpace => Err(Refusal::NoSpace),
                    _ => Err(unless_descriptors_lack(Refusal::Busy, effects)),
                };
                self.compaction.finish(&response, effects);
            }
            CompactionStage::Idle | CompactionStage::Snapshotting(_) | CompactionStage::Merging => {}
        }
    }

    /// Returns whether the disk has the space for a compaction's snapshot, and for the merge of any tables.
    fn can_afford_compaction(&mut self, effects: &impl ReplicaEnvironment) -> bool {
        self.tables.smallest_merge_fits(&self.map, self.view()) && !self.lacks_space_for_snapshot(effects)
    }

    /// Returns whether the disk is known to have less free space than the next snapshot takes at least.
    fn lacks_space_for_snapshot(&mut self, effects: &impl ReplicaEnvironment) -> bool {
        let Some(free) = self.current_free_bytes(effects) else { return false };
        // A snapshot writes the whole map, or for a map with tables only the changes in memory.
        free < self.map.data_bytes().min(self.map.active_tree_memory_bytes())
    }

    /// Returns whether a compaction should begin without a request. The map must have shrunk by more than half and by
    /// more than `config.shrink_threshold_bytes`, and this must be a suitable moment.
    fn has_map_shrunk(&self) -> bool {
        let remaining = estimated_snapshot_bytes(&self.map);
        let removed = self.compaction.peak_map_bytes.saturating_sub(remaining);
        if removed <= remaining.max(self.config.shrink_threshold_bytes) {
            return false;
        }

        // A node without a log bound (`max_raft_state`) compacts only on request. Any other node waits until it has
        // replayed its log, and while it sends a snapshot, whose receiver needs the log after that snapshot.
        self.config.max_raft_state.is_some() && self.has_replayed_log() && !self.raft.sends_snapshot()
    }
}
