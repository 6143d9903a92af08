//! Keeps a client from mixing the data of two clusters.
//!
//! A client may outlive its cluster: the same addresses can later lead to a cluster that was bootstrapped again or
//! restored from a backup. Log indexes, versions and sessions of the old cluster mean nothing there. So each server
//! reports which cluster it belongs to: when a connection begins, and again before the first response after a change.
//!
//! - The *cluster id* is drawn at random at each bootstrap and each restore. An empty server has none yet.
//! - The *era*, which messages call the *restore epoch*, counts the restores. It tells which of two clusters is the
//!   later one.
//! - To *change cluster* is to drop the session and all known log indexes, and to end the calls that depend on the old
//!   cluster.
//! - A *pinned* client was given a cluster id by the application, and never changes cluster.
//! - A *node's own client* is embedded in the same process as a node, its *own node*, and follows that node's cluster.
//!
//! For example, a client uses cluster A at era 0, and an operator restores a backup, which creates cluster B at era 1.
//! The first server that reports B makes the client change cluster. If a forgotten server of A answers later, its era
//! is the earlier one, and the client refuses it.
//!
//! These are all the cases:
//!
//! | the server has          | an ordinary client                     | a pinned client | a node's own client              |
//! |-------------------------|----------------------------------------|-----------------|----------------------------------|
//! | the client's id         | accepts                                | accepts         | accepts                          |
//! | an earlier era          | refuses                                | refuses         | refuses                          |
//! | a later era             | changes                                | refuses         | changes while its node is empty  |
//! | another id              | changes once its own cluster is silent | refuses         | changes while its node has no id |
//! | no id yet               | accepts, but not for stale reads       | refuses         | as an ordinary client            |
//! | version 0.2.0 or before | accepts                                | refuses         | accepts                          |
//!
//! An ordinary client cannot refuse a server without an id, because that server may lead the client's own cluster
//! during a rolling upgrade. A write cannot take effect in another cluster through such a server, because its session
//! is unknown there.
//!
//! # Refusing a server
//!
//! The client marks a refused server as *foreign*, which makes it ignore that server's late responses. It then records
//! a failed connection, of one of these kinds:
//!
//! - `OtherCluster`: the server is in another cluster, to which the client may yet change.
//! - `Stranger`: the server has another id than the pinned one. This failure is permanent.
//! - `Refusal`: the server cannot show the pinned id, but may do so after it has joined or been upgraded.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{CallKind, ClientCall, WritePayload};
use super::{CallId, CallOutcome, ClientAction, ClientMachine, ConnectFailure, ConnectFailureKind, ServerId};
use crate::kv::Command;
use crate::wire::client::{ReportedClusterId, RequestBody, ResponseBody};
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::Address;

/// What a server reports about its cluster and its release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerClusterInfo {
    /// How often the server's log was restored. `None` for an in-process node that has no log.
    pub era: Option<u32>,
    /// The server's cluster id.
    pub cluster: ReportedClusterId,
    /// Whether the server supports client protocol 4, of release 0.4.0, which added the requests of interactive
    /// transactions.
    pub is_since_0_4: bool,
    /// Whether the server supports client protocol 5, of release 0.5.0, which added further kinds of reads and larger
    /// transactions.
    pub is_since_0_5: bool,
}

/// What the client knows about the cluster that it currently uses.
#[derive(Debug, Default)]
pub(super) struct CurrentCluster {
    /// The cluster id. `None` until a server has reported it.
    id: Option<ClusterUuid>,
    /// How often the cluster was restored.
    era: u32,
    /// Whether `id` was given by the application, and never changes.
    is_pinned: bool,
    /// The latest report of the in-process node, if the client has such a node.
    own_node: Option<ServerClusterInfo>,
    /// Whether the cluster has returned data or a session. Until it has, a change of cluster mixes nothing and is not
    /// counted.
    is_used: bool,
    /// The number of times that the client has left a cluster that it had used.
    changes: u64,
}

/// What the client does about a server that has reported its cluster.
enum ServerClusterVerdict {
    /// Use the server, and stay in the current cluster.
    Accept,
    /// Leave the current cluster for the server's cluster.
    Change,
    /// Disconnect. The text gives the reason, and follows the server's address in the error message.
    Refuse(ConnectFailureKind, String),
}

impl ClientMachine {
    /// Makes the client refuse every server that does not report this cluster id. Call this before any other input.
    pub fn pin_cluster(&mut self, id: ClusterUuid) {
        self.cluster.id = Some(id);
        self.cluster.is_pinned = true;
    }

    /// Returns the id of this client's current cluster, if it is known.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster.id
    }

    /// Returns how often this client has changed cluster. Indexes and versions are comparable only while this count
    /// stays the same.
    pub fn cluster_changes(&self) -> u64 {
        self.cluster.changes
    }

    /// Returns whether the in-process node has reported a cluster id.
    pub fn has_local_cluster_id(&self) -> bool {
        self.cluster.own_node.is_some_and(|own| own.cluster.id().is_some())
    }

    /// Makes this an ordinary client again, because its in-process node has stopped and may run elsewhere.
    pub(super) fn forget_own_node(&mut self) {
        self.cluster.own_node = None;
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
            let previous = self.cluster.own_node.replace(info);
            if previous == Some(info) && !self.awaits_host() {
                return;
            }
        }

        match self.judge_server_cluster(server, info) {
            ServerClusterVerdict::Accept => self.accept_server(server, info),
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

    /// Decides whether to accept `server`, refuse it, or change to its cluster. The comments name the rows of the table
    /// in the module docs.
    fn judge_server_cluster(&self, server: ServerId, info: ServerClusterInfo) -> ServerClusterVerdict {
        let ours = &self.cluster;
        let their_id = info.cluster.id();

        // Row "the client's id".
        if their_id.is_some() && their_id == ours.id {
            return ServerClusterVerdict::Accept;
        }

        // Column "a pinned client": it accepts nothing but its own id.
        if let Some(pinned) = ours.id
            && ours.is_pinned
        {
            return refusal_by_pinned_client(pinned, info.cluster);
        }

        // Rows "no id yet" and "version 0.2.0": accept a report that does not contradict what the client knows. An
        // unknown era or id contradicts nothing. This also accepts a new client's first server at era 0.
        let era = info.era.unwrap_or(ours.era);
        let ids_conflict = their_id.is_some() && ours.id.is_some();
        if era == ours.era && !ids_conflict {
            return ServerClusterVerdict::Accept;
        }

        // The table is about remote servers. The client always follows its own node.
        if self.is_own_node(server) {
            return ServerClusterVerdict::Change;
        }

        // Row "an earlier era": members from before a restore may still form a quorum, with a different history.
        if era < ours.era {
            let why = format!(
                "has restore epoch {era}, and this client has seen a cluster with epoch {}: if that one was abandoned, \
                 restart this client",
                ours.era
            );
            return ServerClusterVerdict::Refuse(ConnectFailureKind::OtherCluster, why);
        }

        // Rows "a later era" and "another id": the server belongs to a later restore, or to an unrelated cluster.
        if !self.must_stay_in_cluster(server, era) {
            return ServerClusterVerdict::Change;
        }

        let why = match (their_id, ours.id) {
            (Some(theirs), Some(ours)) => {
                format!("belongs to cluster {theirs}, and this client uses cluster {ours}")
            }
            _ => format!("has restore epoch {era}, and this client's node has epoch {}", ours.era),
        };
        ServerClusterVerdict::Refuse(ConnectFailureKind::OtherCluster, why)
    }

    /// Returns whether the client keeps its cluster although `server` belongs to another. `era` is the server's era,
    /// which is the client's or a later one.
    fn must_stay_in_cluster(&self, server: ServerId, era: u32) -> bool {
        let is_later_epoch = era > self.cluster.era;
        match self.cluster.own_node {
            // A node's own client stays if the node has a cluster id. If the node has a log but no id, the client only
            // refuses to follow a restore, which that log does not belong to.
            Some(own_node) => {
                let has_log = own_node.era.is_some();
                own_node.cluster.id().is_some() || (is_later_epoch && has_log)
            }
            // Any other client follows a restore at once. Otherwise it stays while its cluster may still respond.
            None => era == self.cluster.era && self.servers.another_server_may_respond(self.now, server),
        }
    }

    /// Disconnects from a server of the wrong cluster, and treats that as a failed attempt to connect.
    fn refuse_server(&mut self, now: Duration, server: ServerId, cause: ConnectFailureKind, why: &str) {
        self.disconnect_for_wrong_cluster(server);

        // If no server of the client's own cluster is connected, the client may have to change cluster. It does so only
        // after a recent attempt to connect to every server has failed, so start those attempts.
        if cause == ConnectFailureKind::OtherCluster && !self.servers.any_is_up_in_our_cluster() {
            self.outputs.extend(self.servers.all_due_to_connect(self.now).map(ClientAction::Connect));
        }

        let address = self.servers.address(server).map_or("", Address::as_str);
        let why = format!("{address} {why}");
        self.on_connect_failed(now, server, ConnectFailure { why, cause });
    }

    /// Records what an accepted server has reported, and starts to use its connection.
    fn accept_server(&mut self, server: ServerId, info: ServerClusterInfo) {
        self.is_refused_by_all = false;
        self.cluster.id = info.cluster.id().or(self.cluster.id);
        self.cluster.era = self.cluster.era.max(info.era.unwrap_or(0));

        self.servers.set_reported_cluster_id(server, info.cluster);
        self.servers.set_supported_requests(server, info.is_since_0_4, info.is_since_0_5);
        self.on_link_up(self.now, server);
    }

    /// Closes the connection to a server of another cluster, and ignores any response that still arrives from it.
    fn disconnect_for_wrong_cluster(&mut self, server: ServerId) {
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
        self.reset_member_list_index();

        let from = std::mem::replace(&mut self.cluster.id, info.cluster.id());
        self.cluster.era = info.era.unwrap_or(self.cluster.era);

        // If the old cluster never returned anything, the client has nothing to forget.
        let was_used = std::mem::take(&mut self.cluster.is_used);
        if !was_used {
            return;
        }

        tracing::warn!(
            from = %describe_cluster_id(from),
            to = %describe_cluster_id(self.cluster.id),
            era = self.cluster.era,
            "the servers belong to another cluster now: it was restored or bootstrapped again"
        );
        self.cluster.changes += 1;

        // End the calls and the session of the old cluster. Also forget a pending request to open a session
        // (`opening`), and why the last such request was refused (`open_refusal`).
        for id in self.calls.ids() {
            self.detach_from_old_cluster(id);
        }
        if let Some(session) = self.numbers.session_id() {
            self.numbers.end_session(session);
        }
        self.opening = None;
        self.open_refusal = None;

        // Log indexes of the old cluster mean nothing in the new one. Reset what decides how fresh a read must be: the
        // highest known indexes, the time of the latest linearizable read, and whether all servers lagged.
        self.seen = Index(0);
        self.seen_in_responses = Index(0);
        self.confirmed = None;
        self.found_no_fresh_server = false;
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

    /// Records what a successful response shows about the cluster. This must happen before the response's call handles
    /// it.
    pub(super) fn note_cluster_from_response(&mut self, server: ServerId, answer: &ResponseBody) {
        // A server of release 0.2.0 does not announce a change of cluster. If it was empty when the connection began,
        // its era only shows in the list of members. Treat a later era there as that server's report.
        if let ResponseBody::Members(members) = answer
            && members.era > self.cluster.era
            && self.servers.reported_cluster_id(server) == ReportedClusterId::NotReported
        {
            let info = ServerClusterInfo { era: Some(members.era), ..ServerClusterInfo::default() };
            self.on_server_cluster_info(self.now, server, info);
        }

        // The cluster counts as used once it has returned data, opened a session or granted an admin request.
        let has_data = answer.index().is_some();
        self.cluster.is_used |=
            has_data || matches!(answer, ResponseBody::Opened { .. } | ResponseBody::Granted);
    }

    /// Records that the cluster has returned data.
    pub(super) fn mark_cluster_used(&mut self) {
        self.cluster.is_used = true;
    }

    /// Returns whether this client has a cluster id while the remote `server` has none yet, so that the server may turn
    /// out to belong to another cluster.
    pub(super) fn has_unknown_cluster_id(&self, server: ServerId) -> bool {
        self.cluster.id.is_some()
            && self.servers.reported_cluster_id(server) == ReportedClusterId::NoId
            && !self.is_own_node(server)
    }
}

/// Returns the refusal of a server that has `reported` something other than the `pinned` cluster id.
fn refusal_by_pinned_client(pinned: ClusterUuid, reported: ReportedClusterId) -> ServerClusterVerdict {
    let (cause, what) = match reported {
        ReportedClusterId::Id(id) => (ConnectFailureKind::Stranger, format!("belongs to cluster {id}")),
        ReportedClusterId::NoId => (ConnectFailureKind::Refusal, "has no cluster id yet".into()),
        ReportedClusterId::NotReported => {
            (ConnectFailureKind::Refusal, "is too old to report its cluster id".into())
        }
    };
    ServerClusterVerdict::Refuse(cause, format!("{what}, and this client is pinned to cluster {pinned}"))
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
