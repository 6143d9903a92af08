//! A *shared map*: a map without a network that several processes on one machine have open at once.
//!
//! Only one of the processes, the *host*, runs the node. The others, its *guests*, send their requests to the host over
//! a Unix socket in the data directory. The host is whichever process holds the directory's locks, which are listed in
//! `storage/src/os/lock.rs`. For example:
//!
//! 1. Process A opens the map. It gets the locks, listens on the socket, recovers the log, and is the host.
//! 2. Process B opens the map. It finds the locks taken, connects to the socket, and is a guest.
//! 3. A is killed while a write of B awaits its response. The operating system releases A's locks, and B's connection
//!    ends.
//! 4. B gets the locks and recovers the log. This is a *takeover*.
//! 5. B sends its write again, under the same session and sequence number. The log records which writes each session
//!    has made, so the write is applied exactly once.
//!
//! Each process keeps one client ([`Clerk`]) for as long as its map is open, and only the server behind that client
//! changes. The [`Node`] that `open` returns is a handle to that client. The node that a host runs is a second,
//! internal `Node`.
//!
//! | module | its job |
//! |---|---|
//! | `succession` | decides, without I/O, when a process tries to host and how long its calls wait for a host |
//! | `process` | the task that carries out those decisions, from the open to the close |
//! | `seat` | takes a new host's locks, opens its socket, and recovers the map |
//! | `listener` | accepts connections, also on a disk that is too full for the socket |
//! | `stand_in` | lets the `raftmap` command write to a map without a host, until a program wants the map |
//! | `obstacle` | explains why no host was found |
//! | `host` | the host's side of the socket |
//! | `holdings` | counts and limits what each guest holds at the host |
//! | `guest` | a guest's side of the socket |
//! | `responses` | receives a guest's responses, on the connection's task or on the thread that waits for one |
//! | `board` | reads the pairs that the host posts for its guests |
//! | `stream` | sends and receives frames on the socket |

mod board;
mod guest;
mod holdings;
mod host;
mod listener;
mod obstacle;
mod process;
mod responses;
mod seat;
mod stand_in;
mod stream;
pub mod succession;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_process::runtime::boxed;
use raftmap_process::socket::run_on_socket_thread;
use raftmap_storage::OpenError;
use raftmap_storage::os::{Occupant, SharedDir, absolute_path_if_accessible};
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::process::SharingProcess;
use self::succession::Opening;
use super::directory_use::PRIVATE_NODE_ID;
use super::io::runtime::NodeRuntime;
use super::start::offline::private_map_node_options;
use super::{ClusterView, Monitor, Node, NodeOptions, OpenOptions, StartError, StartFuture};
use crate::clerk::{Clerk, DEFAULT_DEADLINE};
use crate::kv::SessionOwner;
use crate::node::io::node_state::SharedNodeState;
use crate::raft::{RoleKind, SoftState};

/// The owner of all client sessions in a shared map.
///
/// Only a session's owner may write in that session. The owner is therefore the same for all processes and under every
/// host, or a write that is sent again after a takeover would be refused.
pub const SESSION_OWNER: SessionOwner = SessionOwner(*b"shared: a writer");

/// How a process leaves the map.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    /// The process closes the map gracefully.
    Close,
    /// The process leaves at once, as if it were killed.
    Crash,
}

/// Waits until the application asks to leave the map. A sender that is dropped without asking counts as a crash.
pub(super) async fn wait_for_ending(ending: &watch::Receiver<Option<Ending>>) -> Ending {
    let asked = ending.clone().wait_for(Option::is_some).await.ok().and_then(|asked| *asked);
    asked.unwrap_or(Ending::Crash)
}

/// Returns the options of the node that a host runs for the map in `dir`.
pub fn host_options(dir: &Path, options: OpenOptions, opening: Opening) -> NodeOptions {
    private_map_node_options(dir.into(), OpenOptions { keeps_clients: !opening.cleans_up, ..options })
}

/// The handle through which the application's [`Node`] ends the task that runs its side of a shared map or a
/// shared member.
#[derive(Clone, Debug)]
pub(super) struct SharingHandle {
    /// The application's client.
    clerk: Clerk,
    /// The runtime on which a graceful close runs in the background.
    runtime: Handle,
    /// Tells the task to leave the map. Holds `None` while the map is to stay open.
    ending: watch::Sender<Option<Ending>>,
    /// How long a graceful close waits for the writes that were sent.
    writes_timeout: Duration,
}

impl SharingHandle {
    /// Returns the handle, and the channel on which the task learns that it is to leave.
    pub(super) fn new(
        clerk: Clerk,
        runtime: Handle,
        writes_timeout: Duration,
    ) -> (Self, watch::Receiver<Option<Ending>>) {
        let (ending, receiver) = watch::channel(None);
        (Self { clerk, runtime, ending, writes_timeout }, receiver)
    }

    /// Refuses new calls, and leaves the map once the writes that were already sent have ended. Returns without
    /// waiting.
    pub(super) fn close(&self) {
        self.clerk.refuse_new_calls();
        let handle = self.clone();
        self.runtime.spawn(boxed(async move {
            handle.clerk.close_gracefully(handle.writes_timeout).await;
            handle.end(Ending::Close);
        }));
    }

    /// Leaves the map at once. Returns without waiting for the task to end.
    pub(super) fn crash(&self) {
        self.clerk.close();
        self.end(Ending::Crash);
    }

    /// Tells the task to leave the map. Only the first call has an effect.
    fn end(&self, ending: Ending) {
        self.ending.send_if_modified(|asked| {
            let is_first_request = asked.is_none();
            if is_first_request {
                *asked = Some(ending);
            }
            is_first_request
        });
    }
}

/// Opens the shared map in `dir`. The future completes once this process is the host, or a host has accepted it as a
/// guest.
pub(super) fn open(dir: PathBuf, options: OpenOptions) -> StartFuture {
    let dir = absolute_path_if_accessible(&dir);
    Box::pin(async move {
        let node_options = private_map_node_options(dir.clone(), options.clone());
        node_options.validate()?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;

        // The client gets a runtime of its own, so that it outlives any one host.
        let runtime =
            NodeRuntime::start(false).map_err(|source| StartError::Io { path: dir.clone(), source })?;
        let clerk = {
            let _context = runtime.handle().enter();
            Clerk::for_shared_map()
        };

        // Start the task that finds a host, or becomes the host.
        let (open_result_sender, open_result) = oneshot::channel();
        let (sharing, ending_receiver) =
            SharingHandle::new(clerk.clone(), runtime.handle().clone(), DEFAULT_DEADLINE);
        let (stopped, has_stopped) = watch::channel(false);
        let (views, view_changes) = watch::channel(ClusterView::default());
        let shared = Arc::<SharedNodeState>::default();
        let process = SharingProcess::new(&dir, options, clerk.clone(), open_result_sender, ending_receiver);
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

        // To the application, a shared map always looks like a private map, whose only node leads.
        let leader = SoftState {
            leader: Some(NodeId(PRIVATE_NODE_ID)),
            role: RoleKind::Leader,
            ..SoftState::default()
        };
        let listen = node_options.config.listen.into();

        // Build the node before waiting, so that dropping this future drops the node, which closes the map.
        let node = Node {
            monitor: Monitor::of_shared_map(
                clerk.clone(),
                shared.clone(),
                has_stopped.clone(),
                view_changes,
                listen,
            ),
            sharing: Some(sharing),
            clerk,
            shared,
            peers: Arc::new(Mutex::new(None)),
            identity_reloader: None,
            has_stopped,
            soft_state: watch::channel(leader).1,
            is_private: true,
            options: Box::new(node_options),
            _runtime: runtime,
        };
        open_result.await.map_err(|_| StartError::NotReady("its task has ended unexpectedly".into()))??;

        // Fetch the members for the monitor. The deadline keeps a host that was just suspended from blocking the open.
        let members =
            node.with_deadline(timeout).members().await.map(|members| members.members).unwrap_or_default();
        views.send_replace(ClusterView { leader: Some(PRIVATE_NODE_ID), members });
        Ok(node)
    })
}

/// Opens the map in `dir` read-only, for a program that does not know whether a process hosts it: as a guest if one does,
/// and otherwise from its files.
pub(super) fn open_to_read(dir: PathBuf, options: OpenOptions) -> StartFuture {
    let dir = absolute_path_if_accessible(&dir);
    Box::pin(async move {
        let is_hosted = || SharedDir::new(&dir).occupant() == Occupant::Host;
        let as_guest = OpenOptions { is_shared: true, visits_host: true, ..options.clone() };
        if is_hosted() {
            match open(dir.clone(), as_guest.clone()).await {
                // The host has hung up, as the command's stand-in does. That one gives way to the open below.
                Err(StartError::Storage(OpenError::InUse { .. })) => {}
                opened => return opened,
            }
        }

        match Node::open_unshared(dir.clone(), options).await {
            // A host has started meanwhile.
            Err(StartError::Storage(OpenError::InUse { .. })) if is_hosted() => open(dir, as_guest).await,
            opened => opened,
        }
    })
}

/// The task that runs this process's side of the map, and reports its end to the application's [`Node`].
struct Task {
    process: SharingProcess,
    /// The application's client.
    clerk: Clerk,
    /// The state of the application's node, which receives the reason if the host's node stops by itself.
    shared: Arc<SharedNodeState>,
    /// Set to `true` once this process's side of the map has stopped.
    stopped: watch::Sender<bool>,
    /// Dropped when the map stops, which ends the application's stream of cluster changes.
    views: watch::Sender<ClusterView>,
    /// Keeps the runtime alive, so that the map can finish closing after the application has dropped its node.
    _runtime: NodeRuntime,
}

impl Task {
    /// Takes part in the map until it is closed, and then closes the client and releases the process's locks.
    async fn run(mut self) {
        let fault = self.process.run().await;
        drop(self.views);

        if let Some(fault) = fault {
            self.shared.set_fault(fault);
            self.stopped.send_replace(true);

            // The application may rely on its leases until it closes the map. Keep the process, and so its lock on the
            // file `LOCK`, until then: that lock keeps a new host from removing the leases.
            self.process.wait_for_ending().await;
        }

        self.clerk.close();
        drop(self.process);
        self.stopped.send_replace(true);
    }
}
