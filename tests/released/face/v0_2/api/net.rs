//! `raftmap::net`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::net::SocketAddr;
use std::ops::{AddAssign, RangeInclusive};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap::net::{
    AdmitError, Authority, Certified, Class, ClientConnection, ClientEndpoint, ClientService, ClientSession,
    ClusterId, ConnectError, Credit, Event, Fingerprint, Identity, IdentityError, Limits, LimitsError, Name,
    OnDead, OutOfReach, PeerConfig, PeerHandler, Peers, Port, RenewError, ReplyHandler, ReplySender, Rival,
    Role, SendError, SnapshotAccept, SnapshotBody, SnapshotError, SnapshotOffer, SnapshotReport,
    SnapshotWriter, StartError, Stats, TlsError, dev_identity, dev_identity_beside, frame, identity,
    is_loopback, issue_client, issue_node, new_cluster, relay,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use super::{Plain, Shared, Unwinds};

/// The second path of these items.
mod in_identity {
    use raftmap::net::identity::{
        Authority, Certified, ClusterId, Fingerprint, Identity, IdentityError, Name, OutOfReach, Role,
        dev_identity, dev_identity_beside, is_loopback, issue_client, issue_node, new_cluster,
    };
}

const _: usize = frame::HEADER_LEN;
const _: u8 = frame::FIRST_USER_KIND;
const _: &str = identity::SERVER_NAME;
const _: relay::Weather = relay::Weather::CUT;
const _: usize = relay::SOURCES_MAX;
const _: Option<&dyn ReplyHandler> = None;
const _: Option<&dyn PeerHandler> = None;
const _: Option<&dyn SnapshotBody> = None;
const _: Option<&dyn SnapshotWriter> = None;
const _: Option<&dyn ClientService> = None;
const _: Option<&dyn ClientSession> = None;
const _: fn(Box<dyn FnOnce(String) + Send>) -> OnDead = |alias| alias;

functions! {
    fn frame::header(kind: u8, parts: &[Bytes]) -> Option<[u8; 16]>;
    fn frame::Decoder::new(kinds: RangeInclusive<u8>, limit: usize) -> frame::Decoder;
    fn frame::Decoder::accept(this: &mut frame::Decoder, kinds: RangeInclusive<u8>, limit: usize);
    fn frame::Decoder::extend(this: &mut frame::Decoder, bytes: &[u8]);
    fn frame::Decoder::next(this: &mut frame::Decoder) -> Result<Option<frame::Frame>, frame::FrameError>;
    fn frame::Decoder::begun(this: &frame::Decoder) -> Result<Option<usize>, frame::FrameError>;
    fn frame::Decoder::finish(this: &frame::Decoder) -> Result<(), frame::FrameError>;
    fn identity::tcp::TcpTls::load(dir: &Path) -> Result<identity::tcp::TcpTls, identity::tcp::TcpTlsError>;
    fn identity::tcp::TcpTls::checks_clients(this: &identity::tcp::TcpTls) -> bool;
    async identity::tcp::TcpTls::accept(this: &identity::tcp::TcpTls, stream: TcpStream)
        -> io::Result<impl AsyncRead + AsyncWrite + Send + use<>>;
    fn identity::tcp::keep_alive(stream: &TcpStream) -> io::Result<()>;
    fn Authority::new() -> Result<Authority, IdentityError>;
    fn Authority::load(dir: &Path) -> Result<Authority, IdentityError>;
    fn Authority::save(this: &Authority, dir: &Path) -> Result<(), IdentityError>;
    fn Authority::cluster(this: &Authority) -> ClusterId;
    fn Authority::issue(this: &Authority, role: &Role) -> Result<Identity, IdentityError>;
    fn Authority::issue_to(this: &Authority, role: &Role, out: &Path) -> Result<(), IdentityError>;
    fn issue_client(cluster_dir: &Path, name: &str, out: &Path) -> Result<(), IdentityError>;
    fn issue_node(cluster_dir: &Path, id: u64, out: &Path) -> Result<(), IdentityError>;
    fn new_cluster(dir: &Path) -> Result<ClusterId, IdentityError>;
    fn dev_identity(role: &Role) -> Result<Identity, IdentityError>;
    fn dev_identity_beside(data: &Path, role: &Role) -> Result<Identity, IdentityError>;
    fn is_loopback(addr: SocketAddr) -> bool;
    fn identity::drop_authority(dir: &Path) -> Result<ClusterId, identity::ExchangeError>;
    fn identity::new_authority(dir: &Path) -> Result<ClusterId, identity::ExchangeError>;
    fn identity::show(path: &Path) -> Result<identity::Shown, IdentityError>;
    fn Identity::renewed(this: &Identity, dir: &Path) -> Result<Option<Identity>, IdentityError>;
    fn Identity::passes_for(this: &Identity, other: &Identity) -> bool;
    fn Identity::load(dir: &Path) -> Result<Identity, IdentityError>;
    fn Identity::resolve(dir: Option<&Path>, addr: SocketAddr, role: &Role)
        -> Result<Identity, IdentityError>;
    fn Identity::role(this: &Identity) -> &Role;
    fn Identity::cluster(this: &Identity) -> ClusterId;
    fn Identity::name(this: &Identity) -> &Name;
    fn Identity::fingerprint(this: &Identity) -> [u8; 32];
    async relay::Relay::bind(listen: SocketAddr, target: SocketAddr, seed: u64) -> io::Result<relay::Relay>;
    fn relay::Relay::address(this: &relay::Relay) -> SocketAddr;
    fn relay::Relay::target(this: &relay::Relay) -> SocketAddr;
    fn relay::Relay::set_there(this: &relay::Relay, weather: relay::Weather);
    fn relay::Relay::set_back(this: &relay::Relay, weather: relay::Weather);
    fn relay::Relay::set_apart(this: &relay::Relay, source: SocketAddr, there: relay::Weather,
        back: relay::Weather);
    fn relay::Relay::weather(this: &relay::Relay) -> (relay::Weather, relay::Weather);
    fn relay::Relay::weather_of(this: &relay::Relay, source: SocketAddr) -> (relay::Weather, relay::Weather);
    fn relay::Relay::counts(this: &relay::Relay) -> (relay::Counts, relay::Counts);
    fn ClientConnection::send(this: &ClientConnection, parts: &[Bytes]) -> Result<(), SendError>;
    fn ClientConnection::node(this: &ClientConnection) -> u64;
    fn ClientConnection::hello(this: &ClientConnection) -> &Bytes;
    fn ClientConnection::is_open(this: &ClientConnection) -> bool;
    fn ClientConnection::close(this: &ClientConnection);
    fn ClientEndpoint::new(identity: Identity, limits: Limits, runtime: &Handle) -> Result<ClientEndpoint,
        TlsError>;
    fn ClientEndpoint::is_sound(this: &ClientEndpoint) -> bool;
    fn ClientEndpoint::renew(this: &ClientEndpoint, identity: &Identity) -> Result<(), TlsError>;
    local ClientEndpoint::connect(this: &ClientEndpoint, addr: SocketAddr, hello: Bytes, handler: H,
        timeout: Duration) -> Result<ClientConnection, ConnectError> where [H: ReplyHandler];
    async ClientEndpoint::connect(this: &ClientEndpoint, addr: SocketAddr, hello: Bytes,
        handler: impl ReplyHandler, timeout: Duration) -> Result<ClientConnection, ConnectError>;
    fn ConnectError::is_about_identity(this: &ConnectError) -> bool;
    fn Limits::validate(this: &Limits) -> Result<(), LimitsError>;
    fn Peers::start(config: PeerConfig, handler: Arc<dyn PeerHandler>, clients: Arc<dyn ClientService>,
        on_dead: OnDead, runtime: &Handle) -> Result<Peers, StartError>;
    fn Peers::start_on(port: Port, config: PeerConfig, handler: Arc<dyn PeerHandler>,
        clients: Arc<dyn ClientService>, on_dead: OnDead, runtime: &Handle) -> Result<Peers, StartError>;
    fn Peers::renew(this: &Peers, identity: &Identity) -> Result<(), RenewError>;
    fn Peers::meet_again(this: &Peers);
    fn Peers::revoke(this: &Peers, keys: &BTreeSet<[u8; 32]>);
    fn Peers::own_key(this: &Peers) -> Fingerprint;
    fn Peers::keys(this: &Peers) -> BTreeMap<u64, Fingerprint>;
    fn Peers::set(this: &Peers, peers: BTreeMap<u64, Vec<Arc<str>>>);
    fn Peers::seek(this: &Peers, addresses: Vec<Arc<str>>);
    fn Peers::send(this: &Peers, to: u64, class: Class, kind: u8, parts: &[Bytes]) -> bool;
    fn Peers::send_snapshot(this: &Peers, to: u64, announcement: Bytes, body: Bytes,
        report: Box<dyn FnMut(SnapshotReport) + Send>) -> Result<(), SnapshotError>;
    fn Peers::send_snapshot_from(this: &Peers, to: u64, announcement: Bytes, body: Arc<dyn SnapshotBody>,
        report: Box<dyn FnMut(SnapshotReport) + Send>) -> Result<(), SnapshotError>;
    fn Peers::is_connected(this: &Peers, peer: u64) -> bool;
    fn Peers::address(this: &Peers, peer: u64) -> Option<SocketAddr>;
    fn Peers::local_addr(this: &Peers) -> io::Result<SocketAddr>;
    fn Peers::stats(this: &Peers) -> Stats;
    fn Peers::counters(this: &Peers) -> Vec<(&'static str, u64)>;
    async Peers::shutdown(this: &Peers);
    async Port::bind(listen: SocketAddr, limits: &Limits, patience: Duration) -> Result<Port, StartError>;
    fn Port::local_addr(this: &Port) -> io::Result<SocketAddr>;
    fn Rival::new(addr: SocketAddr, hello: Bytes) -> Rival;
    fn ReplySender::send(this: &ReplySender, parts: &[Bytes]) -> bool;
    fn ReplySender::try_send(this: &ReplySender, parts: &[Bytes]) -> Result<(), SendError>;
    fn ReplySender::is_open(this: &ReplySender) -> bool;
}

structs! {
    exhaustive frame::Frame { kind: u8, payload: Bytes }
    exhaustive Fingerprint { 0: [u8; 32] }
    exhaustive ClusterId { 0: [u8; 16] }
    exhaustive Name { cluster: ClusterId, role: Role }
    non_exhaustive identity::Shown { name: Name, fingerprint: Fingerprint, authorities: usize,
        signed_by: Option<usize> }
    exhaustive Certified { name: Name, fingerprint: [u8; 32] }
    exhaustive relay::Counts { came: u64, went: u64, cut: u64, lost: u64, doubled: u64, delayed: u64,
        held: u64, overflowed: u64 }
    exhaustive relay::Weather { cut: bool, delay: Duration, jitter: Duration, lost_per_mille: u16,
        doubled_per_mille: u16, held_per_mille: u16 }
    exhaustive Limits { handshake: Duration, idle: Duration, keep_alive: Duration, backoff_min: Duration,
        backoff_max: Duration, urgent_queue: usize, log_queue: usize, urgent_frame: usize, log_frame: usize,
        request_frame: usize, reply_frame: usize, request_queue: usize, reply_queue: usize,
        request_credit: usize, all_requests_credit: usize, request_patience: Duration, request_pace: usize,
        large_requests: usize, clients: usize, handshakes: usize, socket_buffer: usize,
        segmentation_offload: bool, snapshot_stall: Duration, snapshot_verdict: Duration }
    exhaustive PeerConfig { listen: SocketAddr, identity: Identity, peers: BTreeMap<u64, SocketAddr>,
        limits: Limits }
    non_exhaustive Rival { addr: SocketAddr, hello: Bytes }
    exhaustive SnapshotAccept { offset: u64, writer: Box<dyn SnapshotWriter> }
    exhaustive SnapshotOffer { peer: u64, announcement: Bytes, length: u64 }
    exhaustive Stats { peer_connections: u64, peer_replaced: u64, dials_failed: u64, refused: u64,
        handshakes_turned_away: u64, dropped_unconnected: u64, dropped_full: u64, malformed: u64,
        client_connections: u64, clients_turned_away: u64, slow_readers: u64, slow_senders: u64,
        snapshots_sent: u64, snapshots_refused: u64, snapshots_received: u64 }
}

enums! {
    exhaustive frame::FrameError {
        Magic { 0: [u8; 4] },
        Version { 0: u8 },
        Kind { 0: u8 },
        Reserved { 0: u16 },
        Length { kind: u8, length: u32, limit: usize },
        Checksum { kind: u8, found: u32, claimed: u32 },
        Truncated { 0: usize }
    }
    non_exhaustive identity::ExchangeError {
        UnderWay { path: PathBuf },
        NotBegun { path: PathBuf },
        Full { path: PathBuf },
        Files { 0: IdentityError }
    }
    exhaustive Role { Node { 0: u64 }, Client { 0: String } }
    exhaustive IdentityError {
        Io { action: &'static str, path: PathBuf, source: io::Error },
        Exists { path: PathBuf },
        Permissions { path: PathBuf, mode: u32, wanted: u32 },
        Owner { path: PathBuf, owner: u32, user: u32 },
        Malformed { path: PathBuf, what: &'static str, why: String },
        ClientName { name: String },
        NodeId,
        WrongRole { path: PathBuf, found: Role, wanted: Role },
        Needed { addr: SocketAddr, command: String },
        Make { 0: _ }
    }
    exhaustive ConnectError {
        Timeout { addr: SocketAddr, timeout: Duration },
        Refused { addr: SocketAddr, reason: String },
        Stranger { addr: SocketAddr, refusal: AdmitError },
        OutOfReach { 0: OutOfReach },
        Socket { addr: SocketAddr, source: io::Error },
        Dead
    }
    exhaustive SendError { Closed, Busy }
    exhaustive Class { Urgent, Log }
    exhaustive Event {
        Connected { peer: u64, hello: Bytes },
        Disconnected { peer: u64 },
        Frame { peer: u64, class: Class, kind: u8, payload: Bytes, credit: Credit }
    }
    non_exhaustive RenewError { Strangers { 0: Vec<u64> }, Identity { 0: TlsError } }
    exhaustive SnapshotError {
        NotConnected,
        Busy,
        Refused { 0: String },
        Stalled { 0: Duration },
        Lost { 0: String }
    }
    exhaustive SnapshotReport { Progress { sent: u64 }, Ended { 0: Result<(), SnapshotError> } }
    exhaustive StartError {
        Limits { 0: LimitsError },
        NotANode { 0: Role },
        Identity { 0: TlsError },
        Bind { addr: SocketAddr, source: io::Error }
    }
    exhaustive AdmitError {
        Cluster { theirs: ClusterId, ours: ClusterId },
        Role { found: Role, wanted: String },
        Name { 0: String },
        Protocol
    }
    exhaustive TlsError { Rustls { 0: _ }, Root { 0: _ }, Initial { 0: _ } }
}

traits! {
    ReplyHandler {
        fn reply(&mut self, _: Bytes);
        fn closed(&mut self, _: String);
    } provided {}
    PeerHandler {
        fn hello(&self, _: u64) -> Bytes;
        fn check_hello(&self, _: u64, _: &[u8]) -> Result<(), String>;
        fn event(&self, _: Event) -> Result<(), String>;
        fn snapshot(&self, _: SnapshotOffer) -> Result<SnapshotAccept, String>;
    } provided {
        fn members_may_change(&self) -> bool;
        fn is_another(&self, _: u64, _: &Rival, _: &Rival) -> Result<bool, String>;
        fn connected(&self, _: u64, _: SocketAddr, _: Bytes);
        fn rivals(&self, _: u64, _: [Rival; 2]);
    }
    SnapshotBody {
        fn length(&self) -> u64;
        fn read(&self, _: u64, _: usize) -> Result<Bytes, String>;
    } provided {}
    SnapshotWriter {
        fn chunk(&mut self, _: Bytes) -> Result<(), String>;
        fn finish(self: Box<Self>) -> Result<(), String>;
    } provided {}
    ClientService {
        fn connected(&self, _: Certified, _: Bytes, _: ReplySender) -> Result<(Bytes, Box<dyn ClientSession>),
            String>;
    } provided {}
    ClientSession {
        fn request(&mut self, _: Bytes, _: Credit);
    } provided {}
}

implements! {
    frame::FrameError: [Plain + Copy + StdError];
    frame::Frame: [Plain];
    frame::Decoder: [Shared + Unwinds + Debug];
    identity::tcp::TcpTls: [Shared + Clone + Debug];
    identity::tcp::TcpTlsError: [Shared + Debug + StdError];
    Authority: [Shared + Debug];
    identity::ExchangeError: [Shared + Debug + StdError + From<IdentityError>];
    Fingerprint: [Plain + Copy + Display + Hash + Ord + FromStr<Err = String>];
    ClusterId: [Plain + Copy + Display + Hash + Ord + FromStr<Err = String>];
    Name: [Plain + Display + Hash + Ord + FromStr<Err = String>];
    Role: [Plain + Display + Hash + Ord + FromStr<Err = String>];
    identity::Shown: [Plain];
    IdentityError: [Shared + Debug + StdError];
    OutOfReach: [Plain + StdError];
    Identity: [Shared + Unwinds + Clone + Debug];
    Certified: [Plain];
    relay::Counts: [Plain + AddAssign + Copy + Default];
    relay::Weather: [Plain + Copy + Default];
    relay::Relay: [Shared + Unwinds + Debug];
    ClientConnection: [Shared + Unwinds + Clone + Debug];
    ClientEndpoint: [Shared + Unwinds + Clone + Debug];
    ConnectError: [Shared + Debug + StdError + From<OutOfReach>];
    T: [Send + 'static] where [T: ReplyHandler];
    SendError: [Plain + Copy + StdError];
    Limits: [Shared + Unwinds + Clone + Debug + Default];
    LimitsError: [Shared + Unwinds + Debug + Eq + StdError];
    Class: [Plain + Copy];
    Event: [Shared + Unwinds + Debug];
    PeerConfig: [Shared + Unwinds + Clone + Debug];
    T: [Send + Sync + 'static] where [T: PeerHandler];
    Peers: [Shared + Debug];
    Port: [Shared + Unwinds + Debug];
    RenewError: [Shared + Debug + StdError + From<TlsError>];
    Rival: [Plain];
    SnapshotAccept: [Send + Unpin];
    T: [Send + Sync + 'static] where [T: SnapshotBody];
    Bytes: [SnapshotBody];
    SnapshotError: [Shared + Unwinds + Debug + Eq + StdError];
    SnapshotOffer: [Shared + Unwinds + Clone + Debug];
    SnapshotReport: [Shared + Unwinds + Debug];
    T: [Send] where [T: SnapshotWriter];
    StartError: [Shared + Debug + StdError + From<LimitsError> + From<TlsError>];
    T: [Send + Sync + 'static] where [T: ClientService];
    T: [Send] where [T: ClientSession];
    ReplySender: [Shared + Clone + Debug];
    Stats: [Plain + Copy + Default];
    Credit: [Shared + Unwinds + Debug + Default];
    AdmitError: [Plain + StdError];
    TlsError: [Shared + Debug + StdError];
}
