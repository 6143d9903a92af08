//! A NAT that has an outdated entry for one source port: it drops what comes from there, and forwards all else.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::channel;
use std::time::Duration;

use raftmap_net::relay::{LinkFaults, Relay};
use raftmap_net::{Authority, ClientEndpoint, TransportLimits};
use support::{DEADLINE, eventually_blocking, free_address};
use tokio::runtime::Runtime;

use crate::endpoints::*;

fn nat_that_loses(runtime: &Runtime, source: SocketAddr, target: SocketAddr) -> Relay {
    let relay = runtime.block_on(Relay::bind(free_address(), target, 1)).unwrap();
    let cut = LinkFaults { cut: true, ..LinkFaults::default() };
    relay.set_faults_for_source(source, cut, cut);
    relay
}

#[test]
fn a_client_that_meets_silence_tries_a_new_port_and_keeps_its_open_connections() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let server = TransportPlan::new(node_identity(&authority, 1), free_address(), &[]).start(&runtime);
    let client =
        ClientEndpoint::new(client_identity(&authority, "ada"), limits_without_timeouts(), runtime.handle())
            .unwrap();
    let connect = |addr, timeout| {
        let (events, heard) = channel();
        let connecting = client.connect(addr, "hi".into(), ClientEventForwarder(events), timeout);
        runtime.block_on(connecting).ok().map(|connection| (connection, heard))
    };
    let (early, heard_early) = connect(server.addr, DEADLINE).unwrap();

    // A socket that never answers learns the client's port.
    let silent = UdpSocket::bind(free_address()).unwrap();
    assert!(connect(silent.local_addr().unwrap(), Duration::from_millis(200)).is_none());
    silent.set_read_timeout(Some(DEADLINE)).unwrap();
    let (_, first_port) = silent.recv_from(&mut [0; 2_000]).unwrap();

    let nat = nat_that_loses(&runtime, first_port, server.addr);
    let (_late, heard_late) = eventually_blocking("a connection through the NAT", || {
        connect(nat.address(), Duration::from_millis(300))
    });

    early.send(&["still there".into()]).unwrap();
    assert_eq!(heard_early.recv_timeout(DEADLINE), Ok(ClientEvent::Reply("still there".into())));

    drop(client);
    for heard in [heard_early, heard_late] {
        assert!(matches!(heard.recv_timeout(DEADLINE), Ok(ClientEvent::Closed(_))));
    }
}

#[test]
fn a_node_whose_listening_port_meets_silence_reaches_a_peer_or_a_seed_from_a_new_one() {
    for is_seed in [false, true] {
        let (runtime, authority) = (runtime(), Authority::new().unwrap());
        let two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
        let source = free_address();
        let nat = nat_that_loses(&runtime, source, two.addr);

        let every_interface = SocketAddr::from(([0; 4], source.port()));
        let mut plan = TransportPlan::new(node_identity(&authority, 1), every_interface, &[]);
        plan.limits = TransportLimits { handshake: Duration::from_millis(300), ..plan.limits };
        let one = plan.start(&runtime);
        let addresses = vec![nat.address().to_string().into()];
        if is_seed {
            one.peers.seek(addresses);
        } else {
            one.peers.set([(2, addresses)].into());
        }
        assert_eq!(one.expect_connected().0, 2);
        assert_eq!(two.expect_connected().0, 1);

        // No timeout would end the connection, so node 2 must be told.
        runtime.block_on(one.peers.shutdown());
        assert_eq!(two.expect_disconnected(), 1);
    }
}

#[test]
fn a_client_that_is_sent_to_the_new_port_of_a_node_is_accepted_there() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]).start(&runtime);

    // This NAT forwards every port but the listening one, and tells which it has seen.
    let (listening, nat) = (free_address(), UdpSocket::bind(free_address()).unwrap());
    let (nat_address, target) = (nat.local_addr().unwrap(), two.addr);
    let (ports, seen_ports) = channel();
    nat.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    std::thread::spawn(move || {
        let (mut packet, mut source) = (vec![0; 1 << 16], None);
        while let Ok((length, from)) = nat.recv_from(&mut packet) {
            if from != target && from != listening && source.replace(from) != Some(from) {
                let _test_is_over = ports.send(from);
            }
            if let Some(source) = source.filter(|_| from != listening) {
                let _lost = nat.send_to(&packet[..length], if from == target { source } else { target });
            }
        }
    });

    let every_interface = SocketAddr::from(([0; 4], listening.port()));
    let mut plan = TransportPlan::new(node_identity(&authority, 1), every_interface, &[]);
    plan.limits = TransportLimits { handshake: Duration::from_millis(300), ..plan.limits };
    let one = plan.start(&runtime);
    one.peers.set([(2, vec![nat_address.to_string().into()])].into());
    assert_eq!(one.expect_connected().0, 2);

    let new_port = seen_ports.try_iter().last().unwrap();
    let client =
        ClientEndpoint::new(client_identity(&authority, "ada"), limits_without_timeouts(), runtime.handle())
            .unwrap();
    eventually_blocking("a connection to the new port", || {
        let events = ClientEventForwarder(channel().0);
        runtime.block_on(client.connect(new_port, "hi".into(), events, Duration::from_secs(1))).map(drop)
    });
}
