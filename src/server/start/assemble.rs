//! Turns the recovered parts of a node into a [`RunningNode`], by starting its network and its threads.
//!
//! All parts communicate through the [`SharedNodeState`], which holds the replica's *inbox*: the queue of all its
//! inputs. The parts are started in this order:
//!
//! 1. The node's own client, which sends its requests directly to the inbox.
//! 2. The node's tokio runtime, and on it the network. A [private map](crate::Node::open) has only the runtime.
//! 3. The threads that write the log, and the workers for slow jobs such as snapshots.
//! 4. The task that runs the replica. The replica acts through its *effects*, which lead to the parts above.
//! 5. The supervisor, which stops the threads in order once the replica's task has ended.
//!
//! Two tokio runtimes are involved. The node's own runtime runs the network and the replica, so that a busy application
//! does not delay heartbeats. The caller's runtime, which is the current one in this module, runs the node's own
//! client.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::{
    BoundPort, CertificateName, CertificateRole, ClientEndpoint, ClusterId, Identity, PeerConfig,
    PeerTransport,
};
use raftmap_process::runtime::boxed;
use raftmap_storage::DirGuard;
use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::{Tenure, copies_on_write};
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::open::OpenedNode;
use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::clerk::machine::servers::ServerAddress;
use crate::raft::SoftState;
use crate::replica::cluster_view::ClusterView;
use crate::replica::log::writer::LogWriter;
use crate::replica::machine::Replica;
use crate::replica::stop::StopReason;
use crate::server::error::StartError;
use crate::server::io::clocks::MachineClocks;
use crate::server::io::cluster_name::ClusterName;
use crate::server::io::driver::ReplicaDriver;
use crate::server::io::effects::{self, ProductionEffects};
use crate::server::io::inbox::InboxLimits;
use crate::server::io::jobs::JobResources;
use crate::server::io::local::LocalGateway;
use crate::server::io::log_threads;
use crate::server::io::memory;
use crate::server::io::node_state::{NodeGuard, SharedNodeState};
use crate::server::io::peers::{InboundPeerHandler, PeerSender};
use crate::server::io::reachability::AddressProber;
use crate::server::io::renewal::IdentityReloader;
use crate::server::io::runtime::NodeRuntime;
use crate::server::io::serve::ClientAcceptor;
use crate::server::io::signals::NodeSignals;
use crate::server::io::snapshot::receive::SnapshotReceiver;
use crate::server::io::views::Views;
use crate::server::io::{leader_client, serve};
use crate::server::options::NodeOptions;
use crate::server::running::{MemberNetwork, NodeLink, RunningNode};
use crate::server::shutdown::{
    NodeThreads, fall_silent_after_fault, stop_node_with_runtime, supervise_threads,
};

/// The bound port and the identity of a node that does not accept connections yet.
pub(crate) struct BoundNetwork {
    pub(crate) port: BoundPort,
    pub(crate) identity: Identity,
}

/// The node's own client, and the two ways in which it reaches servers.
struct OwnClient {
    clerk: Clerk,
    /// The way to this node's replica, without the network.
    gateway: LocalGateway,
    /// The way to other members. `None` for a private map.
    endpoint: Option<ClientEndpoint>,
}

/// The handles of a member's running network.
struct RunningNetwork {
    /// The connections to the other members.
    peers: Arc<PeerTransport>,
    /// Reloads the node's certificate.
    identity_reloader: Arc<IdentityReloader>,
    /// Checks whether an address leads to the member that it is listed for.
    prober: Arc<AddressProber>,
}

/// The results of steps 1 and 2 that the [`RunningNode`] keeps: its own client, its runtime and its network.
struct Connectivity {
    // After an error, the fields are dropped in this order, the reverse of their start.
    /// `None` for a private map.
    network: Option<RunningNetwork>,
    /// The node's role, term and leader, as the replica publishes them.
    soft_state: watch::Receiver<SoftState>,
    runtime: NodeRuntime,
    client: OwnClient,
}

/// The results of steps 1 and 2 that pass to the replica's effects and jobs.
struct ReplicaLinks<F: Fs> {
    soft_state_sender: watch::Sender<SoftState>,
    snapshot_receiver: SnapshotReceiver<F>,
    cluster_name: ClusterName,
}

/// The results of steps 3 and 4.
struct RunningReplica<F: Fs> {
    threads: NodeThreads<F>,
    /// The leader and the members, as the replica publishes them.
    views: watch::Receiver<ClusterView>,
}

/// Starts the threads of an opened node, and its network. `network` is `None` for a private map.
pub(crate) fn start_node<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<BoundNetwork>,
    opened: OpenedNode<F>,
) -> Result<RunningNode, StartError> {
    let usable_memory = opened.memory;
    if options.kind.is_member() {
        memory::warn_if_low(usable_memory);
    }

    // With little memory, the inbox holds fewer bytes.
    let usual = InboxLimits::default();
    let peer_bytes = memory::queue_bytes_max(usual.peer_bytes, usable_memory);
    let client_bytes = memory::queue_bytes_max(usual.client_bytes, usable_memory);
    let shared = Arc::new(SharedNodeState::new(InboxLimits { peer_bytes, client_bytes, ..usual }));

    let dir_guard = opened.wal.guard();
    let tenure = fs.tenure();
    if let Some(tenure) = &tenure {
        tenure.announce().map_err(|source| OpenError::Io {
            op: "lock",
            path: options.config.dir.clone(),
            source,
        })?;
    }
    if let Some(tenure) = tenure.filter(Tenure::can_lapse) {
        shared.shelf.tenure.get_or_init(|| tenure);
    } else if options.kind.is_host() {
        shared.views.get_or_init(|| Views::new(shared.shelf.clone(), usable_memory));
    }

    // After an error, closing the inbox stops the threads that were already started.
    assemble_node(fs, options, network, dir_guard, opened, &shared).inspect_err(|_| shared.close())
}

/// Starts the parts of the node, in the order that the module's documentation lists.
///
/// Whatever writes to the directory gets a clone of `dir_guard`, which keeps the directory locked. The guard is
/// declared before `opened`, so that after an early error the lock outlasts the open files.
fn assemble_node<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<BoundNetwork>,
    dir_guard: DirGuard<F>,
    opened: OpenedNode<F>,
    shared: &Arc<SharedNodeState>,
) -> Result<RunningNode, StartError> {
    // Let the other maps of this process wake this node when its share of their memory changes.
    if let Some(registration) = &opened.registration {
        registration.attach(shared);
    }

    // Steps 1 to 4.
    let (connectivity, links) = start_connectivity(&fs, &options, network, &dir_guard, &opened, shared)?;
    let RunningReplica { threads, views } =
        start_replica(fs, &options, dir_guard, opened, links, &connectivity, shared)?;

    // 5. The supervisor. The node also stops if the caller's runtime ends.
    let peers = connectivity.network.as_ref().map(|network| network.peers.clone());
    let runtime = connectivity.runtime.clone();
    let has_stopped =
        supervise_threads(threads, peers, shared.clone(), runtime, options.kind.thread_policy())
            .map_err(|source| StartError::Io { path: options.config.dir.clone(), source })?;
    tokio::spawn(boxed(stop_node_with_runtime(shared.clone(), has_stopped.clone())));

    let node = gather_handles(options, connectivity, views, has_stopped, shared);
    if let Some(network) = &node.network {
        node.runtime.handle().spawn(boxed(fall_silent_after_fault(&node, network)));
    }
    Ok(node)
}

/// Takes steps 1 and 2: starts the node's own client, its runtime and its network.
fn start_connectivity<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    network: Option<BoundNetwork>,
    dir_guard: &DirGuard<F>,
    opened: &OpenedNode<F>,
    shared: &Arc<SharedNodeState>,
) -> Result<(Connectivity, ReplicaLinks<F>), StartError> {
    let OpenedNode { replica, hello, tables, table_sizes, .. } = opened;
    let dir = &options.config.dir;
    let io_error = |source| StartError::Io { path: dir.clone(), source };

    // A node without a configured identity may still learn another cluster name from its peers.
    let may_be_renamed = network.is_some() && options.config.identity.is_none();
    let cluster_name =
        if may_be_renamed { ClusterName::provisional(hello.cluster) } else { hello.cluster.into() };

    // Publish the admission, the rules by which the network accepts peers, before the network starts.
    let admission = replica.membership().admission().clone();
    shared.set_admission(&admission);

    // 1. The node's own client.
    let client = connect_own_client(fs, options, network.as_ref(), shared)?;

    // 2. The runtime and the network.
    let snapshot_receiver = SnapshotReceiver::new(fs.clone(), dir.clone(), cluster_name.clone())
        .with_guard(dir_guard.clone())
        .with_tables_above(tables.clone(), table_sizes.map_bytes);
    let runtime = NodeRuntime::start(options.kind.is_member()).map_err(io_error)?;
    let (soft_state_sender, soft_state) = watch::channel(replica.soft_state());
    let network = match (network, &client.endpoint) {
        (Some(network), Some(endpoint)) => {
            let peer_handler = InboundPeerHandler {
                shared: shared.clone(),
                initial_admission: admission,
                snapshot_receiver: snapshot_receiver.clone(),
                guard: dir_guard.clone(),
            };
            Some(start_network(
                network,
                endpoint,
                options,
                peer_handler,
                replica,
                &soft_state,
                runtime.handle(),
            )?)
        }
        _ => None,
    };

    let links = ReplicaLinks { soft_state_sender, snapshot_receiver, cluster_name };
    Ok((Connectivity { network, soft_state, runtime, client }, links))
}

/// Takes steps 3 and 4: starts the threads for the log and for slow jobs, and then the replica's task.
fn start_replica<F: Fs>(
    fs: F,
    options: &NodeOptions,
    dir_guard: DirGuard<F>,
    opened: OpenedNode<F>,
    links: ReplicaLinks<F>,
    connectivity: &Connectivity,
    shared: &Arc<SharedNodeState>,
) -> Result<RunningReplica<F>, StartError> {
    let OpenedNode { wal, replica, hello, files, memory, tables, table_sizes, registration } = opened;
    let Connectivity { network, runtime, client: OwnClient { clerk, .. }, .. } = connectivity;
    let peers = network.as_ref().map(|network| &network.peers);
    let threading = options.kind.thread_policy();
    let io_error = |source| StartError::Io { path: options.config.dir.clone(), source };
    let receive_progress = links.snapshot_receiver.progress();

    // 3. The threads for the log and for slow jobs.
    let mut log =
        if options.kind.is_private() { LogWriter::for_private_map(wal) } else { LogWriter::new(wal) };
    let members = replica.raft().configuration().members_and_leaving_voters();
    let is_settled =
        replica.raft().newest_irrevocable_configuration().members_and_leaving_voters().count() == 1;
    if members.map(|(id, _)| *id).eq([NodeId(options.config.id)]) && (is_settled || options.kind.is_private())
    {
        log.start_alone();
    }
    let (writer, writer_threads) =
        log_threads::start_log_writer(log, shared.clone(), threading).map_err(io_error)?;
    let job_resources = JobResources {
        fs,
        dir: options.config.dir.clone(),
        cluster: links.cluster_name.clone(),
        shared: shared.clone(),
        peers: peers.cloned(),
        guard: dir_guard,
        files: files.clone(),
        tables,
        snapshot_receiver: links.snapshot_receiver,
        readers: table_sizes.readers,
    };
    let (jobs, job_workers) = job_resources.start_workers(threading).map_err(io_error)?;

    // 4. The replica and its effects.
    let leader_requests = leader_client::spawn_leader_request_task(clerk.clone(), shared.clone());
    let (view_sender, views) = watch::channel(replica.cluster_view());
    let replica_effects = ProductionEffects {
        peers: peers.cloned().map(|peers| PeerSender { peers }),
        writer,
        shared: shared.clone(),
        jobs,
        soft_state: links.soft_state_sender,
        views: view_sender,
        copies_on_write: options.kind.is_member() && copies_on_write(&options.config.dir),
        files,
        clocks: MachineClocks::new(options.boot_clock_ahead),
        leader_requests,
        reachability: network.as_ref().map(|network| network.prober.clone()),
        started: Instant::now(),
        hello,
        cluster_name: links.cluster_name,
        receive_progress,
        memory: options.memory,
        memory_at_start: memory.into(),
        registration,
    };
    let replica_task = spawn_replica(*replica, replica_effects, options, clerk, shared, runtime.handle());

    let threads = NodeThreads { replica: replica_task, writer: writer_threads, jobs: job_workers };
    Ok(RunningReplica { threads, views })
}

/// Gathers the handles of the running parts into a [`RunningNode`].
fn gather_handles(
    options: NodeOptions,
    connectivity: Connectivity,
    views: watch::Receiver<ClusterView>,
    has_stopped: watch::Receiver<bool>,
    shared: &Arc<SharedNodeState>,
) -> RunningNode {
    let Connectivity { network, soft_state, runtime, client } = connectivity;
    let OwnClient { clerk, gateway, endpoint } = client;

    clerk.flush_local_batches_on(runtime.handle());

    let signals = NodeSignals { views, stopped: has_stopped, fault: shared.fault.clone() };
    let link = NodeLink { gateway, shared: shared.clone(), signals, retries_when_busy: network.is_none() };
    let network = network.zip(endpoint).map(|(network, endpoint)| MemberNetwork {
        peers: Arc::new(Mutex::new(Some(network.peers))),
        identity_reloader: network.identity_reloader,
        endpoint,
    });
    RunningNode { clerk, link, network, soft_state, options: Box::new(options), runtime }
}

/// Creates the node's own client, and connects it to the replica's inbox in `shared`.
fn connect_own_client<F: Fs>(
    fs: &F,
    options: &NodeOptions,
    network: Option<&BoundNetwork>,
    shared: &Arc<SharedNodeState>,
) -> Result<OwnClient, StartError> {
    let config = &options.config;

    // A client's sessions belong to the name in its certificate. A private map has no certificate, so each of its runs
    // gets a random name, and is a new owner of sessions.
    let name = match network {
        Some(network) => network.identity.name().clone(),
        None => {
            let random =
                fs.entropy().map_err(|source| StartError::Io { path: config.dir.clone(), source })?;
            CertificateName { cluster: ClusterId(random), role: CertificateRole::Node(config.id) }
        }
    };

    let mut endpoint = None;
    if let Some(network) = network {
        let limits = raftmap_net::TransportLimits::default();
        let created = ClientEndpoint::new(network.identity.clone(), limits, &Handle::current());
        endpoint = Some(created.map_err(raftmap_net::TransportStartError::Identity)?);
    }

    let gateway = LocalGateway::new(shared.clone(), serve::session_owner_for_certificate(&name));
    let clerk = new_local_clerk(options, endpoint.clone(), &gateway);

    // Let the client read the replica's published clone of the map (`shelf`) directly where that is safe, and say in
    // its errors why the node has stopped.
    clerk.set_lent_map_cell(shared.shelf.clone());
    clerk.set_node_failure(shared.fault.failure.clone());
    clerk.set_local_node_timing(NodeId(config.id), options.server_timing());
    Ok(OwnClient { clerk, gateway, endpoint })
}

/// Spawns the task that runs `replica` on `runtime`. The task ends with an error if the replica stops by itself.
fn spawn_replica<F: Fs>(
    replica: Replica,
    replica_effects: ProductionEffects<F>,
    options: &NodeOptions,
    clerk: &Clerk,
    shared: &Arc<SharedNodeState>,
    runtime: &Handle,
) -> JoinHandle<Result<(), StopReason>> {
    let driver = Arc::new(ReplicaDriver::new(replica, replica_effects, shared.clone()));

    // A blocking caller of a private map may run the replica on its own thread.
    if options.kind.is_private() {
        clerk.set_inline_replica(Arc::downgrade(&driver) as _);
        let _set_once = shared.inline_replica.set(Arc::downgrade(&driver) as _);
    }

    // The guard stops the whole node when the task ends, even by a panic.
    let stop_guard = NodeGuard(shared.clone());
    runtime.spawn(async move {
        let _stop_guard = stop_guard;
        driver.run().await.0
    })
}

/// Creates a client that tries this node first, and then the other members and the join addresses.
fn new_local_clerk(options: &NodeOptions, endpoint: Option<ClientEndpoint>, gateway: &LocalGateway) -> Clerk {
    let mut members = options.members();
    let own = ServerAddress::Local { alias: members.remove(&NodeId(options.config.id)) };
    let others = members.into_values().chain(options.join.iter().cloned()).map(ServerAddress::Remote);

    let connector = endpoint.map_or_else(Connector::offline, Connector::new);
    let clerk = if options.kind.is_member() {
        Clerk::new(std::iter::once(own).chain(others).collect(), connector)
    } else {
        Clerk::for_private_map(connector)
    };

    clerk.attach_local_node(|events| gateway.open_in_process_connection(events));
    clerk
}

/// Starts to accept peers and clients, and to dial the members that `replica` knows.
fn start_network<F: Fs>(
    network: BoundNetwork,
    endpoint: &ClientEndpoint,
    options: &NodeOptions,
    peer_handler: InboundPeerHandler<F>,
    replica: &Replica,
    soft_state: &watch::Receiver<SoftState>,
    runtime: &Handle,
) -> Result<RunningNetwork, StartError> {
    let BoundNetwork { port, identity } = network;
    let config = &options.config;
    let shared = peer_handler.shared.clone();
    let admission = peer_handler.initial_admission.clone();

    let prober = Arc::new(AddressProber::new(endpoint.clone(), Handle::current(), shared.clone()));
    let client_acceptor = ClientAcceptor {
        shared: shared.clone(),
        node: NodeId(config.id),
        timing: options.server_timing(),
        soft_state: soft_state.clone(),
        prober: prober.clone(),
    };
    let identity_reloader =
        IdentityReloader::new(config.identity.clone(), identity.clone(), endpoint.clone(), shared);
    let peers = start_transport(port, options, identity, peer_handler, client_acceptor, runtime)?;

    // Refuse the revoked keys of the newest configuration. After a restart, a node does not know which is committed.
    peers.revoke(&replica.raft().configuration().revoked);

    // Dial the known members, and look for further peers at the *seeds*, the configured addresses at which any node may
    // answer.
    effects::set_dial_addresses(&peers, &admission);
    let seeds = admission.seed_addresses().iter().map(|address| address.as_str().into()).collect();
    peers.seek(seeds);

    Ok(RunningNetwork { peers, identity_reloader, prober })
}

/// Starts the QUIC transport on `port`, with the handlers for the connections of peers and of clients.
fn start_transport<F: Fs>(
    port: BoundPort,
    options: &NodeOptions,
    identity: Identity,
    peer_handler: InboundPeerHandler<F>,
    client_acceptor: ClientAcceptor,
    runtime: &Handle,
) -> Result<Arc<PeerTransport>, StartError> {
    let config = &options.config;
    let peer_config = PeerConfig {
        listen: config.listen,
        identity,
        // The transport must know a peer that connects at once, so it starts with each peer's first numeric address.
        // The order of dialling and the members with host names are set once the network is up.
        peers: peer_handler
            .initial_admission
            .addresses_to_dial()
            .iter()
            .filter_map(|(id, all)| Some((id.0, all.first()?.socket()?)))
            .collect(),
        limits: raftmap_net::TransportLimits::default(),
    };

    let shared = peer_handler.shared.clone();
    // Stop the node if the transport dies, because a leader that cannot receive messages must not stay leader.
    let on_dead = Box::new(move |reason| shared.stop_with_fault(StopReason::Network(reason)));
    let peers = PeerTransport::start_on(
        port,
        peer_config,
        Arc::new(peer_handler),
        Arc::new(client_acceptor),
        on_dead,
        runtime,
    )?;
    Ok(Arc::new(peers))
}
