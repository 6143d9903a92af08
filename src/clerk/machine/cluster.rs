//! Which cluster a client is with, which servers it refuses for that, and what a change of cluster ends.
//!
//! A server says its cluster id in its welcome, and again before the first response after the id has changed.
//!
//! | the server has          | an ordinary client                      | a pinned client | a node's own client              |
//! |-------------------------|-----------------------------------------|-----------------|----------------------------------|
//! | the client's id         | accepts                                 | accepts         | accepts                          |
//! | an earlier era          | refuses                                 | refuses         | refuses                          |
//! | a later era             | changes                                 | refuses         | changes while its node is empty  |
//! | another id              | changes once its own cluster is silent  | refuses         | changes while its node has no id |
//! | no id yet               | accepts, for confirmed reads and writes | refuses         | as an ordinary client            |
//! | version 0.2.0 or before | accepts                                 | refuses         | accepts                          |
//!
//! A server without an id cannot be refused by everybody: it may lead the client's own cluster during an upgrade.
//! A write cannot take effect in another cluster through it, because its session is unknown there.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::calls::{Call, Change, What};
use super::{CallId, Cause, Ending, Machine, Output, ServerId, Unreached};
use crate::kv::Command;
use crate::wire::client::{Answer, Ask, NodeCluster};
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::Address;

/// What a server says about its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// How often its log was restored. `None`: the node in this process has no log.
    pub era: Option<u32>,
    /// Its cluster id.
    pub cluster: NodeCluster,
}

/// The cluster that a client is with.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// `None` until a server has said it.
    id: Option<ClusterUuid>,
    era: u32,
    /// `id` was given by the caller and never changes.
    is_pinned: bool,
    /// What the node in this process said last.
    own_node: Option<ServerInfo>,
    /// The cluster has answered with data or a session. Until then a change mixes nothing, and is not counted.
    is_used: bool,
    changes: u64,
}

enum Verdict {
    Accept,
    Change,
    Refuse(Cause, String),
}

impl Machine {
    /// Refuses every server that does not say this id. Call it before any other input.
    pub fn pin(&mut self, id: ClusterUuid) {
        (self.cluster.id, self.cluster.is_pinned) = (Some(id), true);
    }

    /// The id of the cluster that this client is with.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster.id
    }

    /// How often this client has changed its cluster. Indexes and versions compare only while this stays the same.
    pub fn cluster_changes(&self) -> u64 {
        self.cluster.changes
    }

    /// Whether the node in this process has said a cluster id.
    pub fn own_node_has_id(&self) -> bool {
        self.cluster.own_node.is_some_and(|own| own.cluster.id().is_some())
    }

    /// The call ends at a change of cluster, even if it has not been sent by then.
    pub fn bind(&mut self, call: CallId) {
        if let Some(call) = self.calls.get_mut(call) {
            call.is_bound = true;
        }
    }

    /// A connection stands and its server says this: in its welcome, or later. [`Output::Disconnect`] refuses it.
    pub fn identify(&mut self, now: Duration, server: ServerId, info: ServerInfo) {
        self.pass_to(now);
        if self.servers.address(server).is_none() && self.cluster.own_node.replace(info) == Some(info) {
            return;
        }
        match self.judge(server, info) {
            Verdict::Accept => self.accept(server, info),
            Verdict::Change => {
                self.change_cluster(server, info);
                self.accept(server, info);
            }
            Verdict::Refuse(cause, why) => {
                self.disconnect(server);
                if cause == Cause::OtherCluster && !self.servers.any_is_up_for_us() {
                    // The decision to change needs a recent attempt at every server.
                    self.outputs.extend(self.servers.connect_all(self.now).map(Output::Connect));
                }
                let address = self.servers.address(server).map_or("", Address::as_str);
                let why = format!("{address} {why}");
                self.connect_failed(now, server, Unreached { why, cause });
            }
        }
    }

    fn judge(&self, server: ServerId, info: ServerInfo) -> Verdict {
        let (ours, theirs) = (&self.cluster, info.cluster.id());
        if theirs.is_some() && theirs == ours.id {
            return Verdict::Accept;
        }
        if let Some(pinned) = ours.id.filter(|_| ours.is_pinned) {
            let (cause, what) = match info.cluster {
                NodeCluster::Id(id) => (Cause::Stranger, format!("belongs to cluster {id}")),
                NodeCluster::NoId => (Cause::Refusal, "has no cluster id yet".into()),
                NodeCluster::Untold => (Cause::Refusal, "is too old to say its cluster id".into()),
            };
            return Verdict::Refuse(cause, format!("{what}, and this client is pinned to cluster {pinned}"));
        }
        let (era, conflict) = (info.era.unwrap_or(ours.era), theirs.zip(ours.id));
        if era == ours.era && conflict.is_none() {
            return Verdict::Accept;
        }
        if self.servers.address(server).is_none() {
            return Verdict::Change;
        }
        let refuse = |why| Verdict::Refuse(Cause::OtherCluster, why);
        // Members from before a restore may live on as a quorum, with another history.
        if era < ours.era {
            return refuse(format!(
                "is of era {era}, and this client has met a restored cluster of era {}: if that one was given up, \
                 restart this client",
                ours.era
            ));
        }
        let stays = match ours.own_node {
            Some(own) => own.cluster.id().is_some() || era > ours.era && own.era.is_some(),
            None => era == ours.era && self.servers.another_may_answer(self.now, server),
        };
        match conflict {
            _ if !stays => Verdict::Change,
            Some((theirs, ours)) => {
                refuse(format!("belongs to cluster {theirs}, and this client is with cluster {ours}"))
            }
            None => refuse(format!("is of era {era}, and the node of this client is of era {}", ours.era)),
        }
    }

    fn accept(&mut self, server: ServerId, info: ServerInfo) {
        self.is_refused_by_all = false;
        self.cluster.id = info.cluster.id().or(self.cluster.id);
        self.cluster.era = self.cluster.era.max(info.era.unwrap_or(0));
        self.servers.set_cluster(server, info.cluster);
        self.link_up(self.now, server);
    }

    fn disconnect(&mut self, server: ServerId) {
        self.outputs.push(Output::Disconnect(server));
        self.servers.set_refused(server);
        self.lose_link(server);
    }

    /// Leaves the cluster for that of `server`.
    fn change_cluster(&mut self, server: ServerId, info: ServerInfo) {
        for other in self.servers.remote_links().into_iter().filter(|other| *other != server) {
            self.disconnect(other);
        }
        self.servers.forget_failures();
        self.forget_members();
        let from = std::mem::replace(&mut self.cluster.id, info.cluster.id());
        self.cluster.era = info.era.unwrap_or(self.cluster.era);
        if !std::mem::take(&mut self.cluster.is_used) {
            return;
        }
        let name = |id: Option<ClusterUuid>| id.map_or_else(|| "unknown".into(), |id| id.to_string());
        tracing::warn!(
            from = %name(from),
            to = %name(self.cluster.id),
            era = self.cluster.era,
            "the servers belong to another cluster now: it was restored or bootstrapped again"
        );
        self.cluster.changes += 1;
        for id in self.calls.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            self.carry_over(id);
        }
        if let Some(session) = self.numbers.id() {
            self.numbers.ended(session);
        }
        (self.opening, self.unopened) = (None, None);
        (self.seen, self.told, self.confirmed, self.looked_in_vain) = (Index(0), Index(0), None, false);
    }

    /// Ends a call that belongs to the old cluster, and rids any other of that cluster's numbers.
    fn carry_over(&mut self, id: CallId) {
        let Some(call) = self.calls.get_mut(id) else { return };
        let in_doubt = call.is_numbered_write() && (call.doubtful || call.is_sent());
        match &mut call.what {
            What::Write { number, .. } => *number = None,
            What::ReadAt { at_least: index, .. } | What::Stale { seen: index, .. } => *index = Index(0),
            // In the new cluster this session id may be another client's.
            What::Close(session) => *session = None,
            What::Read { .. } | What::NodeInfo(_) => {}
        }
        if call.is_parked() {
            // `resume` ends it: a parked write without a number has expired.
        } else if in_doubt {
            self.finish(id, Ending::Expired);
        } else if call.is_bound || names_versions(call) {
            self.finish(id, Ending::ClusterChanged);
        }
    }

    /// Notes what an answer shows about the cluster, before its call sees it.
    pub(super) fn note_answer(&mut self, server: ServerId, answer: &Answer) {
        // A server of 0.2.0 that was empty at its welcome tells its era with the members.
        if let Answer::Members(members) = answer
            && members.era > self.cluster.era
            && self.servers.cluster(server) == NodeCluster::Untold
        {
            let info = ServerInfo { era: Some(members.era), cluster: NodeCluster::Untold };
            self.identify(self.now, server, info);
        }
        self.cluster.is_used |=
            answer.index().is_some() || matches!(answer, Answer::Opened { .. } | Answer::Granted);
    }

    /// Whether this client has a cluster id and the remote server may yet turn out to have another one.
    pub(super) fn is_unidentified(&self, server: ServerId) -> bool {
        self.cluster.id.is_some()
            && self.servers.cluster(server) == NodeCluster::NoId
            && self.servers.address(server).is_some()
    }
}

/// The same question as a confirmed read, which no leader answers before it has said its cluster id.
pub(super) fn confirmed(ask: Ask) -> Ask {
    if let Ask::Stale(query) | Ask::ReadAt { query, .. } = ask { Ask::Read(query) } else { ask }
}

/// Whether a write may depend on versions that were read in the old cluster.
fn names_versions(call: &Call) -> bool {
    let What::Write { change, .. } = &call.what else { return false };
    match change {
        Change::Command(command) => matches!(command, Command::CompareAndPut { version: 1.., .. }),
        Change::Transaction(transaction) => transaction.has_conditions(),
    }
}
