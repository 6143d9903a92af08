//! Formats the output of `raftmap status` as text: a table with a row for each server, and below it lines about the
//! whole cluster.
//!
//! The input is one [`NodeStatusRow`] per server, with these parts:
//!
//! - `answer`: the node's Raft state, or the reason why the node did not answer.
//! - `about`: what happened at the node's start, and what the node is waiting for.
//! - `info`: the node's cluster id, and its state in the *bootstrap*, the first forming of the cluster.
//! - `counters`: the node's metrics by name.
//!
//! A report may lack the parts that did not arrive in time. The nodes may disagree, so cluster-wide facts are taken from
//! the leader, or else from the node with the newest configuration.

use raftmap::admin::cluster_status::{
    CLUSTER_VERSION, NodeStatusRow, bootstrap_state_labels, entries_behind_leader, find_leader,
    map_bytes_and_quota, newest_members, responding_nodes, role_in_configuration, servers_by_cluster_id,
};
use raftmap::cluster::{BootstrapState, Members, NodeStatus};

use super::{software, tables};
use crate::cli::args::size;
use crate::cli::commands::member::fault_tolerance_text;
use crate::cli::commands::quota;
use crate::cli::terminal::output;

/// The titles of the columns that [`node_status_cells`] fills.
const NODE_STATUS_HEADING: [&str; 14] = [
    "id",
    "address",
    "role",
    "term",
    "last",
    "committed",
    "applied",
    "raft state",
    "disk",
    "free",
    "snapshot",
    "fsync p50",
    "fsync p99",
    "lag",
];

/// Formats the whole output of `raftmap status`.
pub(super) fn format_status_table(rows: &[NodeStatusRow]) -> String {
    let leader = find_leader(responding_nodes(rows));
    let members = newest_members(rows);

    let body: Vec<Vec<String>> = rows
        .iter()
        .map(|row| match &row.answer {
            Ok(node) => node_status_cells(row, node, leader, members),
            Err(_) => silent_server_cells(row, members),
        })
        .collect();

    let mut lines = vec![output::format_text_table(&NODE_STATUS_HEADING, &body, 3)];
    lines.extend(tables::table_status_lines(rows));

    // The cluster version, the members' software, and any change of membership.
    lines.extend(cluster_version_line(members));
    lines.extend(software::release_and_ca_lines(rows));
    lines.extend(members.waits_for.iter().map(|what| format!("under way: waiting for {what}")));

    // The map's size, the cluster id, and the problems of single nodes.
    if let Some((used, quota)) = map_bytes_and_quota(rows) {
        lines.push(quota::quota_usage_text(used, quota, raftmap::admin::cluster_status::quota_source(rows)));
    }
    lines.extend(cluster_summary_lines(rows));
    lines.extend(
        raftmap::admin::cluster_status::wrong_addresses(rows)
            .iter()
            .map(|wrong| format!("wrong address: {wrong}")),
    );
    for (mismatch, nodes) in raftmap::admin::cluster_status::list_mismatches(rows) {
        lines.push(format!("on nodes {:?}: {mismatch}", Vec::from_iter(nodes)));
    }
    lines.extend(node_remark_lines(rows));
    lines.join("\n")
}

/// Returns the line with the cluster version and the number of voters that may fail. Returns `None` if no node has
/// reported the members.
fn cluster_version_line(members: &Members) -> Option<String> {
    if members.level == 0 {
        return None;
    }
    Some(format!("cluster version {CLUSTER_VERSION}; {}", fault_tolerance_text(members)))
}

/// Returns what each node says about itself: that it has *quarantined* its data directory (set corrupt or stale files
/// aside), and what it is waiting for.
fn node_remark_lines(rows: &[NodeStatusRow]) -> Vec<String> {
    let mut lines = Vec::new();
    for NodeStatusRow { address, about, .. } in rows {
        let Some(about) = about else { continue };
        // `forgot` is the reason why the node found its data directory stale or corrupt.
        if let Some(why) = &about.forgot {
            lines.push(format!("{address}: its data directory was quarantined at its last start: {why}"));
        }
        if let Some(what) = &about.waits_for {
            lines.push(format!("{address}: {what}"));
        }
    }
    lines
}

/// Returns the first three cells for a server without a status: it did not answer, or belongs to another cluster than
/// `--cluster-id`.
fn silent_server_cells(row: &NodeStatusRow, members: &Members) -> Vec<String> {
    let id = row.configured_member_id(members).map_or("?".into(), |id| id.to_string());
    let state = if row.is_refused { "other cluster" } else { "unreachable" };
    let silence = match row.seconds_since_heard(members) {
        Some(seconds) if !row.is_refused => format!(" for {seconds} s"),
        _ => String::new(),
    };
    vec![id, row.address.to_string(), format!("{state}{silence}")]
}

/// Returns the cells of a server that has answered with `node`, in the order of [`NODE_STATUS_HEADING`].
fn node_status_cells(
    row: &NodeStatusRow,
    node: &NodeStatus,
    leader: Option<&NodeStatus>,
    members: &Members,
) -> Vec<String> {
    // The fsync latencies mean nothing before the node's first fsync.
    let sync_time = |micros| if node.syncs > 0 { format!("{micros}us") } else { "-".into() };
    vec![
        node.id.to_string(),
        row.address.to_string(),
        role_cell(row, node, members),
        node.term.to_string(),
        node.last.to_string(),
        node.committed.to_string(),
        node.applied.to_string(),
        size::format_bytes(node.raft_state_bytes),
        size::format_bytes(node.disk_bytes),
        row.disk_free_bytes().map_or("?".into(), size::format_bytes),
        node.snapshot.to_string(),
        sync_time(node.fsync_p50_us),
        sync_time(node.fsync_p99_us),
        entries_behind_leader(node, leader).map_or("?".into(), |entries| entries.to_string()),
    ]
}

/// Returns a node's Raft role, followed by whatever is unusual about it, as in `follower, learner, disk full`.
fn role_cell(row: &NodeStatusRow, node: &NodeStatus, members: &Members) -> String {
    // A pre-candidate has lost its leader, and asks whether it could win an election.
    let role = if node.role == "pre-candidate" { "seeks a leader" } else { &node.role };
    let mut parts = vec![role.to_owned()];

    if let Some(membership) = role_in_configuration(row, node, members)
        && membership != "voter"
    {
        parts.push(membership.into());
    }
    if row.declines_leadership() == Some(true) {
        parts.push("--no-lead".into());
    }
    // The node is receiving a snapshot.
    if let Some((received, total)) = row.install_progress() {
        parts.push(format!("{} of {}", size::format_bytes(received), size::format_bytes(total)));
    }
    if node.no_space {
        parts.push("disk full".into());
    } else if row.is_short_of_disk_space() == Some(true) {
        parts.push("short of disk space".into());
    }
    if row.lacks_inodes() {
        parts.push("no free inodes".into());
    }

    parts.join(", ")
}

/// Returns the lines with the cluster id, or with each id if the servers disagree, and with what each node says about
/// its bootstrap.
fn cluster_summary_lines(rows: &[NodeStatusRow]) -> Vec<String> {
    let clusters = servers_by_cluster_id(rows);
    let mut lines: Vec<String> = match clusters.len() {
        0 | 1 => clusters.keys().map(|id| format!("cluster id {id}")).collect(),
        count => {
            let each =
                clusters.iter().map(|(id, servers)| format!("  cluster id {id}: {}", servers.join(", ")));
            let heading = format!(
                "unhealthy: these servers belong to {count} different clusters, which share no writes"
            );
            std::iter::once(heading).chain(each).collect()
        }
    };

    for NodeStatusRow { address, info, about, .. } in rows {
        let Some(info) = info else { continue };

        // The label of a node that awaits `raftmap init` advises running it. Omit the label if the node itself says
        // what it waits for, which is printed later: its handshakes may be failing, and `init` would not help.
        let names_own_cause = matches!(info.state, BootstrapState::AwaitsInit | BootstrapState::Restored)
            && about.as_ref().is_some_and(|about| about.waits_for.is_some());
        let (_, label) = bootstrap_state_labels(info.state);
        if let Some(state) = label
            && !names_own_cause
        {
            lines.push(format!("{address}: {state}"));
        }
    }
    lines
}
