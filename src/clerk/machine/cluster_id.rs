//! Keeps a client from mixing the data of two clusters.
//!
//! A client may outlive its cluster: the same addresses can later lead to a cluster that was bootstrapped again or
//! restored from a backup. Log indexes, versions and sessions of the old cluster mean nothing there. So each server
//! reports which cluster it belongs to: when a connection begins, and again before the first response after a change.
//!
//! - An empty server has no [cluster id](crate::replica::membership::cluster_id) yet.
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
//! | the server has          | an ordinary client               | a pinned client | a node's own client              |
//! |-------------------------|----------------------------------|-----------------|----------------------------------|
//! | the client's id         | accepts                          | accepts         | accepts                          |
//! | an earlier era          | refuses                          | refuses         | refuses                          |
//! | a later era             | changes                          | refuses         | changes while its node is empty  |
//! | another id              | changes once its own is silent   | refuses         | changes while its node has no id |
//! | no id yet               | accepts, but not for stale reads | refuses         | as an ordinary client            |
//!
//! Once a client has *used* a cluster, by getting data or a session from it, it changes only to a cluster that was
//! restored from that one. Any other cluster would show it an unrelated or empty map.
//!
//! An ordinary client cannot refuse a server without an id, because that server may belong to the client's own cluster,
//! and not have caught up yet. A write cannot take effect in another cluster through such a server, because its session
//! is unknown there.

use super::ConnectFailureKind;
use crate::wire::client::ResponseBody;
use crate::wire::cluster::ClusterUuid;

/// What a server reports about its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerClusterInfo {
    /// How often the server's log was restored. `None` for an in-process node that has no log.
    pub era: Option<u32>,
    /// The server's cluster id. `None` if it has none yet.
    pub cluster: Option<ClusterUuid>,
}

/// What the client's list of servers says about a server that reports its cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerView {
    /// Whether the server is the in-process node.
    pub(super) is_own_node: bool,
    /// The cluster from which the server's cluster was restored, if any.
    pub(super) restored_from: Option<ClusterUuid>,
    /// Whether another server may still respond for the client's current cluster.
    pub(super) another_may_respond: bool,
}

/// What the client does about a server that has reported its cluster.
pub(super) enum ServerClusterVerdict {
    /// Use the server, and stay in the current cluster.
    Accept,
    /// Leave the current cluster for the server's cluster.
    Change,
    /// Disconnect. The text gives the reason, and follows the server's address in the error message.
    Refuse(ConnectFailureKind, String),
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
    /// The id and the era of the latest such cluster.
    last_left: Option<(Option<ClusterUuid>, u32)>,
}

impl CurrentCluster {
    /// Rules out every cluster but `id`.
    pub(super) fn pin(&mut self, id: ClusterUuid) {
        self.id = Some(id);
        self.is_pinned = true;
    }

    pub(super) fn id(&self) -> Option<ClusterUuid> {
        self.id
    }

    pub(super) fn era(&self) -> u32 {
        self.era
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns whether the in-process node has reported a cluster id.
    #[inline]
    pub(super) fn own_node_has_id(&self) -> bool {
        self.own_node.is_some_and(|own| own.cluster.is_some())
    }

    /// Records a report of the in-process node, and returns whether it repeats the previous report.
    #[inline]
    pub(super) fn record_own_node(&mut self, info: ServerClusterInfo) -> bool {
        self.own_node.replace(info) == Some(info)
    }

    /// Makes this an ordinary client again, because its in-process node has stopped and may run elsewhere.
    pub(super) fn forget_own_node(&mut self) {
        self.own_node = None;
    }

    /// Decides whether to accept `server`, refuse it, or change to its cluster. The comments name the rows of the table
    /// in the module docs.
    pub(super) fn judge(&self, server: ServerView, info: ServerClusterInfo) -> ServerClusterVerdict {
        let their_id = info.cluster;

        // Row "the client's id".
        if their_id.is_some() && their_id == self.id {
            return ServerClusterVerdict::Accept;
        }

        // Column "a pinned client": it accepts nothing but its own id.
        if let Some(pinned) = self.id
            && self.is_pinned
        {
            return refusal_by_pinned_client(pinned, info.cluster);
        }

        // Row "no id yet": accept a report that does not contradict what the client knows. An
        // unknown era or id contradicts nothing. This also accepts a new client's first server at era 0.
        let era = info.era.unwrap_or(self.era);
        let ids_conflict = their_id.is_some() && self.id.is_some();
        if era == self.era && !ids_conflict {
            return ServerClusterVerdict::Accept;
        }

        // The table is about remote servers. The client always follows its own node.
        if server.is_own_node {
            return ServerClusterVerdict::Change;
        }

        // Row "an earlier era": members from before a restore may still form a quorum, with a different history.
        if era < self.era {
            let why = format!(
                "has restore epoch {era}, and this client has seen a cluster with epoch {}: if that one was abandoned, \
                 restart this client",
                self.era
            );
            return ServerClusterVerdict::Refuse(ConnectFailureKind::OtherCluster, why);
        }

        // Rows "a later era" and "another id": the server belongs to a later restore, or to an unrelated cluster.
        let is_successor = self.may_be_successor(server.restored_from, era);
        if is_successor && !self.must_stay_in_cluster(server, era) {
            return ServerClusterVerdict::Change;
        }

        let why = match (their_id, self.id) {
            (Some(theirs), Some(ours)) if !is_successor => format!(
                "belongs to cluster {theirs}, which is not a restore of cluster {ours} that this client has used: \
                 start the servers on that cluster's data, or else connect anew or restart this program"
            ),
            (Some(theirs), Some(ours)) => {
                format!("belongs to cluster {theirs}, and this client uses cluster {ours}")
            }
            _ => format!("has restore epoch {era}, and this client's node has epoch {}", self.era),
        };
        ServerClusterVerdict::Refuse(ConnectFailureKind::OtherCluster, why)
    }

    /// Returns whether a cluster of `era`, which was restored from `parent`, may follow what this client has used.
    fn may_be_successor(&self, parent: Option<ClusterUuid>, era: u32) -> bool {
        // A client that has not used its present cluster yet may still turn to another restore of the one before.
        let used = if self.is_used { Some((self.id, self.era)) } else { self.last_left };
        let Some((used_id, used_era)) = used else { return true };

        era > used_era && (used_id.is_none() || parent == used_id || (parent.is_some() && parent == self.id))
    }

    /// Returns whether the client keeps its cluster although `server` belongs to another. `era` is the server's era,
    /// which is the client's or a later one.
    fn must_stay_in_cluster(&self, server: ServerView, era: u32) -> bool {
        let is_later_epoch = era > self.era;
        match self.own_node {
            // A node's own client stays if the node has a cluster id. If the node has a log but no id, the client only
            // refuses to follow a restore, which that log does not belong to.
            Some(own_node) => {
                let has_log = own_node.era.is_some();
                own_node.cluster.is_some() || (is_later_epoch && has_log)
            }
            // Any other client follows a restore at once. Otherwise it stays while its cluster may still respond.
            None => era == self.era && server.another_may_respond,
        }
    }

    /// Learns the id and the era from the report of an accepted server.
    pub(super) fn accept(&mut self, info: ServerClusterInfo) {
        self.id = info.cluster.or(self.id);
        self.era = self.era.max(info.era.unwrap_or(0));
    }

    /// Leaves the current cluster for that of `info`. Returns whether the client had used the old cluster, and so must
    /// drop what it has from there.
    pub(super) fn change_to(&mut self, info: ServerClusterInfo) -> bool {
        if self.is_used {
            self.last_left = Some((self.id, self.era));
        }
        self.id = info.cluster;
        self.era = info.era.unwrap_or(self.era);

        let was_used = std::mem::take(&mut self.is_used);
        if was_used {
            self.changes += 1;
        }
        was_used
    }

    /// Records a successful response.
    #[inline]
    pub(super) fn record_response(&mut self, answer: &ResponseBody) {
        // The cluster counts as used once it has returned data, opened a session or granted an admin request.
        let has_data = answer.index().is_some();
        self.is_used |= has_data || matches!(answer, ResponseBody::Opened { .. } | ResponseBody::Granted);
    }

    /// Records that the cluster has returned data.
    pub(super) fn mark_used(&mut self) {
        self.is_used = true;
    }
}

/// Returns the refusal of a server that has `reported` something other than the `pinned` cluster id.
fn refusal_by_pinned_client(pinned: ClusterUuid, reported: Option<ClusterUuid>) -> ServerClusterVerdict {
    let (cause, what) = match reported {
        Some(id) => (ConnectFailureKind::Stranger, format!("belongs to cluster {id}")),
        None => (ConnectFailureKind::Refusal, "has no cluster id yet".into()),
    };
    ServerClusterVerdict::Refuse(cause, format!("{what}, and this client is pinned to cluster {pinned}"))
}

#[cfg(test)]
mod tests {
    use super::ConnectFailureKind::{OtherCluster, Refusal, Stranger};
    use super::ServerClusterVerdict::{Accept, Change, Refuse};
    use super::*;

    const ONE_OF_SEVERAL: ServerView =
        ServerView { is_own_node: false, restored_from: None, another_may_respond: true };
    const LAST_SERVER: ServerView =
        ServerView { is_own_node: false, restored_from: None, another_may_respond: false };
    const OWN_NODE: ServerView =
        ServerView { is_own_node: true, restored_from: None, another_may_respond: true };
    const OURS: ClusterUuid = ClusterUuid::from_bytes([1; 16]);
    const OTHER: ClusterUuid = ClusterUuid::from_bytes([2; 16]);

    fn report(id: ClusterUuid, era: u32) -> ServerClusterInfo {
        ServerClusterInfo { era: Some(era), cluster: Some(id) }
    }

    fn empty_server() -> ServerClusterInfo {
        ServerClusterInfo::default()
    }

    fn ours_at_era_1() -> CurrentCluster {
        let mut cluster = CurrentCluster::default();
        cluster.accept(report(OURS, 1));
        cluster
    }

    #[test]
    fn an_unused_client_follows_a_restore_at_once_and_another_cluster_only_when_its_own_is_silent() {
        let cluster = ours_at_era_1();
        assert!(matches!(cluster.judge(ONE_OF_SEVERAL, empty_server()), Accept));
        assert!(matches!(cluster.judge(ONE_OF_SEVERAL, report(OTHER, 2)), Change));
        assert!(matches!(cluster.judge(ONE_OF_SEVERAL, report(OTHER, 1)), Refuse(OtherCluster, _)));
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 1)), Change));
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 0)), Refuse(OtherCluster, _)));
    }

    #[test]
    fn a_client_that_has_used_its_cluster_follows_only_a_restore_of_it() {
        let third = ClusterUuid::from_bytes([3; 16]);
        let child_of = |parent| ServerView { restored_from: Some(parent), ..LAST_SERVER };
        let mut cluster = ours_at_era_1();
        cluster.mark_used();
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 1)), Refuse(OtherCluster, _)));
        assert!(matches!(cluster.judge(child_of(third), report(OTHER, 2)), Refuse(OtherCluster, _)));
        assert!(matches!(cluster.judge(child_of(OURS), report(OTHER, 2)), Change));
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 2)), Refuse(OtherCluster, _)));

        // The first of two restores may give way to the second before it serves.
        cluster.change_to(report(OTHER, 2));
        assert!(matches!(cluster.judge(child_of(OURS), report(third, 2)), Change));
        assert!(matches!(cluster.judge(child_of(third), report(third, 2)), Refuse(OtherCluster, _)));
        cluster.mark_used();
        assert!(matches!(cluster.judge(child_of(OURS), report(third, 2)), Refuse(OtherCluster, _)));
    }

    #[test]
    fn a_pinned_client_accepts_only_its_own_id() {
        let mut cluster = CurrentCluster::default();
        cluster.pin(OURS);
        assert!(matches!(cluster.judge(LAST_SERVER, report(OURS, 1)), Accept));
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 2)), Refuse(Stranger, _)));
        assert!(matches!(cluster.judge(LAST_SERVER, empty_server()), Refuse(Refusal, _)));
    }

    #[test]
    fn a_nodes_own_client_follows_only_that_node_while_it_runs() {
        let mut cluster = ours_at_era_1();
        cluster.record_own_node(report(OURS, 1));
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 2)), Refuse(OtherCluster, _)));
        assert!(matches!(cluster.judge(OWN_NODE, report(OTHER, 0)), Change));

        cluster.forget_own_node();
        assert!(matches!(cluster.judge(LAST_SERVER, report(OTHER, 2)), Change));
    }

    #[test]
    fn a_change_counts_only_if_the_old_cluster_was_used() {
        let mut cluster = ours_at_era_1();
        cluster.record_response(&ResponseBody::Granted);
        assert!(cluster.change_to(report(OTHER, 2)));
        assert!(!cluster.change_to(report(OURS, 3)));
        assert_eq!((cluster.id(), cluster.era(), cluster.changes()), (Some(OURS), 3, 1));
    }
}
