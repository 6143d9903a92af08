//! The threads for a node's tables. Each job has one of its own, so jobs end in any order. A job does its work at one moment, and
//! the replica learns of that at a later one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::kv::{Image, StateMachine};
use raftmap::node::replica::{Input, Job};
use raftmap::node::snapshot::jobs::{self, Target};
use raftmap::node::tables::jobs::{Runner, TableEvent, TableJob};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::model::{Effect, Fault, ModelFs, Op};
use raftmap::storage::table::TableDir;

use crate::node::{CLUSTER, Node};
use crate::world::{Inner, World};

/// After one sweep or merge in this many, the tables are read as a power cut would leave them.
const COVER_EVERY: u64 = 16;

/// The table jobs of one process.
pub struct TableJobs {
    pub dir: Arc<TableDir<ModelFs>>,
    /// By the order in which they were started.
    out: BTreeMap<u64, Stage>,
    started: u64,
    /// This many of the next cold reads hang until [`World::end_hanging_reads`].
    pub reads_to_hang: u32,
    hanging: Vec<u64>,
}

enum Stage {
    Started(Job),
    Done(Input),
}

/// A thread that may read ahead for its batch.
struct Thread {
    reads_ahead: bool,
}

impl Runner for Thread {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn read_ahead(&self, map: &StateMachine, keys: Vec<Vec<u8>>) {
        keys.iter().filter(|_| self.reads_ahead).for_each(|key| map.warm_block_cache(key));
    }
}

impl TableJobs {
    pub fn new(dir: Arc<TableDir<ModelFs>>) -> Self {
        Self { dir, out: BTreeMap::new(), started: 0, reads_to_hang: 0, hanging: Vec::new() }
    }

    /// Without the scrub, which never ends.
    pub fn count(&self) -> usize {
        let scrubs = |stage: &&Stage| {
            matches!(
                stage,
                Stage::Started(Job::Tables(TableJob::Scrub { .. }))
                    | Stage::Done(Input::Tables(TableEvent::Scrubbed(_)))
            )
        };
        self.out.len() - self.out.values().filter(scrubs).count()
    }

    pub fn hanging(&self) -> usize {
        self.hanging.len()
    }

    fn add(&mut self, stage: Stage) -> u64 {
        self.started += 1;
        self.out.insert(self.started, stage);
        self.started
    }

    /// Whether a merge or a sweep has yet to do its work.
    pub fn is_changing_files(&self) -> bool {
        self.out.values().any(|stage| matches!(stage, Stage::Started(job) if changes_files(job)))
    }

    /// Does that work, for a node that dies in the midst of it.
    pub fn change_files(&mut self) {
        for stage in std::mem::take(&mut self.out).into_values() {
            if let Stage::Started(Job::Tables(job @ (TableJob::Merge { .. } | TableJob::Sweep { .. }))) =
                stage
            {
                let _unheard = job.run(&self.dir, &Thread { reads_ahead: false });
            }
        }
    }

    /// Writes a snapshot, and returns what the replica is to learn.
    pub fn write_snapshot(&self, node: &Node, image: Image, configuration: &Configuration) -> Vec<Input> {
        let target = Target { fs: &node.disk, dir: node.dir(), cluster: CLUSTER, guard: None };
        let mut inputs = Vec::new();
        jobs::write_own(target, &self.dir, (image, configuration), drop, |input| inputs.push(input));
        inputs
    }
}

fn changes_files(job: &Job) -> bool {
    matches!(job, Job::Tables(TableJob::Merge { .. } | TableJob::Sweep { .. }))
}

/// Whether the node gives this job a thread of its own.
pub fn is_on_tables(job: &Job) -> bool {
    matches!(job, Job::Tables(_))
        || matches!(job, Job::SendSnapshot { tables, stream, .. } if !tables.is_empty() || stream.is_some())
}

/// Runs `work` on a disk that has this fault in place of its others, if there is one.
pub fn with_fault<T>(disk: &ModelFs, fault: Option<Fault>, work: impl FnOnce() -> T) -> T {
    match fault {
        Some(fault) => disk.with_faults([fault], work),
        None => work(),
    }
}

impl World {
    pub fn start_table_job(&mut self, at: usize, job: Job) {
        let is_long = changes_files(&job) || matches!(job, Job::SendSnapshot { .. });
        let is_fatal = changes_files(&job) && self.nodes[at].doomed;
        let syncs = if is_long { self.table_dice.pick(&[1, 4, 20]) } else { 1 };
        let time = self.lengthy(at, syncs) + self.lateness();
        let Some(jobs) = self.nodes[at].life.as_mut().map(|life| &mut life.table_jobs) else { return };
        let hangs = matches!(job, Job::Tables(TableJob::Read { .. })) && jobs.reads_to_hang > 0;
        let number = jobs.add(Stage::Started(job));
        if hangs {
            jobs.reads_to_hang -= 1;
            return jobs.hanging.push(number);
        }
        self.inside(at, time, Inner::TableJob(number));
        if is_fatal {
            self.die(at);
        }
    }

    pub fn end_hanging_reads(&mut self, at: usize) {
        let hanging = self.nodes[at].life.as_mut().map(|life| std::mem::take(&mut life.table_jobs.hanging));
        for number in hanging.into_iter().flatten() {
            self.inside(at, Duration::ZERO, Inner::TableJob(number));
        }
    }

    /// The replica learns of a job's result after this time, or late.
    pub fn report_later(&mut self, at: usize, time: Duration, input: Input) {
        let time = time + self.lateness();
        let Some(life) = &mut self.nodes[at].life else { return };
        let number = life.table_jobs.add(Stage::Done(input));
        self.inside(at, time, Inner::TableJob(number));
    }

    /// A fault for the next job. It grants no failure allowance, so the node must keep running.
    pub fn draw_job_fault(&mut self, writes: bool) -> Option<Fault> {
        let failing = self.setup.tables.filter(|_| self.calm.is_none())?.failing;
        let dice = &mut self.table_dice;
        let (on, effect) = if writes && dice.below(2) == 0 {
            (Op::WriteAt, Effect::Enospc)
        } else {
            (Op::ReadAt, Effect::Eio)
        };
        let fault = Fault { on: Some(on), after: dice.pick(&[0, 0, 0, 1, 2, 5]), effect, lasting: false };
        dice.permille(failing).then_some(fault)
    }

    pub fn table_job(&mut self, at: usize, number: u64) {
        let Some(jobs) = self.nodes[at].life.as_mut().map(|life| &mut life.table_jobs) else { return };
        let (dir, is_overtaking) = (jobs.dir.clone(), jobs.out.range(..number).next().is_some());
        let job = match jobs.out.remove(&number) {
            Some(Stage::Started(job)) => job,
            Some(Stage::Done(input)) => return self.push(at, input),
            None => return,
        };
        if is_overtaking {
            self.trace.sometimes("a job on the tables overtook another");
        }
        let has_changed_files = changes_files(&job);
        let fault = self.draw_job_fault(has_changed_files || matches!(job, Job::SendSnapshot { .. }));
        let disk = self.nodes[at].disk.clone();
        let Job::Tables(job) = job else { return with_fault(&disk, fault, || self.run_job(at, job)) };
        let thread = Thread { reads_ahead: self.table_dice.below(2) == 0 };
        match with_fault(&disk, fault, || job.run(&dir, &thread)) {
            // Before its failure allowance ends.
            Some(failed @ Input::Failed(_)) => return self.push(at, failed),
            Some(input) => {
                let time = self.disk_time(at) * u32::from(has_changed_files);
                self.report_later(at, time, input);
            }
            None => {}
        }
        if has_changed_files && self.table_dice.below(COVER_EVERY) == 0 {
            self.check_cover(at);
        }
    }
}
