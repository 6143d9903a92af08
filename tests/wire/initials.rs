//! Invalid Initial packets, sealed with the correct keys (which RFC 9001, 5.2 makes public), so that their contents reach the
//! QUIC and TLS parsers.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmap_net::{TransportLimits, identity};
use rustls::Side;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::{ClientConnection, Suite, Version};
use support::{eventually_blocking, free_address, pause_blocking};

use crate::bare::CLIENT_ALPN;
use crate::world::ServerFixture;

/// Least size of a datagram that begins a connection (RFC 9000, 14.1).
const INITIAL_DATAGRAM_BYTES: usize = 1_200;
const PADDING: u8 = 0;

fn quic_cipher_suite() -> Suite {
    TLS13_AES_128_GCM_SHA256.tls13().and_then(|suite| suite.quic_suite()).expect("it is one of QUIC's")
}

/// A number as QUIC spells it, in eight bytes.
fn varint(number: u64) -> [u8; 8] {
    (number | 3 << 62).to_be_bytes()
}

/// A first packet of a new client with these frames in it.
fn initial_packet(frames: &[u8]) -> Vec<u8> {
    const PACKET_NUMBER: [u8; 4] = [0; 4];
    static CLIENTS: AtomicU64 = AtomicU64::new(0);
    // The connection id from which the keys derive. To the server, each id is another client.
    let id = CLIENTS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let keys = quic_cipher_suite().keys(&id, Side::Client, Version::V1);
    let mut header = vec![0xc3, 0, 0, 0, 1, id.len() as u8];
    header.extend(id);
    // Our id and a token: none.
    header.extend([0, 0]);
    let tag = keys.local.packet.tag_len();
    let mut payload = frames.to_vec();
    payload.resize(
        frames.len().max(INITIAL_DATAGRAM_BYTES - header.len() - 2 - PACKET_NUMBER.len() - tag),
        PADDING,
    );
    let length = (PACKET_NUMBER.len() + payload.len() + tag) as u16;
    header.extend((length | 1 << 14).to_be_bytes());
    let number = header.len();
    header.extend(PACKET_NUMBER);
    let sealed = keys.local.packet.encrypt_in_place(0, &header, &mut payload).expect("short enough");
    let mut packet = [header, payload, sealed.as_ref().to_vec()].concat();
    let (front, sample) = packet.split_at_mut(number + PACKET_NUMBER.len());
    let (first, rest) = front.split_first_mut().expect("a header");
    let sample = &sample[..keys.local.header.sample_len()];
    keys.local.header.encrypt_in_place(sample, first, &mut rest[number - 1..]).expect("long enough");
    packet
}

/// A CRYPTO frame.
fn crypto_frame(offset: u64, bytes: &[u8]) -> Vec<u8> {
    [&[6], &varint(offset)[..], &varint(bytes.len() as u64), bytes].concat()
}

/// One transport parameter.
fn transport_parameter(id: u64, value: &[u8]) -> Vec<u8> {
    [&varint(id)[..], &varint(value.len() as u64), value].concat()
}

/// The one required parameter: the client's connection id, which is empty.
fn minimal_transport_parameters() -> Vec<u8> {
    transport_parameter(0x0f, &[])
}

/// A TLS ClientHello with these transport parameters.
fn client_hello(world: &ServerFixture, parameters: Vec<u8>) -> Vec<u8> {
    let config = Arc::new(world.tls_config(world.credentials_of("eve"), CLIENT_ALPN));
    let name = identity::SERVER_NAME.try_into().expect("a name");
    let mut client = ClientConnection::new(config, Version::V1, name, parameters).expect("sound");
    let mut hello = Vec::new();
    client.write_hs(&mut hello);
    hello
}

/// A server that has room for all handshakes, and gives up those that do not go on.
fn server_with_short_handshake_timeout() -> ServerFixture {
    ServerFixture::new(|plan| {
        (plan.limits.handshakes, plan.limits.handshake) = (4_096, TransportLimits::default().handshake)
    })
}

/// Sends it from an address of its own, and waits for an answer. Returns the socket, which does not block, with the answer in it.
#[track_caller]
fn send_and_await_response(target: SocketAddr, packet: &[u8]) -> UdpSocket {
    // An ephemeral port may have been another test's, whose server still retransmits to it.
    let socket = UdpSocket::bind(free_address()).expect("an address");
    socket.set_nonblocking(true).expect("settable");
    socket.send_to(packet, target).expect("sent");
    eventually_blocking("an answer", || socket.peek(&mut [0; 2_048]));
    socket
}

fn send(target: SocketAddr, packets: &[Vec<u8>]) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("an address");
    for packet in packets {
        let _full_or_not = socket.send_to(packet, target);
    }
}

/// Transport parameters that contradict RFC 9000, section 18.
fn malformed_parameters() -> Vec<Vec<u8>> {
    let with = |more: Vec<u8>| [minimal_transport_parameters(), more].concat();
    vec![
        with(transport_parameter(0x0f, &[])),                    // twice
        transport_parameter(0x0f, &[7; 21]),                     // longer than an id can be
        transport_parameter(0x0f, b"another"),                   // not the one in the packet
        with(transport_parameter(0x03, &varint(1_199))),         // payloads below the least
        with(transport_parameter(0x0a, &varint(21))),            // an exponent too large
        with(transport_parameter(0x0b, &varint(1 << 14))),       // a delay too long
        with(transport_parameter(0x0e, &varint(1))),             // fewer than two ids
        with(transport_parameter(0x08, &varint((1 << 60) + 1))), // more streams than there are
        with(transport_parameter(0x01, &[0x80, 1])),             // half a number
        with(transport_parameter(0x04, &[])),                    // no number
        with(transport_parameter(0x00, b"whatever")),            // what only a server says
        with(transport_parameter(0x02, &[0; 16])),
        with(transport_parameter(0x0d, &[1; 8])),
        with(varint(0x05).to_vec()),                          // cut
        with([&varint(0x05)[..], &varint(1 << 61)].concat()), // longer than all there is
    ]
}

/// A forged source address directs the response at a victim, so the response must be small: three times the bytes received (RFC
/// 9000, 8.1), including retransmissions, plus the close packet, which quinn does not count.
#[test]
fn responses_to_initial_packets_stay_within_the_amplification_limit() {
    const CLOSE_PACKET_BYTES: usize = 64;
    let world = server_with_short_handshake_timeout();
    let hello = client_hello(&world, minimal_transport_parameters());
    // Each from an address that never says anything again.
    let sockets: Vec<UdpSocket> = (0..40)
        .map(|_| send_and_await_response(world.server.addr, &initial_packet(&crypto_frame(0, &hello))))
        .collect();
    eventually_blocking("they are given up", || world.server.peers.stats().refused >= sockets.len() as u64);
    pause_blocking(Duration::from_millis(300));
    let mut answer = [0; 2_048];
    let all_answers =
        |socket: &UdpSocket| std::iter::from_fn(|| socket.recv(&mut answer).ok()).sum::<usize>();
    let answers: Vec<usize> = sockets.iter().map(all_answers).collect();
    assert!(
        answers.iter().all(|bytes| (1..=3 * INITIAL_DATAGRAM_BYTES + CLOSE_PACKET_BYTES).contains(bytes)),
        "{answers:?}"
    );
}

#[test]
fn malformed_transport_parameters_are_refused() {
    let world = ServerFixture::new(|plan| plan.limits.handshakes = 4_096);
    let target = world.server.addr;
    let hello = |parameters| initial_packet(&crypto_frame(0, &client_hello(&world, parameters)));
    send_and_await_response(target, &hello(minimal_transport_parameters()));
    let refused = || world.server.peers.stats().refused;
    assert_eq!(refused(), 0, "nobody goes on with the sound one, and it has its time");
    for (number, parameters) in (1..).zip(malformed_parameters()) {
        send_and_await_response(target, &hello(parameters));
        eventually_blocking("it is counted", || refused() == number);
    }
    world.assert_admits(|| world.credentials_of("eve"));
}

/// Frames that have no place in a first packet, or contradict themselves.
fn malformed_frames(hello: &[u8]) -> Vec<Vec<u8>> {
    let most = (1 << 62) - 1;
    let (front, back) = hello.split_at(hello.len() / 2);
    let acknowledge = |largest, delay, ranges, first| {
        [&[2][..], &varint(largest), &varint(delay), &varint(ranges), &varint(first)].concat()
    };
    let mut frames = vec![
        Vec::new(), // padding alone
        vec![1],    // a ping
        crypto_frame(0, b""),
        crypto_frame(1, hello), // behind a gap
        crypto_frame(most, b"x"),
        crypto_frame(most - 16, &[7; 32]),
        crypto_frame(16 * 1_024, b"x"), // beyond what is kept
        [crypto_frame(0, hello), crypto_frame(10, &[9; 64])].concat(), // twice, and not the same
        [crypto_frame(front.len() as u64, back), crypto_frame(0, front)].concat(),
        [&[6][..], &varint(0), &varint(most), b"x"].concat(), // longer than the packet
        vec![6, 0],                                           // cut
        acknowledge(most, 0, 0, 0),                           // of what was never sent
        acknowledge(5, most, most, 6),
        [&[8][..], &varint(0), b"a stream's"].concat(),
        [&[0x1c][..], &varint(1), &varint(0), &varint(most)].concat(), // an end with a long reason
        vec![0x1e],                                                    // the handshake is done
        vec![0x3f, 0xff, 0xff, 0xff],
        vec![0xff; 1_000],
    ];
    // Pieces with gaps between them, the last one first, each a byte.
    frames.push((0..90).rev().flat_map(|at| crypto_frame(at * 170, &[at as u8])).collect());
    frames
}

#[test]
fn malformed_initial_packets_change_nothing() {
    let world = server_with_short_handshake_timeout();
    let target = world.server.addr;
    let hello = client_hello(&world, minimal_transport_parameters());
    let sound = initial_packet(&crypto_frame(0, &hello));
    let mut packets: Vec<Vec<u8>> =
        malformed_frames(&hello).iter().map(|frames| initial_packet(frames)).collect();
    // The ClientHello with each byte corrupted in turn, and each truncation of it.
    for at in 0..hello.len() {
        let mut wrong = hello.clone();
        wrong[at] ^= 1 << (at % 8);
        packets.push(initial_packet(&crypto_frame(0, &wrong)));
        packets.push(initial_packet(&crypto_frame(0, &hello[..at])));
    }
    // Lengths in the header that are not so, which is seen before anything is opened.
    for at in [5, 14, 15, 16, 17] {
        for byte in [0, 1, 20, 21, 0x3f, 0x7f, 0xff] {
            let mut wrong = sound.clone();
            wrong[at] = byte;
            packets.push(wrong);
        }
    }
    for some in packets.chunks(50) {
        send(target, some);
        // The server has read them by then, so its socket does not overflow.
        send_and_await_response(target, &initial_packet(&crypto_frame(0, &hello)));
    }
    // Hellos that are wrong are refused. Those that are cut are given up, as are the sound ones.
    let least = (packets.chunks(50).len() + 2 * hello.len() * 19 / 20) as u64;
    eventually_blocking("they are heard, and counted", || world.server.peers.stats().refused >= least);
    world.assert_admits(|| world.credentials_of("eve"));
}
