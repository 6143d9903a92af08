//! A cluster whose members change builds one at a time, while clients of both builds write. Every acknowledged write must be
//! there exactly once, each build must lead the other, and all replicas must end up equal.

use std::io::Read;
use std::process::{Child, Stdio};

use raftmap::Clerk;
use raftmap::results::Scan;
use support::{Cluster, CommandOutput, Program, SHORT_WAITS, TIMEOUT, eventually, within_deadline};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use super::client::workload;
use super::fixtures::v0_4::FILLER_BYTES;
use super::operate::{start_all, stop, stop_all, wait_for_membership, wait_until_applied, wipe};
use super::release;

pub(super) struct Upgrade {
    pub(super) cluster: Cluster,
    old: Program,
    old_clients: Vec<Child>,
    new_clients: Vec<(oneshot::Sender<()>, AppendTask)>,
}

/// Ends with how many numbers it appended.
type AppendTask = JoinHandle<u64>;

/// Clients of each version.
const CLIENTS: usize = 2;

impl Upgrade {
    /// Starts all members with the release, its clients, and as many clients of this build.
    pub(super) async fn begin(mut cluster: Cluster) -> Self {
        let old = release::server();
        start_all(&mut cluster, &old, &SHORT_WAITS).await;
        let old_clients = (0..CLIENTS).map(|number| {
            let mut command = release::program("client").command();
            command.arg(cluster.options().identity.unwrap()).arg(format!("old-{number}"));
            command.args(cluster.addresses.values().map(ToString::to_string));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
        });
        let old_clients = old_clients.collect();
        let new_clients = (0..CLIENTS).map(|number| {
            let (end, ended) = oneshot::channel();
            let client = workload::run(cluster.clerk(), format!("new-{number}"), ended);
            // The panic prints the error at once. The test itself would only notice that the appends have stopped.
            let task = async move { client.await.unwrap_or_else(|error| panic!("new-{number}: {error:?}")) };
            (end, tokio::spawn(task))
        });
        let new_clients = new_clients.collect();
        Self { cluster, old, old_clients, new_clients }
    }

    /// Starts a member with `program`.
    pub(super) fn start(&mut self, id: u64, program: &Program) {
        self.cluster.spawn_as(id, program, &SHORT_WAITS);
    }

    /// Lets a member run `program` from now on, and a voter lead. The member is away for so long that it needs a snapshot.
    pub(super) async fn switch_program(&mut self, id: u64, program: &Program) {
        // In good order or not.
        if id == 2 {
            self.cluster.kill(id);
        } else {
            stop(&mut self.cluster, id).await;
        }
        let clerk = self.cluster.clerk();
        for round in 0..30 {
            clerk.put(format!("large/{}", round % 5), vec![0; FILLER_BYTES]).await.unwrap();
        }
        self.bring_back(id, program).await;
    }

    /// Starts a stopped member with `program`, waits until it has caught up, and lets a voter lead.
    pub(super) async fn bring_back(&mut self, id: u64, program: &Program) {
        self.start(id, program);
        wait_until_applied(&self.cluster).await;
        if !self.cluster.learners.contains(&id) {
            self.force_election_of(id).await;
        }
        self.wait_for_all_clients_to_progress().await;
    }

    /// Kills the leader at a moment when only `id` can succeed it, because the third voter lacks a committed entry. That needs
    /// no race of election timeouts.
    async fn force_election_of(&mut self, id: u64) {
        let leader = self.cluster.leader().await;
        if leader == id {
            return;
        }
        let is_third = |other: &u64| ![id, leader].contains(other) && !self.cluster.learners.contains(other);
        let third = self.cluster.ids().into_iter().find(is_third).unwrap();
        stop(&mut self.cluster, third).await;
        self.cluster.clerk().put("elected", id.to_string()).await.unwrap();
        self.cluster.kill(leader);
        for restarted in [third, leader] {
            self.start(restarted, &self.cluster.programs[&restarted].clone());
            wait_until_applied(&self.cluster).await;
        }
    }

    /// Replaces a member by an empty data directory under `program`, and waits until that has the member's role.
    pub(super) async fn replace(&mut self, id: u64, program: &Program) {
        wipe(&mut self.cluster, id);
        self.start(id, program);
        wait_for_membership(&self.cluster).await;
        self.wait_for_all_clients_to_progress().await;
    }

    /// Every client gets further, and a command of each version is served.
    pub(super) async fn wait_for_all_clients_to_progress(&self) {
        let clerk = self.cluster.clerk();
        for key in client_keys() {
            let before = read_appended(&clerk, &key).await;
            eventually(&format!("an append of {key}"), async || read_appended(&clerk, &key).await != before)
                .await;
        }
        self.check_concurrent_writes_apply_once(&clerk).await;
        for program in [&self.old, &Program::current()] {
            let run = |args: &[&str]| -> CommandOutput {
                let reach = self.cluster.connection_args();
                program.run(&[args, &reach.each_ref().map(String::as_str), &["--timeout", TIMEOUT]].concat())
            };
            for args in [["put", "color", "red"].as_slice(), &["get", "color"], &["scan", "col"], &["status"]]
            {
                run(args).expect_code(0);
            }
        }
    }

    /// Such writes travel in batches.
    async fn check_concurrent_writes_apply_once(&self, clerk: &Clerk) {
        clerk.delete("concurrent").await.unwrap();
        let append = |clerk: Clerk| async move { clerk.append("concurrent", "x").await.unwrap() };
        std::iter::repeat_n(clerk.clone(), 50).map(append).collect::<JoinSet<_>>().join_all().await;
        assert_eq!(clerk.get("concurrent").await.unwrap().unwrap().value.len(), 50);

        clerk.delete("concurrent").await.unwrap();
        let add = |clerk: Clerk| async move { clerk.add("concurrent", 1).await.unwrap() };
        let mut sums =
            std::iter::repeat_n(clerk.clone(), 50).map(add).collect::<JoinSet<_>>().join_all().await;
        sums.sort_unstable();
        assert_eq!(sums, Vec::from_iter(1..=50));
    }

    pub(super) async fn stop_and_check(mut self) {
        let mut counts = Vec::new();
        for client in &mut self.old_clients {
            drop(client.stdin.take());
            let mut count = String::new();
            client.stdout.take().unwrap().read_to_string(&mut count).unwrap();
            assert!(client.wait().unwrap().success());
            counts.push(count.trim().parse().unwrap());
        }
        for (end, client) in std::mem::take(&mut self.new_clients) {
            end.send(()).unwrap();
            counts.push(within_deadline(client).await.unwrap());
        }
        wait_until_applied(&self.cluster).await;
        for (key, count) in client_keys().zip(counts) {
            let all: String = (0..count).map(|number: u64| format!("{number};")).collect();
            assert_eq!(
                read_appended(&self.cluster.clerk(), &key).await,
                all,
                "{key}: each once and in order"
            );
        }
        self.cluster.wait_equal_digests().await;
        stop_all(&mut self.cluster).await;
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

fn client_keys() -> impl Iterator<Item = String> {
    ["old", "new"]
        .into_iter()
        .flat_map(|version| (0..CLIENTS).map(move |number| format!("{version}-{number}")))
}

/// All that a client has appended.
async fn read_appended(clerk: &Clerk, key: &str) -> String {
    let page = clerk.scan(Scan::prefix(format!("{key}/"))).await.unwrap();
    assert!(!page.more);
    page.pairs.iter().map(|pair| String::from_utf8_lossy(&pair.value).into_owned()).collect()
}
