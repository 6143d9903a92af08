//! A *shared member*: a member of a cluster that any number of processes on one machine start with the same options.
//!
//! The process that holds the data directory's lock runs the node. The others are clients of the cluster, over the
//! network and with the member's certificate, and keep trying the lock. For example:
//!
//! 1. Worker A starts the member. It gets the lock, and runs the node.
//! 2. Worker B starts the member. It finds the lock taken, and its start returns at once.
//! 3. A is killed while a write of B awaits its response. The operating system releases A's lock.
//! 4. B gets the lock, and starts the node. Meanwhile its client sends the write again, to whichever member leads, under
//!    the same session and sequence number. The write is therefore applied exactly once.
//!
//! Each process keeps one client for as long as its member is open. The [`Node`] that `start` returns is a handle to that
//! client, as for a [shared map](super::sharing). The node that a process runs is a second, internal `Node`.
//!
//! | module | its job |
//! |---|---|
//! | `keeper` | the task that takes the lock, runs the node, and starts it again |
//! | `restarts` | decides, without I/O, whether and when a node is started again |

mod keeper;
mod restarts;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_process::runtime::boxed;
use raftmap_storage::os::absolute_path_if_accessible;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::keeper::{Keeper, Published};
use super::io::node_state::SharedNodeState;
use super::io::runtime::NodeRuntime;
use super::monitor::NodeAccess;
use super::monitor::member_access::MemberAccess;
use super::sharing::SharingHandle;
use super::start::preflight;
use super::{ClusterView, Monitor, Node, NodeOptions, StartError, StartFuture};
use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::raft::SoftState;

/// How long the writes that were sent may take once the member is closed, or has stopped for good.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the shared member. The future completes once this process runs the node, or has found that another does.
pub(super) fn start(mut options: NodeOptions) -> StartFuture {
    let config = &mut options.config;
    config.dir = absolute_path_if_accessible(&config.dir);
    config.identity = config.identity.as_deref().map(absolute_path_if_accessible);

    Box::pin(async move {
        options.validate()?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let identity = preflight::load_identity(&options)?;
        let cluster = preflight::cluster_name(&options, &identity);

        // The client gets a runtime of its own, so that it outlives any one run of the node.
        let io_error = |source| StartError::Io { path: options.config.dir.clone(), source };
        let runtime = NodeRuntime::start(false).map_err(io_error)?;
        let shared = Arc::<SharedNodeState>::default();
        let (clerk, connector) = {
            let _context = runtime.handle().enter();
            let connector = Connector::for_identity(identity, options.config.identity.as_deref())
                .map_err(raftmap_net::TransportStartError::Identity)?;
            (
                Clerk::for_shared_member(
                    NodeId(options.config.id),
                    options.servers_for_own_machine(),
                    connector.clone(),
                ),
                connector,
            )
        };
        clerk.set_node_failure(shared.failure.clone());

        let (started_sender, started) = oneshot::channel();
        let (sharing, ending) =
            SharingHandle::new(clerk.clone(), runtime.handle().clone(), LAST_WRITES_TIMEOUT);
        let published = Published {
            views: watch::Sender::new(ClusterView::default()),
            soft_state: watch::Sender::new(SoftState::default()),
            has_stopped: watch::Sender::new(false),
            shared: shared.clone(),
        };
        let access = Arc::new(MemberAccess::new(&options, connector.clone()));
        let monitor = Monitor {
            clerk: clerk.clone(),
            access: NodeAccess::SharedMember(access.clone()),
            shared: shared.clone(),
            stopped: published.has_stopped.subscribe(),
            views: published.views.subscribe(),
            endpoint: connector.endpoint(),
            listen: options.config.listen.into(),
            expects_peers: options.lists_other_nodes(),
        };

        // Build the handle before waiting, so that dropping this future drops the handle, which closes the member.
        let node = Node {
            clerk: clerk.clone(),
            monitor,
            shared,
            peers: Arc::new(Mutex::new(None)),
            identity_reloader: None,
            has_stopped: published.has_stopped.subscribe(),
            soft_state: published.soft_state.subscribe(),
            is_private: false,
            sharing: Some(sharing),
            options: Box::new(options.clone()),
            _runtime: runtime.clone(),
        };

        let keeper = Keeper::new(options, cluster, clerk, access, published, ending);
        runtime.clone().handle().spawn(boxed(async move {
            keeper.run(started_sender).await;
            // The member finishes closing even after the application has dropped its handle.
            drop(runtime);
        }));

        started.await.map_err(|_| StartError::NotReady("its task has ended unexpectedly".into()))??;
        Ok(node)
    })
}
