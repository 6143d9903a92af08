//! Decides the next step of `init`, the call that bootstraps a cluster from a list of nodes.
//!
//! `init` polls every listed node for its [`BootstrapState`] and its cluster id, and passes the answers to
//! [`next_init_step`]. The danger is to create a second cluster beside one that exists. So any sign of a cluster makes
//! `init` wait for that cluster, and it bootstraps only if every listed node answers, is empty, and has heard of no
//! cluster.
//!
//! The module does no I/O, so the simulator runs it too.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::InitError;
use crate::wire::cluster::{BootstrapState, ClusterInfo, ClusterInitRequest, ClusterUuid, InitialMember};
use crate::wire::members::{Address, Incarnation};

/// A listed node's address, and its response or the reason why there is none.
pub type InspectedNode = (Address, Result<ClusterInfo, String>);

/// The next step of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitStep {
    /// Send this request to the first member that it lists, then poll again.
    Bootstrap(ClusterInitRequest),
    /// The cluster with this id exists on the nodes at these addresses. `init` is done once that cluster serves a read.
    AwaitRead(ClusterUuid, Vec<Address>),
    /// A cluster exists but does not serve yet. The text says what it waits for. Poll again.
    AwaitCluster(String),
    /// Bootstrapping is not allowed yet. The text gives the reason. Poll again.
    AwaitNodes(String),
}

/// Returns the next step, given a fresh poll of every listed node by its listed id.
///
/// # Errors
/// Fails if the nodes cannot form one cluster in their present state.
pub fn next_init_step(nodes: &BTreeMap<u64, InspectedNode>) -> Result<InitStep, InitError> {
    let answered =
        || nodes.iter().filter_map(|(id, (address, info))| Some((*id, address, info.as_ref().ok()?)));

    // Each address must lead to the node that it is listed for.
    if let Some((id, address, info)) = answered().find(|(id, _, info)| info.node != *id) {
        return Err(InitError::Refused(format!(
            "node {} answers at {address}, which is listed for node {id}",
            info.node
        )));
    }

    // All nodes that know a cluster id must agree on it.
    let with_id = || answered().filter_map(|(id, address, info)| Some((id, address, info.cluster_id?)));
    let first = with_id().next();
    if let Some(((one, _, ours), (other, _, theirs))) =
        first.zip(with_id().find(|(.., id)| first.is_some_and(|(.., first)| first != *id)))
    {
        return Err(InitError::Refused(format!(
            "node {one} belongs to cluster {ours}, and node {other} to cluster {theirs}: one of them has the wrong data directory, or \
             init was run with two different lists"
        )));
    }

    // If a cluster exists or is being created, wait for it.
    let in_state = |state| answered().find(move |(.., info)| info.state == state).map(|(id, ..)| id);
    if let Some(id) = in_state(BootstrapState::Initializing) {
        return Ok(InitStep::AwaitCluster(format!(
            "all initial members to join the cluster that node {id} bootstrapped, with their original data directories"
        )));
    }
    if let Some((.., id)) = first {
        return Ok(InitStep::AwaitRead(id, with_id().map(|(_, address, _)| address.clone()).collect()));
    }
    if let Some(id) = in_state(BootstrapState::HasLog) {
        return Ok(InitStep::AwaitCluster(format!(
            "the cluster of node {id} to elect a leader and commit its id"
        )));
    }

    // No node has a log. Each must also be waiting for `init`, and want a vote.
    if let Some(id) = in_state(BootstrapState::AwaitsPeers) {
        return Err(InitError::Refused(format!(
            "node {id} bootstraps by its own list of peers: start it with `NodeOptions::join`"
        )));
    }
    if let Some((id, ..)) = answered().find(|(.., info)| info.is_learner) {
        return Err(InitError::Refused(format!(
            "node {id} was started with `NodeOptions::without_vote`, and init lists the voters: leave it out, it joins by itself"
        )));
    }
    if let Some(id) = in_state(BootstrapState::AwaitsLeader) {
        return Ok(InitStep::AwaitNodes(format!(
            "node {id} is empty, and has heard of a cluster: start that cluster's members; to bootstrap a new one instead, stop all \
             nodes and give each a new data directory"
        )));
    }

    // Every node must respond: an unreachable node may hold the only remaining log.
    let member = |(id, (address, info)): (&u64, &InspectedNode)| match info {
        Ok(info) => Ok(InitialMember {
            incarnation: Incarnation { id: NodeId(*id), disk: info.disk },
            address: address.clone(),
        }),
        Err(why) => Err(describe_missing_response(*id, address, why)),
    };
    let members = nodes.iter().map(member).collect::<Result<_, _>>();
    Ok(members
        .map_or_else(InitStep::AwaitNodes, |members| InitStep::Bootstrap(ClusterInitRequest { members })))
}

/// Describes why `init` waits for a node that has given no response, and what the operator should do. `why` is the
/// error of the request.
fn describe_missing_response(id: u64, address: &Address, why: &str) -> String {
    // A node whose handshake fails is running, and the transport's message has the remedy.
    if [" refused: ", " is not a node of this cluster"].iter().any(|words| why.contains(words)) {
        return format!("the handshake with node {id} fails: {why}");
    }

    // Name the address only if the error does not.
    let place = if why.contains(address.as_str()) { String::new() } else { format!(" at {address}") };
    format!(
        "node {id} does not answer{place}: {why}; it may hold the cluster, so start it rather than leave it out"
    )
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::DiskId;

    use super::*;
    use crate::wire::cluster::BootstrapState::{AwaitsInit, AwaitsLeader, AwaitsPeers, HasLog, Initializing};

    /// Nodes 1, 2, … in these states and with cluster ids of these bytes; `None` does not answer.
    fn describe_next_step(nodes: &[Option<(BootstrapState, Option<u8>)>]) -> String {
        let inspected = |(node, reported_state): (u64, &Option<(BootstrapState, Option<u8>)>)| {
            let info = reported_state.map(|(state, id)| {
                let cluster_id = id.map(|byte| ClusterUuid::from_bytes([byte; 16]));
                ClusterInfo {
                    node,
                    disk: DiskId([node as u8; 16]),
                    cluster_id,
                    state,
                    advises_join: false,
                    is_learner: node == 4,
                }
            });
            (node, (format!("n{node}:1").parse().unwrap(), info.ok_or_else(|| "silence".into())))
        };
        format!("{:?}", next_init_step(&(1..).zip(nodes).map(inspected).collect()))
    }

    #[track_caller]
    fn assert_next_step(nodes: &[Option<(BootstrapState, Option<u8>)>], text: &str) {
        assert!(describe_next_step(nodes).contains(text), "{}", describe_next_step(nodes));
    }

    #[test]
    fn init_bootstraps_only_if_all_nodes_respond_and_know_of_no_cluster() {
        let empty = Some((AwaitsInit, None));
        assert_next_step(&[empty, empty, empty], "Bootstrap(");
        assert_next_step(&[empty, empty, None], "AwaitNodes(\"node 3 does not answer");
        assert_next_step(&[empty, Some((AwaitsLeader, None))], "AwaitNodes(\"node 2 is empty, and has heard");
        assert_next_step(&[empty, Some((AwaitsPeers, None))], "start it with `NodeOptions::join`");
        assert_next_step(
            &[empty, empty, empty, empty],
            "node 4 was started with `NodeOptions::without_vote`",
        );
        assert_next_step(&[empty, Some((HasLog, None))], "AwaitCluster(");
    }

    #[test]
    fn init_waits_for_an_existing_cluster_and_does_not_bootstrap_again() {
        let member = Some((HasLog, Some(7)));
        assert_next_step(&[Some((AwaitsInit, None)), member, None], "AwaitRead(0707");
        assert_next_step(&[Some((Initializing, Some(7))), member], "AwaitCluster(");
        assert_next_step(&[Some((Initializing, Some(8))), member], "two different lists");
    }
}
