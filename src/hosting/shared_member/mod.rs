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
//! Each process keeps one client for as long as its member is open. `start` returns that client in a [`FollowedNode`],
//! as for a [shared map](super::sharing). Only the process with the lock has a `RunningNode`.
//!
//! | module | its job |
//! |---|---|
//! | `keeper` | the task that takes the lock, runs the node, and starts it again |
//! | `restarts` | decides, without I/O, whether and when a node is started again |

mod keeper;
mod restarts;

use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::boxed;
use raftmap_storage::os::absolute_path_if_accessible;
use raftmap_storage::types::ClusterId;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::keeper::{Keeper, Published};
use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::hosting::following::FollowedNode;
use crate::hosting::member_access::MemberAccess;
use crate::replica::cluster_view::ClusterView;
use crate::server::error::StartError;
use crate::server::io::runtime::NodeRuntime;
use crate::server::io::signals::{FaultCell, NodeSignals};
use crate::server::options::NodeOptions;
use crate::server::start::directory::StartFuture;
use crate::server::start::preflight;

/// How long the writes that were sent may take once the member is closed, or has stopped for good.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the shared member. The future completes once this process runs the node, or has found that another does.
pub(crate) fn start(mut options: NodeOptions) -> StartFuture<FollowedNode> {
    let config = &mut options.config;
    config.dir = absolute_path_if_accessible(&config.dir);
    config.identity = config.identity.as_deref().map(absolute_path_if_accessible);

    Box::pin(async move {
        options.validate()?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let identity = preflight::load_identity(&options)?;
        options.check_storage_for(options.config.listen)?;
        let cluster = ClusterId(identity.cluster().0);

        // The client gets a runtime of its own, so that it outlives any one run of the node.
        let io_error = |source| StartError::Io { path: options.config.dir.clone(), source };
        let runtime = NodeRuntime::start(false).map_err(io_error)?;
        let fault = FaultCell::default();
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
        clerk.set_node_failure(fault.failure.clone());

        let (started_sender, started) = oneshot::channel();
        let (ending, ending_receiver) = watch::channel(None);
        let published = Published {
            views: watch::Sender::new(ClusterView::default()),
            has_stopped: watch::Sender::new(false),
            fault: fault.clone(),
        };
        let access = Arc::new(MemberAccess::new(&options, connector));

        // Build this end before waiting, so that dropping this future drops it, which closes the member.
        let node = FollowedNode {
            clerk: clerk.clone(),
            signals: NodeSignals {
                views: published.views.subscribe(),
                stopped: published.has_stopped.subscribe(),
                fault,
            },
            member: Some(access.clone()),
            options: Box::new(options.clone()),
            ending,
            writes_timeout: LAST_WRITES_TIMEOUT,
            runtime: runtime.clone(),
        };

        let keeper = Keeper::new(options, cluster, clerk, access, published, ending_receiver);
        runtime.clone().handle().spawn(boxed(async move {
            keeper.run(started_sender).await;
            // The member finishes closing even after the application has dropped its handle.
            drop(runtime);
        }));

        started.await.map_err(|_| StartError::NotReady("its task has ended unexpectedly".into()))??;
        Ok(node)
    })
}
