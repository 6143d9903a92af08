//! Links that come, go and change while nodes run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmap_net::*;
use support::{eventually_blocking, free_address, pause_blocking};

use crate::endpoints::*;

/// Each peer with its addresses as they are written.
fn peers(list: &[(u64, &[String])]) -> BTreeMap<u64, Vec<Arc<str>>> {
    list.iter()
        .map(|(peer, addresses)| (*peer, addresses.iter().map(|at| at.as_str().into()).collect()))
        .collect()
}

fn address_list(addr: SocketAddr) -> [String; 1] {
    [addr.to_string()]
}

impl RunningTransport {
    /// Both ways.
    fn assert_exchanges_frames_with(&self, other: &RunningTransport, ids: [u64; 2]) {
        assert!(self.peers.send(ids[1], TrafficClass::Log, TEST_FRAME_KIND, &["there".into()]));
        assert_eq!(other.expect_frame().3, "there");
        assert!(other.peers.send(ids[0], TrafficClass::Urgent, TEST_FRAME_KIND, &["back".into()]));
        assert_eq!(self.expect_frame().3, "back");
    }
}

#[test]
fn adding_and_removing_peer_links_leaves_other_links_connected() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two, three] = [1, 2, 3]
        .map(|id| TransportPlan::new(node_identity(&authority, id), free_address(), &[]).start(&runtime));
    one.peers.set(peers(&[(1, &address_list(one.addr)), (2, &address_list(two.addr))]));
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1), "node 2 did not know node 1");
    one.assert_exchanges_frames_with(&two, [1, 2]);
    one.peers.set(peers(&[(2, &address_list(two.addr)), (3, &address_list(three.addr))]));
    assert_eq!((one.expect_connected().0, three.expect_connected().0), (3, 1));
    one.assert_exchanges_frames_with(&two, [1, 2]);
    one.peers.set(peers(&[(3, &address_list(three.addr))]));
    assert_eq!((one.expect_disconnected(), two.expect_disconnected()), (2, 1));
    assert!(!one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, &["anybody?".into()]));
    one.assert_exchanges_frames_with(&three, [1, 3]);
    two.assert_no_event_for(Duration::from_millis(1_500));
}

#[test]
fn an_unresolvable_peer_name_is_retried_and_an_added_name_connects() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = TransportPlan::new(node_identity(&authority, 1), free_address(), &[]).start(&runtime);
    let two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    // The label is too long, so no name server is asked.
    let nowhere = format!("{}:7001", "x".repeat(70));
    one.peers.set(peers(&[(2, std::slice::from_ref(&nowhere))]));
    eventually_blocking("it is tried again", || one.peers.stats().dials_failed > 2);
    one.peers.set(peers(&[(2, &[nowhere, format!("localhost:{}", two.addr.port())])]));
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
}

#[test]
fn the_node_with_the_larger_id_dials_if_the_smaller_id_does_not() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, free_address())])
        .start(&runtime);
    let two =
        TransportPlan::new(node_identity(&authority, 2), free_address(), &[(1, one.addr)]).start(&runtime);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    one.assert_exchanges_frames_with(&two, [1, 2]);
}

#[test]
fn seeking_an_address_connects_to_the_node_there_without_knowing_its_id() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two, three] = [1, 2, 3]
        .map(|id| TransportPlan::new(node_identity(&authority, id), free_address(), &[]).start(&runtime));
    // The same list for all, as one start line for all has it.
    two.peers.seek([&two, &one].map(|node| node.addr.to_string().into()).to_vec());
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    one.assert_exchanges_frames_with(&two, [1, 2]);
    two.peers.seek(vec![three.addr.to_string().into()]);
    two.assert_no_event_for(Duration::from_millis(1_500));
    runtime.block_on(one.peers.shutdown());
    assert_eq!((two.expect_disconnected(), two.expect_connected().0, three.expect_connected().0), (1, 3, 2));
}

/// Or five nodes could form a star around one that cannot be elected.
#[test]
fn every_address_is_dialled_while_the_handler_seeks_peers() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [two, three, four] = [2, 3, 4]
        .map(|id| TransportPlan::new(node_identity(&authority, id), free_address(), &[]).start(&runtime));
    let one =
        TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, two.addr)]).start(&runtime);
    assert_eq!(one.expect_connected().0, 2);
    one.node.seeks_peers.store(true, Ordering::Relaxed);
    one.peers
        .seek([free_address(), two.addr, three.addr, four.addr].map(|addr| addr.to_string().into()).to_vec());
    assert_eq!(BTreeSet::from([one.expect_connected().0, one.expect_connected().0]), [3, 4].into());
    assert_eq!(
        two.node.checked_hellos.lock().unwrap().len(),
        1,
        "a peer that is connected is not dialled again"
    );
}

#[test]
fn the_other_addresses_of_a_connected_peer_are_dialled_only_while_the_handler_doubts_the_connection() {
    for is_seed_address in [false, true] {
        let (runtime, authority) = (runtime(), Authority::new().unwrap());
        let [first, second] = ["first", "second"].map(|hello| {
            let mut plan = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]);
            plan.hello = hello.into();
            plan.start(&runtime)
        });
        let one = TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, first.addr)])
            .start(&runtime);
        assert_eq!(one.expect_connected(), (2, "first".into()));

        if is_seed_address {
            one.node.seeks_peers.store(true, Ordering::Relaxed);
            one.peers.seek(vec![second.addr.to_string().into()]);
        } else {
            one.peers.set(peers(&[(2, &[first.addr.to_string(), second.addr.to_string()])]));
        }
        one.assert_no_event_for(Duration::from_millis(1_500));
        assert!(second.node.checked_hellos.lock().unwrap().is_empty());

        one.node.doubts_connections.store(true, Ordering::Relaxed);
        assert_eq!((one.expect_disconnected(), one.expect_connected()), (2, (2, "second".into())));
    }
}

#[test]
fn a_doubted_connection_stays_if_the_same_process_answers_at_another_address() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, _| ());
    let relay = runtime.block_on(relay::Relay::bind(any_port(), two.addr, 0)).unwrap();
    one.peers.set(peers(&[(2, &address_list(relay.address()))]));
    one.node.doubts_connections.store(true, Ordering::Relaxed);
    eventually_blocking("two more dials", || two.node.checked_hellos.lock().unwrap().len() >= 3);
    one.assert_exchanges_frames_with(&two, [1, 2]);
}

#[test]
fn both_sides_see_the_others_hello_before_either_refuses() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    // The last node has taken the address of node 2.
    for (called, refusing) in [(2, 1), (2, 2), (3, 0)] {
        let start = |id, peers: &[(u64, SocketAddr)]| {
            let mut plan = TransportPlan::new(node_identity(&authority, id), free_address(), peers);
            plan.hello = format!("more from {id}").into();
            plan.refuse_hello = (id == refusing).then(|| "another cluster".into());
            plan.start(&runtime)
        };
        let other = start(called, &[]);
        let one = start(1, &[(2, other.addr)]);
        eventually_blocking("the dial ends", || one.peers.stats().dials_failed > 0);
        let first = |side: &RunningTransport| side.node.checked_hellos.lock().unwrap().first().cloned();
        assert_eq!(
            first(&one),
            Some((called, format!("more from {called}").into(), Some(other.addr.to_string())))
        );
        assert_eq!(first(&other), Some((1, "more from 1".into(), None)));
        one.assert_no_event_for(Duration::from_millis(20));
        other.assert_no_event_for(Duration::from_millis(1));
    }
}

#[test]
fn a_peer_that_has_moved_is_dialled_at_its_new_address_at_once() {
    let (home, authority) = (runtime(), Authority::new().unwrap());
    let (old, new) = (free_address(), free_address());
    let two = TransportPlan::new(node_identity(&authority, 2), old, &[]).start(&home);
    let mut plan = TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, old)]);
    // Only a dial that skips the backoff takes place.
    (plan.limits.backoff_min, plan.limits.backoff_max) = (UNREACHABLE_TIMEOUT, 2 * UNREACHABLE_TIMEOUT);
    let one = plan.start(&home);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    home.block_on(two.peers.shutdown());
    assert_eq!(one.expect_disconnected(), 2);
    let moved = TransportPlan::new(node_identity(&authority, 2), new, &[]).start(&home);
    one.peers.set(peers(&[(2, &address_list(new))]));
    assert_eq!((one.expect_connected().0, moved.expect_connected().0), (2, 1));
}

#[test]
fn of_two_crossed_connections_the_connection_dialled_by_the_smaller_id_stays() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let (first, second) = (free_address(), free_address());
    let one = TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, first)]).start(&runtime);
    let two = TransportPlan::new(node_identity(&authority, 2), first, &[]).start(&runtime);
    assert_eq!((one.expect_connected().0, two.expect_connected().0), (2, 1));
    // Says what the other one says: for node 1 it is the same process, which dials though it is connected.
    let double = TransportPlan::new(node_identity(&authority, 2), second, &[(1, one.addr)]).start(&runtime);
    assert_eq!((double.expect_connected().0, double.expect_disconnected()), (1, 1));
    one.assert_no_event_for(Duration::from_secs(1));
    one.assert_exchanges_frames_with(&two, [1, 2]);
    assert_eq!(one.peers.stats().peer_replaced, 0);
}

#[test]
fn a_second_process_of_a_peer_can_be_refused_while_the_first_stays_connected() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let mut plan = TransportPlan::new(node_identity(&authority, 3), free_address(), &[]);
    plan.refuse_rivals = Some("node 1 lives elsewhere".into());
    let three = plan.start(&runtime);
    let one =
        TransportPlan::new(node_identity(&authority, 1), free_address(), &[(3, three.addr)]).start(&runtime);
    assert_eq!((one.expect_connected().0, three.expect_connected().0), (3, 1));
    let other =
        TransportPlan::new(node_identity(&authority, 1), free_address(), &[(3, three.addr)]).start(&runtime);
    eventually_blocking("it tries again", || other.peers.stats().dials_failed > 2);
    three.assert_no_event_for(Duration::from_millis(1));
    other.assert_no_event_for(Duration::from_millis(1));
    runtime.block_on(one.peers.shutdown());
    assert_eq!(
        (three.expect_disconnected(), three.expect_connected().0, other.expect_connected().0),
        (1, 1, 3)
    );
}

#[test]
fn unlisted_nodes_of_the_same_cluster_are_admitted_up_to_a_limit() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let last = TransportPlan::new(node_identity(&authority, 99), free_address(), &[]).start(&runtime);
    let start = |id| {
        TransportPlan::new(node_identity(&authority, id), free_address(), &[(99, last.addr)]).start(&runtime)
    };
    let mut strangers: BTreeMap<u64, RunningTransport> = (1..=64).map(|id| (id, start(id))).collect();
    assert_eq!(BTreeSet::from_iter((0..64).map(|_| last.expect_connected().0)).len(), 64);
    // It dials again and again, and takes itself for connected between each hello and its refusal.
    let one_more = start(65);
    assert_eq!((one_more.expect_connected().0, one_more.expect_disconnected()), (99, 99));
    last.assert_no_event_for(Duration::ZERO);
    assert!(!last.peers.is_connected(65));
    // A stranger that leaves frees its slot.
    runtime.block_on(strangers.remove(&7).unwrap().peers.shutdown());
    assert_eq!((last.expect_disconnected(), last.expect_connected().0), (7, 65));
}

/// Whatever is asked for, and however soon after one another.
#[test]
fn no_frame_of_an_old_connection_is_delivered_after_its_disconnect() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let mut two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]);
    // QUIC may never send the close of a connection that has frames queued. Only the idle timeout then tells node 2.
    two.limits.idle = Duration::from_secs(20);
    let two = two.start(&runtime);
    let one =
        TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, two.addr)]).start(&runtime);
    let mut stands = false;
    // Checks the order of the events so far. Returns whether a frame of this turn was among them.
    let mut has_arrived = |turn: u8| {
        let mut arrived = false;
        for event in two.events.try_iter() {
            match event {
                TransportEvent::Connected { .. } => {
                    assert!(!std::mem::replace(&mut stands, true), "two at a time")
                }
                TransportEvent::Disconnected { .. } => {
                    assert!(std::mem::take(&mut stands), "it was told twice")
                }
                TransportEvent::Frame { payload, .. } => {
                    assert!(stands, "a frame of a connection that is over");
                    arrived |= payload[..] == [turn];
                }
            }
        }
        arrived
    };
    for turn in 1..=60_u8 {
        let send = || {
            [TrafficClass::Log, TrafficClass::Urgent]
                .map(|class| one.peers.send(2, class, TEST_FRAME_KIND, &[vec![turn].into()]))
        };
        // Every fourth turn has a connection of its own for certain. The others end wherever the dial has got to.
        let waits = turn.is_multiple_of(4);
        if waits {
            eventually_blocking("the end of the connection", || !one.peers.is_connected(2));
        }
        one.peers.set(peers(&[(2, &address_list(two.addr))]));
        if waits {
            eventually_blocking("a frame", || {
                send();
                has_arrived(turn)
            });
        }
        for _ in 0..turn % 7 {
            pause_blocking(Duration::from_micros(200) * u32::from(turn % 13));
            send();
        }
        one.peers.set(peers(&[]));
    }
    eventually_blocking("the end of the last connection", || !two.peers.is_connected(1));
    has_arrived(0);
}
