//! A command that writes to a map without a host. It must run the map itself, and must not keep a program out meanwhile, however
//! long it waits for its own input or output.
//!
//! So the command stays a guest, and starts a *stand-in* beside itself: a host that serves no other process. The stand-in listens on
//! the directory's socket as any host does, and so hears of each program that starts. It then hands over, and to the command that is one more
//! takeover.
//!
//! | who connects | the stand-in |
//! |---|---|
//! | a process that may host, of any release | gives way; the command becomes its guest |
//! | a process that [knocks](KNOCK), because it waits to open the map unshared | gives way; the command waits for it to close |
//! | any other guest | ends the connection, as if there were no host |

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmap_process::socket::{AsyncSocket, run_on_socket_thread};
use raftmap_process::{ParentOnly, without_forks};
use raftmap_storage::os::socket::KNOCK;
use tokio::task::JoinSet;

use super::host::accept;
use super::seat::Seat;
use super::stream::FrameStream;
use crate::clerk::Clerk;
use crate::clerk::connection::link::{LocalServer, SendOutcome};
use crate::clerk::machine::ServerClusterInfo;
use crate::node::core::replica::ReplicaInput;
use crate::node::io::inbox::InboxLane;
use crate::node::{Node, StopReason};
use crate::wire::client::Request;
use crate::wire::sharing::{GuestHello, HELLO_BYTES_MAX};

/// The most connections whose first message is awaited. Further ones wait in the backlog.
const CALLERS_MAX: usize = 16;
/// A connection without a message is closed after this time. Its process connects again.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed `accept`, which usually lacks a descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest that a program waits for the command's writes in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A program that waits for the directory.
pub(super) struct WaitingProgram {
    /// It opens the map unshared, so the command must also give up its hold on `LOCK`.
    pub(super) needs_map_alone: bool,
    /// The program waits for as long as this is open, and then tries the locks at once.
    _connection: AsyncSocket<UnixStream>,
}

/// Makes the connection between the command and its stand-in. Returns the command's end first.
pub(super) fn socket_pair() -> io::Result<(ParentOnly<UnixStream>, FrameStream)> {
    let (guest_end, host_end) = without_forks(|| {
        UnixStream::pair().map(|(one, other)| (ParentOnly::adopt(one), ParentOnly::adopt(other)))
    })?;
    guest_end.set_nonblocking(true)?;
    host_end.set_nonblocking(true)?;
    Ok((guest_end, FrameStream::new(AsyncSocket::new(host_end)?)))
}

/// Runs `serve_command` until the command leaves, a program wants the directory, or the node stops by itself. Then stops the node and
/// releases the directory. Returns that program, and the node's fault.
pub(super) async fn serve(
    node: Node,
    seat: Seat,
    mut doorkeeper: Doorkeeper,
    gate: RequestGate,
    serve_command: impl Future<Output = ()> + Send + 'static,
) -> (Option<WaitingProgram>, Option<StopReason>) {
    // A task of its own goes on sending responses during the handover.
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
            let _ended_already = node.shared.inbox.push(InboxLane::Internal, ReplicaInput::HandOver);
        }
        None => _ = node.stop().await,
    }

    let fault = node.stop_reason().await;
    drop(seat);
    command.shutdown().await;
    (program, fault)
}

/// Holds back the command's requests before a handover, so that no write is in doubt. A program that opens the map unshared ends all
/// sessions, and nobody could then tell the outcome of such a write.
#[derive(Clone)]
pub(super) struct RequestGate {
    command: Clerk,
    is_closed: Arc<AtomicBool>,
}

impl RequestGate {
    pub(super) fn new(command: Clerk) -> Self {
        Self { command, is_closed: Arc::default() }
    }

    /// Returns `link` with this gate in front of it.
    pub(super) fn in_front_of(self, link: Arc<dyn LocalServer>) -> Arc<dyn LocalServer> {
        Arc::new(GatedLink { link, is_closed: self.is_closed })
    }

    /// Lets no further request pass, and waits for the responses to the writes that have passed.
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

struct GatedLink {
    link: Arc<dyn LocalServer>,
    is_closed: Arc<AtomicBool>,
}

impl LocalServer for GatedLink {
    /// The client sends a request that was held back again, in the end to the next host.
    fn send(&self, request: Request) -> SendOutcome {
        if self.is_closed.load(Ordering::SeqCst) { SendOutcome::Busy } else { self.link.send(request) }
    }

    fn cluster_info(&self) -> ServerClusterInfo {
        self.link.cluster_info()
    }
}

/// Listens for programs on behalf of a stand-in.
#[derive(Default)]
pub(super) struct Doorkeeper {
    /// The connections of other processes, until their first message.
    callers: JoinSet<Option<WaitingProgram>>,
}

impl Doorkeeper {
    /// Accepts connections until a program wants the directory. Cancel safe.
    pub(super) async fn wait_for_program(&mut self, listener: &AsyncSocket<UnixListener>) -> WaitingProgram {
        loop {
            tokio::select! {
                accepted = accept(listener), if self.callers.len() < CALLERS_MAX => match accepted {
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

/// Reads the first message of another process. `None`: it is no program that could run the map.
async fn identify_caller(socket: AsyncSocket<UnixStream>) -> Option<WaitingProgram> {
    let mut bytes = [0; HELLO_BYTES_MAX];
    let read = socket.read(|socket| Ok(rustix::io::read(socket, &mut bytes)?));
    let length = tokio::time::timeout(MESSAGE_TIMEOUT, read).await.ok()?.ok()?;
    let message = bytes.get(..length)?;

    let needs_map_alone = message == KNOCK;
    let may_host = GuestHello::decode(message).is_some_and(|hello| hello.may_host);
    (needs_map_alone || may_host).then_some(WaitingProgram { needs_map_alone, _connection: socket })
}
