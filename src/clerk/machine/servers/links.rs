//! Tracks the connection (*link*) to each server: which server is dialed next, and why attempts have failed.
//!
//! A client connects lazily. When a call needs a connection, the client dials the *current* server, its best guess at
//! the leader. If that takes longer than a short delay, the *stagger*, it also dials the next server in the list, and
//! so on. The first server that connects becomes current, so a dead server costs only the stagger instead of a whole
//! handshake timeout.
//!
//! The client keeps each server's latest failure, to explain why a call has failed and to notice when further attempts
//! cannot help.

use std::net::SocketAddr;
use std::time::Duration;

use super::{
    ConnectFailure, ConnectFailureKind, FailedAttempt, HANDSHAKE_TIMEOUT_GROWTH, HANDSHAKE_TIMEOUT_MAX,
    HANDSHAKE_TIMEOUT_MIN, KnownServer, LinkState, ServerAddress, ServerId, ServerList,
};

/// The pause before a server is dialed again, after its connection has ended or could not be made.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

impl ServerList {
    /// Returns how long the next handshake with `server` may take.
    pub fn handshake_timeout(&self, server: ServerId) -> Duration {
        self.list.get(server.0).map_or(HANDSHAKE_TIMEOUT_MIN, |server| server.handshake_timeout)
    }

    /// Records a new connection. The server becomes current if the current server is not connected.
    pub fn mark_connected(&mut self, server: ServerId) {
        let Some(known) = self.list.get_mut(server.0) else { return };
        known.link = LinkState::Up;
        known.handshake_timeout = HANDSHAKE_TIMEOUT_MIN;
        known.failed_attempt = None;
        known.is_foreign = false;

        if !self.current_is_up() {
            self.current = server.0;
        }
    }

    /// Records a failed connection attempt, and gives the next handshake more time.
    pub fn record_connect_failure(&mut self, now: Duration, server: ServerId, why: ConnectFailure) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.failed_attempt = Some(FailedAttempt { at: now, failure: why });
            known.handshake_timeout =
                (known.handshake_timeout * HANDSHAKE_TIMEOUT_GROWTH).min(HANDSHAKE_TIMEOUT_MAX);
        }
        self.mark_disconnected(now, server);
    }

    /// Returns why no server is connected: the latest failure of the most permanent kind. Returns `None` if a server is
    /// connected or none has failed.
    pub fn worst_connect_failure(&self) -> Option<&ConnectFailure> {
        if self.any_is_up() {
            return None;
        }

        let attempts = self.list.iter().filter_map(|server| server.failed_attempt.as_ref());
        let worst = attempts.max_by_key(|attempt| (attempt.failure.cause, attempt.at))?;
        Some(&worst.failure)
    }

    /// Returns why the latest connection attempt to `address` failed, if it did.
    pub fn connect_failure_at(&self, address: SocketAddr) -> Option<&ConnectFailure> {
        let server = self.list.iter().find(|server| server.has_address(&address.into()))?;
        server.failed_attempt.as_ref().map(|attempt| &attempt.failure)
    }

    /// Returns whether redirects to `address` are being ignored, because they have led to a server that only redirects
    /// again.
    pub fn is_redirect_loop(&self, now: Duration, address: SocketAddr) -> bool {
        self.list
            .iter()
            .any(|server| server.has_address(&address.into()) && now < server.redirects.ignored_until)
    }

    /// Returns whether every server has been tried and has refused this client for good.
    ///
    /// Once a server reports that the client's key is revoked, any failure counts, because the servers that are down
    /// would refuse the key too.
    pub fn have_all_failed_permanently(&self) -> bool {
        let is_revoked =
            self.worst_connect_failure().is_some_and(|failure| failure.cause == ConnectFailureKind::Revoked);
        self.list.iter().all(|server| server.has_failed_permanently(is_revoked)) && !self.are_all_gone()
    }

    /// Forgets all failed connection attempts, so that the next call tries every server again.
    pub fn forget_failures(&mut self) {
        for server in self.list.iter_mut() {
            server.failed_attempt = None;
        }
    }

    /// Records that a connection has ended or could not be made, and switches away from its server.
    pub fn mark_disconnected(&mut self, now: Duration, server: ServerId) {
        let Some(known) = self.list.get_mut(server.0) else { return };

        // The next connection starts without outstanding requests.
        known.awaited_since = None;
        known.link = match known.address {
            ServerAddress::Remote(_) => LinkState::Down { retry_at: now + RECONNECT_PAUSE },
            ServerAddress::Local { .. } => LinkState::Gone,
        };

        self.switch_away_from(now, server);
    }

    /// Advances the search for a connection, going through the list from the current server on.
    ///
    /// Returns the next server to dial, and marks it as connecting. Returns `None` if no server should be dialed now,
    /// or if a connected server was found, which then becomes current.
    pub fn next_to_connect(&mut self, now: Duration) -> Option<ServerId> {
        for step in 0..self.list.len() {
            let at = (self.current + step) % self.list.len();
            let server = self.list.get_mut(at)?;

            match server.link {
                LinkState::Up => {
                    self.current = at;
                    return None;
                }
                // Give a recent attempt time to succeed before dialing another server.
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

    /// Returns every server that may be dialed now, and marks each as connecting when it is yielded.
    pub fn all_due_to_connect(&mut self, now: Duration) -> impl Iterator<Item = ServerId> {
        self.list.iter_mut().enumerate().filter_map(move |(at, server)| {
            let is_due = matches!(server.link, LinkState::Down { retry_at } if retry_at <= now);
            if !is_due {
                return None;
            }

            server.link = LinkState::Connecting { since: now };
            Some(ServerId(at))
        })
    }

    /// Returns the next time at which `next_to_connect` may have a server to dial. Only future times count, because
    /// everything that was due has been done.
    pub fn next_connect_at(&self, now: Duration) -> Option<Duration> {
        let times = self.list.iter().filter_map(|server| match server.link {
            LinkState::Connecting { since } => Some(since + self.retry_timing.stagger),
            LinkState::Down { retry_at } => Some(retry_at),
            LinkState::Up | LinkState::Gone => None,
        });
        times.filter(|at| *at > now).min()
    }
}

impl KnownServer {
    /// Returns whether further attempts to connect to this server cannot succeed. `is_revoked` tells whether any server
    /// has reported that the client's key is revoked.
    fn has_failed_permanently(&self, is_revoked: bool) -> bool {
        let cause = self.failed_attempt.as_ref().map(|attempt| attempt.failure.cause);
        match self.link {
            LinkState::Up => false,
            LinkState::Gone => true,
            LinkState::Connecting { .. } | LinkState::Down { .. } if is_revoked => cause.is_some(),
            LinkState::Connecting { .. } => false,
            LinkState::Down { .. } => cause == Some(ConnectFailureKind::Stranger),
        }
    }
}
