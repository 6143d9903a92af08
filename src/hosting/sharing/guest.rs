//! A guest's side of a shared map's socket. See [`sharing`](super) for the roles.
//!
//! [`HostConnection::open`] sends a hello together with a *proof*: an open descriptor of the map's file `NODE`, whose
//! mode shows whether this process may write. The host answers with a *welcome* or a refusal. After a welcome, the
//! guest's client sends requests through a [`HostLink`], and [`HostConnection::run`] delivers the responses. Most
//! reads need no request, once the guest has a [view](super::views).
//!
//! A backup uses a second connection, which [`relay`] opens and serves.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmap_process::peer_user;
use raftmap_process::runtime::boxed;
use raftmap_process::socket::AsyncSocket;
use raftmap_storage::os::{Access, AccessProof, ParentOnly, SharedDir, socket};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::responses::{Claim, Responses};
use super::stream::{FrameReader, FrameStream};
use super::views::{ViewFetcher, ViewNeeds};
use crate::clerk::connection::inline::WaitRunner;
use crate::clerk::connection::link::{LocalServer, SendOutcome, SharedFiles};
use crate::clerk::connection::shortcuts::HostShortcuts;
use crate::clerk::connection::view::ViewCell;
use crate::clerk::machine::ServerClusterInfo;
use crate::wire::WireError;
use crate::wire::client::{Query, Refusal, Request, RequestBody, Response};
use crate::wire::protocol::OtherRelease;
use crate::wire::sharing::{GuestHello, HostWelcome, VIEW_RETIRED_ID, append_frame, decode_answer};
use crate::wire::turn::TransactionTurnRequest;

/// The limit on the bytes of requests that wait to be sent to the host. At this limit, the client must retry later.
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
    /// The host has refused this process. The text says why.
    #[error("its host refuses this process: {0}")]
    Refused(String),
    /// The host has another protocol.
    #[error("{}", .0.refusal_to_share("its host", "this process"))]
    OtherProtocol(OtherRelease),
    /// The connection has failed for another reason, such as missing permissions.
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
    /// Returns whether the error means that there is no host, rather than a host that refuses or cannot be reached.
    pub(super) fn is_absence(&self) -> bool {
        matches!(self, Self::NoHost | Self::HostLeft)
    }
}

/// A host's welcome, and the connection on which it has come.
pub(super) struct Greeting {
    pub(super) welcome: HostWelcome,
    /// The descriptor that has come with the welcome, if any.
    pub(super) file: Option<ParentOnly<OwnedFd>>,
    stream: FrameStream,
    reader: FrameReader,
}

impl Greeting {
    /// Greets the host at the other end of `socket`, and waits without a time limit for its answer.
    pub(super) async fn exchange(
        socket: ParentOnly<UnixStream>,
        dir: &SharedDir,
        proof: AccessProof,
        hello: GuestHello,
    ) -> Result<Self, JoinError> {
        let stream = FrameStream::new(AsyncSocket::new(socket)?);

        // The proof is an open file, so it must not be sent to a user who could not have opened that file.
        if ![proof.owner, 0].contains(&stream.socket.with(peer_user)?) {
            return Err(JoinError::Io(io::Error::other(
                "the process that listens is not of the files' owner",
            )));
        }

        let hello = hello.encode().map_err(io::Error::other)?;
        stream.socket.with(|socket| socket::send_with_file(socket.as_fd(), &hello, proof.as_fd()))?;

        let mut reader = FrameReader::default();
        let file = reader.wait_for_frame_with_file(&stream).await?;
        let welcome = match decode_answer(reader.next_frame()?.unwrap_or_default()) {
            Ok(answer) => answer.map_err(JoinError::Refused)?,
            Err(WireError::OtherProtocol(other)) => return Err(JoinError::OtherProtocol(other)),
            Err(error) => return Err(JoinError::Io(io::Error::other(error))),
        };

        // A copy of the directory that is made of hard links has the original's socket, but is another map.
        let is_other_directory = welcome.directory.is_some() && welcome.directory != dir.device_and_inode();
        if is_other_directory {
            return Err(JoinError::NoHost);
        }

        Ok(Self { welcome, file, stream, reader })
    }
}

/// A connection that the host has welcomed.
pub(super) struct HostConnection {
    /// The part that the guest's client shares.
    link: Arc<HostLink>,
}

impl HostConnection {
    /// As [`Greeting::exchange`], for a connection that goes on with requests.
    pub(super) async fn open(
        socket: ParentOnly<UnixStream>,
        files: SharedFiles,
        proof: AccessProof,
        hello: GuestHello,
    ) -> Result<Self, JoinError> {
        let Greeting { welcome, stream, reader, .. } =
            Greeting::exchange(socket, &files.dir, proof, hello).await?;
        let link = HostLink {
            stream,
            responses: Responses::new(reader),
            prompt_requests: AtomicU64::new(0),
            view_needs: Arc::default(),
            welcome,
            files,
            runtime: Handle::current(),
        };
        Ok(Self { link: Arc::new(link) })
    }

    /// Returns the sending half of the connection, for the guest's client.
    pub(super) fn link(&self) -> Arc<dyn LocalServer> {
        self.link.clone()
    }

    /// Returns the socket and the way to a view, for the guest's client.
    pub(super) fn shortcuts(&self) -> Arc<dyn HostShortcuts> {
        self.link.clone()
    }

    /// Returns a future that keeps the host's view in `cell`, and never ends. `may_stay` is as for [`ViewFetcher::run`].
    pub(super) fn fetch_views(
        &self,
        cell: Arc<ViewCell>,
        may_stay: bool,
    ) -> impl Future<Output = ()> + use<> {
        let HostLink { view_needs, files, welcome, .. } = &*self.link;
        boxed(
            ViewFetcher { cell, needs: view_needs.clone(), dir: files.dir.clone(), welcome: *welcome }
                .run(may_stay),
        )
    }

    /// Passes the host's responses to `deliver`, and sends the requests that did not fit the socket, until the
    /// connection ends.
    pub(super) async fn run(self, mut deliver: impl FnMut(Vec<Response>) + Send + 'static) {
        let HostLink { stream, responses, .. } = &*self.link;
        let view_needs = self.link.view_needs.clone();
        let note_and_deliver = move |mut responses: Vec<Response>| {
            if responses.extract_if(.., |response| response.id == VIEW_RETIRED_ID).count() > 0 {
                view_needs.changed.notify_one();
            }
            deliver(responses);
        };
        let receive = responses.run(stream, Box::new(note_and_deliver));

        // A failure to send does not end this function. A host that has closed takes no more requests, but its last
        // responses must still be read.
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

/// A connection to the host. To the guest's client, it is the server.
struct HostLink {
    stream: FrameStream,
    responses: Responses,
    /// The number of requests so far that the host answers without waiting for another client.
    prompt_requests: AtomicU64,
    view_needs: Arc<ViewNeeds>,
    welcome: HostWelcome,
    /// The map's files, among which a backup finds the socket for its own connection.
    files: SharedFiles,
    /// The runtime on which the connection of a backup runs.
    runtime: Handle,
}

impl LocalServer for HostLink {
    /// Sends `request` without blocking. Never returns `Gone`, because the end of the connection must be reported only
    /// after its last response.
    fn send(&self, request: Request) -> SendOutcome {
        let mut frame = Vec::with_capacity(request.approximate_len());
        if self.stream.unsent_bytes() >= UNSENT_BYTES_MAX {
            return SendOutcome::Busy;
        }

        let encoded = append_frame(&mut frame, &request);
        if encoded.is_err() {
            return SendOutcome::Busy;
        }

        let query = request.body.query();
        let is_turn_awaited = matches!(&request.body, RequestBody::Turn(turn) if matches!(**turn, TransactionTurnRequest::Take { .. }));
        if !is_turn_awaited && !matches!(query, Some(Query::WatchRequest(_))) {
            self.prompt_requests.fetch_add(1, Ordering::Relaxed);
        }

        self.stream.send(&frame);
        SendOutcome::Sent
    }

    fn cluster_info(&self) -> ServerClusterInfo {
        let HostWelcome { era, cluster_id, .. } = self.welcome;
        ServerClusterInfo { era: Some(era), cluster: cluster_id }
    }

    /// Opens a separate connection for a backup in the background. Its responses go to `responses`.
    fn connect(&self, responses: mpsc::UnboundedSender<Response>) -> Option<Arc<dyn LocalServer>> {
        let (requests, queued) = mpsc::unbounded_channel();
        self.runtime.spawn(boxed(relay(self.files.clone(), queued, responses)));
        Some(Arc::new(BackupLink { requests, files: self.files.clone() }))
    }
}

impl HostShortcuts for HostLink {
    fn ask_for_view(&self) -> Option<oneshot::Receiver<()>> {
        self.welcome.views.and_then(|_| self.view_needs.ask_now())
    }

    fn submit_and_receive(&self, submit: &mut dyn FnMut(), run_wait: WaitRunner) {
        let mut claim = self.responses.claim(&self.stream);
        let sent_before = self.prompt_requests.load(Ordering::Relaxed);
        submit();

        // Only the connection's task sends the rest of a long request, and it needs the socket for that.
        let is_answer_due =
            self.prompt_requests.load(Ordering::Relaxed) != sent_before && self.stream.unsent_bytes() == 0;
        if claim.is_some() && is_answer_due {
            run_wait(&mut || claim.take().into_iter().for_each(Claim::receive));
        }
    }
}

/// The sending half of a backup's own connection. It queues the backup's requests, one at a time, for [`relay`].
struct BackupLink {
    requests: mpsc::UnboundedSender<Request>,
    files: SharedFiles,
}

impl LocalServer for BackupLink {
    fn send(&self, request: Request) -> SendOutcome {
        if self.requests.send(request).is_ok() { SendOutcome::Sent } else { SendOutcome::Gone }
    }

    fn shared_files(&self) -> Option<SharedFiles> {
        Some(self.files.clone())
    }
}

/// Opens a connection for a backup. It counts against the host's limit on guests, like any other connection.
async fn connect_for_backup(files: &SharedFiles) -> Result<HostConnection, JoinError> {
    let dir = &files.dir;
    let open = async |access| {
        HostConnection::open(dir.connect()?, files.clone(), dir.prove_access(access)?, GuestHello::new(false))
            .await
    };

    // A host also hangs up on a process that was paused before its hello.
    let as_reader = match open(Access::Read).await {
        Err(JoinError::HostLeft) => open(Access::Read).await,
        opened => opened,
    };

    // A host accepts few guests that only read. If it refuses, a process that may write can connect as a writer.
    match as_reader {
        Err(JoinError::Refused(_)) => open(Access::Write).await,
        opened => opened,
    }
}

/// Opens a connection for a backup, and passes `requests` and `responses` over it until the connection or the
/// [`BackupLink`] ends. If the connection cannot be opened, the first request is refused with the reason.
async fn relay(
    files: SharedFiles,
    mut requests: mpsc::UnboundedReceiver<Request>,
    responses: mpsc::UnboundedSender<Response>,
) {
    let opened = tokio::select! {
        opened = connect_for_backup(&files) => opened,
        () = responses.closed() => return,
    };

    let connection = match opened {
        Ok(connection) => connection,
        Err(error) => {
            let Some(Request { id, .. }) = requests.recv().await else { return };
            let why = match error {
                // If the host has really exited, the backup begins again at the next host, and this text is never
                // shown.
                JoinError::NoHost | JoinError::HostLeft => {
                    format!("its host cannot be reached through `{}`: restart that process", socket::SOCKET)
                }
                JoinError::Silent(_)
                | JoinError::Refused(_)
                | JoinError::OtherProtocol(_)
                | JoinError::Io(_) => error.to_string(),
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
    let deliver = move |received: Vec<Response>| {
        for response in received {
            let _gone = responses.send(response);
        }
    };

    tokio::select! {
        () = send => {}
        () = connection.run(deliver) => {}
    }
}
