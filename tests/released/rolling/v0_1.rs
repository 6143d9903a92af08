//! A cluster is upgraded and taken back, member by member, while clients of both versions write: what was acknowledged is
//! there, each write counts once, each version leads the other, and all replicas are equal while both are at work.
//!
//! `tests/released/build` makes the released programs out of this repository's history.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use raftmap::{Clerk, Error, Scan};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::client;
use super::cluster::{Cluster, PATIENCE, Program};
use super::fixtures::v0_1::{KINDS, unpack};

/// Who stands for election well before the others, whose settings are the usual ones.
const EAGER: &[&str] = &["--heartbeat", "40ms", "--election-min", "160ms", "--election-max", "170ms"];

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_taken_back_under_load() {
    let Some(place) = released() else {
        println!("skipped: tests/released/build has not made the released programs");
        return;
    };
    let (old, new) = (Program::at(place.join("raftmap")), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(folder.path(), &old, &place.join("client")).await;
    for program in [&new, &old] {
        for id in 1..=3 {
            upgrade.change(id, program).await;
        }
    }
    // Both are at work when the replicas are compared.
    upgrade.change(2, &new).await;
    upgrade.change(3, &new).await;
    upgrade.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_cluster_replaces_a_disk_under_clients_of_both_versions() {
    let Some(place) = released() else {
        println!("skipped: tests/released/build has not made the released programs");
        return;
    };
    let (old, new) = (Program::at(place.join("raftmap")), Program::new());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(folder.path(), &old, &place.join("client")).await;
    let cluster = &mut upgrade.cluster;
    for id in 1..=3 {
        cluster.stop(id);
        cluster.start(id, &new);
        cluster.settle().await;
    }
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    cluster.start(3, &new);
    cluster.settle().await;
    assert_eq!(cluster.clerk().members().await.unwrap().level, 2);
    upgrade.all_go_on(&old).await;
    let filled = upgrade.cluster.directory(3).display().to_string();
    upgrade.end().await;
    let refused = old.command().args(["log", "verify", "--dir", &filled]).output().unwrap();
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("version"),
        "{refused:?}"
    );
}

/// Nobody there remembers its disk: neither the released version, nor this one beside a log of that.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_is_emptied_during_an_upgrade_has_no_vote_before_it_is_filled() {
    let Some(place) = released() else {
        println!("skipped: tests/released/build has not made the released programs");
        return;
    };
    let (old, new) = (Program::at(place.join("raftmap")), Program::new());
    let folder = unpack();
    let mut cluster = Cluster::new(folder.path(), KINDS[2]);
    cluster.start_all(&old);
    cluster.settle().await;
    let pairs = cluster.pairs().await;
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    for upgraded in 1..=2 {
        let told = |cluster: &Cluster| cluster.logs().matches("this node is filled once node").count();
        let (before, begun) = (told(&cluster), Instant::now());
        cluster.start(3, &new);
        while told(&cluster) == before {
            assert!(begun.elapsed() < PATIENCE, "{}", cluster.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.kill(3);
        cluster.stop(upgraded);
        cluster.start(upgraded, &new);
        cluster.settle().await;
    }
    cluster.start(3, &new);
    cluster.settle().await;
    assert_eq!(cluster.clerk().members().await.unwrap().level, 2, "it has voted as a founder");
    assert_eq!(cluster.pairs().await, pairs);
}

fn released() -> Option<PathBuf> {
    let place = Path::new(env!("CARGO_BIN_EXE_raftmap")).ancestors().nth(2)?.join("released/bin");
    place.join("made-of").exists().then_some(place)
}

struct Upgrade {
    cluster: Cluster,
    /// What each member runs.
    programs: [Program; 3],
    old_clients: Vec<Child>,
    new_clients: Vec<(oneshot::Sender<()>, Appending)>,
}

/// Ends with how many numbers it appended.
type Appending = JoinHandle<Result<u64, Error>>;

/// Clients of each version.
const CLIENTS: usize = 2;

impl Upgrade {
    /// Three members of the released version on directories of its own, and clients of both.
    async fn begin(folder: &Path, old: &Program, client: &Path) -> Self {
        let mut cluster = Cluster::new(folder, KINDS[2]);
        cluster.start_all(old);
        cluster.settle().await;
        let old_clients = (0..CLIENTS).map(|number| {
            let mut command = Program::at(client).command();
            command.arg(cluster.identity()).arg(format!("old-{number}"));
            command.args(cluster.addresses().iter().map(ToString::to_string));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
        });
        let old_clients = old_clients.collect();
        let new_clients = (0..CLIENTS).map(|number| {
            let (end, ended) = oneshot::channel();
            let clerk = Clerk::connect(&cluster.addresses(), &cluster.options()).unwrap();
            (end, tokio::spawn(async move { client::append(clerk, &format!("new-{number}"), ended).await }))
        });
        let new_clients = new_clients.collect();
        Self { cluster, programs: [old.clone(), old.clone(), old.clone()], old_clients, new_clients }
    }

    /// Lets a member run `program` from now on, and lead. It is away for so long that it needs a snapshot of another one.
    async fn change(&mut self, id: u64, program: &Program) {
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
        self.programs[id as usize - 1] = program.clone();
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
            self.cluster.start(leader, &self.programs[leader as usize - 1]);
        }
        self.all_go_on(program).await;
    }

    /// Every client gets further, and a command of each version is served.
    async fn all_go_on(&self, program: &Program) {
        let clerk = self.cluster.clerk();
        for key in keys() {
            let (before, begun) = (appended(&clerk, &key).await, Instant::now());
            while appended(&clerk, &key).await == before {
                assert!(begun.elapsed() < PATIENCE, "{key} stands still\n{}", self.cluster.logs());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        let servers: Vec<_> = self.cluster.addresses().iter().map(ToString::to_string).collect();
        let (servers, identity) = (servers.join(","), self.cluster.identity().display().to_string());
        for program in [&self.programs[0], &self.programs[2], program] {
            for call in [["put", "color", "red"].as_slice(), &["get", "color"], &["status"], &["scan", "lar"]]
            {
                let args = ["--servers", &servers, "--identity", &identity, "--timeout", "20s"];
                let ended = program.command().args(call).args(args).output().unwrap();
                assert!(ended.status.success(), "{call:?}: {ended:?}");
            }
        }
    }

    async fn end(mut self) {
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
