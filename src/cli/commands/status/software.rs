//! The lines of `raftmap status` that show how far an upgrade or a CA rotation has come.
//!
//! During a *rotation*, nodes trust both the old and the new certificate authority (CA). The old CA may be dropped only
//! when every node has a certificate from the new one, and an operator reads these lines before that step.
//!
//! The input is one [`NodeStatusRow`] for each server that was asked. Its `answer` is an error if the server was
//! silent.

use raftmap::admin::cluster_status::{LoadedAuthorities, NodeStatusRow, newest_members, row_of_member};

/// Returns the lines with the release and the CAs of each node, including members that did not answer. Nodes that agree
/// share a line, so that a difference stands out. A line begins like `nodes 1, 2: release …`.
pub(super) fn release_and_ca_lines(rows: &[NodeStatusRow]) -> Vec<String> {
    let answered = rows.iter().filter_map(|row| Some((row.answer.as_ref().ok()?.id.0, describe_node(row))));
    let silent = newest_members(rows).members.iter().filter(|member| row_of_member(rows, member).is_none());
    let silent =
        silent.map(|member| (member.id, "release and CAs unknown: not asked, or no answer".to_owned()));

    // Each group is a description with the ids of its nodes. A node that was reached at two addresses is listed once.
    let mut groups: Vec<(Vec<u64>, String)> = Vec::new();
    for (id, description) in answered.chain(silent) {
        match groups.iter_mut().find(|(_, known)| *known == description) {
            Some((ids, _)) if ids.contains(&id) => {}
            Some((ids, _)) => ids.push(id),
            None => groups.push((vec![id], description)),
        }
    }

    groups.iter().map(|(ids, description)| format!("{}: {description}", list_nodes(ids))).collect()
}

/// Formats the release and the CAs of the node in `row`.
fn describe_node(row: &NodeStatusRow) -> String {
    let authorities = row.authorities.as_ref().map_or("CAs not reported".into(), describe_authorities);
    format!("release {}; {authorities}", row.release.as_deref().unwrap_or("unknown"))
}

/// Formats which CA issued a node's certificate, which CAs the node trusts, and which nodes its rotation waits for.
fn describe_authorities(LoadedAuthorities { issuer, trusted, waits_for, .. }: &LoadedAuthorities) -> String {
    let issuer = issuer.map_or("?".into(), |id| id.to_string());
    let trusted = Vec::from_iter(trusted.iter().map(ToString::to_string)).join(" and ");
    let loaded = format!("certificate from CA {issuer}, trusts {trusted}");

    if waits_for.is_empty() {
        return loaded;
    }
    format!(
        "{loaded}; the rotation waits for {} to load the new secret or certificate",
        list_nodes(waits_for)
    )
}

/// Formats node ids as `node 1` or `nodes 1, 2`.
fn list_nodes(ids: &[u64]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", Vec::from_iter(ids.iter().map(u64::to_string)).join(", "))
}
