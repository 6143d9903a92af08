//! Clients and the node that serves them.

use std::time::Duration;

use bytes::Bytes;
use raftmap_net::*;
use support::{DEADLINE, eventually_blocking, free_address, pause_blocking};

use crate::endpoints::*;

fn start_single_server(
    runtime: &tokio::runtime::Runtime,
    authority: &Authority,
    limits: TransportLimits,
) -> RunningTransport {
    let mut plan = TransportPlan::new(node_identity(authority, 1), free_address(), &[]);
    plan.limits = limits;
    plan.start(runtime)
}

/// The reason for which `connect` is refused. A client that was stalled may see the end of the stream or a reset in its place,
/// and asks again.
fn refusal_reason(connect: impl Fn() -> NodeConnectError) -> String {
    eventually_blocking("a reason", || {
        let error = connect().to_string();
        if error.ends_with("reset by peer") || error.ends_with("has ended") { Err(error) } else { Ok(error) }
    })
}

#[test]
fn requests_are_answered_and_the_certificate_identifies_the_client() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());
    for (identity, name) in
        [(client_identity(&authority, "alice"), "client/alice"), (node_identity(&authority, 7), "node/7")]
    {
        let (connection, received) = connect(&runtime, identity, server.addr).unwrap();
        assert_eq!((connection.node(), connection.hello()), (1, &Bytes::from_static(b"hi")));
        connection.send(&["who am i".into()]).unwrap();
        assert_eq!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Reply(name.into()));
    }
}

#[test]
fn many_requests_are_in_flight_at_once() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());
    let (connection, received) =
        connect(&runtime, client_identity(&authority, "alice"), server.addr).unwrap();
    let request = |i: u32| Bytes::from(vec![(i % 251) as u8; (i % 700) as usize]);
    for i in 0..10_000 {
        connection.send(&[request(i)]).unwrap();
    }
    for i in 0..10_000 {
        assert_eq!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Reply(request(i)), "request {i}");
    }
}

/// The packets are counted in rounds, until one round was not held up by a busy machine.
#[test]
fn a_clients_next_request_carries_its_acknowledgement_and_a_member_acknowledges_sooner() {
    const CALLS: u64 = 10;
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());

    for (identity, packets) in [
        (client_identity(&authority, "alice"), CALLS..=CALLS + 2),
        (node_identity(&authority, 7), 2 * CALLS - 1..=2 * CALLS + 2),
    ] {
        let relay = runtime.block_on(relay::Relay::bind(any_port(), server.addr, 1)).unwrap();
        let (connection, received) = connect(&runtime, identity, relay.address()).unwrap();
        eventually_blocking("the usual number of packets", || {
            let before = relay.counts().0.came;
            for _ in 0..CALLS {
                connection.send(&["ping".into()]).unwrap();
                received.recv_timeout(DEADLINE).unwrap();
                pause_blocking(Duration::from_millis(12));
            }
            let sent = relay.counts().0.came - before;
            if packets.contains(&sent) { Ok(()) } else { Err((sent, packets.clone())) }
        });
    }
}

#[test]
fn both_sides_notice_a_closed_connection() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(
        &runtime,
        &authority,
        TransportLimits { clients: 1, ..limits_without_timeouts() },
    );
    let (connection, received) =
        connect(&runtime, client_identity(&authority, "alice"), server.addr).unwrap();
    let bob = || connect(&runtime, client_identity(&authority, "bob"), server.addr);
    let refused = refusal_reason(|| bob().unwrap_err());
    assert!(refused.contains("too many clients"), "{refused}");
    drop(connection);
    assert!(matches!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Closed(_)));
    // The server hears it too: the only place is free again.
    let (connection, received) = eventually_blocking("a place", bob);
    runtime.block_on(server.peers.shutdown());
    let reason = match received.recv_timeout(DEADLINE).unwrap() {
        ClientEvent::Closed(reason) => reason,
        other => panic!("{other:?}"),
    };
    assert!(reason.contains("stopping") || reason == "reset by peer", "{reason}");
    assert_eq!(connection.send(&[]), Err(SendError::Closed));
    assert!(!connection.is_open());
}

#[test]
fn a_refused_hello_gives_the_client_the_reason() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());
    let endpoint = ClientEndpoint::new(
        client_identity(&authority, "alice"),
        limits_without_timeouts(),
        runtime.handle(),
    )
    .unwrap();
    let (ear, received) = std::sync::mpsc::channel();
    let connecting =
        || endpoint.connect(server.addr, "not you".into(), ClientEventForwarder(ear.clone()), DEADLINE);
    let refused = refusal_reason(|| runtime.block_on(connecting()).unwrap_err());
    assert!(refused.contains("you said so yourself"), "{refused}");
    drop(ear);
    assert!(received.recv().is_err(), "a connection that never was is never closed");
}

#[test]
fn oversized_and_excess_requests_are_refused_as_busy() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());
    let (connection, received) =
        connect(&runtime, client_identity(&authority, "alice"), server.addr).unwrap();
    let limit = TransportLimits::default().request_frame;
    assert_eq!(connection.send(&[vec![0; limit + 1].into()]), Err(SendError::Busy));
    // Held by the service, they use up the connection's credit, and then the client's queue.
    let mut held = vec![0; 256 << 10];
    held[..4].copy_from_slice(b"hold");
    let held = Bytes::from(held);
    let sent = (0..200).take_while(|_| connection.send(std::slice::from_ref(&held)).is_ok()).count();
    assert!(sent < 200, "50 MiB do not fit");
    pause_blocking(Duration::from_millis(200));
    assert!(received.try_recv().is_err());
    assert!(connection.is_open());
    // Others do not wait for it.
    let (other, received) = connect(&runtime, client_identity(&authority, "bob"), server.addr).unwrap();
    other.send(&["quick".into()]).unwrap();
    assert_eq!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Reply("quick".into()));
}

#[test]
fn a_panic_in_the_service_is_reported() {
    let runtime = runtime();
    let authority = Authority::new().unwrap();
    let server = start_single_server(&runtime, &authority, limits_without_timeouts());
    let (connection, _heard) = connect(&runtime, client_identity(&authority, "alice"), server.addr).unwrap();
    connection.send(&["panic".into()]).unwrap();
    assert!(server.dead.recv_timeout(DEADLINE).unwrap().contains("panicked"));
}

#[test]
fn a_restarted_node_is_noticed_by_its_clients() {
    let (home, doomed, reborn) = (runtime(), runtime(), runtime());
    let authority = Authority::new().unwrap();
    let (addr, identity) = (free_address(), node_identity(&authority, 1));
    let old = TransportPlan::new(identity.clone(), addr, &[]).start(&doomed);
    let (connection, received) = connect(&home, client_identity(&authority, "alice"), addr).unwrap();
    drop(doomed);
    drop(old);
    let _new = TransportPlan::new(identity, addr, &[]).start(&reborn);
    // Unless a keep-alive came first, this is the packet that the restarted node does not recognise.
    let _ = connection.send(&[vec![0; 100].into()]);
    let end = received.recv_timeout(DEADLINE).unwrap();
    assert_eq!(end, ClientEvent::Closed("reset by peer".into()), "the reset key outlives the process");
}

/// Most often a port that was published, or let through, for TCP alone.
#[test]
fn the_error_for_a_silent_server_mentions_udp() {
    let (runtime, authority, short) = (runtime(), Authority::new().unwrap(), Duration::from_millis(200));
    let silent = std::net::UdpSocket::bind(any_port()).unwrap();
    // Either the call's timeout or the idle timeout ends the wait.
    for (timeout, idle) in [(short, UNREACHABLE_TIMEOUT), (DEADLINE, short)] {
        let limits = TransportLimits { idle, keep_alive: short / 2, ..limits_without_timeouts() };
        let endpoint =
            ClientEndpoint::new(client_identity(&authority, "alice"), limits, runtime.handle()).unwrap();
        let (ear, _heard) = std::sync::mpsc::channel();
        let connecting =
            endpoint.connect(silent.local_addr().unwrap(), "hi".into(), ClientEventForwarder(ear), timeout);
        let error = runtime.block_on(connecting).unwrap_err();
        assert!(matches!(error, NodeConnectError::Timeout { timeout, .. } if timeout == short), "{error}");
        assert!(error.to_string().contains("UDP") && !error.is_about_identity(), "{error}");
    }
}
