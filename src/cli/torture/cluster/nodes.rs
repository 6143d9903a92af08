//! A run's nodes: child processes that each run `raftmap serve` on loopback, with their own data directory.
//!
//! The nodes exit with this process, however it ends: each has a pipe as stdin and stops when that closes. An orderly shutdown
//! kills them.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use raftmap::admin::{InitError, Initialized};
use raftmap::storage::os::lock_holder;
use raftmap::storage::random::SplitMix64;
use raftmap::{Address, ClusterUuid, ConnectOptions, NodeStatus};
use tokio::process::{Child, Command};

use crate::cli::random::random_seed;
use crate::cli::terminal::output::SERVE_LISTENING_MESSAGE;
use crate::cli::terminal::signals::{self, Signal};
use crate::cli::torture::large::MemoryLimits;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;

/// The nodes' ports, below the ephemeral range. Otherwise a client socket could take the port of a node that is briefly down.
const NODE_PORT_RANGE: std::ops::Range<u16> = 12_000..32_000;
/// Ports tried before giving up.
const FREE_PORT_ATTEMPTS: usize = 1_000;
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Longer, for busy machines, because a node that times out escapes the check of its cluster id.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(3);
/// The digest of a large map takes time to compute.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of log lines quoted when a node exits unexpectedly.
const QUOTED_LOG_LINES: usize = 3;

/// What a node's command line says about the other members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PeerFlags {
    /// `--peers`: a majority with empty data directories bootstraps a cluster.
    #[default]
    Peers,
    /// `--join`: only `init` bootstraps one.
    Join,
    /// Neither: with an empty data directory the node bootstraps alone.
    Alone,
}

/// All nodes of a run.
pub(crate) struct NodeProcesses {
    dir: PathBuf,
    /// Extra `serve` arguments for all nodes.
    settings: Vec<String>,
    /// With `--large`, their memories.
    memories: Option<MemoryLimits>,
    members: BTreeMap<u64, NodeProcess>,
    /// Holding a TCP port of the same number keeps other runs from choosing it.
    reserved: Vec<TcpListener>,
}

struct NodeProcess {
    address: SocketAddr,
    /// The addresses of all nodes, as given to this node.
    peers: BTreeMap<u64, SocketAddr>,
    peer_flags: PeerFlags,
    child: Option<Child>,
    /// The size of the node's log file before its latest start.
    log_bytes_before: u64,
}

/// A node that exited unexpectedly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnexpectedNodeExit {
    pub(crate) node: u64,
    /// `None` if a signal ended the process.
    pub(crate) code: Option<i32>,
    /// A description that includes the node's last log lines.
    pub(crate) message: String,
}

impl NodeProcesses {
    /// Nodes 1 to `count`, none of them running yet, with their directories below `dir`.
    pub(crate) fn new(dir: &Path, count: u64) -> io::Result<Self> {
        let mut addresses = BTreeMap::new();
        let mut reserved = Vec::new();
        for id in 1..=count {
            let (address, held) = free_address()?;
            addresses.insert(id, address);
            reserved.push(held);
        }
        let member = |address: &SocketAddr| NodeProcess {
            address: *address,
            peers: addresses.clone(),
            peer_flags: PeerFlags::default(),
            child: None,
            log_bytes_before: 0,
        };
        let members = addresses.iter().map(|(id, address)| (*id, member(address))).collect();
        Ok(Self { dir: dir.to_owned(), settings: Vec::new(), memories: None, members, reserved })
    }

    /// Sets extra `serve` arguments for all nodes.
    pub(crate) fn with_extra_serve_args(self, settings: &[&str]) -> Self {
        Self { settings: settings.iter().map(|setting| (*setting).to_owned()).collect(), ..self }
    }

    /// Gives each node a `--memory`.
    pub(crate) fn with_memory_limits(self, seed: u64) -> Self {
        Self { memories: Some(MemoryLimits::new(seed, &self.ids())), ..self }
    }

    /// Whether the map is to outgrow the nodes' memory.
    pub(crate) fn have_memory_limits(&self) -> bool {
        self.memories.is_some()
    }

    /// Draws a new `--memory` for a node, if it has one.
    pub(crate) fn pick_new_memory_limit(&mut self, id: u64) {
        if let Some(memories) = &mut self.memories {
            memories.pick_new_limit(id);
        }
    }

    /// A second set of nodes, as many as these and with their settings, at new addresses and with `--join`. The new nodes know
    /// only each other.
    pub(crate) fn second_cluster(&self, dir: &Path) -> io::Result<Self> {
        let mut nodes = Self {
            settings: self.settings.clone(),
            memories: self.memories.clone(),
            ..Self::new(dir, self.members.len() as u64)?
        };
        nodes.set_peer_flags(&self.ids(), PeerFlags::Join);
        Ok(nodes)
    }

    /// Gives these nodes another command line, from their next start on.
    pub(crate) fn set_peer_flags(&mut self, ids: &[u64], peer_flags: PeerFlags) {
        for (_, member) in self.members.iter_mut().filter(|(id, _)| ids.contains(id)) {
            member.peer_flags = peer_flags;
        }
    }

    /// Gives `node` this address for `peer`, effective from its next start.
    pub(crate) fn set_peer_address(&mut self, node: u64, peer: u64, address: SocketAddr) {
        if let Some(member) = self.members.get_mut(&node) {
            member.peers.insert(peer, address);
        }
    }

    /// Moves a node to a new address from its next start. The other nodes are not told.
    pub(crate) fn move_to_new_address(&mut self, id: u64) -> io::Result<()> {
        let (address, held) = free_address()?;
        let Some(member) = self.members.get_mut(&id) else { return Err(io::ErrorKind::NotFound.into()) };
        member.address = address;
        self.reserved.push(held);
        Ok(())
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.members.keys().copied().collect()
    }

    /// The number of nodes that are running, as last observed.
    pub(crate) fn running_count(&self) -> usize {
        self.members.values().filter(|member| member.child.is_some()).count()
    }

    /// Whether a node is running, as last observed.
    pub(crate) fn is_running(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.child.is_some())
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.members.values().map(|member| member.address).collect()
    }

    pub(crate) fn address(&self, id: u64) -> Option<SocketAddr> {
        self.members.get(&id).map(|member| member.address)
    }

    /// Each node's advertised address: its relay, if it has one.
    pub(crate) fn advertised(&self) -> Vec<(u64, Address)> {
        self.members.iter().map(|(id, member)| (*id, member.advertised(*id).into())).collect()
    }

    /// The directory that holds their data directories and logs.
    pub(crate) fn root(&self) -> &Path {
        &self.dir
    }

    /// A node's data directory.
    pub(crate) fn directory(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    /// A running node's process id.
    pub(crate) fn pid(&self, id: u64) -> Option<u32> {
        self.members.get(&id)?.child.as_ref()?.id()
    }

    /// Starts or restarts a node. Its stderr is appended to `node-<id>.log`.
    pub(crate) fn start(&mut self, id: u64) -> io::Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(self.stderr_log_path(id))?;
        let dir = self.directory(id);
        let Some(member) = self.members.get_mut(&id) else { return Err(io::ErrorKind::NotFound.into()) };
        member.log_bytes_before = log.metadata()?.len();
        let mut command = Command::new(std::env::current_exe()?);
        // The caller's variables describe a real node, with its identity and its cluster.
        for variable in crate::cli::commands::serve::serve_environment_variables() {
            command.env_remove(variable);
        }
        command
            .arg("serve")
            .args(["--id", &id.to_string()])
            .arg("--dir")
            .arg(dir)
            .args(["--listen", &member.address.to_string()])
            .args(member.arguments(id))
            .args(&self.settings)
            .args(self.memories.iter().filter_map(|all| Some(format!("--memory={}B", all.memory(id)?))))
            .arg("--exit-with-stdin")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            // A terminal interrupt must reach only this process, which then shuts the run down in order.
            .process_group(0)
            .kill_on_drop(true);
        member.child = Some(command.spawn()?);
        Ok(())
    }

    /// Runs the equivalent of `raftmap init` on all nodes.
    pub(crate) async fn init(&self, timeout: Duration) -> Result<Initialized, InitError> {
        raftmap::admin::init(&self.advertised(), &ConnectOptions::default(), timeout).await
    }

    /// Whether a running node holds the lock on its data directory.
    pub(crate) fn holds_directory_lock(&self, id: u64) -> bool {
        self.pid(id).is_some_and(|process| lock_holder(&self.directory(id)) == Some(process))
    }

    /// Whether a node has reported opening its write-ahead log since its latest start.
    pub(crate) fn has_logged_wal_opened(&self, id: u64) -> bool {
        self.has_logged(id, SERVE_LISTENING_MESSAGE)
    }

    /// Whether a node has logged this text since its latest start.
    pub(crate) fn has_logged(&self, id: u64, message: &str) -> bool {
        self.has_logged_since(id, self.members.get(&id).map_or(0, |member| member.log_bytes_before), message)
    }

    /// Whether a node has logged this text since its log file had `before` bytes.
    pub(crate) fn has_logged_since(&self, id: u64, before: u64, message: &str) -> bool {
        let logged = fs::read(self.stderr_log_path(id)).unwrap_or_default();
        String::from_utf8_lossy(logged.get(before as usize..).unwrap_or_default()).contains(message)
    }

    /// The size of a node's log file.
    pub(crate) fn stderr_log_bytes(&self, id: u64) -> u64 {
        fs::metadata(self.stderr_log_path(id)).map_or(0, |metadata| metadata.len())
    }

    /// Sends SIGKILL to a node and waits until it is gone.
    pub(crate) async fn kill(&mut self, id: u64) -> io::Result<()> {
        match self.members.get_mut(&id).and_then(|member| member.child.take()) {
            Some(mut child) => child.kill().await,
            None => Ok(()),
        }
    }

    /// Kills all nodes and waits until they are gone: a node holds its data directory until its last fsync returns.
    pub(crate) async fn kill_all(&mut self) {
        for id in self.ids() {
            // Errors are ignored: the node has already exited, or its disk hangs.
            let _gone = tokio::time::timeout(CLUSTER_SETTLE_TIMEOUT, self.kill(id)).await;
        }
    }

    /// Sends a node a signal. Returns `false` if the node is not running.
    pub(crate) fn signal(&self, id: u64, signal: Signal) -> io::Result<bool> {
        self.pid(id).map_or(Ok(false), |process| signals::send_signal(process, signal))
    }

    /// Returns a node that exited unexpectedly, if there is one.
    pub(crate) fn take_unexpected_exit(&mut self) -> Option<UnexpectedNodeExit> {
        let ended = self.members.iter_mut().find_map(|(id, member)| {
            let status = member.child.as_mut()?.try_wait().ok()??;
            member.child = None;
            Some((*id, status))
        });
        ended.map(|(id, status)| self.describe_exit(id, status))
    }

    fn describe_exit(&self, id: u64, status: ExitStatus) -> UnexpectedNodeExit {
        let log = fs::read(self.stderr_log_path(id)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).into_owned();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines.get(lines.len().saturating_sub(QUOTED_LOG_LINES)..).unwrap_or_default().join(" | ");
        let message = format!("node {id} exited unexpectedly ({status}): {last}");
        UnexpectedNodeExit { node: id, code: status.code(), message }
    }

    fn stderr_log_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.log"))
    }

    /// The status of each running node that responds.
    pub(crate) async fn statuses(&self) -> BTreeMap<u64, NodeStatus> {
        self.statuses_with_growing_timeout(Duration::ZERO).await
    }

    /// As [`statuses`](Self::statuses), for a caller that has polled in vain for `waited`. The timeout grows with that time,
    /// because a busy machine may never get a response from all nodes within [`STATUS_TIMEOUT`].
    pub(crate) async fn statuses_with_growing_timeout(&self, waited: Duration) -> BTreeMap<u64, NodeStatus> {
        let timeout = STATUS_TIMEOUT.max(waited / 2);
        let query = |address| async move {
            raftmap::admin::status(address, &ConnectOptions::default(), timeout).await.ok()
        };
        self.query_running_nodes(query).await
    }

    /// The applied index and digest of each running node that responds.
    pub(crate) async fn digests(&self) -> BTreeMap<u64, (u64, [u8; 32])> {
        let query = |address| async move {
            raftmap::admin::digest(address, &ConnectOptions::default(), DIGEST_TIMEOUT).await.ok()
        };
        self.query_running_nodes(query).await
    }

    /// The cluster id of each running node that responds and has one.
    pub(crate) async fn cluster_ids(&self) -> BTreeMap<u64, ClusterUuid> {
        let query = |address| async move {
            raftmap::admin::cluster_info(address, &ConnectOptions::default(), CLUSTER_ID_TIMEOUT)
                .await
                .ok()?
                .cluster_id
        };
        self.query_running_nodes(query).await
    }

    /// The sum of a counter over the running nodes, since their latest starts.
    pub(crate) async fn counter_sum(&self, name: &str) -> u64 {
        self.counters().await.values().filter_map(|counters| counters.get(name)).sum()
    }

    /// The counters of each running node that responds.
    pub(crate) async fn counters(&self) -> BTreeMap<u64, BTreeMap<String, u64>> {
        let query = |address| async move {
            let metrics = raftmap::admin::metrics(address, &ConnectOptions::default(), STATUS_TIMEOUT).await;
            Some(metrics.ok()?.counters)
        };
        self.query_running_nodes(query).await
    }

    async fn query_running_nodes<T, F>(&self, query: impl Fn(SocketAddr) -> F) -> BTreeMap<u64, T>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let running = self.members.iter().filter(|(_, member)| member.child.is_some());
        let requests: Vec<_> =
            running.map(|(id, member)| (*id, tokio::spawn(query(member.address)))).collect();
        let mut answers = BTreeMap::new();
        for (id, answer) in requests {
            if let Ok(Some(answer)) = answer.await {
                answers.insert(id, answer);
            }
        }
        answers
    }
}

impl NodeProcess {
    fn advertised(&self, id: u64) -> SocketAddr {
        self.peers.get(&id).copied().unwrap_or(self.address)
    }

    /// The `serve` arguments for this member's [`PeerFlags`].
    fn arguments(&self, id: u64) -> Vec<String> {
        let list = |item: fn((&u64, &SocketAddr)) -> String| {
            self.peers.iter().map(item).collect::<Vec<_>>().join(",")
        };
        let advertise = format!("--advertise={}", self.advertised(id));
        match self.peer_flags {
            PeerFlags::Peers => {
                vec!["--peers".into(), list(|(peer, address)| format!("{peer}={address}"))]
            }
            PeerFlags::Join => {
                vec![advertise, "--join".into(), list(|(_, address)| address.to_string())]
            }
            PeerFlags::Alone => vec![advertise],
        }
    }
}

/// The leader, according to the nodes' statuses.
pub(crate) fn leader_of(statuses: &BTreeMap<u64, NodeStatus>) -> Option<u64> {
    raftmap::status::find_leader(statuses.values()).map(|leader| leader.id.0)
}

/// A free loopback address, and the TCP listener that reserves it against other runs.
fn free_address() -> io::Result<(SocketAddr, TcpListener)> {
    // Not the run's seed: two runs with the same seed may run concurrently.
    let mut random = SplitMix64(random_seed());
    for _ in 0..FREE_PORT_ATTEMPTS {
        let port = NODE_PORT_RANGE.start + random.scaled_below(NODE_PORT_RANGE.len() as u64) as u16;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let Ok(held) = TcpListener::bind(address) else { continue };
        if UdpSocket::bind(address).is_ok() {
            return Ok((address, held));
        }
    }
    Err(io::Error::new(
        io::ErrorKind::AddrInUse,
        format!("no free port among {FREE_PORT_ATTEMPTS} of {NODE_PORT_RANGE:?}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_addresses_are_distinct_and_their_ports_stay_reserved() {
        let nodes = NodeProcesses::new(Path::new("unused"), 9).expect("ports");
        let addresses: std::collections::BTreeSet<_> = nodes.addresses().into_iter().collect();
        assert_eq!(addresses.len(), 9);
        for address in addresses {
            assert!(NODE_PORT_RANGE.contains(&address.port()) && TcpListener::bind(address).is_err());
        }
    }

    #[test]
    fn log_lines_from_before_a_restart_do_not_count_as_recovery() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut nodes = NodeProcesses::new(dir.path(), 3).expect("ports");
        assert!(!nodes.has_logged_wal_opened(1), "it never ran");
        let message = "raftmap: node 1 listens on 127.0.0.1:1\n";
        fs::write(nodes.stderr_log_path(1), message).expect("written");
        assert!(nodes.has_logged_wal_opened(1));
        nodes.members.get_mut(&1).expect("a member").log_bytes_before = message.len() as u64;
        assert!(!nodes.has_logged_wal_opened(1));
    }

    #[test]
    fn overriding_a_peer_address_changes_only_one_nodes_peer_list() {
        let mut nodes = NodeProcesses::new(Path::new("unused"), 3).expect("ports");
        let other = SocketAddr::from((Ipv4Addr::LOCALHOST, 9));
        nodes.set_peer_address(1, 2, other);
        let one = &nodes.members[&1];
        let two = &nodes.members[&2];
        assert_eq!((one.peers[&2], one.peers[&3]), (other, nodes.members[&3].address));
        assert_eq!(two.peers.values().copied().collect::<Vec<_>>(), nodes.addresses());
    }
}
