//! A guest's side of the socket.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use raftmap_process::peer_user;
use raftmap_process::socket::AsyncSocket;
use raftmap_storage::os::{Access, AccessProof, ParentOnly, SharedDir, socket};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::stream::{FrameReader, FrameStream};
use crate::clerk::connection::link::{LocalServer, SendOutcome};
use crate::clerk::machine::ServerClusterInfo;
use crate::wire::client::{Refusal, Request, Response, decode_response};
use crate::wire::sharing::{GuestHello, HostWelcome, append_frame, decode_answer};

/// The bytes of requests that the host has not read, from which on further ones are retried later.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// Why a process has not become a guest.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinError {
    /// There is no map or no socket, or no process listens on the socket.
    #[error("no process hosts it")]
    NoHost,
    /// A process has listened, and has ended the connection without an answer.
    #[error("no process hosts it")]
    HostLeft,
    /// The host listens, and has not answered in time. The text says why.
    #[error("{0}")]
    Silent(String),
    #[error("its host refuses this process: {0}")]
    Refused(String),
    #[error("cannot connect to its host: {0}")]
    Io(io::Error),
}

impl From<io::Error> for JoinError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{
            BrokenPipe, ConnectionRefused, ConnectionReset, NotConnected, NotFound, UnexpectedEof,
        };
        match error.kind() {
            NotFound | ConnectionRefused => Self::NoHost,
            ConnectionReset | BrokenPipe | NotConnected | UnexpectedEof => Self::HostLeft,
            _ => Self::Io(error),
        }
    }
}

impl JoinError {
    /// Whether no host has answered or is about to.
    pub(super) fn is_absence(&self) -> bool {
        matches!(self, Self::NoHost | Self::HostLeft)
    }
}

/// A connection that the host has welcomed.
pub(super) struct HostConnection {
    link: Arc<HostLink>,
    reader: FrameReader,
}

impl HostConnection {
    /// Greets the host at the other end of `socket`, and waits without a limit for its answer.
    pub(super) async fn open(
        socket: ParentOnly<UnixStream>,
        dir: &SharedDir,
        proof: AccessProof,
        may_host: bool,
    ) -> Result<Self, JoinError> {
        let stream = FrameStream::new(AsyncSocket::new(socket)?);
        // The proof is an open file, which must not go to a user who could not open it.
        if stream.socket.with(peer_user)? != proof.owner {
            return Err(JoinError::Io(io::Error::other(
                "the process that listens is not of the files' owner",
            )));
        }
        let hello = GuestHello::new(may_host).encode();
        stream.socket.with(|socket| socket::send_with_file(socket.as_fd(), &hello, proof.as_fd()))?;
        let mut reader = FrameReader::default();
        reader.wait_for_frame(&stream).await?;
        let unknown = || Err("it speaks another protocol: run the same release in both".into());
        let answer = reader.next_frame()?.and_then(decode_answer).unwrap_or_else(unknown);
        let welcome = answer.map_err(JoinError::Refused)?;

        // A copy that is made of hard links has the original's socket, but is another map.
        if welcome.directory.is_some_and(|theirs| Some(theirs) != dir.device_and_inode()) {
            return Err(JoinError::NoHost);
        }
        let link = HostLink { stream, welcome, dir: dir.clone(), runtime: Handle::current() };
        Ok(Self { link: Arc::new(link), reader })
    }

    pub(super) fn welcome(&self) -> HostWelcome {
        self.link.welcome
    }

    /// The sending half.
    pub(super) fn link(&self) -> Arc<dyn LocalServer> {
        self.link.clone()
    }

    /// Delivers responses until the connection ends.
    pub(super) async fn run(mut self, mut deliver: impl FnMut(Vec<Response>)) {
        let stream = &self.link.stream;
        let reader = &mut self.reader;
        let receive = async {
            loop {
                reader.wait_for_frame(stream).await?;
                let mut responses = Vec::new();
                while let Some(frame) = reader.next_frame()? {
                    responses.push(decode_response(frame).map_err(io::Error::other)?);
                }
                deliver(responses);
            }
        };
        // A host that has closed takes no requests, but its last responses are still to be read.
        let send = async {
            stream.send_backlog().await;
            stream.shut_down();
            std::future::pending().await
        };
        let ended: io::Result<()> = tokio::select! {
            ended = receive => ended,
            ended = send => ended,
        };
        tracing::debug!(?ended, "the connection to the host has ended");
    }
}

impl Drop for HostConnection {
    fn drop(&mut self) {
        self.link.stream.shut_down();
    }
}

struct HostLink {
    stream: FrameStream,
    welcome: HostWelcome,
    dir: SharedDir,
    runtime: Handle,
}

impl LocalServer for HostLink {
    /// Never `Gone`: the end of the connection is reported after its last response.
    fn send(&self, request: Request) -> SendOutcome {
        let mut frame = Vec::with_capacity(request.approximate_len());
        if self.stream.unsent_bytes() >= UNSENT_BYTES_MAX || append_frame(&mut frame, &request).is_err() {
            return SendOutcome::Busy;
        }
        self.stream.send(&frame);
        SendOutcome::Sent
    }

    fn cluster_info(&self) -> ServerClusterInfo {
        let HostWelcome { era, cluster_id, .. } = self.welcome;
        ServerClusterInfo {
            era: Some(era),
            cluster: cluster_id.into(),
            is_since_0_4: true,
            is_since_0_5: true,
        }
    }

    fn connect(&self, responses: mpsc::UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        let (requests, queued) = mpsc::unbounded_channel();
        self.runtime.spawn(relay(self.dir.clone(), queued, responses));
        Some(Arc::new(BackupLink(requests)))
    }
}

/// A connection of its own, for the sequential requests of one backup.
struct BackupLink(mpsc::UnboundedSender<Request>);

impl LocalServer for BackupLink {
    fn send(&self, request: Request) -> SendOutcome {
        if self.0.send(request).is_ok() { SendOutcome::Sent } else { SendOutcome::Gone }
    }
}

/// Opens the connection of a backup, which takes one of the host's places as a guest does.
async fn connect_for_backup(dir: &SharedDir) -> Result<HostConnection, JoinError> {
    let as_reader = HostConnection::open(dir.connect()?, dir, dir.prove_access(Access::Read)?, false).await;

    // The places for readers are few. A process that may write can also take one of the others.
    match as_reader {
        Err(JoinError::Refused(_)) => {
            HostConnection::open(dir.connect()?, dir, dir.prove_access(Access::Write)?, false).await
        }
        opened => opened,
    }
}

/// Passes requests and responses over a new connection, until that or the [`BackupLink`] ends. If there is no connection, the
/// first request is refused with the reason.
async fn relay(
    dir: SharedDir,
    mut requests: mpsc::UnboundedReceiver<Request>,
    responses: mpsc::UnboundedSender<Response>,
) {
    let opened = tokio::select! {
        opened = connect_for_backup(&dir) => opened,
        () = responses.closed() => return,
    };
    let connection = match opened {
        Ok(connection) => connection,
        Err(error) => {
            let Some(Request { id, .. }) = requests.recv().await else { return };
            let why = match error {
                // If the host has really ended, the backup begins again, and nobody reads this.
                JoinError::NoHost | JoinError::HostLeft => {
                    format!("its host cannot be reached through `{}`: restart that process", socket::SOCKET)
                }
                JoinError::Silent(_) | JoinError::Refused(_) | JoinError::Io(_) => error.to_string(),
            };
            let why = format!("a backup needs a connection of its own to the shared map, but {why}");
            let _gone = responses.send(Response { id, body: Err(Refusal::NotServing { leader: None, why }) });
            return;
        }
    };

    let link = connection.link();
    let send = async {
        while let Some(request) = requests.recv().await {
            link.send(request);
        }
    };
    let deliver = |received: Vec<Response>| {
        for response in received {
            let _gone = responses.send(response);
        }
    };
    tokio::select! {
        () = send => {}
        () = connection.run(deliver) => {}
    }
}
