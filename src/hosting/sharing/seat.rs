//! Takes the *seat* of a shared map: the directory's locks and its listening socket. The process that has the seat is
//! the [host](crate::hosting::sharing).
//!
//! A process takes the seat with [`Seat::try_take`], and then opens the map with [`Seat::recover`]. The socket listens
//! before the recovery begins, so guests wait in its backlog however long the recovery takes.
//!
//! The seat has three locks, which are taken in this order:
//!
//! 1. The directory itself.
//! 2. The file `RAFTMAP-HOST`, which keeps out a host that reaches the files through hard links or another mount.
//! 3. The file `LOCK`, which keeps out a process that opens the map unshared.
//!
//! The seat is taken either in a process's *initial open*, which may create the map, or in a *takeover*, after the
//! process has been the guest of a host that has exited.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::socket::SOCKET;
use raftmap_storage::os::{FileLock, HostLock, Interruption, SharedDir};

use super::host_options;
use super::listener::Listener;
use super::succession::{Role, Succession};
use crate::server::error::StartError;
use crate::server::open_options::OpenOptions;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;
use crate::server::start::offline::recover_private_map;
use crate::server::start::{directory, state};

/// The host's locks and its listening socket.
///
/// The order of dropping matters. The socket's file is removed while the locks are still held, so it cannot be the
/// socket of the next host. The listener is closed last, so the guests in its backlog notice the end only when they can
/// take the locks.
pub(super) struct Seat {
    dir: SharedDir,
    /// The locks on the directory and on its two lock files.
    pub(super) lock: Arc<HostLock>,
    pub(super) listener: Listener,
}

impl Drop for Seat {
    fn drop(&mut self) {
        if !self.lock.may_be_replaced() {
            self.dir.remove_socket();
        }
    }
}

/// The outcome of a recovery that has not failed.
pub(super) enum Recovery<T> {
    /// The map is open, and this node serves requests.
    Serves(Box<RunningNode>),
    /// The recovery was cancelled, and its node has stopped. Holds the output of the future that cancelled it.
    Cancelled(T),
}

impl Seat {
    /// Tries to take the locks and to listen on the socket. Returns `None` if another process holds the directory.
    ///
    /// `known_host` is the process id of the last host that has welcomed this process as its guest.
    pub(super) async fn try_take(
        dir: &SharedDir,
        path: &Path,
        options: &OpenOptions,
        succession: &Succession,
        known_host: Option<u32>,
    ) -> Result<Option<Self>, StartError> {
        let fs = dir.fs();
        // Only `opening.creates` matters here, which does not depend on whether this process is alone (`false`).
        let opening = succession.opening(false);
        let timeout = options.lock_timeout_or_default();
        let is_stand_in = succession.role() == Role::StandIn;
        let options = host_options(path, options.clone(), opening);

        // Lock the directory. The initial open creates a missing directory, if it may create a map.
        let locked = match dir.try_lock() {
            Err(_) if !succession.has_joined() && !path.is_dir() => {
                directory::check_directory(fs, &options)?;
                if !opening.creates {
                    state::check_has_map(fs, path)?;
                }
                fs.create_dir_all(path).map_err(|error| io_error("make", path, error))?;
                dir.try_lock()
            }
            locked => locked,
        };
        let directory_lock = locked.map_err(|error| io_error("lock", path, error))?;
        let Some(directory_lock) = directory_lock else { return Ok(None) };

        // Check the contents before creating any file. A takeover must find an existing map.
        directory::check_directory(fs, &options)?;
        if !opening.creates {
            state::check_has_map(fs, path)?;
        }

        // A stand-in is the `raftmap` command running the map for itself. The command may be run on a map that is not
        // shared, whose program may have a socket of its own under this name.
        if is_stand_in && dir.has_listener() {
            return Err(StartError::ForeignFile { path: path.join(SOCKET) });
        }

        // Lock the two lock files, and listen.
        let lock = lock_files(dir, directory_lock, known_host, timeout).await.map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => StartError::NotShared {
                dir: path.into(),
                why: "it is in use by a process in another container or on another mount of the volume: open it there, or \
                      stop that process".into(),
            },
            _ => io_error("lock", path, error),
        })?;
        let Some(mut lock) = lock else {
            return Ok(None);
        };
        lock.serves_guests = !is_stand_in;

        let listener = Listener::open(dir).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => StartError::ForeignFile { path: path.join(SOCKET) },
            _ => io_error("make a socket in", path, error),
        })?;
        Ok(Some(Self { dir: dir.clone(), listener, lock: Arc::new(lock) }))
    }

    /// Opens the map, and waits until it serves. If `cancellation` completes first, the rest of the map is not loaded,
    /// and the files are left as a kill would leave them.
    pub(super) async fn recover<T>(
        &self,
        options: NodeOptions,
        cancellation: impl Future<Output = T>,
    ) -> Result<Recovery<T>, StartError> {
        let interruption = Interruption::default();
        // All file accesses of the node go through `fs`, and fail once `interruption` is triggered.
        let fs = self.dir.fs_under(&self.lock, interruption.clone());
        let mut cancellation = pin!(cancellation);

        // Read the files. The thread that does so keeps the locks held, so a cancellation must interrupt it and wait
        // for it.
        let recovered = {
            let mut recovery = pin!(recover_private_map(&fs, &options));
            tokio::select! {
                recovered = &mut recovery => recovered?,
                reason = &mut cancellation => {
                    interruption.interrupt();
                    let _failed_on_purpose = recovery.await;
                    return Ok(Recovery::Cancelled(reason));
                }
            }
        };

        // Start the node, and wait until it has applied its log.
        let mut node = RunningNode::start_private(fs, options, recovered)?;
        tokio::select! {
            opened = node.finish_private_open() => opened.map(|()| Recovery::Serves(node.into())),
            reason = cancellation => {
                node.stop_abruptly();
                node.stop_reason().await;
                Ok(Recovery::Cancelled(reason))
            }
        }
    }
}

/// Completes the host's locks. Waits up to `timeout` for a writer whom they do not reach, unless the future is dropped.
async fn lock_files(
    dir: &SharedDir,
    directory: FileLock,
    known_host: Option<u32>,
    timeout: Duration,
) -> io::Result<Option<HostLock>> {
    if !dir.may_wait_to_host(&directory) {
        return dir.try_host(directory, known_host);
    }

    // The current thread serves the sockets of all maps, and must not block.
    let waiting = Arc::new(());
    let waiter = Arc::downgrade(&waiting);
    let dir = dir.clone();
    let wait =
        move || dir.try_host_waiting(directory, known_host, timeout, move || waiter.strong_count() > 0);
    spawn_blocking(wait).await.map_err(io::Error::other)?
}

/// Wraps the failure of the operation `op` on the map's directory at `path`.
fn io_error(op: &'static str, path: &Path, source: io::Error) -> StartError {
    StartError::Storage(OpenError::Io { op, path: path.into(), source })
}
