//! Records what each server has reported about its cluster and its history.
//!
//! The cluster id lets the client notice that an address now leads to another cluster; `machine/cluster.rs` decides what
//! to do then, and asks this module whether any server of the old cluster may still respond.
//!
//! An accepted server that has reported an id has the client's own, and counts as part of the client's cluster. A server
//! without an id, for example an empty one, does not count.
//!
//! A [`ServerId`] is a position in `ServerList::list`. The methods treat an unknown position like a server that has
//! reported nothing.

use std::time::Duration;

use super::{ConnectFailure, ConnectFailureKind, KnownServer, LinkState, ServerId, ServerList};
use crate::wire::client::ServerHistory;
use crate::wire::cluster::ClusterUuid;

/// How long a failed connection attempt counts as evidence that a server is down. This is longer than the longest
/// handshake.
const CONNECT_FAILURE_REMEMBERED_FOR: Duration = Duration::from_secs(5);

impl ServerList {
    /// Returns the cluster id that the server reported on its latest accepted connection.
    pub fn reported_cluster_id(&self, server: ServerId) -> Option<ClusterUuid> {
        self.list.get(server.0)?.cluster
    }

    /// Records the cluster id that the server reports.
    pub fn set_reported_cluster_id(&mut self, server: ServerId, cluster: Option<ClusterUuid>) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.cluster = cluster;
        }
    }

    /// Returns what the server last reported about its history.
    #[inline]
    pub fn reported_history(&self, server: ServerId) -> Option<&ServerHistory> {
        Some(&self.list.get(server.0)?.history)
    }

    /// Records what the server reports about its history.
    pub fn set_reported_history(&mut self, server: ServerId, history: ServerHistory) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.history = history;
        }
    }

    /// Returns the latest attempt to connect to each server that may be dialed, if that attempt has recently failed.
    fn recent_failures(&self, now: Duration) -> impl Iterator<Item = Option<&ConnectFailure>> {
        self.list.iter().filter(|server| server.link != LinkState::Gone).map(move |server| {
            let attempt = server.failed_attempt.as_ref()?;
            (now < attempt.at + CONNECT_FAILURE_REMEMBERED_FOR).then_some(&attempt.failure)
        })
    }

    /// Returns whether the client has recently refused every server for its cluster or its history.
    pub fn are_all_foreign(&self, now: Duration) -> bool {
        use ConnectFailureKind::{OtherCluster, OtherHistory};
        let is_foreign = |failure: &ConnectFailure| matches!(failure.cause, OtherCluster | OtherHistory);
        !self.are_all_gone() && self.recent_failures(now).all(|failure| failure.is_some_and(is_foreign))
    }

    /// Returns the reason for one of the refusals, if the client has recently refused most servers for their history.
    pub fn why_most_have_other_history(&self, now: Duration) -> Option<&str> {
        let refused = || {
            self.recent_failures(now)
                .flatten()
                .filter(|failure| failure.cause == ConnectFailureKind::OtherHistory)
        };
        let is_majority = 2 * refused().count() > self.recent_failures(now).count();
        refused().next().filter(|_| is_majority).map(|failure| &*failure.why)
    }

    /// Marks the server as *foreign*: it was refused because of its cluster, and its responses are ignored until its
    /// next connection is accepted.
    pub fn mark_foreign(&mut self, server: ServerId) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.is_foreign = true;
        }
    }

    /// Returns whether the server's latest connection was closed because of its cluster.
    pub fn is_foreign(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_foreign)
    }

    /// Returns the connected servers, without the in-process node.
    pub fn connected_remote_servers(&self) -> Vec<ServerId> {
        let up = self.list.iter().enumerate().filter(|(_, server)| server.link == LinkState::Up);
        up.map(|(at, _)| ServerId(at)).filter(|server| self.address(*server).is_some()).collect()
    }

    /// Returns whether any connected server counts as part of this client's cluster.
    pub fn any_is_up_in_our_cluster(&self) -> bool {
        self.list.iter().any(KnownServer::is_up_in_our_cluster)
    }

    /// Returns whether a server other than `except` may still respond for this client's cluster.
    pub fn another_server_may_respond(&self, now: Duration, except: ServerId) -> bool {
        self.list.iter().enumerate().any(|(at, server)| at != except.0 && server.may_respond(now))
    }
}

impl KnownServer {
    /// Returns whether the server may still respond for this client's cluster.
    fn may_respond(&self, now: Duration) -> bool {
        match self.link {
            // A server that is `Gone` is never dialed again, and does not count.
            LinkState::Up | LinkState::Gone => self.is_up_in_our_cluster(),
            LinkState::Down { .. } | LinkState::Connecting { .. } => {
                // A disconnected server may respond, unless a connection attempt has shown otherwise.
                let Some(attempt) = &self.failed_attempt else { return true };

                // An old failure proves nothing. Nor does a refusal: that server is alive, and its cluster is unknown.
                let is_old = now >= attempt.at + CONNECT_FAILURE_REMEMBERED_FOR;
                is_old || attempt.failure.cause == ConnectFailureKind::Refusal
            }
        }
    }
}
