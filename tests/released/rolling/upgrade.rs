//! A cluster whose members change builds one at a time, while clients of both builds write. Every acknowledged write must be
//! there exactly once, each build must lead the other, and all replicas must end up equal.

use std::collections::BTreeMap;
use std::io::Read;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use raftmap::{Clerk, Error, Scan};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::cluster::{Cluster, PATIENCE, Program};
use super::release::Release;

/// A node with these settings starts an election well before nodes with the default ones.
const EAGER: &[&str] = &["--heartbeat", "40ms", "--election-min", "160ms", "--election-max", "170ms"];

pub(super) struct Upgrade {
    pub(super) cluster: Cluster,
    old: Program,
    /// What each member runs.
    programs: BTreeMap<u64, Program>,
    old_clients: Vec<Child>,
    new_clients: Vec<(oneshot::Sender<()>, Appending)>,
}

/// Ends with how many numbers it appended.
type Appending = JoinHandle<Result<u64, Error>>;

/// Clients of each version.
const CLIENTS: usize = 2;

impl Upgrade {
    /// Starts all members with `release`, its clients, and as many clients of this build with `workload`.
    pub(super) async fn begin<F: Future<Output = Result<u64, Error>> + Send + 'static>(
        mut cluster: Cluster,
        release: Release,
        workload: fn(Clerk, String, oneshot::Receiver<()>) -> F,
    ) -> Self {
        let old = release.server();
        cluster.start_all(&old);
        cluster.settle().await;
        let old_clients = (0..CLIENTS).map(|number| {
            let mut command = release.client().command();
            command.arg(cluster.identity()).arg(format!("old-{number}"));
            command.args(cluster.addresses().iter().map(ToString::to_string));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
        });
        let old_clients = old_clients.collect();
        let new_clients = (0..CLIENTS).map(|number| {
            let (end, ended) = oneshot::channel();
            let clerk = Clerk::connect(&cluster.addresses(), &cluster.options()).unwrap();
            (end, tokio::spawn(workload(clerk, format!("new-{number}"), ended)))
        });
        let new_clients = new_clients.collect();
        let programs = cluster.ids().map(|id| (id, old.clone())).collect();
        Self { cluster, old, programs, old_clients, new_clients }
    }

    /// Lets a member run `program` from now on, and lead. It is away for so long that it needs a snapshot of another one.
    pub(super) async fn change(&mut self, id: u64, program: &Program) {
        // In good order or not.
        if id == 2 {
            self.cluster.kill(id)
        } else {
            self.cluster.stop(id)
        }
        let clerk = self.cluster.clerk();
        for round in 0..30 {
            clerk.put(format!("large/{}", round % 5), vec![0; 3 << 10]).await.unwrap();
        }
        self.programs.insert(id, program.clone());
        self.cluster.start_with(id, program, EAGER);
        let begun = Instant::now();
        loop {
            let leader = self.cluster.settle().await;
            if leader == id {
                break;
            }
            assert!(begun.elapsed() < PATIENCE, "node {id} does not lead\n{}", self.cluster.logs());
            self.cluster.kill(leader);
            // Until another one leads.
            tokio::time::sleep(Duration::from_millis(500)).await;
            self.cluster.start(leader, &self.programs[&leader]);
        }
        self.all_go_on().await;
    }

    /// Replaces a member by an empty data directory under `program`, and waits until that votes.
    pub(super) async fn replace(&mut self, id: u64, program: &Program) {
        self.cluster.wipe(id);
        self.programs.insert(id, program.clone());
        self.cluster.start(id, program);
        self.cluster.voters().await;
        self.all_go_on().await;
    }

    /// Every client gets further, and a command of each version is served.
    pub(super) async fn all_go_on(&self) {
        let clerk = self.cluster.clerk();
        for key in keys() {
            let (before, begun) = (appended(&clerk, &key).await, Instant::now());
            while appended(&clerk, &key).await == before {
                assert!(begun.elapsed() < PATIENCE, "{key} stands still\n{}", self.cluster.logs());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        self.concurrent_writes_count_once(&clerk).await;
        let (servers, identity) = (self.cluster.servers(), self.cluster.identity().display().to_string());
        for (program, is_released) in [(&self.old, true), (&Program::new(), false)] {
            for call in [["put", "color", "red"].as_slice(), &["get", "color"], &["status"], &["scan", "lar"]]
            {
                let args = ["--servers", &servers, "--identity", &identity, "--timeout", "20s"];
                let run = || program.command().args(call).args(args).output().unwrap();
                // The `status` of 0.1.0 and 0.2.0 does not connect again when a handshake times out on a busy machine.
                let tries = if is_released && call == ["status"] { 5 } else { 1 };
                let failed: Vec<_> =
                    (0..tries).map(|_| run()).take_while(|ended| !ended.status.success()).collect();
                assert!(failed.len() < tries, "{call:?}: {failed:?}");
            }
        }
    }

    /// A leader of this build gets such writes as write batches, and a released one must get them singly.
    async fn concurrent_writes_count_once(&self, clerk: &Clerk) {
        clerk.delete("concurrent").await.unwrap();
        let append = |clerk: Clerk| async move { clerk.append("concurrent", "x").await.unwrap() };
        std::iter::repeat_n(clerk.clone(), 50).map(append).collect::<JoinSet<_>>().join_all().await;
        assert_eq!(
            clerk.get("concurrent").await.unwrap().unwrap().value.len(),
            50,
            "{}",
            self.cluster.logs()
        );
    }

    pub(super) async fn end(mut self) {
        let mut counts = Vec::new();
        for client in &mut self.old_clients {
            drop(client.stdin.take());
            let mut count = String::new();
            client.stdout.take().unwrap().read_to_string(&mut count).unwrap();
            assert!(client.wait().unwrap().success(), "{}", self.cluster.logs());
            counts.push(count.trim().parse().unwrap());
        }
        for (end, client) in std::mem::take(&mut self.new_clients) {
            end.send(()).unwrap();
            counts.push(client.await.unwrap().unwrap());
        }
        self.cluster.settle().await;
        for (key, count) in keys().zip(counts) {
            let all: String = (0..count).map(|number: u64| format!("{number};")).collect();
            assert_eq!(appended(&self.cluster.clerk(), &key).await, all, "{key}: each once and in order");
        }
        self.cluster.wait_equal().await;
        self.cluster.stop_all();
        let logs = self.cluster.logs();
        // A member that is stopping or away is no reason; a message that is not understood is.
        let bad =
            |line: &&str| line.contains(" ERROR ") || line.contains("malformed") || line.contains("panicked");
        assert_eq!(logs.lines().filter(bad).collect::<Vec<_>>(), Vec::<&str>::new());
    }
}

impl Drop for Upgrade {
    fn drop(&mut self) {
        for client in &mut self.old_clients {
            drop(client.kill());
            drop(client.wait());
        }
    }
}

fn keys() -> impl Iterator<Item = String> {
    ["old", "new"]
        .into_iter()
        .flat_map(|version| (0..CLIENTS).map(move |number| format!("{version}-{number}")))
}

/// All that a client has appended.
async fn appended(clerk: &Clerk, key: &str) -> String {
    let page = clerk.scan(Scan::prefix(format!("{key}/"))).await.unwrap();
    assert!(!page.more);
    page.pairs.iter().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()).collect()
}
