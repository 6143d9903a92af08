//! Injects a cycle's planned faults into real processes and links, and heals them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::time::Duration;

use raftmap::net::relay::{Counts, Weather};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use self::damage::Damage;
use self::periodic_kills::Killed;
use self::rebuild::Refill;
use super::catalogue::{Kind, Sort};
use super::clients::Shared;
use super::cluster::nodes::{Nodes, leader_of};
use super::network::Network;
use super::plan::Act;
use super::settings::{BALLAST, DISK_QUOTA, DISK_QUOTA_LARGE, NO_SPACE_EXIT};
use super::stats::{Fall, Problem, Tally};
use crate::cli::terminal::signals::Signal;

/// The interval of checks for nodes that exited unexpectedly.
const LOOK: Duration = Duration::from_millis(20);

/// The retry interval of a fault that waits for an earlier one to end.
const BUSY_AGAIN: Duration = Duration::from_millis(100);

/// The interval of checks whether a node to be killed during recovery has locked its data directory.
const OPENED_AGAIN: Duration = Duration::from_millis(1);

/// Attempts to find the leader, as nodes may be busy, paused or down.
const ASKED_MAX: usize = 3;

/// Attempts to see the nodes report their full disks, after all other faults are healed.
const FULL_ASKED_MAX: usize = 20;
/// The interval between queries whether a node's disk is full.
const FULL_AGAIN: Duration = Duration::from_millis(500);

/// Executes the fault plan against the cluster.
pub(crate) struct Faults<'a> {
    pub(crate) nodes: &'a mut Nodes,
    pub(crate) network: &'a mut Network,
    pub(crate) shared: &'a Shared,
    pub(crate) tally: &'a mut Tally,
    /// The cycle's beginning.
    begun: Instant,
    /// Scheduled steps, ordered by time and then by insertion.
    steps: BTreeMap<(Instant, u64), Step>,
    planned: u64,
    /// Nodes whose disk is full now.
    full: BTreeSet<u64>,
    /// Nodes that exited unexpectedly. They are not restarted, so that the cause can be investigated.
    given_up: BTreeSet<u64>,
    /// Nodes that were started on a full disk. They may refuse to start, possibly after a short delay.
    doubtful: BTreeSet<u64>,
    /// The active disk fault, and the nodes that have not yet noticed their full disk.
    filled: Option<(Sort, BTreeSet<u64>)>,
    /// The active network fault, and the datagram counts from before it.
    weather: Option<(Sort, Counts)>,
    /// When the current pause (SIGSTOP) began.
    asleep: Option<Instant>,
    /// The member that lost its data directory and is not a voter again yet.
    refill: Option<Refill>,
    /// The table that is damaged and not replaced yet.
    damage: Option<Damage>,
    /// The active fault kinds. One fault per kind runs at a time, because healing one would also heal the other.
    active: BTreeSet<Kind>,
}

#[derive(Debug)]
enum Step {
    Begin(Act),
    Start(Vec<u64>),
    Continue(Vec<u64>),
    Reconnect,
    MakeRoom(Vec<u64>),
    AwaitRecovery(Recovering),
    EndRecovery(Recovering),
    SeeBack(Killed),
    SeeFilled,
    SeeRepaired,
    Look,
}

/// A node that is killed repeatedly during its recovery.
#[derive(Debug)]
struct Recovering {
    node: u64,
    /// How long each remaining start runs after locking the data directory, in reverse order.
    uptimes: Vec<Duration>,
    /// Whether a kill has interrupted a recovery.
    cut_short: bool,
}

/// Sleeps until `at`. Returns `true` early if a stop is requested.
async fn stopped(stop: &mut watch::Receiver<Option<&'static str>>, at: Instant) -> bool {
    timeout_at(at, stop.wait_for(Option::is_some)).await.is_ok()
}

impl<'a> Faults<'a> {
    pub(crate) fn new(
        nodes: &'a mut Nodes,
        network: &'a mut Network,
        shared: &'a Shared,
        tally: &'a mut Tally,
    ) -> Self {
        let (steps, full) = (BTreeMap::new(), BTreeSet::new());
        let begun = Instant::now();
        Self {
            nodes,
            network,
            shared,
            tally,
            begun,
            steps,
            planned: 0,
            full,
            given_up: BTreeSet::new(),
            doubtful: BTreeSet::new(),
            filled: None,
            weather: None,
            asleep: None,
            refill: None,
            damage: None,
            active: BTreeSet::new(),
        }
    }

    /// Executes these acts and their follow-up steps until `length` has passed or a stop is requested. A step in progress is
    /// never cancelled, because a signal in flight could arrive after healing.
    ///
    /// # Errors
    /// A node exited unexpectedly, or could not be started or signalled. This ends the run.
    pub(crate) async fn run(
        &mut self,
        acts: Vec<Act>,
        length: Duration,
        stop: &mut watch::Receiver<Option<&'static str>>,
    ) -> Result<(), Problem> {
        self.begun = Instant::now();
        for act in acts {
            self.plan(self.begun + act.at, Step::Begin(act));
        }
        self.plan(self.begun, Step::Look);
        let end = self.begun + length;
        while let Some(((at, _), step)) = self.steps.pop_first().filter(|((at, _), _)| *at < end) {
            if stopped(stop, at).await {
                return Ok(());
            }
            self.look()?;
            self.step(step).await?;
        }
        stopped(stop, end).await;
        self.look()
    }

    /// Heals all faults: frees the disks, restores the links, and resumes or restarts every node.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub(crate) async fn heal(&mut self) -> Result<(), Problem> {
        self.steps.clear();
        self.calm();
        self.wake(&self.nodes.ids())?;
        self.make_room(self.nodes.ids()).await?;
        self.look()?;
        // Restart these nodes instead of waiting to see whether they refuse to start: they have space now.
        let doubtful: Vec<u64> = std::mem::take(&mut self.doubtful).into_iter().collect();
        self.kill(&doubtful).await?;
        self.start(&self.nodes.ids())?;
        self.await_filled().await?;
        self.await_repaired().await
    }

    fn plan(&mut self, at: Instant, step: Step) {
        self.planned += 1;
        self.steps.insert((at, self.planned), step);
    }

    /// Fails if a node exited unexpectedly. Only a node that started on a full disk may exit.
    fn look(&mut self) -> Result<(), Problem> {
        while let Some(ended) = self.nodes.ended_by_itself() {
            if !(self.doubtful.contains(&ended.node) && ended.code == Some(NO_SPACE_EXIT)) {
                self.given_up.insert(ended.node);
                return Err(ended.words);
            }
            self.tally.refused_starts += 1;
            self.found_full(ended.node);
        }
        Ok(())
    }

    async fn step(&mut self, step: Step) -> Result<(), Problem> {
        match step {
            Step::Begin(act) => self.begin(act).await,
            Step::Start(nodes) => {
                self.active.remove(&Kind::Kill);
                self.start(&nodes)
            }
            Step::Continue(nodes) => {
                self.active.remove(&Kind::Stop);
                self.wake(&nodes)
            }
            Step::Reconnect => {
                self.active.remove(&Kind::Partition);
                self.calm();
                Ok(())
            }
            Step::MakeRoom(nodes) => {
                // A partitioned or paused node does not notice a full disk, so the disk stays full until the node does.
                if !self.all_found_full(1).await {
                    self.plan(Instant::now() + FULL_AGAIN, Step::MakeRoom(nodes));
                    return Ok(());
                }
                self.active.remove(&Kind::Disk);
                self.make_room(nodes).await
            }
            Step::AwaitRecovery(recovering) => {
                self.await_recovery(recovering);
                Ok(())
            }
            Step::EndRecovery(recovering) => self.end_recovery(recovering).await,
            Step::SeeBack(killed) => self.see_back(killed).await,
            Step::SeeFilled => self.see_filled().await,
            Step::SeeRepaired => {
                self.see_repaired().await;
                Ok(())
            }
            Step::Look => {
                self.plan(Instant::now() + LOOK, Step::Look);
                Ok(())
            }
        }
    }

    async fn begin(&mut self, act: Act) -> Result<(), Problem> {
        if self.active.iter().any(|kind| kind.excludes(act.sort.kind())) {
            self.put_off(act);
            return Ok(());
        }
        let leader = self.leader().await;
        // Before a node takes its counters along.
        if self.nodes.are_small() && self.active.is_empty() {
            self.tally.tables.look(self.nodes).await;
        }
        self.look()?;
        let may_begin = match act.sort.kind() {
            Kind::Wipe | Kind::Replace => self.may_lose(act.sort, leader).await,
            Kind::Damage => self.may_damage(&act, leader).await?,
            Kind::Kill | Kind::Stop | Kind::Partition | Kind::Disk | Kind::Operator => {
                !act.in_turn || leader.is_some()
            }
        };
        if !may_begin {
            self.put_off(act);
            return Ok(());
        }
        if !act.in_turn {
            let leads = leader.map_or("no leader".into(), |leader| format!("{leader} leads"));
            self.shared.print_event(&format!("{act} ({leads})"));
            // A failover that overlaps another fault is not measured.
            let now = self.shared.now();
            self.tally.falls.iter_mut().for_each(|fall| fall.until = fall.until.min(now));
        }
        self.tally.begun += 1;
        let alone = self.active.is_empty();
        self.active.insert(act.sort.kind());
        // End as planned, unless finding the leader left less than half of the duration.
        let end = (self.begun + act.at + act.lasts).max(Instant::now() + act.lasts / 2);
        match act.sort.kind() {
            Kind::Kill if act.sort == Sort::KillInRecovery => self.begin_recoveries(act).await,
            Kind::Kill => self.begin_kill(act, leader, alone, end).await,
            Kind::Stop => self.begin_stop(&act, leader, end),
            Kind::Partition => {
                self.begin_weather(&act, leader, end);
                Ok(())
            }
            Kind::Disk => self.begin_full(&act, leader, end),
            Kind::Wipe | Kind::Replace => self.begin_loss(act, leader).await,
            Kind::Damage => self.begin_damage(&act, leader).await,
            Kind::Operator => Err(format!("`{}` was planned among other faults", act.sort)),
        }
    }

    /// Retries the act a little later. Subsequent `in_turn` acts are delayed equally, or they would all run back to back.
    fn put_off(&mut self, act: Act) {
        if act.in_turn {
            let later = |((at, number), step)| match step {
                Step::Begin(_) => ((at + BUSY_AGAIN, number), step),
                _ => ((at, number), step),
            };
            self.steps = std::mem::take(&mut self.steps).into_iter().map(later).collect();
        }
        self.plan(Instant::now() + BUSY_AGAIN, Step::Begin(act));
    }

    async fn begin_recoveries(&mut self, act: Act) -> Result<(), Problem> {
        let node = act.order.first().copied().unwrap_or_default();
        self.kill(&[node]).await?;
        self.start_again(Recovering { node, uptimes: act.uptimes, cut_short: false })
    }

    async fn begin_kill(
        &mut self,
        act: Act,
        leader: Option<u64>,
        alone: bool,
        end: Instant,
    ) -> Result<(), Problem> {
        let (victims, before) = (act.victims(leader), self.shared.now());
        if self.kill(&victims).await? == victims.len() {
            self.count(act.sort, leader);
        }
        let after = self.shared.now();
        let led = leader.is_some_and(|leader| victims.contains(&leader));
        self.tally.leaders_killed += u64::from(led);
        if alone && led && victims.len() == 1 {
            self.tally.falls.push(Fall { before, after, until: u64::MAX });
        }
        match (act.in_turn, victims.first()) {
            (true, Some(node)) => self.see_off(*node, led, act.lasts),
            _ => self.plan(end, Step::Start(victims)),
        }
        Ok(())
    }

    fn begin_stop(&mut self, act: &Act, leader: Option<u64>, end: Instant) -> Result<(), Problem> {
        let victims = act.victims(leader);
        let mut stopped = 0;
        for id in &victims {
            stopped += usize::from(self.signal(*id, Signal::STOP)?);
        }
        if stopped == victims.len() {
            self.count(act.sort, leader);
            self.asleep = Some(Instant::now());
        }
        self.plan(end, Step::Continue(victims));
        Ok(())
    }

    fn begin_weather(&mut self, act: &Act, leader: Option<u64>, end: Instant) {
        // The fault counts once it has affected a datagram.
        self.weather = act.sort.hits(leader).then(|| (act.sort, self.network.counts()));
        match act.weather == Weather::default() {
            true => self.network.cut(act.cuts(leader)),
            false => self.network.set(act.weather),
        }
        self.plan(end, Step::Reconnect);
    }

    fn begin_full(&mut self, act: &Act, leader: Option<u64>, end: Instant) -> Result<(), Problem> {
        let victims = act.victims(leader);
        for id in &victims {
            self.fill(*id)?;
        }
        self.filled = act.sort.hits(leader).then(|| (act.sort, victims.iter().copied().collect()));
        self.shared.ask_for_large(true);
        self.plan(end, Step::MakeRoom(victims));
        Ok(())
    }

    /// Restores all links, and counts the network fault if it affected a datagram.
    fn calm(&mut self) {
        self.network.set(Weather::default());
        if let Some((sort, _)) = self.weather.take().filter(|(sort, before)| self.network.met(*sort, before))
        {
            self.took_hold(sort);
        }
    }

    /// Sends SIGCONT to these nodes, and records the length of the pause.
    fn wake(&mut self, nodes: &[u64]) -> Result<(), Problem> {
        for id in nodes {
            self.signal(*id, Signal::CONT)?;
        }
        if let Some(since) = self.asleep.take() {
            self.tally.pauses.push(since.elapsed());
        }
        Ok(())
    }

    /// The leader, according to the nodes that respond.
    async fn leader(&self) -> Option<u64> {
        for _ in 0..ASKED_MAX {
            if let Some(leader) = leader_of(&self.nodes.statuses().await) {
                return Some(leader);
            }
        }
        None
    }

    /// Whether all nodes with a full disk have noticed it, by reporting it or by refusing to start.
    async fn all_found_full(&mut self, asked_max: usize) -> bool {
        for asked in 0..asked_max {
            if self.filled.is_none() {
                break;
            }
            if asked > 0 {
                sleep(FULL_AGAIN).await;
            }
            for (id, _) in self.nodes.statuses().await.iter().filter(|(_, status)| status.no_space) {
                self.found_full(*id);
            }
        }
        self.filled.is_none()
    }

    /// Records that a node noticed its full disk. The fault counts once all targeted nodes have.
    fn found_full(&mut self, node: u64) {
        let Some((sort, unnoticed)) = &mut self.filled else { return };
        unnoticed.remove(&node);
        if unnoticed.is_empty() {
            let sort = *sort;
            self.filled = None;
            self.took_hold(sort);
        }
    }

    /// Counts the fault if it hit its intended target.
    fn count(&mut self, sort: Sort, leader: Option<u64>) {
        if sort.hits(leader) {
            self.took_hold(sort);
        }
    }

    fn took_hold(&mut self, sort: Sort) {
        *self.tally.fired.entry(sort).or_default() += 1;
    }

    async fn kill(&mut self, victims: &[u64]) -> Result<usize, Problem> {
        let mut killed = 0;
        for id in victims.iter().filter(|id| self.nodes.runs(**id)).copied().collect::<Vec<_>>() {
            self.nodes.kill(id).await.map_err(|error| format!("cannot kill node {id}: {error}"))?;
            killed += 1;
            self.tally.processes_killed += 1;
        }
        Ok(killed)
    }

    /// Restarts a node that is being killed during recovery. After the last start it stays up.
    fn start_again(&mut self, recovering: Recovering) -> Result<(), Problem> {
        self.start(&[recovering.node])?;
        match recovering.uptimes.is_empty() {
            true => drop(self.active.remove(&Kind::Kill)),
            false => self.plan(Instant::now(), Step::AwaitRecovery(recovering)),
        }
        Ok(())
    }

    /// Schedules the kill, timed from when the node locks its data directory, which can be late on a busy machine. A node that
    /// refused a full disk has exited and is not waited for.
    fn await_recovery(&mut self, mut recovering: Recovering) {
        let now = Instant::now();
        if !self.nodes.has_opened(recovering.node) && self.nodes.runs(recovering.node) {
            return self.plan(now + OPENED_AGAIN, Step::AwaitRecovery(recovering));
        }
        let after = recovering.uptimes.pop().unwrap_or_default();
        self.plan(now + after, Step::EndRecovery(recovering));
    }

    /// Kills the node. The fault counts once a kill lands after the directory was locked and before the node listened.
    async fn end_recovery(&mut self, mut recovering: Recovering) -> Result<(), Problem> {
        let node = recovering.node;
        if self.nodes.runs(node) {
            self.kill(&[node]).await?;
            if !self.nodes.has_recovered(node) && !recovering.cut_short {
                recovering.cut_short = true;
                self.took_hold(Sort::KillInRecovery);
            }
        }
        self.start_again(recovering)
    }

    fn start(&mut self, nodes: &[u64]) -> Result<(), Problem> {
        let down = |id: &u64| !self.nodes.runs(*id) && !self.given_up.contains(id);
        for id in nodes.iter().copied().filter(down).collect::<Vec<_>>() {
            match self.full.contains(&id) {
                true => self.doubtful.insert(id),
                false => self.doubtful.remove(&id),
            };
            self.nodes.start(id).map_err(|error| format!("cannot start node {id}: {error}"))?;
            self.tally.restarts += 1;
        }
        Ok(())
    }

    /// Returns `false` if the node is not running.
    fn signal(&self, id: u64, signal: Signal) -> Result<bool, Problem> {
        let sent = self.nodes.signal(id, signal);
        sent.map_err(|error| format!("cannot pause or resume node {id}: {error}"))
    }

    /// Puts a file into a node's directory that takes up all of its quota.
    fn fill(&mut self, id: u64) -> Result<(), Problem> {
        let path = self.nodes.directory(id).join(BALLAST);
        let quota = if self.nodes.are_small() { DISK_QUOTA_LARGE } else { DISK_QUOTA };
        let filled = File::create(&path).and_then(|file| file.set_len(quota));
        filled.map_err(|error| format!("cannot create {}: {error}", path.display()))?;
        self.full.insert(id);
        Ok(())
    }

    /// Removes the ballast files, after a bounded wait for all nodes to notice their full disks.
    async fn make_room(&mut self, nodes: Vec<u64>) -> Result<(), Problem> {
        let full: Vec<u64> = nodes.into_iter().filter(|id| self.full.contains(id)).collect();
        if full.is_empty() {
            return Ok(());
        }
        // With all other faults healed the nodes will notice, unless no client writes.
        if !self.all_found_full(FULL_ASKED_MAX).await {
            self.filled = None;
        }
        self.shared.ask_for_large(false);
        for id in full {
            let path = self.nodes.directory(id).join(BALLAST);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(format!("cannot remove {}: {error}", path.display()));
                }
                Ok(()) | Err(_) => {}
            }
            self.full.remove(&id);
        }
        Ok(())
    }
}

mod damage;
mod periodic_kills;
mod rebuild;
#[cfg(test)]
mod tests;
