//! Attacks on single packets, below streams and frames.

use super::*;

#[test]
fn random_datagrams_on_the_port_change_nothing() {
    let world = ServerFixture::new(|_| {});
    let socket = std::net::UdpSocket::bind(any_port()).unwrap();
    // Bytes without a pattern, some shaped like first packets of QUIC, of every length.
    let mut state = 7_u64;
    for length in 0..1300_usize {
        let mut packet: Vec<u8> = (0..length)
            .map(|_| {
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (state >> 56) as u8
            })
            .collect();
        if let Some(first) = packet.get_mut(..5) {
            first.copy_from_slice(&[0xc0 | (length as u8 & 0x3f), 0, 0, 0, 1]);
        }
        socket.send_to(&packet, world.server.addr).unwrap();
    }
    world.assert_admits(|| world.credentials_of("eve"));
}

/// With a ticket of an earlier connection, a client could send requests before the handshake, and an eavesdropper could replay
/// them.
#[test]
fn no_application_data_is_sent_before_the_handshake_completes() {
    let world = ServerFixture::new(|_| {});
    let config = bare::quic_config(world.tls_config(world.credentials_of("eve"), CLIENT_ALPN));
    let connecting =
        || world.endpoint.connect_with(config.clone(), world.server.addr, identity::SERVER_NAME).unwrap();
    world.block_on(async {
        // A ticket would come before the answer to the hello.
        let first = connecting().await.unwrap();
        let (mut send, mut recv) = first.open_bi().await.unwrap();
        send.write_all(&frame(HELLO, b"hi")).await.unwrap();
        recv.read_exact(&mut [0; frame::HEADER_LEN]).await.unwrap();
        assert!(connecting().into_0rtt().is_err(), "the server handed out a ticket and takes early data");
    });
}

/// Packets of a connection that arrive from another address get no response there.
#[test]
fn a_connection_cannot_migrate_to_another_address() {
    let world = ServerFixture::new(|_| {});
    let (connection, hello) = (world.connect_without_hello("eve", CLIENT_ALPN), frame(HELLO, b"hi"));
    world.block_on(async {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&hello).await.unwrap();
        recv.read_exact(&mut vec![0; hello.len()]).await.unwrap();
        world.endpoint.rebind(UdpSocket::bind(any_port()).unwrap()).unwrap();
        send.write_all(&frame(REQUEST, b"from elsewhere")).await.unwrap();
        assert_stays_pending(SHORT_TIMEOUT, recv.read(&mut [0])).await;
    });
}

/// A proxy in front of the server sends every packet of the client twice, and at the end replays them all, also from its own
/// address.
#[test]
fn replayed_packets_have_no_effect() {
    let world = ServerFixture::new(|_| {});
    let server = world.server.addr;
    let (front, back) = (UdpSocket::bind(any_port()).unwrap(), UdpSocket::bind(any_port()).unwrap());
    let middle = front.local_addr().unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    for socket in [&front, &back] {
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    }
    let middleman = std::thread::spawn({
        let stop = stop.clone();
        move || {
            let (mut kept, mut client, mut buffer) = (Vec::new(), None, vec![0; 65_536]);
            while !stop.load(Ordering::SeqCst) {
                if let Ok((length, from)) = front.recv_from(&mut buffer) {
                    client = Some(from);
                    kept.push(buffer[..length].to_vec());
                    back.send_to(&buffer[..length], server).unwrap();
                    back.send_to(&buffer[..length], server).unwrap();
                }
                if let (Ok(length), Some(client)) = (back.recv(&mut buffer), client) {
                    let _ = front.send_to(&buffer[..length], client);
                }
            }
            let elsewhere = UdpSocket::bind(any_port()).unwrap();
            for packet in &kept {
                back.send_to(packet, server).unwrap();
                elsewhere.send_to(packet, server).unwrap();
            }
            kept.len()
        }
    });
    let eve = Identity::load(&world.dir.path().join("eve")).unwrap();
    let (connection, received) = connect(&world.runtime, eve, middle).unwrap();
    for number in 0..50 {
        let message = Bytes::from(format!("request {number}"));
        connection.send(std::slice::from_ref(&message)).unwrap();
        assert_eq!(received.recv_timeout(DEADLINE).unwrap(), ClientEvent::Reply(message), "once, in order");
    }
    stop.store(true, Ordering::SeqCst);
    let packets = middleman.join().unwrap();
    assert!(packets >= 50, "only {packets} packets went through the middle");
    pause_blocking(SHORT_TIMEOUT);
    assert!(received.try_recv().is_err(), "a packet counted twice");
    assert_eq!(world.server.peers.stats().client_connections, 1);
    world.assert_admits(|| world.credentials_of("eve"));
}
