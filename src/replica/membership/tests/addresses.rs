//! Which addresses clients and the configuration get, and which are probed.

use super::*;
use crate::wire::addresses::AddressFault;
use crate::wire::members::{AdminError, JoinRequest};

fn parse_address(text: &str) -> Address {
    text.parse().unwrap()
}

/// A voter that listens at its own address, and advertises this one.
fn voter_advertising(id: u64, advertised: Address) -> NodeSetup {
    NodeSetup {
        address: advertised,
        listen: address(id).socket(),
        ..NodeSetup::with_snapshot(id, configuration_with_disks(CLUSTER_A, THREE_VOTERS))
    }
}

fn voter(id: u64) -> NodeSetup {
    voter_advertising(id, address(id))
}

/// A configuration that has node 2 at this address.
fn with_node_2_listed_at(listed: Address, setup: NodeSetup) -> NodeSetup {
    let mut committed = configuration_with_disks(CLUSTER_A, THREE_VOTERS);
    committed.members.get_mut(&NodeId(2)).unwrap().address = Some(listed);
    NodeSetup { committed, ..setup }
}

impl TestNode {
    /// A peer connects from this socket, whatever it advertises.
    fn accept_from(&mut self, peer: &NodeSetup, from: Address) {
        let contact = self.admission().wrap_peer_handshake(
            NodeId(peer.id),
            from.socket().unwrap(),
            None,
            peer.handshake(),
        );
        self.check_and_report(contact).unwrap();
        self.membership.reprobe_peer(NodeId(peer.id), &mut self.effects);
    }

    fn finish_probe(&mut self, at: &Address, by: Option<(u64, u8, ClusterUuid)>) {
        let responder = by.map_or(AddressProbeResult::Unreachable("silence".into()), |(id, on, cluster)| {
            AddressProbeResult::Node {
                incarnation: Incarnation { id: NodeId(id), disk: disk(on) },
                cluster_id: Some(cluster),
            }
        });
        self.membership.on_probe_finished(at.clone(), responder, &mut self.effects);
    }

    fn address_for_clients(&self, id: u64) -> Option<Address> {
        let listed = self.raft.configuration().member(NodeId(id)).unwrap().address.as_ref();
        self.membership.address_for_clients(incarnation(id), listed, None)
    }

    fn address_faults(&self) -> Vec<(u64, AddressFault)> {
        self.membership.wrong_addresses().iter().map(|wrong| (wrong.node, wrong.fault)).collect()
    }
}

#[test]
fn an_address_that_matches_its_connection_needs_no_probe_and_a_host_name_needs_one_probe() {
    let mut node = voter(1).start();
    node.accept_from(&voter(2), address(2));
    node.accept_from(&voter_advertising(3, parse_address("three:1")), address(3));
    assert_eq!(node.address_for_clients(3), Some(address(3)), "the name is only a claim so far");
    node.finish_probe(&parse_address("three:1"), Some((3, 3, CLUSTER_A)));
    node.tick(5_000);
    assert_eq!((&node.effects.probes[..], node.address_faults()), (&[parse_address("three:1")][..], vec![]));
    assert_eq!(
        [1, 2, 3].map(|id| node.address_for_clients(id)),
        [address(1), address(2), parse_address("three:1")].map(Some)
    );
}

#[test]
fn an_address_of_another_member_is_reported_as_wrong_and_given_to_no_client() {
    for listed in [address(2), address(1)] {
        let mut node = with_node_2_listed_at(listed, voter(3)).start();
        node.accept_from(&voter(1), address(1));
        node.accept_from(&voter_advertising(2, address(1)), address(2));
        assert_eq!(
            (node.address_for_clients(2), node.address_faults()),
            (Some(address(2)), vec![(2, AddressFault::OtherNode(1))])
        );
    }
}

#[test]
fn a_host_name_counts_as_wrong_while_probes_find_another_node_or_no_node() {
    let two = parse_address("two:1");
    let mut node = with_node_2_listed_at(two.clone(), voter(1)).start();
    node.accept_from(&voter_advertising(2, two.clone()), address(2));
    for (by, fault) in [
        (Some((3, 3, CLUSTER_A)), Some(AddressFault::OtherNode(3))),
        (Some((2, 9, CLUSTER_B)), Some(AddressFault::SameId)),
        (None, None),
        (None, Some(AddressFault::NoAnswer)),
        (Some((2, 2, CLUSTER_A)), None),
    ] {
        node.effects.probes.clear();
        node.tick(1_100);
        assert!(node.effects.probes.contains(&two), "{by:?}");
        node.finish_probe(&two, by);
        assert_eq!(
            node.address_for_clients(2),
            Some(if fault.is_some() { address(2) } else { two.clone() }),
            "{by:?}"
        );
        assert_eq!(node.address_faults(), Vec::from_iter(fault.map(|fault| (2, fault))));
    }
}

#[test]
fn a_disconnected_members_address_is_given_to_clients_unless_a_foreign_node_answers_there() {
    let mut node = voter(1).start();
    for (by, is_given) in [
        (None, true),
        (None, true),
        (Some((2, 9, CLUSTER_A)), true),
        (Some((2, 9, CLUSTER_B)), false),
        (Some((4, 4, CLUSTER_A)), false),
    ] {
        node.finish_probe(&address(2), by);
        assert_eq!(node.address_for_clients(2).is_some(), is_given, "{by:?}");
    }
}

#[test]
fn a_loopback_or_wildcard_address_is_replaced_by_the_address_of_the_connection() {
    let (mut node, remote) = (voter(1).start(), parse_address("10.0.0.2:7002"));
    node.accept_from(&voter(2), remote.clone());
    assert_eq!(node.address_for_clients(2), Some(remote));
    assert_eq!(node.address_faults(), [(1, AddressFault::Loopback), (2, AddressFault::Loopback)]);

    let wildcard = parse_address("0.0.0.0:7002");
    let mut node = with_node_2_listed_at(wildcard.clone(), voter(1)).start();
    node.accept_from(&voter_advertising(2, wildcard), address(2));
    assert_eq!((node.address_for_clients(2), node.address_faults()), (Some(address(2)), vec![]));
}

#[test]
fn a_leader_records_its_advertised_address_unless_a_probe_shows_it_wrong() {
    let (new, wildcard) = (parse_address("new:1"), parse_address("0.0.0.0:7001").socket());
    let mut node = NodeSetup { listen: wildcard, ..voter_advertising(1, new.clone()) }.start();
    assert!(matches!(
        node.membership.address_evidence().check_own_address(),
        Err(AdminError::UnderWay { .. })
    ));
    for (at_new, at_listed, is_recorded) in [
        (Some((1, 1, CLUSTER_A)), Some((1, 1, CLUSTER_A)), true),
        (Some((2, 2, CLUSTER_A)), Some((1, 1, CLUSTER_A)), false),
        (Some((1, 9, CLUSTER_B)), None, false),
        (None, Some((1, 1, CLUSTER_A)), false),
        // Behind NAT, a node may be unable to reach itself.
        (None, None, true),
    ] {
        node.finish_probe(&new, at_new);
        node.finish_probe(&address(1), at_listed);
        assert_eq!(
            node.membership.address_evidence().check_own_address().is_ok(),
            is_recorded,
            "{at_new:?} {at_listed:?}"
        );
        assert_eq!(node.address_for_clients(1) == Some(new.clone()), at_new == Some((1, 1, CLUSTER_A)));
    }
}

#[test]
fn a_joiner_with_an_empty_log_is_refused_until_it_answers_at_its_advertised_address() {
    let (mut node, at) = (voter(1).start(), parse_address("four:1"));
    let joiner = JoinRequest {
        incarnation: incarnation(4),
        address: at.clone(),
        wanted_role: JoinerWantedRole::Copy,
        origin: None,
    };
    assert!(matches!(
        node.membership.address_evidence().check_joiner_address(&joiner),
        Err(AdminError::UnderWay { .. })
    ));
    for (by, why) in [
        (Some((2, 2, CLUSTER_A)), "node 2 answers"),
        (Some((4, 9, CLUSTER_B)), "another node with that id"),
        (None, "silence"),
    ] {
        node.finish_probe(&at, by);
        let refusal =
            node.membership.address_evidence().check_joiner_address(&joiner).unwrap_err().to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(
        node.membership
            .address_evidence()
            .check_joiner_address(&JoinRequest { origin: Some([1; 32]), ..joiner.clone() }),
        Ok(())
    );
    node.finish_probe(&at, Some((4, 4, CLUSTER_A)));
    assert_eq!(node.membership.address_evidence().check_joiner_address(&joiner), Ok(()));
}
