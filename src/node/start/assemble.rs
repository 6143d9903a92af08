//! From an opened directory to a running node: network, threads and replica are started and connected.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::{ClientEndpoint, ClusterId, Identity, Name, PeerConfig, Peers, Port, Role};
use raftmap_storage::fs::Fs;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::memory;
use super::open::Opened;
use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::clerk::machine::servers::ServerAddress;
use crate::node::error::StartError;
use crate::node::io::driver::Driver;
use crate::node::io::free_space::FreeSpace;
use crate::node::io::host::{self, LiveHost};
use crate::node::io::inbox::Bounds;
use crate::node::io::local::LocalClients;
use crate::node::io::peers::{PeerInput, PeerOutput};
use crate::node::io::reachability::Reachability;
use crate::node::io::renewal::Renewal;
use crate::node::io::runtime::OwnRuntime;
use crate::node::io::serve::Service;
use crate::node::io::{leader_client, serve};
use crate::node::log::threads;
use crate::node::membership::Awaits;
use crate::node::options::NodeOptions;
use crate::node::shared::{CloseOnDrop, Shared};
use crate::node::shutdown::{Threads, outlive, watch_over};
use crate::node::snapshot::jobs::Jobs;
use crate::node::snapshot::receive::Arrivals;
use crate::node::stop::StopReason;
use crate::node::{Monitor, Node};
use crate::wire::client::ServerTiming;

/// The bound port and the identity of a node that does not accept connections yet.
pub(in crate::node) struct Network {
    pub(in crate::node) port: Port,
    pub(in crate::node) identity: Identity,
}

/// Starts the threads of an opened node, and its network unless it is a private map.
pub(in crate::node) fn run<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<Network>,
    opened: Opened<F>,
) -> Result<Node, StartError> {
    let (usual, usable) = (Bounds::default(), opened.memory);
    memory::warn_if_short(usable.filter(|_| options.private.is_none()));
    let [peer_bytes, client_bytes] =
        [usual.peer_bytes, usual.client_bytes].map(|usual| memory::queue_bytes(usual, usable));
    let shared = Arc::new(Shared::new(Bounds { peer_bytes, client_bytes, ..usual }));
    // Closing the inbox stops any thread that was started before an error.
    assemble(fs, options, network, opened, &shared).inspect_err(|_| shared.close())
}

fn assemble<F: Fs>(
    fs: F,
    options: NodeOptions,
    network: Option<Network>,
    opened: Opened<F>,
    shared: &Arc<Shared>,
) -> Result<Node, StartError> {
    let Opened { wal, replica, hello, files, memory, tables, table_sizes } = opened;
    let options = options.max_protocol(hello.protocol_max.0);
    let config = &options.config;
    let (cluster, guard) = (hello.cluster, wal.guard());
    let admission = replica.membership().admission().clone();
    shared.set_admission(&admission);
    let no_thread = |source| StartError::Io { path: config.dir.clone(), source };
    let name = match &network {
        Some(network) => network.identity.name().clone(),
        // Each run of a private map is a new owner of sessions.
        None => Name { cluster: ClusterId(fs.entropy().map_err(no_thread)?), role: Role::Node(config.id) },
    };
    let endpoint = network.as_ref().map(|Network { identity, .. }| {
        ClientEndpoint::new(identity.clone(), raftmap_net::Limits::default(), &Handle::current())
    });
    let endpoint = endpoint.transpose().map_err(raftmap_net::StartError::Identity)?;
    let clients = LocalClients::new(shared.clone(), serve::owner(&name));
    let clerk = own_clerk(&options, endpoint.clone(), &clients);
    clerk.set_lent_map_cell(shared.shelf.clone());
    let timing = ServerTiming::new(config.timing.heartbeat, config.timing.election_min);
    clerk.set_local_node_timing(NodeId(config.id), timing);

    let arrivals = Arrivals::new(fs.clone(), config.dir.clone(), cluster).guarded(guard.clone());
    let arrivals = arrivals.with_tables(tables.clone(), table_sizes.map_bytes);
    let progress = arrivals.progress();
    let runtime = OwnRuntime::start(options.private.is_none()).map_err(no_thread)?;
    let (soft_sender, soft) = watch::channel(replica.soft_state());
    let (mut peers, mut renewal, mut prober) = (None, None, None);
    if let Some((Network { port, identity }, endpoint)) = network.zip(endpoint.clone()) {
        let input = PeerInput {
            shared: shared.clone(),
            first: admission.clone(),
            arrivals: arrivals.clone(),
            guard: guard.clone(),
        };
        let reachability = Arc::new(Reachability::new(endpoint.clone(), Handle::current(), shared.clone()));
        prober = Some(reachability.clone());
        let service = Service {
            shared: shared.clone(),
            node: NodeId(config.id),
            timing,
            soft: soft.clone(),
            reachability,
        };
        let shown = tokio::sync::Mutex::new(identity.clone());
        renewal = Some(Renewal { dir: config.identity.clone(), shown, endpoint });
        let peers = peers.insert(start_network(port, &options, identity, input, service, runtime.handle())?);
        // Use the newest configuration: after a restart a node does not know which one is committed.
        peers.revoke(&replica.raft().configuration().revoked);
        host::dial(peers, &admission);
        let sought = admission.addresses_to_seek().iter().map(|address| address.as_str().into()).collect();
        if admission.awaits() == Awaits::Answers { peers.seek_at_once(sought) } else { peers.seek(sought) }
    }

    let (writer, writer_threads) =
        threads::start(wal, shared.clone(), options.threading()).map_err(no_thread)?;
    let jobs = Jobs {
        fs,
        dir: config.dir.clone(),
        cluster,
        shared: shared.clone(),
        peers: peers.clone(),
        guard,
        files: files.clone(),
        tables,
        arrivals,
        readers: table_sizes.readers,
    };
    let (jobs, job_workers) = jobs.start(options.threading()).map_err(no_thread)?;
    let peer_output = peers.clone().map(|peers| PeerOutput { peers });
    let questions = leader_client::start(clerk.clone(), shared.clone());
    let (view_sender, views) = watch::channel(replica.view());
    let host = LiveHost {
        peers: peer_output,
        writer,
        shared: shared.clone(),
        jobs,
        soft: soft_sender,
        views: view_sender,
        free_space: options.private.is_none().then(|| FreeSpace::new(files.free_bytes())),
        files,
        questions,
        reachability: prober,
        started: Instant::now(),
        hello,
        progress,
        memory: options.memory,
        memory_at_start: memory.into(),
    };
    let driver = Arc::new(Driver::new(replica, host, shared.clone()));
    if options.private.is_some() {
        clerk.set_inline_replica(Arc::downgrade(&driver) as _);
    }
    let close = CloseOnDrop(shared.clone());
    let replica = runtime.handle().spawn(async move {
        let _close = close;
        driver.run().await.0
    });
    let threads = Threads { replica, writer: writer_threads, jobs: job_workers };
    let ended = watch_over(threads, peers.clone(), shared.clone(), runtime.clone(), options.threading())
        .map_err(no_thread)?;
    tokio::spawn(outlive(shared.clone(), ended.clone()));
    let (shared, peers) = (shared.clone(), Mutex::new(peers));
    let listen = config.listen.into();
    let monitor = Monitor {
        clerk: clerk.clone(),
        clients,
        shared: shared.clone(),
        ended: ended.clone(),
        views,
        endpoint,
        listen,
        expects_peers: options.names_peers(),
    };
    clerk.flush_in_process_on(runtime.handle());
    let options = Box::new(options);
    Ok(Node {
        clerk,
        monitor,
        shared,
        peers,
        renewal,
        ended,
        soft,
        is_offline: false,
        options,
        _runtime: runtime,
    })
}

/// The node's own client, which tries this node first.
fn own_clerk(options: &NodeOptions, endpoint: Option<ClientEndpoint>, clients: &LocalClients) -> Clerk {
    let mut members = options.members();
    let own = ServerAddress::Local { alias: members.remove(&NodeId(options.config.id)) };
    let others = members.into_values().chain(options.join.iter().cloned()).map(ServerAddress::Remote);
    let connector = endpoint.map_or_else(Connector::offline, Connector::new);
    let clerk = match options.private {
        Some(_) => Clerk::for_private_map(connector),
        None => Clerk::new(std::iter::once(own).chain(others).collect(), connector),
    };
    clerk.attach_local_node(|events| clients.link(events));
    clerk
}

fn start_network<F: Fs>(
    port: Port,
    options: &NodeOptions,
    identity: Identity,
    input: PeerInput<F>,
    service: Service,
    runtime: &Handle,
) -> Result<Arc<Peers>, StartError> {
    let config = &options.config;
    let peer_config = PeerConfig {
        listen: config.listen,
        identity,
        // A peer that connects at once must already be known. The dial order and members with host names are set once the network
        // is up.
        peers: input
            .first
            .addresses_to_dial()
            .iter()
            .filter_map(|(id, all)| Some((id.0, all.first()?.socket()?)))
            .collect(),
        limits: raftmap_net::Limits::default(),
    };
    let shared = input.shared.clone();
    // A leader that cannot receive messages must not stay leader.
    let on_dead = Box::new(move |reason| shared.stop_for(StopReason::Network(reason)));
    let peers = Peers::start_on(port, peer_config, Arc::new(input), Arc::new(service), on_dead, runtime)?;
    Ok(Arc::new(peers))
}
