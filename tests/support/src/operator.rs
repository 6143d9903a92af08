//! An operator's actions on a [`Cluster`], correct or not, and the checks afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftmap::admin;
use raftmap::cluster::{BootstrapState, ClusterInfo, Members};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use crate::{
    Cluster, CommandOutput, DEADLINE, RunningProcess, SHORT_WAITS, TIMEOUT, copy_dir, eventually,
    free_address, raftmap_command, run,
};

pub const THREE_IDS: [u64; 3] = [1, 2, 3];

/// Ways to create a cluster.
impl Cluster {
    /// Prepares `nodes` nodes without starting them, each with `--join` and the addresses of all.
    pub fn prepare_with_join(nodes: u64) -> Self {
        let mut cluster = Self::prepare(nodes, &SHORT_WAITS);
        cluster.initial_members.clear();
        cluster
    }

    /// Starts three nodes with `--join`, and bootstraps them with `init`.
    pub async fn start_with_init() -> Self {
        let mut cluster = Self::prepare_with_join(3);
        cluster.spawn_each(&THREE_IDS);
        cluster.init(&THREE_IDS, TIMEOUT).expect_code(0);
        cluster.wait_all_voting(3).await;
        cluster
    }

    /// Starts three nodes with `--peers`, bootstraps them, and waits until they vote.
    pub async fn start_with_peers() -> Self {
        let cluster = Self::start(&SHORT_WAITS).await;
        cluster.wait_all_voting(3).await;
        cluster
    }

    /// Builds an `init` command for these nodes, with the addresses by which node 1 knows them.
    pub fn init_command(&self, ids: &[u64], timeout: &str) -> Command {
        let peers: Vec<String> =
            ids.iter().map(|id| format!("{id}={}", self.address_seen_by(1, *id))).collect();
        let mut command =
            raftmap_command(&["init", "--json", "--peers", &peers.join(","), "--timeout", timeout]);
        command.arg("--identity").arg(self.dir.path().join("identity-1"));
        command
    }

    pub fn init(&self, ids: &[u64], timeout: &str) -> CommandOutput {
        CommandOutput::run(&mut self.init_command(ids, timeout))
    }

    pub fn spawn_init(&self, ids: &[u64]) -> RunningInit {
        let mut command = self.init_command(ids, TIMEOUT);
        RunningInit(Some(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()))
    }
}

/// A running `init` process, which is killed on drop.
pub struct RunningInit(Option<Child>);

impl RunningInit {
    pub fn wait_output(mut self) -> CommandOutput {
        CommandOutput::from_output(self.0.take().unwrap().wait_with_output().unwrap())
    }
}

impl Drop for RunningInit {
    fn drop(&mut self) {
        let _ended = self.0.as_mut().map(|child| child.kill().and_then(|()| child.wait()));
    }
}

/// Processes and data directories.
impl Cluster {
    pub fn spawn_each(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.spawn(*id));
    }

    pub async fn stop_each(&mut self, ids: &[u64]) {
        for id in ids {
            self.terminate(*id).await;
        }
    }

    fn spare_volume_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("volume-{id}"))
    }

    /// Moves the node's data directory away, as if its volume were not mounted.
    pub fn unmount(&self, id: u64) {
        fs::rename(self.node_dir(id), self.spare_volume_dir(id)).unwrap();
    }

    pub fn copy_volume(&self, id: u64) {
        copy_dir(&self.node_dir(id), &self.spare_volume_dir(id));
    }

    /// Copies the volume as a snapshot of its block device would: the copy does not show that it is one.
    pub fn snapshot_volume(&self, id: u64) {
        self.copy_volume(id);
        let boot = self.spare_volume_dir(id).join("BOOT");
        fs::remove_file(&boot).unwrap();
        fs::hard_link(self.node_dir(id).join("BOOT"), boot).unwrap();
    }

    /// Replaces the data directory by the unmounted or copied volume.
    pub fn mount(&self, id: u64) {
        fs::remove_dir_all(self.node_dir(id)).unwrap();
        fs::rename(self.spare_volume_dir(id), self.node_dir(id)).unwrap();
    }

    pub fn log(&self, id: u64) -> String {
        fs::read_to_string(self.dir.path().join(format!("node-{id}.log"))).unwrap()
    }
}

/// Client commands, each run by a new process that knows the given servers and no cluster id.
impl Cluster {
    pub fn call_at(&self, ids: &[u64], timeout: &str, args: &[&str]) -> CommandOutput {
        let servers: Vec<String> = ids.iter().map(|id| self.addresses[id].to_string()).collect();
        let mut command = raftmap_command(args);
        command.args(["--servers", &servers.join(","), "--timeout", timeout]);
        CommandOutput::run(command.arg("--identity").arg(self.dir.path().join("client")))
    }

    #[track_caller]
    pub fn put(&self, ids: &[u64], key: &str) {
        let put = self.call_at(ids, TIMEOUT, &["put", key, "v"]);
        assert_eq!(put.code, Some(0), "{put:?}\n{}", self.logs());
    }

    /// Asserts that these nodes answer, and that a write sent to them with the timeout `within` is definitely not done.
    /// Afterwards each node must be in the given state, and must not have bootstrapped a cluster or accepted a request.
    pub async fn assert_no_write_is_acknowledged(&self, nodes: &[(u64, BootstrapState)], within: &str) {
        let mut before = BTreeMap::new();
        for (id, _) in nodes {
            before.insert(*id, self.status(*id).await.last);
        }
        self.call_at(&Vec::from_iter(before.keys().copied()), within, &["put", "unacknowledged", "v"])
            .expect_code(4);
        for (id, state) in nodes {
            assert_eq!(self.cluster_info(*id).await.state, *state, "node {id}");
            let status = self.status(*id).await;
            match state {
                // An initializing node leads and appends configurations, so its log may grow.
                BootstrapState::Initializing => {
                    assert_eq!((status.sessions, status.pairs), (0, 0), "{status:?}")
                }
                BootstrapState::HasLog => assert_eq!(status.last, before[id], "{status:?}"),
                _ => assert_eq!(status.last.0, 0, "{status:?}"),
            }
        }
    }

    /// Runs a command with node 1's identity, and with [`TIMEOUT`] unless `args` has a `--timeout`.
    pub fn call_as_operator(&self, args: &[&str]) -> CommandOutput {
        let servers: Vec<String> = self.addresses.values().map(ToString::to_string).collect();
        let timeout = if args.contains(&"--timeout") { &[][..] } else { &["--timeout", TIMEOUT] };
        let mut command = raftmap_command(args);
        command.args(timeout).args(["--servers", &servers.join(",")]);
        CommandOutput::run(command.arg("--identity").arg(self.dir.path().join("identity-1")))
    }

    /// All keys, by a linearizable read.
    #[track_caller]
    pub fn keys(&self, ids: &[u64]) -> Vec<String> {
        let scan = self.call_at(ids, TIMEOUT, &["scan", ""]);
        assert_eq!(scan.code, Some(0), "{scan:?}\n{}", self.logs());
        keys_of(&scan)
    }

    /// Runs `raftmap restore` from the source `from` into `dir`, as node 1.
    pub fn restore(&self, from: &Path, dir: &Path, listen: SocketAddr) {
        let (from, dir, listen) = (from.to_str().unwrap(), dir.to_str().unwrap(), listen.to_string());
        let args = ["restore", "--from", from, "--dir", dir, "--id", "1", "--listen", &listen];
        run(&[&args[..], &["--accept-lost-writes"]].concat()).expect_code(0);
    }

    /// The keys of a cluster that is restored from `from`, at an address of its own.
    pub fn restored_keys(&self, from: &Path) -> Vec<String> {
        let (temp, listen) = (tempfile::tempdir().unwrap(), free_address());
        let (dir, identity) = (temp.path().join("restored"), self.dir.path().join("identity-1"));
        self.restore(from, &dir, listen);
        let mut serve = raftmap_command(&["serve", "--id", "1", "--listen", &listen.to_string()]);
        let _node = RunningProcess::start(serve.arg("--dir").arg(dir).arg("--identity").arg(&identity));
        let mut scan = raftmap_command(&["scan", "", "--timeout", TIMEOUT, "--servers", &listen.to_string()]);
        keys_of(&CommandOutput::run(scan.arg("--identity").arg(identity)).expect_code(0))
    }
}

fn keys_of(scan: &CommandOutput) -> Vec<String> {
    scan.stdout_text().lines().map(|line| line.split('\t').next().unwrap().into()).collect()
}

/// Waiting for a state of the cluster or of a node.
impl Cluster {
    /// Waits until there are `voters` voters, all of them answer, and no change is in progress.
    pub async fn wait_all_voting(&self, voters: usize) -> Members {
        let clerk = self.clerk_of(&Vec::from_iter(self.addresses.keys().copied()));
        let is_whole = |members: &Members| {
            let all_answer = members.tolerates == Some((voters as u32 - 1) / 2);
            members.level == 2 && members.voters() == voters && all_answer && members.waits_for.is_none()
        };
        eventually("a whole cluster", async || clerk.members().await.ok().filter(is_whole)).await
    }

    /// A node's cluster information, once it responds.
    pub async fn cluster_info(&self, id: u64) -> ClusterInfo {
        let (address, options) = (self.addresses[&id], self.options());
        let ask = async || admin::cluster_info(address, &options, DEADLINE).await;
        eventually("an answer", ask).await
    }

    pub async fn wait_state(&self, id: u64, state: BootstrapState) {
        let what = format!("node {id} in state {state:?}");
        eventually(&what, async || self.cluster_info(id).await.state == state).await;
    }

    /// Waits until any node has logged `text`.
    pub async fn wait_logged(&self, text: &str) {
        eventually(&format!("the log line `{text}`"), async || self.logs().contains(text)).await;
    }

    /// Waits until the node has exited by itself, and asserts that the exit code is that of a storage failure.
    pub async fn wait_exit(&mut self, id: u64) {
        let status = eventually(&format!("node {id} to exit"), async || self.try_exit_status(id)).await;
        assert_eq!(status.code(), Some(5));
    }

    /// Waits until a node is fenced with this message. It must then refuse to start, and change no file.
    pub async fn wait_fenced(&mut self, id: u64, expected: &str) {
        self.wait_exit(id).await;
        let reason = fs::read_to_string(self.node_dir(id).join("FENCED")).unwrap_or_default();
        assert!(reason.contains(expected) && self.log(id).contains(expected), "{reason}\n{}", self.logs());
        assert!(!reason.contains("::"), "the file names an item of the library: {reason}");
        let (before, logged) = (read_data_files(&self.node_dir(id)), self.log(id).len());
        self.spawn(id);
        self.wait_exit(id).await;
        let output = self.log(id).split_off(logged);
        assert!(
            output.contains("FENCED") && output.contains(expected) && !output.contains("is ready"),
            "{output}"
        );
        assert!(read_data_files(&self.node_dir(id)) == before, "a start has changed the files of node {id}");
    }

    #[track_caller]
    pub fn assert_running_and_unfenced(&mut self, id: u64) {
        let marks = ["FENCED", "FORGOT", "damaged"].map(|name| self.node_dir(id).join(name).exists());
        assert!(
            self.try_exit_status(id).is_none() && marks == [false; 3],
            "node {id}: {marks:?}\n{}",
            self.logs()
        );
    }
}

/// The files of a data directory and their bytes.
pub fn read_data_files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let files = entries.filter(|entry| entry.file_type().unwrap().is_file());
    files
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .filter(|(name, _)| name != "LOCK")
        .collect()
}

/// A UDP relay in front of one node. It always forwards clients' packets, and members' packets only once it is open. A closed
/// gate holds `init` between the bootstrap and the change that makes all members voters.
pub struct PeerGate {
    is_open: Arc<AtomicBool>,
    _relay: JoinSet<()>,
}

impl PeerGate {
    /// Puts a gate in front of node `id` by changing the command lines: the other nodes know that node by the gate's address, and
    /// that node knows only its own address.
    pub async fn in_front_of(cluster: &mut Cluster, id: u64) -> Self {
        let (front, node) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), cluster.addresses[&id]);
        for other in cluster.addresses.keys().filter(|other| **other != id) {
            cluster.address_overrides.insert((*other, id), front.local_addr().unwrap());
            cluster.address_overrides.insert((id, *other), node);
        }
        let (is_open, mut relay) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let (members, opened) = (Vec::from_iter(cluster.addresses.values().copied()), is_open.clone());
        let passes = move |from| opened.load(Ordering::Relaxed) || !members.contains(&from);
        relay.spawn(forward(Arc::new(front), node, passes));
        Self { is_open, _relay: relay }
    }

    pub fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
    }
}

/// Gives each caller a socket of its own towards `node`. A datagram that cannot be sent is lost, as on any network.
async fn forward(front: Arc<UdpSocket>, node: SocketAddr, passes: impl Fn(SocketAddr) -> bool) {
    let (mut backs, mut answering, mut buffer) = (BTreeMap::new(), JoinSet::new(), vec![0; 1 << 16]);
    while let Ok((length, from)) = front.recv_from(&mut buffer).await {
        if !passes(from) {
            continue;
        }
        let back = match backs.get(&from) {
            Some(back) => Arc::clone(back),
            None => {
                let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                answering.spawn(forward_replies(back.clone(), front.clone(), from));
                backs.entry(from).or_insert(back).clone()
            }
        };
        let _lost = back.send_to(&buffer[..length], node).await;
    }
}

async fn forward_replies(back: Arc<UdpSocket>, front: Arc<UdpSocket>, caller: SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok((length, _)) = back.recv_from(&mut buffer).await {
        let _lost = front.send_to(&buffer[..length], caller).await;
    }
}
