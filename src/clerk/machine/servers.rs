//! The servers that a clerk knows: which of them are connected, which were silent, and which one is asked
//! now.

use std::net::SocketAddr;
use std::time::Duration;

use crate::wire::client::NodeCluster;
use crate::wire::members::Address;

/// How long a connection attempt may stay alone before the next server is tried beside it.
const STAGGER: Duration = Duration::from_millis(100);
/// How long a server with a request may say nothing at all before another one is asked.
pub(in crate::clerk) const SILENCE: Duration = Duration::from_millis(300);
/// How long a request may stay without an answer at a server that answers others, and how long a server may be too
/// busy for all of them.
const ATTEMPT: Duration = Duration::from_millis(1_000);
/// How long redirects to a server are ignored after it was silent or could not be reached, unless it answers
/// meanwhile.
const SUSPICION: Duration = Duration::from_millis(1_000);
/// Pause before asking again where no server names a leader that can be reached.
const NO_LEADER_PAUSE: Duration = Duration::from_millis(25);
/// Pause before a server that could not be reached is tried again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How long a server is given for its first handshake, and at most. Each one that fails doubles it: the way
/// may be long, or the server's machine busy, and with the same time every attempt would end like the first.
const HANDSHAKE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(4));
/// How long a failed connection attempt shows that a server does not answer: longer than the longest handshake.
const FAILURE_COUNTS: Duration = Duration::from_secs(5);
/// Servers in the list, those that were learned of included. A redirect to one more is not followed.
const SERVERS_MAX: usize = 64;

/// A server, by its place in the clerk's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerId(pub usize);

/// Where a server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    /// In this process, connected from the start and never again once it is gone.
    Local {
        /// What the others call it: a redirect there means this one.
        alias: Option<Address>,
    },
    /// On the network. A name is looked up before each connection.
    Remote(Address),
}

/// Why a server could not be connected to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreached {
    /// In words.
    pub why: String,
    /// How much that says.
    pub cause: Cause,
}

/// Of several servers' failures the caller is told the one that comes last here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Nobody answers.
    Silence,
    /// The server answers, and may take this client later.
    Refusal,
    /// The server belongs to another cluster than the one that this client is with.
    OtherCluster,
    /// Asking again cannot help: who answers is no server of this client's cluster.
    Stranger,
}

impl From<&str> for Unreached {
    fn from(why: &str) -> Self {
        Self { why: why.into(), cause: Cause::Silence }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down {
        retry_at: Duration,
    },
    Connecting {
        since: Duration,
    },
    Up,
    /// It is not asked again: the node in this process has stopped, or a server that was learned of is no
    /// member any more.
    Gone,
}

#[derive(Debug)]
struct Server {
    address: ServerAddress,
    /// Where its name led to the last time, which is what others may call it.
    found_at: Option<SocketAddr>,
    /// The clerk was made with it: it stays in the list.
    given: bool,
    link: Link,
    /// When it last answered anything.
    heard: Duration,
    /// When the oldest request was sent that it has said nothing since.
    asked: Option<Duration>,
    /// Since when it has been too busy for everything that it was asked.
    busy_since: Option<Duration>,
    /// It was silent; until then it is not believed to lead.
    suspect_until: Duration,
    /// How long the next handshake may take.
    handshake: Duration,
    /// The latest attempt to connect to it failed, and when.
    unreached: Option<(Duration, Unreached)>,
    /// What it said on its latest connection that was accepted.
    cluster: NodeCluster,
    /// Its latest connection was ended because of its cluster: late responses do not count.
    is_refused: bool,
}

impl Server {
    fn new(address: ServerAddress, given: bool) -> Self {
        let link = match address {
            ServerAddress::Remote(_) => Link::Down { retry_at: Duration::ZERO },
            ServerAddress::Local { .. } => Link::Up,
        };
        let never = Duration::ZERO;
        Self {
            address,
            found_at: None,
            given,
            link,
            heard: never,
            asked: None,
            busy_since: None,
            suspect_until: never,
            handshake: HANDSHAKE.0,
            unreached: None,
            cluster: NodeCluster::Untold,
            is_refused: false,
        }
    }

    fn is_at(&self, address: &Address) -> bool {
        let own = match &self.address {
            ServerAddress::Local { alias } => alias.as_ref(),
            ServerAddress::Remote(own) => Some(own),
        };
        own == Some(address) || self.found_at.is_some_and(|found| address.socket() == Some(found))
    }

    /// Whether it is connected, and has this client's cluster id or is too old to tell.
    fn is_up_for_us(&self) -> bool {
        self.link == Link::Up && self.cluster != NodeCluster::NoId
    }

    fn is_suspect(&self, now: Duration) -> bool {
        self.suspect_until > now
    }

    /// Whether a redirect to this server leads nowhere: it cannot be reached, at least not from here. Then
    /// the next server in the list is asked.
    fn leads_nowhere(&self, now: Duration) -> bool {
        match self.link {
            Link::Up => false,
            Link::Gone => true,
            Link::Connecting { since } => since + STAGGER <= now,
            Link::Down { .. } => self.unreached.as_ref().is_some_and(|(at, _)| now < *at + SUSPICION),
        }
    }

    /// A leader that cannot be reached right now is not asked in a circle.
    fn waits_to_retry(&self) -> bool {
        matches!(self.link, Link::Down { retry_at } if retry_at > Duration::ZERO)
    }
}

/// See the module's description. Never empty.
#[derive(Debug)]
pub struct Servers {
    list: Vec<Server>,
    current: usize,
}

impl Servers {
    /// The first one is asked first.
    pub fn new(addresses: Vec<ServerAddress>) -> Self {
        Self { list: addresses.into_iter().map(|address| Server::new(address, true)).collect(), current: 0 }
    }

    /// The one that is asked now.
    pub fn current(&self) -> ServerId {
        ServerId(self.current)
    }

    /// Whether the one that is asked now is connected.
    pub fn current_is_up(&self) -> bool {
        self.list.get(self.current).is_some_and(|server| server.link == Link::Up)
    }

    /// Whether the one that is asked now has answered something lately.
    pub fn current_answers(&self, now: Duration) -> bool {
        let lately = |server: &Server| now < server.heard + SILENCE;
        self.current_is_up() && self.list.get(self.current).is_some_and(lately)
    }

    /// Whether any is connected.
    pub fn any_is_up(&self) -> bool {
        self.list.iter().any(|server| server.link == Link::Up)
    }

    /// Whether none will ever be connected again.
    pub fn all_gone(&self) -> bool {
        self.list.iter().all(|server| server.link == Link::Gone)
    }

    /// The node in this process, if it can be asked.
    pub fn local(&self, now: Duration) -> Option<ServerId> {
        let usable = |server: &Server| {
            matches!(server.address, ServerAddress::Local { .. })
                && server.link == Link::Up
                && !server.is_suspect(now)
        };
        self.list.iter().position(usable).map(ServerId)
    }

    /// The first one in the list that can be asked: the node in this process, or the server that was named first.
    pub fn nearest(&self, now: Duration) -> Option<ServerId> {
        self.list.iter().position(|server| server.link == Link::Up && !server.is_suspect(now)).map(ServerId)
    }

    /// Where to connect to.
    pub fn address(&self, server: ServerId) -> Option<&Address> {
        match &self.list.get(server.0)?.address {
            ServerAddress::Local { .. } => None,
            ServerAddress::Remote(address) => Some(address),
        }
    }

    /// Where its name led to.
    pub fn found_at(&mut self, server: ServerId, address: SocketAddr) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.found_at = Some(address);
        }
    }

    /// These are all members. Who is none of them is forgotten once it is not connected, unless the clerk was
    /// made with it.
    pub fn learn(&mut self, members: &[Address]) {
        for server in self.list.iter_mut().filter(|server| !server.given) {
            if matches!(server.link, Link::Down { .. }) && !members.iter().any(|member| server.is_at(member))
            {
                server.link = Link::Gone;
            }
        }
        for member in members {
            self.find_or_add(member);
        }
    }

    /// It answered something.
    pub fn heard(&mut self, now: Duration, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.heard = now;
            found.asked = None;
            found.busy_since = None;
            found.suspect_until = Duration::ZERO;
        }
    }

    /// It answered that it is too busy. So does a node whose loop hangs, for ever and whoever leads: after a while
    /// the next server is asked. No suspicion is raised, so the way back to a busy leader is one redirect.
    pub fn heard_busy(&mut self, now: Duration, server: ServerId) {
        let since = self.list.get(server.0).and_then(|found| found.busy_since).unwrap_or(now);
        self.heard(now, server);
        if since + ATTEMPT <= now {
            sometimes!("a clerk left a server that stayed busy");
            self.leave(now, server);
        } else if let Some(found) = self.list.get_mut(server.0) {
            found.busy_since = Some(since);
        }
    }

    /// A request is sent to it.
    pub fn asked(&mut self, now: Duration, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.asked.get_or_insert(now);
        }
    }

    /// A request to it was given up. Calls with short deadlines may each end before a server's silence is
    /// long enough to speak against it; all of them together are not.
    pub fn gave_up(&mut self, now: Duration, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        if found.asked.is_some_and(|asked| asked + SILENCE <= now) {
            sometimes!("a clerk left a server that was silent to all its calls");
            found.suspect_until = now + SUSPICION;
            found.asked = None;
            self.leave(now, server);
        }
    }

    /// When to look again after a request that was sent at `at` and has no answer. A server that answers
    /// others is given time, one that says nothing is suspected; `None`: the request belongs elsewhere.
    pub fn patience(&mut self, now: Duration, server: ServerId, at: Duration) -> Option<Duration> {
        let found = self.list.get_mut(server.0)?;
        let silent_at = found.heard.max(at) + SILENCE;
        if silent_at <= now {
            sometimes!("a clerk left a silent server");
            found.suspect_until = now + SUSPICION;
            return None;
        }
        (now < at + ATTEMPT).then(|| silent_at.min(at + ATTEMPT))
    }

    /// Turns to the next server, if this one is the current one; to one that was not silent, if there is one.
    pub fn leave(&mut self, now: Duration, server: ServerId) {
        if self.current == server.0 {
            let count = self.list.len().max(1);
            let mut others = (1..=count).map(|step| (server.0 + step) % count);
            let trusted = |other: &usize| self.list.get(*other).is_some_and(|other| !other.is_suspect(now));
            self.current = others.find(trusted).unwrap_or((server.0 + 1) % count);
        }
    }

    /// Turns to a server that is connected and is none of these; the current one goes first. False: there is
    /// none.
    pub fn turn_to_another(&mut self, now: Duration, than: &[ServerId]) -> bool {
        let count = self.list.len();
        let mut others = (0..count).map(|step| (self.current + step) % count);
        let is_another = |at: &usize| {
            let usable = |server: &Server| server.link == Link::Up && !server.is_suspect(now);
            !than.contains(&ServerId(*at)) && self.list.get(*at).is_some_and(usable)
        };
        let found = others.find(is_another);
        self.current = found.unwrap_or(self.current);
        found.is_some()
    }

    /// Turns to where a refusal points. `None`: ask there at once; otherwise after a pause.
    pub fn redirect(
        &mut self,
        now: Duration,
        from: ServerId,
        leader: Option<SocketAddr>,
    ) -> Option<Duration> {
        if let Some(at) = leader.and_then(|address| self.find_or_add(&address.into()))
            && at != from.0
            && let Some(found) = self.list.get(at)
            && !found.is_suspect(now)
            && !found.leads_nowhere(now)
        {
            self.current = at;
            return found.waits_to_retry().then_some(NO_LEADER_PAUSE);
        }
        self.leave(now, from);
        Some(NO_LEADER_PAUSE)
    }

    pub(in crate::clerk) fn find_or_add(&mut self, address: &Address) -> Option<usize> {
        let is_forgotten = |server: &Server| !server.given && server.link == Link::Gone;
        let known = self.list.iter().position(|server| server.is_at(address) && !is_forgotten(server));
        known.or_else(|| {
            let new = Server::new(ServerAddress::Remote(address.clone()), false);
            if let Some((at, place)) =
                self.list.iter_mut().enumerate().find(|(_, server)| is_forgotten(server))
            {
                *place = new;
                return Some(at);
            }
            (self.list.len() < SERVERS_MAX).then(|| self.list.push(new))?;
            Some(self.list.len() - 1)
        })
    }

    // ---- Clusters ----

    /// What it said about its cluster.
    pub fn cluster(&self, server: ServerId) -> NodeCluster {
        self.list.get(server.0).map_or(NodeCluster::Untold, |server| server.cluster)
    }

    /// It says this about its cluster.
    pub fn set_cluster(&mut self, server: ServerId, cluster: NodeCluster) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.cluster = cluster;
        }
    }

    /// Its responses do not count until its next connection is accepted.
    pub fn set_refused(&mut self, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.is_refused = true;
        }
    }

    /// Whether its latest connection was ended because of its cluster.
    pub fn is_refused(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_refused)
    }

    /// The servers on the network that are connected.
    pub fn remote_links(&self) -> Vec<ServerId> {
        let up = self.list.iter().enumerate().filter(|(_, server)| server.link == Link::Up);
        up.map(|(at, _)| ServerId(at)).filter(|server| self.address(*server).is_some()).collect()
    }

    /// Whether a server is connected that counts as one of this client's cluster.
    pub fn any_is_up_for_us(&self) -> bool {
        self.list.iter().any(Server::is_up_for_us)
    }

    /// Whether a server other than this one may still answer for this client's cluster: it is connected, it has not
    /// been tried lately, or it refused the connection without saying whose it is.
    pub fn another_may_answer(&self, now: Duration, than: ServerId) -> bool {
        let has_failed = |(at, failure): &(Duration, Unreached)| {
            now < *at + FAILURE_COUNTS && failure.cause != Cause::Refusal
        };
        let may_answer = |server: &Server| match server.link {
            Link::Up | Link::Gone => server.is_up_for_us(),
            Link::Down { .. } | Link::Connecting { .. } => !server.unreached.as_ref().is_some_and(has_failed),
        };
        self.list.iter().enumerate().any(|(at, server)| at != than.0 && may_answer(server))
    }

    // ---- Links ----

    /// How long it is given to greet this clerk.
    pub fn handshake(&self, server: ServerId) -> Duration {
        self.list.get(server.0).map_or(HANDSHAKE.0, |server| server.handshake)
    }

    /// A connection stands.
    pub fn link_up(&mut self, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        found.link = Link::Up;
        found.handshake = HANDSHAKE.0;
        found.unreached = None;
        found.is_refused = false;
        if !self.current_is_up() {
            self.current = server.0;
        }
    }

    /// A connection could not be made.
    pub fn connect_failed(&mut self, now: Duration, server: ServerId, why: Unreached) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.unreached = Some((now, why));
            found.handshake = (found.handshake * 2).min(HANDSHAKE.1);
        }
        self.link_down(now, server);
    }

    /// Why no server is connected: the latest failure; one that lasts goes before all others.
    pub fn unreached(&self) -> Option<&Unreached> {
        let failures = self.list.iter().filter_map(|server| server.unreached.as_ref());
        let latest = failures.max_by_key(|(at, failure)| (failure.cause, *at));
        latest.map(|(_, failure)| failure).filter(|_| !self.any_is_up())
    }

    /// Why the server at `address` could not be connected to, if that is how it is.
    pub fn unreached_at(&self, address: SocketAddr) -> Option<&Unreached> {
        let server = self.list.iter().find(|server| server.is_at(&address.into()))?;
        server.unreached.as_ref().map(|(_, failure)| failure)
    }

    /// Whether all have been tried and no later attempt would end otherwise.
    pub fn is_hopeless(&self) -> bool {
        let is_hopeless = |server: &Server| match server.link {
            Link::Up | Link::Connecting { .. } => false,
            Link::Gone => true,
            Link::Down { .. } => {
                server.unreached.as_ref().is_some_and(|(_, failure)| failure.cause == Cause::Stranger)
            }
        };
        self.list.iter().all(is_hopeless) && !self.all_gone()
    }

    /// The next call tries all servers anew.
    pub fn forget_failures(&mut self) {
        self.list.iter_mut().for_each(|server| server.unreached = None);
    }

    /// A connection ended, or could not be made.
    pub fn link_down(&mut self, now: Duration, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        // It owes nothing on the next connection.
        found.asked = None;
        found.link = match found.address {
            ServerAddress::Remote(_) => Link::Down { retry_at: now + RECONNECT_PAUSE },
            ServerAddress::Local { .. } => Link::Gone,
        };
        self.leave(now, server);
    }

    /// Turns to a server that is connected; else names one to connect to: the current one, then the ones
    /// after it as long as none before them has answered.
    pub fn connect(&mut self, now: Duration) -> Option<ServerId> {
        for step in 0..self.list.len() {
            let at = (self.current + step) % self.list.len();
            let server = self.list.get_mut(at)?;
            match server.link {
                Link::Up => {
                    self.current = at;
                    return None;
                }
                Link::Connecting { since } if now < since + STAGGER => return None,
                Link::Connecting { .. } | Link::Gone => {}
                Link::Down { retry_at } if now < retry_at => {}
                Link::Down { .. } => {
                    server.link = Link::Connecting { since: now };
                    return Some(ServerId(at));
                }
            }
        }
        None
    }

    /// Names every server that can be connected to now, for calls to come.
    pub fn connect_all(&mut self, now: Duration) -> impl Iterator<Item = ServerId> {
        self.list.iter_mut().enumerate().filter_map(move |(at, server)| {
            let due = matches!(server.link, Link::Down { retry_at } if retry_at <= now);
            due.then(|| {
                server.link = Link::Connecting { since: now };
                ServerId(at)
            })
        })
    }

    /// When `connect` may have more to do. What could be done by now has been done: only times to come count.
    pub fn connect_at(&self, now: Duration) -> Option<Duration> {
        let times = self.list.iter().filter_map(|server| match server.link {
            Link::Connecting { since } => Some(since + STAGGER),
            Link::Down { retry_at } => Some(retry_at),
            Link::Up | Link::Gone => None,
        });
        times.filter(|at| *at > now).min()
    }
}
