//! The nodes of a test cluster: child processes that each run `raftmap serve` on a loopback port.
//!
//! [`NodeProcesses`] remembers each node's command line, and starts, signals, kills and queries the processes. The
//! fault injector and the checks reach the nodes only through this type. Node `N` keeps its data in `node-N`, and its
//! standard error goes to the *log file* `node-N.log`, which is unrelated to the Raft log.
//!
//! A node has two addresses. It *listens* on its own port, where this module queries it directly, unaffected by network
//! faults. It *advertises* the address at which other nodes reach it. If the run injects network faults, the advertised
//! address belongs to a relay that forwards datagrams to the node.
//!
//! The nodes never outlive this process, however it ends: each node has a pipe as its standard input, and stops when
//! the pipe closes. An orderly shutdown kills them.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use raftmap::admin::{InitError, Initialized};
use raftmap::cluster::{ClusterUuid, NodeStatus};
use raftmap::storage::os::lock_holder;
use raftmap::storage::random::SplitMix64;
use raftmap::{Address, ConnectOptions};
use tokio::process::{Child, Command};

use crate::cli::random::random_seed;
use crate::cli::terminal::output::SERVE_LISTENING_MESSAGE;
use crate::cli::terminal::signals::{self, Signal};
use crate::cli::torture::large::MemoryLimits;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;

/// The ports for nodes. They lie below the ephemeral range, or a client socket could take the port of a node that is
/// briefly down.
const NODE_PORT_RANGE: std::ops::Range<u16> = 12_000..32_000;
/// The number of random ports that are tried before the search for a free port fails.
const FREE_PORT_ATTEMPTS: usize = 1_000;
/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of a request for a node's cluster id. It is long enough for a busy machine, because a node that times
/// out escapes the check of that id.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a request for a digest, which takes time to compute for a large map.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of log lines quoted when a node exits unexpectedly.
const QUOTED_LOG_LINES: usize = 3;

/// What a node's command line says about the other members. With an id, only `raftmap init` bootstraps a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PeerFlags {
    /// `--peers`, with the ids and addresses of all nodes.
    #[default]
    Peers,
    /// `--join`, with the addresses of all nodes.
    Join,
    /// Neither flag.
    Alone,
    /// Neither flag, and no `--id`: the node has id 1, and bootstraps a cluster of its own in an empty data directory.
    Standalone,
}

/// The nodes of one cluster, whether they are running or not. Dropping this value kills them.
pub(crate) struct NodeProcesses {
    /// The directory that holds the nodes' data directories and log files.
    dir: PathBuf,
    /// Extra `serve` arguments for all nodes.
    extra_args: Vec<String>,
    /// The `--memory` of each node. Only a run with `--large` limits the memory.
    memory_limits: Option<MemoryLimits>,
    /// The nodes by id, whether or not they are running or belong to the Raft configuration.
    members: BTreeMap<u64, NodeProcess>,
    /// A TCP listener on the number of each UDP port that a node has used. The listeners keep other runs from choosing
    /// these ports while a node is down.
    reserved: Vec<TcpListener>,
}

/// The command line of one node, and its process if it is running.
struct NodeProcess {
    /// The address on which the node listens.
    address: SocketAddr,
    /// The advertised addresses of all nodes, including this node, as this node's command line gives them.
    peers: BTreeMap<u64, SocketAddr>,
    peer_flags: PeerFlags,
    /// The process, or `None` if it was never started, was killed, or was seen to exit.
    child: Option<Child>,
    /// The size of the node's log file before its latest start. Only the lines after this position come from the
    /// current process.
    log_bytes_before: u64,
}

/// A node that exited although this process did not kill it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnexpectedNodeExit {
    pub(crate) node: u64,
    /// The exit code, or `None` if a signal ended the process.
    pub(crate) code: Option<i32>,
    /// A description that includes the node's last log lines.
    pub(crate) message: String,
}

impl NodeProcesses {
    /// Reserves addresses for the nodes 1 to `count`, whose files will be in `dir`. Starts no process.
    pub(crate) fn new(dir: &Path, count: u64) -> io::Result<Self> {
        let mut addresses = BTreeMap::new();
        let mut reserved = Vec::new();
        for id in 1..=count {
            let (address, held) = free_address()?;
            addresses.insert(id, address);
            reserved.push(held);
        }

        // At first, every node knows every other node by the address on which that node listens.
        let member = |address: &SocketAddr| NodeProcess {
            address: *address,
            peers: addresses.clone(),
            peer_flags: PeerFlags::default(),
            child: None,
            log_bytes_before: 0,
        };
        let members = addresses.iter().map(|(id, address)| (*id, member(address))).collect();
        Ok(Self { dir: dir.to_owned(), extra_args: Vec::new(), memory_limits: None, members, reserved })
    }

    /// Sets extra `serve` arguments for all nodes.
    pub(crate) fn with_extra_serve_args(self, settings: &[&str]) -> Self {
        Self { extra_args: settings.iter().map(|setting| (*setting).to_owned()).collect(), ..self }
    }

    /// Gives each node a `--memory` that is drawn from `seed`.
    pub(crate) fn with_memory_limits(self, seed: u64) -> Self {
        Self { memory_limits: Some(MemoryLimits::new(seed, &self.ids())), ..self }
    }

    /// Returns whether the nodes have a `--memory`, which is the case in a run with `--large`.
    pub(crate) fn have_memory_limits(&self) -> bool {
        self.memory_limits.is_some()
    }

    /// Draws a new `--memory` for a node, from its next start on. Does nothing if the nodes have no memory limits.
    pub(crate) fn pick_new_memory_limit(&mut self, id: u64) {
        if let Some(memory_limits) = &mut self.memory_limits {
            memory_limits.pick_new_limit(id);
        }
    }

    /// Creates a second set of nodes in `dir`, with the same ids and settings but at new addresses and with `--join`.
    /// The new nodes know only each other, and none of them is started.
    pub(crate) fn second_cluster(&self, dir: &Path) -> io::Result<Self> {
        let mut nodes = Self {
            extra_args: self.extra_args.clone(),
            memory_limits: self.memory_limits.clone(),
            ..Self::new(dir, self.members.len() as u64)?
        };
        nodes.set_peer_flags(&self.ids(), PeerFlags::Join);
        Ok(nodes)
    }

    /// Sets the peer flags of the nodes `ids`, from their next start on.
    pub(crate) fn set_peer_flags(&mut self, ids: &[u64], peer_flags: PeerFlags) {
        for (_, member) in self.members.iter_mut().filter(|(id, _)| ids.contains(id)) {
            member.peer_flags = peer_flags;
        }
    }

    /// Tells `node` to reach `peer` at `address`, from the next start of `node` on.
    pub(crate) fn set_peer_address(&mut self, node: u64, peer: u64, address: SocketAddr) {
        if let Some(member) = self.members.get_mut(&node) {
            member.peers.insert(peer, address);
        }
    }

    /// Makes a node listen on a new address, from its next start on. The other nodes are not told.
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

    /// Returns the number of running nodes. A node that has exited by itself counts until
    /// [`take_unexpected_exit`](Self::take_unexpected_exit) has returned it.
    pub(crate) fn running_count(&self) -> usize {
        self.members.values().filter(|member| member.child.is_some()).count()
    }

    /// Returns whether a node was started, and has been neither killed nor seen to exit since.
    pub(crate) fn is_running(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.child.is_some())
    }

    /// Returns the addresses on which the nodes listen, in the order of their ids.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.members.values().map(|member| member.address).collect()
    }

    /// Returns the address on which a node listens, or `None` for an unknown id.
    pub(crate) fn address(&self, id: u64) -> Option<SocketAddr> {
        self.members.get(&id).map(|member| member.address)
    }

    /// Returns the id and the advertised address of each node.
    pub(crate) fn advertised(&self) -> Vec<(u64, Address)> {
        self.members.iter().map(|(id, member)| (*id, member.advertised(*id).into())).collect()
    }

    /// Returns the directory that holds the nodes' data directories and log files.
    pub(crate) fn root(&self) -> &Path {
        &self.dir
    }

    /// Returns a node's data directory.
    pub(crate) fn directory(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    /// Returns a node's process id, or `None` if the node is not running.
    pub(crate) fn pid(&self, id: u64) -> Option<u32> {
        self.members.get(&id)?.child.as_ref()?.id()
    }

    /// Starts or restarts a node. Its standard error is appended to its log file. In a cluster of three or more, node 1
    /// boots with a wrong clock.
    pub(crate) fn start(&mut self, id: u64) -> io::Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(self.stderr_log_path(id))?;
        let dir = self.directory(id);
        let has_wrong_clock = id == 1 && self.members.len() >= 3;
        let Some(member) = self.members.get_mut(&id) else { return Err(io::ErrorKind::NotFound.into()) };
        member.log_bytes_before = log.metadata()?.len();

        let memory_limit = self.memory_limits.as_ref().and_then(|limits| limits.memory(id));
        let memory_argument = memory_limit.map(|bytes| format!("--memory={bytes}B"));

        // Each node is this same executable, run as `raftmap serve`.
        let mut command = Command::from(crate::cli::invocation::own_command()?);
        // The user's environment may describe a real node, whose identity and cluster this node must not take.
        for variable in crate::cli::commands::serve::serve_environment_variables() {
            command.env_remove(variable);
        }

        command
            .arg("serve")
            .args((member.peer_flags != PeerFlags::Standalone).then(|| format!("--id={id}")))
            .arg("--dir")
            .arg(dir)
            .args(["--listen", &member.address.to_string()])
            .args(member.arguments(id))
            .args(&self.extra_args)
            .args(memory_argument)
            .args(has_wrong_clock.then_some("--boot-clock-ahead=1h"))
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

    /// Returns whether a node is running and holds the lock on its data directory.
    pub(crate) fn holds_directory_lock(&self, id: u64) -> bool {
        self.pid(id).is_some_and(|process| lock_holder(&self.directory(id)) == Some(process))
    }

    /// Returns whether a node has finished its recovery since its latest start. A node logs that it listens only after
    /// it has opened its write-ahead log.
    pub(crate) fn has_started_listening(&self, id: u64) -> bool {
        self.has_logged(id, SERVE_LISTENING_MESSAGE)
    }

    /// Returns whether a node has logged `message` since its latest start.
    pub(crate) fn has_logged(&self, id: u64, message: &str) -> bool {
        self.has_logged_since(id, self.members.get(&id).map_or(0, |member| member.log_bytes_before), message)
    }

    /// Returns whether a node has logged `message` since its log file had the size `before`.
    pub(crate) fn has_logged_since(&self, id: u64, before: u64, message: &str) -> bool {
        let logged = fs::read(self.stderr_log_path(id)).unwrap_or_default();
        String::from_utf8_lossy(logged.get(before as usize..).unwrap_or_default()).contains(message)
    }

    /// Returns the size of a node's log file, or 0 if there is no such file.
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

    /// Kills all nodes and waits until they are gone. The wait matters because a killed node holds the lock on its data
    /// directory until its last fsync returns.
    pub(crate) async fn kill_all(&mut self) {
        for id in self.ids() {
            // Errors are ignored: the node has already exited, or its disk hangs.
            let _gone = tokio::time::timeout(CLUSTER_SETTLE_TIMEOUT, self.kill(id)).await;
        }
    }

    /// Sends a node a signal. Returns `false` if the node is not running.
    pub(crate) fn signal(&self, id: u64, signal: Signal) -> io::Result<bool> {
        let Some(process) = self.pid(id) else { return Ok(false) };
        signals::send_signal(process, signal)
    }

    /// Returns a node that has exited by itself, if there is one, and marks that node as not running. Each exit is
    /// returned once.
    pub(crate) fn take_unexpected_exit(&mut self) -> Option<UnexpectedNodeExit> {
        let (id, status) =
            self.members.iter_mut().find_map(|(id, member)| Some((*id, member.take_exit_status()?)))?;
        Some(self.describe_exit(id, status))
    }

    /// Describes a node's exit, and quotes the last lines of its log file.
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

    /// Returns the status of each running node that responds, by node id.
    pub(crate) async fn statuses(&self) -> BTreeMap<u64, NodeStatus> {
        self.statuses_with_growing_timeout(Duration::ZERO).await
    }

    /// Works like [`statuses`](Self::statuses), for a caller that has already polled in vain for the time `waited`. The
    /// timeout grows with that time, because a busy machine may never get a response from all nodes within
    /// [`STATUS_TIMEOUT`].
    pub(crate) async fn statuses_with_growing_timeout(&self, waited: Duration) -> BTreeMap<u64, NodeStatus> {
        let timeout = STATUS_TIMEOUT.max(waited / 2);
        let query = |address| async move {
            raftmap::admin::status(address, &ConnectOptions::default(), timeout).await.ok()
        };
        self.query_running_nodes(query).await
    }

    /// Returns the running nodes that say that they are short of disk space, as a node with a full disk does too.
    pub(crate) async fn short_of_disk_space(&self) -> Vec<u64> {
        let query = |address| async move {
            let metrics =
                raftmap::admin::metrics(address, &ConnectOptions::default(), STATUS_TIMEOUT).await.ok()?;
            (metrics.counters.get("node_disk_short_now") == Some(&1)).then_some(())
        };
        self.query_running_nodes(query).await.into_keys().collect()
    }

    /// Returns the applied index of each running node that responds, and the digest (a hash) of its map at that index.
    pub(crate) async fn digests(&self) -> BTreeMap<u64, (u64, [u8; 32])> {
        let query = |address| async move {
            raftmap::admin::digest(address, &ConnectOptions::default(), DIGEST_TIMEOUT).await.ok()
        };
        self.query_running_nodes(query).await
    }

    /// Returns the cluster id of each running node that responds and already belongs to a cluster.
    pub(crate) async fn cluster_ids(&self) -> BTreeMap<u64, ClusterUuid> {
        let query = |address| async move {
            raftmap::admin::cluster_info(address, &ConnectOptions::default(), CLUSTER_ID_TIMEOUT)
                .await
                .ok()?
                .cluster_id
        };
        self.query_running_nodes(query).await
    }

    /// Returns the sum of the metric `name` over the nodes that respond. Each node counts from its latest start.
    pub(crate) async fn counter_sum(&self, name: &str) -> u64 {
        self.counters().await.values().filter_map(|counters| counters.get(name)).sum()
    }

    /// Returns the metrics of each running node that responds, by node id and then by name.
    pub(crate) async fn counters(&self) -> BTreeMap<u64, BTreeMap<String, u64>> {
        let query = |address| async move {
            let metrics = raftmap::admin::metrics(address, &ConnectOptions::default(), STATUS_TIMEOUT).await;
            Some(metrics.ok()?.counters)
        };
        self.query_running_nodes(query).await
    }

    /// Runs `query` concurrently on the address of each running node, and returns the answers by node id. A node is
    /// left out if its query returns `None`.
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
    /// Returns the exit status if the process has exited by itself, and marks the node as not running.
    fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut()?;
        let Ok(Some(status)) = child.try_wait() else { return None };
        self.child = None;
        Some(status)
    }

    /// Returns the address at which other nodes reach this node. `id` is this node's own id.
    fn advertised(&self, id: u64) -> SocketAddr {
        self.peers.get(&id).copied().unwrap_or(self.address)
    }

    /// Returns the `serve` arguments that express this node's [`PeerFlags`]. `id` is this node's own id.
    fn arguments(&self, id: u64) -> Vec<String> {
        let advertise = format!("--advertise={}", self.advertised(id));

        match self.peer_flags {
            PeerFlags::Peers => {
                let peers: Vec<String> =
                    self.peers.iter().map(|(peer, address)| format!("{peer}={address}")).collect();
                vec!["--peers".into(), peers.join(",")]
            }
            PeerFlags::Join => {
                let addresses: Vec<String> = self.peers.values().map(SocketAddr::to_string).collect();
                vec![advertise, "--join".into(), addresses.join(",")]
            }
            PeerFlags::Alone | PeerFlags::Standalone => vec![advertise],
        }
    }
}

/// Returns the id of the leader according to the nodes' statuses, or `None` if they show no leader.
pub(crate) fn leader_of(statuses: &BTreeMap<u64, NodeStatus>) -> Option<u64> {
    raftmap::admin::cluster_status::find_leader(statuses.values()).map(|leader| leader.id.0)
}

/// Finds a loopback address with a free UDP port. Returns the address, and the TCP listener that reserves the port's
/// number against other runs.
fn free_address() -> io::Result<(SocketAddr, TcpListener)> {
    // The run's seed is not used here, because two runs with the same seed may run concurrently.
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
        assert!(!nodes.has_started_listening(1), "it never ran");
        let message = "raftmap: node 1 listens on 127.0.0.1:1\n";
        fs::write(nodes.stderr_log_path(1), message).expect("written");
        assert!(nodes.has_started_listening(1));
        nodes.members.get_mut(&1).expect("a member").log_bytes_before = message.len() as u64;
        assert!(!nodes.has_started_listening(1));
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
