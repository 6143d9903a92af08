//! The check that no background job repeats for ever.
//!
//! A job is due in some state of its node. If it succeeds and leaves that state as it was, it is due again at once, and the node
//! never gets on. Such a job fails the world. A job may also wait for the outside world: a sweep measures the disk, a write finds
//! no space, a member refuses a transfer. That may repeat in one state, but only with pauses.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::replica::disk::budget::{LOG_CLAIM_RATIO, LOG_PEAK_RATIO};
use raftmap::replica::log::evicted::SegmentJob;
use raftmap::replica::machine::{BackgroundJob, Replica, ReplicaInput};
use raftmap::replica::tables::jobs::{TableEvent, TableJob};
use raftmap::storage::table::Table;
use raftmap::storage::types::{Index, NodeId};

use crate::world::World;

/// A job may begin this often in one state without any pause, since several inputs can each ask for it.
const REPEATS_WITHOUT_PAUSE_MAX: u32 = 20;
/// From then on, the average pause between two of its beginnings is at least this long. The product pauses for twice as long or more.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The same for a sweep, which the product repeats at most twice a second to measure the disk.
const SWEEP_PAUSE_MIN: Duration = Duration::from_millis(200);
/// The deliveries of a snapshot that may leave its receiver as it was. The receiver may be slow to install the snapshot, may have
/// no leader to take it from, or its report may be lost.
const VAIN_DELIVERIES_MAX: u32 = 10;

/// The jobs that a replica begins by itself. Clients ask for all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JobKind {
    Snapshot,
    Transfer(NodeId),
    Merge,
    Sweep,
    Apply,
    LoadCopy,
    Scrub,
    ReadEvicted,
}

/// The runs of one kind of job since its state last changed.
struct Streak {
    /// What the job is meant to change, as text.
    state: String,
    since: Duration,
    beginnings: u32,
    successes: u32,
}

/// What one process has begun.
#[derive(Default)]
pub struct JobStreaks {
    streaks: BTreeMap<JobKind, Streak>,
    /// The snapshots, transfers and merges that it has begun. Each of those writes or sends much.
    pub heavy_jobs: u64,
    /// Where the latest read of evicted entries began. A leader reads range after range before a follower has answered.
    last_read_from: Option<Index>,
    /// The state of the members at the latest such read, and the number of reads that have begun in that state.
    reads_beside: (String, u32),
}

impl JobStreaks {
    /// Counts a read of evicted entries. Returns whether the reads would count as repeats if only `members` were compared.
    fn on_evicted_read(&mut self, members: &str) -> bool {
        if self.reads_beside.0 != members {
            self.reads_beside = (members.to_owned(), 0);
        }
        self.reads_beside.1 += 1;
        self.reads_beside.1 > REPEATS_WITHOUT_PAUSE_MAX
    }

    /// Notes that a job begins in `state`. If the job repeats there, it must leave `pause` between its beginnings, on average.
    fn on_begun(
        &mut self,
        now: Duration,
        kind: JobKind,
        state: String,
        pause: Duration,
    ) -> Result<(), String> {
        self.heavy_jobs +=
            u64::from(matches!(kind, JobKind::Snapshot | JobKind::Transfer(_) | JobKind::Merge));
        let Some(streak) = self.streaks.get_mut(&kind).filter(|streak| streak.state == state) else {
            self.streaks.insert(kind, Streak { state, since: now, beginnings: 1, successes: 0 });
            return Ok(());
        };
        streak.beginnings += 1;

        let successes_max = if matches!(kind, JobKind::Transfer(_)) { VAIN_DELIVERIES_MAX } else { 0 };
        if streak.successes > successes_max {
            return Err(format!("a job {kind:?} has ended with the state that made it due: {state}"));
        }
        let pauses = streak.beginnings.saturating_sub(REPEATS_WITHOUT_PAUSE_MAX);
        if now - streak.since < pause * pauses {
            return Err(format!(
                "a job {kind:?} repeats without a pause, {} times in {:?}, in the state {state}",
                streak.beginnings,
                now - streak.since
            ));
        }
        Ok(())
    }

    /// Notes an input that a job has for the replica.
    pub fn on_input(&mut self, input: &ReplicaInput) -> Result<(), String> {
        let succeeded = match input {
            ReplicaInput::SnapshotWritten(Ok(_)) => JobKind::Snapshot,
            ReplicaInput::SnapshotSent { peer, result: Ok(_) } => JobKind::Transfer(peer.id),
            ReplicaInput::Tables(TableEvent::Merged(inputs, Some(merged))) => {
                let before = describe_tables(inputs);
                if before == describe_tables(std::slice::from_ref(merged)) {
                    return Err(format!("a job Merge has ended with the state that made it due: {before}"));
                }
                return Ok(());
            }
            ReplicaInput::EvictedRead(Ok(entries)) => {
                self.last_read_from = entries.first().map(|entry| entry.position.index);
                return Ok(());
            }
            // The snapshot's file must be written again.
            ReplicaInput::SnapshotDamaged(_) => {
                self.streaks.remove(&JobKind::Snapshot);
                return Ok(());
            }
            _ => return Ok(()),
        };
        if let Some(streak) = self.streaks.get_mut(&succeeded) {
            streak.successes += 1;
        }
        Ok(())
    }
}

impl World {
    /// Fails the world if this job has repeated in vain.
    pub(crate) fn check_job_makes_progress(&mut self, node_index: usize, job: &BackgroundJob) {
        let Some(process) = &self.nodes[node_index].process else { return };
        let own = || describe_replica(&process.replica);
        let (kind, state) = match job {
            BackgroundJob::WriteSnapshot { image, .. } => (JobKind::Snapshot, image.applied().to_string()),
            BackgroundJob::SendSnapshot { peer, .. } => {
                (JobKind::Transfer(peer.id), self.describe_receiver(peer.id))
            }
            BackgroundJob::Tables(TableJob::Merge { inputs, .. }) => {
                let view = process.replica.view();
                if view.disk.files.log_bytes
                    > view.disk.files.log_bytes_max / LOG_CLAIM_RATIO * LOG_PEAK_RATIO
                {
                    self.trace.sometimes("a merge began beside a log whose files exceeded its peak");
                }
                (JobKind::Merge, describe_tables(inputs))
            }
            BackgroundJob::Tables(TableJob::Sweep { retired, .. }) => {
                (JobKind::Sweep, format!("{}, closing {}", own(), describe_tables(retired)))
            }
            BackgroundJob::Tables(TableJob::Apply(_)) => (JobKind::Apply, own()),
            BackgroundJob::Tables(TableJob::LoadCopy { .. }) => (JobKind::LoadCopy, own()),
            BackgroundJob::Tables(TableJob::Scrub { table, range }) => {
                (JobKind::Scrub, format!("{} at {range:?}", table.name()))
            }
            BackgroundJob::ReadEvicted(SegmentJob::Read(_)) => {
                let members = self.nodes.iter().map(|node| self.describe_receiver(node.id()));
                let members: String = members.collect();
                let state = format!("{members} after a read from {:?}", process.job_streaks.last_read_from);
                let process = self.nodes[node_index].process.as_mut();
                if process.is_some_and(|process| process.job_streaks.on_evicted_read(&members)) {
                    self.trace.sometimes("many ranges of the log were read before any member had moved");
                }
                (JobKind::ReadEvicted, state)
            }
            BackgroundJob::Tables(
                TableJob::Read { .. }
                | TableJob::MeasureGrowth { .. }
                | TableJob::FindVictims { .. }
                | TableJob::DropTree(_)
                | TableJob::DropCopy(_),
            )
            | BackgroundJob::ReadEvicted(SegmentJob::DropSegments(_))
            | BackgroundJob::DropMap { .. }
            | BackgroundJob::HoldImage { .. }
            | BackgroundJob::SendImagePart { .. }
            | BackgroundJob::Digest { .. } => return,
        };

        let pause = self.shortest_pause(kind);
        let node = &mut self.nodes[node_index];
        let id = node.id();
        // A pause is measured by the node's own clock, which may run fast or jump.
        let now = node.monotonic_time(self.now);
        if let Some(Err(error)) =
            node.process.as_mut().map(|process| process.job_streaks.on_begun(now, kind, state, pause))
        {
            panic!("{id}: {error}");
        }
    }

    /// The shortest average pause with which a job may repeat in one state.
    fn shortest_pause(&self, kind: JobKind) -> Duration {
        match kind {
            JobKind::Sweep => SWEEP_PAUSE_MIN,
            // A leader offers a follower with a full log its next entries once per heartbeat, and reads them back each time.
            JobKind::ReadEvicted => PAUSE_MIN.min(self.setup.timing.heartbeat / 2),
            _ => PAUSE_MIN,
        }
    }

    /// The state of every running process that has this node id.
    fn describe_receiver(&self, id: NodeId) -> String {
        let machines = self.nodes.iter().filter(|node| node.id() == id);
        let running =
            machines.filter_map(|node| Some((node.process_number, &node.process.as_ref()?.replica)));
        running
            .map(|(run, replica)| format!("node {id} in run {run} {};", describe_replica(replica)))
            .collect()
    }
}

fn describe_replica(replica: &Replica) -> String {
    let raft = replica.raft();
    let applied = replica.map().applied_index();
    format!("with a log from {} to {}, applied to {applied}", raft.snapshot_index(), raft.last_index())
}

fn describe_tables(tables: &[Table]) -> String {
    tables
        .iter()
        .map(|table| format!("{} with {} bytes of records;", table.name(), table.record_bytes()))
        .collect()
}
