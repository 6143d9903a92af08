//! Callers without a certificate, and clients that misbehave.

use std::net::{SocketAddr, UdpSocket};
use std::task::Poll;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream};
use raftmap::kv::{Command, Keys, RequestId, Scan, SessionId, Write};
use raftmap::net::frame::{Frame, FrameDecoder};
use raftmap::net::{TransportLimits, identity};
use raftmap::wire::client::{
    ClientHello, Query, Refusal, Request, RequestBody, Response, ServerWelcome, decode_response,
    encode_request,
};
use raftmap::wire::pack::split_packed_client_frame;
use raftmap::{Clerk, ConnectOptions};
use support::{DEADLINE, eventually};

use super::{FLOOD_WAVES, run_under_attack};
use crate::bare::{self, CLIENT_ALPN, HELLO, PEER_ALPN, REQUEST, expect_close_reason, frame};

/// Runs all of them at once.
async fn join_all(futures: impl Iterator<Item = impl Future<Output = ()>>) {
    let mut pending: Vec<_> = futures.map(Box::pin).collect();
    std::future::poll_fn(|context| {
        pending.retain_mut(|future| future.as_mut().poll(context).is_pending());
        if pending.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Opens a client's stream, and says hello on it.
async fn open_stream_with_hello(connection: &Connection) -> Option<(SendStream, RecvStream)> {
    let (mut send, recv) = connection.open_bi().await.ok()?;
    send.write_all(&frame(HELLO, &ClientHello::CURRENT.encode().unwrap())).await.ok()?;
    Some((send, recv))
}

/// Waits for the end of a connection whose client has opened its stream. Until then it must get no other stream to fill.
async fn assert_no_second_stream(connection: &Connection) {
    let opened = tokio::select! {
        two_way = connection.open_bi() => two_way.is_ok(),
        one_way = connection.open_uni() => one_way.is_ok(),
    };
    assert!(!opened, "a client has opened a second stream");
}

/// Initial packets from many addresses, with invalid keys and no follow-up, as if they were forged.
async fn send_forged_initial_packets(target: SocketAddr) {
    let mut state = 7_u64;
    for _ in 0..200 {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..50 {
            let mut packet = [0; 1200];
            packet.iter_mut().for_each(|byte| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                *byte = (state >> 56) as u8;
            });
            let first = 0xc0 | packet[0] & 0x0f;
            packet[..6].copy_from_slice(&[first, 0, 0, 0, 1, 8]);
            packet[14] = 8;
            let _full_or_not = socket.send_to(&packet, target);
        }
        tokio::task::yield_now().await;
    }
}

/// A relay to `target` for one client, on which handshakes begin and never complete. It forwards only the server's Retry
/// packet, which a server under load sends before it allocates anything.
async fn relay_that_stalls_handshakes(front: tokio::net::UdpSocket, target: SocketAddr) {
    let back = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    back.connect(target).await.unwrap();
    let (mut there, mut here, mut client) = ([0; 2_048], [0; 2_048], None);
    loop {
        tokio::select! {
            Ok((length, from)) = front.recv_from(&mut there) => {
                client = Some(from);
                let _full_or_not = back.send(&there[..length]).await;
            }
            // A long header of type 3 (RFC 9000, 17.2.5).
            Ok(length) = back.recv(&mut here) => if let (0xb0, Some(client)) = (here[0] & 0xb0, client) {
                let _full_or_not = front.send_to(&here[..length], client).await;
            }
        }
    }
}

/// More handshakes at once than a node lets begin, none of which ends. It turns away what is too much and
/// gives up the others in their time, so that a new client gets through while all of them still try.
#[test]
fn a_flood_of_handshakes_is_turned_away() {
    run_under_attack(&[1, 2, 3], async |arena| {
        let leader = arena.nodes.leader().await;
        let target = arena.nodes.address(leader);
        send_forged_initial_packets(target).await;
        let front = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let road = front.local_addr().unwrap();
        let dead_end = tokio::spawn(relay_that_stalls_handshakes(front, target));
        let config = bare::quic_config(bare::tls_config(&arena.path("ca"), None, PEER_ALPN));
        let begin = |_| arena.endpoint.connect_with(config.clone(), road, identity::SERVER_NAME).unwrap();
        for _ in 0..FLOOD_WAVES {
            let before = arena.stats(leader);
            let (mut begun, mut polls) = (Vec::new(), 0_u32);
            // A slow machine gives handshakes up as fast as they begin, so the flood goes on until it has reached the bound.
            let flood = async || {
                if polls.is_multiple_of(50) {
                    begun = (0..2 * TransportLimits::default().handshakes).map(begin).collect();
                }
                polls += 1;
                arena.stats(leader).handshakes_turned_away > before.handshakes_turned_away
            };
            eventually("a handshake is turned away", flood).await;
            let eve =
                Clerk::connect(&[target], &ConnectOptions { identity: Some(arena.path("eve")) }).unwrap();
            eve.with_deadline(DEADLINE).put("through", "the flood").await.expect("the bound is free again");
            eventually("a handshake is given up", async || arena.stats(leader).refused > before.refused)
                .await;
        }
        dead_end.abort();
    });
}

/// Clients begin a hello, and never end it.
#[test]
fn idle_client_streams_block_no_other_client() {
    /// Fewer than the bound of handshakes: all of them get in.
    const CLIENTS: u64 = 20;
    let fall_silent = async |connection: &Connection| {
        let (mut send, _recv) = connection.open_bi().await.ok()?;
        send.write_all(&frame(HELLO, b"hi")[..9]).await.ok()?;
        assert_no_second_stream(connection).await;
        expect_close_reason(connection, "no hello in time").await
    };
    run_under_attack(&[1, 2, 3], async |arena| {
        let leader = arena.nodes.leader().await;
        for _ in 0..FLOOD_WAVES {
            let before = arena.stats(leader).refused;
            join_all(
                (0..CLIENTS).map(|_| arena.exchange("silence", ("eve", CLIENT_ALPN, leader), fall_silent)),
            )
            .await;
            assert!(arena.stats(leader).refused >= before + CLIENTS, "each is counted");
        }
    });
}

/// Admitted clients begin large requests and never finish them. Their total buffered bytes are bounded, and they are
/// disconnected in turn.
#[test]
fn unfinished_requests_block_no_other_client() {
    const CLIENTS: u64 = 12;
    run_under_attack(&[1, 2, 3], async |arena| {
        let leader = arena.nodes.leader().await;
        // The largest request, without its last byte. The clients share the buffer, so the heap measures only the node.
        let request = Bytes::from(frame(REQUEST, &vec![7; TransportLimits::default().request_frame]));
        let hoard = async |connection: &Connection| {
            let (mut send, _recv) = open_stream_with_hello(connection).await?;
            let begun = send.write_chunk(request.slice(..request.len() - 1));
            let (_closed_or_not, ()) = tokio::join!(begun, assert_no_second_stream(connection));
            expect_close_reason(connection, "came too slowly").await
        };
        join_all((0..CLIENTS).map(|_| arena.exchange("hoarding", ("eve", CLIENT_ALPN, leader), hoard))).await;
        assert!(arena.stats(leader).slow_senders >= CLIENTS, "each is counted");
    });
}

/// Requests that are well formed, and in which every number is absurd.
fn extreme_requests() -> Vec<RequestBody> {
    let (key, value) = (Bytes::from_static(b"key"), Bytes::from_static(b"value"));
    let session = SessionId(u64::MAX);
    let write = |sequence, acked_below, command| {
        RequestBody::Write(Write { id: RequestId { session, sequence, acked_below }, command })
    };
    let put = Command::Put { key: key.clone(), value: value.clone() };
    let compare = Command::CompareAndPut { key: key.clone(), version: u64::MAX, value };
    let scan = |keys, limit| Scan { keys, after: Some(key.clone()), limit };
    let backwards = Keys::Range { start: Bytes::from_static(b"z"), end: Some(Bytes::new()) };
    vec![
        write(u64::MAX, u64::MAX, put.clone()),
        write(0, 0, put.clone()),
        write(1, u64::MAX, put),
        write(u64::MAX, 0, compare),
        RequestBody::Close { session },
        RequestBody::Read(Query::Scan(scan(Keys::Prefix(Bytes::new()), u32::MAX))),
        RequestBody::Stale(Query::Scan(scan(backwards, 0))),
        RequestBody::Read(Query::Get { key: Bytes::new() }),
    ]
}

#[test]
fn requests_with_extreme_values_get_a_response() {
    const FIRST_REQUEST_ID: u64 = u64::MAX - 100;
    let ask = async |connection: &Connection| {
        let (mut send, recv) = open_stream_with_hello(connection).await?;
        for (id, body) in (FIRST_REQUEST_ID..).zip(extreme_requests()) {
            send.write_all(&frame(REQUEST, &encode_request(&Request { id, body }).unwrap())).await.ok()?;
        }
        read_responses(recv, extreme_requests().len()).await
    };
    run_under_attack(&[1, 2, 3], async |arena| {
        let clerk = arena.clerk().await;
        clerk.put("key", "before").await.unwrap();
        let from_a_leader = async || {
            let leader = arena.nodes.leader().await;
            let answers = arena.exchange("absurd requests", ("eve", CLIENT_ALPN, leader), ask).await;
            assert_eq!(arena.stats(leader).malformed, 0);
            let is_deposed = |answer: &Response| {
                matches!(
                    answer.body,
                    Err(Refusal::NotLeader { .. } | Refusal::Leaderless { .. } | Refusal::Lost)
                )
            };
            if answers.iter().any(is_deposed) { Err(answers) } else { Ok(answers) }
        };
        for Response { id, body } in eventually("a leader's answers", from_a_leader).await {
            // Reads are answered, and writes in unknown sessions are refused.
            assert_eq!(body.is_ok(), id - FIRST_REQUEST_ID >= 5, "{id}: {body:?}");
        }
        assert_eq!(clerk.get("key").await.unwrap().expect("it is there").value, "before");
    });
}

/// Reads `count` responses after the server's hello.
async fn read_responses(mut recv: RecvStream, count: usize) -> Option<Vec<Response>> {
    let (mut decoder, mut answers) = (FrameDecoder::new(0..=u8::MAX, 4 << 20), Vec::new());
    while answers.len() < count {
        let chunk = recv.read_chunk(65_536, true).await.ok()??;
        decoder.extend(&chunk.bytes);
        while let Some(Frame { kind, payload }) = decoder.next().expect("sound") {
            if kind == HELLO || ServerWelcome::decode_notice(&payload).is_some() {
                continue;
            }
            let messages = split_packed_client_frame(&payload).map_or(vec![Ok(&payload[..])], Vec::from_iter);
            answers.extend(
                messages.into_iter().map(|message| message.and_then(decode_response).expect("sound")),
            );
        }
    }
    Some(answers)
}

const UNKNOWN_REQUEST: &str = "does not know this request";

/// Malformed bytes that a client may send after its hello, each with the expected close reason.
fn malformed_requests() -> Vec<(&'static str, Vec<u8>)> {
    let claim = |marker: u8, length: u64| {
        // A put whose key claims this length: id, write, session, numbers, put, then the length in a varint.
        let width = if marker == 252 { 4 } else { 8 };
        let numbers = [&[5, 2, 1, 1, 1, 0, marker][..], &length.to_le_bytes()[..width]].concat();
        frame(REQUEST, &[&numbers[..], b"key"].concat())
    };
    let sound = frame(REQUEST, &[5, 5]);
    let mut flipped = sound.clone();
    flipped[17] ^= 1;
    let mut huge = sound.clone();
    huge[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    vec![
        ("4294967295 bytes", huge),
        (UNKNOWN_REQUEST, claim(252, u64::from(u32::MAX))),
        (UNKNOWN_REQUEST, claim(253, 1 << 32)),
        (UNKNOWN_REQUEST, claim(253, 1 << 63)),
        (UNKNOWN_REQUEST, claim(253, u64::MAX)),
        (UNKNOWN_REQUEST, frame(REQUEST, &[5, 5, 0])),
        (UNKNOWN_REQUEST, frame(REQUEST, &[5])),
        (UNKNOWN_REQUEST, frame(REQUEST, &[7; 100_000])),
        ("checksum", flipped),
        ("kind", frame(HELLO, b"again")),
    ]
}

/// A malformed frame closes the connection and is counted. A valid frame that is not a request gets an error response.
#[test]
fn malformed_requests_get_an_error_and_affect_no_other_client() {
    run_under_attack(&[1, 2, 3], async |arena| {
        let leader = arena.nodes.leader().await;
        for (expected, bytes) in malformed_requests() {
            let send_it = async |connection: &Connection| {
                let before = arena.stats(leader).malformed;
                let (mut send, recv) = open_stream_with_hello(connection).await?;
                let _closed_or_not = send.write_all(&bytes).await;
                if expected == UNKNOWN_REQUEST {
                    let answer = format!("{:?}", read_responses(recv, 1).await?);
                    assert!(answer.contains(expected), "{answer}");
                    assert_eq!(arena.stats(leader).malformed, before, "{answer}");
                } else {
                    expect_close_reason(connection, expected).await?;
                    assert!(arena.stats(leader).malformed > before, "{expected}: it is counted");
                }
                Some(())
            };
            arena.exchange(expected, ("eve", CLIENT_ALPN, leader), send_it).await;
        }
    });
}
