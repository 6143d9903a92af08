//! Compaction ahead of the log's bound, which gives disk space back: on request, and when the map has shrunk.
//!
//! The log rotates, a snapshot covers all entries before the new segment, and the older files are deleted. Without a request, that
//! happens only if it frees more than it writes, so it at most doubles what a node writes.

use raftmap_storage::types::Index;
use raftmap_storage::{Reclaim, Reclaimed};

use crate::node::replica::{Asker, Compact, Durable, Host, Job, Replica};
use crate::wire::client::{Answer, Refusal, Response};

/// Maximum of requests that wait for the next compaction. Overflow gets [`Refusal::Busy`].
const WAITING_MAX: usize = 1_024;
/// A session's share of a snapshot, in bytes.
const SESSION_BYTES: u64 = 64;
/// The bytes of log, or of deleted pairs, that are not worth a compaction: some 25 runs of a program with one write.
const WASTE_MIN: u64 = 16 << 10;
/// A growing log's files have at most this many times its bytes: itself, the rest of the active segment, and a spare.
const FILES_TIMES_MAX: u64 = 8;

#[derive(Debug, Default)]
pub(in crate::node::replica) struct Compaction {
    stage: Stage,
    /// The requests that the running compaction answers.
    served: Vec<Asker>,
    /// The requests that came after it began.
    waiting: Vec<(Asker, Compact)>,
    /// The map's largest size since the last compaction began.
    peak: u64,
    /// Whether the running compaction also merges all tables.
    merges: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Rotating,
    /// Until the log has recorded a snapshot that covers this index.
    Snapshotting(Index),
    /// Until the tables are merged, and those that this has replaced are gone.
    Merging,
    Purging,
}

impl Compaction {
    /// The index that a snapshot has to cover, if the compaction waits for one.
    pub(super) fn awaits_snapshot(&self) -> Option<Index> {
        match self.stage {
            Stage::Snapshotting(through) => Some(through),
            Stage::Idle | Stage::Rotating | Stage::Merging | Stage::Purging => None,
        }
    }

    /// Ends the running compaction, and responds to its requests.
    pub(in crate::node::replica) fn end(&mut self, body: &Result<Answer, Refusal>, host: &mut impl Host) {
        self.stage = Stage::Idle;
        for Asker { client, id } in self.served.drain(..) {
            host.reply(client, Response { id, body: body.clone() });
        }
    }

    /// Refuses all requests, because the node stops.
    pub(in crate::node::replica) fn stop(&mut self, host: &mut impl Host) {
        self.served.extend(self.waiting.drain(..).map(|(asker, _)| asker));
        self.end(&Err(Refusal::Stopping), host);
    }
}

impl Replica {
    pub(in crate::node::replica) fn ask_to_compact(
        &mut self,
        asker: Asker,
        condition: Compact,
        host: &mut impl Host,
    ) {
        match self.compaction.waiting.len() < WAITING_MAX {
            true => self.compaction.waiting.push((asker, condition)),
            false => host.reply(asker.client, Response { id: asker.id, body: Err(Refusal::Busy) }),
        }
    }

    pub(in crate::node::replica) fn note_map_size(&mut self) {
        self.compaction.peak = self.compaction.peak.max(self.map_bytes());
    }

    /// Begins a compaction if one is due, or moves it on once its snapshot is recorded.
    pub(super) fn tend_compaction(&mut self, host: &mut impl Host) {
        self.note_map_size();
        match self.compaction.stage {
            Stage::Idle => self.maybe_compact(host),
            Stage::Snapshotting(through) if self.raft.snapshot_index() >= through => {
                // A deleted segment keeps its space for as long as it is mapped.
                self.evicted.read_jobs().for_each(|read_job| host.start(Job::ReadEvicted(read_job)));
                self.compaction.stage = Stage::Merging;
                if self.compaction.merges && self.map.has_tables() {
                    self.tables.merges.want_all(through);
                }
                self.tend_compaction(host);
            }
            Stage::Merging if self.has_merged_for_compaction() => {
                self.compaction.stage = Stage::Purging;
                host.reclaim(Reclaim::Purge);
            }
            Stage::Snapshotting(through) => self.record_unbounded_snapshot(through),
            Stage::Rotating | Stage::Merging | Stage::Purging => {}
        }
    }

    /// Whether the compaction has nothing more to wait for from the tables.
    pub(in crate::node::replica) fn has_merged_for_compaction(&self) -> bool {
        let is_busy = || self.tables.merges.wants_all() || self.tables.wants_sweep || self.tables.is_sweeping;
        self.compaction.stage == Stage::Merging && !(self.compaction.merges && is_busy())
    }

    fn maybe_compact(&mut self, host: &mut impl Host) {
        let is_wanted = |(_, condition): &(Asker, Compact)| match condition {
            Compact::Always => true,
            Compact::IfWasteful => self.is_wasteful(),
        };
        let (stage, step) = if self.compaction.waiting.iter().any(is_wanted) || self.has_shrunk() {
            sometimes!("a compaction began ahead of the log's bound");
            self.compaction.peak = self.map_bytes();
            (Stage::Rotating, Reclaim::Rotate)
        } else if !self.compaction.waiting.is_empty() {
            (Stage::Purging, Reclaim::Purge)
        } else {
            return;
        };
        let is_asked = self.compaction.waiting.iter().any(|(_, condition)| *condition == Compact::Always);
        self.compaction.merges = is_asked && self.map.has_tables() || self.has_wasteful_tables();
        self.compaction.served = self.compaction.waiting.drain(..).map(|(asker, _)| asker).collect();
        self.compaction.stage = stage;
        host.reclaim(step);
    }

    /// The log has ended a step.
    pub(in crate::node::replica) fn reclaimed(
        &mut self,
        outcome: Reclaimed,
        disk: &Durable,
        host: &mut impl Host,
    ) {
        self.note_disk(disk);
        self.raft.places(disk.places, disk.expects_spare);
        match self.compaction.stage {
            // A snapshot that cannot fit would fill the disk for others.
            Stage::Rotating
                if host
                    .free_bytes()
                    .is_some_and(|free| free < self.map.data_bytes().min(self.map.tree_bytes())) =>
            {
                self.compaction.end(&Err(Refusal::NoSpace), host);
            }
            // Even without a new segment, a snapshot frees the older ones.
            Stage::Rotating => self.compaction.stage = Stage::Snapshotting(self.raft.commit_index()),
            Stage::Purging => {
                let response = match outcome {
                    _ if self.compaction.merges && self.tables.merges.has_given_up => Err(Refusal::NoSpace),
                    Reclaimed::Done => Ok(Answer::Status(self.status().into())),
                    Reclaimed::NoSpace => Err(Refusal::NoSpace),
                    _ => Err(Refusal::Busy),
                };
                self.compaction.end(&response, host);
            }
            Stage::Idle | Stage::Snapshotting(_) | Stage::Merging => {}
        }
    }

    /// Whether the compaction's snapshot has yet to be handed to the log.
    pub(in crate::node::replica) fn has_compaction_to_record(&self) -> bool {
        self.compaction.awaits_snapshot().is_some() && self.raft.has_ready()
    }

    /// Ends a compaction whose snapshot cannot be written or recorded.
    pub(in crate::node::replica) fn give_up_compaction(&mut self, refusal: Refusal, host: &mut impl Host) {
        if self.compaction.awaits_snapshot().is_some() {
            self.compaction.end(&Err(refusal), host);
        }
    }

    /// Roughly the size of a snapshot of the map.
    fn map_bytes(&self) -> u64 {
        self.map.footprint() + self.map.sessions_len() as u64 * SESSION_BYTES
    }

    /// Whether more than half of the map has gone, and at least [`ReplicaConfig::shrunk_bytes`](crate::node::replica::ReplicaConfig).
    fn has_shrunk(&self) -> bool {
        let left = self.map_bytes();
        self.compaction.peak.saturating_sub(left) > left.max(self.config.shrunk_bytes)
            && self.config.max_raft_state.is_some()
            && self.map.applied().index >= self.found
            // The receiver of a snapshot needs the log after it.
            && !self.raft.sends_snapshot()
    }

    /// Whether merges have been cut short, as a program with short runs does.
    fn has_wasteful_tables(&self) -> bool {
        self.table_bytes() > 3 * self.map_bytes() + self.tables.sizes.slack_bytes
    }

    /// Whether the deleted pairs, the log or the log's files are out of proportion to the map.
    fn is_wasteful(&self) -> bool {
        let (fair, log) = (2 * self.map_bytes() + WASTE_MIN, self.disk.log_bytes);
        let files = self.disk.disk_bytes.saturating_sub(self.snapshot.bytes());
        self.has_wasteful_tables()
            || self.compaction.peak > fair
            || log > fair
            || files > FILES_TIMES_MAX * (log + WASTE_MIN) + fair
    }
}
