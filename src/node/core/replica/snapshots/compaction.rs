//! Compaction ahead of the log's bound, which gives disk space back: on request, and when the map has shrunk.
//!
//! The log rotates, a snapshot covers all entries before the new segment, and the older files are deleted. Without a request, that
//! happens only if it frees more than it writes, so it at most doubles what a node writes.

use raftmap_storage::types::Index;
use raftmap_storage::{SpaceReclaimOutcome, SpaceReclaimStep};

use crate::node::core::replica::{
    BackgroundJob, CompactCondition, LogSyncReport, Replica, ReplicaHost, Requester,
};
use crate::wire::client::{Refusal, Response, ResponseBody};

/// Maximum of requests that wait for the next compaction. Overflow gets [`Refusal::Busy`].
const QUEUED_COMPACTION_REQUESTS_MAX: usize = 1_024;
/// A session's share of a snapshot, in bytes.
const SNAPSHOT_BYTES_PER_SESSION: u64 = 64;
/// The bytes of log, or of deleted pairs, that are not worth a compaction: some 25 runs of a program with one write.
const WASTED_BYTES_TO_COMPACT_MIN: u64 = 16 << 10;
/// A growing log's files have at most this many times its bytes: itself, the rest of the active segment, and a spare.
const LOG_FILES_RATIO_MAX: u64 = 8;

#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct CompactionState {
    stage: CompactionStage,
    /// The requests that the running compaction answers.
    current_requesters: Vec<Requester>,
    /// The requests that came after it began.
    queued_requests: Vec<(Requester, CompactCondition)>,
    /// The map's largest size since the last compaction began.
    peak_map_bytes: u64,
    /// Whether the running compaction also merges all tables.
    merges_all_tables: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CompactionStage {
    #[default]
    Idle,
    Rotating,
    /// Until the log has recorded a snapshot that covers this index.
    Snapshotting(Index),
    /// Until the tables are merged, and those that this has replaced are gone.
    Merging,
    Purging,
}

impl CompactionState {
    /// The index that a snapshot has to cover, if the compaction waits for one.
    pub(super) fn awaited_snapshot_index(&self) -> Option<Index> {
        match self.stage {
            CompactionStage::Snapshotting(through) => Some(through),
            CompactionStage::Idle
            | CompactionStage::Rotating
            | CompactionStage::Merging
            | CompactionStage::Purging => None,
        }
    }

    /// Ends the running compaction, and responds to its requests.
    pub(in crate::node::core::replica) fn finish(
        &mut self,
        body: &Result<ResponseBody, Refusal>,
        host: &mut impl ReplicaHost,
    ) {
        self.stage = CompactionStage::Idle;
        for Requester { client, id } in self.current_requesters.drain(..) {
            host.reply(client, Response { id, body: body.clone() });
        }
    }

    /// Refuses all requests, because the node stops.
    pub(in crate::node::core::replica) fn refuse_all(&mut self, host: &mut impl ReplicaHost) {
        self.current_requesters.extend(self.queued_requests.drain(..).map(|(requester, _)| requester));
        self.finish(&Err(Refusal::Stopping), host);
    }
}

impl Replica {
    pub(in crate::node::core::replica) fn queue_compaction_request(
        &mut self,
        requester: Requester,
        condition: CompactCondition,
        host: &mut impl ReplicaHost,
    ) {
        match self.compaction.queued_requests.len() < QUEUED_COMPACTION_REQUESTS_MAX {
            true => self.compaction.queued_requests.push((requester, condition)),
            false => host.reply(requester.client, Response { id: requester.id, body: Err(Refusal::Busy) }),
        }
    }

    pub(in crate::node::core::replica) fn update_peak_map_size(&mut self) {
        self.compaction.peak_map_bytes = self.compaction.peak_map_bytes.max(self.estimated_snapshot_bytes());
    }

    /// Begins a compaction if one is due, or moves it on once its snapshot is recorded.
    pub(super) fn advance_space_reclaiming_compaction(&mut self, host: &mut impl ReplicaHost) {
        self.update_peak_map_size();
        match self.compaction.stage {
            CompactionStage::Idle => self.maybe_begin_compaction(host),
            CompactionStage::Snapshotting(through) if self.raft.snapshot_index() >= through => {
                // A deleted segment keeps its space for as long as it is mapped.
                for read_job in self.evicted.take_jobs() {
                    host.start_job(BackgroundJob::ReadEvicted(read_job));
                }
                self.compaction.stage = CompactionStage::Merging;
                if self.compaction.merges_all_tables {
                    self.tables.request_full_merge(&self.map, through);
                }
                self.advance_space_reclaiming_compaction(host);
            }
            CompactionStage::Merging if self.has_merged_for_compaction() => {
                self.compaction.stage = CompactionStage::Purging;
                host.reclaim_log_space(SpaceReclaimStep::Purge);
            }
            CompactionStage::Snapshotting(through) => self.compact_unbounded_log(through),
            CompactionStage::Rotating | CompactionStage::Merging | CompactionStage::Purging => {}
        }
    }

    /// Whether the compaction has nothing more to wait for from the tables.
    pub(in crate::node::core::replica) fn has_merged_for_compaction(&self) -> bool {
        self.compaction.stage == CompactionStage::Merging
            && (!self.compaction.merges_all_tables || self.tables.is_full_merge_over())
    }

    fn maybe_begin_compaction(&mut self, host: &mut impl ReplicaHost) {
        let is_wanted = |(_, condition): &(Requester, CompactCondition)| match condition {
            CompactCondition::Always => true,
            CompactCondition::IfWasteful => self.is_directory_wasteful(),
        };
        let (stage, step) = if self.compaction.queued_requests.iter().any(is_wanted) || self.has_map_shrunk()
        {
            sometimes!("a compaction began before the log reached its bound");
            self.compaction.peak_map_bytes = self.estimated_snapshot_bytes();
            self.tables.allow_work();
            (CompactionStage::Rotating, SpaceReclaimStep::Rotate)
        } else if !self.compaction.queued_requests.is_empty() {
            (CompactionStage::Purging, SpaceReclaimStep::Purge)
        } else {
            return;
        };
        let is_asked = self
            .compaction
            .queued_requests
            .iter()
            .any(|(_, condition)| *condition == CompactCondition::Always);
        self.compaction.merges_all_tables =
            self.tables.compaction_merges(&self.map, is_asked, self.estimated_snapshot_bytes());
        self.compaction.current_requesters =
            self.compaction.queued_requests.drain(..).map(|(requester, _)| requester).collect();
        self.compaction.stage = stage;
        host.reclaim_log_space(step);
    }

    /// The log has ended a step.
    pub(in crate::node::core::replica) fn on_log_space_reclaimed(
        &mut self,
        outcome: SpaceReclaimOutcome,
        disk: &LogSyncReport,
        host: &mut impl ReplicaHost,
    ) {
        self.record_disk_usage(disk);
        self.raft.set_preallocated_bytes(disk.log_capacity_bytes, disk.expects_spare);
        match self.compaction.stage {
            // A snapshot that cannot fit would fill the disk for others.
            CompactionStage::Rotating
                if host.free_bytes().is_some_and(|free| {
                    free < self.map.data_bytes().min(self.map.active_tree_memory_bytes())
                }) =>
            {
                self.compaction.finish(&Err(Refusal::NoSpace), host);
            }
            // Even without a new segment, a snapshot frees the older ones.
            CompactionStage::Rotating => {
                self.compaction.stage = CompactionStage::Snapshotting(self.raft.commit_index())
            }
            CompactionStage::Purging => {
                let response = match outcome {
                    _ if self.compaction.merges_all_tables && self.tables.has_full_merge_failed() => {
                        Err(Refusal::NoSpace)
                    }
                    SpaceReclaimOutcome::Done => Ok(ResponseBody::Status(self.status().into())),
                    SpaceReclaimOutcome::NoSpace => Err(Refusal::NoSpace),
                    _ => Err(Refusal::Busy),
                };
                self.compaction.finish(&response, host);
            }
            CompactionStage::Idle | CompactionStage::Snapshotting(_) | CompactionStage::Merging => {}
        }
    }

    /// Whether the compaction's snapshot has yet to be handed to the log.
    pub(in crate::node::core::replica) fn is_compaction_snapshot_unrecorded(&self) -> bool {
        self.compaction.awaited_snapshot_index().is_some() && self.raft.has_ready()
    }

    /// Ends a compaction whose snapshot cannot be written or recorded.
    pub(in crate::node::core::replica) fn abort_compaction(
        &mut self,
        refusal: Refusal,
        host: &mut impl ReplicaHost,
    ) {
        if self.compaction.awaited_snapshot_index().is_some() {
            self.compaction.finish(&Err(refusal), host);
        }
    }

    /// Roughly the size of a snapshot of the map.
    fn estimated_snapshot_bytes(&self) -> u64 {
        self.map.footprint() + self.map.sessions_len() as u64 * SNAPSHOT_BYTES_PER_SESSION
    }

    /// Whether more than half of the map has gone, and at least [`ReplicaConfig::shrink_threshold_bytes`](crate::node::core::replica::ReplicaConfig).
    fn has_map_shrunk(&self) -> bool {
        let left = self.estimated_snapshot_bytes();
        self.compaction.peak_map_bytes.saturating_sub(left) > left.max(self.config.shrink_threshold_bytes)
            && self.config.max_raft_state.is_some()
            && self.map.applied().index >= self.recovered_last_index
            // The receiver of a snapshot needs the log after it.
            && !self.raft.sends_snapshot()
    }

    /// Whether the deleted pairs, the log or the log's files are out of proportion to the map.
    fn is_directory_wasteful(&self) -> bool {
        let fair = 2 * self.estimated_snapshot_bytes() + WASTED_BYTES_TO_COMPACT_MIN;
        let log = self.disk.log_bytes;
        let files = self.disk.disk_bytes.saturating_sub(self.snapshot.latest_bytes());
        self.tables.are_bloated(&self.map, self.estimated_snapshot_bytes())
            || self.tables.has_pairs_twice()
            || self.compaction.peak_map_bytes > fair
            || log > fair
            || files > LOG_FILES_RATIO_MAX * (log + WASTED_BYTES_TO_COMPACT_MIN) + fair
    }
}
