//! What each server has reported of its cluster and its release.

use std::time::Duration;

use super::{ConnectFailure, ConnectFailureKind, KnownServer, LinkState, ServerId, ServerList};
use crate::wire::client::ReportedClusterId;

/// How long a failed connection attempt counts as evidence that a server is down. Longer than the longest handshake.
const CONNECT_FAILURE_REMEMBERED_FOR: Duration = Duration::from_secs(5);

impl ServerList {
    /// What the server reported about its cluster.
    pub fn reported_cluster_id(&self, server: ServerId) -> ReportedClusterId {
        self.list.get(server.0).map_or(ReportedClusterId::NotReported, |server| server.cluster)
    }

    /// Records what the server reports about its cluster.
    pub fn set_reported_cluster_id(&mut self, server: ServerId, cluster: ReportedClusterId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.cluster = cluster;
            found.is_since_0_3 = cluster != ReportedClusterId::NotReported;
        }
    }

    /// Treats a server that is too old to report its cluster like one that has none.
    pub fn assume_no_cluster_id(&mut self, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0).filter(|found| !found.is_since_0_3) {
            found.cluster = ReportedClusterId::NoId;
        }
    }

    /// Whether the server can decode the requests that version 0.3.0 added.
    pub fn supports_0_3(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_3)
    }

    /// Records whether the server supports client protocol 4.
    pub fn set_supported_requests(&mut self, server: ServerId, is_since_0_4: bool, is_since_0_5: bool) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.is_since_0_4 = is_since_0_4;
            found.is_since_0_5 = is_since_0_5;
        }
    }

    /// Whether the server reads wide transactions, and the pages of client protocol 5.
    pub fn supports_0_5(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_5)
    }

    /// Whether the server can decode the requests that version 0.4.0 added.
    pub fn supports_0_4(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_4)
    }

    /// Ignores the server's responses until its next connection is accepted.
    pub fn mark_foreign(&mut self, server: ServerId) {
        if let Some(found) = self.list.get_mut(server.0) {
            found.is_refused = true;
        }
    }

    /// Whether the server's latest connection was closed because of its cluster.
    pub fn is_foreign(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_refused)
    }

    /// The connected remote servers.
    pub fn connected_remote_servers(&self) -> Vec<ServerId> {
        let up = self.list.iter().enumerate().filter(|(_, server)| server.link == LinkState::Up);
        up.map(|(at, _)| ServerId(at)).filter(|server| self.address(*server).is_some()).collect()
    }

    /// Whether any connected server counts as part of this client's cluster.
    pub fn any_is_up_in_our_cluster(&self) -> bool {
        self.list.iter().any(KnownServer::is_up_in_our_cluster)
    }

    /// Whether a server other than `than` may still respond for this client's cluster: it is connected, it has not been tried
    /// recently, or it refused the connection without reporting its cluster.
    pub fn another_server_may_respond(&self, now: Duration, than: ServerId) -> bool {
        let has_failed = |(at, failure): &(Duration, ConnectFailure)| {
            now < *at + CONNECT_FAILURE_REMEMBERED_FOR && failure.cause != ConnectFailureKind::Refusal
        };
        let may_answer = |server: &KnownServer| match server.link {
            LinkState::Up | LinkState::Gone => server.is_up_in_our_cluster(),
            LinkState::Down { .. } | LinkState::Connecting { .. } => {
                !server.unreached.as_ref().is_some_and(has_failed)
            }
        };
        self.list.iter().enumerate().any(|(at, server)| at != than.0 && may_answer(server))
    }
}
