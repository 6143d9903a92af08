//! The workload of most service tests: clients append to their keys and read them back in three iterations of five seconds.
//! Optionally the network is unreliable, partitions come and go, and all members crash after each iteration.
//!
//! The course has one kind of partition: two random sides, cut in both directions. This workload adds the simulator's five
//! shapes, which often isolate the leader and also hide some members from clients. The six kinds take turns in a shuffled order,
//! so every run has them all.
//!
//! With every tenth seed (9, 19 and so on), an iteration takes 20 seconds, so that the history is a minute long. An ordinary run
//! has no such seed; `RAFTMAP_SEEDS=10` or more does.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap_sim::history::{RecordedCallKind, RecordedOutcome};
use raftmap_sim::net::{PARTITION_SHAPES, PartitionShape};

use super::cluster::{ELECTION_TIMEOUT, Lab, LabBuilder, millis};

/// An extra key to which clients append when they share all keys.
const JOURNAL_KEY: &str = "journal";
const ITERATIONS: usize = 3;
const ITERATION_TIME: Duration = millis(5_000);
/// The mean time between two calls, over all clients. The course's clients never pause; the pause bounds the simulation's work.
const MEAN_CALL_INTERVAL: Duration = millis(8);
/// During a burst each client calls again as soon as it has a response, as the course's clients always do.
const BURST_LENGTH_AND_PERIOD: (Duration, Duration) = (millis(10), millis(250));
/// The time limit for the clients' last calls to end after all faults are healed.
const LAST_CALL_TIMEOUT: Duration = millis(20_000);
/// The fewest calls of all clients in five seconds for a run to count: about half of the slowest of hundreds of runs. The first
/// figure is without partitions. With them there are fewer, and fewest if the only client is repeatedly cut off from the
/// leader. On a lossy network a call takes two heartbeats or more.
const CALLS_MIN: [u64; 2] = [270, 60];
const CALLS_MIN_UNRELIABLE: [u64; 2] = [95, 28];
/// The fewest calls of each client in three iterations, without and with message loss. A client that is cut off from the leader
/// may do almost nothing in one iteration.
const CALLS_PER_CLIENT_MIN: [u64; 2] = [40, 6];

/// At least one call in this many must overlap another client's call: half of the lowest rate in hundreds of runs.
const CONCURRENT_CALLS_MIN: u64 = 14;

/// The factor by which this seed lengthens the iterations.
fn duration_factor(seed: u64) -> u64 {
    if seed % 10 == 9 { 4 } else { 1 }
}

/// The parameters of the course's generic service test.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) clients: usize,
    pub(crate) servers: usize,
    pub(crate) unreliable: bool,
    pub(crate) crash: bool,
    pub(crate) partitions: bool,
    pub(crate) max_raft_state: Option<u64>,
    /// Whether all clients use all keys, instead of one key each.
    pub(crate) random_keys: bool,
}

/// Five clients and five servers, without faults.
pub(crate) const NO_FAULTS: Workload = Workload {
    clients: 5,
    servers: 5,
    unreliable: false,
    crash: false,
    partitions: false,
    max_raft_state: None,
    random_keys: false,
};

/// One client and its expectations.
struct WorkloadClient {
    /// The expected value of the client's own key, which no other client writes.
    value: String,
    tokens: u64,
    /// Whether the client has emptied its key, which is its first call in each iteration.
    begun: bool,
    /// The history index of the client's call in progress.
    call: Option<usize>,
    done: u64,
    /// The number of this client's calls that began during another client's call.
    concurrent_calls: u64,
}

struct WorkloadRun {
    workload: Workload,
    lab: Lab,
    users: Vec<WorkloadClient>,
    /// The length of an iteration, as a multiple of [`ITERATION_TIME`].
    duration_factor: u64,
    /// The number of calls that have completed in this iteration.
    done: u64,
    /// The time of each idle client's next call, with the client's index.
    due: BTreeSet<(Duration, usize)>,
    /// Whether a client whose call has ended makes another one.
    issues_calls: bool,
    /// The shapes of the next partitions. `None` is the course's shape, with each member on one of two random sides.
    shapes: Vec<Option<PartitionShape>>,
    partition_count: usize,
}

impl Workload {
    /// See [`CALLS_MIN`].
    fn calls_min(self) -> u64 {
        let of = if self.unreliable { CALLS_MIN_UNRELIABLE } else { CALLS_MIN };
        of[usize::from(self.partitions)]
    }

    /// See [`CALLS_PER_CLIENT_MIN`].
    fn calls_per_client_min(self) -> u64 {
        CALLS_PER_CLIENT_MIN[usize::from(self.unreliable)]
    }

    pub(crate) fn run(self, seed: u64) {
        let mut plan = LabBuilder::new(seed, self.servers).with_clients(self.clients);
        if self.unreliable {
            plan = plan.unreliable();
        }
        if let Some(bytes) = self.max_raft_state {
            plan = plan.max_raft_state(bytes);
        }
        let user = |_| WorkloadClient {
            value: String::new(),
            tokens: 0,
            begun: false,
            call: None,
            done: 0,
            concurrent_calls: 0,
        };
        let users = (0..self.clients).map(user).collect();
        let mut run = WorkloadRun {
            workload: self,
            lab: plan.start(),
            users,
            due: BTreeSet::new(),
            issues_calls: true,
            duration_factor: duration_factor(seed),
            done: 0,
            shapes: Vec::new(),
            partition_count: 0,
        };
        for _ in 0..ITERATIONS {
            run.run_iteration();
        }
        run.check_after_last_iteration();
        if self.unreliable {
            // The run must include a retried write, or it would not have tested deduplication.
            assert!(run.lab.mark_count("a duplicate write was answered from its session") > 0);
        }
        let checks = run.lab.converge_and_check();
        assert!(checks.ordered > 0 || !self.random_keys, "no key showed the order of its writes");
    }
}

impl WorkloadRun {
    fn run_iteration(&mut self) {
        let begin = self.lab.world.now;
        let end = begin + ITERATION_TIME * self.duration_factor as u32;
        self.issues_calls = true;
        self.done = 0;
        for (at, user) in self.users.iter_mut().enumerate() {
            user.begun = false;
            self.due.insert((begin, at));
        }
        let mut split = begin + ELECTION_TIMEOUT;
        while split < end {
            self.run_clients_until(split);
            if self.workload.partitions {
                self.apply_next_partition();
            }
            split += millis(self.lab.rng.between(1_000, 1_200));
        }
        self.run_clients_until(end);
        // From here on, the calls in progress finish and no new calls begin.
        self.issues_calls = false;
        self.due.clear();
        if self.workload.partitions {
            self.lab.connect_all();
            self.run_clients_until(self.lab.world.now + ELECTION_TIMEOUT);
        }
        if self.workload.crash {
            self.lab.crash_all();
            self.run_clients_until(self.lab.world.now + ELECTION_TIMEOUT);
            self.lab.restart_all();
        }
        self.wait_for_open_calls();
        self.check_iteration();
    }

    /// Checks that the run had enough calls, concurrency and partitions to be meaningful.
    #[track_caller]
    fn check_after_last_iteration(&self) {
        let least = self.workload.calls_per_client_min() * self.duration_factor;
        for (at, user) in self.users.iter().enumerate() {
            assert!(
                user.done >= least,
                "client {at} did {} calls, at least {least} were expected",
                user.done
            );
        }
        let [done, together]: [u64; 2] =
            [|user: &WorkloadClient| user.done, |user: &WorkloadClient| user.concurrent_calls]
                .map(|count| self.users.iter().map(count).sum());
        assert!(
            self.users.len() == 1 || together >= done / CONCURRENT_CALLS_MIN,
            "of {done} calls {together} began while another was under way"
        );
        if self.workload.partitions {
            assert!(
                self.partition_count > PARTITION_SHAPES.len(),
                "{} partitions: not each shape",
                self.partition_count
            );
        }
    }

    /// Applies the next partition shape. Each shape is used once before any is repeated.
    fn apply_next_partition(&mut self) {
        if self.shapes.is_empty() {
            let order = self.lab.rng.permutation(PARTITION_SHAPES.len() + 1);
            self.shapes = order.into_iter().map(|at| PARTITION_SHAPES.get(at).copied()).collect();
        }
        match self.shapes.pop().expect("just filled") {
            Some(shape) => self.lab.partition_by_shape(shape),
            None => {
                let part: Vec<bool> = self.lab.member_indexes().map(|_| self.lab.rng.below(2) == 0).collect();
                self.lab.partition_by_flags(&part);
            }
        }
        self.partition_count += 1;
    }

    /// Runs the simulation until `time`, and issues each client's calls when they are due.
    fn run_clients_until(&mut self, time: Duration) {
        loop {
            let next = self.due.first().map_or(time, |(at, _)| (*at).min(time));
            if self.lab.world.step_until(next) {
                self.collect_ended_calls();
                continue;
            }
            match self.due.first().copied().filter(|(at, _)| *at <= next) {
                Some((at, user)) => {
                    self.due.remove(&(at, user));
                    self.issue_call(user);
                }
                None => return,
            }
        }
    }

    /// Runs the simulation until all calls in progress have ended.
    fn wait_for_open_calls(&mut self) {
        let until = self.lab.world.now + LAST_CALL_TIMEOUT;
        while let Some(at) = self.users.iter().position(|user| user.call.is_some()) {
            assert!(
                self.lab.world.step_until(until),
                "client {at} still waits, {LAST_CALL_TIMEOUT:?} after the last fault"
            );
            self.collect_ended_calls();
        }
    }

    fn issue_call(&mut self, client_index: usize) {
        assert!(self.issues_calls, "client {client_index} begins a call after the iteration's end");
        let Self { workload, lab, users, .. } = self;
        let together = users.iter().any(|user| user.call.is_some());
        let user = &mut users[client_index];
        user.concurrent_calls += u64::from(together);
        let key = if workload.random_keys { lab.rng.index_below(workload.clients) } else { client_index };
        let mut name = format!("key-{key}");
        let what = if !workload.random_keys && !user.begun {
            RecordedCallKind::Put { value: String::new() }
        } else if lab.rng.chance_per_mille(500) {
            user.tokens += 1;
            RecordedCallKind::Append { token: format!("{client_index}.{};", user.tokens) }
        } else if workload.random_keys && lab.rng.chance_per_mille(100) {
            user.tokens += 1;
            RecordedCallKind::Put { value: format!("{client_index}.{};", user.tokens) }
        } else {
            RecordedCallKind::Read
        };
        // The journal key gets no puts, so its value shows the order of all its appends.
        if workload.random_keys
            && !matches!(what, RecordedCallKind::Put { .. })
            && lab.rng.chance_per_mille(200)
        {
            name = JOURNAL_KEY.into();
        }
        user.call = Some(lab.world.issue_scripted_call(client_index, &name, what));
        self.collect_ended_calls();
    }

    /// Handles the calls that have ended: retries them or checks their outcome, and schedules each client's next call.
    fn collect_ended_calls(&mut self) {
        for (at, number) in std::mem::take(&mut self.lab.observer().ended_calls) {
            assert_eq!(self.users[at].call.take(), Some(number), "one call at a time");
            let call = self.lab.world.history[number].clone();
            assert_ne!(
                call.outcome,
                RecordedOutcome::Unknown,
                "a clerk that asks again and again knows in the end: {call:?}"
            );
            if call.outcome == RecordedOutcome::NotDone {
                // No server was reached before the deadline and nothing was done, so retry.
                self.users[at].call = Some(self.lab.world.issue_scripted_call(at, &call.key, call.kind));
                continue;
            }
            self.users[at].done += 1;
            self.done += 1;
            if !self.workload.random_keys {
                self.users[at].update_expected_value(&call.kind, &call.outcome);
            }
            if !self.issues_calls {
                continue;
            }
            let pause = self.draw_think_time();
            self.due.insert((self.lab.world.now + pause, at));
        }
    }

    /// Draws the pause before a client's next call, which is zero during a burst.
    fn draw_think_time(&mut self) -> Duration {
        let (rush, every) = BURST_LENGTH_AND_PERIOD;
        if self.lab.world.now.as_micros() % every.as_micros() < rush.as_micros() {
            return Duration::ZERO;
        }
        let most = 2 * MEAN_CALL_INTERVAL * self.users.len() as u32;
        Duration::from_micros(self.lab.rng.below(most.as_micros() as u64))
    }

    #[track_caller]
    fn check_iteration(&mut self) {
        let least = self.workload.calls_min() * self.duration_factor;
        assert!(self.done >= least, "{} calls, at least {least} were expected", self.done);
        if !self.workload.random_keys {
            for at in 0..self.users.len() {
                self.users[at].call = Some(self.lab.world.issue_scripted_call(
                    at,
                    &format!("key-{at}"),
                    RecordedCallKind::Read,
                ));
            }
            // Each client compares its reads with its writes.
            self.wait_for_open_calls();
        }
        match self.workload.max_raft_state {
            Some(bound) => {
                let bytes = self.lab.raft_state_bytes();
                assert!(bytes <= 8 * bound, "{bytes} bytes of Raft state, bound {bound}");
                assert!(self.lab.largest_snapshot_bytes() > 0, "nothing was cut");
            }
            None => {
                // The members have only the snapshots by which they joined.
                let taken = self.lab.mark_count("a snapshot was recorded in the log");
                assert_eq!(taken, 0, "a snapshot was taken without a log bound");
            }
        }
    }
}

impl WorkloadClient {
    /// Applies a completed write to the expected value of the client's key, or compares a completed read with that value.
    #[track_caller]
    fn update_expected_value(&mut self, kind: &RecordedCallKind, end: &RecordedOutcome) {
        match (kind, end) {
            (RecordedCallKind::Put { value }, RecordedOutcome::Written { .. }) => {
                self.value.clone_from(value);
                self.begun = true;
            }
            (RecordedCallKind::Append { token }, RecordedOutcome::Written { .. }) => {
                self.value.push_str(token)
            }
            (RecordedCallKind::Read, RecordedOutcome::Read { found, .. }) => {
                let found = found.as_ref().map_or("", |(_, value)| value.as_str());
                assert_eq!(found, self.value, "it reads something else than it wrote");
            }
            (kind, end) => panic!("{kind:?} ended as {end:?}"),
        }
    }
}
