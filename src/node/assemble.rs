//! From an opened directory to a running node: network, threads and replica are started and connected.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftmap_net::{ClientEndpoint, Identity, PeerConfig, Peers, Port};
use raftmap_storage::fs::Fs;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle as Task;

use super::arrivals::Arrivals;
use super::ends::{Threads, outlive, watch_over};
use super::error::StartError;
use super::fault::Fault;
use super::jobs::Jobs;
use super::join::Joining;
use super::links::{PeerInput, PeerOutput};
use super::live::{LiveHost, whom_to_call};
use super::local::LocalClients;
use super::open::Opened;
use super::options::NodeOptions;
use super::others::Others;
use super::renewal::Renewal;
use super::replica::Replica;
use super::runtime::OwnRuntime;
use super::serve::Service;
use super::shared::{CloseOnDrop, Rosters, Shared};
use super::{Node, driver, join, log_threads, repair, serve};
use crate::clerk::Clerk;
use crate::clerk::link::Connector;
use crate::clerk::servers::ServerAddress;

/// What a node has for others before it listens to them.
pub(super) struct Network<F: Fs> {
    pub(super) port: Port,
    pub(super) identity: Identity,
    pub(super) others: Arc<Others<F>>,
}

/// Starts the network and the threads of an opened node.
pub(super) fn run<F: Fs>(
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
    let progress = arrivals.progress();
    let joining = Joining {
        joiner: join::joiner(&options, hello.disk),
        is_new: !replica.raft().has_begun() && options.founders().is_none(),
        dir: config.dir.clone(),
        here: clients.clone(),
        clerk: clerk.clone(),
        shared: shared.clone(),
        progress: progress.clone(),
        settled: repair::settled(&fs, &options),
    };
    let was_empty = hello.boot == 1 || !replica.raft().has_begun();
    let input = PeerInput {
        was_empty,
        shared: shared.clone(),
        hello: hello.clone(),
        others,
        arrivals,
        guard: guard.clone(),
    };
    let forgets = repair::forgets(&fs, &options);

    let no_thread = |source| StartError::Io { path: config.dir.clone(), source };
    let runtime = OwnRuntime::start().map_err(no_thread)?;
    let peers = start_network(port, &options, identity, input, runtime.handle())?;
    // By the newest roster: which one is committed, a node does not know after its start.
    peers.revoke(&replica.raft().roster().revoked);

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
    let host = LiveHost {
        peers: peer_output,
        writer,
        shared: shared.clone(),
        jobs,
        soft: soft_sender,
        told,
        started: Instant::now(),
        hello,
        progress,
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
    let service = Arc::new(Service { shared: shared.clone(), node: NodeId(config.id) });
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
