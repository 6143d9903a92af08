//! Combines the reports of several servers into the status of a cluster, and renders that status as JSON.
//! `raftmap status` prints the result, and the HTTP listener serves it.
//!
//! Each server that was asked has one [`NodeStatusRow`]. The rows may disagree, because a node may lag, may be a
//! deposed leader, or may belong to another cluster. The functions here therefore choose the most trustworthy row for
//! each question. A report may also lack the parts that did not arrive in time.
//!
//! These terms occur:
//!
//! - A *release* is a version of the software, such as 0.10.0.
//! - [`Members`] is one node's report of the membership. Its field `members` is the list of the members.
//! - The *level* in [`Members`] is a coarse form of the cluster version: 1 while the membership is fixed, and 2 from
//!   cluster version 2 on. It is 0 in the empty value that stands for a missing report.
//! - The *era* counts how often the cluster was restored from a backup.
//! - A *disk id* identifies a data directory. A member that was given a new directory keeps its node id, but has a new
//!   disk id.
//! - A server's *counters* are its metrics by name. The name of a gauge ends in `_now`.
//! - Only a leader reports how many failures the cluster *tolerates*, so that field also shows whether a report is from
//!   a leader.
//!
//! A parameter `members` is the report that was chosen for the whole cluster, usually by [`newest_members`]. In
//! contrast, `row.members` is what that row's node has reported, and may be older.
//!
//! The file has the row first, then the questions about the whole cluster, and from [`status_json`] on the JSON.

#![allow(missing_docs, reason = "public only for the command")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use raftmap_net::Fingerprint;
use serde_json::{Value, json};

use crate::wire::addresses::WrongAddress;
use crate::wire::client::{Metrics, NodeStatus};
use crate::wire::cluster::{BootstrapState, ClusterInfo, ClusterUuid};
pub use crate::wire::members::CLUSTER_VERSION;
use crate::wire::members::{Address, MemberRole, MemberStatus, Members, NodeInfo};
use crate::wire::quota::QuotaSource;
use crate::wire::report::NodeReport;
use crate::wire::roster::ListMismatch;
pub use crate::wire::software::{AuthorityId, LoadedAuthorities};

/// What one server has reported, or why it has not.
#[derive(Debug)]
pub struct NodeStatusRow {
    /// The address as given.
    pub server: Address,
    /// The resolved address, or the name itself if it does not resolve.
    pub address: Address,
    /// The node's status, or the reason why there is none.
    pub answer: Result<NodeStatus, String>,
    /// The node's metrics by name. Empty if they have not arrived.
    pub counters: BTreeMap<String, u64>,
    /// The membership as this node knows it. Empty if it has not arrived.
    pub members: Members,
    /// The node's disk id, what it is waiting for, and which peers it refuses. `None` if it has not reported these.
    pub about: Option<NodeInfo>,
    /// Which cluster the node belongs to. `None` if that has not arrived.
    pub info: Option<ClusterInfo>,
    /// The addresses that this node has found not to lead to their members. A row from [`Self::at_wrong_address`] has
    /// no answer, and holds only its own member's address here.
    pub wrong_addresses: Vec<WrongAddress>,
    /// The node's release, such as `0.10.0`. `None` if it has not answered.
    pub release: Option<String>,
    /// The certificate authorities that the node has loaded. `None` also for a node without a network.
    pub authorities: Option<LoadedAuthorities>,
    /// Where the cluster differs from the node's list of members.
    pub list_mismatches: Vec<ListMismatch>,
    /// What determines the quota, according to this node.
    pub quota_source: Option<QuotaSource>,
    /// Whether the server's report was rejected, because its cluster id differs from `--cluster-id`.
    pub is_refused: bool,
}

impl NodeStatusRow {
    /// Creates the row of a server that has not answered, for the reason `why`.
    pub fn for_unreachable_server(server: Address, why: String) -> Self {
        Self {
            address: server.clone(),
            server,
            answer: Err(why),
            counters: Default::default(),
            members: Default::default(),
            about: Default::default(),
            info: Default::default(),
            wrong_addresses: Vec::new(),
            release: None,
            authorities: None,
            list_mismatches: Vec::new(),
            quota_source: None,
            is_refused: false,
        }
    }

    /// Creates the row of a member that cannot be asked, because its address does not lead to it.
    pub fn at_wrong_address(wrong: WrongAddress) -> Self {
        let silent = Self::for_unreachable_server(
            wrong.address.clone(),
            format!("{}: {}", wrong.address, wrong.fault),
        );
        Self { wrong_addresses: vec![wrong], ..silent }
    }

    /// Creates the row of a server that has answered. `server` is its address as given, and `address` the resolved
    /// address.
    pub fn from_report(server: Address, address: Address, report: NodeReport) -> Self {
        Self {
            server,
            address,
            answer: Ok(report.status),
            counters: report.metrics.unwrap_or_default().counters,
            members: report.members.unwrap_or_default(),
            about: report.node_info,
            info: report.cluster_info,
            wrong_addresses: report.wrong_addresses,
            release: Some(report.release),
            authorities: report.authorities,
            list_mismatches: report.roster.mismatches,
            quota_source: report.quota.set_by,
            is_refused: false,
        }
    }

    /// Returns the counters as [`Metrics`], which has accessors for them.
    pub fn metrics(&self) -> Metrics {
        Metrics { counters: self.counters.clone() }
    }

    /// Returns the free bytes on the node's disk.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.counters.get("node_disk_free_bytes_now").copied()
    }

    /// Returns whether the node lacks the disk space for another copy of the map.
    pub fn is_short_of_disk_space(&self) -> Option<bool> {
        self.counters.get(crate::wire::footprint::DISK_SHORT_GAUGE).map(|flag| *flag > 0)
    }

    /// Returns whether the node is short of disk space because its disk has no free inode.
    pub fn lacks_inodes(&self) -> bool {
        self.counters.get(crate::wire::footprint::DISK_LACKS_INODES_GAUGE) == Some(&1)
    }

    /// Returns whether the node passes leadership on whenever it can.
    pub fn declines_leadership(&self) -> Option<bool> {
        self.counters.get("node_no_lead").map(|flag| *flag > 0)
    }

    /// Returns the whole seconds since the leader last heard from the member at this row's address. Returns `None` if
    /// that was less than a second ago, or if the leader has not heard from the member in its term.
    pub fn seconds_since_heard(&self, members: &Members) -> Option<u64> {
        let member = members.get(self.configured_member_id(members)?)?;
        let seconds = member.heard_ms? / 1_000;
        (seconds > 0).then_some(seconds)
    }

    /// Returns the id of the node's cluster, if the node has reported one.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.info.as_ref()?.cluster_id
    }

    /// Returns the id of the member that `members` lists at this row's address.
    pub fn configured_member_id(&self, members: &Members) -> Option<u64> {
        // Only `at_wrong_address` makes a row with a wrong address but without an answer. That address names the
        // member.
        if let (Err(_), [wrong]) = (&self.answer, &self.wrong_addresses[..]) {
            return Some(wrong.node);
        }

        let is_here = |address: &Address| *address == self.server || *address == self.address;
        members
            .members
            .iter()
            .find(|member| member.address.as_ref().is_some_and(is_here))
            .map(|member| member.id)
    }

    /// Returns the received bytes and the total bytes of the snapshot that the node is installing, if there is one.
    pub fn install_progress(&self) -> Option<(u64, u64)> {
        // A snapshot is said to "fill" the node that receives it.
        let received_bytes = *self.counters.get("node_filled_bytes_now")?;
        let total_bytes = *self.counters.get("node_fill_bytes_now")?;
        (total_bytes > 0).then_some((received_bytes, total_bytes))
    }
}

/// Returns the statuses of the nodes that have answered.
pub fn responding_nodes(rows: &[NodeStatusRow]) -> impl Iterator<Item = &NodeStatus> {
    rows.iter().filter_map(|row| row.answer.as_ref().ok())
}

/// Returns the node that reports itself as leader in the highest term. A deposed leader may not know yet that its term
/// is over.
pub fn find_leader<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Option<&'a NodeStatus> {
    nodes.into_iter().filter(|node| node.leader == Some(node.id)).max_by_key(|node| node.term)
}

/// Returns how many entries of the leader's log are not on the node's disk yet, or `None` without a leader. A leader is
/// never behind itself, even while it syncs.
pub fn entries_behind_leader(node: &NodeStatus, leader: Option<&NodeStatus>) -> Option<u64> {
    leader.map(|leader| if leader == node { 0 } else { leader.last.0.saturating_sub(node.durable.0) })
}

/// Returns the membership according to the leader, or else according to the node with the latest configuration. It is
/// empty if no node has reported one.
pub fn newest_members(rows: &[NodeStatusRow]) -> &Members {
    static EMPTY: LazyLock<Members> = LazyLock::new(Members::default);

    // Rank the rows. A leader's row beats any other, and then the later era wins. Between two leaders of one era the
    // later term wins, because a deposed leader may not know yet that its term is over. Last comes the log index of the
    // configuration.
    let rank = |NodeStatusRow { members, answer, .. }: &&NodeStatusRow| {
        // Only a leader reports `tolerates`.
        let leads = members.tolerates.is_some();
        let term = if leads { answer.as_ref().ok().map(|node| node.term) } else { None };
        (leads, members.era, term, members.index)
    };

    let known = rows.iter().filter(|row| !row.members.members.is_empty());
    known.max_by_key(rank).map_or(&EMPTY, |row| &row.members)
}

/// Returns the row of `member`, if the member has answered. A node that runs under the member's id from another data
/// directory does not count.
pub fn row_of_member<'a>(rows: &'a [NodeStatusRow], member: &MemberStatus) -> Option<&'a NodeStatusRow> {
    rows.iter().find(|row| {
        // The disk ids are compared only if both the configuration and the node have named one.
        let disks = member.disk.zip(row.about.as_ref().map(|about| about.disk));
        row.answer.as_ref().is_ok_and(|node| node.id.0 == member.id)
            && disks.is_none_or(|(listed, own)| listed == own)
    })
}

/// Returns the addresses of the servers, grouped by the cluster id that they report.
pub fn servers_by_cluster_id(rows: &[NodeStatusRow]) -> BTreeMap<ClusterUuid, Vec<&str>> {
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        if let Some(id) = row.cluster_id() {
            clusters.entry(id).or_default().push(row.address.as_str());
        }
    }
    clusters
}

/// Returns the node with the latest map: the leader, or else the node that has applied the most entries.
pub fn most_up_to_date(rows: &[NodeStatusRow]) -> Option<&NodeStatus> {
    find_leader(responding_nodes(rows))
        .or_else(|| responding_nodes(rows).filter(|node| node.applied.0 > 0).max_by_key(|node| node.applied))
}

/// Returns the map's size in bytes, and its quota if it has one, according to the [`most_up_to_date`] node.
pub fn map_bytes_and_quota(rows: &[NodeStatusRow]) -> Option<(u64, Option<u64>)> {
    let node = most_up_to_date(rows)?;
    let counters = &row_of_node(rows, node)?.counters;
    Some((*counters.get("map_used_bytes_now")?, counters.get("map_quota_bytes_now").copied()))
}

/// Returns the row from which the status `node` was taken.
fn row_of_node<'a>(rows: &'a [NodeStatusRow], node: &NodeStatus) -> Option<&'a NodeStatusRow> {
    rows.iter().find(|row| row.answer.as_ref() == Ok(node))
}

/// Returns the addresses that any node has found to be wrong, without duplicates.
pub fn wrong_addresses(rows: &[NodeStatusRow]) -> Vec<&WrongAddress> {
    let mut all: Vec<_> = rows.iter().flat_map(|row| &row.wrong_addresses).collect();
    // Among duplicates, keep the report that the address is advertised by the node itself.
    all.sort_by_key(|wrong| (wrong.node, &wrong.address, !wrong.is_advertised));
    all.dedup_by_key(|wrong| (wrong.node, wrong.address.clone()));
    all
}

/// Returns where the cluster differs from the list of members of any node, each with the ids of those nodes.
pub fn list_mismatches(rows: &[NodeStatusRow]) -> BTreeMap<ListMismatch, BTreeSet<u64>> {
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for row in rows {
        let Ok(node) = &row.answer else { continue };
        for mismatch in &row.list_mismatches {
            all.entry(*mismatch).or_default().insert(node.id.0);
        }
    }
    all
}

/// Returns what determines the quota, according to the leader.
pub fn quota_source(rows: &[NodeStatusRow]) -> Option<QuotaSource> {
    let leader = find_leader(responding_nodes(rows))?;
    row_of_node(rows, leader)?.quota_source
}

/// Returns the name of a bootstrap state in JSON, and its description in the status table. The normal state has no
/// description.
pub fn bootstrap_state_labels(state: BootstrapState) -> (&'static str, Option<&'static str>) {
    match state {
        BootstrapState::AwaitsInit | BootstrapState::AwaitsPeers => {
            ("awaits_init", Some("has no log, and waits for raftmap init"))
        }
        BootstrapState::AwaitsLeader => {
            ("awaits_leader", Some("has no log, and waits for the leader of an existing cluster"))
        }
        BootstrapState::Initializing => (
            "initializing",
            Some("was bootstrapped by raftmap init, and waits until all initial members vote"),
        ),
        BootstrapState::HasLog => ("has_log", None),
        BootstrapState::Restored => ("restored", Some("was restored, and waits for raftmap init")),
    }
}

/// Returns the name of a node's role in the configuration `members`, or `None` if no configuration is known.
///
/// Besides the names from [`membership_role_name`], the role may be:
///
/// - `filling`: the node has no configuration yet, and is receiving a snapshot.
/// - `waiting`: the node has no configuration yet, and is not receiving a snapshot.
/// - `out`: the node is not a member.
/// - `retired`: the member with the node's id has another data directory.
pub fn role_in_configuration(
    row: &NodeStatusRow,
    node: &NodeStatus,
    members: &Members,
) -> Option<&'static str> {
    // The node has sent a report (its level is above 0), but knows no member. Without a configuration it cannot serve
    // as a member yet, even if the cluster lists a member with its id.
    if row.members.level > 0 && row.members.members.is_empty() {
        return Some(if row.install_progress().is_some() { "filling" } else { "waiting" });
    }

    if members.members.is_empty() {
        return None;
    }
    let Some(member) = members.get(node.id.0) else { return Some("out") };

    // The node is listed, but it may run from another data directory than the member with its id.
    if let Some(listed_disk) = member.disk
        && let Some(about) = &row.about
        && about.disk != listed_disk
    {
        return Some("retired");
    }
    Some(membership_role_name(member))
}

/// Renders the status of the whole cluster as a JSON object, with an element of `nodes` for each row.
pub fn status_json(rows: &[NodeStatusRow]) -> Value {
    let leader = find_leader(responding_nodes(rows));
    let members = newest_members(rows);
    // `level` is `None` if no node has reported the members. The values that depend on them are then null.
    let level = Some(members.level).filter(|level| *level > 0);

    let nodes: Vec<Value> = rows
        .iter()
        .map(|row| match &row.answer {
            Ok(node) => node_json(row, node, leader, members),
            Err(error) => unanswered_node_json(row, error, members),
        })
        .collect();

    let ids: Vec<String> = servers_by_cluster_id(rows).keys().map(ToString::to_string).collect();
    let wrong = |wrong: &WrongAddress| json!({ "id": wrong.node, "address": wrong.address, "why": wrong.to_string() });
    let mismatch = |(mismatch, lists_of): (ListMismatch, BTreeSet<u64>)| {
        let votes = matches!(mismatch, ListMismatch::UnlistedVoter(_));
        json!({ "id": mismatch.node(), "votes": votes, "lists_of": lists_of, "why": mismatch.to_string() })
    };

    json!({
        "list_mismatches": Vec::from_iter(list_mismatches(rows).into_iter().map(mismatch)),
        "wrong_addresses": Vec::from_iter(wrong_addresses(rows).into_iter().map(wrong)),
        "cluster_id": if ids.len() == 1 { ids.first() } else { None },
        "cluster_ids": ids,
        "leader": leader.map(|node| node.id.0),
        "nodes": nodes,
        "level": level,
        "cluster_version": level.map(|_| CLUSTER_VERSION),
        "version_held_by": [],
        "voters": level.map(|_| members.voters()),
        "tolerates": members.tolerates,
        "waits_for": members.waits_for,
        "change": membership_change_json(members),
        "usage_from": most_up_to_date(rows).map(|node| node.id.0),
        "revoked": revoked_keys(rows),
        "used_bytes": map_bytes_and_quota(rows).map(|(used, _)| used),
        "quota_bytes": map_bytes_and_quota(rows).and_then(|(_, quota)| quota),
        "quota_set_by": quota_source(rows).map(|source| source.to_string()),
    })
}

/// Returns the fingerprints of the revoked keys, which at least one node refuses. Returns `None` if no node has
/// reported its list.
fn revoked_keys(rows: &[NodeStatusRow]) -> Option<BTreeSet<String>> {
    let mut reported = rows.iter().filter_map(|row| row.about.as_ref()).peekable();
    reported.peek()?;
    Some(reported.flat_map(|about| &about.revoked).map(|key| Fingerprint(*key).to_string()).collect())
}

/// Renders the members that are joining or leaving, and what the change waits for. Returns `None` if no change is in
/// progress.
fn membership_change_json(members: &Members) -> Option<Value> {
    let waits_for = members.waits_for.as_ref()?;

    let ids = |role| -> Vec<u64> {
        members.members.iter().filter(|member| member.role == role).map(|member| member.id).collect()
    };
    let joining = ids(MemberRole::Joining);
    let leaving = ids(MemberRole::Leaving);

    Some(json!({ "joining": joining, "leaving": leaving, "waits_for": waits_for }))
}

/// Renders the row of a server that has given no usable status, for the reason `error`, as a JSON object.
fn unanswered_node_json(row: &NodeStatusRow, error: &str, members: &Members) -> Value {
    json!({
        "id": row.configured_member_id(members),
        "address": row.address,
        // A server whose report was rejected has answered, and so is reachable.
        "reachable": row.is_refused,
        "error": error,
        "silent_s": row.seconds_since_heard(members),
        "cluster_id": row.cluster_id().map(|id| id.to_string()),
    })
}

/// Renders the row of a node that has answered, and whose status is `node`, as a JSON object. `members` is the
/// cluster's newest membership.
pub fn node_json(
    row: &NodeStatusRow,
    node: &NodeStatus,
    leader: Option<&NodeStatus>,
    members: &Members,
) -> Value {
    // The membership as this node knows it, which may be older than `members`.
    let own_members = Some(&row.members).filter(|own_members| !own_members.members.is_empty());
    let (filled_bytes, fill_bytes) = row.install_progress().unzip();
    let about = row.about.as_ref();
    let metrics = row.metrics();
    let revoked =
        |about: &NodeInfo| Vec::from_iter(about.revoked.iter().map(|key| Fingerprint(*key).to_string()));

    let mut object = json!({
        "cluster_id": row.cluster_id().map(|id| id.to_string()),
        "bootstrap_state": row.info.as_ref().map(|info| bootstrap_state_labels(info.state).0),
        "advises_join": row.info.as_ref().map(|info| info.advises_join),
        // The role in the membership, such as voter. The key "role" below is the role in Raft, such as leader.
        "seat": role_in_configuration(row, node, members),
        "disk": about.map(|about| about.disk.to_string()),
        "version": row.release,
        // The boot counter, which rises with each start from this data directory.
        "boot": row.counters.get("node_boot"),
        // The node's protocol.
        "speaks": row.counters.get("node_speaks"),
        "level": own_members.map(|own_members| own_members.level),
        "era": own_members.map(|own_members| own_members.era),
        // The received bytes and the total bytes of an incoming snapshot.
        "filled_bytes": filled_bytes,
        "fill_bytes": fill_bytes,
        "waits_for": about.map(|about| &about.waits_for),
        // Why the node has set its data aside as corrupt or stale, if it has.
        "forgot": about.map(|about| &about.forgot),
        // The node ids that an operator has removed, and the keys that were revoked.
        "removed": about.map(|about| &about.removed),
        "revoked": about.map(revoked),
        "address": row.address,
        "reachable": true,
        "id": node.id.0,
        "role": node.role,
        "term": node.term.0,
        "leader": node.leader.map(|leader| leader.0),
        // These four are log indexes.
        "last": node.last.0,
        "committed": node.committed.0,
        "applied": node.applied.0,
        "durable": node.durable.0,
        "raft_state_bytes": node.raft_state_bytes,
        "max_raft_state": node.max_raft_state,
        "disk_bytes": node.disk_bytes,
        "disk_free_bytes": row.disk_free_bytes(),
        "no_lead": row.declines_leadership(),
        "snapshot": node.snapshot.0,
        "fsync_p50_us": node.fsync_p50_us,
        "fsync_p99_us": node.fsync_p99_us,
        "syncs": node.syncs,
        "pairs": node.pairs,
        "sessions": node.sessions,
        "no_space": node.no_space,
        "lag": entries_behind_leader(node, leader),
        "counters": row.counters,
    });

    // Add the groups of values that are derived from the counters.
    object["ca"] = row.authorities.as_ref().map(authorities_json).into();
    object["disk_short"] = row.is_short_of_disk_space().into();
    object["disk_spare_bytes"] = metrics.disk_free_or_reclaimable_bytes().into();
    object["memory"] = json!(metrics.memory());
    object["tables"] = json!(metrics.tables());

    let count = |name: &str| row.counters.get(&format!("node_snapshots_{name}"));
    let transfers = ["sent_whole", "sent_changes", "received_whole", "received_changes", "received_bytes"];
    object["transfers"] = transfers.into_iter().map(|name| (name, json!(count(name)))).collect();
    object
}

/// Renders the certificate authorities that a node has loaded.
fn authorities_json(loaded: &LoadedAuthorities) -> Value {
    json!({
        "issuer": loaded.issuer.map(|id| id.to_string()),
        "trusted": Vec::from_iter(loaded.trusted.iter().map(ToString::to_string)),
        "waits_for": loaded.waits_for,
    })
}

/// Returns the name of a member's role, as the status shows it.
pub fn membership_role_name(member: &MemberStatus) -> &'static str {
    match member.role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Joining => "joining",
        MemberRole::Leaving => "leaving",
    }
}

/// Adds the fields `ready` and `not_ready` to a JSON object. `not_ready` is the reason why the cluster or node is not
/// ready, or `None` if it is ready.
pub fn add_readiness(object: &mut Value, not_ready: Option<String>) {
    object["ready"] = not_ready.is_none().into();
    object["not_ready"] = not_ready.into();
}
