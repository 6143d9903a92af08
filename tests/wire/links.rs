//! Links that come, go and change while nodes run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raftmap_net::*;

use crate::endpoints::*;

/// Each peer with its addresses as they are written.
fn peers(list: &[(u64, &[String])]) -> BTreeMap<u64, Vec<Arc<str>>> {
    list.iter()
        .map(|(peer, addresses)| (*peer, addresses.iter().map(|at| at.as_str().into()).collect()))
        .collect()
}

fn at(addr: SocketAddr) -> [String; 1] {
    [addr.to_string()]
}

impl Running {
    /// Both ways.
    fn talks_to(&self, other: &Running, ids: [u64; 2]) {
        assert!(self.peers.send(ids[1], Class::Log, KIND, &["there".into()]));
        assert_eq!(other.frame().3, "there");
        assert!(other.peers.send(ids[0], Class::Urgent, KIND, &["back".into()]));
        assert_eq!(self.frame().3, "back");
    }

    /// Asks for a peer and for nobody in turns, and sends to it meanwhile. A turn lasts up to 72 pauses.
    fn calls_and_drops(&self, peer: u64, addr: SocketAddr, pause: Duration) {
        let until = Instant::now() + Duration::from_secs(2) + pause * 200;
        for turn in (1_u32..).take_while(|_| Instant::now() < until) {
            self.peers.set(if turn.is_multiple_of(2) { peers(&[(peer, &at(addr))]) } else { peers(&[]) });
            for _ in 0..turn % 7 {
                self.peers.send(peer, Class::Log, KIND, &[turn.to_le_bytes().to_vec().into()]);
                self.peers.send(peer, Class::Urgent, KIND, &[turn.to_le_bytes().to_vec().into()]);
                std::thread::sleep(pause * (turn % 13));
            }
        }
    }
}

#[test]
fn links_come_and_go_while_others_stand() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two, three] =
        [1, 2, 3].map(|id| Plan::new(node(&authority, id), free_addr(), &[]).start(&runtime));
    one.peers.set(peers(&[(1, &at(one.addr)), (2, &at(two.addr))]));
    assert_eq!((one.connected().0, two.connected().0), (2, 1), "node 2 did not know node 1");
    one.talks_to(&two, [1, 2]);
    one.peers.set(peers(&[(2, &at(two.addr)), (3, &at(three.addr))]));
    assert_eq!((one.connected().0, three.connected().0), (3, 1));
    one.talks_to(&two, [1, 2]);
    one.peers.set(peers(&[(3, &at(three.addr))]));
    assert_eq!((one.disconnected(), two.disconnected()), (2, 1));
    assert!(!one.peers.send(2, Class::Log, KIND, &["anybody?".into()]));
    one.talks_to(&three, [1, 3]);
    two.nothing_for(Duration::from_millis(1_500));
}

#[test]
fn a_name_is_resolved_before_each_dial() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = Plan::new(node(&authority, 1), any_port(), &[]).start(&runtime);
    let two = Plan::new(node(&authority, 2), any_port(), &[]).start(&runtime);
    // No name has as many letters: nobody need be asked for it.
    let nowhere = format!("{}:7001", "x".repeat(70));
    one.peers.set(peers(&[(2, std::slice::from_ref(&nowhere))]));
    eventually("it is tried again", || one.peers.stats().dials_failed > 2);
    one.peers.set(peers(&[(2, &[nowhere, format!("localhost:{}", two.addr.port())])]));
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
}

#[test]
fn the_larger_id_dials_where_the_smaller_one_does_not() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, free_addr())]).start(&runtime);
    let started = Instant::now();
    let two = Plan::new(node(&authority, 2), free_addr(), &[(1, one.addr)]).start(&runtime);
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    let took = started.elapsed();
    assert!(took > Duration::from_secs(1) && took < Duration::from_secs(3), "{took:?}");
    one.talks_to(&two, [1, 2]);
    // What the smaller one dials is refused by nobody, but it need not dial now.
    one.nothing_for(Duration::from_secs(2));
}

#[test]
fn whoever_is_at_an_address_is_found() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two, three] =
        [1, 2, 3].map(|id| Plan::new(node(&authority, id), free_addr(), &[]).start(&runtime));
    // The same list for all, as one start line for all has it.
    two.peers.seek([&two, &one].map(|node| node.addr.to_string().into()).to_vec());
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    one.talks_to(&two, [1, 2]);
    two.peers.seek(vec![three.addr.to_string().into()]);
    two.nothing_for(Duration::from_millis(1_500));
    runtime.block_on(one.peers.shutdown());
    assert_eq!((two.disconnected(), two.connected().0, three.connected().0), (1, 3, 2));
}

/// A starting member must meet a restored cluster, or the other process of its data directory, before its first election.
#[test]
fn a_node_that_seeks_peers_dials_a_smaller_id_at_once() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [one, two] = [1, 2].map(|id| Plan::new(node(&authority, id), free_addr(), &[]).start(&runtime));
    two.node.seeks_peers.store(true, Ordering::Relaxed);
    let started = Instant::now();
    two.peers.set([(1, vec![one.addr.to_string().into()])].into());
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
    one.peers.disconnect(2, "once more");
    assert_eq!((one.disconnected(), two.disconnected()), (2, 1));
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
}

/// Or five nodes could form a star around one that cannot be elected.
#[test]
fn every_address_is_dialled_while_the_handler_seeks_peers() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let [two, three, four] =
        [2, 3, 4].map(|id| Plan::new(node(&authority, id), free_addr(), &[]).start(&runtime));
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, two.addr)]).start(&runtime);
    assert_eq!(one.connected().0, 2);
    one.node.seeks_peers.store(true, Ordering::Relaxed);
    one.peers
        .seek([free_addr(), two.addr, three.addr, four.addr].map(|addr| addr.to_string().into()).to_vec());
    assert_eq!(BTreeSet::from([one.connected().0, one.connected().0]), [3, 4].into());
    assert_eq!(two.node.checked.lock().unwrap().len(), 1, "a peer that is connected is not dialled again");
}

#[test]
fn both_sides_see_the_others_hello_before_either_refuses() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    // The last node has taken the address of node 2.
    for (called, refusing) in [(2, 1), (2, 2), (3, 0)] {
        let start = |id, peers: &[(u64, SocketAddr)]| {
            let mut plan = Plan::new(node(&authority, id), free_addr(), peers);
            plan.limits.handshake = PATIENCE / 2;
            plan.extended_hello = Some(format!("more from {id}").into());
            plan.refuse_hello = (id == refusing).then(|| "another cluster".into());
            plan.start(&runtime)
        };
        let other = start(called, &[]);
        let one = start(1, &[(2, other.addr)]);
        eventually("the dial ends", || one.peers.stats().dials_failed > 0);
        let first = |side: &Running| side.node.checked.lock().unwrap().first().cloned();
        assert_eq!(
            first(&one),
            Some((called, format!("more from {called}").into(), Some(other.addr.to_string())))
        );
        assert_eq!(first(&other), Some((1, "more from 1".into(), None)));
        one.nothing_for(Duration::from_millis(20));
        other.nothing_for(Duration::from_millis(1));
    }
}

#[test]
fn a_peer_that_has_moved_is_dialled_at_its_new_address_at_once() {
    let (home, authority) = (runtime(), Authority::new().unwrap());
    let (old, new) = (free_addr(), free_addr());
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, old)]).start(&home);
    let two = Plan::new(node(&authority, 2), old, &[]).start(&home);
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    home.block_on(two.peers.shutdown());
    assert_eq!(one.disconnected(), 2);
    let moved = Plan::new(node(&authority, 2), new, &[]).start(&home);
    one.nothing_for(Duration::from_secs(1));
    let started = Instant::now();
    one.peers.set(peers(&[(2, &at(new))]));
    assert_eq!((one.connected().0, moved.connected().0), (2, 1));
    assert!(started.elapsed() < Duration::from_millis(400), "{:?}", started.elapsed());
}

#[test]
fn of_two_connections_the_one_that_the_smaller_id_dialled_stays() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let (first, second) = (free_addr(), free_addr());
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, first)]).start(&runtime);
    let two = Plan::new(node(&authority, 2), first, &[]).start(&runtime);
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    // Says what the other one says: for node 1 it is the same process, which dials though it is connected.
    let double = Plan::new(node(&authority, 2), second, &[(1, one.addr)]).start(&runtime);
    assert_eq!((double.connected().0, double.disconnected()), (1, 1));
    one.nothing_for(Duration::from_secs(1));
    one.talks_to(&two, [1, 2]);
    assert_eq!(one.peers.stats().peer_replaced, 0);
}

#[test]
fn another_process_may_be_refused_while_the_connection_stands() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let mut plan = Plan::new(node(&authority, 3), free_addr(), &[]);
    plan.refuse_rivals = Some("node 1 lives elsewhere".into());
    let three = plan.start(&runtime);
    let one = Plan::new(node(&authority, 1), free_addr(), &[(3, three.addr)]).start(&runtime);
    assert_eq!((one.connected().0, three.connected().0), (3, 1));
    let other = Plan::new(node(&authority, 1), free_addr(), &[(3, three.addr)]).start(&runtime);
    eventually("it tries again", || other.peers.stats().dials_failed > 2);
    three.nothing_for(Duration::from_millis(1));
    other.nothing_for(Duration::from_millis(1));
    runtime.block_on(one.peers.shutdown());
    assert_eq!((three.disconnected(), three.connected().0, other.connected().0), (1, 1, 3));
}

#[test]
fn strangers_of_the_same_cluster_are_let_in_up_to_a_bound() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let last = Plan::new(node(&authority, 99), free_addr(), &[]).start(&runtime);
    let start = |id| Plan::new(node(&authority, id), free_addr(), &[(99, last.addr)]).start(&runtime);
    let mut strangers: BTreeMap<u64, Running> = (1..=64).map(|id| (id, start(id))).collect();
    // On a busy machine one of so many handshakes may time out, and is repeated.
    let mut came = BTreeSet::new();
    while came.len() < 64 {
        match last.next() {
            Event::Connected { peer, .. } => assert!(came.insert(peer)),
            Event::Disconnected { peer } => assert!(came.remove(&peer)),
            other => panic!("{other:?}"),
        }
    }
    // It dials again and again, and takes itself for connected between each hello and its refusal.
    let _one_more = start(65);
    last.nothing_for(Duration::from_millis(500));
    assert!(!last.peers.is_connected(65));
    // Who goes makes room.
    runtime.block_on(strangers.remove(&7).unwrap().peers.shutdown());
    assert_eq!((last.disconnected(), last.connected().0), (7, 65));
}

/// Signs of life and their answers, and nothing else.
#[test]
fn a_quiet_link_costs_few_datagrams() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = Plan::new(node(&authority, 2), free_addr(), &[]).start(&runtime);
    let relay = runtime.block_on(relay::Relay::bind(any_port(), two.addr, 7)).unwrap();
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, relay.address())]).start(&runtime);
    assert_eq!((one.connected().0, two.connected().0), (2, 1));
    // Until the connection has found out how long a datagram may be.
    std::thread::sleep(Duration::from_secs(1));
    let (before, time) = (relay.counts(), Duration::from_secs(3));
    std::thread::sleep(time);
    let after = relay.counts();
    let most = time.div_duration_f32(Limits::default().keep_alive) as u64 * 2;
    for (before, after) in [(before.0, after.0), (before.1, after.1)] {
        assert!(after.came > before.came && after.came <= before.came + most, "{before:?} {after:?}");
    }
}

/// Whatever is asked for, and however soon after one another.
#[test]
fn nothing_of_an_old_connection_comes_after_it() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = Plan::new(node(&authority, 2), free_addr(), &[]).start(&runtime);
    let one = Plan::new(node(&authority, 1), free_addr(), &[(2, two.addr)]).start(&runtime);
    let (mut stands, mut connections, mut frames) = (false, 0, 0);
    // On a busy machine a handshake outlasts a short turn: the turns grow until connections have stood.
    for pause in [200, 800, 3_200, 12_800, 51_200].map(Duration::from_micros) {
        one.calls_and_drops(2, two.addr, pause);
        while let Ok(event) = two.events.recv_timeout(Duration::from_millis(300)) {
            match event {
                Event::Connected { .. } => {
                    assert!(!std::mem::replace(&mut stands, true), "two at a time");
                    connections += 1;
                }
                Event::Disconnected { .. } => assert!(std::mem::take(&mut stands), "it was told twice"),
                Event::Frame { .. } => {
                    assert!(stands, "a frame of a connection that is over");
                    frames += 1;
                }
            }
        }
        if connections > 5 && frames > 5 {
            return;
        }
    }
    panic!("{connections} connections, {frames} frames");
}
