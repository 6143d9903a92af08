//! The crash explorer for a private map. Real nodes run on the model disk, which is crashed after every call that changes it:
//! by a kill, and by power cuts that lose, keep or tear unsynced data. Each resulting disk is opened, and crashed again during
//! that open. Each time the map must hold every acknowledged write and no lease key of a dead run, and support all calls
//! immediately.
//!
//! By default every kill during the run's open is explored, and a sample of the rest. `RAFTMAP_EXHAUSTIVE=1` explores all;
//! `RAFTMAP_SEED` picks the sample and the torn sectors. The node's threads may order their calls differently in a replay.

use std::collections::HashSet;
use std::error::Error;
use std::time::Duration;

use raftmap::{Clerk, Condition, Node, OpenOptions, Transacted, Transaction};
use raftmap_storage::model::{ModelFs, PowerCutEffect};
use raftmap_storage::random::SplitMix64;
use support::{DEADLINE, within_deadline};

const DAY: Duration = Duration::from_secs(86_400);

type CheckResult<T = ()> = Result<T, Box<dyn Error>>;

fn ensure(holds: bool, description: &str) -> CheckResult {
    if holds { Ok(()) } else { Err(description.into()) }
}

/// The acknowledged keys, each with the number of calls that the disk had seen by then.
type AckedKeys = Vec<(u64, String)>;

/// Makes every kind of call. The lock and the claim stay held, as in a program that dies.
async fn use_all_calls(map: &Clerk, run: &str, mut acked: impl FnMut(String)) -> CheckResult {
    let key = |name: &str| format!("{run}/{name}");
    map.put(key("put"), "value").await?;
    acked(key("put"));
    let create = Transaction::new().when(Condition::absent(key("commit"))).put(key("commit"), "value");
    ensure(matches!(map.commit(create).await?, Transacted::Done { .. }), "a transaction is not done")?;
    acked(key("commit"));
    let lease = map.lease(DAY).await?;
    std::mem::forget(lease.try_lock("lock").await?.ok_or("the lock is held")?);
    std::mem::forget(lease.claim("claim", run).await?.ok_or("the claim is held")?);
    ensure(map.add(key("counter"), 2).await? == 2, "a counter is wrong")?;
    acked(key("counter"));
    map.put_for(key("ttl"), "value", DAY).await?;
    acked(key("ttl"));
    let batch = ["a", "b", "c"].map(key);
    map.put_many(batch.iter().map(|key| (key, [7; 400]))).await?;
    batch.into_iter().for_each(acked);
    Ok(map.set_quota(Some(1 << 30)).await?)
}

struct CrashExplorer {
    options: OpenOptions,
    seed: u64,
    is_exhaustive: bool,
    random: SplitMix64,
    seen: HashSet<([u8; 32], usize)>,
}

impl CrashExplorer {
    fn new(options: OpenOptions) -> Self {
        let seed = std::env::var("RAFTMAP_SEED").map_or(1, |seed| seed.parse().unwrap());
        let is_exhaustive = std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some();
        Self { options, seed, is_exhaustive, random: SplitMix64(seed), seen: HashSet::new() }
    }

    async fn open(&self, disk: &ModelFs) -> CheckResult<Node> {
        Ok(within_deadline(Node::open_on(disk.clone(), "/map".into(), self.options.clone())).await?)
    }

    /// A run that makes every call, and is closed or killed.
    async fn run_workload(&self, disk: &ModelFs, name: &str, closes: bool) -> AckedKeys {
        let (node, mut acked) = (self.open(disk).await.unwrap(), AckedKeys::new());
        use_all_calls(&node.with_deadline(DEADLINE), name, |key| acked.push((disk.total_call_count(), key)))
            .await
            .unwrap();
        if closes {
            node.shutdown().await.unwrap()
        } else {
            node.crash()
        }
        acked
    }

    /// Opens what a crash has left, and checks it. Returns the states of the disk during the open.
    async fn recover_and_check(&self, disk: &ModelFs, keys: &[String]) -> CheckResult<Vec<(u64, ModelFs)>> {
        disk.record_states();
        let node = self.open(disk).await?;
        let (photos, map) = (disk.take_recorded_states(), node.with_deadline(DEADLINE));
        ensure(node.node_status().await?.sessions == 0, "a dead run's session is left")?;
        ensure(map.members().await?.level == 2, "the map has no transactions yet")?;
        for key in keys {
            ensure(map.get(key).await?.is_some(), &format!("{key} is lost"))?;
        }
        use_all_calls(&map, "recovered", drop).await?;
        node.crash();
        Ok(photos)
    }

    /// The crash states of `disk` that were not seen before. A sample has one in `kills` of the kills, and one in `cuts` of the
    /// power cuts.
    fn unseen_crash_states(
        &mut self,
        disk: &ModelFs,
        acked: usize,
        (kills, cuts): (u64, u64),
    ) -> Vec<(String, ModelFs)> {
        let seed = self.random.draw();
        let mut crashes = Vec::new();
        for cut in [
            None,
            Some(PowerCutEffect::LoseAll),
            Some(PowerCutEffect::KeepAll),
            Some(PowerCutEffect::Some(seed)),
            Some(PowerCutEffect::Torn(seed)),
        ] {
            if self.is_exhaustive || self.random.one_in(if cut.is_none() { kills } else { cuts }) {
                let left =
                    cut.map_or_else(|| disk.fork_after_process_kill(), |cut| disk.fork_after_power_cut(cut));
                let name = cut.map_or("a kill".into(), |cut| format!("a power cut ({cut:?})"));
                crashes.extend(self.seen.insert((left.fingerprint(), acked)).then_some((name, left)));
            }
        }
        crashes
    }

    async fn recover_or_fail(&self, disk: &ModelFs, keys: &[String], when: &str) -> Vec<(u64, ModelFs)> {
        println!("{when}");
        self.recover_and_check(disk, keys)
            .await
            .unwrap_or_else(|error| panic!("{}, after {when}", raftmap::chain(&*error)))
    }

    /// Explores one run on `disk`, on which the `earlier` keys were acknowledged.
    async fn explore(mut self, disk: ModelFs, earlier: AckedKeys) {
        let all = if self.is_exhaustive { "RAFTMAP_EXHAUSTIVE=1 " } else { "" };
        let test = std::thread::current().name().unwrap().to_owned();
        // Shown with every failure, also with that of a wait.
        println!("replay with: {all}RAFTMAP_SEED={} cargo test --test embedding {test}", self.seed);
        disk.record_states();
        let acked = self.run_workload(&disk, "explored", true).await;
        let photos = disk.take_recorded_states();
        for (at, (call, photo)) in photos.iter().enumerate() {
            let until = photos.get(at + 1).map_or(u64::MAX, |(next, _)| *next);
            let keys = earlier.iter().chain(acked.iter().filter(|(calls, _)| *calls < until));
            let keys: Vec<String> = keys.map(|(_, key)| key.clone()).collect();
            let is_open = keys.len() > earlier.len();
            for (first, left) in
                self.unseen_crash_states(photo, keys.len(), if is_open { (8, 32) } else { (1, 12) })
            {
                let when = format!("{first} at call {call}");
                for (call, photo) in self.recover_or_fail(&left, &keys, &when).await {
                    for (second, left) in self.unseen_crash_states(&photo, keys.len(), (400, 1_600)) {
                        let when = format!("{when}, and {second} at call {call} of the recovery");
                        self.recover_or_fail(&left, &keys, &when).await;
                    }
                }
            }
        }
        assert!(self.seen.len() > 10, "only {} states were explored", self.seen.len());
        println!("{} states", self.seen.len());
    }

    async fn explore_second_run(self, first_closes: bool) {
        let disk = ModelFs::new(self.seed);
        let earlier = self.run_workload(&disk, "first", first_closes).await;
        self.explore(disk.fork_after_process_kill(), earlier).await;
    }
}

#[tokio::test]
async fn a_crash_at_any_disk_call_of_a_first_open_is_recovered() {
    let explorer = CrashExplorer::new(OpenOptions::new());
    let disk = ModelFs::new(explorer.seed);
    explorer.explore(disk, AckedKeys::new()).await;
}

#[tokio::test]
async fn a_crash_at_any_disk_call_of_a_reopen_after_a_close_is_recovered() {
    CrashExplorer::new(OpenOptions::new()).explore_second_run(true).await;
}

#[tokio::test]
async fn a_crash_at_any_disk_call_of_a_reopen_after_a_crash_is_recovered() {
    CrashExplorer::new(OpenOptions::new()).explore_second_run(false).await;
}

/// Its log is so short that each run writes a snapshot while it holds the lock.
#[tokio::test]
async fn a_crash_at_any_disk_call_of_a_reopen_with_snapshots_is_recovered() {
    CrashExplorer::new(OpenOptions::new().max_raft_state(2_000)).explore_second_run(false).await;
}
