//! Nodes as processes, each of the version that it is started with, on the directories and identities of one folder.

#![allow(dead_code, reason = "two test targets share this file, and each uses a part of it")]

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use raftmap::net::Fingerprint;
use raftmap::storage::os::OsFs;
use raftmap::{Clerk, ConnectOptions, Keys, MemberRole, Members, NodeStatus, Scan};

use super::fixtures::contents::{Value, text};

/// What nodes are given to find their feet, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A version of the command.
#[derive(Clone, Debug)]
pub(crate) struct Program(PathBuf);

impl Program {
    /// This one.
    pub(crate) fn new() -> Self {
        Self(support::Program::current().path().into())
    }

    pub(crate) fn at(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Nothing of the caller's environment is in it.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.0);
        command.stdin(Stdio::null());
        for name in
            ["RAFTMAP_SERVERS", "RAFTMAP_ADDRESS", "RAFTMAP_IDENTITY", "RAFTMAP_LOG", "RAFTMAP_DEV_DIR"]
        {
            command.env_remove(name);
        }
        command
    }

    /// Runs it to its end, which is this exit code.
    #[track_caller]
    pub(crate) fn run<const N: usize>(&self, args: [&str; N], code: i32) -> Output {
        let output = self.command().args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
        output
    }
}

/// What a cluster's nodes are told besides.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// Of its directory, and in `contents.txt`.
    pub(crate) name: &'static str,
    pub(crate) nodes: u64,
    /// Under the development identity, or under certificates made by `cert`.
    pub(crate) development: bool,
    pub(crate) settings: &'static [&'static str],
}

pub(crate) struct Cluster {
    folder: PathBuf,
    kind: Kind,
    ip: Ipv4Addr,
    addresses: BTreeMap<u64, SocketAddr>,
    children: BTreeMap<u64, Child>,
    /// The same numbers in TCP: nobody else who asks so gets these ports.
    reserved: Vec<TcpListener>,
}

impl Cluster {
    /// None of its nodes runs yet.
    pub(crate) fn new(folder: &Path, kind: Kind) -> Self {
        Self::of(folder, kind, Ipv4Addr::LOCALHOST, 1..=kind.nodes)
    }

    /// As `new`, with these ids on this loopback address.
    pub(crate) fn of(folder: &Path, kind: Kind, ip: Ipv4Addr, ids: impl IntoIterator<Item = u64>) -> Self {
        let (addresses, children, reserved) = Default::default();
        let mut cluster = Self { folder: folder.into(), kind, ip, addresses, children, reserved };
        ids.into_iter().for_each(|id| cluster.add(id));
        cluster
    }

    /// Gives one more node an address.
    pub(crate) fn add(&mut self, id: u64) {
        let (address, reserved) = free_address(self.ip);
        self.addresses.insert(id, address);
        self.reserved.push(reserved);
    }

    /// Kills a node, and drops its address and its data directory.
    pub(crate) fn remove(&mut self, id: u64) {
        self.wipe(id);
        self.addresses.remove(&id);
    }

    /// Kills a node and deletes its data directory.
    pub(crate) fn wipe(&mut self, id: u64) {
        self.kill(id);
        fs::remove_dir_all(self.directory(id)).unwrap();
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        Vec::from_iter(self.addresses.keys().copied()).into_iter()
    }

    pub(crate) fn directory(&self, id: u64) -> PathBuf {
        self.folder.join(self.kind.name).join(format!("node-{id}"))
    }

    /// Whom a client is.
    pub(crate) fn identity(&self) -> PathBuf {
        self.folder.join(if self.kind.development { "development-client" } else { "secrets/client" })
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.values().copied().collect()
    }

    pub(crate) fn address(&self, id: u64) -> SocketAddr {
        self.addresses[&id]
    }

    /// The value of `--servers`.
    pub(crate) fn servers(&self) -> String {
        self.addresses.values().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    /// A client command of `program` that calls this cluster as an operator, with node 1's identity.
    pub(crate) fn command(&self, program: &Program) -> Command {
        let mut command = program.command();
        command.env("RAFTMAP_SERVERS", self.servers());
        command.env("RAFTMAP_IDENTITY", self.folder.join("secrets/node-1"));
        command
    }

    /// Runs such a command, which must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn call(&self, program: &Program, args: &[&str]) -> Vec<u8> {
        let output = self.command(program).args(args).args(["--timeout", "60s"]).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}\n{}", self.logs());
        output.stdout
    }

    pub(crate) fn start(&mut self, id: u64, program: &Program) {
        self.start_with(id, program, &[]);
    }

    /// Told this besides.
    pub(crate) fn start_with(&mut self, id: u64, program: &Program, more: &[&str]) {
        let mut command = self.serve(id, program);
        command.args(self.peers()).args(more);
        self.spawn(id, command);
    }

    /// Starts a new node with `--join` in place of `--peers`.
    pub(crate) fn join(&mut self, id: u64, program: &Program, more: &[&str]) {
        let servers = self.servers();
        self.add(id);
        let mut command = self.serve(id, program);
        command.args(["--join", &servers]).args(more);
        self.spawn(id, command);
    }

    /// This version, in this environment.
    pub(crate) fn start_in(&mut self, id: u64, environment: &[(&str, &str)]) {
        let mut command = self.serve(id, &Program::new());
        command.args(self.peers()).envs(environment.iter().copied());
        self.spawn(id, command);
    }

    fn peers(&self) -> Vec<String> {
        let peers: Vec<_> = self.addresses.iter().map(|(id, address)| format!("{id}={address}")).collect();
        if peers.len() > 1 { vec!["--peers".into(), peers.join(",")] } else { Vec::new() }
    }

    fn serve(&self, id: u64, program: &Program) -> Command {
        let listen = self.addresses[&id].to_string();
        let mut command = program.command();
        command.args(["serve", "--exit-with-stdin", "--id", &id.to_string(), "--listen", &listen]);
        command.arg("--dir").arg(self.directory(id)).args(self.kind.settings);
        match self.kind.development {
            true => command.env("RAFTMAP_DEV_DIR", self.folder.join("development")),
            false => command.arg("--identity").arg(self.folder.join(format!("secrets/node-{id}"))),
        };
        command
    }

    fn spawn(&mut self, id: u64, mut command: Command) {
        let log = OpenOptions::new().create(true).append(true).open(self.log(id)).unwrap();
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        assert!(self.children.insert(id, child).is_none(), "node {id} runs already");
    }

    pub(crate) fn start_all(&mut self, program: &Program) {
        self.ids().for_each(|id| self.start(id, program));
    }

    /// SIGKILL, and gone.
    pub(crate) fn kill(&mut self, id: u64) {
        let mut child = self.children.remove(&id).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM; it ends in good order.
    #[track_caller]
    pub(crate) fn stop(&mut self, id: u64) {
        let mut child = self.children.remove(&id).unwrap();
        let sent = Command::new("kill").args(["-TERM", &child.id().to_string()]).status().unwrap();
        let status = child.wait().unwrap();
        assert!(sent.success() && status.success(), "node {id}: {status}\n{}", self.logs());
    }

    pub(crate) fn stop_all(&mut self) {
        self.ids().for_each(|id| self.stop(id));
    }

    pub(crate) fn options(&self) -> ConnectOptions {
        ConnectOptions { identity: Some(self.identity()) }
    }

    pub(crate) fn clerk(&self) -> Clerk {
        Clerk::connect(&self.addresses(), &self.options()).unwrap().with_deadline(PATIENCE)
    }

    pub(crate) async fn status(&self, id: u64) -> Option<NodeStatus> {
        raftmap::admin::status(self.addresses[&id], &self.options(), Duration::from_secs(1)).await.ok()
    }

    /// What `ask` returns once it succeeds. A node may not listen yet, or be held up on a busy machine.
    pub(crate) async fn answer<T>(&self, ask: impl AsyncFn(&ConnectOptions) -> raftmap::Result<T>) -> T {
        let begun = Instant::now();
        loop {
            match ask(&self.options()).await {
                Ok(answer) => return answer,
                Err(error) => assert!(begun.elapsed() < PATIENCE, "{error}\n{}", self.logs()),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Who leads, once all that run follow it and have applied what it had committed when this began.
    pub(crate) async fn settle(&self) -> u64 {
        let (begun, mut wanted) = (Instant::now(), None);
        loop {
            let mut statuses = Vec::new();
            for id in self.children.keys() {
                statuses.extend(self.status(*id).await);
            }
            let leader =
                statuses.iter().filter(|status| status.role == "leader").max_by_key(|status| status.term);
            if let Some(leader) = leader {
                let wanted = *wanted.get_or_insert(leader.committed);
                let follows = |status: &NodeStatus| status.applied >= wanted && status.term == leader.term;
                if statuses.len() == self.children.len() && statuses.iter().all(follows) {
                    return leader.id.0;
                }
            }
            assert!(begun.elapsed() < PATIENCE, "not settled: {statuses:?}\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the members are exactly this cluster's nodes, each a voter with the data directory that it runs on.
    pub(crate) async fn voters(&self) -> Members {
        let (clerk, begun) = (self.clerk(), Instant::now());
        loop {
            let members = clerk.members().await.unwrap();
            let votes = |id| {
                let disk = raftmap::storage::disk_of(&OsFs, &self.directory(id));
                members.get(id).is_some_and(|member| {
                    member.role == MemberRole::Voter && disk.is_some() && member.disk == disk
                })
            };
            if members.members.len() == self.addresses.len() && self.ids().all(votes) {
                return members;
            }
            assert!(begun.elapsed() < PATIENCE, "{members:?}\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// All pairs, as a client reads them.
    pub(crate) async fn pairs(&self) -> BTreeMap<String, Value> {
        let clerk = self.clerk();
        let (mut pairs, mut rest) =
            (BTreeMap::new(), Some(Scan { keys: Keys::Prefix("".into()), after: None, limit: 7 }));
        while let Some(scan) = rest {
            let page = clerk.scan(scan.clone()).await.unwrap();
            let page_pairs =
                page.pairs.iter().map(|pair| (text(&pair.key), Value::new(pair.version, &pair.value)));
            pairs.extend(page_pairs);
            rest = scan.next(&page);
        }
        pairs
    }

    /// The milliseconds that each key with a TTL has left.
    pub(crate) async fn ttls(&self) -> BTreeMap<String, u64> {
        let clerk = self.clerk();
        let page = clerk.scan(Scan::prefix("")).await.unwrap();
        assert!(!page.more);
        let keys = page.pairs.iter().map(|pair| &pair.key);
        let found = keys.clone().zip(clerk.get_with_ttl(keys).await.unwrap());
        found.filter_map(|(key, found)| Some((text(key), found?.left?.as_millis() as u64))).collect()
    }

    /// The voters with the ids of their data directories, the removed ids, and the revoked keys.
    pub(crate) async fn membership(&self) -> (BTreeMap<u64, String>, Vec<u64>, Vec<String>) {
        let members = self.voters().await.members;
        let about = self
            .answer(async |options| raftmap::admin::node_info(self.address(1), options, PATIENCE).await)
            .await;
        let disks = members.iter().map(|member| (member.id, member.disk.unwrap().to_string()));
        let revoked = about.revoked.iter().map(|key| Fingerprint(*key).to_string());
        (disks.collect(), about.removed, revoked.collect())
    }

    /// Waits until all have one digest at one index.
    pub(crate) async fn wait_equal(&self) {
        let begun = Instant::now();
        loop {
            let mut digests = Vec::new();
            for id in self.children.keys() {
                let digest = self.answer(async |options| {
                    raftmap::admin::digest(self.address(*id), options, PATIENCE).await
                });
                digests.push(digest.await);
            }
            if digests.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:?}");
                return;
            }
            assert!(begun.elapsed() < PATIENCE, "{digests:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn log(&self, id: u64) -> PathBuf {
        self.folder.join(format!("{}-{id}.log", self.kind.name))
    }

    /// What all nodes said.
    pub(crate) fn logs(&self) -> String {
        self.ids()
            .map(|id| fs::read_to_string(self.log(id)).unwrap_or_default())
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
    }
}

/// A loopback port below those that sockets get that ask for none, and what keeps it from others who look for one so.
fn free_address(ip: Ipv4Addr) -> (SocketAddr, TcpListener) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let step = std::process::id().wrapping_mul(41).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let address = SocketAddr::from((ip, 12_000 + (step % 20_000) as u16));
        if let (Ok(held), Ok(_free)) = (TcpListener::bind(address), UdpSocket::bind(address)) {
            return (address, held);
        }
    }
}
