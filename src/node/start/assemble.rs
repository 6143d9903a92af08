//! Turns the recovered parts of a node into a running [`Node`], by starting its network and its threads.
//!
//! All parts communicate through the [`SharedNodeState`], which holds the replica's *inbox*: the queue of all its
//! inputs. The parts are started in this order:
//!
//! 1. The node's own client, which sends its requests directly to the inbox.
//! 2. The node's tokio runtime, and on it the network. A *private map*, a single node without a network, has only the
//!    runtime.
//! 3. The threads that write the log, and the workers for slow jobs such as snapshots.
//! 4. The task that runs the replica. The replica acts through its *effects*, which lead to the parts above.
//! 5. The supervisor, which stops the threads in order once the replica's task has ended.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::{
    BoundPort, CertificateName, CertificateRole, ClientEndpoint, ClusterId, Identity, PeerConfig,
    PeerTransport,
};
use raftmap_storage::fs::Fs;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::memory;
use super::open::OpenedNode;
use super::preflight::DevNameRecord;
use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::clerk::machine::servers::ServerAddress;
use crate::node::core::membership::SiblingWait;
use crate::node::core::stop::StopReason;
use crate::node::error::StartError;
use crate::node::io::cluster_name::ClusterName;
use crate::node::io::driver::ReplicaDriver;
use crate::node::io::effects::{self, ProductionReplicaHost};
use crate::node::io::free_space::FreeSpaceCache;
use crate::node::io::inbox::InboxLimits;
use crate::node::io::jobs::JobResources;
use crate::node::io::local::LocalGateway;
use crate::node::io::log_threads;
use crate::node::io::node_state::{NodeGuard, SharedNodeState};
use crate::node::io::peers::{InboundPeerHandler, PeerSender};
use crate::node::io::reachability::AddressProber;
use crate::node::io::renewal::IdentityReloader;
use crate::node::io::runtime::NodeRuntime;
use crate::node::io::serve::ClientAcceptor;
use crate::node::io::snapshot::receive::SnapshotReceiver;
use crate::node::io::{leader_client, serve};
use crate::node::options::NodeOptions;
use crate::node::shutdown::{NodeThreads, stop_node_with_runtime, supervise_threads};
use crate::node::{Monitor, Node};
use crate::wire::client::ServerTiming;

/// The bound port and the identity of a node that does not accept connections yet.
pub(in crate::node) struct BoundNetwork {
    pub(in crate::node) port: BoundPort,
    pub(in crate::node) identity: Identity,
}

/// Starts the threads of an opened node, and its network. `network` is `None` for a private map.
pub(in crate::node) fn start_node<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<BoundNetwork>,
    opened: OpenedNode<F>,
) -> Result<Node, StartError> {
    let usual = InboxLimits::default();
    let usable = opened.memory;
    if options.private.is_none() {
        memory::warn_if_low(usable);
    }

    // With little memory, the inbox holds fewer bytes.
    let [peer_bytes, client_bytes] =
        [usual.peer_bytes, usual.client_bytes].map(|usual| memory::queue_bytes_max(usual, usable));
    let shared = Arc::new(SharedNodeState::new(InboxLimits { peer_bytes, client_bytes, ..usual }));

    // After an error, closing the inbox stops the threads that were already started.
    assemble_node(fs, options, network, opened, &shared).inspect_err(|_| shared.close())
}

/// Starts the parts of the node, in the order that the module's documentation lists.
fn assemble_node<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<BoundNetwork>,
    opened: OpenedNode<F>,
    shared: &Arc<SharedNodeState>,
) -> Result<Node, StartError> {
    let OpenedNode { wal, replica, hello, files, memory, tables, table_sizes, registration } = opened;
    if let Some(registration) = &registration {
        registration.attach(shared);
    }
    let options = options.max_protocol(hello.protocol_max.0);
    let config = &options.config;
    let dev_name_record =
        network.as_ref().and_then(|network| DevNameRecord::new(&options, &network.identity, hello.cluster));
    let cluster = match dev_name_record {
        Some(_) => ClusterName::provisional(hello.cluster),
        None => hello.cluster.into(),
    };
    let guard = wal.guard();
    let admission = replica.membership().admission().clone();
    shared.set_admission(&admission);
    let no_thread = |source| StartError::Io { path: config.dir.clone(), source };
    let name = match &network {
        Some(network) => network.identity.name().clone(),
        // Each run of a private map is a new owner of sessions.
        None => CertificateName {
            cluster: ClusterId(fs.entropy().map_err(no_thread)?),
            role: CertificateRole::Node(config.id),
        },
    };
    let endpoint = network.as_ref().map(|BoundNetwork { identity, .. }| {
        ClientEndpoint::new(identity.clone(), raftmap_net::TransportLimits::default(), &Handle::current())
    });
    let endpoint = endpoint.transpose().map_err(raftmap_net::TransportStartError::Identity)?;
    let clients = LocalGateway::new(shared.clone(), serve::session_owner_for_certificate(&name));
    let clerk = new_local_clerk(&options, endpoint.clone(), &clients);
    clerk.set_lent_map_cell(shared.shelf.clone());
    clerk.set_node_failure(shared.failure.clone());
    let timing = ServerTiming::new(config.timing.heartbeat, config.timing.election_min);
    clerk.set_local_node_timing(NodeId(config.id), timing);

    let snapshot_receiver =
        SnapshotReceiver::new(fs.clone(), config.dir.clone(), cluster.clone()).with_guard(guard.clone());
    let snapshot_receiver = snapshot_receiver.with_tables_above(tables.clone(), table_sizes.map_bytes);
    let receive_progress = snapshot_receiver.progress();
    let runtime = NodeRuntime::start(options.private.is_none()).map_err(no_thread)?;
    let (soft_sender, soft_state) = watch::channel(replica.soft_state());
    let mut peers = None;
    let mut identity_reloader = None;
    let mut prober = None;
    if let Some((BoundNetwork { port, identity }, endpoint)) = network.zip(endpoint.clone()) {
        let input = InboundPeerHandler {
            shared: shared.clone(),
            initial_admission: admission.clone(),
            snapshot_receiver: snapshot_receiver.clone(),
            guard: guard.clone(),
        };
        let reachability = Arc::new(AddressProber::new(endpoint.clone(), Handle::current(), shared.clone()));
        prober = Some(reachability.clone());
        let service = ClientAcceptor {
            shared: shared.clone(),
            node: NodeId(config.id),
            timing,
            soft_state: soft_state.clone(),
            prober: reachability,
        };
        identity_reloader =
            Some(IdentityReloader::new(config.identity.clone(), identity.clone(), endpoint, shared.clone()));
        let peers = peers.insert(start_network(port, &options, identity, input, service, runtime.handle())?);
        // Use the newest configuration: after a restart a node does not know which one is committed.
        peers.revoke(&replica.raft().configuration().revoked);
        effects::set_dial_addresses(peers, &admission);
        let sought = admission.seed_addresses().iter().map(|address| address.as_str().into()).collect();
        if admission.sibling_wait() == SiblingWait::Answers {
            peers.seek_peers_without_delay(sought)
        } else {
            peers.seek(sought)
        }
    }

    let (writer, writer_threads) =
        log_threads::start_log_writer(wal, shared.clone(), options.thread_policy()).map_err(no_thread)?;
    let jobs = JobResources {
        fs,
        dir: config.dir.clone(),
        cluster: cluster.clone(),
        shared: shared.clone(),
        peers: peers.clone(),
        guard,
        files: files.clone(),
        tables,
        snapshot_receiver,
        readers: table_sizes.readers,
    };
    let (jobs, job_workers) = jobs.start_workers(options.thread_policy()).map_err(no_thread)?;
    let peer_output = peers.clone().map(|peers| PeerSender { peers });
    let leader_requests = leader_client::spawn_leader_request_task(clerk.clone(), shared.clone());
    let (view_sender, views) = watch::channel(replica.cluster_view());
    let host = ProductionReplicaHost {
        peers: peer_output,
        writer,
        shared: shared.clone(),
        jobs,
        soft_state: soft_sender,
        views: view_sender,
        free_space: options.private.is_none().then(|| FreeSpaceCache::new(files.free_bytes())),
        files,
        leader_requests,
        reachability: prober,
        started: Instant::now(),
        hello,
        cluster_name: cluster,
        dev_name_record,
        receive_progress,
        memory: options.memory,
        memory_at_start: memory.into(),
        registration,
    };
    let driver = Arc::new(ReplicaDriver::new(replica, host, shared.clone()));
    if options.private.is_some() {
        clerk.set_inline_replica(Arc::downgrade(&driver) as _);
    }
    let close = NodeGuard(shared.clone());
    let replica = runtime.handle().spawn(async move {
        let _close = close;
        driver.run().await.0
    });
    let threads = NodeThreads { replica, writer: writer_threads, jobs: job_workers };
    let has_stopped =
        supervise_threads(threads, peers.clone(), shared.clone(), runtime.clone(), options.thread_policy())
            .map_err(no_thread)?;
    tokio::spawn(stop_node_with_runtime(shared.clone(), has_stopped.clone()));
    let shared = shared.clone();
    let peers = Mutex::new(peers);
    let listen = config.listen.into();
    let monitor = Monitor {
        clerk: clerk.clone(),
        clients: Some(clients),
        shared: shared.clone(),
        stopped: has_stopped.clone(),
        views,
        endpoint,
        listen,
        expects_peers: options.lists_other_nodes(),
    };
    clerk.flush_local_batches_on(runtime.handle());
    let options = Box::new(options);
    Ok(Node {
        clerk,
        monitor,
        shared,
        peers,
        identity_reloader,
        has_stopped,
        soft_state,
        is_private: false,
        sharing: None,
        options,
        _runtime: runtime,
    })
}

/// Creates the node's own client. It tries this node first, and then the other members and the join addresses.
fn new_local_clerk(options: &NodeOptions, endpoint: Option<ClientEndpoint>, clients: &LocalGateway) -> Clerk {
    let mut members = options.members();
    let own = ServerAddress::Local { alias: members.remove(&NodeId(options.config.id)) };
    let others = members.into_values().chain(options.join.iter().cloned()).map(ServerAddress::Remote);

    let connector = endpoint.map_or_else(Connector::offline, Connector::new);
    let clerk = match options.private {
        Some(_) => Clerk::for_private_map(connector),
        None => Clerk::new(std::iter::once(own).chain(others).collect(), connector),
    };

    clerk.attach_local_node(|events| clients.open_in_process_connection(events));
    clerk
}

/// Starts to serve `port`. `input` handles the connections of peers, and `service` those of clients.
fn start_network<F: Fs>(
    port: BoundPort,
    options: &NodeOptions,
    identity: Identity,
    input: InboundPeerHandler<F>,
    service: ClientAcceptor,
    runtime: &Handle,
) -> Result<Arc<PeerTransport>, StartError> {
    let config = &options.config;
    let peer_config = PeerConfig {
        listen: config.listen,
        identity,
        // The transport must know a peer that connects at once, so it starts with each peer's first numeric address.
        // The order of dialling and the members with host names are set once the network is up.
        peers: input
            .initial_admission
            .addresses_to_dial()
            .iter()
            .filter_map(|(id, all)| Some((id.0, all.first()?.socket()?)))
            .collect(),
        limits: raftmap_net::TransportLimits::default(),
    };

    let shared = input.shared.clone();
    // Stop the node if the transport dies, because a leader that cannot receive messages must not stay leader.
    let on_dead = Box::new(move |reason| shared.stop_with_fault(StopReason::Network(reason)));
    let peers =
        PeerTransport::start_on(port, peer_config, Arc::new(input), Arc::new(service), on_dead, runtime)?;
    Ok(Arc::new(peers))
}
