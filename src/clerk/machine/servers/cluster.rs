//! Records what each server has reported about its cluster.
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

use super::{ConnectFailureKind, KnownServer, LinkState, ServerId, ServerList};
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
