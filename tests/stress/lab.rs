//! Some of the course's service tests on real processes: real disks, real QUIC, SIGKILL, and for the unreliable network a relay
//! in front of every node. The clients' history is checked as in `raftmap demo`. All of the tests, with the course's full
//! numbers, are in
//! `tests/sim/suite/lab`; the runs here are short, unless `RAFTMAP_EXHAUSTIVE` is set.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftmap::check::{Call, KeyId, Operation, OperationHistory, Outcome, Reply, ValueFingerprint};
use raftmap::net::relay::{LinkFaults, Relay};
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error};

use support::{Cluster, DEADLINE, eventually, pause};

/// A partition lasts at least this long, which is longer than an election.
const PARTITION_TIME_MIN: Duration = Duration::from_secs(2);
/// An iteration that needs more partitions for its operations has failed.
const PARTITIONS_MAX: u32 = 100;
/// All are dead for as long, and after a partition has ended all hear each other for as long.
const OUTAGE_TIME: Duration = Duration::from_secs(1);
/// The course's bound of the log, and our least one.
const LOG_BOUND: u64 = 1_000;
/// The course's bad network, each way: up to 26 ms, and one message of ten lost. A message of ours is at
/// least a datagram and its acknowledgement, so it loses one datagram of twenty.
const UNRELIABLE_NETWORK: LinkFaults = LinkFaults {
    cut: false,
    delay: Duration::ZERO,
    jitter: Duration::from_millis(26),
    lost_per_mille: 50,
    doubled_per_mille: 0,
    held_per_mille: 0,
};
/// Between two calls of a client, where there is no time for the course's length: many tests share the
/// processors.
const THINK_TIME: Duration = Duration::from_millis(20);
/// Of the calls under faults: short, so that some end with an unknown outcome. The history records every error.
const CALL_DEADLINE: Duration = Duration::from_secs(2);

/// The parameters of the course's workload. All nodes are killed after each iteration.
#[derive(Clone, Copy)]
struct Workload {
    clients: u32,
    servers: u64,
    /// The network is bad, and parts come and go.
    bad_network: bool,
    bounded: bool,
}

const NO_FAULTS: Workload = Workload { clients: 5, servers: 5, bad_network: false, bounded: false };

/// How long it goes on.
#[derive(Clone, Copy)]
struct RunLength {
    iterations: u32,
    /// An iteration is over when the clients have done so many more operations,
    operations: u64,
    /// and a bad network has been split so many times.
    partitions: u32,
}

impl RunLength {
    /// A short run, or the course's three iterations if `RAFTMAP_EXHAUSTIVE` is set.
    fn of(workload: Workload) -> Self {
        if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() {
            return Self {
                iterations: 3,
                operations: if workload.bad_network { 200 } else { 5_000 },
                partitions: 4,
            };
        }
        // The second iteration begins on the crashed directories.
        Self { iterations: 2, operations: if workload.bad_network { 60 } else { 200 }, partitions: 2 }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn persist_concurrent_3a_clients_stay_linearizable_across_restarts() {
    NO_FAULTS.run("persist_concurrent_3a_clients_stay_linearizable_across_restarts").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_recover_many_clients_3b_lose_no_write_across_snapshots_and_restarts() {
    let workload = Workload { clients: 20, bounded: true, ..NO_FAULTS };
    workload.run("snapshot_recover_many_clients_3b_lose_no_write_across_snapshots_and_restarts").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_unreliable_recover_concurrent_partition_linearizable_3b_holds_on_seven_servers() {
    let workload = Workload { clients: 15, servers: 7, bad_network: true, bounded: true };
    workload
        .run("snapshot_unreliable_recover_concurrent_partition_linearizable_3b_holds_on_seven_servers")
        .await;
}

impl Workload {
    async fn run(self, name: &str) {
        let mut rng = new_rng();
        println!("RAFTMAP_SEED={} cargo slow --test stress lab::{name}", rng.0);
        let bound = LOG_BOUND.to_string();
        let mut more = vec!["--heartbeat", "100ms"];
        more.extend(self.bounded.then_some(["--max-raft-state", &bound]).into_iter().flatten());
        let mut cluster = Cluster::prepare(self.servers, &more);
        let network =
            if self.bad_network { Some(RelayNetwork::in_front_of(&mut cluster).await) } else { None };
        cluster.spawn_all().await;
        let (clock, board) = (Arc::new(AtomicU64::new(0)), Arc::new(SharedProgress::default()));
        let mut client = |id| {
            let servers = network.as_ref().map_or_else(
                || cluster.addresses.values().copied().collect(),
                RelayNetwork::client_addresses,
            );
            let clerk = Clerk::connect(&servers, &cluster.options()).unwrap().with_deadline(CALL_DEADLINE);
            let rng = SplitMix64(rng.below(1 << 31));
            Client {
                id,
                clerk,
                clock: clock.clone(),
                keys: self.clients,
                rng,
                history: OperationHistory::default(),
                number: 0,
            }
        };
        let clients: Vec<Client> = (1..=self.clients).map(&mut client).collect();
        let clients: Vec<_> = clients
            .into_iter()
            .map(|client| tokio::spawn(client.call_until_stopped(board.clone())))
            .collect();
        let length = RunLength::of(self);
        for _ in 0..length.iterations {
            match &network {
                Some(network) => network.run_partitions(&board, length, &mut rng).await,
                None => board.wait_for(length.operations).await,
            }
            cluster.kill_all();
            pause(OUTAGE_TIME).await;
            cluster.spawn_each(&Vec::from_iter(1..=self.servers));
            board.wait_for(1).await;
        }
        board.stop.store(true, Ordering::Relaxed);
        if let Some(network) = &network {
            network.set_conditions(LinkFaults::default(), |_, _| LinkFaults::default());
        }
        let mut history = OperationHistory::default();
        for client in clients {
            history.extend(client.await.unwrap());
        }
        self.check_linearizable(&cluster, history, clock).await;
        if let Some(network) = network {
            assert!(network.has_injected_faults(), "nothing was lost or cut");
        }
    }

    async fn check_linearizable(
        self,
        cluster: &Cluster,
        mut history: OperationHistory,
        clock: Arc<AtomicU64>,
    ) {
        let last = Client {
            id: 0,
            clerk: cluster.clerk(),
            clock,
            keys: self.clients,
            rng: SplitMix64(0),
            history: OperationHistory::default(),
            number: 0,
        };
        history.extend(last.read_all_keys(&history).await);
        let verdict = raftmap::check::run_linearizability_checkers(&history);
        assert!(verdict.is_clean_and_conclusive(), "{verdict}\n{}", cluster.logs());
        let done = history.operations().iter().filter(|operation| operation.reply().is_some()).count();
        assert!(done >= 50 && verdict.checks.total() > 0, "{done} operations show nothing: {verdict}");
        cluster.wait_all_applied().await;
        cluster.wait_equal_digests().await;
        for id in cluster.addresses.keys() {
            let status = cluster.status(*id).await;
            if self.bounded {
                assert!(status.raft_state_bytes <= 8 * LOG_BOUND && status.snapshot.0 > 0, "{status:?}");
            } else {
                assert_eq!(status.snapshot.0, 0, "a snapshot long before any is due: {status:?}");
            }
        }
    }
}

/// One relay in front of each node, for all its callers. It recognises other nodes by their listen addresses.
struct RelayNetwork(BTreeMap<u64, Relay>);

impl RelayNetwork {
    /// Lays bad roads to all nodes of a cluster that does not run yet.
    async fn in_front_of(cluster: &mut Cluster) -> Self {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut relays = BTreeMap::new();
        for (to, address) in cluster.addresses.clone() {
            let relay = Relay::bind(any, address, to).await.unwrap();
            let roads = cluster.addresses.keys().map(|from| ((*from, to), relay.address()));
            cluster.address_overrides.extend(roads);
            relays.insert(to, relay);
        }
        Self(relays)
    }

    /// Where clients find the nodes.
    fn client_addresses(&self) -> Vec<SocketAddr> {
        self.0.values().map(Relay::address).collect()
    }

    /// One iteration: one partition after another, and at its end all hear each other again.
    async fn run_partitions(&self, board: &SharedProgress, length: RunLength, rng: &mut SplitMix64) {
        let (before, mut partitions) = (board.done(), 0);
        while partitions < length.partitions || board.done() - before < length.operations {
            assert!(partitions < PARTITIONS_MAX, "only {} operations", board.done() - before);
            self.partition_randomly(rng);
            partitions += 1;
            pause(PARTITION_TIME_MIN + Duration::from_millis(rng.below(200))).await;
        }
        self.heal();
        pause(OUTAGE_TIME).await;
    }

    /// Two parts at random, none of them empty.
    fn partition_randomly(&self, rng: &mut SplitMix64) {
        let parts = rng.below((1 << self.0.len()) - 2) + 1;
        let part = |id: u64| parts >> (id - 1) & 1;
        self.set_conditions(UNRELIABLE_NETWORK, |a, b| {
            if part(a) == part(b) { UNRELIABLE_NETWORK } else { LinkFaults::CUT }
        });
    }

    /// All hear each other, badly.
    fn heal(&self) {
        self.set_conditions(UNRELIABLE_NETWORK, |_, _| UNRELIABLE_NETWORK);
    }

    /// Gives clients this weather, and each two nodes theirs.
    fn set_conditions(&self, clients: LinkFaults, between: impl Fn(u64, u64) -> LinkFaults) {
        for (to, relay) in &self.0 {
            relay.set_faults_to_target(clients);
            relay.set_faults_from_target(clients);
            for (from, other) in self.0.iter().filter(|(from, _)| *from != to) {
                let weather = between(*from, *to);
                relay.set_faults_for_source(other.target(), weather, weather);
            }
        }
    }

    fn has_injected_faults(&self) -> bool {
        let counts: Vec<_> = self.0.values().flat_map(|relay| [relay.counts().0, relay.counts().1]).collect();
        counts.iter().any(|counts| counts.lost > 0) && counts.iter().any(|counts| counts.cut > 0)
    }
}

/// State shared by the clients and the test.
#[derive(Default)]
struct SharedProgress {
    stop: AtomicBool,
    /// Operations with an answer.
    done: AtomicU64,
}

impl SharedProgress {
    fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Until so many more operations are done.
    async fn wait_for(&self, operations: u64) {
        let before = self.done();
        for done in before..before + operations {
            eventually("one more operation", async || self.done() > done).await;
        }
    }
}

/// A generator with a new seed in each run, or `RAFTMAP_SEED`. The seed repeats the faults, but not the scheduling of the
/// processes.
fn new_rng() -> SplitMix64 {
    let seed = std::env::var("RAFTMAP_SEED").ok().map(|seed| seed.parse().expect("RAFTMAP_SEED is a number"));
    let any =
        || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| u64::from(time.subsec_nanos()));
    SplitMix64(seed.unwrap_or_else(any))
}

/// One client with a session of its own.
struct Client {
    id: u32,
    clerk: Clerk,
    /// Orders the calls and returns of all clients.
    clock: Arc<AtomicU64>,
    keys: u32,
    rng: SplitMix64,
    history: OperationHistory,
    number: u32,
}

impl Client {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Calls until it is stopped. As in the course, half of the calls append to shared keys.
    async fn call_until_stopped(mut self, board: Arc<SharedProgress>) -> OperationHistory {
        let breath =
            if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { Duration::ZERO } else { THINK_TIME };
        while !board.stop.load(Ordering::Relaxed) {
            self.number += 1;
            let key = self.rng.below(self.keys.into());
            let token = format!("{}.{};", self.id, self.number);
            match self.rng.below(10) {
                0..5 => {
                    let name = format!("log-{key}");
                    let begun = self.now();
                    let result = self.clerk.append(&name, &token).await;
                    self.record_write(
                        &name,
                        Call::Append(ValueFingerprint::of(token.as_bytes())),
                        begun,
                        result,
                    )
                    .await;
                }
                5 => {
                    let name = format!("register-{key}");
                    let begun = self.now();
                    let result = self.clerk.put(&name, &token).await;
                    self.record_write(
                        &name,
                        Call::Put(ValueFingerprint::of(token.as_bytes())),
                        begun,
                        result,
                    )
                    .await;
                }
                6 => drop(self.get(&format!("register-{key}")).await),
                _ => drop(self.get(&format!("log-{key}")).await),
            }
            let answered = self.history.operations().last().is_some_and(|last| last.reply().is_some());
            board.done.fetch_add(answered.into(), Ordering::Relaxed);
            pause(breath).await;
        }
        self.history
    }

    async fn record_write(&mut self, name: &str, call: Call, invoked_ns: u64, result: raftmap::Result<u64>) {
        let version = match result {
            Ok(version) => Ok(version),
            Err(Error::Unknown(pending)) => {
                // Asks again under the same request id.
                pending
                    .resolve(DEADLINE)
                    .await
                    .ok()
                    .and_then(|written| written.version())
                    .ok_or(Outcome::Unknown)
            }
            Err(Error::SessionExpired) => Err(Outcome::Unknown),
            // Every other error promises that it was not done.
            Err(_) => Err(Outcome::Refused { returned_ns: self.now() }),
        };
        let done = |version| Outcome::Done {
            returned_ns: self.now(),
            index: version,
            reply: Reply::Stored { version },
        };
        self.record_operation(name, call, invoked_ns, version.map_or_else(|outcome| outcome, done));
    }

    /// One get; its place in the history, and the value, where there was an answer.
    async fn get(&mut self, name: &str) -> Option<(usize, Vec<u8>)> {
        let invoked_ns = self.now();
        let (index, found) = self.clerk.get_with_index(name).await.ok()?;
        let reply = found.as_ref().map_or(Reply::Absent, |found| Reply::Found {
            version: found.version,
            value: ValueFingerprint::of(&found.value),
        });
        let outcome = Outcome::Done { returned_ns: self.now(), index, reply };
        let place = self.record_operation(name, Call::Get, invoked_ns, outcome);
        Some((place, found.map_or_else(Vec::new, |found| found.value.to_vec())))
    }

    fn record_operation(&mut self, name: &str, call: Call, invoked_ns: u64, outcome: Outcome) -> usize {
        let key = self.history.intern_key(name.as_bytes());
        self.history.push(Operation { client: self.id, number: self.number, key, call, invoked_ns, outcome })
    }

    /// Reads every key of the history one last time.
    async fn read_all_keys(mut self, history: &OperationHistory) -> OperationHistory {
        let names: Vec<String> =
            history.keys().map(|key: KeyId| String::from_utf8_lossy(history.key_name(key)).into()).collect();
        for name in names {
            self.number += 1;
            let (place, value) = self.get(&name).await.expect("all is well");
            self.history.set_final_read(place, value);
        }
        self.history
    }
}
