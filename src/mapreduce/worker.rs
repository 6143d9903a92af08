//! One process's part in a job: it claims tasks, runs them on threads, and records their outcomes in the replicated map. All
//! workers are equal, and the map is the only source of truth.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;

use super::attempt::{Attempt, Room, Trouble};
use super::control::Watch;
use super::error::Error;
use super::input::{Part, parts};
use super::layout::{Place, attempt_of};
use super::program::Program;
use super::record::{
    Is, Kind, Page, Record, State, Task, TaskId, one_run, page_key, task_key, task_number, tasks_of,
};
use super::store::{Store, parse};
use super::tasks::Tasks;
use super::{Progress, TRIES, Workers, job, submit};
use crate::Scan;

/// The interval at which a worker polls the map.
const LOOK: Duration = Duration::from_millis(100);
/// How long a task that failed here is left to other workers, which may be idle.
const IDLE: Duration = LOOK.saturating_mul(5);
/// A worker keeps sending heartbeats for a program that makes no progress for this many task timeouts.
const QUIET_MAX: u32 = 6;
/// The grace period for stopped attempts. A Rust program may not notice the stop.
const LEAVE_MAX: Duration = Duration::from_secs(2);

pub(super) struct Worker {
    store: Store,
    name: String,
    record: Record,
    place: Place,
    program: Program,
    workers: Workers,
    room: Room,
    /// This worker's name in the map.
    me: String,
    begun: Instant,
    looked: Duration,
    /// When another worker was last seen active.
    others: Option<Duration>,
    parts: Arc<Vec<Part>>,
    maps: Tasks,
    reduces: Tasks,
    /// The committed attempt of each map task, once all are done.
    attempts: Arc<Vec<u64>>,
    mine: Vec<Mine>,
    threads: JoinSet<(u64, Result<(), Trouble>)>,
    /// The number of tasks claimed so far.
    taken: u64,
}

/// A task that is running in this process.
struct Mine {
    task: TaskId,
    /// The attempt number.
    number: u64,
    by: String,
    watch: Arc<Watch>,
    /// The time of the last heartbeat.
    asked: Duration,
    /// When the program last made progress, and its progress counter at that time.
    heard: Duration,
    moved: u64,
}

/// Stops the attempt, however the worker ends.
impl Drop for Mine {
    fn drop(&mut self) {
        self.watch.stop();
    }
}

impl Worker {
    pub(super) async fn new(
        store: Store,
        name: &str,
        record: Record,
        program: Program,
        workers: Workers,
    ) -> Result<Self, Error> {
        let place = Place::of(name, &record);
        place.check()?;
        let mut files = Page::new();
        for page in 0..record.pages {
            let key = page_key(name, &record.run, page);
            let page: Option<super::store::Read<Page>> = store.get(&key).await?;
            files.append(&mut page.ok_or_else(|| Error::Damaged(format!("the map has no `{key}`")))?.value);
        }
        let parts: Vec<Part> = parts(&files, record.words.split).collect();
        if parts.len() != record.maps as usize {
            return Err(Error::Damaged(format!(
                "the job `{name}` has {} map tasks and files for {}",
                record.maps,
                parts.len()
            )));
        }
        let number = |kind| Tasks::new(record.count(kind));
        Ok(Self {
            maps: number(Kind::Map),
            reduces: number(Kind::Reduce),
            room: workers.room(),
            me: me(),
            begun: Instant::now(),
            looked: Duration::ZERO,
            others: None,
            attempts: Arc::default(),
            mine: Vec::new(),
            threads: JoinSet::new(),
            taken: 0,
            store,
            name: name.into(),
            record,
            place,
            program,
            workers,
            parts: Arc::new(parts),
        })
    }

    /// Works until the job is done, and returns its final record.
    pub(super) async fn run(mut self) -> Result<Record, Error> {
        let end = self.work().await;
        self.leave(matches!(end, Err(Error::Map(_)))).await;
        end.map(|()| self.record)
    }

    async fn work(&mut self) -> Result<(), Error> {
        self.look().await?;
        if self.workers.alone {
            self.take_over();
        }
        loop {
            match &self.record.state {
                State::Running => {}
                State::Done { .. } => return Ok(()),
                State::Failed { what, said } => {
                    return Err(Error::Failed { what: what.clone(), said: said.clone() });
                }
            }
            if self.workers.is_stopped() {
                return Err(Error::Stopped);
            }
            self.take().await?;
            if self.reduces.all_done() {
                self.finish().await?;
                continue;
            }
            self.workers.tell(|| self.progress());
            tokio::select! {
                Some(Ok((number, result))) = self.threads.join_next(), if !self.threads.is_empty() => {
                    self.conclude(number, result).await?;
                }
                () = tokio::time::sleep(LOOK) => {}
            }
            if self.now() >= self.looked + LOOK {
                self.ask_for_time().await?;
                self.look().await?;
            }
        }
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn tasks(&mut self, kind: Kind) -> &mut Tasks {
        match kind {
            Kind::Map => &mut self.maps,
            Kind::Reduce => &mut self.reduces,
        }
    }

    fn key(&self, task: TaskId) -> String {
        task_key(&self.name, &self.record.run, task)
    }

    /// Polls the job record and every task that other workers may have changed.
    async fn look(&mut self) -> Result<(), Error> {
        self.read_job().await?;
        for kind in [Kind::Map, Kind::Reduce] {
            // No reduce task starts before all map tasks are done.
            if kind == Kind::Reduce && !self.maps.all_done() {
                break;
            }
            let (now, patience) = (self.now(), self.record.patience());
            self.tasks(kind).look(now, patience);
            for number in self.tasks(kind).under_way() {
                self.read(TaskId { kind, number }).await?;
            }
            let end = self.tasks(kind).end();
            let after = end.checked_sub(1).map(|number| Bytes::from(self.key(TaskId { kind, number })));
            let prefix = tasks_of(&self.name, &self.record.run, kind);
            let scan = Scan { after, ..Scan::prefix(prefix) };
            for pair in self.store.scan(scan).await? {
                let key = String::from_utf8_lossy(&pair.key);
                let number =
                    task_number(&pair.key).ok_or_else(|| Error::Damaged(format!("the map's `{key}`")))?;
                self.learn(TaskId { kind, number }, pair.version, parse(&key, &pair.value)?);
            }
        }
        self.looked = self.now();
        Ok(())
    }

    async fn read_job(&mut self) -> Result<(), Error> {
        let found = submit::find(&self.store, &self.name).await?;
        let record = found.map(|found| found.value).filter(|record| record.run == self.record.run);
        let record = record.ok_or_else(|| Error::NoJob(self.name.clone()))?;
        if record.words != self.record.words {
            return Err(Error::Refused(format!(
                "the job `{}` now has a different command: run this again",
                self.name
            )));
        }
        self.record = record;
        Ok(())
    }

    /// Returns whether the task has a key.
    async fn read(&mut self, task: TaskId) -> Result<bool, Error> {
        let read = self.store.get(&self.key(task)).await?;
        Ok(read.map(|read| self.learn(task, read.version, read.value)).is_some())
    }

    fn learn(&mut self, id: TaskId, version: u64, task: Task) {
        if task.is_done() {
            // The task is committed, so stop any local attempt at it.
            self.mine.iter().filter(|mine| mine.task == id).for_each(|mine| mine.watch.stop());
        }
        let with_other =
            matches!(&task.is, Is::Running { by, .. } | Is::Done { by, .. } if !by.starts_with(&self.me));
        if self.tasks(id.kind).learn(id.number, version, task) && with_other {
            self.others = Some(self.now());
        }
        if self.maps.all_done() && self.attempts.is_empty() {
            self.attempts = Arc::new(self.maps.attempts());
        }
    }

    /// Takes over from earlier workers, all dead: frees their tasks and deletes their uncommitted files.
    fn take_over(&mut self) {
        self.maps.free_all();
        self.reduces.free_all();
        let counts = [self.maps.attempts(), self.reduces.attempts()].concat();
        self.place.sweep(|name| attempt_of(name).is_some_and(|attempt| !counts.contains(&attempt)));
    }

    /// Claims tasks until every slot is busy.
    async fn take(&mut self) -> Result<(), Error> {
        while self.mine.len() < self.workers.count && self.record.state == State::Running {
            let kind = if self.maps.all_done() { Kind::Reduce } else { Kind::Map };
            let (patience, left, round, me) =
                (self.record.patience(), self.left(), self.record.round, self.me.clone());
            let failed_here =
                |task: &Task| (1..TRIES).contains(&task.failures(round)) && task.failed_by.starts_with(&me);
            let Some((number, known)) = self.tasks(kind).next(patience, left, failed_here) else {
                return Ok(());
            };
            let (id, version, task) = (TaskId { kind, number }, known.version, known.task.clone());
            if task.failures(self.record.round) >= TRIES {
                return self.fail(id, task.said).await;
            }
            self.taken += 1;
            let by = format!("{}/{}", self.me, self.taken);
            let taken = task.taken(&by);
            let Some(version) = self.store.swap(&self.key(id), version, &taken).await? else {
                // Another worker claimed the task first, or the job is done and the key is deleted.
                self.read_job().await?;
                self.read(id).await?;
                continue;
            };
            self.learn(id, version, taken);
            // If the job just finished and its keys were deleted, the swap has recreated a stray key.
            self.read_job().await?;
            if self.record.state == State::Running {
                self.start(id, version, by);
            } else {
                self.give_back(id, &by).await?;
            }
        }
        Ok(())
    }

    /// How long a task that failed here is left to other workers: its program may be missing on this machine only.
    fn left(&self) -> Duration {
        match self.others {
            _ if self.workers.alone => Duration::ZERO,
            Some(seen) if self.now() < seen + self.record.patience() => Duration::MAX,
            Some(_) | None => IDLE,
        }
    }

    fn start(&mut self, task: TaskId, number: u64, by: String) {
        let (watch, now) = (Arc::new(Watch::default()), self.now());
        let attempt = Attempt {
            task,
            number,
            parts: self.parts.clone(),
            maps: self.attempts.clone(),
            program: self.program.clone(),
            place: self.place.clone(),
            reducers: self.record.words.reducers,
            room: self.room,
            watch: watch.clone(),
        };
        self.threads.spawn_blocking(move || (number, attempt.run()));
        self.mine.push(Mine { task, number, by, watch, asked: now, heard: now, moved: 0 });
    }

    /// Records the outcome of an attempt in the map.
    async fn conclude(&mut self, number: u64, result: Result<(), Trouble>) -> Result<(), Error> {
        let Some(at) = self.mine.iter().position(|mine| mine.number == number) else { return Ok(()) };
        let mine = self.mine.swap_remove(at);
        let (id, by, round) = (mine.task, mine.by.clone(), self.record.round);
        let concluded = match result {
            Ok(()) => {
                let is = Is::Done { by: by.clone(), attempt: number };
                let done = |task: &Task| Task { is: is.clone(), said: String::new(), ..task.clone() };
                let counts = self.change(id, done).await?;
                let (place, reducers) = (self.place.clone(), self.record.words.reducers);
                blocking(move || {
                    if counts {
                        return place.settle(id, number, reducers);
                    }
                    place.discard(number);
                    Ok(())
                })
                .await
            }
            Err(Trouble::Program(said)) => {
                self.change(id, |task| task.failed(&by, round, said.clone())).await.map(|_| ())
            }
            Err(Trouble::Here(error)) => Err(error),
            Err(Trouble::Stopped) => Ok(()),
        };
        self.give_back(id, &by).await.and(concluded)
    }

    /// Releases a task if `by` still holds it, so that other workers need not wait for the task timeout.
    async fn give_back(&mut self, id: TaskId, by: &str) -> Result<(), Error> {
        loop {
            let known = self.tasks(id.kind).get(id.number);
            if !known.task.is_with(by) {
                return Ok(());
            }
            let task = known.task.freed(by);
            if let Some(version) = self.store.swap(&self.key(id), known.version, &task).await? {
                self.learn(id, version, task);
            } else if !self.read(id).await? {
                // The job is done, and its keys are gone.
                return Ok(());
            }
        }
    }

    /// Updates a task. Returns `false` if the task is already done or the job is no longer running.
    async fn change(&mut self, id: TaskId, next: impl Fn(&Task) -> Task) -> Result<bool, Error> {
        loop {
            let known = self.tasks(id.kind).get(id.number);
            if known.task.is_done() || self.record.state != State::Running {
                return Ok(false);
            }
            let task = next(&known.task);
            if task == known.task {
                return Ok(true);
            }
            match self.store.swap(&self.key(id), known.version, &task).await? {
                Some(version) => {
                    self.learn(id, version, task);
                    return Ok(true);
                }
                // Another worker has taken over or finished the task, or the job is done and the key is deleted.
                None => {
                    self.read_job().await?;
                    if !self.read(id).await? {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Sends a heartbeat for each task whose program has made progress recently.
    async fn ask_for_time(&mut self) -> Result<(), Error> {
        let (now, patience) = (self.now(), self.record.patience());
        let mut asking = Vec::new();
        for mine in self.mine.iter_mut().filter(|mine| now >= mine.asked + patience / 3) {
            let moved = mine.watch.moved();
            if moved != mine.moved {
                (mine.moved, mine.heard) = (moved, now);
            }
            if now < mine.heard + patience * QUIET_MAX {
                mine.asked = now;
                asking.push((mine.task, mine.by.clone()));
            }
        }
        for (id, by) in asking {
            let known = self.tasks(id.kind).get(id.number);
            let Is::Running { by: holder, beat } = &known.task.is else { continue };
            if *holder != by {
                continue;
            }
            let task = Task { is: Is::Running { by, beat: beat.wrapping_add(1) }, ..known.task.clone() };
            match self.store.swap(&self.key(id), known.version, &task).await? {
                Some(version) => self.learn(id, version, task),
                None => {
                    self.read(id).await?;
                }
            }
        }
        Ok(())
    }

    /// Marks the job as failed, which stops all workers.
    async fn fail(&mut self, id: TaskId, said: String) -> Result<(), Error> {
        let what = match (id.kind, self.parts.get(id.number as usize)) {
            (Kind::Map, Some(part)) => format!("{id} ({part}) failed {TRIES} times"),
            _ => format!("{id} failed {TRIES} times"),
        };
        self.end(State::Failed { what, said }).await
    }

    /// Once all tasks are done, renames the results to their final names and marks the job as done.
    async fn finish(&mut self) -> Result<(), Error> {
        let (place, reduces) = (self.place.clone(), self.reduces.attempts());
        blocking(move || {
            for (number, attempt) in (0..).zip(reduces) {
                place.settle(TaskId { kind: Kind::Reduce, number }, attempt, 0)?;
            }
            super::layout::sync_folder(&place.out)
        })
        .await?;
        let failed = self.maps.failures() + self.reduces.failures();
        let given_again = [&self.maps, &self.reduces].map(|tasks| tasks.tally().given_again);
        self.end(State::Done { failed, given_again }).await
    }

    async fn end(&mut self, state: State) -> Result<(), Error> {
        let Some(found) = submit::find(&self.store, &self.name).await? else {
            return Err(Error::NoJob(self.name.clone()));
        };
        if found.value.run == self.record.run && found.value.state == State::Running {
            let record = Record { state, ..found.value };
            self.store.swap(&super::record::job_key(&self.name), found.version, &record).await?;
        }
        self.read_job().await
    }

    /// Stops the attempts that still run here and, unless the map is `silent`, releases their tasks.
    async fn leave(&mut self, silent: bool) {
        self.mine.iter().for_each(|mine| mine.watch.stop());
        let ended = async { while self.threads.join_next().await.is_some() {} };
        let _cut_off = tokio::time::timeout(LEAVE_MAX, ended).await;
        if silent {
            return;
        }
        for mine in std::mem::take(&mut self.mine) {
            let _later = self.give_back(mine.task, &mine.by).await;
        }
    }

    fn progress(&self) -> Progress {
        let failed = self.maps.failures() + self.reduces.failures();
        Progress {
            failed,
            ..Progress::new(&self.name, &self.record, self.maps.tally(), self.reduces.tally())
        }
    }
}

/// Deletes a finished job's intermediate files and task keys. The worker that finished the job may have been killed before it did
/// so, so every worker that sees the job done does it too.
pub(super) async fn clear_up(store: &Store, name: &str, record: &Record) {
    let place = Place::of(name, record);
    let clean = move || {
        place.clean();
        Ok(())
    };
    let _left = blocking(clean).await;
    let _left = store.clear(&one_run(name, &record.run), |_| true, u64::MAX).await;
}

/// Runs file I/O on a blocking thread, to keep the runtime's few threads free.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.unwrap_or_else(|error| Err(Error::Damaged(format!("a thread ended: {error}"))))
}

/// A unique worker name: host name, process id and a random number.
fn me() -> String {
    let machine = std::fs::read_to_string(Path::new("/proc/sys/kernel/hostname")).unwrap_or_default();
    let machine = if machine.is_empty() { "machine" } else { machine.trim() };
    format!("{machine}-{}-{:04x}", std::process::id(), job::fresh() & 0xffff)
}
