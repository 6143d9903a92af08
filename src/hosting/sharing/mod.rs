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
//! changes. `open` returns that client in a `FollowedNode`. Only the host has a `RunningNode`.
//!
//! | module | its job |
//! |---|---|
//! | `succession` | decides, without I/O, when a process tries to host and how long its calls wait for a host |
//! | `process` | the task that carries out those decisions, from the open to the close |
//! | `seat` | takes a new host's locks, opens its socket, and recovers the map |
//! | `listener` | accepts connections, also on a disk that is too full for the socket |
//! | `stand_in` | lets the `raftmap` command write to a map without a host, until a program wants the map |
//! | `kept_views` | lets the read snapshots of a guest expire |
//! | `obstacle` | explains why no host was found |
//! | `host` | the host's side of the socket |
//! | `holdings` | counts and limits what each guest holds at the host |
//! | `guest` | a guest's side of the socket |
//! | `responses` | receives a guest's responses, on the connection's task or on the thread that waits for one |
//! | `views` | fetches the host's views, from which a guest reads without a request |
//! | `stream` | sends and receives frames on the socket |

mod guest;
mod holdings;
mod host;
mod kept_views;
mod listener;
mod obstacle;
mod process;
mod responses;
mod seat;
mod stand_in;
mod stream;
pub mod succession;
mod views;

use std::path::{Path, PathBuf};

use raftmap_process::socket::run_on_socket_thread;
use raftmap_storage::os::{Access, absolute_path_if_accessible};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use self::process::SharingProcess;
use self::succession::{Opening, Role};
use crate::clerk::{Clerk, DEFAULT_DEADLINE};
use crate::hosting::following::FollowedNode;
use crate::kv::SessionOwner;
use crate::replica::cluster_view::ClusterView;
use crate::server::directory_use::PRIVATE_NODE_ID;
use crate::server::error::StartError;
use crate::server::io::runtime::NodeRuntime;
use crate::server::io::signals::{FaultCell, NodeSignals};
use crate::server::open_options::OpenOptions;
use crate::server::options::NodeOptions;
use crate::server::start::directory::StartFuture;
use crate::server::start::offline::private_map_node_options;

/// The owner of all client sessions in a shared map.
///
/// Only a session's owner may write in that session. The owner is therefore the same for all processes and under every
/// host, or a write that is sent again after a takeover would be refused.
pub const SESSION_OWNER: SessionOwner = SessionOwner(*b"shared: a writer");

/// Returns the options of the node that a host runs for the map in `dir`.
pub fn host_options(dir: &Path, options: OpenOptions, opening: Opening) -> NodeOptions {
    let mut options = private_map_node_options(dir.into(), options);
    options.kind.set_keeps_clients(!opening.cleans_up);
    options
}

impl OpenOptions {
    /// Returns what this process does when the shared map has no host.
    fn role(&self) -> Role {
        if self.never_hosts {
            return Role::Guest;
        }

        let is_command = self.command_timeout.is_some();
        match (is_command, self.access()) {
            // A program that writes becomes the host.
            (false, Access::Write) => Role::Heir,
            (false, Access::Read) => Role::Guest,
            // The command runs the map only for itself, and only until a program wants it.
            (true, Access::Write) => Role::StandIn,
            // The command reads the files by itself if it loses its host.
            (true, Access::Read) => Role::Reader,
        }
    }
}

/// Opens the shared map in `dir`. The future completes once this process is the host, or a host has accepted it as a
/// guest.
pub(crate) fn open(dir: PathBuf, options: OpenOptions) -> StartFuture<FollowedNode> {
    open_as(options.role(), dir, options)
}

/// Opens the shared map in `dir` as a [visitor](Role::Visitor), for a read-only open that has found a host.
pub(crate) fn visit(dir: PathBuf, options: OpenOptions) -> StartFuture<FollowedNode> {
    open_as(Role::Visitor, dir, options.shared())
}

fn open_as(role: Role, dir: PathBuf, options: OpenOptions) -> StartFuture<FollowedNode> {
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
        let (ending, ending_receiver) = watch::channel(None);
        let (stopped, has_stopped) = watch::channel(false);
        let (views, view_changes) = watch::channel(ClusterView::default());
        let fault = FaultCell::default();
        let process =
            SharingProcess::new(&dir, options, role, clerk.clone(), open_result_sender, ending_receiver);
        let timeout = process.takeover_timeout();
        let task = Task {
            process,
            clerk: clerk.clone(),
            fault: fault.clone(),
            stopped,
            views,
            _runtime: runtime.clone(),
        };
        let views = task.views.clone();
        runtime.handle().spawn(run_on_socket_thread(task.run()));

        // Build this end before waiting, so that dropping this future drops it, which closes the map.
        let node = FollowedNode {
            clerk,
            signals: NodeSignals { views: view_changes, stopped: has_stopped, fault },
            member: None,
            options: Box::new(node_options),
            ending,
            writes_timeout: DEFAULT_DEADLINE,
            runtime,
        };
        open_result.await.map_err(|_| StartError::NotReady("its task has ended unexpectedly".into()))??;

        // Fetch the members for the monitor. The deadline keeps a host that was just suspended from blocking the open.
        let members = node
            .clerk
            .with_deadline(timeout)
            .members()
            .await
            .map(|members| members.members)
            .unwrap_or_default();

        // To the application, a shared map looks like a private map, whose only node always leads.
        views.send_replace(ClusterView { leader: Some(PRIVATE_NODE_ID), members });
        Ok(node)
    })
}

/// The task that runs this process's side of the map, and reports its end to the [`FollowedNode`].
struct Task {
    process: SharingProcess,
    /// The application's client.
    clerk: Clerk,
    /// Receives the reason if the host's node stops by itself.
    fault: FaultCell,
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
            self.fault.set(fault);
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
