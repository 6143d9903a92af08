//! The servers that a client knows, and the choice among them.
//!
//! A client does not know which server leads. [`ServerList`] keeps a best guess, the *current* server, which gets most
//! requests. The guess changes in these ways:
//!
//! - A server that does not lead responds with a *redirect*, which may name the leader. The client follows it, and adds
//!   the leader to the list if necessary.
//! - If the current server loses its connection, names no leader or stays busy, the next server in the list becomes
//!   current.
//! - A server that stays silent also becomes *suspect* for a while. Its followers may still name it as their leader, so
//!   a redirect to a suspect server is not followed. The client only sends it a *probe*, a cheap read whose answer
//!   ends the suspicion.
//! - If the leader's address is wrong, redirects lead to a server that only redirects again. For example, node 1 leads,
//!   but its address in the configuration belongs to node 2. Node 2 then keeps redirecting the client to node 2's own
//!   address. The client detects such a *redirect loop*, and ignores redirects to that server for a while.
//!
//! A *server* is an entry of the list, and is known by its address. A *node* is the process that answers there. An
//! *initial* server was given by the application, and a *discovered* one comes from a redirect or from the list of
//! members. All times are durations since the client started.
//!
//! The submodules add the state of connections (`links`), what servers report about their cluster and release
//! (`cluster`), the pauses between retries (`pace`), the timer of the search for a new leader (`search`), and the
//! member that the client's process shares with others (`own_member`).

mod cluster;
mod links;
mod own_member;
mod pace;
mod search;

use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use self::own_member::OwnMember;
use self::pace::RetryTiming;
use crate::wire::client::{ServerHistory, ServerTiming};
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::Address;

/// How long a server with an outstanding request may send nothing before another server is tried.
pub(in crate::clerk) const SERVER_SILENCE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a request may go unanswered at a server that answers other requests. Also how long a server may refuse all
/// requests as busy before another server is tried.
const REQUEST_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// How long redirects to a silent or unreachable server are ignored, unless it responds meanwhile.
const SERVER_SUSPECT_DURATION: Duration = Duration::from_millis(1_000);

/// The first handshake timeout. Each failure multiplies it, because on a slow path or a busy machine a fixed timeout would
/// fail every attempt.
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// The factor for each failure. The second attempt gets as long as a server allows, so that a distant client needs no
/// third, and meets its first deadline.
const HANDSHAKE_TIMEOUT_GROWTH: u32 = 4;

/// The limit up to which failures raise the handshake timeout.
const HANDSHAKE_TIMEOUT_MAX: Duration = Duration::from_secs(4);

/// How long redirects must keep leading to a server that does not lead before they count as a loop. A shorter time
/// would mistake a leader that has just stepped down, and is still named by its followers, for a loop.
const REDIRECT_LOOP_DETECTION_TIME: Duration = Duration::from_millis(1_000);

/// How long the redirects into a loop are ignored. This is enough time to try every other server.
const REDIRECT_LOOP_AVOIDED_FOR: Duration = Duration::from_secs(5);

/// The maximum number of servers in the list, including discovered ones. A redirect to a further server is not
/// followed.
pub(in crate::clerk) const KNOWN_SERVERS_MAX: usize = 64;

/// A server, by its index in the client's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerId(pub usize);

/// Where a server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// The node in this process. It is connected from the start, and is never dialed again once it is gone.
    Local {
        /// The address by which other members know the node. A redirect to that address means this server.
        alias: Option<Address>,
    },
    /// A server on the network. A host name is resolved before each connection.
    Remote(Address),
}

/// Why an attempt to connect to a server failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectFailure {
    /// The error message.
    pub why: String,
    /// The kind of failure.
    pub cause: ConnectFailureKind,
}

/// The kind of a connection failure, from the least to the most permanent. If several servers fail, the caller is told
/// of the most permanent failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectFailureKind {
    /// The server did not respond.
    Silence,
    /// The server refused the connection, but may accept this client later.
    Refusal,
    /// The server belongs to another cluster than this client's current one.
    OtherCluster,
    /// The server has this client's cluster id, but other entries than the client has seen.
    OtherHistory,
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

/// The state of the connection to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    /// Not connected.
    Down {
        /// The time from which the server may be dialed. Zero if it has never been dialed.
        retry_at: Duration,
    },
    /// A connection attempt is running.
    Connecting {
        /// The time at which the attempt began.
        since: Duration,
    },
    /// Connected, and accepted as a server of this client's cluster.
    Up,
    /// Never dialed again: the in-process node has stopped, or a discovered server is no longer a member.
    Gone,
}

/// What has come of the redirects to one server. This detects redirect loops.
#[derive(Clone, Copy, Debug, Default)]
struct RedirectHistory {
    /// The node that the latest redirect to this server named as the leader. Cleared when the server refuses a request.
    named: Option<NodeId>,
    /// The latest series of refusals that followed redirects.
    refusals: Option<RefusalStreak>,
    /// The time until which redirects to the server are ignored. The server is still tried when it is next in the list.
    ignored_until: Duration,
}

/// A series of refusals of redirected requests by one server, without a long pause between them.
#[derive(Clone, Copy, Debug)]
struct RefusalStreak {
    first_at: Duration,
    last_at: Duration,
}

impl RedirectHistory {
    /// Records that the server does not lead, and names `leader` instead. If a redirect led to this server, checks
    /// whether the redirects form a loop.
    fn record_refusal(&mut self, now: Duration, leader: Option<NodeId>) {
        let Some(named) = self.named.take() else { return };

        // Continue the series of refusals, or start a new one after a long pause.
        let first_at = match self.refusals {
            Some(streak) if now < streak.last_at + REDIRECT_LOOP_DETECTION_TIME => streak.first_at,
            _ => now,
        };
        self.refusals = Some(RefusalStreak { first_at, last_at: now });

        // If the server names the very node that it was taken for, that node's address is wrong. Otherwise it takes a
        // long series of refusals to show a loop.
        if leader == Some(named) || first_at + REDIRECT_LOOP_DETECTION_TIME <= now {
            sometimes!("a clerk detected a redirect loop");
            self.refusals = None;
            self.ignored_until = now + REDIRECT_LOOP_AVOIDED_FOR;
        }
    }
}

/// A connection attempt that has failed.
#[derive(Debug)]
struct FailedAttempt {
    /// The time of the failure.
    at: Duration,
    failure: ConnectFailure,
}

/// What the client knows about one server.
#[derive(Debug)]
struct KnownServer {
    address: ServerAddress,
    /// The address that the host name last resolved to, which other servers may use in redirects.
    resolved_address: Option<SocketAddr>,
    /// Whether the client was created with this server. Such a server always stays in the list.
    is_initial: bool,
    link: LinkState,
    /// The time of the server's latest response of any kind.
    last_response_at: Duration,
    /// The time at which the first request since that response was sent, if any.
    awaited_since: Option<Duration>,
    /// The time since which the server has refused every request as busy.
    busy_since: Option<Duration>,
    /// The time until which the server is suspect, because it was silent.
    suspect_until: Duration,
    /// The time from which the server may be probed again while it is suspect.
    next_suspect_probe_at: Duration,
    redirects: RedirectHistory,
    /// The timeout of the next handshake.
    handshake_timeout: Duration,
    /// The latest connection attempt, if it failed.
    failed_attempt: Option<FailedAttempt>,
    /// The cluster id that the server reported on its latest accepted connection, if it had one.
    cluster: Option<ClusterUuid>,
    /// What the server last reported about its history.
    history: ServerHistory,
    /// Whether the client closed the latest connection because of the server's cluster. Late responses are then
    /// ignored.
    is_foreign: bool,
    /// The node that the latest connection led to. One node may be in the list under several addresses.
    node: Option<NodeId>,
    /// The node's heartbeat interval and election timeout, if it has reported them.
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
            resolved_address: None,
            is_initial,
            link,
            last_response_at: never,
            awaited_since: None,
            busy_since: None,
            suspect_until: never,
            next_suspect_probe_at: Duration::ZERO,
            redirects: RedirectHistory::default(),
            handshake_timeout: HANDSHAKE_TIMEOUT_MIN,
            failed_attempt: None,
            cluster: None,
            history: ServerHistory::default(),
            is_foreign: false,
            node: None,
            timing: None,
        }
    }

    /// Returns whether `address` is this server's own address, or the address that its name resolved to.
    fn has_address(&self, address: &Address) -> bool {
        let own = match &self.address {
            ServerAddress::Local { alias } => alias.as_ref(),
            ServerAddress::Remote(own) => Some(own),
        };
        own == Some(address)
            || self.resolved_address.is_some_and(|resolved| address.socket() == Some(resolved))
    }

    /// Returns whether the server is connected, and has this client's cluster id.
    fn is_up_in_our_cluster(&self) -> bool {
        self.link == LinkState::Up && self.cluster.is_some()
    }

    fn is_suspect(&self, now: Duration) -> bool {
        self.suspect_until > now
    }

    /// Returns whether the server is connected and not suspect.
    #[inline]
    fn is_usable(&self, now: Duration) -> bool {
        self.link == LinkState::Up && !self.is_suspect(now)
    }

    /// Returns whether this is a discovered server that is no longer a member, so that its position may be reused.
    fn is_dropped(&self) -> bool {
        !self.is_initial && self.link == LinkState::Gone
    }

    /// Returns whether redirects to the server are ignored: it is suspect, unreachable, or the end of a redirect loop.
    /// `stagger` is how long a connection attempt may run before the client turns to another server.
    fn is_avoided(&self, now: Duration, stagger: Duration) -> bool {
        let is_in_loop = now < self.redirects.ignored_until;
        self.is_suspect(now) || self.is_unreachable(now, stagger) || is_in_loop
    }

    /// Returns whether this client seems unable to connect to the server: the last attempt failed recently, or the
    /// present attempt has run for `stagger`.
    fn is_unreachable(&self, now: Duration, stagger: Duration) -> bool {
        match self.link {
            LinkState::Up => false,
            LinkState::Gone => true,
            LinkState::Connecting { since } => since + stagger <= now,
            LinkState::Down { .. } => {
                self.failed_attempt.as_ref().is_some_and(|attempt| now < attempt.at + SERVER_SUSPECT_DURATION)
            }
        }
    }

    /// Returns whether the server has been dialed before and is now disconnected. A redirect to it then needs a pause,
    /// to avoid a busy loop.
    fn awaits_reconnect(&self) -> bool {
        matches!(self.link, LinkState::Down { retry_at } if retry_at > Duration::ZERO)
    }
}

/// The servers that a client knows. The list is never empty, and a server keeps its position in it.
#[derive(Debug)]
pub struct ServerList {
    list: Vec<KnownServer>,
    /// The position in `list` of the current server.
    current: usize,
    /// The pauses between retries, as derived from the servers' Raft timing.
    retry_timing: RetryTiming,
    /// The time at which to check whether the current server is silent, and to search for its successor if so.
    search_at: Option<Duration>,
    /// What the first server stands for, if the client belongs to a shared member.
    own_member: Option<OwnMember>,
}

impl ServerList {
    /// Creates the list from the client's initial servers. The first of them is tried first.
    pub fn new(addresses: Vec<ServerAddress>) -> Self {
        let list = addresses.into_iter().map(|address| KnownServer::new(address, true)).collect();
        Self { list, current: 0, retry_timing: RetryTiming::default(), search_at: None, own_member: None }
    }

    /// Returns the server that requests currently go to.
    pub fn current(&self) -> ServerId {
        ServerId(self.current)
    }

    /// Returns whether the current server is connected.
    pub fn current_is_up(&self) -> bool {
        self.is_up(self.current())
    }

    /// Returns whether `server` is connected.
    pub fn is_up(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.link == LinkState::Up)
    }

    /// Returns whether the current server is connected and has responded within the silence timeout.
    pub fn current_responded_recently(&self, now: Duration) -> bool {
        let Some(current) = self.list.get(self.current) else { return false };
        current.link == LinkState::Up && now < current.last_response_at + SERVER_SILENCE_TIMEOUT
    }

    /// Returns whether any server is connected.
    pub fn any_is_up(&self) -> bool {
        self.list.iter().any(|server| server.link == LinkState::Up)
    }

    /// Returns whether no server will ever be connected again.
    pub fn are_all_gone(&self) -> bool {
        self.list.iter().all(|server| server.link == LinkState::Gone)
    }

    /// Returns the in-process node or the shared member of this machine, if it is connected and not suspect.
    pub fn usable_local_node(&self, now: Duration) -> Option<ServerId> {
        let first = self.list.first()?;
        let is_local = matches!(first.address, ServerAddress::Local { .. }) || self.own_member.is_some();
        (is_local && first.is_usable(now)).then_some(ServerId(0))
    }

    /// Returns the first server in the list that is connected and not suspect. An in-process node is first in the list.
    pub fn first_usable(&self, now: Duration) -> Option<ServerId> {
        self.list.iter().position(|server| server.is_usable(now)).map(ServerId)
    }

    /// Returns the server's address, or `None` for the in-process node.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        match &self.list.get(server.0)?.address {
            ServerAddress::Local { .. } => None,
            ServerAddress::Remote(address) => Some(address),
        }
    }

    /// Returns the addresses of all servers, with that of the in-process node.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.list.iter().filter_map(|server| match &server.address {
            ServerAddress::Remote(address) => Some(address),
            ServerAddress::Local { alias } => alias.as_ref(),
        })
    }

    /// Records the address that the server's name resolved to.
    pub fn set_resolved_address(&mut self, server: ServerId, address: SocketAddr) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.resolved_address = Some(address);
        }
    }

    /// Updates the list from the addresses of all members. A disconnected server that is no member is dropped, unless
    /// it is an initial server.
    pub fn set_members(&mut self, members: &[Address]) {
        for server in self.list.iter_mut().filter(|server| !server.is_initial) {
            let is_down = matches!(server.link, LinkState::Down { .. });
            if is_down && !members.iter().any(|member| server.has_address(member)) {
                server.link = LinkState::Gone;
            }
        }

        for member in members {
            self.find_or_add(member);
        }
    }

    /// Records a response from the server, which clears any suspicion of it.
    pub fn record_response(&mut self, now: Duration, server: ServerId) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.last_response_at = now;
            known.awaited_since = None;
            known.busy_since = None;
            known.suspect_until = Duration::ZERO;
        }
    }

    /// Records a "busy" response, and switches to the next server if this one has been busy for long.
    ///
    /// A node whose main loop hangs responds "busy" for ever, whether or not it leads. So the response does not end a
    /// suspicion. Nor does it begin one, so that a single redirect leads back to a leader that is merely busy.
    pub fn record_busy_response(&mut self, now: Duration, server: ServerId) {
        let Some(known) = self.list.get_mut(server.0) else { return };
        known.last_response_at = now;
        known.awaited_since = None;

        let since = known.busy_since.take().unwrap_or(now);
        if since + REQUEST_ATTEMPT_TIMEOUT <= now {
            sometimes!("a clerk left a server that stayed busy");
            self.switch_away_from(now, server);
        } else {
            known.busy_since = Some(since);
        }
    }

    /// Records that a request was sent to the server.
    pub fn record_request(&mut self, now: Duration, server: ServerId) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.awaited_since.get_or_insert(now);
        }
        self.schedule_search_after_request(now);
    }

    /// Records that a call has stopped waiting for the server, and switches away from the server if it has been silent
    /// for long.
    ///
    /// Calls with short deadlines may each end before the silence timeout, so the silence is measured across calls.
    pub fn record_abandoned_request(&mut self, now: Duration, server: ServerId) {
        let Some(known) = self.list.get_mut(server.0) else { return };
        let Some(awaited_since) = known.awaited_since else { return };

        if awaited_since + SERVER_SILENCE_TIMEOUT <= now {
            sometimes!("a clerk left a server that was silent to all its calls");
            known.suspect_until = now + SERVER_SUSPECT_DURATION;
            known.awaited_since = None;
            self.switch_away_from(now, server);
        }
    }

    /// Checks on an unanswered request that was sent to `server` at time `at`. Returns the time of the next check, or
    /// `None` if the request should be resent to another server.
    ///
    /// A silent server becomes suspect. A server that answers other requests gets more time.
    pub fn next_attempt_check_at(
        &mut self,
        now: Duration,
        server: ServerId,
        at: Duration,
    ) -> Option<Duration> {
        let known = self.list.get_mut(server.0)?;

        let silent_at = known.last_response_at.max(at) + SERVER_SILENCE_TIMEOUT;
        if silent_at <= now {
            sometimes!("a clerk left a silent server");
            known.suspect_until = now + SERVER_SUSPECT_DURATION;
            return None;
        }

        let give_up_at = at + REQUEST_ATTEMPT_TIMEOUT;
        if now < give_up_at { Some(silent_at.min(give_up_at)) } else { None }
    }

    /// Switches to the next server in the list if `server` is the current one. Suspect servers are skipped, unless all
    /// are suspect.
    pub fn switch_away_from(&mut self, now: Duration, server: ServerId) {
        if self.current != server.0 {
            return;
        }

        // Go round the list once, ending with `server` itself.
        let count = self.list.len().max(1);
        let mut candidates = (1..=count).map(|step| (server.0 + step) % count);
        let trusted = candidates.find(|at| self.list.get(*at).is_some_and(|other| !other.is_suspect(now)));
        self.current = trusted.unwrap_or((server.0 + 1) % count);
    }

    /// Switches to a connected server that is neither suspect nor in `except`, preferring the current server. Returns
    /// `false` if there is none.
    pub fn switch_to_connected_except(&mut self, now: Duration, except: &[ServerId]) -> bool {
        let count = self.list.len();
        for step in 0..count {
            let at = (self.current + step) % count;
            if !except.contains(&ServerId(at)) && self.list[at].is_usable(now) {
                self.current = at;
                return true;
            }
        }

        false
    }

    /// Follows a redirect from the server `from` to `leader`. Returns the pause before the retry, or `None` to retry at
    /// once.
    pub fn follow_redirect(
        &mut self,
        now: Duration,
        from: ServerId,
        leader: Option<(NodeId, SocketAddr)>,
    ) -> Option<Duration> {
        if let Some(refusing) = self.list.get_mut(from.0) {
            refusing.redirects.record_refusal(now, leader.map(|(id, _)| id));
        }

        // Switch to the named leader, unless it is the refusing server itself or is being avoided.
        if let Some((id, address)) = leader {
            let position =
                self.position_of_own_member(id, from).or_else(|| self.find_or_add(&address.into()));
            if let Some(at) = position
                && at != from.0
                && let Some(target) = self.list.get_mut(at)
                && !target.is_avoided(now, self.retry_timing.stagger)
            {
                self.current = at;
                target.redirects.named = Some(id);
                return if target.awaits_reconnect() {
                    Some(self.retry_timing.no_leader_pause)
                } else {
                    None
                };
            }
        }

        // No usable leader was named. Try the next server, after a pause in which an election can progress.
        self.switch_away_from(now, from);
        Some(self.retry_timing.no_leader_pause)
    }

    /// Returns the position of the server with this address, after adding it if it is unknown. Returns `None` if the
    /// list is full.
    pub(in crate::clerk) fn find_or_add(&mut self, address: &Address) -> Option<usize> {
        let position =
            self.list.iter().position(|server| server.has_address(address) && !server.is_dropped());
        if position.is_some() {
            return position;
        }

        // Reuse the position of a server that has been dropped.
        let new = KnownServer::new(ServerAddress::Remote(address.clone()), false);
        if let Some(at) = self.list.iter().position(KnownServer::is_dropped) {
            self.list[at] = new;
            return Some(at);
        }

        if self.list.len() >= KNOWN_SERVERS_MAX {
            return None;
        }
        self.list.push(new);
        Some(self.list.len() - 1)
    }
}
