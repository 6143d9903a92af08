//! Accepts the connections to a shared map's host, also where the socket's file cannot be made: on a full disk, and on
//! a file system without sockets.
//!
//! On Linux such a host listens on an abstract address, which takes no file. That does not reach the processes of
//! other network namespaces, so on a full disk the host keeps trying to make the file. On other
//! systems, a host without the file serves only itself.

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::OnceLock;
use std::time::Duration;

use raftmap_process::socket::AsyncSocket;
use raftmap_process::{ParentOnly, peer_user};
use raftmap_storage::os::{Access, SharedDir};
use rustix::io::Errno;
use rustix::process::geteuid;

/// The pause between two attempts to make the socket's file.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The errors with which file systems refuse a socket, such as FAT, SMB, and the shared folders of virtual machines.
const REFUSALS_OF_SOCKETS: [Errno; 6] =
    [Errno::PERM, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL, Errno::NAMETOOLONG];

/// The errors that may be temporary.
const TEMPORARY_ERRORS: [Errno; 3] = [Errno::NOSPC, Errno::DQUOT, Errno::IO];

/// The listening sockets of a host.
pub(super) struct Listener {
    dir: SharedDir,
    /// Whether the file system refuses sockets, so that no further attempt is made.
    is_file_refused: bool,
    /// The socket in the directory, once there was space for it.
    in_directory: OnceLock<AsyncSocket<UnixListener>>,
    /// The abstract socket, if the file could not be made at the start and the system has such sockets.
    without_file: Option<AsyncSocket<UnixListener>>,
}

impl Listener {
    /// Starts to listen. The caller must hold the directory's lock for as long as it accepts connections.
    pub(super) fn open(dir: &SharedDir) -> io::Result<Self> {
        let listener = Self {
            dir: dir.clone(),
            is_file_refused: false,
            in_directory: OnceLock::new(),
            without_file: None,
        };
        let error = match dir.listen().and_then(AsyncSocket::new) {
            Ok(socket) => return Ok(Self { in_directory: socket.into(), ..listener }),
            Err(error) => error,
        };

        let Some(code) = Errno::from_io_error(&error) else { return Err(error) };
        let is_file_refused = REFUSALS_OF_SOCKETS.contains(&code);
        if !is_file_refused && !TEMPORARY_ERRORS.contains(&code) {
            return Err(error);
        }

        tracing::info!(
            %error,
            "a shared map's host has no socket in its directory"
        );
        let without_file = dir.listen_without_file().and_then(AsyncSocket::new).ok();
        Ok(Self { is_file_refused, without_file, ..listener })
    }

    /// Accepts one connection, and makes it non-blocking. Cancel safe.
    pub(super) async fn next_connection(&self) -> io::Result<AsyncSocket<UnixStream>> {
        let socket = tokio::select! {
            socket = self.accept_in_directory() => socket?,
            socket = self.accept_without_file() => socket?,
        };
        socket.set_nonblocking(true)?;
        AsyncSocket::new(socket)
    }

    async fn accept_in_directory(&self) -> io::Result<ParentOnly<UnixStream>> {
        if self.is_file_refused {
            return std::future::pending().await;
        }

        loop {
            if let Some(listener) = self.in_directory.get() {
                return accept_on(listener).await;
            }
            match self.dir.listen().and_then(AsyncSocket::new) {
                Ok(listener) => _ = self.in_directory.set(listener),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn accept_without_file(&self) -> io::Result<ParentOnly<UnixStream>> {
        let Some(listener) = &self.without_file else { return std::future::pending().await };
        let socket = accept_on(listener).await?;

        // An abstract socket has no mode. Admit whom the file's mode would admit: its owner, and root.
        let owner = self.dir.prove_access(Access::Read).map_or(geteuid().as_raw(), |proof| proof.owner);
        if ![owner, 0].contains(&peer_user(&socket)?) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(socket)
    }
}

async fn accept_on(listener: &AsyncSocket<UnixListener>) -> io::Result<ParentOnly<UnixStream>> {
    listener.read(|listener| ParentOnly::open(|| Ok(listener.accept()?.0))).await
}
