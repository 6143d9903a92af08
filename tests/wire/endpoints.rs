//! Nodes and clients that write down what happens to them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::*;
use support::{DEADLINE, free_address, pause_blocking};
use tokio::runtime::Runtime;

/// A timeout that no test reaches.
pub(crate) const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Limits whose timeouts never fire, so that a stalled machine loses no connection. A dial to an address where no node
/// listens does not end either.
pub(crate) fn limits_without_timeouts() -> TransportLimits {
    TransportLimits {
        handshake: UNREACHABLE_TIMEOUT,
        idle: UNREACHABLE_TIMEOUT,
        request_patience: UNREACHABLE_TIMEOUT,
        snapshot_stall: UNREACHABLE_TIMEOUT,
        ..TransportLimits::default()
    }
}

pub(crate) const TEST_FRAME_KIND: u8 = frame::FIRST_USER_KIND;

pub(crate) type SnapshotAcceptor = Box<dyn Fn(SnapshotOffer) -> Result<SnapshotAccept, String> + Send + Sync>;

/// A peer handler that passes events on, and whose answers a test may choose.
pub(crate) struct TestHandler {
    hello: Bytes,
    /// Every hello that it was asked to check.
    pub(crate) checked_hellos: Mutex<Vec<(u64, Bytes, Option<String>)>>,
    pub(crate) seeks_peers: AtomicBool,
    pub(crate) doubts_connections: AtomicBool,
    events: Mutex<Sender<TransportEvent>>,
    refuse_hello: Mutex<Option<String>>,
    refuse_rivals: Option<String>,
    snapshot: SnapshotAcceptor,
    rivals: Mutex<Sender<[PeerProcess; 2]>>,
}

impl PeerHandler for TestHandler {
    fn hello(&self, _: u64, _: SocketAddr) -> Bytes {
        self.hello.clone()
    }

    fn seeks_peers(&self) -> bool {
        self.seeks_peers.load(Ordering::Relaxed)
    }

    fn doubts_connection(&self, _: u64) -> bool {
        self.doubts_connections.load(Ordering::Relaxed)
    }

    fn check_peer(&self, peer: u64, name: &PeerProcess, dialled: Option<&str>) -> Result<(), String> {
        self.checked_hellos.lock().unwrap().push((peer, name.hello.clone(), dialled.map(str::to_owned)));
        self.check_hello(peer, &name.hello)
    }

    fn check_hello(&self, _: u64, _: &[u8]) -> Result<(), String> {
        match &*self.refuse_hello.lock().unwrap() {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        }
    }

    fn event(&self, event: TransportEvent) -> Result<(), String> {
        if let TransportEvent::Frame { payload, .. } = &event
            && &payload[..] == b"panic"
        {
            panic!("on purpose");
        }
        if let TransportEvent::Frame { payload, .. } = &event
            && &payload[..] == b"nonsense"
        {
            return Err("nonsense is no message".into());
        }
        // A test that is over hears no more.
        let _ = self.events.lock().unwrap().send(event);
        Ok(())
    }

    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        (self.snapshot)(offer)
    }

    fn is_another(&self, _: u64, standing: &PeerProcess, newer: &PeerProcess) -> Result<bool, String> {
        match &self.refuse_rivals {
            Some(reason) => Err(reason.clone()),
            None => Ok(standing.hello != newer.hello),
        }
    }

    fn rivals(&self, _: u64, rivals: [PeerProcess; 2]) {
        let _ = self.rivals.lock().unwrap().send(rivals);
    }
}

/// Answers each request with itself, from the transport's own task.
pub(crate) struct EchoService;

pub(crate) struct EchoSession {
    client: CertifiedPeer,
    replies: ReplySender,
    held: Vec<ReceiveCredit>,
}

impl ClientService for EchoService {
    fn connected(
        &self,
        client: CertifiedPeer,
        hello: Bytes,
        replies: ReplySender,
    ) -> Result<(Bytes, Box<dyn ClientSession>), String> {
        if &hello[..] == b"not you" {
            return Err("you said so yourself".into());
        }
        // A real client is refused in the words of release 0.9.0.
        if raftmap::wire::client::ClientHello::decode(&hello).is_ok() {
            return Err(format!("malformed client hello of {} bytes from the network", hello.len()));
        }
        Ok((hello, Box::new(EchoSession { client, replies, held: Vec::new() })))
    }
}

impl ClientSession for EchoSession {
    fn request(&mut self, payload: Bytes, credit: ReceiveCredit) {
        match &payload[..] {
            b"who am i" => self.replies.send(&[self.client.name.role.to_string().into()]),
            b"panic" => panic!("on purpose"),
            // A megabyte for each byte asked.
            [b'm', b'u', b'c', b'h'] => self.replies.send(&[Bytes::from(vec![7; 1 << 20])]),
            [b'h', b'o', b'l', b'd', ..] => {
                self.held.push(credit);
                true
            }
            _ => self.replies.send(&[payload]),
        };
    }
}

/// A running node under test.
pub(crate) struct RunningTransport {
    pub(crate) peers: PeerTransport,
    pub(crate) addr: SocketAddr,
    pub(crate) events: Receiver<TransportEvent>,
    pub(crate) dead: Receiver<String>,
    pub(crate) rivals: Receiver<[PeerProcess; 2]>,
    pub(crate) node: Arc<TestHandler>,
}

/// How a node is to be started; the defaults are a [`limits_without_timeouts`] node that says its id and refuses snapshots.
pub(crate) struct TransportPlan {
    pub(crate) identity: Identity,
    pub(crate) listen: SocketAddr,
    pub(crate) peers: BTreeMap<u64, SocketAddr>,
    pub(crate) limits: TransportLimits,
    pub(crate) hello: Bytes,
    pub(crate) refuse_hello: Option<String>,
    pub(crate) refuse_rivals: Option<String>,
    pub(crate) snapshot: SnapshotAcceptor,
}

impl TransportPlan {
    pub(crate) fn new(identity: Identity, listen: SocketAddr, peers: &[(u64, SocketAddr)]) -> Self {
        TransportPlan {
            hello: format!("hello from {}", identity.role()).into(),
            identity,
            listen,
            peers: peers.iter().copied().collect(),
            limits: limits_without_timeouts(),
            refuse_hello: None,
            refuse_rivals: None,
            snapshot: Box::new(|_| Err("no snapshots here".into())),
        }
    }

    pub(crate) fn start(self, runtime: &Runtime) -> RunningTransport {
        let (events_in, events) = channel();
        let (dead_in, dead) = channel();
        let (rivals_in, rivals) = channel();
        let node = Arc::new(TestHandler {
            hello: self.hello,
            checked_hellos: Mutex::default(),
            seeks_peers: AtomicBool::new(false),
            doubts_connections: AtomicBool::new(false),
            events: Mutex::new(events_in),
            refuse_hello: Mutex::new(self.refuse_hello),
            refuse_rivals: self.refuse_rivals,
            snapshot: self.snapshot,
            rivals: Mutex::new(rivals_in),
        });
        let on_dead = Box::new(move |reason| dead_in.send(reason).unwrap());
        let config = PeerConfig {
            listen: self.listen,
            identity: self.identity,
            peers: self.peers,
            limits: self.limits,
        };
        let peers =
            PeerTransport::start(config, node.clone(), Arc::new(EchoService), on_dead, runtime.handle())
                .unwrap();
        RunningTransport { addr: peers.local_addr().unwrap(), peers, events, dead, rivals, node }
    }
}

impl RunningTransport {
    pub(crate) fn refuse_hello(&self, reason: Option<&str>) {
        *self.node.refuse_hello.lock().unwrap() = reason.map(Into::into);
    }

    pub(crate) fn next_event(&self) -> TransportEvent {
        self.events.recv_timeout(DEADLINE).expect("an event")
    }

    /// The next event, which must be a connection.
    pub(crate) fn expect_connected(&self) -> (u64, Bytes) {
        match self.next_event() {
            TransportEvent::Connected { peer, hello } => (peer, hello),
            other => panic!("{other:?} instead of a connection"),
        }
    }

    /// The next event, which must be the end of a connection.
    pub(crate) fn expect_disconnected(&self) -> u64 {
        match self.next_event() {
            TransportEvent::Disconnected { peer } => peer,
            other => panic!("{other:?} instead of a disconnection"),
        }
    }

    /// The next event, which must be a frame.
    pub(crate) fn expect_frame(&self) -> (u64, TrafficClass, u8, Bytes) {
        match self.next_event() {
            TransportEvent::Frame { peer, class, kind, payload, credit: _ } => (peer, class, kind, payload),
            other => panic!("{other:?} instead of a frame"),
        }
    }

    #[track_caller]
    pub(crate) fn assert_no_event_for(&self, time: Duration) {
        pause_blocking(time);
        match self.events.try_recv() {
            Err(TryRecvError::Empty) => {}
            other => panic!("{other:?} instead of nothing"),
        }
    }
}

pub(crate) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

pub(crate) fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

pub(crate) fn node_identity(authority: &Authority, id: u64) -> Identity {
    authority.issue(&CertificateRole::Node(id)).unwrap()
}

pub(crate) fn client_identity(authority: &Authority, name: &str) -> Identity {
    authority.issue(&CertificateRole::Client(name.into())).unwrap()
}

/// Nodes 1 and 2, connected. Only node 1 dials: a second dial could replace the connection.
pub(crate) fn connected_pair(
    runtime: &Runtime,
    change: impl Fn(u64, &mut TransportPlan),
) -> (RunningTransport, RunningTransport) {
    let authority = Authority::new().unwrap();
    let start = |id, peers: &[_]| {
        let mut plan = TransportPlan::new(node_identity(&authority, id), free_address(), peers);
        change(id, &mut plan);
        plan.start(runtime)
    };
    let two = start(2, &[]);
    let one = start(1, &[(2, two.addr)]);
    assert_eq!(one.expect_connected(), (2, "hello from node/2".into()));
    assert_eq!(two.expect_connected(), (1, "hello from node/1".into()));
    (one, two)
}

/// An event of a client's connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClientEvent {
    Reply(Bytes),
    Closed(String),
}

pub(crate) struct ClientEventForwarder(pub(crate) Sender<ClientEvent>);

impl ReplyHandler for ClientEventForwarder {
    fn reply(&mut self, payload: Bytes) {
        let _ = self.0.send(ClientEvent::Reply(payload));
    }

    fn closed(&mut self, reason: String) {
        let _ = self.0.send(ClientEvent::Closed(reason));
    }
}

/// Connects, and gives what the connection hears.
pub(crate) fn connect(
    runtime: &Runtime,
    identity: Identity,
    addr: SocketAddr,
) -> Result<(ClientConnection, Receiver<ClientEvent>), NodeConnectError> {
    let endpoint = ClientEndpoint::new(identity, limits_without_timeouts(), runtime.handle()).unwrap();
    let (ear, received) = channel();
    let connection =
        runtime.block_on(endpoint.connect(addr, "hi".into(), ClientEventForwarder(ear), DEADLINE))?;
    // The endpoint is kept for the whole test. Its sockets are closed with the runtime.
    std::mem::forget(endpoint);
    Ok((connection, received))
}
