//! A cluster of `raftmap serve` processes with certificates of their own. Their logs are printed if the test fails.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use raftmap::cluster::NodeStatus;
use raftmap::{Clerk, ConnectOptions};
use tempfile::TempDir;

use crate::nodes::check_digests_at_same_index;
use crate::{
    CommandOutput, DEADLINE, Program, TIMEOUT, TIMING, eventually, free_addresses, raftmap_command, run,
};

/// Flags of `serve` for [`WAIT_UNIT`](crate::WAIT_UNIT).
pub const SHORT_WAITS: [&str; 2] = ["--wait-unit", "200ms"];

/// Where a cluster's data directories and identities are.
pub struct ClusterFiles {
    /// The directory that holds each node's data directory, `node-ID`.
    pub data: PathBuf,
    pub nodes: Identities,
    pub client: PathBuf,
}

pub enum Identities {
    /// Certificates from `raftmap cert`. A node's directory is this path, followed by its id.
    Issued(PathBuf),
    /// The development identity in this directory.
    Development(PathBuf),
}

pub struct Cluster {
    /// The directory of the logs. After [`prepare`](Self::prepare), it also holds the data directories and identities.
    pub dir: TempDir,
    layout: ClusterFiles,
    pub addresses: BTreeMap<u64, SocketAddr>,
    /// The members that run with `--peers`; the others join them. If there are none, each node has `--join` with the addresses of all.
    pub initial_members: Vec<u64>,
    /// The nodes that join with `--learner`.
    pub learners: Vec<u64>,
    /// The program that a node runs, such as an earlier release. The default is this build.
    pub programs: BTreeMap<u64, Program>,
    /// For a pair `(from, to)`, the address by which node `from` knows node `to`, if that is not the real one.
    pub address_overrides: BTreeMap<(u64, u64), SocketAddr>,
    /// Extra arguments for every node's `serve`.
    serve_args: Vec<String>,
    children: BTreeMap<u64, Child>,
}

impl Cluster {
    /// Starts three nodes with the extra arguments `more`, and waits until they serve.
    pub async fn start(more: &[&str]) -> Self {
        let mut cluster = Self::prepare(3, more);
        cluster.spawn_all().await;
        cluster
    }

    /// Creates the certificates and addresses of `nodes` nodes, without starting the nodes.
    pub fn prepare(nodes: u64, more: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        run(&["cert", "new-cluster", "--out", &path("authority")]).expect_code(0);
        for id in 1..=nodes {
            let (id, out) = (id.to_string(), path(&format!("identity-{id}")));
            run(&["cert", "node", "--cluster", &path("authority"), "--id", &id, "--out", &out])
                .expect_code(0);
        }
        run(&["cert", "client", "--cluster", &path("authority"), "--name", "test", "--out", &path("client")])
            .expect_code(0);
        let identities = Identities::Issued(path("identity-").into());
        let layout =
            ClusterFiles { data: dir.path().into(), nodes: identities, client: path("client").into() };
        Self::new(dir, layout, free_addresses(nodes), more)
    }

    /// Nodes that do not run yet, on files that the caller owns.
    pub fn with_layout(layout: ClusterFiles, addresses: BTreeMap<u64, SocketAddr>, more: &[&str]) -> Self {
        Self::new(tempfile::tempdir().unwrap(), layout, addresses, more)
    }

    fn new(dir: TempDir, layout: ClusterFiles, addresses: BTreeMap<u64, SocketAddr>, more: &[&str]) -> Self {
        let initial_members = addresses.keys().copied().collect();
        let more = more.iter().map(|argument| (*argument).to_owned()).collect();
        let (learners, programs, roads, children) = Default::default();
        Self {
            dir,
            layout,
            addresses,
            initial_members,
            learners,
            programs,
            address_overrides: roads,
            serve_args: more,
            children,
        }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.addresses.keys().copied().collect()
    }

    /// Starts all nodes, bootstraps the cluster of the initial members if they are new, and waits until all serve.
    pub async fn spawn_all(&mut self) {
        let is_new = !self.ids().iter().any(|id| self.node_dir(*id).join("NODE").exists());
        for id in self.ids() {
            self.spawn(id);
        }

        // With `--peers`, the members of release 0.8.0 bootstrap by themselves.
        let is_this_build = self.programs.values().all(|program| *program == Program::current());
        if is_new && is_this_build && !self.initial_members.is_empty() {
            self.bootstrap();
        }
        self.wait_all_applied().await;
    }

    /// Runs `init` on the initial members, which must be running.
    pub fn bootstrap(&self) {
        let peers = self.initial_members.iter().map(|id| format!("{id}={}", self.address_seen_by(*id, *id)));
        let mut init = self.operator_command(&Program::current());
        init.args(["init", "--peers", &Vec::from_iter(peers).join(","), "--timeout", TIMEOUT]);
        CommandOutput::run(&mut init).expect_code(0);
    }

    /// The nodes that command lines and clients name.
    fn seed_ids(&self) -> Vec<u64> {
        if self.initial_members.is_empty() { self.ids() } else { self.initial_members.clone() }
    }

    pub fn address_seen_by(&self, from: u64, to: u64) -> SocketAddr {
        self.address_overrides.get(&(from, to)).copied().unwrap_or(self.addresses[&to])
    }

    pub fn node_dir(&self, id: u64) -> PathBuf {
        self.layout.data.join(format!("node-{id}"))
    }

    /// Builds a node's `serve` command.
    pub fn serve_command(&self, id: u64) -> Command {
        self.serve_command_from(id, &self.node_dir(id), self.addresses[&id])
    }

    /// Like [`serve_command`](Self::serve_command), but with another data directory and address.
    pub fn serve_command_from(&self, id: u64, dir: &Path, listen: SocketAddr) -> Command {
        let peers: Vec<String> = self
            .initial_members
            .iter()
            .map(|other| format!("{other}={}", self.address_seen_by(id, *other)))
            .collect();
        let program = self.programs.get(&id).cloned().unwrap_or_else(Program::current);
        let mut command = program.command();
        command.args(["serve", "--exit-with-stdin", "--id", &id.to_string()]);
        command.arg("--dir").arg(dir).args(["--listen", &listen.to_string()]);
        if self.initial_members.contains(&id) {
            command.args(["--peers", &peers.join(",")]);
        } else {
            let join: Vec<String> =
                self.seed_ids().iter().map(|other| self.address_seen_by(id, *other).to_string()).collect();
            command
                .args(["--join", &join.join(",")])
                .args(self.learners.contains(&id).then_some("--learner"));
        }
        let [min, max] =
            [TIMING.election_min, TIMING.election_max].map(|time| format!("{}ms", time.as_millis()));
        // The timeouts are set in the environment, so that a test's own flags take precedence.
        command.env("RAFTMAP_ELECTION_MIN", min).env("RAFTMAP_ELECTION_MAX", max);
        command.args(&self.serve_args).stdin(Stdio::piped());
        match &self.layout.nodes {
            Identities::Issued(prefix) => command.arg("--identity").arg(format!("{}{id}", prefix.display())),
            Identities::Development(dir) => command.env("RAFTMAP_DEV_DIR", dir),
        };
        command
    }

    pub fn spawn(&mut self, id: u64) {
        self.spawn_with(id, &[]);
    }

    /// Starts a node with the extra arguments `more`.
    pub fn spawn_with(&mut self, id: u64, more: &[&str]) {
        self.spawn_command(id, self.serve_command(id).args(more));
    }

    /// Starts a node with `program`, which its later restarts use too.
    pub fn spawn_as(&mut self, id: u64, program: &Program, more: &[&str]) {
        self.programs.insert(id, program.clone());
        self.spawn_with(id, more);
    }

    /// Starts a command that [`serve_command`](Self::serve_command) returned, after the caller has changed it.
    pub fn spawn_command(&mut self, id: u64, serve: &mut Command) {
        let log = self.dir.path().join(format!("node-{id}.log"));
        let log = OpenOptions::new().create(true).append(true).open(log).unwrap();
        let child = serve.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        assert!(self.children.insert(id, child).is_none(), "node {id} runs already");
    }

    pub fn pid(&self, id: u64) -> u32 {
        self.children[&id].id()
    }

    /// The node's exit status, if its process has exited.
    pub fn try_exit_status(&mut self, id: u64) -> Option<ExitStatus> {
        let status = self.children.get_mut(&id)?.try_wait().unwrap()?;
        self.children.remove(&id);
        Some(status)
    }

    /// Sends SIGKILL to the node, and waits for its exit.
    pub fn kill(&mut self, id: u64) {
        let mut child = self.children.remove(&id).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGKILL to all nodes, and only then waits for their exits.
    pub fn kill_all(&mut self) {
        for child in self.children.values_mut() {
            child.kill().unwrap();
        }
        for (_, mut child) in std::mem::take(&mut self.children) {
            child.wait().unwrap();
        }
    }

    /// Sends the signal `name`, such as `TERM`, to a running node.
    pub fn signal(&self, id: u64, name: &str) {
        let status =
            Command::new("kill").args([&format!("-{name}"), &self.pid(id).to_string()]).status().unwrap();
        assert!(status.success());
    }

    /// Sends SIGTERM to the node, and returns its exit status.
    pub async fn terminate(&mut self, id: u64) -> ExitStatus {
        self.signal(id, "TERM");
        eventually(&format!("node {id} to stop"), async || self.try_exit_status(id)).await
    }

    pub fn options(&self) -> ConnectOptions {
        ConnectOptions { identity: Some(self.layout.client.clone()) }
    }

    pub fn clerk(&self) -> Clerk {
        self.clerk_of(&self.seed_ids())
    }

    /// A client that is given only these servers.
    pub fn clerk_of(&self, servers: &[u64]) -> Clerk {
        let addresses: Vec<SocketAddr> = servers.iter().map(|id| self.addresses[id]).collect();
        Clerk::connect(&addresses, &self.options()).unwrap().with_deadline(DEADLINE)
    }

    /// The arguments that connect a client command to this cluster.
    pub fn connection_args(&self) -> [String; 4] {
        ["--servers".into(), self.servers(), "--identity".into(), self.layout.client.display().to_string()]
    }

    /// The value of `--servers`.
    pub fn servers(&self) -> String {
        Vec::from_iter(self.addresses.values().map(ToString::to_string)).join(",")
    }

    /// A command of `program` that reaches this cluster as an operator, with node 1's identity. It has no arguments yet.
    pub fn operator_command(&self, program: &Program) -> Command {
        let mut command = program.command();
        command.env("RAFTMAP_SERVERS", self.servers());
        match &self.layout.nodes {
            Identities::Issued(prefix) => command.env("RAFTMAP_IDENTITY", format!("{}1", prefix.display())),
            Identities::Development(dir) => command.env("RAFTMAP_DEV_DIR", dir),
        };
        command
    }

    /// Runs a client command against this cluster, with [`TIMEOUT`] unless `args` has a `--timeout`.
    pub fn call(&self, args: &[&str]) -> CommandOutput {
        let timeout = if args.contains(&"--timeout") { &[][..] } else { &["--timeout", TIMEOUT] };
        CommandOutput::run(raftmap_command(args).args(self.connection_args()).args(timeout))
    }

    /// The status of a node, once it answers.
    pub async fn status(&self, id: u64) -> NodeStatus {
        let (address, options) = (self.addresses[&id], self.options());
        let ask = async || raftmap::admin::status(address, &options, DEADLINE).await;
        eventually(&format!("the status of node {id}"), ask).await
    }

    /// The status of each node that runs.
    async fn statuses(&self) -> Vec<NodeStatus> {
        let mut statuses = Vec::new();
        for id in self.children.keys() {
            statuses.push(self.status(*id).await);
        }
        statuses
    }

    async fn leader_status(&self) -> NodeStatus {
        let leader = async || {
            let statuses = self.statuses().await;
            let leaders = statuses.iter().filter(|status| status.role == "leader");
            leaders.max_by_key(|status| status.term).cloned().ok_or(statuses)
        };
        eventually("a leader", leader).await
    }

    /// Waits for a leader, and returns its id. The node may have lost its leadership by then.
    pub async fn leader(&self) -> u64 {
        self.leader_status().await.id.0
    }

    /// Waits until all running nodes have applied every entry that the leader has committed now.
    pub async fn wait_all_applied(&self) {
        let wanted = self.leader_status().await.committed;
        let applied = async || {
            let statuses = self.statuses().await;
            if statuses.iter().all(|status| status.applied >= wanted) { Ok(()) } else { Err(statuses) }
        };
        eventually(&format!("all nodes to apply {wanted:?}"), applied).await;
    }

    /// Waits until all running nodes have the same applied index, and compares their digests.
    pub async fn wait_equal_digests(&self) {
        let digests = async || {
            // All at once: while one node hashes a large map, the leader may commit the expiry of a session.
            let mut calls = tokio::task::JoinSet::new();
            for id in self.children.keys() {
                let (address, options) = (self.addresses[id], self.options());
                calls.spawn(async move { raftmap::admin::digest(address, &options, DEADLINE).await });
            }
            let digests = calls.join_all().await.into_iter().collect::<Result<_, _>>();
            let digests = digests.map_err(|error| error.to_string())?;
            check_digests_at_same_index(digests).map_err(|digests| format!("{digests:?}"))
        };
        eventually("all nodes at one index", digests).await;
    }

    pub fn logs(&self) -> String {
        self.addresses
            .keys()
            .map(|id| fs::read_to_string(self.dir.path().join(format!("node-{id}.log"))).unwrap_or_default())
            .collect::<Vec<_>>()
            .join("\n")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.values_mut() {
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            println!("the nodes' logs:\n{}", self.logs());
        }
    }
}

/// Copies a directory of files.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// Makes `to` a copy of the directory `from` that consists of hard links, as `cp -al` does.
pub fn link_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in from.read_dir().unwrap().map(Result::unwrap) {
        match std::fs::hard_link(file.path(), to.join(file.file_name())) {
            // A running node has renamed a temporary file meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            linked => linked.unwrap(),
        }
    }
}
