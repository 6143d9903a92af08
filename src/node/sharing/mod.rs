//! A private map that several processes open at once. One of them, the *host*, runs the node. The others, its *guests*, send their
//! requests over a Unix socket in the directory. When the host ends, a guest takes over, and all resend what had no response
//! under the same sequence numbers.
//!
//! Each process has one client for as long as its map is open, and only that client's server changes.
//!
//! `storage/src/os/lock.rs` has the table of all locks.
//!
//! | module | its job |
//! |---|---|
//! | `succession` | decides who tries to host, what its open may do, and how long calls wait; no I/O |
//! | `process` | carries that out, from the open to the close |
//! | `seat` | a new host's locks, socket and recovery |
//! | `stand_in` | the command as the host of its own writes, until a program wants the map |
//! | `obstacle` | the errors when no host is found |
//! | `host`, `holdings` | serves guests; what each holds, and its bounds |
//! | `guest` | the connection to the host |
//! | `stream` | frames on the socket |

mod guest;
mod holdings;
mod host;
mod obstacle;
mod process;
mod seat;
mod stand_in;
mod stream;
pub mod succession;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raftmap_process::socket::run_on_socket_thread;
use raftmap_storage::os::absolute_path_if_accessible;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::process::SharingProcess;
use self::succession::Opening;
use super::io::runtime::NodeRuntime;
use super::start::offline::{PRIVATE_NODE_ID, private_map_node_options};
use super::{ClusterView, Monitor, Node, NodeOptions, OpenOptions, StartError, StartFuture};
use crate::clerk::{Clerk, DEFAULT_DEADLINE};
use crate::kv::SessionOwner;
use crate::node::io::node_state::SharedNodeState;
use crate::raft::{RoleKind, SoftState};

/// The owner of the sessions of all processes that may write, under every host. Another owner's resent write would be refused.
pub const SESSION_OWNER: SessionOwner = SessionOwner(*b"shared: a writer");

/// How a process leaves the map.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    /// As if it was killed.
    Crash,
}

/// The options of a host's node.
pub fn host_options(dir: &Path, options: OpenOptions, opening: Opening) -> NodeOptions {
    private_map_node_options(dir.into(), OpenOptions { keeps_clients: !opening.cleans_up, ..options })
}

/// What the [`Node`] of a shared map has of the task that runs it.
#[derive(Clone, Debug)]
pub(super) struct SharingHandle {
    clerk: Clerk,
    runtime: Handle,
    ending: watch::Sender<Option<Ending>>,
}

impl SharingHandle {
    /// Refuses new calls, and leaves the map once the writes that were sent have ended. Does not wait.
    pub(super) fn close(&self) {
        self.clerk.refuse_new_calls();
        let handle = self.clone();
        self.runtime.spawn(async move {
            handle.clerk.close_gracefully(DEFAULT_DEADLINE).await;
            handle.end(Ending::Close);
        });
    }

    /// Leaves the map at once. Does not wait.
    pub(super) fn crash(&self) {
        self.clerk.close();
        self.end(Ending::Crash);
    }

    fn end(&self, ending: Ending) {
        self.ending.send_if_modified(|asked| asked.is_none() && asked.replace(ending).is_none());
    }
}

/// Opens the map in `dir` as its host or as a guest.
pub(super) fn open(dir: PathBuf, options: OpenOptions) -> StartFuture {
    let dir = absolute_path_if_accessible(&dir);
    Box::pin(async move {
        let node_options = private_map_node_options(dir.clone(), options.clone());
        node_options.validate()?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let runtime =
            NodeRuntime::start(false).map_err(|source| StartError::Io { path: dir.clone(), source })?;
        let clerk = {
            let _context = runtime.handle().enter();
            Clerk::for_shared_map()
        };
        let (opened, has_opened) = oneshot::channel();
        let (ending, is_ending) = watch::channel(None);
        let (stopped, has_stopped) = watch::channel(false);
        let (views, view_changes) = watch::channel(ClusterView::default());
        let shared = Arc::<SharedNodeState>::default();
        let process = SharingProcess::new(&dir, options, clerk.clone(), opened, is_ending);
        let timeout = process.takeover_timeout();
        let task = Task {
            process,
            clerk: clerk.clone(),
            shared: shared.clone(),
            stopped,
            views,
            _runtime: runtime.clone(),
        };
        let views = task.views.clone();
        runtime.handle().spawn(run_on_socket_thread(task.run()));
        let leader = SoftState {
            leader: Some(NodeId(PRIVATE_NODE_ID)),
            role: RoleKind::Leader,
            ..SoftState::default()
        };
        let listen = node_options.config.listen.into();
        // From here on, dropping the future closes the map.
        let node = Node {
            monitor: Monitor::of_shared_map(
                clerk.clone(),
                shared.clone(),
                has_stopped.clone(),
                view_changes,
                listen,
            ),
            sharing: Some(SharingHandle { clerk: clerk.clone(), runtime: runtime.handle().clone(), ending }),
            clerk,
            shared,
            peers: Mutex::new(None),
            identity_reloader: None,
            has_stopped,
            soft_state: watch::channel(leader).1,
            is_private: true,
            options: Box::new(node_options),
            _runtime: runtime,
        };
        has_opened.await.map_err(|_| StartError::NotReady("its task has ended unexpectedly".into()))??;
        // A host that is stopped just now must not hold the open.
        let members =
            node.with_deadline(timeout).members().await.map(|members| members.members).unwrap_or_default();
        views.send_replace(ClusterView { leader: Some(PRIVATE_NODE_ID), members });
        Ok(node)
    })
}

/// A process's part in the map, and what its end is reported to.
struct Task {
    process: SharingProcess,
    clerk: Clerk,
    shared: Arc<SharedNodeState>,
    stopped: watch::Sender<bool>,
    views: watch::Sender<ClusterView>,
    /// A node that was dropped closes in the background.
    _runtime: NodeRuntime,
}

impl Task {
    async fn run(mut self) {
        let fault = self.process.run().await;
        drop(self.views);
        if let Some(fault) = fault {
            self.shared.set_fault(fault);
            self.stopped.send_replace(true);
            // A lease seems valid until the client is closed, so no open may clean up before that.
            self.process.wait_for_ending().await;
        }
        self.clerk.close();
        drop(self.process);
        self.stopped.send_replace(true);
    }
}
