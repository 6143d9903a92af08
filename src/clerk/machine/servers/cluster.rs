//! Records what each server has reported about its cluster and its release.
//!
//! The release tells which requests a server can decode. The cluster id lets the client notice that an address now
//! leads to another cluster; `machine/cluster.rs` decides what to do then, and asks this module whether any server of
//! the old cluster may still respond.
//!
//! A server's [`ReportedClusterId`] is one of:
//!
//! | report        | meaning                                                         | counts as the client's cluster |
//! |---------------|-----------------------------------------------------------------|--------------------------------|
//! | `Id`          | the client's own id, or the server would not have been accepted | yes                            |
//! | `NoId`        | the server has no id yet, for example because it is empty       | no                             |
//! | `NotReported` | the server is of release 0.2.0 or earlier, which has no ids     | yes, for lack of evidence      |
//!
//! A [`ServerId`] is a position in `ServerList::list`. The methods treat an unknown position like a server that has
//! reported nothing.

use std::time::Duration;

use super::{ConnectFailureKind, KnownServer, LinkState, ServerId, ServerList};
use crate::wire::client::ReportedClusterId;

/// How long a failed connection attempt counts as evidence that a server is down. This is longer than the longest
/// handshake.
const CONNECT_FAILURE_REMEMBERED_FOR: Duration = Duration::from_secs(5);

impl ServerList {
    /// Returns the cluster id that the server reported on its latest accepted connection.
    pub fn reported_cluster_id(&self, server: ServerId) -> ReportedClusterId {
        self.list.get(server.0).map_or(ReportedClusterId::NotReported, |server| server.cluster)
    }

    /// Records the cluster id that the server reports. Any report, even that it has no id yet, shows that the server is
    /// of release 0.3.0 or later.
    pub fn set_reported_cluster_id(&mut self, server: ServerId, cluster: ReportedClusterId) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.cluster = cluster;
            known.is_since_0_3 = cluster != ReportedClusterId::NotReported;
        }
    }

    /// Treats the server as having no cluster id if it is too old to report one, so that it no longer counts as part of
    /// this client's cluster.
    pub fn assume_no_cluster_id(&mut self, server: ServerId) {
        if let Some(known) = self.list.get_mut(server.0)
            && !known.is_since_0_3
        {
            known.cluster = ReportedClusterId::NoId;
        }
    }

    /// Returns whether the server can decode the requests that release 0.3.0 added.
    pub fn supports_0_3(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_3)
    }

    /// Records whether the server can decode the requests that the releases 0.4.0 and 0.5.0 added.
    pub fn set_supported_requests(&mut self, server: ServerId, is_since_0_4: bool, is_since_0_5: bool) {
        if let Some(known) = self.list.get_mut(server.0) {
            known.is_since_0_4 = is_since_0_4;
            known.is_since_0_5 = is_since_0_5;
        }
    }

    /// Returns whether the server can decode the requests that release 0.5.0 added.
    pub fn supports_0_5(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_5)
    }

    /// Returns whether the server can decode the requests that release 0.4.0 added.
    pub fn supports_0_4(&self, server: ServerId) -> bool {
        self.list.get(server.0).is_some_and(|server| server.is_since_0_4)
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
