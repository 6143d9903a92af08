//! A hostile member: node 1 has a valid certificate and hello, and then sends messages that no correct member would. Nodes 2
//! and 3 continue without it.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream};
use raftmap::raft::{Append, AppendOutcome, Greeting, Message, MessageBody};
use raftmap::wire::cluster::CommittedEntryFingerprint;
use raftmap::wire::hello::MemberHello;
use raftmap::wire::notes::PeerNote;
use raftmap::wire::protocol::RELEASE;
use raftmap::wire::{FRAME_KIND_GREETING, FRAME_KIND_PEER_NOTE, FRAME_KIND_RAFT, peer};
use raftmap_net::Identity;
use raftmap_storage::snapshot::file_name;
use raftmap_storage::types::{ClusterId, Entry, Index, NodeId, Position, SnapshotId, StaticMembership, Term};
use support::{eventually, pause};

use super::arena::Arena;
use super::run_under_attack;
use crate::bare::{HELLO, PEER_ALPN, expect_close_reason, frame, read_frame};
use crate::endpoints::{TransportPlan, runtime};

const SNAPSHOT_OFFER: u8 = 4;
const SNAPSHOT_ACCEPT: u8 = 5;
const SNAPSHOT_REFUSE: u8 = 6;
/// The reasons with which a node ends the connection of a message that it cannot read.
const BAD_MESSAGE: [&str; 2] = ["malformed message", "arrived damaged"];

/// A connection of node 1, and its first stream.
struct HostilePeer {
    connection: Connection,
    send: SendStream,
    _recv: RecvStream,
    /// The stream of the log, once the node has opened it.
    log: Option<RecvStream>,
}

/// The handshake of node 1 as it last ran, without what it knew of the receiver.
fn valid_handshake(arena: &Arena) -> MemberHello {
    MemberHello { receiver: Default::default(), ..arena.last_handshakes[&1].clone() }
}

/// [`Arena::exchange`] as node 1, once node `to` has accepted its hello.
async fn exchange_as_member<T>(
    arena: &Arena,
    to: u64,
    description: &str,
    steps: impl AsyncFnMut(HostilePeer) -> Option<T>,
) -> T {
    exchange_after_hello(arena, to, description, &valid_handshake(arena).encode().unwrap(), steps).await
}

/// [`exchange_as_member`], with these bytes as the hello.
async fn exchange_after_hello<T>(
    arena: &Arena,
    to: u64,
    description: &str,
    hello: &[u8],
    mut steps: impl AsyncFnMut(HostilePeer) -> Option<T>,
) -> T {
    let hello = frame(HELLO, hello);
    let greeted = async |connection: &Connection| {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(&hello).await.ok()?;
        read_frame(&mut recv).await?;
        let (_, verdict) = read_frame(&mut recv).await?;
        assert_eq!(String::from_utf8_lossy(&verdict), "", "{description}");
        send.write_all(&frame(HELLO, b"")).await.ok()?;
        answer_greeting_request(&mut send, &mut recv).await?;
        steps(HostilePeer { connection: connection.clone(), send, _recv: recv, log: None }).await
    };
    arena.exchange(description, ("n1", PEER_ALPN, to), greeted).await
}

/// Answers the node's request for a greeting. Until then, the node ignores the sender's other messages.
async fn answer_greeting_request(send: &mut SendStream, recv: &mut RecvStream) -> Option<()> {
    loop {
        let (kind, payload) = read_frame(recv).await?;
        if kind == FRAME_KIND_GREETING
            && let MessageBody::GreetingRequest { start } = peer::decode(&payload.into()).unwrap().body
        {
            let greeting =
                Greeting { to: start, last: Position::ZERO, voters: vec![], known: None, testimony: None };
            let message = Message { term: Term(0), body: MessageBody::Greeting(Box::new(greeting)) };
            let bytes = peer::encode(&message).unwrap().unwrap();
            return send.write_all(&frame(FRAME_KIND_GREETING, &bytes)).await.ok();
        }
    }
}

impl HostilePeer {
    /// Waits until the node has processed all earlier messages, by sending a request after them on the same stream. `None` if
    /// the connection has ended. The request is a stale leader's append, and its rejection names the entry, so `question` must
    /// be new on this connection.
    async fn wait_until_processed(&mut self, question: u64) -> Option<()> {
        let prev = Position::new(question, 0);
        let body = MessageBody::Append(Append { number: 1, prev, commit: Index(0), entries: vec![] });
        self.send_message(&Message { term: Term(0), body }).await;
        loop {
            match self.receive_message().await?.body {
                MessageBody::AppendReply(AppendOutcome::Rejected { prev, .. }) if prev.0 == question => {
                    return Some(());
                }
                _ => {}
            }
        }
    }

    async fn send_message(&mut self, message: &Message) {
        let bytes = peer::encode(message).unwrap().unwrap();
        let _closed_or_not = self.send.write_all(&frame(FRAME_KIND_RAFT, &bytes)).await;
    }

    /// The next message on the stream of the log; `None` where the connection has ended.
    async fn receive_message(&mut self) -> Option<Message> {
        if self.log.is_none() {
            self.log = Some(self.connection.accept_uni().await.ok()?);
        }
        let (_, payload) = read_frame(self.log.as_mut()?).await?;
        Some(peer::decode(&payload.into()).expect("a node sends valid messages"))
    }

    /// Sends a frame on the stream of the log, which takes the largest. The node must end the connection with one of `reasons`.
    async fn is_closed_for(&self, frame: &[u8], reasons: &[&str]) -> Option<()> {
        let mut log = self.connection.open_uni().await.ok()?;
        let _closed_or_not = log.write_all(frame).await;
        self.expect_close_reason(reasons).await
    }

    async fn expect_close_reason(&self, reasons: &[&str]) -> Option<()> {
        let end = self.connection.closed().await.to_string();
        reasons.iter().any(|expected| end.contains(expected)).then_some(())
    }
}

#[test]
fn an_incompatible_hello_is_refused_with_a_reason() {
    run_under_attack(&[2, 3], async |arena| {
        let sound = valid_handshake(arena);
        let with = |hello: MemberHello| hello.encode().unwrap();
        let another_id = "000102030405060708090a0b0c0d0e0f".parse().unwrap();
        let cluster_id = sound.cluster_id.map(|(_, location)| (another_id, location));
        let cases = [
            (
                "certificate of node 1, hello of node 2",
                with(MemberHello { node: NodeId(2), ..sound.clone() }),
            ),
            ("node 1 is of 0909", with(MemberHello { cluster: ClusterId([9; 16]), ..sound.clone() })),
            ("000102030405060708090a0b0c0d0e0f", with(MemberHello { cluster_id, ..sound })),
        ];
        for (message, hello) in cases {
            let before = arena.stats(2).refused;
            let greet = async |connection: &Connection| {
                // The second frame confirms, as if the hello had been admitted.
                let (mut send, _recv) = connection.open_bi().await.ok()?;
                send.write_all(&[frame(HELLO, &hello), frame(HELLO, b"")].concat()).await.ok()?;
                expect_close_reason(connection, message).await
            };
            arena.exchange(message, ("n1", PEER_ALPN, 2), greet).await;
            assert!(arena.stats(2).refused > before, "{message}: it is counted");
        }
    });
}

#[test]
fn a_member_of_a_later_release_with_unknown_fields_notes_and_frames_stays_connected() {
    run_under_attack(&[2, 3], async |arena| {
        // After the protocol and the release comes the number of fields. One more follows them, with the tag 200.
        let sound = valid_handshake(arena).encode().unwrap();
        let [count, fields @ ..] = &sound[2 + RELEASE.len()..] else { panic!("the hello has no fields") };
        let fields = [&[count + 1], fields, b"\xc8\x03new"].concat();
        let hello = [b"\x08\x060.99.0", &fields[..]].concat();

        let news = [
            frame(FRAME_KIND_PEER_NOTE, &[&[0], &fields[..]].concat()),
            frame(FRAME_KIND_PEER_NOTE, b"\x03\x01\xc8\x03new"),
            frame(FRAME_KIND_PEER_NOTE, b"\x63a new note"),
            frame(99, b"a new message"),
        ];
        let tell_news = async |mut later: HostilePeer| {
            later.send.write_all(&news.concat()).await.ok()?;
            later.wait_until_processed(1).await
        };
        exchange_after_hello(arena, 2, "a later release", &hello, tell_news).await;
        assert_eq!(arena.stats(2).malformed, 0);
    });
}

/// The start of a hello of release 0.9.0: its oldest and its newest protocol, and its flags.
const HELLO_OF_0_9: &[u8] = &[7, 7, 1];

fn protocol_refusal(theirs: &str, later: &str) -> String {
    format!(
        "node 1 runs raftmap {theirs}, and node 2 runs raftmap {RELEASE}, which speaks another protocol: restart all members \
         and clients with raftmap {later}"
    )
}

#[test]
fn a_member_of_another_protocol_gets_no_hello_but_a_refusal_with_both_releases() {
    let dropped = |theirs| protocol_refusal(theirs, RELEASE) + " (support for the old protocol was dropped)";
    let cases: [(&[u8], &[u8], _); 4] = [
        (PEER_ALPN, HELLO_OF_0_9, dropped("0.9.0")),
        (PEER_ALPN, &[2, 6, 0], dropped("0.8.0")),
        (b"raftmap-peer/1", &[1, 2, 0], dropped("0.7.0 or earlier")),
        (PEER_ALPN, b"\x09\x051.2.3???", protocol_refusal("1.2.3", "1.2.3")),
    ];
    run_under_attack(&[2, 3], async |arena| {
        for (alpn, hello, refusal) in &cases {
            let greet = async |connection: &Connection| {
                let (mut send, mut recv) = connection.open_bi().await.ok()?;
                send.write_all(&frame(HELLO, hello)).await.ok()?;
                assert_eq!(read_frame(&mut recv).await, None, "the member could not read a hello");
                expect_close_reason(connection, refusal).await
            };
            arena.exchange(refusal, ("n1", alpn, 2), greet).await;
        }
    });
}

#[test]
fn a_member_that_finds_only_an_earlier_release_at_its_peers_says_so_and_keeps_running() {
    let runtime = runtime();
    let mut arena = runtime.block_on(Arena::start(&[2, 3], support::TIMING));
    let mut old = TransportPlan::new(Identity::load(&arena.path("n1")).unwrap(), arena.nodes.address(1), &[]);
    old.hello = HELLO_OF_0_9.into();
    let _old = old.start(&runtime);

    runtime.block_on(async move {
        arena.nodes.shutdown(3).await;
        eventually("the refusal in the report", async || {
            let report = arena.nodes[2].node.monitor().report().await.expect("the node runs");
            let waits_for = report.node_info.and_then(|info| info.waits_for).unwrap_or_default();
            if waits_for.contains(&protocol_refusal("0.9.0", RELEASE)) { Ok(()) } else { Err(waits_for) }
        })
        .await;
    });
}

/// Node 2 refuses a handshake that cannot be read, and ends the connection of such a note. Notes that can be read and are
/// absurd move nothing.
#[test]
fn malformed_handshakes_and_notes_close_their_connection() {
    run_under_attack(&[2, 3], async |arena| {
        let sound = valid_handshake(arena).encode().unwrap();
        // One field, of 2^63 bytes.
        let endless_field = [&[1, 1, 253][..], &(1_u64 << 63).to_le_bytes()].concat();
        let endless = [&sound[..2 + RELEASE.len()], &endless_field].concat();
        let too_long = vec![0; 64 * 1024 + 1];
        let handshakes = [
            vec![],
            vec![0xFF; 300],
            sound[..sound.len() - 1].to_vec(),
            [&sound[..], &[0]].concat(),
            endless,
        ];
        let mark = CommittedEntryFingerprint { position: Position::new(u64::MAX, u64::MAX), checksum: 0 };
        let absurd = [
            PeerNote::CompareMark(mark),
            PeerNote::CompareMark(CommittedEntryFingerprint { position: Position::ZERO, ..mark }),
            PeerNote::MarkCompared { mark, is_absent: true, leader_term: Some(Term(u64::MAX)) },
            PeerNote::MarkCompared { mark, is_absent: false, leader_term: None },
            PeerNote::Handshake(Box::new(valid_handshake(arena))),
        ];
        let compare = absurd[0].encode().unwrap();
        let in_a_note = [&[0], &endless_field[..]].concat();
        let notes = [
            vec![],
            vec![6],
            compare[..3].to_vec(),
            [&compare[..], &[0]].concat(),
            in_a_note,
            // A hello without fields.
            vec![0, 0],
            too_long.clone(),
        ];
        for (number, bytes) in handshakes.iter().enumerate() {
            let greet = async |connection: &Connection| {
                let (mut send, mut recv) = connection.open_bi().await.ok()?;
                send.write_all(&frame(HELLO, bytes)).await.ok()?;
                let (_, theirs) = read_frame(&mut recv).await?;
                MemberHello::decode(&theirs).unwrap();
                let (_, verdict) = read_frame(&mut recv).await?;
                assert!(verdict.starts_with(b"malformed hello"), "handshake {number}: {verdict:?}");
                // As if it had been admitted.
                send.write_all(&frame(HELLO, b"")).await.ok()?;
                expect_close_reason(connection, "malformed hello").await
            };
            arena.exchange(&format!("handshake {number}"), ("n1", PEER_ALPN, 2), greet).await;
        }
        let greet = async |connection: &Connection| {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            let _closed_or_not = send.write_all(&frame(HELLO, &too_long)).await;
            assert_eq!(read_frame(&mut recv).await, None, "it is not read, so not answered");
            expect_close_reason(connection, "65537 bytes").await
        };
        arena.exchange("a handshake that is too long", ("n1", PEER_ALPN, 2), greet).await;
        for (number, bytes) in notes.iter().enumerate() {
            let note = async |mad: HostilePeer| {
                mad.is_closed_for(&frame(FRAME_KIND_PEER_NOTE, bytes), &["malformed note"]).await
            };
            exchange_as_member(arena, 2, &format!("note {number}"), note).await;
        }
        let all_absurd = async |mut mad: HostilePeer| {
            for note in &absurd {
                mad.send.write_all(&frame(FRAME_KIND_PEER_NOTE, &note.encode().unwrap())).await.ok()?;
            }
            mad.wait_until_processed(1).await
        };
        exchange_as_member(arena, 2, "absurd notes", all_absurd).await;
    });
}

/// A member may keep its connection and streams for ever. Their number bounds the memory that they hold.
#[test]
fn a_member_that_opens_all_streams_and_sends_nothing_blocks_no_other_traffic() {
    // All streams that a member may have, each with the first bytes of a frame and nothing more.
    let fall_silent = async |mut mad: HostilePeer| {
        let (mut two_way, mut one_way) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let (mut send, recv) = mad.connection.open_bi().await.ok()?;
            send.write_all(&frame(SNAPSHOT_OFFER, b"hi")[..9]).await.ok()?;
            two_way.push((send, recv));
        }
        for _ in 0..4 {
            let mut send = mad.connection.open_uni().await.ok()?;
            send.write_all(&frame(FRAME_KIND_RAFT, b"hi")[..9]).await.ok()?;
            one_way.push(send);
        }
        pause(Duration::from_secs(2)).await;
        // Messages on its first stream are still processed.
        mad.wait_until_processed(1).await
    };
    run_under_attack(&[2, 3], async |arena| {
        tokio::join!(
            exchange_as_member(arena, 2, "silence", fall_silent),
            exchange_as_member(arena, 3, "silence", fall_silent)
        );
    });
}

/// Numbers that no member gets to, in every kind of message.
fn extreme_messages() -> Vec<Message> {
    let far = [u64::MAX, u64::MAX - 1, 1 << 63, (1 << 62) + 1, 1 << 62, 1 << 61, 1 << 40];
    let mut messages = Vec::new();
    for number in far {
        let (term, last) = (Term(number), Position::new(number, number));
        let entries = vec![Entry::new(
            Position::new(number.wrapping_add(1).max(1), number),
            Bytes::from_static(&[1, 2]),
        )];
        let outcome = AppendOutcome::Accepted { matched: Index(number), full: false };
        let conflict = Some(Position::new(number, number));
        let rejected =
            AppendOutcome::Rejected { number: 1, prev: Index(number), last: Index(number), conflict };
        let bodies = [
            MessageBody::PreVote { last },
            MessageBody::PreVoteReply { granted: true },
            MessageBody::PreVoteReply { granted: false },
            MessageBody::Vote { last, transfer: true },
            MessageBody::Vote { last, transfer: false },
            MessageBody::VoteReply { granted: true },
            MessageBody::Append(Append { number: 1, prev: last, commit: Index(number), entries: vec![] }),
            MessageBody::Append(Append {
                number: 1,
                prev: Position::new(number.saturating_sub(1), 1),
                commit: Index(number),
                entries,
            }),
            MessageBody::AppendReply(outcome),
            MessageBody::AppendReply(rejected),
            MessageBody::Heartbeat { commit: Index(number), round: number },
            MessageBody::HeartbeatReply { round: number, stuck: true },
            MessageBody::TimeoutNow,
        ];
        messages.extend(bodies.map(|body| Message { term, body }));
    }
    // Of term 1, which is over or is the leader's own: gaps in the log.
    for index in [1_000_000, 1 << 40, 1 << 62, u64::MAX] {
        let body = MessageBody::Append(Append {
            number: 1,
            prev: Position::new(index, 1),
            commit: Index(index),
            entries: vec![],
        });
        messages.push(Message { term: Term(0), body });
        messages.push(Message {
            term: Term(0),
            body: MessageBody::Vote { last: Position::new(index, 0), transfer: false },
        });
    }
    messages
}

/// Terms are bounded, and so is the step by which one message may raise them: a cluster that reached the last term could never
/// elect a leader again.
#[test]
fn extreme_terms_and_indexes_from_a_peer_do_not_disrupt_the_cluster() {
    run_under_attack(&[2, 3], async |arena| {
        let messages = extreme_messages();
        for to in [2, 3] {
            let before = arena.stats(to).malformed;
            let (mut received, mut ended) = (0, 0);
            while received + ended < messages.len() {
                let until_the_end = async |mut mad: HostilePeer| {
                    while let Some(message) = messages.get(received + ended) {
                        mad.send_message(message).await;
                        if mad.wait_until_processed(received as u64 + 1).await.is_none() {
                            return mad.expect_close_reason(&BAD_MESSAGE).await.map(|()| ended += 1);
                        }
                        received += 1;
                    }
                    Some(())
                };
                exchange_as_member(arena, to, "absurd messages", until_the_end).await;
            }
            assert!(received >= 90, "node {to} heard {received} of them to the end");
            let counted = arena.stats(to).malformed - before;
            assert!(
                counted >= ended as u64,
                "node {to}: {counted} of {ended} malformed messages are counted"
            );
            // An election may raise a term, but not to one of the absurd ones.
            let roles = arena.terms_and_roles().await;
            assert!(roles.iter().all(|(term, _)| *term < 1 << 20), "{roles:?}");
        }
    });
}

/// A head that no encoder of ours writes.
fn frame_with_raw_header(head: &[u8]) -> Vec<u8> {
    [&(head.len() as u32).to_le_bytes()[..], head].concat()
}

#[test]
fn messages_with_false_length_fields_close_their_connection() {
    // Term 1, append, prev 1@1, commit 1, and then the number of entries.
    let append = |entries: &[u8]| [&[1, 4, 1, 1, 1][..], entries].concat();
    let million = 1_000_000_u32.to_le_bytes();
    let entries = [&[252][..], &million, &[1, 7, 0].repeat(1_000_000)].concat();
    let cut = frame_with_raw_header(&append(&[1, 1, 7, 9]));
    let cases = [
        frame_with_raw_header(&append(&entries)),
        frame_with_raw_header(&append(&[&[252][..], &million, &[1, 7, 0].repeat(80_000)].concat())),
        frame_with_raw_header(&append(&[&[253][..], &(1_u64 << 32).to_le_bytes()].concat())),
        frame_with_raw_header(&append(&[&[253][..], &(1_u64 << 63).to_le_bytes()].concat())),
        // One entry that says it has 2^32 - 1 bytes, and one whose checksum is another's.
        frame_with_raw_header(&append(&[1, 1, 7, 252, 255, 255, 255, 255])),
        [frame_with_raw_header(&append(&[1, 1, 7, 3])), vec![1, 2, 3]].concat(),
        u32::MAX.to_le_bytes().to_vec(),
        [frame_with_raw_header(&[1, 9]), vec![0]].concat(),
        frame_with_raw_header(&[1, 200]),
        cut[..cut.len() - 1].to_vec(),
    ];
    run_under_attack(&[2, 3], async |arena| {
        for (number, bytes) in cases.iter().enumerate() {
            let before = arena.stats(2).malformed;
            let lie = async |mad: HostilePeer| {
                mad.is_closed_for(&frame(FRAME_KIND_RAFT, bytes), &BAD_MESSAGE).await
            };
            exchange_as_member(arena, 2, &format!("case {number}"), lie).await;
            assert!(arena.stats(2).malformed > before, "case {number}: it is counted");
        }
    });
}

/// Snapshots of absurd lengths, and truncated offers: none is installed, and none leaves a file.
#[test]
fn snapshots_with_invalid_metadata_are_not_installed() {
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    // The stream's length, the announced length, the bytes that are sent, and the expected refusal.
    let cases = [
        (u64::MAX, u64::MAX, 100_000, "18446744073709551615 bytes"),
        (1 << 63, 1 << 63, 100_000, "9223372036854775808 bytes"),
        (200, 300, 200, "says 300 bytes, the stream 200"),
        (5_000, 5_000, 5_000, "the header's magic is not there"),
        (5_000, 5_000, 5_001, "more bytes than were announced"),
        (1 << 32, 1 << 32, 100_000, "4294867296 bytes fewer than were announced"),
        (0, 0, 0, "no snapshot is that short"),
    ];
    run_under_attack(&[2, 3], async |arena| {
        let received_before = arena.stats(2).snapshots_received;
        for (length, announced, sent, expected) in cases {
            let position = Position::new(u64::MAX, u64::MAX);
            let snapshot = SnapshotId { position, length: announced, digest: [7; 32] };
            let offer =
                peer::SnapshotAnnouncement { term: Term(u64::MAX), snapshot, membership: membership.clone() };
            let offer = [&length.to_le_bytes()[..], &offer.encode().unwrap()].concat();
            let transfer = async |mad: HostilePeer| {
                let (mut send, mut recv) = mad.connection.open_bi().await.ok()?;
                send.write_all(&frame(SNAPSHOT_OFFER, &offer)).await.ok()?;
                let (kind, output) = read_frame(&mut recv).await?;
                if kind != SNAPSHOT_ACCEPT {
                    return Some((kind, output));
                }
                let _refused_in_the_middle = send.write_all(&vec![7; sent]).await;
                let _refused_in_the_middle = send.finish();
                read_frame(&mut recv).await
            };
            let (kind, output) = exchange_as_member(arena, 2, expected, transfer).await;
            let output = String::from_utf8_lossy(&output);
            assert!(
                kind == SNAPSHOT_REFUSE && output.contains(expected),
                "{expected}: kind {kind}, {output}"
            );
        }
        // The next offer removes the previous transfer's file: at most one temporary file exists, and none at the end.
        let is_clean = async || {
            Some(stray_snapshot_files(arena, 2)).filter(|files| !files.is_empty()).map_or(Ok(()), Err)
        };
        eventually("no file of a transfer", is_clean).await;
        assert_eq!(arena.stats(2).snapshots_received, received_before);
    });
}

/// The complete or temporary files that a forged snapshot could leave in a node's directory.
fn stray_snapshot_files(arena: &Arena, id: u64) -> Vec<PathBuf> {
    let absurd = file_name(Position::new(u64::MAX, u64::MAX));
    let mut files = arena.disks[&id].files();
    files.retain(|path| {
        let name = path.file_name().expect("a file").to_string_lossy();
        name.starts_with("tmp-") || name == absurd
    });
    files
}
