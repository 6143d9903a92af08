//! The servers that a client knows: which are connected, which are suspect, and which is the current target of requests.

mod cluster;
mod links;
mod pace;
mod search;

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use self::pace::RetryTiming;
use crate::wire::client::{ReportedClusterId, ServerTiming};
use crate::wire::members::Address;

/// How long a server with an outstanding request may send nothing before another server is tried.
pub(in crate::clerk) const SERVER_SILENCE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a request may go unanswered at a server that answers others, and how long a server may refuse all requests as busy.
const REQUEST_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long redirects to a silent or unreachable server are ignored, unless it responds meanwhile.
const SERVER_SUSPECT_DURATION: Duration = Duration::from_millis(1_000);
/// The first handshake timeout. Each failure doubles it: on a slow path or a busy machine, a fixed timeout would fail every attempt.
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const HANDSHAKE_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// How long redirects must keep leading to a server that does not lead, before they count as a circle. A leader that has just
/// stepped down is named for a moment too.
const REDIRECT_LOOP_DETECTION_TIME: Duration = Duration::from_millis(1_000);
/// How long redirects into a circle are ignored: enough to try every other server.
const REDIRECT_LOOP_AVOIDED_FOR: Duration = Duration::from_secs(5);
/// The most servers in the list, including discovered ones. A redirect to a further server is not followed.
pub(in crate::clerk) const KNOWN_SERVERS_MAX: usize = 64;

/// A server, by its index in the client's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerId(pub usize);

/// Where a server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// The in-process node: connected from the start, and never reconnected once it is gone.
    Local {
        /// The address by which other members know the node. A redirect to that address means this server.
        alias: Option<Address>,
    },
    /// On the network. A name is looked up before each connection.
    Remote(Address),
}

/// Why a server could not be connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectFailure {
    /// The error message.
    pub why: String,
    /// The kind of failure.
    pub cause: ConnectFailureKind,
}

/// The kind of a connection failure. If several servers fail, the caller gets the kind that is declared last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectFailureKind {
    /// No response.
    Silence,
    /// The server responds, and may accept this client later.
    Refusal,
    /// The server belongs to another cluster than this client's current one.
    OtherCluster,
    /// Retrying cannot help: the responder is not a server of this client's cluster, or they share no CA any more.
    Stranger,
    /// This client's key is revoked, so the members that are down will refuse it too.
    Revoked,
}

impl From<&str> for ConnectFailure {
    fn from(why: &str) -> Self {
        Self { why: why.into(), cause: ConnectFailureKind::Silence }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Down {
        retry_at: Duration,
    },
    Connecting {
        since: Duration,
    },
    Up,
    /// Never tried again: the in-process node has stopped, or a discovered server is no longer a member.
    Gone,
}

/// What has come of the redirects to a server.
#[derive(Clone, Copy, Debug, Default)]
struct RedirectHistory {
    /// The leader whom the latest redirect named, until the server refuses a request.
    named: Option<NodeId>,
    refusals: Option<RefusalStreak>,
    /// Until this time, redirects to the server are ignored. It still has its turn among the others.
    ignored_until: Duration,
}

/// A server's refusals of requests that were redirected to it, without a long pause between them.
#[derive(Clone, Copy, Debug)]
struct RefusalStreak {
    first_at: Duration,
    last_at: Duration,
}

impl RedirectHistory {
    /// The server does not lead, and names `leader`. If that is whom it was taken for, the leader's address is wrong.
    fn record_refusal(&mut self, now: Duration, leader: Option<NodeId>) {
        let Some(named) = self.named.take() else { return };
        let first_at = match self.refusals {
            Some(streak) if now < streak.last_at + REDIRECT_LOOP_DETECTION_TIME => streak.first_at,
            _ => now,
        };
        self.refusals = Some(RefusalStreak { first_at, last_at: now });
        if leader == Some(named) || first_at + REDIRECT_LOOP_DETECTION_TIME <= now {
            sometimes!("a clerk detected a redirect loop");
            self.refusals = None;
            self.ignored_until = now + REDIRECT_LOOP_AVOIDED_FOR;
        }
    }
}

#[derive(Debug)]
struct KnownServer {
    address: ServerAddress,
    /// The address that the name last resolved to, which other servers may use in redirects.
    found_at: Option<SocketAddr>,
    /// One of the client's initial servers, which always stay in the list.
    is_initial: bool,
    link: LinkState,
    /// When the server last sent any response.
    last_response_at: Duration,
    /// When the first request after the server's last response was sent.
    awaited_since: Option<Duration>,
    /// Since when the server has refused every request as busy.
    busy_since: Option<Duration>,
    /// The server was silent. Until this time, redirects to it are ignored.
    suspect_until: Duration,
    redirects: RedirectHistory,
    /// The timeout of the next handshake.
    handshake: Duration,
    /// The time and reason of the latest connection attempt, if it failed.
    unreached: Option<(Duration, ConnectFailure)>,
    /// What the server reported on its latest accepted connection.
    cluster: ReportedClusterId,
    /// The server's welcome was of client protocol 3 or later.
    is_since_0_3: bool,
    /// Or of client protocol 4 or later.
    is_since_0_4: bool,
    /// Or of client protocol 5 or later.
    is_since_0_5: bool,
    /// The latest connection was closed because of the server's cluster: late responses are ignored.
    is_refused: bool,
    /// The node that the latest connection led to. One node may be in the list under several addresses.
    node: Option<NodeId>,
    timing: Option<ServerTiming>,
}

impl KnownServer {
    fn new(address: ServerAddress, is_initial: bool) -> Self {
        let link = match address {
            ServerAddress::Remote(_) => LinkState::Down { retry_at: Duration::ZERO },
            ServerAddress::Local { .. } => LinkState::Up,
        };
        let never = Duration::ZERO;
        Self {
            address,
            found_at: None,
            is_initial,
            link,
            last_response_at: never,
            awaited_since: None,
            busy_since: None,
            suspect_until: never,
            redirects: RedirectHistory::default(),
            handshake: HANDSHAKE_TIMEOUT_MIN,
            unreached: None,
            cluster: ReportedClusterId::NotReported,
            is_since_0_3: false,
            is_since_0_4: false,
            is_since_0_5: false,
            is_refused: false,
            node: None,
            timing: None,
        }
    }

    fn has_address(&self, address: &Address) -> bool {
        let own = match &self.address {
            ServerAddress::Local { alias } => alias.as_ref(),
            ServerAddress::Remote(own) => Some(own),
        };
        own == Some(address) || self.found_at.is_some_and(|found| address.socket() == Some(found))
    }

    /// Whether the server is connected, and has this client's cluster id or is too old to report one.
    fn is_up_in_our_cluster(&self) -> bool {
        self.link == LinkState::Up && self.cluster != ReportedClusterId::NoId
    }

    fn is_suspect(&self, now: Duration) -> bool {
        self.suspect_until > now
    }

    /// Whether the server is unreachable from this client. A redirect to it then goes to the next server in the list instead.
    fn is_unreachable(&self, now: Duration, stagger: Duration) -> bool {
        match self.link {
            LinkState::Up => false,
            LinkState::Gone => true,
            LinkState::Connecting { since } => since + stagger <= now,
            LinkState::Down { .. } => {
                self.unreached.as_ref().is_some_and(|(at, _)| now < *at + SERVER_SUSPECT_DURATION)
            }
        }
    }

    /// Whether the server awaits a reconnect. A redirect to it then needs a pause, to avoid a busy loop.
    fn awaits_reconnect(&self) -> bool {
        matches!(self.link, LinkState::Down { retry_at } if retry_at > Duration::ZERO)
    }
}

/// The list of known servers. Never empty.
#[derive(Debug)]
pub struct ServerList {
    list: Vec<KnownServer>,
    current: usize,
    retry_timing: RetryTiming,
    /// When to look whether the current server is silent, and a search for its successor is due.
    search_at: Option<Duration>,
}

impl ServerList {
    /// The first address is tried first.
    pub fn new(addresses: Vec<ServerAddress>) -> Self {
        let list = addresses.into_iter().map(|address| KnownServer::new(address, true)).collect();
        Self { list, current: 0, retry_timing: RetryTiming::default(), search_at: None }
    }

    /// The server that requests currently go to.
    pub fn current(&self) -> ServerId {
        ServerId(self.current)
    }

    /// Whether the current server is connected.
    pub fn current_is_up(&self) -> bool {
        self.is_up(self.current())
    }

    /// Whether the server is connected.
    pub fn is_up(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.link == LinkState::Up)
    }

    /// Whether the current server has responded recently.
    pub fn current_responded_recently(&self, now: Duration) -> bool {
        let lately = |server: &KnownServer| now < server.last_response_at + SERVER_SILENCE_TIMEOUT;
        self.current_is_up() && self.list.get(self.current).is_some_and(lately)
    }

    /// Whether any server is connected.
    pub fn any_is_up(&self) -> bool {
        self.list.iter().any(|server| server.link == LinkState::Up)
    }

    /// Whether no server will ever be connected again.
    pub fn are_all_gone(&self) -> bool {
        self.list.iter().all(|server| server.link == LinkState::Gone)
    }

    /// The in-process node, if it is up and not suspect.
    pub fn usable_local_node(&self, now: Duration) -> Option<ServerId> {
        let usable = |server: &KnownServer| {
            matches!(server.address, ServerAddress::Local { .. })
                && server.link == LinkState::Up
                && !server.is_suspect(now)
        };
        self.list.iter().position(usable).map(ServerId)
    }

    /// The first server in the list that is up and not suspect. The in-process node comes first, then the servers as listed.
    pub fn first_usable(&self, now: Duration) -> Option<ServerId> {
        self.list
            .iter()
            .position(|server| server.link == LinkState::Up && !server.is_suspect(now))
            .map(ServerId)
    }

    /// The server's address; `None` for the in-process node.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        match &self.list.get(server.0)?.address {
            ServerAddress::Local { .. } => None,
            ServerAddress::Remote(address) => Some(address),
        }
    }

    /// Records the address that the server's name resolved to.
    pub fn set_resolved_address(&mut self, server: ServerId, address: SocketAddr) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.found_at = Some(address);
        }
    }

    /// Takes the full list of members. A disconnected server that is not in it is dropped, unless it is an initial server.
    pub fn set_members(&mut self, members: &[Address]) {
        for server in self.list.iter_mut().filter(|server| !server.is_initial) {
            if matches!(server.link, LinkState::Down { .. })
                && !members.iter().any(|member| server.has_address(member))
            {
                server.link = LinkState::Gone;
            }
        }
        for member in members {
            self.find_or_add(member);
        }
    }

    /// Records a response from the server.
    pub fn record_response(&mut self, now: Duration, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.last_response_at = now;
            found.awaited_since = None;
            found.busy_since = None;
            found.suspect_until = Duration::ZERO;
        }
    }

    /// Records a "busy" response. A node whose main loop hangs responds so for ever, leader or not, so the next server is tried
    /// after a while. The server does not become suspect, so one redirect leads back to a leader that is merely busy.
    pub fn record_busy_response(&mut self, now: Duration, server: ServerId) {
        let since = self.list.get(server.0).and_then(|found| found.busy_since).unwrap_or(now);
        self.record_response(now, server);
        if since + REQUEST_ATTEMPT_TIMEOUT <= now {
            sometimes!("a clerk left a server that stayed busy");
            self.switch_away_from(now, server);
        } else if let Some(found) = self.list.get_mut(server.0) {
            found.busy_since = Some(since);
        }
    }

    /// Records that a request was sent to the server.
    pub fn record_request(&mut self, now: Duration, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.awaited_since.get_or_insert(now);
        }
        self.schedule_search_after_request(now);
    }

    /// Records that a request to the server was abandoned. Calls with short deadlines may each end before the server has been
    /// silent long enough to be suspect, so the silence is measured across calls.
    pub fn record_abandoned_request(&mut self, now: Duration, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        if found.awaited_since.is_some_and(|awaited_since| awaited_since + SERVER_SILENCE_TIMEOUT <= now) {
            sometimes!("a clerk left a server that was silent to all its calls");
            found.suspect_until = now + SERVER_SUSPECT_DURATION;
            found.awaited_since = None;
            self.switch_away_from(now, server);
        }
    }

    /// When to check again on an unanswered request that was sent at `at`. A server that answers other requests gets more time,
    /// and a silent one becomes suspect. `None`: resend the request to another server.
    pub fn next_attempt_check_at(
        &mut self,
        now: Duration,
        server: ServerId,
        at: Duration,
    ) -> Option<Duration> {
        let found = self.list.get_mut(server.0)?;
        let silent_at = found.last_response_at.max(at) + SERVER_SILENCE_TIMEOUT;
        if silent_at <= now {
            sometimes!("a clerk left a silent server");
            found.suspect_until = now + SERVER_SUSPECT_DURATION;
            return None;
        }
        (now < at + REQUEST_ATTEMPT_TIMEOUT).then(|| silent_at.min(at + REQUEST_ATTEMPT_TIMEOUT))
    }

    /// If `server` is the current server, switches to the next one, preferably to one that is not suspect.
    pub fn switch_away_from(&mut self, now: Duration, server: ServerId) {
        if self.current == server.0 {
            let count = self.list.len().max(1);
            let mut others = (1..=count).map(|step| (server.0 + step) % count);
            let trusted = |other: &usize| self.list.get(*other).is_some_and(|other| !other.is_suspect(now));
            self.current = others.find(trusted).unwrap_or((server.0 + 1) % count);
        }
    }

    /// Switches to a connected server that is not in `than`, preferring the current one. Returns false if there is none.
    pub fn switch_to_connected_except(&mut self, now: Duration, than: &[ServerId]) -> bool {
        let count = self.list.len();
        let mut others = (0..count).map(|step| (self.current + step) % count);
        let is_another = |at: &usize| {
            let usable = |server: &KnownServer| server.link == LinkState::Up && !server.is_suspect(now);
            !than.contains(&ServerId(*at)) && self.list.get(*at).is_some_and(usable)
        };
        let found = others.find(is_another);
        self.current = found.unwrap_or(self.current);
        found.is_some()
    }

    /// Follows a redirect. Returns the pause before the retry; `None`: retry at once.
    pub fn follow_redirect(
        &mut self,
        now: Duration,
        from: ServerId,
        leader: Option<(NodeId, SocketAddr)>,
    ) -> Option<Duration> {
        if let Some(refusing) = self.list.get_mut(from.0) {
            refusing.redirects.record_refusal(now, leader.map(|(id, _)| id));
        }
        if let Some((id, address)) = leader
            && let Some(at) = self.find_or_add(&address.into())
            && at != from.0
            && let Some(found) = self.list.get_mut(at)
            && !found.is_suspect(now)
            && !found.is_unreachable(now, self.retry_timing.stagger)
            && found.redirects.ignored_until <= now
        {
            self.current = at;
            found.redirects.named = Some(id);
            return found.awaits_reconnect().then_some(self.retry_timing.no_leader_pause);
        }
        self.switch_away_from(now, from);
        Some(self.retry_timing.no_leader_pause)
    }

    pub(in crate::clerk) fn find_or_add(&mut self, address: &Address) -> Option<usize> {
        let is_forgotten = |server: &KnownServer| !server.is_initial && server.link == LinkState::Gone;
        let known = self.list.iter().position(|server| server.has_address(address) && !is_forgotten(server));
        known.or_else(|| {
            let new = KnownServer::new(ServerAddress::Remote(address.clone()), false);
            if let Some((at, place)) =
                self.list.iter_mut().enumerate().find(|(_, server)| is_forgotten(server))
            {
                *place = new;
                return Some(at);
            }
            if self.list.len() >= KNOWN_SERVERS_MAX {
                return None;
            }
            self.list.push(new);
            Some(self.list.len() - 1)
        })
    }
}
