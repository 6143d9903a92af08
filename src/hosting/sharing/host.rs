//! The host's side of a shared map's socket. The [guests](super) connect to it.
//!
//! Each connection has a task, which takes these steps:
//!
//! 1. Receive the guest's hello, together with its *proof*: an open descriptor of the map's file `NODE`. The mode of
//!    that descriptor shows whether the guest may write the map's files, or only read them.
//! 2. Check the proof and take one of the limited *places* for guests. Then send a welcome, or the reason for a
//!    refusal.
//! 3. Serve requests. A read is answered at once if possible, from the [lent map](crate::kv::LentMap). Every other
//!    request is queued for the replica, which responds through [`Guest`].
//! 4. Once the guest has left, release its [`Holdings`]: its sessions, read snapshots and transaction turns.
//!
//! A connection whose hello wishes for a [view](crate::server::io::views) ends with the welcome, which brings the view.
//!
//! A guest cannot make the host's memory grow without bound. The host stops reading from a guest that has too many
//! requests without a response, or too many responses that it has not read.
//!
//! Descriptors are wrapped in `ParentOnly`, which closes them in a forked child.

mod long_reads;

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use raftmap_process::socket::run_on_socket_thread;
use raftmap_storage::os::{Access, HostLock, ParentOnly, SharedDir, socket};
use raftmap_storage::view::VIEW_LAYOUT;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use self::long_reads::{LongReadObserver, LongReads};
use super::SESSION_OWNER;
use super::holdings::{Holdings, Verdict};
use super::listener::Listener;
use super::stream::{FrameReader, FrameStream};
use crate::clerk::clock::time_since_boot;
use crate::replica::machine::{ClientId, ReplicaInput};
use crate::server::io::clients::ResponseSink;
use crate::server::io::inbox::InboxLane;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::server::io::permissions::ClientPermissions;
use crate::server::io::remote_client::is_response_to_read;
use crate::server::io::serve::submit_request;
use crate::server::io::views::Views;
use crate::wire::WireError;
use crate::wire::client::{Refusal, Request, RequestBody, Response, refuse_unknown_request};
use crate::wire::sharing::{
    GuestHello, HELLO_BYTES_MAX, HostViews, HostWelcome, Urgency, VIEW_RETIRED_ID, ViewWish, append_frame,
    decode_request, encode_answer,
};

/// The most guests that may write, however high the process's limit on open files is.
const GUESTS_MAX: u64 = 4_096;

/// The time after which a connection without a hello is closed. A guest that was only paused connects again.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The limit on the bytes of responses that a guest has not read. At this limit, the host reads no more of the guest's
/// requests, and answers its reads that are under way with `Busy`.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// Immediate answers are collected until they have this many bytes, or until no further request has arrived, and are
/// then sent together.
const ANSWER_BYTES_PER_SEND: usize = 64 << 10;

/// A client id that no connection has, so the replica's responses to it are dropped.
const NOBODY: ClientId = ClientId(u64::MAX);

/// The state that all connections of a host share.
pub(super) struct Host {
    dir: SharedDir,
    /// The directory's locks. The reference is weak, because a connection that outlives the host for a moment must not
    /// keep the locks.
    lock: Weak<HostLock>,
    /// The state of the host's node, with the replica's inbox.
    node: Arc<SharedNodeState>,
    /// One permit for each guest that may write.
    writer_places: Semaphore,
    /// One permit for each guest that may only read.
    reader_places: Semaphore,
    /// The most connections, including those that have not sent a hello yet. Further connections wait in the socket's
    /// backlog.
    connections_max: usize,
    /// The guests' backups and counts that are under way.
    long_reads: Arc<LongReads>,
    /// Whether the directory's locks last as long as this process, without which a view could be outdated.
    is_plainly_local: OnceLock<bool>,
}

impl Host {
    /// Creates the state of a host, and derives the number of places for guests from the limit on open files.
    pub(super) fn new(dir: SharedDir, lock: &Arc<HostLock>, node: Arc<SharedNodeState>) -> Arc<Self> {
        // Connections take at most half of the file descriptors, and the other half stays with the log and the
        // application. Writers get three eighths. Readers get one sixteenth, and so do connections without a hello.
        // With a limit of 1,024, that makes 384 writers, 64 readers, and 512 connections in all.
        let open_files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let writers = (open_files_max / 8 * 3).min(GUESTS_MAX) as usize;
        let readers = writers / 6;

        Arc::new(Self {
            dir,
            lock: Arc::downgrade(lock),
            node,
            writer_places: Semaphore::new(writers),
            reader_places: Semaphore::new(readers),
            connections_max: writers + 2 * readers,
            long_reads: Arc::default(),
            is_plainly_local: OnceLock::new(),
        })
    }

    /// Accepts connections, and spawns a task in `guests` for each of them. Never returns.
    pub(super) async fn accept_guests(self: &Arc<Self>, listener: &Listener, guests: &mut JoinSet<()>) {
        loop {
            // Accept while there is a free connection, and meanwhile collect the tasks that have ended.
            tokio::select! {
                accepted = listener.next_connection(), if guests.is_empty() || guests.len() < self.connections_max => match accepted {
                    Ok(socket) => _ = guests.spawn(run_on_socket_thread(self.clone().serve(FrameStream::new(socket)))),
                    Err(error) => {
                        tracing::debug!(
                            %error,
                            "cannot accept a guest"
                        );
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(_ended) = guests.join_next() => {}
            }
        }
    }

    /// Gives the guests' backups and counts a moment to finish before this host closes. See [`long_reads`].
    pub(super) async fn wait_for_long_reads(&self) {
        self.long_reads.wait_for_end().await;
    }

    /// Serves one connection, from the guest's hello until the guest has left.
    pub(super) async fn serve(self: Arc<Self>, stream: FrameStream) {
        let Ok(Ok((hello, proof))) = tokio::time::timeout(HELLO_TIMEOUT, receive_hello(&stream)).await else {
            return;
        };

        let (access, _place) = match self.admit(hello, proof) {
            Ok(admitted) => admitted,
            Err(why) => return stream.send(&encode_answer(&Err(why))),
        };

        let can_read_views = hello.view.is_some_and(|wish| wish.layout == VIEW_LAYOUT);
        let views = self.node.views.get().filter(|views| can_read_views && views.may_have_view());
        let views = views.filter(|_| *self.is_plainly_local.get_or_init(|| self.dir.is_plainly_local()));
        if let Some(wish) = hello.view.filter(|wish| wish.urgency != Urgency::Later) {
            return self.grant(&stream, views, wish).await;
        }
        stream.send(&encode_answer(&Ok(self.welcome(views.is_some()))));

        // Serve the guest until receiving or sending fails.
        let connection = GuestConnection::new(&self, stream, access);
        let error = tokio::select! {
            Err(error) = connection.receive_requests() => error,
            error = connection.guest.stream.send_backlog() => error,
            never = notify_of_retired_views(&connection.guest.stream, views) => match never {},
        };

        tracing::debug!(%error, "a guest has left");
        connection.release_holdings().await;
    }

    fn welcome(&self, has_views: bool) -> HostWelcome {
        // The era counts how often the map was restored from a backup. The directory's inode lets the guest check that
        // it has reached the right map.
        HostWelcome {
            era: self.node.restore_epoch().unwrap_or(0),
            cluster_id: self.node.cluster_id(),
            directory: self.dir.device_and_inode(),
            views: has_views
                .then(|| HostViews { generation: 0, uptime_ms: time_since_boot().as_millis() as u64 }),
        }
    }

    /// Answers a `wish` with a welcome, which brings the view if that is new to the guest.
    async fn grant(&self, stream: &FrameStream, views: Option<&Arc<Views>>, wish: ViewWish) {
        let mut welcome = self.welcome(views.is_some());
        let offer = if let Some(views) = views { views.ask(wish, &self.dir).await } else { None };
        let Some(offer) = offer.filter(|offer| offer.generation != wish.generation) else {
            return stream.send(&encode_answer(&Ok(welcome)));
        };

        welcome.views = welcome.views.map(|views| HostViews { generation: offer.generation, ..views });
        let answer = encode_answer(&Ok(welcome));
        let _asks_again =
            stream.socket.with(|socket| socket::send_with_file(socket.as_fd(), &answer, offer.file.as_fd()));
    }

    /// Decides whether to accept a guest. Returns what the guest may do, and its place, which is freed when the permit
    /// is dropped. The error is the reason for a refusal, worded for the guest's user.
    fn admit(
        &self,
        hello: GuestHello,
        proof: Option<ParentOnly<OwnedFd>>,
    ) -> Result<(Access, Option<SemaphorePermit<'_>>), String> {
        let proof = proof.ok_or("it has received no descriptor, and may be at its limit of open files")?;
        let access =
            self.dir.check_proof(proof.as_fd()).ok_or("the two processes see different files `NODE`")?;

        // A guest that may write takes a shared lock on the file `LOCK`. A host that was alone still holds that lock
        // (`presence`) exclusively, and must first downgrade it.
        if access == Access::Write
            && let Some(lock) = self.lock.upgrade()
        {
            lock.presence
                .admit_others()
                .map_err(|error| format!("it cannot share the file `LOCK`: {error}"))?;
        }

        // A wish for a view comes from a guest that has a place already.
        if hello.view.is_some_and(|wish| wish.urgency != Urgency::Later) {
            return Ok((access, None));
        }
        let places = if access == Access::Write { &self.writer_places } else { &self.reader_places };
        let place = places
            .try_acquire()
            .map_err(|_| "it has as many guests as it may: close some, or raise its `ulimit -n`")?;
        Ok((access, Some(place)))
    }
}

/// Tells a guest whenever one of `views` was retired, so that an idle guest keeps neither its memory nor its tables.
async fn notify_of_retired_views(stream: &FrameStream, views: Option<&Arc<Views>>) -> Infallible {
    if let Some(views) = views {
        let mut guest = views.add_guest();
        let mut notice = Vec::new();
        let _always_fits =
            append_frame(&mut notice, &Response { id: VIEW_RETIRED_ID, body: Err(Refusal::Busy) });
        while guest.wait_for_retirement().await {
            if stream.unsent_bytes() < UNREAD_BYTES_MAX {
                stream.send(&notice);
            }
        }
    }
    std::future::pending().await
}

/// Receives a guest's hello, and the descriptor that it has sent as its proof, if one has arrived.
async fn receive_hello(stream: &FrameStream) -> io::Result<(GuestHello, Option<ParentOnly<OwnedFd>>)> {
    let mut bytes = [0; HELLO_BYTES_MAX];
    let (length, proof) =
        stream.socket.read(|socket| socket::receive_with_file(socket.as_fd(), &mut bytes)).await?;

    let hello =
        accept_hello(stream, bytes.get(..length).unwrap_or_default()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((hello, proof))
}

/// Decodes the first `message` on `stream` as a hello. Returns `None` if it is none, and also tells a guest of another
/// protocol why.
pub(super) fn accept_hello(stream: &FrameStream, message: &[u8]) -> Option<GuestHello> {
    let decoded = GuestHello::decode(message);
    if let Err(WireError::OtherProtocol(other)) = &decoded {
        stream.send(&encode_answer(&Err(other.refusal_to_share("this process", "the host"))));
    }
    decoded.ok()
}

/// The state of one guest. The connection's task and the replica share it, and the replica sends its responses through
/// it.
struct Guest {
    /// The state of the host's node, with the replica's inbox.
    node: Arc<SharedNodeState>,
    stream: FrameStream,
    holdings: Mutex<Holdings>,
    /// Tracks the guest's backups and counts, for which a closing host waits.
    long_reads: LongReadObserver,
}

impl Guest {
    /// Queues a request that releases something the guest has held, and discards the response. The request bypasses the
    /// inbox's limits, which is safe because the guest's holdings are limited.
    fn release(&self, body: RequestBody) {
        let input =
            ReplicaInput::Client { client: NOBODY, owner: SESSION_OWNER, request: Request { id: 0, body } };
        let _stopped_already = self.node.inbox.push(InboxLane::Internal, input);
    }

    /// Encodes `response` at the end of `frames`. A response that is too large for a frame is replaced by a refusal.
    fn append_response(&self, frames: &mut Vec<u8>, response: &Response) {
        self.long_reads.on_response(response);
        if let Err(error) = append_frame(frames, response) {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            let _always_fits = append_frame(frames, &Response { id: response.id, body });
        }
    }

    /// Returns whether the host may read more requests, because the guest is below its limits both for requests without
    /// a response and for responses that it has not read.
    fn may_read_requests(&self) -> bool {
        lock(&self.holdings).is_below_request_limit() && self.stream.unsent_bytes() < UNREAD_BYTES_MAX
    }
}

impl ResponseSink for Guest {
    fn reply(&self, response: Response) {
        self.reply_all(&mut std::iter::once(response));
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        let unread = self.stream.unsent_bytes();
        let mut frames = Vec::with_capacity(256);
        let mut holdings = lock(&self.holdings);

        // The connection's task may be waiting for these responses, either to read on or to release the holdings.
        let is_task_waiting = !holdings.is_below_request_limit() || holdings.has_left;

        for mut response in responses {
            if let Some(close_oldest_session) = holdings.on_response(&response) {
                self.release(close_oldest_session);
            }

            // Refuse a read instead of queueing more data for a guest that does not keep up. A read can be retried,
            // whereas the outcome of a write must be delivered.
            if unread + frames.len() >= UNREAD_BYTES_MAX && is_response_to_read(&response) {
                response.body = Err(Refusal::Busy);
            }
            self.append_response(&mut frames, &response);
        }
        drop(holdings);

        self.stream.send(&frames);
        if is_task_waiting {
            self.stream.progress.notify_one();
        }
    }
}

/// A guest's registration among the node's clients. Dropping it ends the registration and the connection.
struct GuestConnection {
    guest: Arc<Guest>,
    /// The id under which the replica addresses its responses to this guest.
    client: ClientId,
    permissions: ClientPermissions,
}

impl GuestConnection {
    /// Registers the guest at the other end of `stream` as a client of the host's node.
    fn new(host: &Host, stream: FrameStream, access: Access) -> Self {
        let guest = Arc::new(Guest {
            node: host.node.clone(),
            stream,
            holdings: Mutex::default(),
            long_reads: host.long_reads.observer(),
        });
        let client = guest.node.clients.add(guest.clone());
        Self { guest, client, permissions: ClientPermissions::for_guest(access == Access::Write) }
    }

    /// Serves requests until the connection ends, or the guest breaks the protocol. Always ends with an error.
    async fn receive_requests(&self) -> io::Result<()> {
        let stream = &self.guest.stream;
        let mut reader = FrameReader::default();
        loop {
            reader.wait_for_frame(stream).await?;

            // `progress` is notified when the guest has read responses, or when the replica has answered its requests.
            while !self.guest.may_read_requests() {
                stream.progress.notified().await;
            }

            // Serve the requests that have arrived, and send their immediate answers together.
            let mut answers = Vec::new();
            while answers.len() < ANSWER_BYTES_PER_SEND
                && lock(&self.guest.holdings).is_below_request_limit()
                && let Some(frame) = reader.next_frame()?
            {
                match decode_request(frame) {
                    Ok(request) => self.serve(request, frame.len(), &mut answers)?,
                    Err(error) => {
                        let refusal = refuse_unknown_request(frame).ok_or_else(|| io::Error::other(error))?;
                        self.guest.append_response(&mut answers, &refusal);
                    }
                }
                tokio::task::coop::consume_budget().await;
            }

            if !answers.is_empty() {
                stream.send(&answers);
            }
        }
    }

    /// Serves one request, whose frame had `length` bytes. Either queues the request for the replica, or appends an
    /// immediate response to `answers`. Fails if the guest has reused the id of a pending request.
    fn serve(&self, request: Request, length: usize, answers: &mut Vec<u8>) -> io::Result<()> {
        let Guest { node, holdings, long_reads, .. } = &*self.guest;
        long_reads.on_request(&request);
        let ids = request.response_ids();

        // The request is answered at once if it is not permitted, or if the lent map, which is kept in `shelf`, can
        // serve it.
        let answer = match self.permissions.check_guest(&request.body) {
            Ok(()) => node.shelf.serve(&request.body).map(Ok),
            Err(refusal) => Some(Err(refusal)),
        };
        // Count the size in memory if that is larger, as it is for a transaction of many short parts.
        let length = length.max(request.approximate_len());
        let verdict = match answer {
            Some(answer) => Verdict::Answered(answer),
            None => lock(holdings).on_request(&request, length),
        };

        match verdict {
            Verdict::Forward => {
                let submitted = self.forward(request, length);
                if let Err(refusal) = submitted {
                    node.clients.refuse(self.client, ids, &refusal);
                }
            }
            Verdict::Answered(body @ Ok(_)) => {
                self.guest.append_response(answers, &Response { id: request.id, body })
            }
            // A batch of writes has an id for each write, and each id gets the refusal.
            Verdict::Answered(refusal) => {
                for id in ids {
                    self.guest.append_response(answers, &Response { id, body: refusal.clone() });
                }
            }
            Verdict::RepeatedId => return Err(io::Error::other("two requests have one id")),
        }
        Ok(())
    }

    /// Queues a request for the replica. If the request has come alone, this thread will run the replica for it, so that
    /// the host wakes no other.
    fn forward(&self, request: Request, length: usize) -> Result<(), Refusal> {
        let Guest { node, stream, .. } = &*self.guest;
        let submit = || submit_request(&node.inbox, self.client, SESSION_OWNER, request, length);

        let Some(replica) = node.inline_replica.get().and_then(Weak::upgrade) else { return submit() };
        let is_served_here = stream.socket.run_after_events(move || replica.serve_queued());
        if is_served_here { node.inbox.without_waking(submit) } else { submit() }
    }

    /// Releases what a guest that has left was holding. This must not run when the host closes, because the guest then
    /// continues its session at the next host.
    async fn release_holdings(&self) {
        let guest = &self.guest;
        guest.stream.shut_down();
        lock(&guest.holdings).has_left = true;

        // A response that is still to come may add a session or a read snapshot, which must be released too.
        while lock(&guest.holdings).is_opening() {
            guest.stream.progress.notified().await;
        }

        for body in lock(&guest.holdings).releases() {
            guest.release(body);
        }
    }
}

impl Drop for GuestConnection {
    fn drop(&mut self) {
        self.guest.node.clients.remove(self.client);
        self.guest.stream.shut_down();
    }
}
