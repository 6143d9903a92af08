//! The seat of a host: the directory's locks and its socket, and the recovery that runs under them.

use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use raftmap_process::socket::AsyncSocket;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::socket::SOCKET;
use raftmap_storage::os::{HostLock, Interruption, SharedDir};
use raftmap_storage::{OpenError, has_log};

use super::host_options;
use super::succession::{Opening, Role, Succession};
use crate::node::start::directory;
use crate::node::start::offline::recover_private_map;
use crate::node::{Node, NodeOptions, OpenOptions, StartError};

/// The socket and the locks. The socket's name goes first, and its backlog ends once another process can take the locks.
pub(super) struct Seat {
    dir: SharedDir,
    pub(super) lock: Arc<HostLock>,
    pub(super) listener: AsyncSocket<UnixListener>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.dir.remove_socket();
    }
}

/// How the recovery of a new host has ended, unless it has failed.
pub(super) enum Recovery<T> {
    Serves(Box<Node>),
    /// The node has stopped, because the cancellation came first with this value.
    Cancelled(T),
}

impl Seat {
    /// Takes the locks, and listens at once: guests wait for the recovery in the socket's backlog. `None`: another process has
    /// the directory. `known_host` is the process that has last welcomed this one.
    pub(super) fn try_take(
        dir: &SharedDir,
        path: &Path,
        options: &OpenOptions,
        succession: &Succession,
        known_host: Option<u32>,
    ) -> Result<Option<Self>, StartError> {
        let fs = dir.fs();
        let failed = |op| move |source| StartError::Storage(OpenError::Io { op, path: path.into(), source });
        let opening @ Opening { creates, .. } = succession.opening(false);
        let is_stand_in = options.role() == Role::StandIn;
        let options = host_options(path, options.clone(), opening);

        let locked = match dir.try_lock() {
            Err(_) if !succession.has_joined() && !path.is_dir() => {
                directory::check_directory(fs, &options)?;
                if !creates {
                    return Err(StartError::NoMap { dir: path.into() });
                }
                fs.create_dir_all(path).map_err(failed("make"))?;
                dir.try_lock()
            }
            locked => locked,
        };
        let Some(directory) = locked.map_err(failed("lock"))? else { return Ok(None) };

        // Nothing is created in a directory that is not for a map.
        directory::check_directory(fs, &options)?;
        if !creates && !has_log(fs, path)? {
            return Err(StartError::NoMap { dir: path.into() });
        }
        // The program of a map that is not shared may have a socket of its own under that name.
        if is_stand_in && dir.has_listener() {
            return Err(StartError::ForeignFile { path: path.join(SOCKET) });
        }

        let Some(lock) = dir.try_host(directory, known_host).map_err(failed("lock"))? else {
            return Ok(None);
        };
        let listener = dir.listen().and_then(AsyncSocket::new).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => StartError::ForeignFile { path: path.join(SOCKET) },
            _ => failed("make a socket in")(error),
        })?;
        Ok(Some(Self { dir: dir.clone(), listener, lock: Arc::new(lock) }))
    }

    /// Opens the map, unless `cancellation` completes first. The rest of the map is then not loaded, and the files are as after a
    /// kill.
    pub(super) async fn recover<T>(
        &self,
        options: NodeOptions,
        cancellation: impl Future<Output = T>,
    ) -> Result<Recovery<T>, StartError> {
        let interruption = Interruption::default();
        let fs = self.dir.fs_under(&self.lock, interruption.clone());
        let mut cancellation = pin!(cancellation);

        // Another thread reads the files. It holds the locks, so it is stopped and awaited.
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

        // The node replays its log.
        let mut node = Node::start_private(fs, options, recovered)?;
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
