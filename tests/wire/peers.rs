//! Nodes among themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::*;
use support::{DEADLINE, eventually_blocking, free_address, pause, pause_blocking};

use crate::endpoints::*;

#[test]
fn frames_go_both_ways_in_order_and_by_class() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, _| {});
    for i in 0..100_u8 {
        assert!(one.peers.send(
            2,
            TrafficClass::Log,
            TEST_FRAME_KIND + i,
            &[vec![i].into(), vec![i; 5000].into()]
        ));
    }
    for i in 0..100_u8 {
        let (peer, class, kind, payload) = two.expect_frame();
        assert_eq!((peer, class, kind, payload.len()), (1, TrafficClass::Log, TEST_FRAME_KIND + i, 5001));
        assert!(payload.iter().all(|byte| *byte == i));
    }
    assert!(two.peers.send(1, TrafficClass::Urgent, 255, &[]));
    assert_eq!(one.expect_frame(), (2, TrafficClass::Urgent, 255, Bytes::new()));
    assert!(!one.peers.send(9, TrafficClass::Urgent, TEST_FRAME_KIND, &[]), "node 9 is no peer");
    assert_eq!(one.peers.stats().dropped_unconnected, 1);
}

#[test]
fn three_nodes_connect_in_any_start_order() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let addrs: Vec<_> = (1..=3).map(|id| (id, free_address())).collect();
    let start = |id: u64| {
        let plan = TransportPlan::new(node_identity(&authority, id), addrs[id as usize - 1].1, &addrs);
        TransportPlan { limits: TransportLimits::default(), ..plan }.start(&runtime)
    };
    let two = start(2);
    eventually_blocking("a dial has failed", || two.peers.stats().dials_failed > 0);
    let [three, one] = [3, 1].map(start);
    for (node, others) in [(one, [2, 3]), (two, [1, 3]), (three, [1, 2])].iter() {
        eventually_blocking("both links", || others.iter().all(|other| node.peers.is_connected(*other)));
    }
}

#[test]
fn a_silent_peer_is_disconnected_after_the_idle_timeout() {
    let (authority, home, doomed) = (Authority::new().unwrap(), runtime(), runtime());
    let two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]).start(&doomed);
    let mut plan = TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, two.addr)]);
    plan.limits.idle = TransportLimits::default().idle;
    let one = plan.start(&home);
    one.expect_connected();
    // As after SIGKILL: the socket is silent, and no connection is closed.
    drop(doomed);
    assert_eq!(one.expect_disconnected(), 2);
}

#[test]
fn a_newer_connection_replaces_the_older_one_at_once() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let two = TransportPlan::new(node_identity(&authority, 2), free_address(), &[]).start(&runtime);
    let start =
        || TransportPlan::new(node_identity(&authority, 1), free_address(), &[(2, two.addr)]).start(&runtime);
    let old = start();
    assert_eq!((two.expect_connected().0, old.expect_connected().0), (1, 2));
    old.refuse_hello(Some("not yet"));
    // Another process with the same identity, as after a restart elsewhere.
    let new = start();
    assert_eq!((two.expect_disconnected(), two.expect_connected().0), (1, 1));
    assert_eq!((old.expect_disconnected(), new.expect_connected().0), (2, 2));
    assert!(new.peers.send(2, TrafficClass::Urgent, TEST_FRAME_KIND, &["new".into()]));
    assert_eq!(two.expect_frame().3, "new");
    assert_eq!(two.peers.stats().peer_replaced, 1);
    // The old process comes back: there are two of them, which is reported.
    old.refuse_hello(None);
    let rivals = two.rivals.recv_timeout(DEADLINE).unwrap();
    assert_eq!(BTreeSet::from(rivals.map(|rival| rival.addr)), [old.addr, new.addr].into());
}

#[test]
fn the_transport_reports_that_its_runtime_has_ended() {
    let authority = Authority::new().unwrap();
    // Nothing runs on this one: its tasks are dropped before they have begun.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let one = TransportPlan::new(node_identity(&authority, 1), any_port(), &[]).start(&runtime);
    drop(runtime);
    let reason = one.dead.recv_timeout(DEADLINE).unwrap();
    assert!(reason.contains("runtime"), "{reason}");
}

/// On a single-threaded runtime, the port's holder can only release it while the next bind waits.
#[test]
fn binding_waits_for_a_port_that_is_being_released() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let held = std::net::UdpSocket::bind(free_address()).unwrap();
    let addr = held.local_addr().unwrap();
    runtime.block_on(async {
        tokio::spawn(async move {
            pause(Duration::from_millis(1500)).await;
            drop(held);
        });
        let port = BoundPort::bind(addr, &TransportLimits::default(), DEADLINE).await.unwrap();
        assert_eq!(port.local_addr().unwrap(), addr);
    });
}

#[test]
fn a_peer_redials_after_a_refused_hello() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    for refusing in [0, 1] {
        let nodes = [1, 2]
            .map(|id| TransportPlan::new(node_identity(&authority, id), free_address(), &[]).start(&runtime));
        nodes[refusing].refuse_hello(Some("another bootstrap"));
        nodes[0].peers.set([(2, vec![nodes[1].addr.to_string().into()])].into());
        eventually_blocking("two refusals", || nodes[refusing].peers.stats().refused > 1);
        nodes.iter().for_each(|node| node.assert_no_event_for(Duration::ZERO));
        nodes[refusing].refuse_hello(None);
        assert_eq!((nodes[0].expect_connected().0, nodes[1].expect_connected().0), (2, 1));
    }
}

#[test]
fn a_full_send_queue_drops_frames_and_never_blocks() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, plan| {
        plan.limits.log_queue = 4 << 20;
        plan.limits.log_frame = 1 << 20;
    });
    // No credit is released, because the events that hold it stay in the channel.
    let payload = Bytes::from(vec![1; 256 << 10]);
    let fill = || {
        (0..400)
            .filter(|_| one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, std::slice::from_ref(&payload)))
            .count()
    };
    let mut queued = fill();
    assert!(queued < 400, "100 MiB do not fit");
    assert_eq!(one.peers.stats().dropped_full, 400 - queued as u64);
    // 4 MiB of credit are enough for 15 frames with their headers.
    let held: Vec<TransportEvent> = (0..15).map(|_| two.next_event()).collect();
    queued += fill();
    two.assert_no_event_for(Duration::from_millis(300));
    // While the log is stuck for want of credit, votes and heartbeats go on.
    assert!(one.peers.send(2, TrafficClass::Urgent, TEST_FRAME_KIND, &["vote".into()]));
    assert_eq!(two.expect_frame().1, TrafficClass::Urgent);
    // Released, the rest comes.
    drop(held);
    for _ in 15..queued {
        assert_eq!(two.expect_frame().1, TrafficClass::Log);
    }
}

#[test]
fn a_frame_over_its_class_limit_is_dropped() {
    let runtime = runtime();
    let (one, _two) = connected_pair(&runtime, |_, _| {});
    let limit = TransportLimits::default().urgent_frame;
    assert!(one.peers.send(2, TrafficClass::Urgent, TEST_FRAME_KIND, &[Bytes::from(vec![0; limit])]));
    assert!(!one.peers.send(
        2,
        TrafficClass::Urgent,
        TEST_FRAME_KIND,
        &[Bytes::from(vec![0; limit]), "1".into()]
    ));
    assert_eq!(one.peers.stats().dropped_full, 1);
}

#[test]
fn a_panic_in_the_handler_is_reported() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, _| {});
    one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, &["panic".into()]);
    let reason = two.dead.recv_timeout(DEADLINE).unwrap();
    assert!(reason.contains("log reader"), "{reason}");
    assert!(one.dead.try_recv().is_err());
}

#[test]
fn shutdown_closes_connections_gracefully_and_frees_the_port() {
    let runtime = runtime();
    let (one, two) = connected_pair(&runtime, |_, _| {});
    runtime.block_on(two.peers.shutdown());
    assert_eq!((one.expect_disconnected(), two.expect_disconnected()), (2, 1));
    assert!(two.dead.try_recv().is_err(), "a wanted end is no death");
    let addr = two.addr;
    drop(two);
    eventually_blocking("the port is free", || std::net::UdpSocket::bind(addr));
}

#[test]
fn the_transport_refuses_to_start_with_contradictory_limits_or_a_wrong_certificate_role() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let mut config = PeerConfig {
        listen: any_port(),
        identity: client_identity(&authority, "alice"),
        peers: [].into(),
        limits: TransportLimits::default(),
    };
    let node_handler =
        TransportPlan::new(node_identity(&authority, 1), any_port(), &[]).start(&runtime).node.clone();
    let start = |config: PeerConfig| {
        PeerTransport::start(
            config,
            node_handler.clone(),
            std::sync::Arc::new(EchoService),
            Box::new(|_| {}),
            runtime.handle(),
        )
    };
    assert!(matches!(start(config.clone()), Err(TransportStartError::NotANode(CertificateRole::Client(_)))));
    config.identity = node_identity(&authority, 1);
    config.limits.keep_alive = Duration::from_secs(60);
    assert!(matches!(start(config.clone()), Err(TransportStartError::Limits(_))));
    config.limits = TransportLimits::default();
    let taken = std::net::UdpSocket::bind(any_port()).unwrap();
    config.listen = taken.local_addr().unwrap();
    assert!(matches!(start(config), Err(TransportStartError::Bind { .. })));
}

#[test]
fn a_burst_far_beyond_the_socket_buffers_arrives_whole() {
    let (authority, home, first, second) =
        (Authority::new().unwrap(), runtime(), free_address(), free_address());
    let drowsy = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut plan = TransportPlan::new(node_identity(&authority, 2), second, &[]);
    plan.limits.socket_buffer = 16 << 10;
    let (two, one) = (
        plan.start(&drowsy),
        TransportPlan::new(node_identity(&authority, 1), first, &[(2, second)]).start(&home),
    );
    one.expect_connected();
    two.expect_connected();
    drowsy.spawn(async {
        loop {
            pause_blocking(Duration::from_millis(5));
            tokio::task::yield_now().await;
        }
    });
    let frames = || (0..=255).map(|number| Bytes::from(vec![number; 16 << 10]));
    eventually_blocking("a burst overflows the socket's buffer", || {
        frames().for_each(|frame| assert!(one.peers.send(2, TrafficClass::Log, TEST_FRAME_KIND, &[frame])));
        frames().for_each(|frame| assert!(two.expect_frame().3 == frame));
        has_kernel_dropped_datagrams(second.port())
    });
}

/// Whether the system has dropped datagrams at this port of 127.0.0.1.
fn has_kernel_dropped_datagrams(port: u16) -> bool {
    let sockets = std::fs::read_to_string("/proc/net/udp").expect("the system's list of sockets");
    let own = format!("{:08X}:{port:04X}", u32::from_ne_bytes([127, 0, 0, 1]));
    sockets.lines().any(|line| line.contains(&own) && line.split_whitespace().last() != Some("0"))
}

#[test]
fn peers_connect_although_each_handshake_outlasts_the_usual_timeout() {
    let (runtime, authority) = (runtime(), Authority::new().unwrap());
    let start = |id| {
        let mut plan = TransportPlan::new(node_identity(&authority, id), free_address(), &[]);
        plan.limits.handshake = Duration::from_millis(300);
        plan.start(&runtime)
    };
    let (one, two) = (start(1), start(2));
    let relay = runtime.block_on(relay::Relay::bind(free_address(), two.addr, 1)).unwrap();
    relay.set_faults_from_target(relay::LinkFaults {
        delay: Duration::from_millis(320),
        ..Default::default()
    });

    one.peers.set([(2, vec![relay.address().to_string().into()])].into());
    assert_eq!(one.expect_connected().0, 2);
}
