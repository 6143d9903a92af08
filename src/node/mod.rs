//! A node: the one place where protocol, map, disk and network meet.
//!
//! ```text
//! clients ── serve ──┐                     ┌── log_threads, log_writer ── disk
//!                    ├── inbox ── replica ─┼── links ── other members
//! members ── links ──┘    (one task)       └── jobs (snapshots, digests)
//! ```
//! One task owns the replica; nothing else touches protocol state, log positions or map. Every queue is
//! bounded and says what happens at its bound.
//!
//! | file          | its job                                                              |
//! |---------------|----------------------------------------------------------------------|
//! | `options`     | what a node is told besides its `NodeConfig`                         |
//! | `repair`      | what becomes of a damaged directory                                  |
//! | `start`       | what a node needs before its directory is touched                    |
//! | `open`        | from a directory to a replica                                        |
//! | `others`      | what a member remembers of the others' directories                   |
//! | `renewal`     | a certificate exchanged while the node runs                          |
//! | `revocation`  | which keys may be revoked                                            |
//! | `host`        | what goes into a replica, and what it acts through                   |
//! | `replica`     | carries out each `Ready` in its order, through a `Host`              |
//! | `waiting`     | everyone who waits for the log; each gets one answer                 |
//! | `log_time`    | the leader's stamp                                                   |
//! | `images`      | the map held still for backups, and given out in parts               |
//! | `inbox`       | everything that may happen to a replica, bounded by kind             |
//! | `driver`      | the replica's task: inputs, then the tick, then what came of them    |
//! | `runtime`     | the node's own runtime, for network and replica                      |
//! | `log_writer`  | what the log does next: syncs, chores, a full disk asked again       |
//! | `log_threads` | the log's two threads around it                                      |
//! | `jobs`        | snapshot files, digests and older entries beside the replica         |
//! | `older`       | entries that left the heap: which are wanted, and what has come back |
//! | `join`        | comes into a cluster, and notices that this node is out of it        |
//! | `arrivals`    | snapshots on their way in, whatever carries them                     |
//! | `links`       | members: messages in and out, snapshots over their streams           |
//! | `serve`       | requests of clients in                                               |
//! | `clients`     | answers out                                                          |
//! | `local`       | the short cut for this process                                       |
//! | `sync_times`  | how the disk does                                                    |
//! | `shared`      | what all threads of a node share                                     |
//! | `error`       | why a node does not start                                            |
//! | `fault`       | why a node stopped by itself                                         |

pub mod arrivals;
pub mod clients;
pub mod driver;
mod error;
pub mod fault;
pub mod host;
pub mod images;
pub mod inbox;
pub mod jobs;
mod join;
pub mod links;
mod local;
pub mod log_threads;
pub mod log_time;
pub mod log_writer;
pub mod older;
pub mod open;
mod options;
pub mod others;
mod renewal;
mod repair;
pub mod replica;
mod revocation;
mod runtime;
pub mod serve;
pub mod shared;
mod start;
pub mod sync_times;
#[cfg(test)]
mod tests;
pub mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raftmap_net::{ClientEndpoint, Identity, IdentityError, PeerConfig, Peers, Port};
use raftmap_storage::fs::Fs;
use raftmap_storage::os::OsFs;
use raftmap_storage::types::{Batch, ClusterId, Index, NodeId};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle as Task};

use self::arrivals::Arrivals;
pub use self::error::StartError;
pub use self::fault::Fault;
use self::inbox::Lane;
use self::jobs::{JobSender, Jobs};
use self::join::Joining;
use self::links::{PeerInput, PeerOutput};
use self::local::LocalClients;
use self::log_threads::{WriterHandle, WriterThreads};
use self::open::Opened;
pub use self::options::{NodeOptions, OptionsError, Repair};
use self::others::Others;
use self::renewal::Renewal;
use self::replica::{ClientId, Host, Input, Job, Replica};
use self::runtime::{GOODBYE, OwnRuntime};
use self::serve::Service;
use self::shared::{CloseOnDrop, Rosters, Shared, lock};
use crate::clerk::Clerk;
use crate::clerk::link::Connector;
use crate::clerk::servers::ServerAddress;
use crate::error::{Error, Result};
use crate::raft::roster::{Address, Roster};
use crate::raft::{BatchNumber, Outbound, SoftState};
use crate::wire::client::{Answer, Ask, Figures, NodeStatus, Response, ServerHello};
use crate::wire::hello::PROTOCOL;

/// A member of a cluster, running in this process. It is also a [`Clerk`]: calls go to its own replica where
/// that leads, and to the leader where it does not.
///
/// Dropping it stops it abruptly and returns at once, so that its directory may be in use for a moment
/// longer; [`shutdown`](Self::shutdown) is the orderly way.
#[derive(Debug)]
pub struct Node {
    clerk: Clerk,
    clients: LocalClients,
    shared: Arc<Shared>,
    /// `None` once it stops.
    peers: Mutex<Option<Arc<Peers>>>,
    renewal: Renewal,
    ended: watch::Receiver<bool>,
    soft: watch::Receiver<SoftState>,
    /// Ends after everything above.
    _runtime: OwnRuntime,
}

impl Node {
    /// Opens or makes the directory, takes its lock, recovers the log, and joins the others. Returns when the
    /// node runs, also while others still fill it; whether it can already serve,
    /// [`wait_ready`](Self::wait_ready) tells. Takes a [`NodeConfig`](crate::NodeConfig), or [`NodeOptions`] where
    /// more is to be said. Its network has a runtime of its own; calls wait on the one around them. An address or a
    /// directory that is still in use is waited for, ten seconds each.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// use raftmap::{Node, NodeConfig};
    ///
    /// let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config).await?;
    /// node.put("color", "green").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`StartError`]; nothing runs then, and nothing acknowledged is touched.
    ///
    /// # Panics
    /// Where the runtime was built without its time or I/O driver (`enable_all`), before anything is touched.
    pub async fn start(options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        Self::start_on(OsFs, options).await
    }

    /// As [`start`](Self::start), on another disk than the operating system's.
    #[doc(hidden)]
    pub async fn start_on<F: Fs>(fs: F, options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        let mut options = options.into();
        options.validate()?;
        start::check_reach(&options)?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let identity = start::identity(&options)?;
        let port = start::hold_port(&fs, &options.config).await?;
        if let Ok(listen) = port.local_addr() {
            // Others are told the port that it got where it asked for any.
            options.config.listen.set_port(listen.port());
        }
        let cluster = ClusterId(identity.cluster().0);
        let (opened, others) = match open_off_the_runtime(&fs, &options, cluster).await {
            Err(error) if repair::is_wanted(&fs, &error, &options, &identity).await => {
                repair::set_aside(&fs, &options).await?;
                open_off_the_runtime(&fs, &options, cluster).await?
            }
            opened => opened?,
        };
        let network = Network { port, identity, others: Arc::new(others) };
        run(fs, options, network, opened)
    }

    /// Waits until there is a leader, this node has applied everything that was committed when it was asked,
    /// and calls are served.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// # let node = Node::start(NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1])).await?;
    /// node.wait_ready(std::time::Duration::from_secs(60)).await?;
    /// assert!(node.leader().is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The deadline passed first: the majority may not be up. Or, at once, the node is stopping, or
    /// [`Error::Busy`].
    pub async fn wait_ready(&self, deadline: Duration) -> Result<()> {
        let ready = async {
            let wanted = self.clerk.with_deadline(deadline).read_index().await?;
            while self.node_status().await?.applied < Index(wanted) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        tokio::time::timeout(deadline, ready).await.unwrap_or(Err(Error::NoAnswer { deadline }))
    }

    /// This node's status: role, positions, sizes, times of its disk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// let status = map.node_status().await?;
    /// assert_eq!((status.pairs, status.no_space), (1, false));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may.
    pub async fn node_status(&self) -> Result<NodeStatus> {
        match self.ask(Ask::Status).await? {
            Answer::Status(status) => Ok(*status),
            other => Err(Error::Protocol(format!("a status was asked for: {other:?}"))),
        }
    }

    /// What this node has counted since it started, by name.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let figures = map.figures().await?;
    /// assert_eq!(figures.counters["net_rivals"], 0); // nobody else runs as this member
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may.
    pub async fn figures(&self) -> Result<Figures> {
        match self.ask(Ask::Figures).await? {
            Answer::Figures(figures) => Ok(figures),
            other => Err(Error::Protocol(format!("figures were asked for: {other:?}"))),
        }
    }

    /// What its transport has counted; `None` once it has stopped.
    #[doc(hidden)]
    pub fn net_stats(&self) -> Option<raftmap_net::Stats> {
        lock(&self.peers).as_ref().map(|peers| peers.stats())
    }

    /// This node's applied index and the BLAKE3 of its map and sessions there: equal on all nodes that have
    /// applied the same entries.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// let nodes = raftmap::local_cluster(2, dir.path()).await?;
    /// let ((here, ours), (there, theirs)) = (nodes[0].digest().await?, nodes[1].digest().await?);
    /// assert!(here != there || ours == theirs);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node has stopped, or [`Error::Busy`]: more requests wait than may, or 16 digests do.
    pub async fn digest(&self) -> Result<(u64, [u8; 32])> {
        match self.ask(Ask::Digest).await? {
            Answer::Digest { applied, digest } => Ok((applied.0, digest)),
            other => Err(Error::Protocol(format!("a digest was asked for: {other:?}"))),
        }
    }

    /// Looks whether the files in [`NodeConfig::identity`](crate::NodeConfig::identity) are others than those in use, and returns whether
    /// they were: from then on they are shown to whoever connects, and to whom this node connects. Members
    /// are connected anew, and clients stay whose authority is still trusted. `raftmap serve` looks every ten
    /// seconds. Without such a directory there is nothing to look at.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// match node.reload_identity().await {
    ///     Ok(renewed) => assert!(!renewed),
    ///     Err(error) => eprintln!("the old certificate stays in use: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The files are not whole, do not belong together, are not for this node of this cluster, or do not trust
    /// a member that is connected. Those in use stay so; while files are being exchanged this may happen once.
    pub async fn reload_identity(&self) -> Result<bool, IdentityError> {
        let peers = lock(&self.peers).clone();
        match peers {
            Some(peers) => self.renewal.look(&peers).await,
            None => Ok(false),
        }
    }

    async fn ask(&self, body: Ask) -> Result<Answer> {
        tokio::select! {
            answer = self.clients.ask(body) => answer,
            _ = self.stopped() => Err(Error::Stopped),
        }
    }

    /// The member that leads, as far as this node knows.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// assert_eq!(map.leader(), Some(1)); // it is alone
    /// # Ok(()) }
    /// ```
    pub fn leader(&self) -> Option<u64> {
        self.soft.borrow().leader.map(|leader| leader.0)
    }

    /// This node's own clerk, for others to hold: it shares the node's session and connections.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// let clerk = map.clerk();
    /// tokio::spawn(async move { clerk.put("color", "green").await }).await??;
    /// # Ok(()) }
    /// ```
    pub fn clerk(&self) -> Clerk {
        self.clerk.clone()
    }

    /// Resolves when the node has stopped: with the reason if it stopped by itself, because going on would
    /// have put data at risk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # async fn serve_requests(_: raftmap::Clerk) {}
    /// tokio::select! {
    ///     Some(fault) = map.stopped() => return Err(fault.into()), // so must what depends on it
    ///     () = serve_requests(map.clerk()) => {}
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn stopped(&self) -> Option<Fault> {
        let mut ended = self.ended.clone();
        // The sender lives in the thread that sets it; if that is gone, the node is.
        let _gone = ended.wait_for(|ended| *ended).await;
        self.shared.fault()
    }

    /// Stops in order: hands over to another member if it leads, for half a second at most, answers everyone
    /// who waits, syncs the log's last witness, frees the directory.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// map.put("color", "green").await?;
    /// map.shutdown().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The node had stopped by itself, for this reason.
    pub async fn shutdown(self) -> Result<(), Fault> {
        let peers = lock(&self.peers).take();
        let _ended_already = self.shared.inbox.push(Lane::Own, Input::Leave);
        let fault = self.stopped().await;
        if let Some(peers) = peers {
            // Closing a connection drops what is still queued on it: the last answers are given time to
            // leave.
            tokio::time::sleep(GOODBYE).await;
            peers.shutdown().await;
        }
        fault.map_or(Ok(()), Err)
    }

    /// Stops at once, as SIGKILL would: nothing is flushed, nobody is told; the directory's lock is free when
    /// this returns. Blocks its thread for as long as a sync or a snapshot under way takes. For tests of what
    /// uses the map.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # use raftmap::{Node, NodeConfig};
    /// # let config = NodeConfig::new(1, dir.path(), raftmap::free_addresses(1)?[&1]);
    /// let node = Node::start(config.clone()).await?;
    /// node.put("color", "green").await?;
    /// node.crash();
    ///
    /// let node = Node::start(config).await?;
    /// assert_eq!(node.get("color").await?.ok_or("lost")?.value, "green");
    /// # Ok(()) }
    /// ```
    pub fn crash(self) {
        self.stop_at_once();
        while !*self.ended.borrow() && self.ended.has_changed().is_ok() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn stop_at_once(&self) {
        // After an orderly stop there is nothing left to end.
        if *self.ended.borrow() {
            return;
        }
        self.shared.crashed.store(true, Ordering::Release);
        drop(lock(&self.peers).take());
        self.shared.inbox.close();
    }
}

impl Deref for Node {
    type Target = Clerk;

    fn deref(&self) -> &Clerk {
        &self.clerk
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_at_once();
    }
}

async fn open_off_the_runtime<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<(Opened<F>, Others<F>), StartError> {
    let (fs, options) = (fs.clone(), options.clone());
    let open = move || {
        let opened = open::open(&fs, &options, cluster)?;
        let others = Others::load(fs, &options.config.dir, opened.wal.guard());
        Ok((opened, others))
    };
    tokio::task::spawn_blocking(open).await.map_err(not_opened)?
}

/// The thread that opened the directory came to no result.
fn not_opened(error: JoinError) -> StartError {
    match error.is_panic() {
        true => StartError::Panicked(error),
        false => StartError::NoRuntime,
    }
}

/// What a node has for others before it listens to them.
struct Network<F: Fs> {
    port: Port,
    identity: Identity,
    others: Arc<Others<F>>,
}

/// Starts the network and the threads of an opened node.
fn run<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Network<F>,
    opened: Opened<F>,
) -> Result<Node, StartError> {
    let shared = Arc::new(Shared::default());
    // Closing the inbox ends whatever ran before an error.
    assemble(fs, options, network, opened, &shared).inspect_err(|_| shared.inbox.close())
}

fn assemble<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Network<F>,
    opened: Opened<F>,
    shared: &Arc<Shared>,
) -> Result<Node, StartError> {
    let Opened { wal, replica, hello } = opened;
    let options = options.speak(hello.protocol_max);
    let config = &options.config;
    let Network { port, identity, others } = network;
    let (cluster, guard) = (hello.cluster, wal.guard());
    let (newest, settled) = (replica.raft().roster().clone(), replica.raft().settled_roster().clone());
    shared.set_rosters(Rosters { newest, settled });
    let endpoint = ClientEndpoint::new(identity.clone(), raftmap_net::Limits::default(), &Handle::current())
        .map_err(raftmap_net::StartError::Identity)?;
    let renewal = Renewal {
        dir: config.identity.clone(),
        shown: tokio::sync::Mutex::new(identity.clone()),
        endpoint: endpoint.clone(),
    };
    let clients = LocalClients::new(shared.clone(), serve::owner(identity.name()));
    let clerk = own_clerk(&options, endpoint, &clients);

    let arrivals = Arrivals::new(fs.clone(), config.dir.clone(), cluster).guarded(guard.clone());
    let coming = arrivals.clone();
    let joining = Joining {
        joiner: join::joiner(&options, hello.disk),
        is_new: !replica.raft().has_begun() && options.founders().is_none(),
        dir: config.dir.clone(),
        here: clients.clone(),
        clerk: clerk.clone(),
        shared: shared.clone(),
        progress: Box::new(move || coming.progress()),
        settled: repair::settled(&fs, &options),
    };
    let input = PeerInput { shared: shared.clone(), hello, others, arrivals, guard: guard.clone() };
    let forgets = repair::forgets(&fs, &options);

    let no_thread = |source| StartError::Io { path: config.dir.clone(), source };
    let runtime = OwnRuntime::start().map_err(no_thread)?;
    let peers = start_network(port, &options, identity, input, runtime.handle())?;

    let (writer, writer_threads) = log_threads::start(wal, shared.clone()).map_err(no_thread)?;
    let jobs =
        Jobs { fs, dir: config.dir.clone(), cluster, shared: shared.clone(), peers: peers.clone(), guard };
    let (jobs, jobs_thread) = jobs.start().map_err(no_thread)?;
    let (soft_sender, soft) = watch::channel(replica.soft_state());
    let peer_output = PeerOutput { peers: peers.clone() };
    let told = options.members();
    peers.set(whom_to_call(&told, replica.raft().roster()));
    if !options.join.is_empty() {
        peers.seek(options.join.iter().map(|address| address.as_str().into()).collect());
    }
    peers.revoke(&replica.raft().settled_roster().revoked);
    let host = LiveHost {
        peers: peer_output,
        writer,
        shared: shared.clone(),
        jobs,
        soft: soft_sender,
        told,
        started: Instant::now(),
        forgets,
    };
    let replica = start_replica(replica, host, runtime.handle());
    let threads = Threads { replica, writer: writer_threads, jobs: jobs_thread };
    let ended = watch_over(threads, peers.clone(), shared.clone(), runtime.clone()).map_err(no_thread)?;
    tokio::spawn(outlive(shared.clone(), ended.clone()));
    // Where one member speaks the first protocol alone, members do not change.
    if options.speaks > 1 {
        tokio::spawn(joining.run(ended.clone()));
    }
    let (shared, peers) = (shared.clone(), Mutex::new(Some(peers)));
    Ok(Node { clerk, clients, shared, peers, renewal, ended, soft, _runtime: runtime })
}

/// Runs where the node was started: the node's clerk does so, too, and would wait for ever once that has ended.
fn outlive(shared: Arc<Shared>, mut ended: watch::Receiver<bool>) -> impl Future<Output = ()> {
    // Made here, not in the task: a runtime may end before it has begun that.
    let stop = StopOnDrop(Some(shared));
    async move {
        // The sender lives in the thread that sets it; if that is gone, the node is.
        let _gone = ended.wait_for(|ended| *ended).await;
        stop.disarm();
    }
}

struct StopOnDrop(Option<Arc<Shared>>);

impl StopOnDrop {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let runtime_ended =
            || Fault::Network("the tokio runtime on which the node was started has ended".into());
        self.0.take().into_iter().for_each(|shared| shared.stop_for(runtime_ended()));
    }
}

/// The clerk that goes to this node first.
fn own_clerk(options: &NodeOptions, endpoint: ClientEndpoint, clients: &LocalClients) -> Clerk {
    let mut members = options.members();
    let own = ServerAddress::Local { alias: members.remove(&NodeId(options.config.id)) };
    let others = members.into_values().chain(options.join.iter().cloned()).map(ServerAddress::Remote);
    let clerk = Clerk::new(std::iter::once(own).chain(others).collect(), Connector::new(endpoint));
    clerk.attach(|events| clients.link(events));
    clerk
}

fn start_network<F: Fs>(
    port: Port,
    options: &NodeOptions,
    identity: Identity,
    input: PeerInput<F>,
    runtime: &Handle,
) -> Result<Arc<Peers>, StartError> {
    let config = &options.config;
    let peer_config = PeerConfig {
        listen: config.listen,
        identity,
        // Whoever calls at once must be known. Those with names follow as soon as the network is there.
        peers: options.members().iter().filter_map(|(id, address)| Some((id.0, address.socket()?))).collect(),
        limits: raftmap_net::Limits::default(),
    };
    let shared = input.shared.clone();
    let hello = ServerHello { protocol: PROTOCOL, node: NodeId(config.id) };
    let service = Arc::new(Service { shared: shared.clone(), hello });
    // A leader that cannot hear must not stay one.
    let on_dead = Box::new(move |reason| shared.stop_for(Fault::Network(reason)));
    let peers = Peers::start_on(port, peer_config, Arc::new(input), service, on_dead, runtime)?;
    Ok(Arc::new(peers))
}

fn start_replica<F: Fs>(
    replica: Replica,
    mut host: LiveHost<F>,
    runtime: &Handle,
) -> Task<Result<(), Fault>> {
    runtime.spawn(async move {
        let shared = host.shared.clone();
        let _close = CloseOnDrop(shared.clone());
        driver::run(replica, &shared.inbox, &shared.crashed, &mut host).await
    })
}

/// Where each member is: as the roster says, and as this node was told. Without a roster, all that it was told of.
fn whom_to_call(told: &BTreeMap<NodeId, Address>, roster: &Roster) -> BTreeMap<u64, Vec<Arc<str>>> {
    let listed = roster.members.iter().map(|(id, member)| (*id, member.address.as_ref()));
    let leaving = roster.outgoing.keys().map(|id| (*id, None));
    let mut all: BTreeMap<u64, BTreeSet<&Address>> = BTreeMap::new();
    for (id, address) in listed.chain(leaving) {
        all.entry(id.0).or_default().extend(address.into_iter().chain(told.get(&id)));
    }
    if all.is_empty() {
        all.extend(told.iter().map(|(id, address)| (id.0, [address].into())));
    }
    let words =
        |addresses: BTreeSet<&Address>| addresses.iter().map(|address| address.as_str().into()).collect();
    all.into_iter().map(|(id, addresses)| (id, words(addresses))).collect()
}

struct Threads<F: Fs> {
    replica: Task<Result<(), Fault>>,
    writer: WriterThreads<F>,
    jobs: JoinHandle<()>,
}

/// Ends the node's threads in order when the replica's ends, for whatever reason, and says so.
fn watch_over<F: Fs>(
    threads: Threads<F>,
    peers: Arc<Peers>,
    shared: Arc<Shared>,
    runtime: OwnRuntime,
) -> std::io::Result<watch::Receiver<bool>> {
    let (ended, receiver) = watch::channel(false);
    std::thread::Builder::new().name("raftmap-watch".into()).spawn(move || {
        let thread = |name: &str| Some(Fault::Thread(name.into()));
        let replica = runtime.handle().block_on(threads.replica);
        let replica = replica.map_or_else(|_| thread("the replica"), Result::err);
        drop(threads.writer.stop);
        let writer = threads.writer.writer.join().unwrap_or_else(|_| thread("the log writer"));
        let chores = threads.writer.chores.join().map_or_else(|_| thread("the log's chores"), |()| None);
        let jobs = threads.jobs.join().map_or_else(|_| thread("the snapshot writer"), |()| None);
        // The log's own word is the one that says what to do.
        if let Some(found) = writer.or(replica).or(chores).or(jobs) {
            tracing::error!(fault = %found, "the node has stopped by itself");
            shared.set_fault(found);
        }
        drop(peers);
        ended.send_replace(true);
        // Whoever drops a node does not wait, and its connections are to hear of it.
        std::thread::sleep(GOODBYE);
    })?;
    Ok(receiver)
}

/// What the replica acts through in a running node.
struct LiveHost<F: Fs> {
    peers: PeerOutput,
    writer: WriterHandle<F>,
    shared: Arc<Shared>,
    jobs: JobSender,
    soft: watch::Sender<SoftState>,
    /// Where this node was told that members are.
    told: BTreeMap<NodeId, Address>,
    started: Instant,
    /// Notes that the directory lacks something.
    forgets: Box<dyn Fn(&str) + Send>,
}

impl<F: Fs> Host for LiveHost<F> {
    fn roster(&mut self, roster: &Arc<Roster>) {
        self.shared.set_newest(roster);
        self.peers.peers.set(whom_to_call(&self.told, roster));
    }

    fn founded(&mut self, roster: &Arc<Roster>) {
        self.roster(roster);
        self.peers.peers.meet_again();
    }

    fn may_revoke(&self, key: [u8; 32], roster: &Roster) -> Result<(), String> {
        let peers = &self.peers.peers;
        revocation::check(key, roster, peers.own_key(), &peers.keys())
    }

    fn forgot(&mut self, why: &str) {
        (self.forgets)(why);
    }

    fn settled(&mut self, roster: &Arc<Roster>) {
        self.shared.set_settled(roster);
        self.peers.peers.revoke(&roster.revoked);
    }

    fn send(&mut self, outbound: Outbound) {
        self.peers.send(&outbound);
    }

    fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit(number, batch);
    }

    fn submit_at_once(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit_at_once(number, batch);
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.shared.clients.reply(client, response);
    }

    fn start(&mut self, job: Job) {
        self.jobs.start(job);
    }

    fn changed(&mut self, state: SoftState) {
        tracing::info!(term = %state.term, role = ?state.role, leader = ?state.leader, "role");
        self.soft.send_replace(state);
    }

    fn address_of(&self, member: NodeId) -> Option<SocketAddr> {
        self.peers.peers.address(member.0)
    }

    fn time(&self) -> Duration {
        self.started.elapsed()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let mut counters = self.peers.peers.counters();
        counters.extend(self.shared.inbox.counters());
        counters
    }
}
