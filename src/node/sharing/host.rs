//! The host's side of the socket: it checks each guest's rights, answers reads from the lent map, and queues all else for the replica.

mod long_reads;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use raftmap_process::socket::{AsyncSocket, run_on_socket_thread};
use raftmap_storage::os::{Access, HostLock, ParentOnly, SharedDir, socket};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use self::long_reads::{LongReadObserver, LongReads};
use super::SESSION_OWNER;
use super::holdings::{Admission, Holdings};
use super::stream::{FrameReader, FrameStream};
use crate::node::core::replica::{ClientId, ReplicaInput};
use crate::node::io::clients::ResponseSink;
use crate::node::io::inbox::InboxLane;
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::node::io::permissions::ClientPermissions;
use crate::node::io::remote_client::is_response_to_read;
use crate::node::io::serve::submit_request;
use crate::raft::Version;
use crate::wire::client::{Refusal, Request, RequestBody, Response};
use crate::wire::sharing::{
    GuestHello, HELLO_BYTES_MAX, HostWelcome, append_frame, decode_request, encode_answer,
};

/// The most guests that may write, however many files the process may open.
const GUESTS_MAX: u64 = 4_096;
/// A connection without a hello is closed after this time. A guest that was only paused connects again.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed `accept`, which usually lacks a descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The bytes of responses that a guest has not read, from which on the host reads none of its requests, and refuses the reads that
/// are under way as busy.
const UNREAD_BYTES_MAX: usize = 4 << 20;
/// Answers from the lent map are sent once they have this many bytes, or no further request has arrived.
const ANSWER_BYTES_PER_SEND: usize = 64 << 10;
/// No connection has this id, so the responses to it are dropped.
const NOBODY: ClientId = ClientId(u64::MAX);

/// What all connections of a host need.
pub(super) struct Host {
    dir: SharedDir,
    /// Weak, because a connection may outlive the seat for a moment.
    lock: Weak<HostLock>,
    node: Arc<SharedNodeState>,
    wall_clock_ttls: bool,
    writer_places: Semaphore,
    reader_places: Semaphore,
    /// With those that have not sent a hello. Further ones wait in the backlog.
    connections_max: usize,
    long_reads: Arc<LongReads>,
}

impl Host {
    pub(super) fn new(
        dir: SharedDir,
        lock: &Arc<HostLock>,
        node: Arc<SharedNodeState>,
        wall_clock_ttls: bool,
    ) -> Arc<Self> {
        // Half of the descriptors stay with the log and the application.
        let open_files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let writers = (open_files_max / 8 * 3).min(GUESTS_MAX) as usize;
        let readers = writers / 6;
        Arc::new(Self {
            dir,
            lock: Arc::downgrade(lock),
            node,
            wall_clock_ttls,
            writer_places: Semaphore::new(writers),
            reader_places: Semaphore::new(readers),
            connections_max: writers + 2 * readers,
            long_reads: Arc::default(),
        })
    }

    /// Gives each new connection a task in `guests`, for ever.
    pub(super) async fn accept_guests(
        self: &Arc<Self>,
        listener: &AsyncSocket<UnixListener>,
        guests: &mut JoinSet<()>,
    ) {
        loop {
            tokio::select! {
                accepted = accept(listener), if guests.is_empty() || guests.len() < self.connections_max => match accepted {
                    Ok(socket) => _ = guests.spawn(run_on_socket_thread(self.clone().serve(FrameStream::new(socket)))),
                    Err(error) => {
                        tracing::debug!(%error, "cannot accept a guest");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(_ended) = guests.join_next() => {}
            }
        }
    }

    /// Gives the guests' backups and counts a moment to finish before this host closes: see [`long_reads`].
    pub(super) async fn wait_for_long_reads(&self) {
        self.long_reads.wait_for_end().await;
    }

    pub(super) async fn serve(self: Arc<Self>, stream: FrameStream) {
        let Ok(Ok((hello, proof))) = tokio::time::timeout(HELLO_TIMEOUT, receive_hello(&stream)).await else {
            return;
        };
        let (access, _place) = match self.admit(hello, proof) {
            Ok(admitted) => admitted,
            Err(why) => return stream.send(&encode_answer(&Err(why))),
        };
        stream.send(&encode_answer(&Ok(HostWelcome {
            wall_clock_ttls: self.wall_clock_ttls,
            era: self.node.restore_epoch().unwrap_or(0),
            cluster_id: self.node.cluster_id(),
            directory: self.dir.device_and_inode(),
        })));
        let connection = GuestConnection::new(&self, stream, access);
        let error = tokio::select! {
            Err(error) = connection.receive_requests() => error,
            error = connection.guest.stream.send_backlog() => error,
        };
        tracing::debug!(%error, "a guest has left");
        connection.release_holdings().await;
    }

    fn admit(
        &self,
        hello: GuestHello,
        proof: Option<ParentOnly<OwnedFd>>,
    ) -> Result<(Access, SemaphorePermit<'_>), String> {
        let proof = proof.ok_or("it has received no descriptor, and may be at its limit of open files")?;
        let access =
            self.dir.check_proof(proof.as_fd()).ok_or("the two processes see different files `NODE`")?;
        if hello.may_host && hello.max_version < Version::NEWEST {
            return Err(
                "this process is too old to take over: upgrade it, or use `OpenOptions::guest`".into()
            );
        }
        if access == Access::Write
            && let Some(lock) = self.lock.upgrade()
        {
            lock.presence
                .admit_others()
                .map_err(|error| format!("it cannot share the file `LOCK`: {error}"))?;
        }
        let places = if access == Access::Write { &self.writer_places } else { &self.reader_places };
        let place = places
            .try_acquire()
            .map_err(|_| "it has as many guests as it may: close some, or raise its `ulimit -n`")?;
        Ok((access, place))
    }
}

pub(super) async fn accept(listener: &AsyncSocket<UnixListener>) -> io::Result<AsyncSocket<UnixStream>> {
    let socket = listener.read(|listener| ParentOnly::open(|| Ok(listener.accept()?.0))).await?;
    socket.set_nonblocking(true)?;
    AsyncSocket::new(socket)
}

async fn receive_hello(stream: &FrameStream) -> io::Result<(GuestHello, Option<ParentOnly<OwnedFd>>)> {
    let mut bytes = [0; HELLO_BYTES_MAX];
    let (length, proof) =
        stream.socket.read(|socket| socket::receive_with_file(socket.as_fd(), &mut bytes)).await?;
    let hello = bytes.get(..length).and_then(GuestHello::decode).ok_or(io::ErrorKind::InvalidData)?;
    Ok((hello, proof))
}

/// A guest, as the destination of the replica's responses.
struct Guest {
    node: Arc<SharedNodeState>,
    stream: FrameStream,
    holdings: Mutex<Holdings>,
    long_reads: LongReadObserver,
}

impl Guest {
    /// Queues a request in the guest's name, past the bounds of the inbox: the holdings bound these.
    fn release(&self, body: RequestBody) {
        let input =
            ReplicaInput::Client { client: NOBODY, owner: SESSION_OWNER, request: Request { id: 0, body } };
        let _stopped_already = self.node.inbox.push(InboxLane::Internal, input);
    }

    /// Adds a response to the `frames` that are sent next.
    fn append_response(&self, frames: &mut Vec<u8>, response: &Response) {
        self.long_reads.on_response(response);
        if let Err(error) = append_frame(frames, response) {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            let _always_fits = append_frame(frames, &Response { id: response.id, body });
        }
    }

    fn has_room(&self) -> bool {
        lock(&self.holdings).has_room() && self.stream.unsent_bytes() < UNREAD_BYTES_MAX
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
        let is_awaited = !holdings.has_room() || holdings.has_left;
        for mut response in responses {
            if let Some(surplus) = holdings.on_response(&response) {
                self.release(surplus);
            }
            if unread + frames.len() >= UNREAD_BYTES_MAX && is_response_to_read(&response) {
                response.body = Err(Refusal::Busy);
            }
            self.append_response(&mut frames, &response);
        }
        drop(holdings);
        self.stream.send(&frames);
        if is_awaited {
            self.stream.progress.notify_one();
        }
    }
}

/// A guest among the node's clients, until this is dropped.
struct GuestConnection {
    guest: Arc<Guest>,
    client: ClientId,
    permissions: ClientPermissions,
}

impl GuestConnection {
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

    /// Serves requests until the guest leaves, or sends something else.
    async fn receive_requests(&self) -> io::Result<()> {
        let stream = &self.guest.stream;
        let mut reader = FrameReader::default();
        loop {
            reader.wait_for_frame(stream).await?;
            while !self.guest.has_room() {
                stream.progress.notified().await;
            }
            let mut answers = Vec::new();
            while answers.len() < ANSWER_BYTES_PER_SEND
                && lock(&self.guest.holdings).has_room()
                && let Some(frame) = reader.next_frame()?
            {
                let request = decode_request(frame).map_err(io::Error::other)?;
                self.serve(request, frame.len(), &mut answers)?;
                tokio::task::coop::consume_budget().await;
            }
            if !answers.is_empty() {
                stream.send(&answers);
            }
        }
    }

    /// Queues a request that was `length` bytes long, or adds its response to `answers`.
    fn serve(&self, request: Request, length: usize, answers: &mut Vec<u8>) -> io::Result<()> {
        let Guest { node, holdings, long_reads, .. } = &*self.guest;
        long_reads.on_request(&request);
        let ids = request.response_ids();
        let answer = match self.permissions.check_guest(&request.body) {
            Ok(()) => node.shelf.serve(&request.body).map(Ok),
            Err(refusal) => Some(Err(refusal)),
        };
        // A transaction of many short parts takes more memory than its encoding.
        let length = length.max(request.approximate_len());
        let admission = answer.map_or_else(|| lock(holdings).admit(&request, length), Admission::Answered);
        match admission {
            Admission::Admitted => {
                if let Err(refusal) = submit_request(&node.inbox, self.client, SESSION_OWNER, request, length)
                {
                    node.clients.refuse(self.client, ids, &refusal);
                }
            }
            Admission::Answered(body @ Ok(_)) => {
                self.guest.append_response(answers, &Response { id: request.id, body })
            }
            Admission::Answered(refusal) => {
                for id in ids {
                    self.guest.append_response(answers, &Response { id, body: refusal.clone() });
                }
            }
            Admission::RepeatedId => return Err(io::Error::other("two requests have one id")),
        }
        Ok(())
    }

    /// Only for a guest that has left. One whose host closes goes on with its session at the next host.
    async fn release_holdings(&self) {
        let guest = &self.guest;
        guest.stream.shut_down();
        lock(&guest.holdings).has_left = true;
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
