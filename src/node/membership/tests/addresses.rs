//! Which addresses clients and the configuration get, and which are probed.

use super::*;
use crate::wire::addresses::AddressFault;
use crate::wire::members::{AdminError, Joiner};

fn name(words: &str) -> Address {
    words.parse().unwrap()
}

/// A voter that listens at its own address, and advertises this one.
fn advertising(id: u64, advertised: Address) -> Plan {
    Plan { address: advertised, listen: address(id).socket(), ..Plan::level_2(id, named(A, THREE)) }
}

fn voter(id: u64) -> Plan {
    advertising(id, address(id))
}

/// A configuration that has node 2 at this address.
fn listing_two_at(listed: Address, plan: Plan) -> Plan {
    let mut committed = named(A, THREE);
    committed.members.get_mut(&NodeId(2)).unwrap().address = Some(listed);
    Plan { committed, ..plan }
}

impl Node {
    /// A peer connects from this socket, whatever it advertises.
    fn connect(&mut self, peer: &Plan, from: Address) {
        let contact =
            self.admission().contact(NodeId(peer.id), from.socket().unwrap(), None, peer.handshake());
        self.judge(contact).unwrap();
        self.membership.probe_again(NodeId(peer.id), &mut self.host);
    }

    fn answer(&mut self, at: &Address, by: Option<(u64, u8, ClusterUuid)>) {
        let responder = by.map_or(Responder::Nobody("silence".into()), |(id, on, cluster)| Responder::Node {
            incarnation: Incarnation { id: NodeId(id), disk: disk(on) },
            cluster_id: Some(cluster),
        });
        self.membership.probed(at.clone(), responder, &mut self.host);
    }

    fn gives(&self, id: u64) -> Option<Address> {
        let listed = self.raft.configuration().member(NodeId(id)).unwrap().address.as_ref();
        self.membership.address_for_clients(incarnation(id), listed, None)
    }

    fn faults(&self) -> Vec<(u64, AddressFault)> {
        self.membership.wrong_addresses().iter().map(|wrong| (wrong.node, wrong.fault)).collect()
    }
}

#[test]
fn right_addresses_cost_no_probe_and_a_name_costs_one() {
    let mut node = voter(1).start();
    node.connect(&voter(2), address(2));
    node.connect(&advertising(3, name("three:1")), address(3));
    assert_eq!(node.gives(3), Some(address(3)), "the name is only a claim so far");
    node.answer(&name("three:1"), Some((3, 3, A)));
    node.tick(5_000);
    assert_eq!((&node.host.probes[..], node.faults()), (&[name("three:1")][..], vec![]));
    assert_eq!([1, 2, 3].map(|id| node.gives(id)), [address(1), address(2), name("three:1")].map(Some));
}

#[test]
fn a_copied_address_is_named_and_given_to_no_client_even_from_the_configuration() {
    for listed in [address(2), address(1)] {
        let mut node = listing_two_at(listed, voter(3)).start();
        node.connect(&voter(1), address(1));
        node.connect(&advertising(2, address(1)), address(2));
        assert_eq!((node.gives(2), node.faults()), (Some(address(2)), vec![(2, AddressFault::OtherNode(1))]));
    }
}

#[test]
fn a_name_is_wrong_while_anybody_else_answers_there() {
    let two = name("two:1");
    let mut node = listing_two_at(two.clone(), voter(1)).start();
    node.connect(&advertising(2, two.clone()), address(2));
    for (by, fault) in [
        (Some((3, 3, A)), Some(AddressFault::OtherNode(3))),
        (Some((2, 9, B)), Some(AddressFault::SameId)),
        (None, None),
        (None, Some(AddressFault::NoAnswer)),
        (Some((2, 2, A)), None),
    ] {
        node.host.probes.clear();
        node.tick(1_100);
        assert!(node.host.probes.contains(&two), "{by:?}");
        node.answer(&two, by);
        assert_eq!(node.gives(2), Some(if fault.is_some() { address(2) } else { two.clone() }), "{by:?}");
        assert_eq!(node.faults(), Vec::from_iter(fault.map(|fault| (2, fault))));
    }
}

#[test]
fn an_absent_member_keeps_its_address_unless_a_stranger_has_it() {
    let mut node = voter(1).start();
    for (by, is_given) in [
        (None, true),
        (None, true),
        (Some((2, 9, A)), true),
        (Some((2, 9, B)), false),
        (Some((4, 4, A)), false),
    ] {
        node.answer(&address(2), by);
        assert_eq!(node.gives(2).is_some(), is_given, "{by:?}");
    }
}

#[test]
fn an_address_that_other_machines_cannot_dial_is_replaced_by_that_of_the_connection() {
    let (mut node, remote) = (voter(1).start(), name("10.0.0.2:7002"));
    node.connect(&voter(2), remote.clone());
    assert_eq!(node.gives(2), Some(remote));
    assert_eq!(node.faults(), [(1, AddressFault::Loopback), (2, AddressFault::Loopback)]);

    let wildcard = name("0.0.0.0:7002");
    let mut node = listing_two_at(wildcard.clone(), voter(1)).start();
    node.connect(&advertising(2, wildcard), address(2));
    assert_eq!((node.gives(2), node.faults()), (Some(address(2)), vec![]));
}

#[test]
fn a_leader_records_its_own_address_unless_it_is_wrong() {
    let (new, wildcard) = (name("new:1"), name("0.0.0.0:7001").socket());
    let mut node = Plan { listen: wildcard, ..advertising(1, new.clone()) }.start();
    assert!(matches!(node.membership.check_own_address(), Err(AdminError::UnderWay { .. })));
    for (at_new, at_listed, is_recorded) in [
        (Some((1, 1, A)), Some((1, 1, A)), true),
        (Some((2, 2, A)), Some((1, 1, A)), false),
        (Some((1, 9, B)), None, false),
        (None, Some((1, 1, A)), false),
        // Behind NAT, a node may be unable to reach itself.
        (None, None, true),
    ] {
        node.answer(&new, at_new);
        node.answer(&address(1), at_listed);
        assert_eq!(node.membership.check_own_address().is_ok(), is_recorded, "{at_new:?} {at_listed:?}");
        assert_eq!(node.gives(1) == Some(new.clone()), at_new == Some((1, 1, A)));
    }
}

#[test]
fn a_joiner_must_answer_at_its_address_unless_it_is_only_to_be_told_that_it_is_out() {
    let (mut node, at) = (voter(1).start(), name("four:1"));
    let joiner = Joiner {
        incarnation: incarnation(4),
        max_protocol: Version::V2,
        address: at.clone(),
        wanted_role: WantedRole::Copy,
        origin: None,
    };
    assert!(matches!(node.membership.check_joiner_address(&joiner), Err(AdminError::UnderWay { .. })));
    for (by, why) in [
        (Some((2, 2, A)), "node 2 answers"),
        (Some((4, 9, B)), "another node with that id"),
        (None, "silence"),
    ] {
        node.answer(&at, by);
        let refusal = node.membership.check_joiner_address(&joiner).unwrap_err().to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(
        node.membership.check_joiner_address(&Joiner { origin: Some([1; 32]), ..joiner.clone() }),
        Ok(())
    );
    node.answer(&at, Some((4, 4, A)));
    assert_eq!(node.membership.check_joiner_address(&joiner), Ok(()));
}
