//! Accepts or refuses each server that reports its cluster, and carries out a change of cluster.
//!
//! [`CurrentCluster`](super::CurrentCluster) decides among the three, and `cluster_id.rs` has its rules and terms. A
//! *change of cluster* drops the session and all known log indexes, and ends the calls that depend on the old cluster.
//!
//! # Refusing a server
//!
//! The client marks a refused server as *foreign*, which makes it ignore that server's late responses. It then records
//! a failed connection, of one of these kinds:
//!
//! - `OtherCluster`: the server is in another cluster. Calls fail at once while that is so for every server.
//! - `OtherHistory`: the server has lost what the client has seen (`history.rs`).
//! - `Stranger`: the server has another id than the pinned one. This failure is permanent.
//! - `Refusal`: the server cannot show the pinned id, but may do so after it has joined or been upgraded.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, ClientCall, WritePayload};
use super::cluster_id::{ServerClusterInfo, ServerClusterVerdict, ServerView};
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ConnectFailure, ConnectFailureKind, ServerId};
use crate::kv::Command;
use crate::wire::client::RequestBody;
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::Address;

impl ClientMachine {
    /// Makes the client refuse every server that does not report this cluster id. Call this before any other input.
    pub fn pin_cluster(&mut self, id: ClusterUuid) {
        self.cluster.pin(id);
    }

    /// Returns the id of this client's current cluster, if it is known.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster.id()
    }

    /// Returns how often this client has changed cluster. Indexes and versions are comparable only while this count
    /// stays the same.
    pub fn cluster_changes(&self) -> u64 {
        self.cluster.changes()
    }

    /// Returns whether the in-process node has reported a cluster id.
    pub fn has_local_cluster_id(&self) -> bool {
        self.cluster.own_node_has_id()
    }

    /// Makes a change of cluster end the call, even if the call has not been sent by then.
    pub fn bind_to_cluster(&mut self, call: CallId) {
        if let Some(call) = self.calls.get_mut(call) {
            call.is_bound = true;
        }
    }

    /// Handles a connected server's report about its cluster, at the start of the connection or later. If the server is
    /// refused, the driver gets [`ClientAction::Disconnect`].
    pub fn on_server_cluster_info(&mut self, now: Duration, server: ServerId, info: ServerClusterInfo) {
        self.begin_input(now);

        // The driver polls the in-process node, so most of its reports are repeats and can be skipped.
        if self.is_own_node(server) {
            // A repeat does count if the client is waiting for another process to take over a map that several
            // processes share. That process repeats its predecessor's report, and the report marks its connection as
            // up.
            let is_repeat = self.cluster.record_own_node(info);
            if is_repeat && !self.awaits_host() {
                return;
            }
        }

        let view = ServerView {
            is_own_node: self.is_own_node(server),
            restored_from: self.servers.reported_history(server).and_then(|history| history.restored_from),
            another_may_respond: self.servers.another_server_may_respond(self.now, server),
        };
        match self.cluster.judge(view, info) {
            ServerClusterVerdict::Accept => {
                if info.cluster.is_none() || !self.refuse_if_other_history(now, server) {
                    self.accept_server(server, info);
                }
            }
            ServerClusterVerdict::Change => {
                self.change_cluster(server, info);
                self.accept_server(server, info);
            }
            ServerClusterVerdict::Refuse(cause, why) => self.refuse_server(now, server, cause, &why),
        }
    }

    /// Returns whether `server` is the in-process node, which has no network address.
    #[inline]
    fn is_own_node(&self, server: ServerId) -> bool {
        self.servers.address(server).is_none()
    }

    /// Disconnects from a server of the wrong cluster, and treats that as a failed attempt to connect.
    pub(super) fn refuse_server(
        &mut self,
        now: Duration,
        server: ServerId,
        cause: ConnectFailureKind,
        why: &str,
    ) {
        self.disconnect_for_wrong_cluster(server);

        // If no server of the client's own cluster is connected, the client may have to change cluster or to fail its
        // calls. That depends on a recent attempt to connect to every server, so start those attempts.
        let is_foreign = matches!(cause, ConnectFailureKind::OtherCluster | ConnectFailureKind::OtherHistory);
        if is_foreign && !self.servers.any_is_up_in_our_cluster() {
            self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));
        }

        let address = self.servers.address(server).map_or("", Address::as_str);
        let why = format!("{address} {why}");
        self.on_connect_failed(now, server, ConnectFailure { why, cause });
    }

    /// Records what an accepted server has reported, and starts to use its connection.
    fn accept_server(&mut self, server: ServerId, info: ServerClusterInfo) {
        self.is_refused_by_all = false;
        self.history.has_refused_all = false;
        self.cluster.accept(info);

        self.servers.set_reported_cluster_id(server, info.cluster);
        self.on_link_up(self.now, server);
    }

    /// Closes the connection to a server of another cluster, and ignores any response that still arrives from it.
    pub(super) fn disconnect_for_wrong_cluster(&mut self, server: ServerId) {
        self.outputs.push(ClientAction::Disconnect(server));
        self.servers.mark_foreign(server);
        self.mark_link_lost(server);
    }

    /// Leaves the current cluster for the cluster of `server`.
    fn change_cluster(&mut self, server: ServerId, info: ServerClusterInfo) {
        // The other connections, and what is known about the servers, belong to the old cluster.
        self.split_all_batches();
        for other in self.servers.connected_remote_servers().into_iter().filter(|other| *other != server) {
            self.disconnect_for_wrong_cluster(other);
        }
        self.servers.forget_failures();
        self.cancel_member_refresh();
        self.member_refresh.forget_cluster();
        self.history.forget_cluster(self.next_call);

        // If the old cluster never returned anything, the client has nothing to forget.
        let from = self.cluster.id();
        let was_used = self.cluster.change_to(info);
        if !was_used {
            return;
        }

        tracing::warn!(
            from = %describe_cluster_id(from),
            to = %describe_cluster_id(self.cluster.id()),
            era = self.cluster.era(),
            "the servers belong to another cluster now: it was restored or bootstrapped again"
        );

        // End the calls and the session of the old cluster.
        for id in self.calls.ids() {
            self.detach_from_old_cluster(id);
        }
        if let Some(session) = self.numbers.session_id() {
            self.numbers.end_session(session);
        }
        self.opener.forget_cluster();
        self.freshness.forget_cluster();
    }

    /// Ends a call that depends on the old cluster. Any other call goes on, without that cluster's sequence numbers and
    /// log indexes.
    fn detach_from_old_cluster(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let in_doubt = call.is_write_in_doubt();

        // Remove whatever refers to the old cluster: a sequence number, a log index or a session.
        match &mut call.kind {
            CallKind::Write { number, .. } => *number = None,
            CallKind::ReadAt { at_least: index, .. } | CallKind::Stale { seen: index, .. } => {
                *index = Index(0)
            }
            // In the new cluster this session id may be another client's.
            CallKind::Close(session) => *session = None,
            CallKind::Read { .. } | CallKind::Other(_) => {}
        }

        // A *parked* write has already ended as unknown, and is only kept so that its caller can resume it. Without a
        // sequence number, it then ends as expired.
        if call.is_parked() {
            return;
        }

        // No server can tell any more whether a write that was sent to the old cluster has been executed. A call is
        // *bound* if it was sent to the old cluster, or if its caller has restricted it to that cluster.
        if in_doubt {
            self.finish_call(id, CallOutcome::Expired);
        } else if call.is_bound || depends_on_versions(call) {
            self.finish_call(id, CallOutcome::ClusterChanged);
        }
    }

    /// Returns whether this client has a cluster id while the remote `server` has none yet, so that the server may turn
    /// out to belong to another cluster.
    pub(super) fn has_unknown_cluster_id(&self, server: ServerId) -> bool {
        self.cluster.id().is_some()
            && self.servers.reported_cluster_id(server).is_none()
            && !self.is_own_node(server)
    }
}

/// Formats a cluster id for the log.
fn describe_cluster_id(id: Option<ClusterUuid>) -> String {
    match id {
        Some(id) => id.to_string(),
        None => "unknown".into(),
    }
}

/// Turns any read into a linearizable read, which no leader serves before it has reported its cluster id. Other
/// requests are returned unchanged.
pub(super) fn as_linearizable_read(body: RequestBody) -> RequestBody {
    if let RequestBody::Stale(query)
    | RequestBody::ReadAt { query, .. }
    | RequestBody::ReadAtLeader { query, .. }
    | RequestBody::StampedRead { query, .. } = body
    {
        RequestBody::Read(query)
    } else {
        body
    }
}

/// Returns whether the call is a write whose conditions may name versions that were read in the old cluster.
fn depends_on_versions(call: &ClientCall) -> bool {
    let CallKind::Write { payload, .. } = &call.kind else { return false };
    match payload {
        // Version 0 means "absent", which is the same in every cluster.
        WritePayload::Command(command) => matches!(command, Command::CompareAndPut { version: 1.., .. }),
        WritePayload::Transaction(transaction) => transaction.has_conditions(),
    }
}
