//! A cluster of the last release whose members change to this build, while clients of both builds write.
//!
//! The members of the two builds form separate quorums, as in a partition. So a write that either side has acknowledged must be in
//! the upgraded map exactly once, a write in doubt at most once, and a refused write never.

use std::collections::BTreeMap;

use raftmap::Keys;
use serde_json::Value as Json;
use support::{Cluster, CommandOutput, SHORT_WAITS, eventually};
use tempfile::TempDir;

use crate::fixtures::contents::Contents;
use crate::fixtures::v0_2::EXPIRING_PREFIX;
use crate::fixtures::{FixtureCluster, v0_9};
use crate::operate::{assert_is_usable, read_all_pairs, stop, stop_all, wait_until_applied};
use crate::workers::{Build, RunningWorker};

/// The builds of the clients.
const CLIENTS: [Build; 4] = [Build::Released, Build::Released, Build::Current, Build::Current];
/// The writes of one client that count as progress. Those of two clients are more than a member keeps in its log.
const PROGRESS_WRITES: usize = 25;

/// How a member of the release ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Stop,
    Kill,
}

pub(super) struct Upgrade {
    cluster: Cluster,
    /// In the order of [`CLIENTS`].
    clients: Vec<RunningWorker>,
    stored: Contents,
    _folder: TempDir,
}

impl Upgrade {
    /// Starts a cluster of the release's fixture with the release, and returns once it serves the clients of the release.
    pub(super) async fn begin(kind: FixtureCluster) -> Self {
        let folder = v0_9::unpack();
        let mut cluster = kind.cluster(folder.path());
        for id in cluster.ids() {
            cluster.spawn_as(id, &Build::Released.command(), &SHORT_WAITS);
        }
        let is_ready = async || status_by_release(&cluster)["ready"] == true;
        eventually("the release's cluster to be ready", is_ready).await;

        let mut clients = Vec::from(CLIENTS.map(|build| RunningWorker::connect(build, &cluster)));
        for (number, client) in clients.iter_mut().enumerate() {
            client.ask(&format!("load {number}"));
        }
        let mut upgrade = Self { cluster, clients, stored: v0_9::contents_of(kind.name), _folder: folder };
        upgrade.wait_for_progress(Build::Released).await;
        upgrade
    }

    /// The leader among the members that still run the release.
    pub(super) async fn old_leader(&self) -> u64 {
        let leader = async || {
            let status = status_by_release(&self.cluster);
            let nodes = status["nodes"].as_array()?;
            nodes.iter().find(|node| node["role"] == "leader")?["id"].as_u64()
        };
        eventually("a leader of the release", leader).await
    }

    pub(super) async fn end(&mut self, id: u64, ending: Ending) {
        match ending {
            Ending::Stop => stop(&mut self.cluster, id).await,
            Ending::Kill => self.cluster.kill(id),
        }
    }

    /// Starts a member with this build, and waits until it answers.
    pub(super) async fn start_upgraded(&mut self, id: u64) {
        self.cluster.spawn_as(id, &Build::Current.command(), &SHORT_WAITS);
        self.cluster.status(id).await;
    }

    /// The number of acknowledged writes of each client of `build`.
    pub(super) fn acknowledged(&mut self, build: Build) -> Vec<usize> {
        let clients = self.clients.iter_mut().zip(CLIENTS).filter(|(_, own)| *own == build);
        clients.map(|(client, _)| client.ask("outcomes").matches('+').count()).collect()
    }

    /// Waits until each client of `build` has had many more writes acknowledged.
    pub(super) async fn wait_for_progress(&mut self, build: Build) {
        let before = self.acknowledged(build);
        for more in 1..=PROGRESS_WRITES {
            let has_progressed = async || {
                let now = self.acknowledged(build);
                let is_enough = now.iter().zip(&before).all(|(now, before)| *now >= before + more);
                if is_enough { Ok(()) } else { Err(now) }
            };
            eventually(&format!("the clients of {build:?} to go on from {before:?}"), has_progressed).await;
        }
    }

    /// Ends the load, and checks the map. All members must run this build.
    pub(super) async fn finish_and_check(mut self) {
        self.wait_for_progress(Build::Current).await;
        let outcomes = Vec::from_iter(self.clients.iter_mut().map(|client| client.ask("finish")));
        wait_until_applied(&self.cluster).await;

        let clerk = self.cluster.clerk();
        for (number, signs) in outcomes.iter().enumerate() {
            let pairs = clerk.pairs(Keys::prefix(format!("load/{number}/"))).into_vec().await.unwrap();
            let text = String::from_iter(pairs.iter().map(|pair| String::from_utf8_lossy(&pair.value)));
            check_writes(&format!("client {number} of {:?}", CLIENTS[number]), signs, &text);
        }

        let mut pairs = read_all_pairs(&clerk).await;
        for pairs in [&mut pairs, &mut self.stored.pairs] {
            pairs.retain(|key, _| !key.starts_with("load/") && !key.starts_with(EXPIRING_PREFIX));
        }
        assert_eq!(pairs, self.stored.pairs);

        assert_is_usable(&clerk).await;
        self.cluster.wait_equal_digests().await;
        stop_all(&mut self.cluster).await;
        assert!(!self.cluster.logs().contains("panicked"));
    }
}

/// Compares the `signs` of a client's writes with the `appended` numbers that the map has.
fn check_writes(client: &str, signs: &str, appended: &str) {
    let mut times = BTreeMap::new();
    for number in appended.split_terminator(';') {
        *times.entry(number.parse::<usize>().unwrap()).or_insert(0) += 1;
    }

    for (number, sign) in signs.chars().enumerate() {
        let times = times.remove(&number).unwrap_or(0);
        let is_right = matches!((sign, times), ('+', 1) | ('-', 0) | ('?', 0 | 1));
        assert!(is_right, "{client}: the write {number} is `{sign}`, and was applied {times} times: {signs}");
    }
    assert_eq!(times, BTreeMap::new(), "{client} has not made these writes");
}

/// What the release's `status --ready` prints, whatever its exit code.
fn status_by_release(cluster: &Cluster) -> Json {
    let mut status = cluster.operator_command(&Build::Released.command());
    CommandOutput::run(status.args(["status", "--ready", "--json", "--timeout", "3s"])).json()
}
