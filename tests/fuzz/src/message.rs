//! All messages of members and clients, and their forms in the log. Decoding any bytes causes no panic and takes bounded memory.
//! A decoded message is within its limits, and encodes to the same message. Conversely, every generated message round-trips.

use std::fmt::Debug;

use bytes::Bytes;
use raftmap::kv::{
    Limits, LogTime, Proposal, SCAN_PAGE_PAIRS_MAX, SessionOwner, StateMachine, WRITES_PER_BATCH_MAX,
};
use raftmap::raft::entry::{BootstrapEntry, ENCODED_LIMITS_BYTES_MAX, VOTERS_MAX};
use raftmap::raft::membership::configuration::MEMBERS_MAX;
use raftmap::raft::{Append, Message, MessageBody};
use raftmap::replica::membership::files::{self, ClusterRecord};
use raftmap::wire::WireError;
use raftmap::wire::client::{
    ClientHello, Leadership, RequestBody, ResponseBody, ServerHistory, ServerTiming, ServerWelcome,
    decode_request, decode_response, encode_request, encode_response,
};
use raftmap::wire::hello::MemberHello;
use raftmap::wire::notes::PeerNote;
use raftmap::wire::pack;
use raftmap::wire::peer::{self, ENTRIES_PER_MESSAGE_MAX, SnapshotAnnouncement};
use raftmap::wire::sharing::{FRAME_HEADER_BYTES, GuestHello, HostAnswer, decode_answer, encode_answer};
use raftmap_storage::types::{DiskId, Index, NodeId, Position, SnapshotId, StaticMembership, Term};

use crate::input::Input;
use crate::{client_messages, memory, messages};

/// The most voters that fit in a snapshot announcement of 8 KiB: 251 ids take one byte each, and all others three or more.
const ANNOUNCED_MAX: usize = 2_885;

/// The heap bytes allowed for each byte of an encoded transaction. A step of 2 bytes takes 80 in memory, and three times that
/// while the `Vec` of steps is reallocated.
const TRANSACTION: usize = 120;

/// The heap bytes allowed for each byte of tagged fields. An empty field of 2 bytes takes 40 in memory, and three times that
/// while the `Vec` of fields is reallocated.
const FIELDS: usize = 60;

/// Input: the kind of message, then its bytes. From kind 128 on, the bytes drive a generator of valid messages instead.
pub(crate) fn message(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else { return };
    match kind {
        192.. => check_generated_peer_message(bytes),
        128.. => check_generated_messages(Input::new(bytes)),
        10 => note(bytes),
        11 => state_file(bytes),
        12 => packed(bytes),
        13 => sharing(bytes),
        _ => read(kind % 10, bytes),
    }
}

/// Decodes `bytes` as a note. The kind 200 stands for every note that is skipped.
fn note(bytes: &[u8]) {
    let encode =
        |note: &Option<PeerNote>| note.as_ref().map_or(Ok(Bytes::from_static(&[200])), PeerNote::encode);
    check_non_canonical(bytes, FIELDS, PeerNote::decode, encode, |_| ());
}

/// Decodes `bytes` as a guest's hello, and as its host's answer.
fn sharing(bytes: &[u8]) {
    check_non_canonical(bytes, FIELDS, GuestHello::decode, |hello| hello.encode().map(Bytes::from), |_| ());
    let encode = |answer: &HostAnswer| Ok(Bytes::from(encode_answer(answer)).slice(FRAME_HEADER_BYTES..));
    check_non_canonical(bytes, FIELDS, decode_answer, encode, |_| ());
}

/// Splits a packed frame with this `content`. The messages must cover all of the content, unless the last result is an error.
fn packed(content: &[u8]) {
    let frame = [pack::PACKED_FRAME_PREFIX, content].concat();
    let messages: Vec<_> =
        pack::split_packed_client_frame(&frame).expect("it has the prefix of a pack").collect();
    let length: usize = messages.iter().flatten().map(|message| 2 + message.len()).sum();
    assert_eq!(length == content.len(), messages.last().is_none_or(Result::is_ok));
    for message in messages.into_iter().flatten() {
        read(5, message);
        read(6, message);
    }
}

fn read(kind: u8, bytes: &[u8]) {
    match kind {
        0 => check_peer_message(bytes),
        1 => check(bytes, 2, SnapshotAnnouncement::decode, SnapshotAnnouncement::encode, announcement_limits),
        2 => check_non_canonical(bytes, FIELDS, MemberHello::decode, MemberHello::encode, |hello| {
            assert!(hello.settings_text.len() < bytes.len())
        }),
        3 => check_non_canonical(bytes, FIELDS, ClientHello::decode, ClientHello::encode, |_| ()),
        4 => {
            check_non_canonical(bytes, FIELDS, ServerWelcome::decode, ServerWelcome::encode, |_| ());
            if let Some(notice) = ServerWelcome::decode_notice(bytes) {
                assert!(decode_response(bytes).is_err(), "a notice is no response");
                assert_eq!(
                    ServerWelcome::decode_notice(
                        &notice.encode_notice().expect("it is within the size limit")
                    ),
                    Some(notice)
                );
            }
        }
        5 => check_non_canonical(bytes, TRANSACTION, decode_request, encode_request, |request| {
            let factor = if matches!(
                request.body,
                RequestBody::Transact(_)
                    | RequestBody::Read(_)
                    | RequestBody::Stale(_)
                    | RequestBody::ReadAt { .. }
                    | RequestBody::StampedRead { .. }
            ) {
                50
            } else {
                1
            };
            assert!(request.approximate_len() <= factor * bytes.len() + 64);
            if let RequestBody::WriteBatch(batch) = &request.body {
                // Serde and the zero-copy decoder must agree on each write.
                let commands = batch
                    .requests(SessionOwner::default())
                    .map(|request| Proposal { at: LogTime(0), request });
                let mut count = 0;
                for written in commands {
                    let mut entry = Vec::new();
                    written.encode_into(&mut entry, &Limits::default()).expect("a batch is short");
                    proposal(&entry);
                    count += 1;
                }
                assert!(count == batch.count() && (1..=WRITES_PER_BATCH_MAX).contains(&count));
            }
        }),
        // An absent value of 1 byte takes 56 in memory, and three times that while the `Vec` is reallocated.
        6 => check_non_canonical(bytes, 170, decode_response, encode_response, |response| {
            if let Ok(ResponseBody::Page { page, .. }) = &response.body {
                assert!(page.pairs.len() <= SCAN_PAGE_PAIRS_MAX as usize, "{} pairs", page.pairs.len());
            }
        }),
        7 => check(bytes, 2, Limits::decode, Limits::encode, |_| ()),
        8 => check(bytes, 2, BootstrapEntry::decode, BootstrapEntry::encode, |bootstrap| {
            assert!((1..=VOTERS_MAX).contains(&bootstrap.voters.len()));
            assert!(bootstrap.limits.len() <= ENCODED_LIMITS_BYTES_MAX);
        }),
        _ => proposal(bytes),
    }
}

/// Decodes `content` as each kind of state file, both as given and with its hash appended, which a fuzzer would never guess.
fn state_file(content: &[u8]) {
    for bytes in [content, &[content, blake3::hash(content).as_bytes()].concat()] {
        let cluster = |bytes: &[u8]| ClusterRecord::decode(bytes).ok_or(());
        check(
            bytes,
            2,
            cluster,
            |(disk, record)| Ok::<_, ()>(record.encode(*disk)),
            |(_, record)| {
                assert!(record.init.as_ref().is_none_or(|init| init.members.len() <= MEMBERS_MAX));
            },
        );
        if let Some((disk, mark)) = files::decode_commit_file(bytes) {
            assert!(bytes.starts_with(&files::encode_commit_file(disk, mark)));
        }
        if let Some(peers) = files::decode_peers_file(bytes) {
            assert_eq!(files::decode_peers_file(&files::encode_peers_file(&peers)), Some(peers));
        }
    }
    let disk = DiskId([0xD1; 16]);
    if let Some(why) = files::decode_fenced_file(content, disk) {
        assert_eq!(files::decode_fenced_file(&files::encode_fenced_file(disk, &why), disk), Some(why));
    }
}

/// Requests, responses and hellos are neither stored nor hashed, so non-canonical varints and unknown fields are accepted.
fn check_non_canonical<T: Debug + PartialEq>(
    bytes: &[u8],
    factor: usize,
    decode: fn(&[u8]) -> Result<T, WireError>,
    encode: fn(&T) -> Result<Bytes, WireError>,
    limits: impl FnOnce(&T),
) {
    let bound = factor * bytes.len() + memory::SLACK;
    let Ok(value) = memory::within(bound, "a message", || decode(bytes)) else { return };
    limits(&value);
    assert_eq!(decode(&encode(&value).expect("a decoded value can be encoded")), Ok(value));
}

fn check<T, D, E, B>(
    bytes: &[u8],
    factor: usize,
    decode: impl FnOnce(&[u8]) -> Result<T, D>,
    encode: impl FnOnce(&T) -> Result<B, E>,
    limits: impl FnOnce(&T),
) where
    T: Debug,
    E: Debug,
    B: AsRef<[u8]>,
{
    let bound = factor * bytes.len() + memory::SLACK;
    let Ok(value) = memory::within(bound, "a message", || decode(bytes)) else { return };
    limits(&value);
    let again = encode(&value).expect("a decoded value can be encoded");
    assert!(again.as_ref() == bytes, "{value:?} is encoded otherwise");
}

/// Checks a Raft message. The memory bound allows for an encoded entry of 3 bytes to take 16 as a decoded header and 56 as an
/// `Entry`, and for the `Vec` of headers to take half as much again while it is reallocated.
fn check_peer_message(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    let decode = |_: &[u8]| peer::decode(&bytes);
    let encode = |message: &Message| peer::encode(message).map(|sent| sent.expect("it was sent"));
    check(&bytes, 40, decode, encode, |message| {
        if let MessageBody::Append(Append { entries, .. }) = &message.body {
            assert!(entries.len() <= ENTRIES_PER_MESSAGE_MAX, "{} entries", entries.len());
            assert!(entries.iter().all(|entry| entry.is_intact()));
        }
    });
}

fn announcement_limits(announcement: &SnapshotAnnouncement) {
    let voters = announcement.membership.voters.len();
    assert!(voters <= ANNOUNCED_MAX, "{voters} voters");
}

fn proposal(bytes: &[u8]) {
    let limits = Limits { key_bytes: 100, value_bytes: 1000, ..Limits::default() };
    let decode = |bytes: &[u8]| Proposal::decode(bytes, &limits);
    let encode = |proposal: &Proposal| {
        let mut out = Vec::new();
        proposal.encode_into(&mut out, &limits).map(|()| out)
    };
    check(bytes, TRANSACTION, decode, encode, |_| assert!(bytes.len() <= limits.proposal_bytes()));
    // `apply_bytes` has a decoder of its own, which must agree with `Proposal::decode`.
    let (mut map, first) = (StateMachine::new(limits), Position::new(1, 1));
    let expected = decode(bytes).map(|proposal| map.clone().apply(first, proposal).unwrap());
    assert_eq!(
        map.apply_bytes(first, bytes, |_, _| {}).map_err(|error| error.to_string()),
        expected.map_err(|error| error.to_string())
    );
}

/// Round-trips a Raft message with arbitrary fields. Its entries are made contiguous, because their indexes are not sent.
fn check_generated_peer_message(numbers: &[u8]) {
    let mut input = Input::new(numbers);
    let mut sent = messages::message(&mut input, Term(3));
    if let MessageBody::Append(Append { prev, entries, .. }) = &mut sent.body {
        let mut index = prev.index;
        for entry in entries {
            index.0 = index.0.saturating_add(raftmap::raft::entry::log_indexes_spanned(&entry.payload));
            entry.position.index = index;
            *entry = raftmap_storage::types::Entry::new(entry.position, entry.payload.clone());
        }
    }
    match peer::encode(&sent) {
        Ok(Some(bytes)) => assert_eq!(peer::decode(&bytes).as_ref(), Ok(&sent)),
        Ok(None) => assert!(matches!(sent.body, MessageBody::InstallSnapshot { .. }), "{sent:?} is not sent"),
        Err(error) => panic!("{sent:?}: {error}"),
    }
}

/// Round-trips generated client messages, hellos and snapshot announcements. Each is within the size limits, so
/// encoding must succeed.
fn check_generated_messages(mut input: Input<'_>) {
    while !input.is_empty() {
        check_generated_message(&mut input);
    }
}

fn check_generated_message(input: &mut Input<'_>) {
    match input.below(8) {
        0..=2 => assert_round_trip(&client_messages::request(input), encode_request, decode_request),
        3..=4 => assert_round_trip(&client_messages::response(input), encode_response, decode_response),
        5 => assert_round_trip(&ClientHello::CURRENT, ClientHello::encode, ClientHello::decode),
        6 => {
            let timing =
                ServerTiming { heartbeat_ms: input.number() as u32, election_min_ms: input.number() as u32 };
            let welcome = ServerWelcome {
                node: NodeId(input.number()),
                era: input.number() as u32,
                cluster: None,
                timing,
                history: ServerHistory {
                    restored_from: None,
                    leaderships: [Leadership { first: Index(input.number()), id: input.number() }].into(),
                },
            };
            assert_round_trip(&welcome, ServerWelcome::encode, ServerWelcome::decode);
        }
        _ => {
            let (term, length) = (Term(input.number()), input.number());
            let position = messages::position(input);
            let snapshot = SnapshotId { position, length, digest: [input.byte(); 32] };
            let voters = (0..input.below(200)).map(|_| NodeId(input.number())).collect();
            let announcement =
                SnapshotAnnouncement { term, snapshot, membership: StaticMembership { voters } };
            assert_round_trip(&announcement, SnapshotAnnouncement::encode, SnapshotAnnouncement::decode);
        }
    }
}

fn assert_round_trip<T: Debug + PartialEq>(
    sent: &T,
    encode: impl FnOnce(&T) -> Result<Bytes, WireError>,
    decode: impl FnOnce(&[u8]) -> Result<T, WireError>,
) {
    let bytes = encode(sent).expect("it is within the size limit");
    assert_eq!(decode(&bytes).as_ref(), Ok(sent));
}
