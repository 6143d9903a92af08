//! `raftmap::net`: identities, the relay, frames, and a transport of one's own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raftmap::net::frame::{self, Decoder, Frame, FrameError};
use raftmap::net::relay::{Counts, Relay, SOURCES_MAX, Weather};
use raftmap::net::{
    Authority, Certified, Class, ClientConnection, ClientEndpoint, ClientService, ClientSession, ClusterId,
    ConnectError, Credit, Event, Identity, IdentityError, Limits, LimitsError, Name, OnDead, OutOfReach,
    PeerConfig, PeerHandler, Peers, Refusal, ReplyHandler, ReplySender, Role, SendError, SnapshotAccept,
    SnapshotError, SnapshotOffer, SnapshotReport, SnapshotWriter, StartError, Stats, TlsError,
};
use support::{DEADLINE, eventually, free_addresses, within_deadline};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

const TEN_SECONDS: Duration = Duration::from_secs(10);

/// Timeouts that a busy machine does not reach.
fn long_timeouts() -> Limits {
    Limits { handshake: DEADLINE, idle: 2 * DEADLINE, snapshot_stall: DEADLINE, ..Limits::default() }
}

fn describe_identity_error(error: &IdentityError) -> String {
    match error {
        IdentityError::Io { action, path, source } => format!("{action} {path:?} {source}"),
        IdentityError::Exists { path } => format!("{path:?}"),
        IdentityError::Permissions { path, mode, wanted } => format!("{path:?} {mode} {wanted}"),
        IdentityError::Owner { path, owner, user } => format!("{path:?} {owner} {user}"),
        IdentityError::Malformed { path, what, why } => format!("{path:?} {what} {why}"),
        IdentityError::ClientName { name } => name.clone(),
        IdentityError::NodeId => "0".into(),
        IdentityError::WrongRole { path, found, wanted } => format!("{path:?} {found} {wanted}"),
        IdentityError::Needed { addr, command } => format!("{addr} {command}"),
        IdentityError::Make(source) => source.to_string(),
    }
}

#[test]
fn the_released_api_creates_and_loads_identities() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let cluster: ClusterId = raftmap::net::new_cluster(&path("ca")).unwrap();
    raftmap::net::issue_node(&path("ca"), 1, &path("node")).unwrap();
    raftmap::net::issue_client(&path("ca"), "app", &path("app")).unwrap();
    assert!(
        describe_identity_error(&raftmap::net::issue_client(&path("ca"), "a b", &path("b")).unwrap_err())
            == "a b"
    );

    let node = Identity::load(&path("node")).unwrap();
    assert_eq!((node.role(), node.cluster(), node.fingerprint().len()), (&Role::Node(1), cluster, 32));
    let Name { cluster: found, role } = node.name().clone();
    assert_eq!((found, role.to_string()), (cluster, "node/1".to_owned()));
    assert_eq!(node.name().to_string().parse::<Name>(), Ok(Name { cluster, role }));
    assert_eq!(cluster.to_string().parse::<ClusterId>(), Ok(ClusterId(cluster.0)));
    let address: SocketAddr = "192.0.2.1:7001".parse().unwrap();
    assert!(!raftmap::net::is_loopback(address));
    let other = Identity::resolve(Some(&path("app")), address, &Role::Node(1)).unwrap_err();
    assert!(matches!(other, IdentityError::WrongRole { .. }), "{}", describe_identity_error(&other));
    let development = raftmap::net::dev_identity(&Role::Client("me".into())).unwrap();
    assert!(matches!(development.role(), Role::Client(name) if name == "me"));

    let authority: Authority = Authority::load(&path("ca")).unwrap();
    assert_eq!((authority.cluster(), authority.issue(&Role::Node(2)).unwrap().cluster()), (cluster, cluster));
    authority.issue_to(&Role::Node(3), &path("three")).unwrap();
    Authority::new().unwrap().save(&path("another")).unwrap();
    assert_eq!(raftmap::net::identity::SERVER_NAME, "node.raftmap");
}

#[tokio::test]
async fn the_released_relay_api_duplicates_and_drops_datagrams() {
    let target = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let relay = Relay::bind("127.0.0.1:0".parse().unwrap(), target.local_addr().unwrap(), 7).await.unwrap();
    assert_eq!(relay.target(), target.local_addr().unwrap());
    let doubled = Weather {
        cut: false,
        delay: Duration::from_millis(1),
        jitter: Duration::ZERO,
        lost_per_mille: 0,
        doubled_per_mille: 1_000,
        held_per_mille: 0,
    };
    relay.set_there(doubled);
    relay.set_back(Weather { cut: true, ..Weather::default() });
    assert_eq!(relay.weather(), (doubled, Weather::CUT));
    let source = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    source.send_to(b"hello", relay.address()).await.unwrap();
    let mut received = [0; 16];
    for _ in 0..2 {
        assert_eq!(within_deadline(target.recv_from(&mut received)).await.unwrap().0, 5);
    }
    eventually("both datagrams to be counted", async || relay.counts().0.went == 2).await;
    let (there, back): (Counts, Counts) = relay.counts();
    let Counts { came, went, cut, lost, doubled, delayed: _, held, overflowed } = there;
    assert_eq!((came, went, cut, lost, doubled, held, overflowed), (1, 2, 0, 0, 1, 0, 0));
    assert_eq!(back, Counts::default());
    assert_eq!(SOURCES_MAX, 512);
}

#[test]
fn the_released_api_encodes_and_decodes_frames() {
    let parts = [Bytes::from_static(b"in "), Bytes::from_static(b"parts")];
    let header = frame::header(frame::FIRST_USER_KIND, &parts).unwrap();
    let mut decoder = Decoder::new(16..=16, 100);
    decoder.extend(&header);
    assert_eq!((header.len(), decoder.begun(), decoder.next()), (frame::HEADER_LEN, Ok(Some(8)), Ok(None)));
    match decoder.finish().unwrap_err() {
        FrameError::Truncated(length) => assert_eq!(length, 16),
        FrameError::Magic(_) | FrameError::Version(_) | FrameError::Kind(_) | FrameError::Reserved(_) => {
            panic!()
        }
        FrameError::Length { kind, length, limit } => panic!("{kind} {length} {limit}"),
        FrameError::Checksum { kind, found, claimed } => panic!("{kind} {found} {claimed}"),
    }
    parts.iter().for_each(|part| decoder.extend(part));
    assert_eq!(decoder.next(), Ok(Some(Frame { kind: 16, payload: "in parts".into() })));
    decoder.accept(17..=17, 4);
    decoder.extend(&header);
    assert_eq!(decoder.next(), Err(FrameError::Kind(16)));
}

/// A node that tells what it hears, and gives clients back what they say.
struct EchoHandler(mpsc::UnboundedSender<String>);

impl PeerHandler for EchoHandler {
    fn hello(&self, _peer: u64) -> Bytes {
        "hello".into()
    }

    fn check_hello(&self, _peer: u64, hello: &[u8]) -> Result<(), String> {
        if hello == b"hello" { Ok(()) } else { Err("what?".into()) }
    }

    fn event(&self, event: Event) -> Result<(), String> {
        let reported = match event {
            Event::Connected { peer, hello } => format!("{peer} says {hello:?}"),
            Event::Disconnected { peer } => format!("{peer} is gone"),
            Event::Frame { peer, class, kind, payload, credit } => {
                let _: Credit = credit;
                match class {
                    Class::Urgent => format!("{peer}: {kind} {payload:?}"),
                    Class::Log => format!("{peer} logs {kind} {payload:?}"),
                }
            }
        };
        self.0.send(reported).map_err(|error| error.to_string())
    }

    fn snapshot(&self, offer: SnapshotOffer) -> Result<SnapshotAccept, String> {
        let SnapshotOffer { peer: 1, announcement: _, length: 8 } = offer else {
            return Err("not this one".into());
        };
        Ok(SnapshotAccept { offset: 2, writer: Box::new(RecordingSnapshotWriter(self.0.clone())) })
    }
}

struct RecordingSnapshotWriter(mpsc::UnboundedSender<String>);

impl SnapshotWriter for RecordingSnapshotWriter {
    fn chunk(&mut self, bytes: Bytes) -> Result<(), String> {
        self.0.send(format!("takes {bytes:?}")).map_err(|error| error.to_string())
    }

    fn finish(self: Box<Self>) -> Result<(), String> {
        Ok(())
    }
}

impl ClientService for EchoHandler {
    fn connected(
        &self,
        client: Certified,
        hello: Bytes,
        replies: ReplySender,
    ) -> Result<(Bytes, Box<dyn ClientSession>), String> {
        let Certified { name, fingerprint: _ } = client;
        assert!(matches!(name.role, Role::Client(_)) && replies.is_open());
        Ok((hello, Box::new(EchoSession(replies))))
    }
}

struct EchoSession(ReplySender);

impl ClientSession for EchoSession {
    fn request(&mut self, payload: Bytes, credit: Credit) {
        drop(credit);
        assert!(self.0.send(std::slice::from_ref(&payload)));
        let tried: Result<(), SendError> = self.0.try_send(&[payload]);
        tried.unwrap();
    }
}

struct ReplyRecorder(mpsc::UnboundedSender<String>);

impl ReplyHandler for ReplyRecorder {
    fn reply(&mut self, payload: Bytes) {
        self.0.send(format!("{payload:?}")).unwrap();
    }

    fn closed(&mut self, reason: String) {
        let _gone = self.0.send(reason);
    }
}

struct PeerPair {
    peers: [Peers; 2],
    /// The events of the second peer.
    events: mpsc::UnboundedReceiver<String>,
}

impl PeerPair {
    fn start(ca: &Path) -> Self {
        let addresses: BTreeMap<u64, SocketAddr> = free_addresses(2);
        let authority = Authority::load(ca).unwrap();
        let (sender, received) = mpsc::unbounded_channel();
        let ears = Mutex::new(vec![sender, mpsc::unbounded_channel().0]);
        let start = |id| {
            let identity = authority.issue(&Role::Node(id)).unwrap();
            let config = PeerConfig {
                listen: addresses[&id],
                identity,
                peers: addresses.clone(),
                limits: long_timeouts(),
            };
            let mut ears = ears.lock().unwrap();
            // The first one's ears are deaf, and its events are refused for it: it hears nothing but the hello.
            let echo = Arc::new(EchoHandler(ears.pop().unwrap()));
            let on_dead: OnDead = Box::new(|reason| panic!("{reason}"));
            let started: Result<Peers, StartError> =
                Peers::start(config, echo.clone(), echo, on_dead, &Handle::current());
            started.unwrap()
        };
        Self { peers: [start(1), start(2)], events: received }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_can_use_the_released_transport_api_directly() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca");
    raftmap::net::new_cluster(&ca).unwrap();
    let mut pair = PeerPair::start(&ca);
    let mut hear = async || within_deadline(pair.events.recv()).await.unwrap();
    assert_eq!(hear().await, "1 says b\"hello\"");
    let [one, two] = &pair.peers;
    eventually("a connection", async || one.is_connected(2)).await;
    assert!(one.send(2, Class::Urgent, frame::FIRST_USER_KIND, &["vote".into()]));
    assert_eq!(hear().await, "1: 16 b\"vote\"");
    let (sender, mut reports) = mpsc::unbounded_channel();
    let report = Box::new(move |report: SnapshotReport| {
        if let SnapshotReport::Ended(result) = report {
            sender.send(result).unwrap();
        }
    });
    one.send_snapshot(2, "map".into(), "snapshot".into(), report).unwrap();
    assert_eq!(hear().await, "takes b\"apshot\"");
    assert_eq!(within_deadline(reports.recv()).await, Some(Ok(())));
    let unknown = one.send_snapshot(7, "map".into(), "snapshot".into(), Box::new(|_| {}));
    assert_eq!(unknown, Err(SnapshotError::NotConnected));
    eventually("the snapshot to be counted", async || two.stats().snapshots_received > 0).await;
    let stats: Stats = two.stats();
    assert!(stats.peer_connections > 0 && stats.snapshots_received == 1, "{stats:?}");

    check_client_request(
        two.local_addr().unwrap(),
        Authority::load(&ca).unwrap().issue(&Role::Client("app".into())).unwrap(),
    )
    .await;
    one.shutdown().await;
    assert_eq!(hear().await, "1 is gone");
}

async fn check_client_request(server: SocketAddr, identity: Identity) {
    let made: Result<ClientEndpoint, TlsError> =
        ClientEndpoint::new(identity, long_timeouts(), &Handle::current());
    let endpoint = made.unwrap();
    let (sender, mut received) = mpsc::unbounded_channel();
    let connected: Result<ClientConnection, ConnectError> =
        endpoint.connect(server, "it is me".into(), ReplyRecorder(sender), DEADLINE).await;
    let connection = connected.unwrap();
    assert_eq!((connection.node(), connection.hello().as_ref()), (2, &b"it is me"[..]));
    connection.send(&["who".into(), " else?".into()]).unwrap();
    for _ in 0..2 {
        assert_eq!(within_deadline(received.recv()).await.unwrap(), "b\"who else?\"");
    }
    assert!(connection.is_open());
    connection.close();
    within_deadline(received.recv()).await.unwrap();
}

/// Those that can be matched in full.
#[test]
fn released_transport_errors_keep_their_variants() {
    let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let connect = |error: ConnectError| match error {
        ConnectError::Timeout { addr, timeout } => format!("{addr} {timeout:?}"),
        ConnectError::Refused { addr, reason } => format!("{addr} {reason}"),
        ConnectError::Stranger { addr, refusal } => match refusal {
            Refusal::Cluster { theirs, ours } => format!("{addr} {theirs} {ours}"),
            Refusal::Role { found, wanted } => format!("{addr} {found} {wanted}"),
            Refusal::Name(why) => why,
            Refusal::Protocol => "protocol".into(),
        },
        ConnectError::OutOfReach(reach) => {
            let _: &OutOfReach = &reach;
            reach.to_string()
        }
        ConnectError::Socket { addr, source } => format!("{addr} {source}"),
        ConnectError::Dead => "dead".into(),
    };
    assert_eq!(connect(ConnectError::Timeout { addr: address, timeout: TEN_SECONDS }), "127.0.0.1:1 10s");
    assert_eq!(connect(ConnectError::Stranger { addr: address, refusal: Refusal::Protocol }), "protocol");
    let send = |error| match error {
        SendError::Closed => 1,
        SendError::Busy => 2,
    };
    assert_eq!(send(SendError::Busy), 2);
    let snapshot = |error| match error {
        SnapshotError::NotConnected | SnapshotError::Busy => String::new(),
        SnapshotError::Refused(why) | SnapshotError::Lost(why) => why,
        SnapshotError::Stalled(time) => format!("{time:?}"),
    };
    assert_eq!(snapshot(SnapshotError::Stalled(TEN_SECONDS)), "10s");
    let start = |error| match error {
        StartError::Limits(limits) => {
            let _: &LimitsError = &limits;
            limits.to_string()
        }
        StartError::NotANode(role) => role.to_string(),
        StartError::Identity(TlsError::Rustls(_) | TlsError::Root(_) | TlsError::Initial(_)) => {
            "identity".into()
        }
        StartError::Bind { addr, source } => format!("{addr} {source}"),
    };
    assert_eq!(start(StartError::NotANode(Role::Client("app".into()))), "client/app");
    let contradiction = Limits { idle: Duration::ZERO, ..Limits::default() }.validate().unwrap_err();
    assert!(start(contradiction.into()).contains("idle"));
}

#[test]
fn transport_limits_keep_their_released_fields() {
    let Limits {
        handshake,
        idle,
        keep_alive,
        backoff_min,
        backoff_max,
        urgent_queue,
        log_queue,
        urgent_frame,
        log_frame,
        request_frame,
        reply_frame,
        request_queue,
        reply_queue,
        request_credit,
        all_requests_credit,
        request_patience,
        request_pace,
        large_requests,
        clients,
        handshakes,
        socket_buffer,
        segmentation_offload,
        snapshot_stall,
        snapshot_verdict,
    } = Limits::default();
    let limits = Limits {
        handshake,
        idle,
        keep_alive,
        backoff_min,
        backoff_max,
        urgent_queue,
        log_queue,
        urgent_frame,
        log_frame,
        request_frame,
        reply_frame,
        request_queue,
        reply_queue,
        request_credit,
        all_requests_credit,
        request_patience,
        request_pace,
        large_requests,
        clients,
        handshakes,
        socket_buffer,
        segmentation_offload,
        snapshot_stall,
        snapshot_verdict,
    };
    assert_eq!(limits.validate(), Ok(()));
    let Stats {
        peer_connections,
        peer_replaced,
        dials_failed,
        refused,
        handshakes_turned_away,
        dropped_unconnected,
        dropped_full,
        malformed,
        client_connections,
        clients_turned_away,
        slow_readers,
        slow_senders,
        snapshots_sent,
        snapshots_refused,
        snapshots_received,
    } = Stats::default();
    let counted = [
        peer_connections,
        peer_replaced,
        dials_failed,
        refused,
        handshakes_turned_away,
        dropped_unconnected,
        dropped_full,
        malformed,
        client_connections,
        clients_turned_away,
        slow_readers,
        slow_senders,
        snapshots_sent,
        snapshots_refused,
        snapshots_received,
    ];
    assert_eq!(counted, [0; 15]);
}
