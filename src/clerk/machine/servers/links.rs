//! The connection to each server: which one is dialed next, and why attempts have failed.

use std::net::SocketAddr;
use std::time::Duration;

use super::{
    ConnectFailure, ConnectFailureKind, HANDSHAKE_TIMEOUT_MAX, HANDSHAKE_TIMEOUT_MIN, KnownServer, LinkState,
    ServerAddress, ServerId, ServerList,
};

/// Pause before a server that could not be reached is tried again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

impl ServerList {
    /// The server's current handshake timeout.
    pub fn handshake_timeout(&self, server: ServerId) -> Duration {
        self.list.get(server.0).map_or(HANDSHAKE_TIMEOUT_MIN, |server| server.handshake)
    }

    /// A connection was established.
    pub fn mark_connected(&mut self, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        found.link = LinkState::Up;
        found.handshake = HANDSHAKE_TIMEOUT_MIN;
        found.unreached = None;
        found.is_refused = false;
        if !self.current_is_up() {
            self.current = server.0;
        }
    }

    /// A connection could not be made.
    pub fn record_connect_failure(&mut self, now: Duration, server: ServerId, why: ConnectFailure) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.unreached = Some((now, why));
            found.handshake = (found.handshake * 2).min(HANDSHAKE_TIMEOUT_MAX);
        }
        self.mark_disconnected(now, server);
    }

    /// Why no server is connected: the latest failure of the most permanent kind.
    pub fn worst_connect_failure(&self) -> Option<&ConnectFailure> {
        let failures = self.list.iter().filter_map(|server| server.unreached.as_ref());
        let latest = failures.max_by_key(|(at, failure)| (failure.cause, *at));
        if self.any_is_up() { None } else { latest.map(|(_, failure)| failure) }
    }

    /// Why the latest connection attempt to `address` failed, if it did.
    pub fn connect_failure_at(&self, address: SocketAddr) -> Option<&ConnectFailure> {
        let server = self.list.iter().find(|server| server.has_address(&address.into()))?;
        server.unreached.as_ref().map(|(_, failure)| failure)
    }

    /// Whether redirects to `address` are ignored, because they have led in a circle.
    pub fn is_redirect_loop(&self, now: Duration, address: SocketAddr) -> bool {
        self.list
            .iter()
            .any(|server| server.has_address(&address.into()) && now < server.redirects.ignored_until)
    }

    /// Whether every server has been tried and has failed permanently. Once one reports a revocation, silence counts as that.
    pub fn have_all_failed_permanently(&self) -> bool {
        let is_revoked =
            self.worst_connect_failure().is_some_and(|failure| failure.cause == ConnectFailureKind::Revoked);
        let is_hopeless = |server: &KnownServer| {
            let cause = server.unreached.as_ref().map(|(_, failure)| failure.cause);
            match server.link {
                LinkState::Up => false,
                LinkState::Gone => true,
                LinkState::Connecting { .. } | LinkState::Down { .. } if is_revoked => cause.is_some(),
                LinkState::Connecting { .. } => false,
                LinkState::Down { .. } => cause == Some(ConnectFailureKind::Stranger),
            }
        };
        self.list.iter().all(is_hopeless) && !self.are_all_gone()
    }

    /// Makes the next call try all servers again.
    pub fn forget_failures(&mut self) {
        for server in self.list.iter_mut() {
            server.unreached = None;
        }
    }

    /// A connection ended, or could not be made.
    pub fn mark_disconnected(&mut self, now: Duration, server: ServerId) {
        let Some(found) = self.list.get_mut(server.0) else { return };
        // The next connection starts without outstanding requests.
        found.awaited_since = None;
        found.link = match found.address {
            ServerAddress::Remote(_) => LinkState::Down { retry_at: now + RECONNECT_PAUSE },
            ServerAddress::Local { .. } => LinkState::Gone,
        };
        self.switch_away_from(now, server);
    }

    /// Switches to a connected server, or returns one to connect to: the current server first, then the following ones while none
    /// has responded.
    pub fn next_to_connect(&mut self, now: Duration) -> Option<ServerId> {
        for step in 0..self.list.len() {
            let at = (self.current + step) % self.list.len();
            let server = self.list.get_mut(at)?;
            match server.link {
                LinkState::Up => {
                    self.current = at;
                    return None;
                }
                LinkState::Connecting { since } if now < since + self.retry_timing.stagger => return None,
                LinkState::Connecting { .. } | LinkState::Gone => {}
                LinkState::Down { retry_at } if now < retry_at => {}
                LinkState::Down { .. } => {
                    server.link = LinkState::Connecting { since: now };
                    return Some(ServerId(at));
                }
            }
        }
        None
    }

    /// Returns every server that can be dialed now, for the benefit of later calls.
    pub fn all_due_to_connect(&mut self, now: Duration) -> impl Iterator<Item = ServerId> {
        self.list.iter_mut().enumerate().filter_map(move |(at, server)| {
            let due = matches!(server.link, LinkState::Down { retry_at } if retry_at <= now);
            due.then(|| {
                server.link = LinkState::Connecting { since: now };
                ServerId(at)
            })
        })
    }

    /// When `next_to_connect` may have more to do. Only future times count, because all that was due has been done.
    pub fn next_connect_at(&self, now: Duration) -> Option<Duration> {
        let times = self.list.iter().filter_map(|server| match server.link {
            LinkState::Connecting { since } => Some(since + self.retry_timing.stagger),
            LinkState::Down { retry_at } => Some(retry_at),
            LinkState::Up | LinkState::Gone => None,
        });
        times.filter(|at| *at > now).min()
    }
}
