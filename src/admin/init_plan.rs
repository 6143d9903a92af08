//! Decides the next step of `init`, the call that bootstraps a cluster from a list of nodes.
//!
//! `init` polls every listed node for its [`BootstrapState`] and its cluster id, and passes the answers to
//! [`next_init_step`]. The danger is to create a second cluster beside one that exists. So any sign of a cluster makes
//! `init` wait for that cluster, and it bootstraps only if every listed node answers, is empty, and has heard of no
//! cluster. If a node was restored, [`init_restored`] decides instead.
//!
//! The module does no I/O, so the simulator runs it too.

use std::collections::BTreeMap;

use raftmap_storage::types::NodeId;

use super::InitError;
use super::init_restored::{self, RestorePlan};
use crate::wire::cluster::{BootstrapState, ClusterInfo, ClusterInitRequest, ClusterUuid, InitialMember};
use crate::wire::members::{Address, Incarnation};

/// A listed node's address, and its response or the reason why there is none.
pub type InspectedNode = (Address, Result<ClusterInfo, String>);

/// The next step of `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitStep {
    /// Send this request to the first member that it lists, then poll again.
    Bootstrap(ClusterInitRequest),
    /// Some nodes were restored. Check the addresses of this plan, send its requests, and poll again.
    Restore(RestorePlan),
    /// The cluster with this id exists on the nodes at these addresses. `init` is done once that cluster serves a read.
    AwaitRead(ClusterUuid, Vec<Address>),
    /// A cluster exists but does not serve yet. The text says what it waits for. Poll again.
    AwaitCluster(String),
    /// Bootstrapping is not allowed yet. The text gives the reason. Poll again.
    AwaitNodes(String),
}

/// The response of a listed node that has answered the poll.
struct Answer<'a> {
    /// The id that the list gives for the node.
    id: u64,
    /// The address that the list gives for the node.
    address: &'a Address,
    /// What the node at that address says about itself.
    info: &'a ClusterInfo,
}

/// Returns the next step, given a fresh poll of every listed node by its listed id.
///
/// # Errors
/// Fails if the nodes cannot form one cluster in their present state.
pub fn next_init_step(nodes: &BTreeMap<u64, InspectedNode>) -> Result<InitStep, InitError> {
    let mut answers = Vec::new();
    for (id, (address, response)) in nodes {
        if let Ok(info) = response {
            answers.push(Answer { id: *id, address, info });
        }
    }
    check_node_ids(&answers)?;
    let infos = Vec::from_iter(answers.iter().map(|answer| answer.info));
    init_restored::check_no_cluster_is_listed(&infos)?;
    let cluster_id = agreed_cluster_id(&answers)?;

    // If a cluster exists or is being created, wait for it.
    if let Some(step) = step_for_existing_cluster(&answers, cluster_id) {
        return Ok(step);
    }

    // No node that answered is in a cluster.
    check_start_options(&answers)?;

    // Every node must respond: an unreachable node may hold the only remaining log.
    let mut members = Vec::new();
    for (id, (address, response)) in nodes {
        match response {
            Ok(info) => {
                let incarnation = Incarnation { id: NodeId(*id), disk: info.disk };
                members.push(InitialMember { incarnation, address: address.clone() });
            }
            Err(why) => return Ok(InitStep::AwaitNodes(describe_missing_response(*id, address, why))),
        }
    }
    let init = ClusterInitRequest { members };

    // An empty node may have heard of the cluster that was lost, or have set its own copy aside.
    if let Some(plan) = RestorePlan::new(&init, &infos)? {
        return Ok(InitStep::Restore(plan));
    }
    if let Some(id) = first_in_state(&answers, BootstrapState::AwaitsLeader) {
        return Ok(InitStep::AwaitNodes(format!(
            "node {id} is empty, and has heard of a cluster: start that cluster's members; to bootstrap a new one instead, stop all \
             nodes and give each a new data directory"
        )));
    }
    Ok(InitStep::Bootstrap(init))
}

/// Checks that each address leads to the node that it is listed for.
fn check_node_ids(answers: &[Answer<'_>]) -> Result<(), InitError> {
    for Answer { id, address, info } in answers {
        if info.node != *id {
            return Err(InitError::Refused(format!(
                "node {} answers at {address}, which is listed for node {id}",
                info.node
            )));
        }
    }
    Ok(())
}

/// Returns the cluster id that the nodes report, or `None` if no node knows one. Fails if two nodes disagree.
fn agreed_cluster_id(answers: &[Answer<'_>]) -> Result<Option<ClusterUuid>, InitError> {
    let mut reports = answers.iter().filter_map(|answer| Some((answer.id, answer.info.cluster_id?)));
    let Some((one, ours)) = reports.next() else { return Ok(None) };

    if let Some((other, theirs)) = reports.find(|(_, theirs)| *theirs != ours) {
        return Err(InitError::Refused(format!(
            "node {one} belongs to cluster {ours}, and node {other} to cluster {theirs}: one of them has the wrong data directory, or \
             init was run with two different lists"
        )));
    }
    Ok(Some(ours))
}

/// Returns what to wait for if a cluster exists or is being created, and `None` if no node has a log. `cluster_id` is
/// the id that the nodes report.
fn step_for_existing_cluster(answers: &[Answer<'_>], cluster_id: Option<ClusterUuid>) -> Option<InitStep> {
    if let Some(id) = first_in_state(answers, BootstrapState::Initializing) {
        return Some(InitStep::AwaitCluster(format!(
            "all initial members to join the cluster that node {id} bootstrapped, with their original data directories"
        )));
    }

    if let Some(cluster_id) = cluster_id {
        let members = answers.iter().filter(|answer| answer.info.cluster_id.is_some());
        let addresses = members.map(|member| member.address.clone()).collect();
        return Some(InitStep::AwaitRead(cluster_id, addresses));
    }

    let id = first_in_state(answers, BootstrapState::HasLog)?;
    Some(InitStep::AwaitCluster(format!(
        "the cluster of node {id} to elect a leader and commit its id, for which old data needs all its voters"
    )))
}

/// Checks that no node was started to stay without a vote.
fn check_start_options(answers: &[Answer<'_>]) -> Result<(), InitError> {
    if let Some(Answer { id, .. }) = answers.iter().find(|answer| answer.info.is_learner) {
        return Err(InitError::Refused(format!(
            "node {id} was started with `NodeOptions::without_vote`, and init lists the voters: leave it out, it joins by itself"
        )));
    }
    Ok(())
}

/// Returns the id of the first node that is in `state`.
fn first_in_state(answers: &[Answer<'_>], state: BootstrapState) -> Option<u64> {
    answers.iter().find(|answer| answer.info.state == state).map(|answer| answer.id)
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
    use super::*;
    use crate::wire::cluster::BootstrapState::{AwaitsInit, AwaitsLeader, HasLog, Initializing};

    /// Nodes 1, 2, … in these states and with cluster ids of these bytes; `None` does not answer.
    fn describe_next_step(nodes: &[Option<(BootstrapState, Option<u8>)>]) -> String {
        let inspected = |(node, reported_state): (u64, &Option<(BootstrapState, Option<u8>)>)| {
            let info = reported_state.map(|(state, id)| {
                let cluster_id = id.map(|byte| ClusterUuid::from_bytes([byte; 16]));
                ClusterInfo {
                    cluster_id,
                    is_learner: node == 4,
                    ..ClusterInfo::sample(node, node as u8, state)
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
        assert_next_step(&[None, Some((AwaitsLeader, None))], "AwaitNodes(\"node 1 does not answer");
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
