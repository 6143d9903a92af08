//! The threads for a node's tables. Each job has its own thread, so jobs end in any order. A job does its work in one event, and
//! the replica gets the result in a later event.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::kv::{SnapshotImage, StateMachine};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::replica::machine::{BackgroundJob, ReplicaInput};
use raftmap::replica::tables::jobs::{TableEvent, TableJob, TableJobContext};
use raftmap::server::io::snapshot::save::{self, SnapshotWriteDestination};
use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use raftmap::storage::table::TableDir;

use crate::node::{CLUSTER, SimNode};
use crate::world::{NodeEvent, World};

/// After one sweep or merge in this many, the tables are read as a power cut would leave them.
const JOBS_PER_POWER_CUT_CHECK: u64 = 16;

/// The table jobs of one process.
pub struct TableJobs {
    pub dir: Arc<TableDir<ModelFs>>,
    /// The unfinished jobs, numbered in the order in which they were started.
    in_flight: BTreeMap<u64, JobStage>,
    started: u64,
    /// This many of the next cold reads hang until [`World::release_hanging_reads`].
    pub reads_to_hang: u32,
    hanging: Vec<u64>,
}

#[expect(clippy::large_enum_variant, reason = "a node has only a few jobs")]
enum JobStage {
    Started(BackgroundJob),
    Done(ReplicaInput),
}

/// The context of a job's thread, which may read ahead for a batch of entries.
struct SimRunner {
    reads_ahead: bool,
}

impl TableJobContext for SimRunner {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn read_ahead(&self, map: &StateMachine, keys: Vec<raftmap::kv::KeyLookup>) {
        keys.iter().filter(|_| self.reads_ahead).for_each(|key| map.warm_block_cache(key));
    }
}

impl TableJobs {
    pub fn new(dir: Arc<TableDir<ModelFs>>) -> Self {
        Self { dir, in_flight: BTreeMap::new(), started: 0, reads_to_hang: 0, hanging: Vec::new() }
    }

    /// The number of unfinished jobs, without the scrub, which never ends.
    pub fn in_flight_count(&self) -> usize {
        let scrubs = |stage: &&JobStage| {
            matches!(
                stage,
                JobStage::Started(BackgroundJob::Tables(TableJob::Scrub { .. }))
                    | JobStage::Done(ReplicaInput::Tables(TableEvent::Scrubbed(_)))
            )
        };
        self.in_flight.len() - self.in_flight.values().filter(scrubs).count()
    }

    pub fn hanging_read_count(&self) -> usize {
        self.hanging.len()
    }

    fn add(&mut self, stage: JobStage) -> u64 {
        self.started += 1;
        self.in_flight.insert(self.started, stage);
        self.started
    }

    /// Whether a merge or a sweep has yet to do its work.
    pub fn is_changing_files(&self) -> bool {
        self.in_flight.values().any(|stage| matches!(stage, JobStage::Started(job) if changes_files(job)))
    }

    /// Runs the pending merges and sweeps and discards their results, for a node that crashes in the middle of them.
    pub fn run_merges_and_sweeps(&mut self) {
        for stage in std::mem::take(&mut self.in_flight).into_values() {
            if let JobStage::Started(BackgroundJob::Tables(
                job @ (TableJob::Merge { .. } | TableJob::Sweep { .. }),
            )) = stage
            {
                let _unheard = job.run(&self.dir, &SimRunner { reads_ahead: false });
            }
        }
    }

    /// Writes a snapshot, and returns the resulting inputs for the replica.
    pub fn write_snapshot(
        &self,
        node: &SimNode,
        image: SnapshotImage,
        configuration: &Configuration,
    ) -> Vec<ReplicaInput> {
        let target =
            SnapshotWriteDestination { fs: &node.disk, dir: node.dir(), cluster: CLUSTER, guard: None };
        let mut inputs = Vec::new();
        save::run_snapshot_job(target, &self.dir, image, configuration, drop, |input| inputs.push(input));
        inputs
    }
}

fn changes_files(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::Tables(TableJob::Merge { .. } | TableJob::Sweep { .. }))
}

/// Whether the node gives this job a thread of its own.
pub fn is_table_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::Tables(_))
        || matches!(job, BackgroundJob::SendSnapshot { tables, stream, .. } if !tables.is_empty() || stream.is_some())
}

/// Runs `work`. If `fault` is given, it replaces the disk's other faults meanwhile.
pub fn with_fault<T>(disk: &ModelFs, fault: Option<ScheduledFsFault>, work: impl FnOnce() -> T) -> T {
    match fault {
        Some(fault) => disk.with_faults([fault], work),
        None => work(),
    }
}

impl World {
    pub fn start_table_job(&mut self, node_index: usize, job: BackgroundJob) {
        let is_long = changes_files(&job) || matches!(job, BackgroundJob::SendSnapshot { .. });
        let is_fatal = changes_files(&job) && self.nodes[node_index].crashes_in_next_job;
        let syncs = if is_long { self.rngs.tables.pick(&[1, 4, 20]) } else { 1 };
        // A transfer has its link's pace.
        let is_transfer = matches!(job, BackgroundJob::SendSnapshot { .. });
        let syncs = if is_transfer { syncs } else { syncs * self.nodes[node_index].table_job_slowdown };
        let time = self.draw_long_disk_duration(node_index, syncs) + self.draw_job_delay();
        let Some(jobs) = self.nodes[node_index].process.as_mut().map(|process| &mut process.table_jobs)
        else {
            return;
        };
        let hangs = matches!(job, BackgroundJob::Tables(TableJob::Read { .. })) && jobs.reads_to_hang > 0;
        let number = jobs.add(JobStage::Started(job));
        if hangs {
            jobs.reads_to_hang -= 1;
            return jobs.hanging.push(number);
        }
        self.schedule_node_event(node_index, time, NodeEvent::TableJob(number));
        if is_fatal {
            self.crash_and_restart(node_index);
        }
    }

    pub fn release_hanging_reads(&mut self, node_index: usize) {
        let hanging = self.nodes[node_index]
            .process
            .as_mut()
            .map(|process| std::mem::take(&mut process.table_jobs.hanging));
        for number in hanging.into_iter().flatten() {
            self.schedule_node_event(node_index, Duration::ZERO, NodeEvent::TableJob(number));
        }
    }

    /// Delivers a job's result to the replica after `time`, sometimes with an extra delay.
    pub fn deliver_job_result_later(&mut self, node_index: usize, time: Duration, input: ReplicaInput) {
        let time = time + self.draw_job_delay();
        let Some(process) = &mut self.nodes[node_index].process else { return };
        let number = process.table_jobs.add(JobStage::Done(input));
        self.schedule_node_event(node_index, time, NodeEvent::TableJob(number));
    }

    /// Sometimes draws a disk fault for the next job. The fault grants no failure allowance, so the node must keep running.
    pub fn draw_job_fault(&mut self, writes: bool) -> Option<ScheduledFsFault> {
        let failing = self.setup.tables.filter(|_| self.fault_schedule.is_running())?.failing;
        let rng = &mut self.rngs.tables;
        let (on, effect) = if writes && rng.below(2) == 0 {
            (FsOperation::WriteAt, FaultEffect::Enospc)
        } else {
            (FsOperation::ReadAt, FaultEffect::Eio)
        };
        let fault =
            ScheduledFsFault { on: Some(on), after: rng.pick(&[0, 0, 0, 1, 2, 5]), effect, lasting: false };
        rng.chance_per_mille(failing).then_some(fault)
    }

    pub fn advance_table_job(&mut self, node_index: usize, number: u64) {
        let Some(jobs) = self.nodes[node_index].process.as_mut().map(|process| &mut process.table_jobs)
        else {
            return;
        };
        let (dir, is_overtaking) = (jobs.dir.clone(), jobs.in_flight.range(..number).next().is_some());
        let job = match jobs.in_flight.remove(&number) {
            Some(JobStage::Started(job)) => job,
            Some(JobStage::Done(input)) => return self.push_input(node_index, input),
            None => return,
        };
        if is_overtaking {
            self.trace.sometimes("a job on the tables overtook another");
        }
        let has_changed_files = changes_files(&job);
        let fault =
            self.draw_job_fault(has_changed_files || matches!(job, BackgroundJob::SendSnapshot { .. }));
        let disk = self.nodes[node_index].disk.clone();
        let BackgroundJob::Tables(job) = job else {
            return with_fault(&disk, fault, || self.run_job(node_index, job));
        };
        let thread = SimRunner { reads_ahead: self.rngs.tables.below(2) == 0 };
        match with_fault(&disk, fault, || job.run(&dir, &thread)) {
            // A failure is delivered at once, before the node's failure allowance ends.
            Some(failed @ ReplicaInput::Failed(_)) => return self.push_input(node_index, failed),
            Some(input) => {
                if let ReplicaInput::Tables(TableEvent::Applied(result)) = &input
                    && let Some(process) = &mut self.nodes[node_index].process
                {
                    process.has_failed_to_apply = result.is_err();
                }

                let mut time = self.draw_sync_duration(node_index) * u32::from(has_changed_files);
                // The load of a resident copy may outlast several flushes and merges.
                if matches!(input, ReplicaInput::Tables(TableEvent::CopyLoaded(_))) {
                    time += Duration::from_millis(self.rngs.tables.pick(&[0, 10, 300, 1_500]));
                }
                self.deliver_job_result_later(node_index, time, input);
            }
            None => {}
        }
        if has_changed_files && self.rngs.tables.below(JOBS_PER_POWER_CUT_CHECK) == 0 {
            self.check_tables_survive_power_cut(node_index);
        }
    }
}
