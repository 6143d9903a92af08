//! Lets the `raftmap` command write to a map that has no [host](crate::hosting::sharing).
//!
//! The command must then run the map itself. But it may wait for its own input or output for any length of time, and
//! must not keep a program out of the directory meanwhile. So the command stays a guest, and starts a *stand-in* in its
//! own process: a host that serves no other process.
//!
//! The stand-in listens on the directory's socket like any host, so it hears of each program that starts. It then
//! *gives way*: it finishes the command's writes, stops its node, and releases the directory. To the command's client,
//! that is an ordinary change of host.
//!
//! | who connects | what the stand-in does |
//! |---|---|
//! | a process that may host | gives way; the command becomes its guest |
//! | a process of another protocol | refuses it |
//! | a process that sends [`KNOCK`], because it waits to open the map unshared | gives way; the command waits |
//! | any other guest | ends the connection, as if there were no host |

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap_process::socket::{AsyncSocket, run_on_socket_thread};
use raftmap_process::{ParentOnly, without_forks};
use raftmap_storage::os::socket::KNOCK;
use tokio::task::JoinSet;

use super::host::accept_hello;
use super::listener::Listener;
use super::seat::Seat;
use super::stream::FrameStream;
use crate::clerk::Clerk;
use crate::clerk::connection::link::{LocalServer, SendOutcome};
use crate::clerk::machine::ServerClusterInfo;
use crate::replica::machine::ReplicaInput;
use crate::replica::stop::StopReason;
use crate::server::running::RunningNode;
use crate::wire::client::Request;
use crate::wire::sharing::HELLO_BYTES_MAX;

/// The most connections whose first message is awaited at once. Further connections wait in the socket's backlog.
const CALLERS_MAX: usize = 16;

/// The time after which a connection without a message is closed. Its process then connects again.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The longest that a program has to wait for the command's writes in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the stand-in checks whether the command's writes in flight have ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A program that waits for the directory.
pub(super) struct WaitingProgram {
    /// Whether the program opens the map unshared. The command must then also release its lock on the file `LOCK`.
    pub(super) needs_map_alone: bool,
    /// The program's connection. The program waits while it is open, and tries the locks as soon as it is closed.
    _connection: FrameStream,
}

/// Why a stand-in has ended. If both fields are `None`, the command has left.
pub(super) struct StandInEnd {
    /// The program that wants the directory, if any.
    pub(super) program: Option<WaitingProgram>,
    /// The reason if the stand-in's node has stopped by itself.
    pub(super) fault: Option<StopReason>,
}

/// Creates the connection between the command and its stand-in. Returns the command's end, and then the stand-in's end.
pub(super) fn socket_pair() -> io::Result<(ParentOnly<UnixStream>, FrameStream)> {
    let (guest_end, host_end) = without_forks(|| {
        UnixStream::pair().map(|(one, other)| (ParentOnly::adopt(one), ParentOnly::adopt(other)))
    })?;

    guest_end.set_nonblocking(true)?;
    host_end.set_nonblocking(true)?;
    Ok((guest_end, FrameStream::new(AsyncSocket::new(host_end)?)))
}

/// Runs the stand-in until the command leaves, a program wants the directory, or the node stops by itself. Then stops
/// the node and releases the directory. `serve_command` is the future that serves the command's connection.
pub(super) async fn serve(
    node: RunningNode,
    seat: Seat,
    mut doorkeeper: Doorkeeper,
    gate: RequestGate,
    serve_command: impl Future<Output = ()> + Send + 'static,
) -> StandInEnd {
    // Serve the command in a separate task, so that its responses keep flowing while the stand-in gives way.
    let mut command = JoinSet::new();
    command.spawn(run_on_socket_thread(serve_command));

    let program = tokio::select! {
        program = doorkeeper.wait_for_program(&seat.listener) => Some(program),
        _ = command.join_next() => None,
        _ = node.stop_reason() => None,
    };

    match program {
        Some(_) => {
            gate.close_and_drain().await;
            node.link.tell(ReplicaInput::HandOver);
        }
        None => _ = node.stop().await,
    }

    // Release the locks before disconnecting the command, as any host does.
    let fault = node.stop_reason().await;
    drop(seat);
    command.shutdown().await;
    StandInEnd { program, fault }
}

/// Holds back the command's requests before the stand-in gives way, so that no write is left with an unknown outcome. A
/// program that opens the map unshared ends all sessions, and after that nobody could tell whether such a write was
/// applied.
#[derive(Clone)]
pub(super) struct RequestGate {
    /// The command's client.
    command: Clerk,
    /// Whether requests are held back.
    is_closed: Arc<AtomicBool>,
}

impl RequestGate {
    /// Creates an open gate for the client `command`.
    pub(super) fn new(command: Clerk) -> Self {
        Self { command, is_closed: Arc::default() }
    }

    /// Returns a link that passes requests to `link` for as long as this gate is open.
    pub(super) fn in_front_of(self, link: Arc<dyn LocalServer>) -> Arc<dyn LocalServer> {
        Arc::new(GatedLink { link, is_closed: self.is_closed })
    }

    /// Closes the gate, and waits for the responses to the writes that have passed it, for at most [`DRAIN_TIMEOUT`].
    async fn close_and_drain(&self) {
        self.is_closed.store(true, Ordering::SeqCst);

        let drained = async {
            while self.command.has_writes_in_flight() {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        let _the_program_comes_first = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    }
}

/// The command's link to its stand-in, behind a [`RequestGate`].
struct GatedLink {
    link: Arc<dyn LocalServer>,
    is_closed: Arc<AtomicBool>,
}

impl LocalServer for GatedLink {
    /// Reports `Busy` once the gate is closed. The client then retries the request, which in the end goes to the next
    /// host.
    fn send(&self, request: Request) -> SendOutcome {
        if self.is_closed.load(Ordering::SeqCst) { SendOutcome::Busy } else { self.link.send(request) }
    }

    fn cluster_info(&self) -> ServerClusterInfo {
        self.link.cluster_info()
    }
}

/// Accepts connections on the stand-in's socket, and picks out the programs that want the directory.
#[derive(Default)]
pub(super) struct Doorkeeper {
    /// A task for each connection whose first message has not arrived yet.
    callers: JoinSet<Option<WaitingProgram>>,
}

impl Doorkeeper {
    /// Accepts connections until a program wants the directory. Cancel safe.
    pub(super) async fn wait_for_program(&mut self, listener: &Listener) -> WaitingProgram {
        loop {
            tokio::select! {
                accepted = listener.next_connection(), if self.callers.len() < CALLERS_MAX => match accepted {
                    Ok(socket) => _ = self.callers.spawn(identify_caller(socket)),
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                },
                Some(called) = self.callers.join_next() => if let Ok(Some(program)) = called {
                    return program;
                },
            }
        }
    }
}

/// Reads the first message of a connection. Returns `None` unless it arrives in time, and is from a program that could
/// run the map.
async fn identify_caller(socket: AsyncSocket<UnixStream>) -> Option<WaitingProgram> {
    let mut bytes = [0; HELLO_BYTES_MAX];
    let read = socket.read(|socket| Ok(rustix::io::read(socket, &mut bytes)?));
    let length = tokio::time::timeout(MESSAGE_TIMEOUT, read).await.ok()?.ok()?;
    let message = bytes.get(..length)?;

    let needs_map_alone = message == KNOCK;
    let stream = FrameStream::new(socket);
    let may_host = accept_hello(&stream, message).is_some_and(|hello| hello.may_host);
    (needs_map_alone || may_host).then_some(WaitingProgram { needs_map_alone, _connection: stream })
}
