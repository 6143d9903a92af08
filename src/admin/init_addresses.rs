//! The last check before `init` bootstraps a cluster: who answers at the addresses that the nodes were configured with.
//!
//! The *listed* nodes are those in the member list that was given to `init`. Each of them reports the address that it
//! *advertises* to others, and its *join addresses* (`--join`), at which it looks for a cluster. `init` dials those
//! addresses, and this module judges the answers by three rules:
//!
//! 1. Each listed node must be the node that answers at its advertised address. Otherwise the other members would not
//!    find it there.
//! 2. Two calls of `init` with different lists must not both bootstrap. A call sends its request to its lowest listed
//!    id, and a node accepts only one request. It is therefore enough that every list contains the lowest id of all
//!    nodes that wait at the join addresses.
//! 3. Some node must answer at each join address. A silent one may hold the cluster that the listed nodes are to join.
//!
//! For example, suppose that nodes 1 to 3 name each other as join addresses. The list `[2, 3]` is refused, because a
//! concurrent call with the list `[1]` would create a second cluster. The list `[1, 2]` is accepted.
//!
//! Each check has three outcomes: `Ok(None)` if it passes, `Ok(Some(reason))` if `init` should wait and poll again, and
//! `Err` if the operator must correct something.
//!
//! The module does no I/O, so the simulator runs it too.

use std::collections::{BTreeMap, BTreeSet};

use super::InitError;
use crate::wire::addresses::{AddressFault, NodeAddresses, WrongAddress};
use crate::wire::cluster::{BootstrapState, ClusterInfo, ClusterInitRequest, InitialMember};
use crate::wire::members::Address;
use crate::wire::roster::RosterReport;

/// The addresses that the listed nodes have reported, by node id.
pub type ReportedAddresses = BTreeMap<u64, NodeAddresses>;

/// Returns the advertised addresses and the join addresses that are not in the member list. `init` has yet to dial
/// these.
pub fn unlisted_addresses_to_dial(
    init: &ClusterInitRequest,
    reported: &ReportedAddresses,
) -> BTreeSet<Address> {
    let all = reported.values().flat_map(|node| node.join.iter().chain([&node.advertised]));
    all.filter(|address| member_listed_at(init, address).is_none()).cloned().collect()
}

/// Fails if two listed nodes listen in different address families. The first member would bootstrap, and then wait for
/// the other for ever. `rosters` has the nodes' reports by id.
pub(super) fn check_families(rosters: &BTreeMap<u64, RosterReport>) -> Result<(), InitError> {
    let families = || rosters.iter().filter_map(|(id, roster)| Some((id, roster.families?)));
    for (one, ours) in families() {
        if let Some((other, theirs)) = families().find(|(_, theirs)| !ours.overlaps(*theirs)) {
            return Err(InitError::Refused(format!(
                "node {one} listens only on {ours}, and node {other} only on {theirs}, so they cannot connect: give all \
                 members addresses of one family, or let them listen on [::], which has both"
            )));
        }
    }
    Ok(())
}

/// Counts a node's advertised address as confirmed if another listed node has found the node there.
pub(super) fn add_confirmations(reported: &mut ReportedAddresses, rosters: &BTreeMap<u64, RosterReport>) {
    for (id, addresses) in reported {
        addresses.is_confirmed |= rosters.values().any(|roster| roster.found_at_address.contains(id));
    }
}

/// Checks a `member` that `init` has found on its own machine, but not at its listed address. Returns a reason to wait
/// unless the other members reach the node at that address.
pub(super) fn check_silent_address(
    init: &ClusterInitRequest,
    member: &InitialMember,
    reported: &ReportedAddresses,
) -> Option<String> {
    let id = member.incarnation.id.0;
    if let Some(addresses) = reported.get(&id)
        && addresses.advertised == member.address
        && (addresses.is_confirmed || init.members.len() == 1)
    {
        return None;
    }
    Some(format!(
        "node {id} runs on this machine, but neither this machine nor another member finds it at {}: is that its address, \
         and does UDP pass?",
        member.address
    ))
}

/// Checks the addresses of all listed nodes. Returns `None` if `init` may bootstrap, and otherwise the first reason to
/// wait.
///
/// `found` has the responses from the addresses of [`unlisted_addresses_to_dial`]. An address at which nobody answered
/// is missing from it.
///
/// # Errors
/// Fails if a node advertises a wrong address, or if the list lacks a node that it must contain.
pub fn check_reported_addresses(
    init: &ClusterInitRequest,
    reported: &ReportedAddresses,
    found: &BTreeMap<Address, ClusterInfo>,
) -> Result<Option<String>, InitError> {
    let mut waits_for = check_advertised_addresses(init, reported, found)?;
    for address in reported.values().flat_map(|node| &node.join) {
        let Some(other) = found.get(address) else { continue };
        waits_for = waits_for.or(check_unlisted_node(init, address, other)?);
    }
    Ok(waits_for
        .or_else(|| reported.keys().find_map(|id| check_join_addresses_answer(*id, init, reported, found))))
}

/// Applies rule 3 to node `id`, and returns a reason to wait.
pub(super) fn check_join_addresses_answer(
    id: u64,
    init: &ClusterInitRequest,
    reported: &ReportedAddresses,
    found: &BTreeMap<Address, ClusterInfo>,
) -> Option<String> {
    let is_answered = |address: &Address| {
        member_listed_at(init, address).is_some()
            || found.contains_key(address)
            || reported.values().any(|node| node.advertised == *address)
    };
    let silent = reported.get(&id)?.join.iter().find(|address| !is_answered(address))?;
    Some(format!(
        "nobody answers at {silent}, where node {id} looks for its cluster, and where its data may be: start that node, or \
         restart node {id} without that address"
    ))
}

/// Applies rule 1 to all listed nodes.
pub(super) fn check_advertised_addresses(
    init: &ClusterInitRequest,
    reported: &ReportedAddresses,
    found: &BTreeMap<Address, ClusterInfo>,
) -> Result<Option<String>, InitError> {
    let mut waits_for = None;
    for member in &init.members {
        let Some(addresses) = reported.get(&member.incarnation.id.0) else { continue };
        waits_for = waits_for.or(check_advertised_address(init, member, addresses, found)?);
    }
    Ok(waits_for)
}

/// Fails if the node `other`, which answered at `address`, holds a restored copy and is not listed.
pub(super) fn check_not_an_unlisted_copy(
    init: &ClusterInitRequest,
    address: &Address,
    other: &ClusterInfo,
) -> Result<(), InitError> {
    if other.restored.is_none() || init.members.iter().any(|member| member.incarnation.disk == other.disk) {
        return Ok(());
    }
    Err(InitError::Refused(format!(
        "node {} at {address} was restored, and is not listed, so the cluster would lack its data: list it, or start it \
         with a new data directory",
        other.node
    )))
}

/// Checks that `member` answers at the address that it advertises. Returns a reason to wait if nobody answers there,
/// and fails if the address is wrong.
fn check_advertised_address(
    init: &ClusterInitRequest,
    member: &InitialMember,
    NodeAddresses { advertised, is_confirmed, .. }: &NodeAddresses,
    found: &BTreeMap<Address, ClusterInfo>,
) -> Result<Option<String>, InitError> {
    let node = member.incarnation.id.0;
    let wrong =
        |fault| WrongAddress { node, address: advertised.clone(), is_advertised: true, fault }.to_string();

    let refusal = |fault| InitError::Refused(format!("{} with `NodeOptions::advertise`", wrong(fault)));

    // Nobody dials a sole member, so it may advertise the wildcard on which it listens.
    if init.members.len() == 1 && advertised.socket().is_some_and(|socket| socket.ip().is_unspecified()) {
        return Ok(None);
    }

    // Members on other machines cannot reach a loopback address.
    if advertised.is_loopback() && init.members.len() > 1 && init.members.iter().any(is_on_network) {
        return Err(refusal(AddressFault::Loopback));
    }

    // Find out who answers at the address: its node id, and `disk`, the random id of its data directory.
    let (id, disk) = if let Some(listed) = member_listed_at(init, advertised) {
        (listed.incarnation.id.0, listed.incarnation.disk)
    } else if let Some(info) = found.get(advertised) {
        (info.node, info.disk)
    } else if *is_confirmed && !advertised.is_loopback() {
        // The node or another member has reached the node at the address. That suffices, because the members' names may
        // not resolve where `init` runs.
        return Ok(None);
    } else {
        return Ok(Some(wrong(AddressFault::NoAnswer)));
    };

    if id != node {
        return Err(refusal(AddressFault::OtherNode(id)));
    }
    if disk != member.incarnation.disk {
        return Err(refusal(AddressFault::SameId));
    }
    Ok(None)
}

/// Returns whether `member` is listed with an IP address other than loopback.
fn is_on_network(member: &InitialMember) -> bool {
    member.address.socket().is_some() && !member.address.is_loopback()
}

/// Checks the node `other`, which answered at a join address that is not in the member list. Returns a reason to wait
/// if that node knows of a cluster, and fails if the list must contain the node.
fn check_unlisted_node(
    init: &ClusterInitRequest,
    address: &Address,
    other: &ClusterInfo,
) -> Result<Option<String>, InitError> {
    let id = other.node;

    // The address may be only another name for a listed node.
    if init.members.iter().any(|member| member.incarnation.disk == other.disk) {
        return Ok(None);
    }

    // Apply rule 2. A learner never bootstraps, so the list may omit it.
    let is_lowest = init.members.iter().all(|member| id < member.incarnation.id.0);
    match other.state {
        BootstrapState::AwaitsInit if is_lowest && !other.is_learner => Err(InitError::Refused(format!(
            "node {id} at {address} waits for init too, and is not listed, so another init could make a second cluster of it: \
             list it, or stop it"
        ))),
        BootstrapState::AwaitsInit | BootstrapState::AwaitsPeers => Ok(None),
        BootstrapState::Restored => check_not_an_unlisted_copy(init, address, other).map(|()| None),
        BootstrapState::AwaitsLeader | BootstrapState::Initializing | BootstrapState::HasLog => {
            Ok(Some(format!(
                "node {id} at {address}, a `NodeOptions::join` address of the listed nodes, knows of a cluster: they join that one"
            )))
        }
    }
}

/// Returns the member that the list gives for `address`.
fn member_listed_at<'a>(init: &'a ClusterInitRequest, address: &Address) -> Option<&'a InitialMember> {
    init.members.iter().find(|member| member.address == *address)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{DiskId, NodeId};

    use super::*;
    use crate::wire::cluster::BootstrapState::{AwaitsInit, HasLog, Initializing};
    use crate::wire::members::Incarnation;
    use crate::wire::roster::AddressFamilies;

    /// Nodes 2 and 3 are listed, and have node 1 or 4 at `other:1` among their join addresses. Node 3 advertises
    /// `advertised`.
    fn describe_check(
        advertised: &str,
        is_confirmed: bool,
        at_other: Option<(u64, u8, BootstrapState)>,
    ) -> String {
        let address = |text: &str| text.parse::<Address>().unwrap();
        let member = |id: u8| InitialMember {
            incarnation: Incarnation { id: NodeId(id.into()), disk: DiskId([id; 16]) },
            address: address(&format!("10.0.0.{id}:1")),
        };
        let init = ClusterInitRequest { members: vec![member(2), member(3)] };
        let node = |advertised| NodeAddresses {
            advertised: address(advertised),
            is_confirmed,
            join: vec![address("10.0.0.2:1"), address("other:1")],
            wrong: Vec::new(),
        };
        let reported = ReportedAddresses::from([(2, node("10.0.0.2:1")), (3, node(advertised))]);
        assert!(
            unlisted_addresses_to_dial(&init, &reported).iter().all(|at| !at.as_str().starts_with("10."))
        );
        let info = |(node, disk, state)| (address("other:1"), ClusterInfo::sample(node, disk, state));
        match check_reported_addresses(&init, &reported, &at_other.map(info).into_iter().collect()) {
            Ok(None) => "bootstraps".into(),
            Ok(Some(why)) => format!("waits: {why}"),
            Err(error) => error.to_string(),
        }
    }

    #[track_caller]
    fn assert_contains(plan: String, text: &str) {
        assert!(plan.contains(text), "{plan}");
    }

    #[test]
    fn init_requires_each_node_to_respond_at_its_advertised_address() {
        assert_contains(describe_check("10.0.0.3:1", false, Some((4, 4, AwaitsInit))), "bootstraps");
        assert_contains(describe_check("other:1", false, Some((3, 3, AwaitsInit))), "bootstraps");
        assert_contains(
            describe_check("10.0.0.2:1", true, None),
            "refused: node 3 advertises 10.0.0.2:1, but node 2 answers there",
        );
        assert_contains(
            describe_check("other:1", true, Some((2, 2, AwaitsInit))),
            "refused: node 3 advertises other:1, but node 2",
        );
        assert_contains(
            describe_check("other:1", true, Some((3, 9, HasLog))),
            "refused: node 3 advertises other:1, but another node",
        );
        assert_contains(
            describe_check("localhost:1", true, None),
            "refused: node 3 advertises localhost:1, but that is a loopback",
        );
        assert_contains(
            describe_check("other:1", false, None),
            "waits: node 3 advertises other:1, but nobody answers",
        );
        assert_contains(describe_check("other:1", true, None), "bootstraps");
    }

    #[test]
    fn init_waits_while_a_join_address_is_silent() {
        assert_contains(
            describe_check("10.0.0.3:1", true, None),
            "waits: nobody answers at other:1, where node 2",
        );
    }

    #[test]
    fn init_refuses_members_that_listen_in_different_address_families() {
        let check = |listens: [&str; 3]| {
            let roster = |listen: &str| RosterReport {
                families: Some(AddressFamilies::of_socket(listen.parse().unwrap())),
                ..RosterReport::default()
            };
            check_families(&(1..).zip(listens.map(roster)).collect()).map_err(|error| error.to_string())
        };

        assert_eq!(check(["10.0.0.1:1", "[::]:1", "0.0.0.0:1"]), Ok(()));
        let refusal = check(["10.0.0.1:1", "[::]:1", "[fd00::3]:1"]).unwrap_err();
        assert_contains(refusal, "node 1 listens only on IPv4, and node 3 only on IPv6");
    }

    #[test]
    fn of_two_inits_with_different_member_lists_only_the_list_with_the_lowest_id_bootstraps() {
        let beside = |node: u8, state| describe_check("10.0.0.3:1", true, Some((node.into(), node, state)));
        assert_contains(beside(1, AwaitsInit), "refused: node 1 at other:1 waits for init too");
        assert_contains(beside(4, AwaitsInit), "bootstraps");
        assert_contains(beside(1, Initializing), "waits: node 1 at other:1");
        assert_contains(beside(4, HasLog), "waits: node 4 at other:1");
    }
}
