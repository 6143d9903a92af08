//! Reads on the caller's thread: which ones run there, and that they stay as consistent as those through the replica.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

use raftmap::check::{
    Call, Operation, OperationHistory, Outcome, Reply, ValueFingerprint, run_linearizability_checkers,
};
use raftmap::cluster::StopReason;
use raftmap::results::{Pairs, Scan};
use raftmap::settings::Reads;
use raftmap::{Clerk, Keys, NodeOptions};
use support::{DEADLINE, Member, Nodes, eventually, node_config, pause_blocking, within_deadline};

/// The result of a call that needs no other thread. On a thread that has just sent a request, the response may be there already,
/// so the call must end at once many times in a row. Applying an entry withdraws the map for a moment, and starts the count again.
async fn expect_ready_on_first_poll<F: Future>(description: &str, call: impl Fn() -> F) -> F::Output {
    let poll = || match pin!(tokio::task::unconstrained(call())).poll(&mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    };
    eventually(description, async || (0..200).try_fold(None, |_, _| poll().map(Some)).flatten()).await
}

async fn keys(pairs: Pairs) -> Vec<String> {
    pairs.into_vec().await.unwrap().iter().map(|pair| String::from_utf8_lossy(&pair.key).into()).collect()
}

#[tokio::test]
async fn a_sole_voter_serves_every_read_on_the_callers_thread() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::open(dir.path()).await;
    member.put_many([("a", "0"), ("shop/a", "1"), ("shop/b", "2"), ("z", "3")]).await.unwrap();
    member.put_for("shop/c", "4", Duration::from_secs(3_600)).await.unwrap();
    let (map, snapshot) = (member.within("shop/"), member.within("shop/").snapshot().await.unwrap());
    map.put("b", "new").await.unwrap();
    let counted = async || member.node.metrics().await.unwrap().counters["node_asked_read"];
    let before = counted().await;

    assert_eq!(expect_ready_on_first_poll("get", || member.get("a")).await.unwrap().unwrap().value, "0");
    assert_eq!(
        expect_ready_on_first_poll("get with a prefix", || map.get("b")).await.unwrap().unwrap().value,
        "new"
    );
    assert_eq!(
        expect_ready_on_first_poll("get_stale", || map.get_stale("a")).await.unwrap().unwrap().value,
        "1"
    );
    assert_eq!(expect_ready_on_first_poll("get_many", || map.get_many(["a", "z"])).await.unwrap().1[1], None);
    let ttl = expect_ready_on_first_poll("get_with_ttl", || map.get_with_ttl(["c"]))
        .await
        .unwrap()
        .remove(0)
        .unwrap()
        .left;
    assert!(ttl.is_some_and(|left| (3_000..=3_600).contains(&left.as_secs())), "{ttl:?}");
    assert_eq!(expect_ready_on_first_poll("len", || member.len()).await.unwrap(), 5);
    assert_eq!(expect_ready_on_first_poll("count", || map.count(Keys::range("b"..))).await.unwrap(), 2);
    assert_eq!(
        expect_ready_on_first_poll("scan", || map.scan(Scan::prefix(""))).await.unwrap().pairs.len(),
        3
    );
    assert_eq!(expect_ready_on_first_poll("pairs", || keys(map.pairs(Keys::all()))).await, ["a", "b", "c"]);
    assert_eq!(
        expect_ready_on_first_poll("range_back", || keys(map.range_back(Keys::all()))).await,
        ["c", "b", "a"]
    );
    assert_eq!(
        expect_ready_on_first_poll("Snapshot::get", || snapshot.get("b")).await.unwrap().unwrap().value,
        "2"
    );
    let reading = || map.transact(async |attempt| attempt.get("a").await);
    assert_eq!(expect_ready_on_first_poll("transact", reading).await.unwrap().unwrap().value, "1");
    // A snapshot keeps its own state, so only its opening is counted.
    assert!(counted().await >= before + 11 * 200, "the metrics count these reads");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_member_serves_reads_that_need_no_quorum_on_the_callers_thread() {
    let mut nodes = Nodes::start(3).await;
    let version = nodes[1].put("key", "value").await.unwrap();
    nodes.wait_all_applied().await;
    for id in 1..=3 {
        for reads in [Reads::Own, Reads::Any, Reads::Within(Duration::from_secs(3_600))] {
            let map = nodes[id].with_reads(reads);
            map.get("key").await.unwrap();
            assert_eq!(
                expect_ready_on_first_poll("get", || map.get("key")).await.unwrap().unwrap().version,
                version
            );
        }
    }

    // A read that no call of the client's state machine has seen raises what the client must see from then on.
    let later = nodes[1].put("other", "value").await.unwrap();
    eventually("the write", async || nodes[2].get_stale("other").await.unwrap()).await;
    assert!(nodes[2].seen() >= later);

    let leader = nodes.leader().await;
    (1..=3).filter(|id| *id != leader).for_each(|id| nodes.crash(id));
    let map = nodes[leader].with_deadline(Duration::from_millis(300));
    assert!(map.get("key").await.is_err(), "a linearizable read without a quorum");
    assert!(map.with_reads(Reads::Within(Duration::ZERO)).get("key").await.is_err());
    assert!(expect_ready_on_first_poll("get_stale", || map.get_stale("key")).await.unwrap().is_some());
    map.saw(u64::MAX);
    assert!(map.with_reads(Reads::Own).get("key").await.is_err(), "a read of less than the client has seen");
}

#[tokio::test]
async fn a_task_that_only_reads_lets_the_other_tasks_of_its_thread_run() {
    let dir = tempfile::tempdir().unwrap();
    let map = Member::open(dir.path()).await;
    for read in 0..3 {
        let other = tokio::spawn(async {});
        for _ in 0..1_000 {
            match read {
                0 => drop(map.get("key").await.unwrap()),
                1 => drop(map.scan(Scan::prefix("")).await.unwrap()),
                _ => drop(keys(map.range_back(Keys::all())).await),
            }
        }
        assert!(other.is_finished(), "read {read}");
    }
}

#[tokio::test]
async fn a_range_is_read_backwards_over_many_pages_locally_and_remotely() {
    let nodes = Nodes::start(1).await;
    let all: Vec<String> = (0..500).map(|number| format!("{number:03}")).collect();
    nodes[1].within("in/").put_many(all.iter().map(|key| (key, "value"))).await.unwrap();
    nodes[1].put_many([("a", ""), ("z", "")]).await.unwrap();
    for map in [nodes[1].within("in/"), nodes.clerk().within("in/")] {
        assert!(keys(map.range_back(Keys::all())).await.iter().eq(all.iter().rev()));
        assert!(keys(map.range_back(Keys::range("100".."400"))).await.iter().eq(all[100..400].iter().rev()));
        assert_eq!(keys(map.range_back(Keys::prefix("2")).limit(2)).await, ["299", "298"]);
        let too_long = map.range_back(Keys::prefix(vec![0; 100_000])).into_vec().await;
        assert!(matches!(too_long, Err(raftmap::Error::TooLarge(_))), "{too_long:?}");
    }
    let scores = nodes[1].typed::<u32, u32>("scores");
    for score in [70, 900, 8] {
        scores.put(&score, &0).await.unwrap();
    }
    assert_eq!(scores.range_back(..900).into_vec().await.unwrap(), [(70, 0), (8, 0)]);
}

/// Threads that write and read one key, and their history.
#[derive(Default)]
struct Recorder {
    shared: Arc<Recording>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Recording {
    history: Mutex<OperationHistory>,
    /// Orders invocations and responses as real time does.
    clock: AtomicU64,
    is_over: AtomicBool,
}

/// The gets and puts of one node's threads that succeeded, and those that failed.
#[derive(Default)]
struct CallCounts {
    gets: AtomicU64,
    puts: AtomicU64,
    failed_gets: AtomicU64,
}

impl CallCounts {
    async fn wait_for_progress(&self) {
        let (gets, puts) = (self.gets.load(SeqCst), self.puts.load(SeqCst));
        let more = async || self.gets.load(SeqCst) >= gets + 50 && self.puts.load(SeqCst) >= puts + 10;
        eventually("more gets and puts", more).await;
    }

    async fn wait_for_failed_gets(&self) {
        let failed = self.failed_gets.load(SeqCst);
        eventually("gets that fail", async || self.failed_gets.load(SeqCst) >= failed + 2).await;
    }
}

impl Recorder {
    /// Starts a writer and two readers. They go on calling after their node has stopped.
    fn start_client_threads(&mut self, clerk: &Clerk) -> Arc<CallCounts> {
        let calls = Arc::<CallCounts>::default();
        for is_writer in [true, false, false] {
            let (shared, calls, client) = (self.shared.clone(), calls.clone(), self.threads.len() as u32);
            let clerk = clerk.with_deadline(Duration::from_secs(5));
            self.threads.push(std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                for number in (1..).take_while(|_| !shared.is_over.load(SeqCst)) {
                    let is_done = runtime.block_on(shared.record_call(&clerk, is_writer, client, number));
                    match (is_writer, is_done) {
                        (true, true) => calls.puts.fetch_add(1, SeqCst),
                        (false, true) => calls.gets.fetch_add(1, SeqCst),
                        (false, false) => calls.failed_gets.fetch_add(1, SeqCst),
                        (true, false) => return,
                    };
                    pause_blocking(Duration::from_micros(if is_writer { 2_000 } else { 300 }));
                }
            }));
        }
        calls
    }

    async fn stop_and_check_linearizable(self) {
        self.shared.is_over.store(true, SeqCst);
        eventually("the threads' end", async || self.threads.iter().all(JoinHandle::is_finished)).await;
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        let verdict = run_linearizability_checkers(&self.shared.history.lock().unwrap());
        assert!(verdict.is_clean() && verdict.checks.total() > 0, "{verdict}");
    }
}

impl Recording {
    /// Returns whether the call succeeded. A write that finds no server is tried for a minute.
    async fn record_call(&self, clerk: &Clerk, is_write: bool, client: u32, number: u32) -> bool {
        let (value, invoked_ns) = (format!("{client}.{number}"), self.clock.fetch_add(1, SeqCst));
        let (call, result) = if is_write {
            let put = clerk.with_deadline(DEADLINE).put("key", &value).await;
            (
                Call::Put(ValueFingerprint::of(value.as_bytes())),
                put.map(|version| (version, Reply::Stored { version })),
            )
        } else {
            let found = |found: raftmap::Versioned| Reply::Found {
                version: found.version,
                value: ValueFingerprint::of(&found.value),
            };
            let got = clerk.get_with_index("key").await;
            (Call::Get, got.map(|(index, value)| (index, value.map_or(Reply::Absent, found))))
        };
        let returned_ns = self.clock.fetch_add(1, SeqCst);
        let outcome = match result {
            Ok((index, reply)) => Outcome::Done { returned_ns, index, reply },
            Err(_) if is_write => Outcome::Unknown,
            Err(_) => return false,
        };
        let mut history = self.history.lock().unwrap();
        let key = history.intern_key(b"key");
        history.push(Operation { client, number, key, call, invoked_ns, outcome });
        outcome != Outcome::Unknown
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_stay_linearizable_while_a_node_stops_and_grows_from_one_member_to_three() {
    let (mut nodes, mut recorder) = (Nodes::prepare(3), Recorder::default());
    nodes.configs.values_mut().for_each(|config| config.peers.clear());
    let private = Member::open(&nodes.configs[&1].dir).await;
    let before = recorder.start_client_threads(&private);
    before.wait_for_progress().await;
    private.node.shutdown().await.unwrap();

    nodes.spawn(1).await;
    let first = recorder.start_client_threads(&nodes[1]);
    first.wait_for_progress().await;
    before.wait_for_failed_gets().await;

    let seed = nodes.address(1);
    for id in [2, 3] {
        nodes.spawn_with(id, |options| options.join([seed.into()])).await;
    }
    let all_vote = |members: raftmap::cluster::Members| members.voters() == 3 && members.waits_for.is_none();
    eventually("three voters", async || nodes[1].members().await.is_ok_and(all_vote)).await;
    let second = recorder.start_client_threads(&nodes[2]);
    for leader in [2, 1, 3] {
        eventually("a transfer", async || nodes[2].transfer_leadership(Some(leader)).await.is_ok()).await;
        first.wait_for_progress().await;
        second.wait_for_progress().await;
    }
    nodes.shutdown(1).await;
    second.wait_for_progress().await;
    recorder.stop_and_check_linearizable().await;
}

/// The node has begun a new log in place of a member whose volume was not mounted. Its directory then goes on as a private map.
#[tokio::test(flavor = "multi_thread")]
async fn reads_stay_linearizable_while_a_sole_voter_is_fenced() {
    let (mut nodes, mut recorder) = (Nodes::start(2).await, Recorder::default());
    nodes[1].put("of", "the cluster").await.unwrap();
    nodes.wait_all_applied().await;
    [1, 2].into_iter().for_each(|id| nodes.crash(id));
    let dir = nodes.dir.path().join("unmounted");
    let alone = Member::start(NodeOptions::of(node_config(1, &dir, nodes.address(1)))).await;
    let before = recorder.start_client_threads(&alone);
    before.wait_for_progress().await;

    nodes.spawn(2).await;
    let reason = within_deadline(alone.node.stop_reason()).await;
    assert!(matches!(reason, Some(StopReason::Fenced(_))), "{reason:?}");
    before.wait_for_failed_gets().await;

    alone.node.shutdown().await.unwrap_err();
    std::fs::remove_file(dir.join("FENCED")).unwrap();
    let private = Member::open(&dir).await;
    recorder.start_client_threads(&private).wait_for_progress().await;
    before.wait_for_failed_gets().await;
    recorder.stop_and_check_linearizable().await;
}
