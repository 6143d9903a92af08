//! A raw QUIC client misbehaves towards the transport.

mod hellos;
mod packets;
mod snapshots;

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream};
use raftmap_net::*;
use support::{DEADLINE, assert_stays_pending, eventually_blocking, pause, pause_blocking};

use crate::bare::{
    self, CLIENT_ALPN, HELLO, PEER_ALPN, REPLY, REQUEST, expect_close_reason, frame, is_close_reason,
    run_on_new_connection,
};
use crate::endpoints::*;
use crate::world::ServerFixture;

/// A timeout that is to fire, or the time that a wrong behaviour gets to show.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

#[test]
fn a_connection_without_a_certificate_is_refused() {
    let world = ServerFixture::new(|_| {});
    for alpn in [PEER_ALPN, CLIENT_ALPN] {
        let end = world.refusal_reason(None, alpn);
        // TLS itself says no, before any check of ours: alert 116 is "certificate required".
        assert!(is_close_reason(&end, "error 116"), "{end}");
    }
}

#[test]
fn a_certificate_of_another_authority_or_cluster_is_refused() {
    let world = ServerFixture::new(|_| {});
    let home = Authority::load(&world.dir.path().join("ca")).unwrap();
    // Alert 48 is "unknown authority".
    for (name, authority, cluster, message) in [
        ("forged", &Authority::new().unwrap(), home.cluster(), "error 48"),
        ("astray", &home, ClusterId([9; 16]), "it belongs to cluster 0909"),
    ] {
        authority
            .issue_to_dir_with_cluster_id_override(
                cluster,
                &CertificateRole::Node(1),
                &world.dir.path().join(name),
            )
            .unwrap();
        let end = world.refusal_reason(world.credentials_of(name), PEER_ALPN);
        assert!(is_close_reason(&end, message), "{message}: {end}");
    }
    eventually_blocking("both are counted", || world.server.peers.stats().refused == 2);
}

#[test]
fn an_unknown_protocol_is_refused() {
    let world = ServerFixture::new(|_| {});
    assert!(world.block_on(world.dial(world.credentials_of("eve"), b"h3")).is_err());
}

#[test]
fn a_client_certificate_cannot_connect_as_a_peer_but_a_node_certificate_can_as_a_client() {
    let world = ServerFixture::new(|_| {});
    let end = world.refusal_reason(world.credentials_of("eve"), PEER_ALPN);
    assert!(is_close_reason(&end, "client/eve, a node is needed"), "{end}");
    eventually_blocking("it is counted", || world.server.peers.stats().refused == 1);
    world.assert_admits(|| world.credentials_of("n1"));
}

#[test]
fn a_peer_with_the_id_of_the_dialled_node_is_refused() {
    let world = ServerFixture::new(|_| {});
    // The node reads the hello first, because a trial restore learns from it that its original runs.
    let connection = world.connect_without_hello("n2", PEER_ALPN);
    world.write_on_new_stream(&connection, &frame(HELLO, b"hi"));
    let end = world.close_reason(&connection);
    assert!(is_close_reason(&end, "node 2 must not dial node 2"), "{end}");
}

#[test]
fn malformed_frames_close_the_connection_and_are_counted() {
    let world = ServerFixture::new(|_| {});
    let hello = frame(HELLO, b"hi");
    let with = |at: usize, byte: u8| {
        let mut bytes = frame(REQUEST, b"some request");
        bytes[at] ^= byte;
        [hello.clone(), bytes].concat()
    };
    let mut huge = frame(REQUEST, b"");
    huge[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let cases = [
        ("magic", with(0, 1)),
        ("version", with(4, 2)),
        ("kind", with(5, 64)),
        ("reserved", with(6, 1)),
        ("checksum", with(12, 1)),
        ("checksum", with(20, 128)),
        ("4294967295 bytes", [hello.clone(), huge].concat()),
        ("kind", [hello.clone(), hello.clone()].concat()),
        ("stream ended 20 bytes into a frame", [&hello[..], &frame(REQUEST, b"some request")[..20]].concat()),
        ("stream ended 5 bytes into a frame", [&hello[..], &frame(REQUEST, b"some request")[..5]].concat()),
    ];
    for (i, (what, bytes)) in cases.iter().enumerate() {
        let connection = world.connect_without_hello("eve", CLIENT_ALPN);
        if what.contains("ended") {
            world.write_and_finish_stream(&connection, bytes);
        } else {
            world.write_on_new_stream(&connection, bytes);
        }
        let end = world.close_reason(&connection);
        assert!(is_close_reason(&end, what), "{what}: {end}");
        eventually_blocking(what, || world.server.peers.stats().malformed == i as u64 + 1);
    }
    assert!(world.server.dead.try_recv().is_err());
}

#[test]
fn a_malformed_frame_from_a_peer_closes_the_connection() {
    let world = ServerFixture::new(|_| {});
    let connection = world.connect_without_hello("n1", PEER_ALPN);
    let mut bad = frame(TEST_FRAME_KIND, b"vote");
    bad[17] ^= 1;
    world.write_on_new_stream(
        &connection,
        &[frame(HELLO, b"hi"), frame(HELLO, b""), frame(TEST_FRAME_KIND, b"fine"), bad].concat(),
    );
    let end = world.close_reason(&connection);
    assert!(is_close_reason(&end, "checksum"), "{end}");
    assert_eq!(world.server.expect_connected(), (1, "hi".into()));
    assert_eq!(world.server.expect_frame().3, "fine");
    assert_eq!(world.server.expect_disconnected(), 1);
}

#[test]
fn a_frame_that_the_handler_rejects_closes_the_peer_connection() {
    let world = ServerFixture::new(|_| {});
    let connection = world.connect_without_hello("n1", PEER_ALPN);
    let frames = [
        frame(HELLO, b"hi"),
        frame(HELLO, b""),
        frame(TEST_FRAME_KIND, b"nonsense"),
        frame(TEST_FRAME_KIND, b"unheard"),
    ];
    world.write_on_new_stream(&connection, &frames.concat());
    let end = world.close_reason(&connection);
    assert!(is_close_reason(&end, "nonsense is no message"), "{end}");
    assert_eq!(world.server.expect_connected(), (1, "hi".into()));
    assert_eq!(world.server.expect_disconnected(), 1);
    eventually_blocking("it is counted", || world.server.peers.stats().malformed == 1);
}

#[test]
fn a_connection_without_a_hello_is_closed_and_frees_its_handshake_slot() {
    let world = ServerFixture::new(|plan| {
        (plan.limits.handshakes, plan.limits.handshake) = (1, TransportLimits::default().handshake)
    });
    let connect = async || world.dial(world.credentials_of("eve"), CLIENT_ALPN).await;
    world.block_on(run_on_new_connection("silence", connect, async |connection| {
        expect_close_reason(connection, "no hello in time").await
    }));
    world.assert_admits(|| world.credentials_of("eve"));
}

#[test]
fn a_connection_over_the_handshake_limit_waits_for_a_free_slot() {
    let world = ServerFixture::new(|plan| plan.limits.handshakes = 1);
    let silent = world.connect_without_hello("eve", CLIENT_ALPN);
    let config = bare::quic_config(world.tls_config(world.credentials_of("eve"), CLIENT_ALPN));
    world.block_on(async {
        let mut second =
            world.endpoint.connect_with(config, world.server.addr, identity::SERVER_NAME).unwrap();
        support::eventually("it is counted", async || world.server.peers.stats().handshakes_turned_away > 0)
            .await;
        assert_stays_pending(SHORT_TIMEOUT, &mut second).await;
        drop(silent);
        second.await.unwrap();
    });
}

#[test]
fn a_partial_or_trickled_hello_closes_the_connection() {
    let world = ServerFixture::new(|plan| plan.limits.handshake = TransportLimits::default().handshake);
    let half = async |connection: &Connection| {
        let (mut send, _recv) = connection.open_bi().await.ok()?;
        send.write_all(&frame(HELLO, b"hi")[..10]).await.ok()?;
        expect_close_reason(connection, "no hello within").await
    };
    world.block_on(run_on_new_connection(
        "half a hello",
        async || world.dial(world.credentials_of("n1"), PEER_ALPN).await,
        half,
    ));
    world.server.assert_no_event_for(Duration::ZERO);
}

#[test]
fn a_slow_reader_of_replies_is_closed_and_others_are_not() {
    let world = ServerFixture::new(|_| {});
    let connection = world.connect_without_hello("eve", CLIENT_ALPN);
    let other = Identity::load(&world.dir.path().join("n1")).unwrap();
    let (other, received) = connect(&world.runtime, other, world.server.addr).unwrap();
    // Each request asks for a megabyte, and the client reads nothing. The server buffers one stream window, and then the reply
    // queue.
    let requests: Vec<u8> = (0..64).flat_map(|_| frame(REQUEST, b"much")).collect();
    world.write_on_new_stream(&connection, &[frame(HELLO, b"hi"), requests].concat());
    eventually_blocking("it is counted", || world.server.peers.stats().slow_readers == 1);
    let end = world.close_reason(&connection);
    assert!(is_close_reason(&end, "read too slowly"), "{end}");
    other.send(&["quick".into()]).unwrap();
    assert_eq!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Reply("quick".into()));
}

#[test]
fn a_client_may_open_one_stream_and_a_peer_only_a_few() {
    let world = ServerFixture::new(|_| {});
    let client = world.connect_without_hello("eve", CLIENT_ALPN);
    world.write_on_new_stream(&client, &frame(HELLO, b"hi"));
    eventually_blocking("it is admitted", || world.server.peers.stats().client_connections == 1);
    // Besides the stream of the hello.
    for (connection, two_way, one_way) in [(client, 0, 0), (world.connect_as_peer(), 3, 4)] {
        world.block_on(async {
            for _ in 0..two_way {
                std::mem::forget(connection.open_bi().await.unwrap());
            }
            for _ in 0..one_way {
                std::mem::forget(connection.open_uni().await.unwrap());
            }
            tokio::join!(
                assert_stays_pending(SHORT_TIMEOUT, connection.open_bi()),
                assert_stays_pending(SHORT_TIMEOUT, connection.open_uni())
            );
        });
    }
}

#[test]
fn a_request_that_stalls_midway_closes_the_connection() {
    // At this pace the whole request may take 50 minutes, so only the silence ends it.
    let world = ServerFixture::new(|plan| {
        (plan.limits.request_patience, plan.limits.request_pace) = (SHORT_TIMEOUT, 1)
    });
    let request = frame(REQUEST, &[b'x'; 3_000]);
    // A request without its end, and a header without its end.
    for (length, count) in [(request.len() - 1, 1), (15, 2)] {
        let connection = world.connect_without_hello("eve", CLIENT_ALPN);
        world.write_on_new_stream(&connection, &[&frame(HELLO, b"hi"), &request[..length]].concat());
        let end = world.close_reason(&connection);
        assert!(is_close_reason(&end, "came too slowly"), "{length} bytes: {end}");
        assert_eq!(world.server.peers.stats().slow_senders, count);
    }
}

/// How many of these bytes the other side lets be sent. Waits for the first `least` of them.
async fn bytes_accepted(send: &mut SendStream, bytes: &[u8], least: usize) -> usize {
    send.write_all(&bytes[..least]).await.unwrap();
    let mut count = least;
    while count < bytes.len() {
        tokio::select! {
            biased;
            more = send.write(&bytes[count..]) => count += more.unwrap(),
            () = pause(SHORT_TIMEOUT) => break,
        }
    }
    count
}

/// A window that was given to one large request is no room for the next, which waits for its own with little
/// on the way.
#[test]
fn a_large_request_does_not_leave_the_receive_window_enlarged() {
    let world = ServerFixture::new(|plan| {
        plan.limits.large_requests = plan.limits.request_frame + frame(REQUEST, b"").len();
        // No credit is left for a lasting window.
        plan.limits.request_credit = plan.limits.all_requests_credit - frame(REQUEST, b"").len();
    });
    let large = frame(REQUEST, &[b"hold".as_slice(), &vec![b'x'; 1_500_000]].concat());
    let (hello, question) = (frame(HELLO, b"hi"), frame(REQUEST, b"who am i"));
    let answer = frame(REPLY, b"client/eve");
    let (greedy, other) =
        (world.connect_without_hello("eve", CLIENT_ALPN), world.connect_without_hello("eve", CLIENT_ALPN));
    world.block_on(async {
        let (mut send, mut recv) = greedy.open_bi().await.unwrap();
        send.write_all(&[&hello[..], &large, &question].concat()).await.unwrap();
        let mut answers = vec![0; hello.len() + answer.len()];
        recv.read_exact(&mut answers).await.unwrap();
        assert!(answers.ends_with(&answer));

        let (mut begun, mut received) = other.open_bi().await.unwrap();
        begun.write_all(&[&hello[..], &large[..large.len() - 1]].concat()).await.unwrap();
        let taken = bytes_accepted(&mut send, &large, 50_000).await;
        assert!(taken < 200_000, "{taken} bytes of a request that has no room");

        // Once there is room it goes on to its end.
        begun.write_all(&large[large.len() - 1..]).await.unwrap();
        send.write_all(&[&large[taken..], &question].concat()).await.unwrap();
        recv.read_exact(&mut answers[hello.len()..]).await.unwrap();
        assert!(answers.ends_with(&answer));
        assert!(received.read(&mut [0; 64]).await.unwrap().is_some());
    });
}

/// A byte now and then is not enough, though it is never silent for long.
#[test]
fn a_trickled_request_closes_the_connection() {
    let world = ServerFixture::new(|plan| {
        plan.limits.request_patience = Duration::from_millis(500);
        plan.limits.request_pace = 10_000;
    });
    let connection = world.connect_without_hello("eve", CLIENT_ALPN);
    let end = world.block_on(async {
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        send.write_all(&frame(HELLO, b"hi")).await.unwrap();
        let request = frame(REQUEST, &[b'x'; 9_000]);
        let (header, payload) = request.split_at(frame::HEADER_LEN);
        send.write_all(header).await.unwrap();
        for byte in payload.chunks(1) {
            if send.write_all(byte).await.is_err() {
                break;
            }
            pause(Duration::from_millis(20)).await;
        }
        connection.closed().await.to_string()
    });
    assert!(is_close_reason(&end, "9000 bytes came too slowly"), "{end}");
}

#[test]
fn a_clients_certificate_is_refused_after_its_expiry_but_not_before_its_start() {
    let world = ServerFixture::new(|_| {});
    let cluster = Identity::load(&world.dir.path().join("n1")).unwrap().cluster();
    let dated = |role, from, to| {
        bare::credentials_valid_between(
            &world.dir.path().join("ca"),
            &format!("raftmap://{cluster}/{role}"),
            (from, to),
        )
    };
    let end = world.refusal_reason(dated("client/eve", 1990, 2000), CLIENT_ALPN);
    assert!(is_close_reason(&end, "has expired on Jan  1 00:00:00 2000"), "{end}");
    eventually_blocking("it is counted", || world.server.peers.stats().refused == 1);
    let end = world.refusal_reason(dated("node/1", 1990, 2000), CLIENT_ALPN);
    assert!(is_close_reason(&end, "has expired on Jan  1 00:00:00 2000"), "{end}");
    for (role, from, to) in [("client/eve", 1990, 3000), ("node/1", 2990, 3000), ("client/eve", 2990, 3000)] {
        world.assert_admits(|| dated(role, from, to));
    }
}
