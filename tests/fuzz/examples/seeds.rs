//! Writes the initial inputs, made by the real encoders: `cargo run -p raftmap-fuzz-targets --example seeds`. The corpora also
//! hold the inputs that fuzzing has found.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a tool of the tests")]

use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use raftmap::kv::{
    self, Command, Keys, Limits, LogTime, Page, Pair, Proposal, ReadSnapshotId, ReadSnapshotRequest,
    ReadSnapshotResponse, ReadSnapshotSelection, Reply, RequestId, SCAN_PAGE_PAIRS_MAX, Scan, SelectedKey,
    SessionId, SessionOwner, Versioned, Write,
};
use raftmap::raft::entry::{ENCODED_LIMITS_BYTES_MAX, VOTERS_MAX};
use raftmap::raft::{Append, AppendOutcome, Message, MessageBody, entry};
use raftmap::wire::client::{
    ClientHello, Query, Refusal, RequestBody, Response, ResponseBody, ServerTiming, ServerWelcome,
    encode_request, encode_response,
};
use raftmap::wire::hello::{MemberHello, NodeProcess};
use raftmap::wire::peer::{self, ENTRIES_PER_MESSAGE_MAX, SnapshotAnnouncement};
use raftmap::wire::sharing::{
    FRAME_HEADER_BYTES, GuestHello, HostViews, HostWelcome, ViewWish, encode_answer,
};
use raftmap_net::frame::header;
use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter, file_name};
use raftmap_storage::table::{BlockCache, TableDir, TableName, TablePart, TableRecord};
use raftmap_storage::types::{
    ClusterId, DiskId, Entry, Index, NodeId, Position, SnapshotId, StaticMembership, Term,
};

fn main() {
    frames();
    messages();
    longest_messages();
    answers();
    read_snapshots();
    snapshots();
    tables();
    config();
    spans();
    certificates();
    ["wal_ops", "raft_step", "session_table", "view"].into_iter().for_each(noise);
    // Random inputs from which the `message` target generates valid messages.
    noise_with_prefix("message", &[128]);
}

fn save(target: &str, name: &str, parts: &[&[u8]]) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(target);
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join(name), parts.concat()).unwrap();
}

/// Seeds for `table`: files with no records, few records and a deep index, and random bytes for the two kinds of edits.
fn tables() {
    let (fs, dir, name) = (ModelFs::new(1), Path::new("/data"), TableName { after: 0, through: 200 });
    fs.create_dir_all(dir).unwrap();
    for (count, block_bytes) in [(0, 64), (1, 64), (6, 16), (12, 128), (30, 16)] {
        let tables = TableDir::new(fs.clone(), dir, DiskId([1; 16]), BlockCache::new(0));
        let mut writer = tables.with_block_bytes(block_bytes).create(name, 0).unwrap();
        for number in 1..=count {
            let part = if number % 3 == 0 { TablePart::Tombstones } else { TablePart::Pairs };
            let value = vec![number; usize::from(number % 3) * 5];
            writer.add(TableRecord { part, key: &[number], value: &value, version: number.into() }).unwrap();
        }
        writer.publish().unwrap();
        save("table", &format!("file_{count:02}"), &[&[0], &fs.peek(&dir.join(name.to_string())).unwrap()]);
    }
    for (kind, shape) in [1, 2].into_iter().flat_map(|kind| (0..4).map(move |shape| (kind, shape))) {
        let noise: Vec<u8> = (0..=u8::MAX).map(|at| blake3::hash(&[shape, at]).as_bytes()[0]).collect();
        save("table", &format!("edits_{kind}_{shape}"), &[&[kind, shape, 39 - 9 * shape], &noise]);
    }
}

/// Seeds for `span`. Each has two runs of writes in session 1, and the second repeats a sequence number of the
/// first or continues after it.
fn spans() {
    let commands: [&[u8]; 7] = [
        b"\0\x01k\x01v",
        b"\x01\x01k\x01w",
        b"\x02\x01k",
        b"\x03\x01k\x02\x01x",
        // Transactions: an add; a put with a TTL and a touch, if the key exists; a push and a clear, after a count.
        b"\x04\0\x01\x03\x01n\x02\0",
        b"\x04\x01\x01\x01k\x02\0\x01n\x017\x01\x05\x06\x01k\x01\x09",
        b"\x04\x01\x03\0\x01k\0\x05\x09\x02\x04\x01q\x01v\0\x05\x01\x01k\x01\x01l",
    ];
    for (number, command) in commands.into_iter().enumerate() {
        for again in [2, 3] {
            let run = |more: u8, sequence: u8| [&[more][..], &[7; 16], &[1, sequence, 1]].concat();
            let parts = [&[2, 9][..], &run(1, 1), commands[0], command, &run(0, again), command];
            save("span", &format!("command-{number}-sequence-{again}"), &parts);
        }
    }
}

/// Saves random seeds for a target that interprets any bytes as a sequence of steps.
fn noise(target: &str) {
    noise_with_prefix(target, &[]);
}

fn noise_with_prefix(target: &str, head: &[u8]) {
    let mut state = 7_u64;
    for number in 0..12 {
        let mut byte = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        };
        let bytes: Vec<u8> = (0..20 << (number % 6)).map(|_| byte()).collect();
        save(target, &format!("noise_{number:02}"), &[head, &bytes]);
    }
}

fn framed(kind: u8, payload: &'static [u8]) -> Vec<u8> {
    let payload = Bytes::from_static(payload);
    [&header(kind, std::slice::from_ref(&payload)).unwrap()[..], &payload].concat()
}

/// Seeds for `frame`. Each is the chunk size (1 byte), the frame size limit (2 bytes), and the stream.
fn frames() {
    let (one, empty) = (framed(16, b"one"), framed(17, b""));
    let mut flipped = one.clone();
    flipped[17] ^= 4;
    let mut long = one.clone();
    long[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let streams = [
        ("one", one.clone()),
        ("two", [&one[..], &empty].concat()),
        ("many", [one.clone(), empty.clone(), one.clone(), framed(19, &[7; 300])].concat()),
        ("cut", one[..17].to_vec()),
        ("half_header", one[..9].to_vec()),
        ("flipped", flipped),
        ("long", long),
        ("wrong_kind", framed(1, b"hello")),
        ("over_the_limit", framed(16, &[7; 2000])),
        ("behind", [&one[..], b"x"].concat()),
    ];
    streams.iter().for_each(|(name, stream)| save("frame", name, &[&[3, 0, 4], stream]));
}

/// Seeds for `message`. Each is a byte for the kind of message, followed by the encoded message.
fn messages() {
    let entries = vec![
        Entry::new(Position::new(8, 2), entry::command_payload(b"old")),
        Entry::new(Position::new(9, 3), entry::no_op_payload()),
    ];
    let (matched, last) = (Index(9), Index(5));
    let rejected =
        AppendOutcome::Rejected { number: 1, prev: Index(7), last, conflict: Some(Position::new(4, 1)) };
    let bodies = [
        ("pre_vote", MessageBody::PreVote { last: Position::new(9, 2) }),
        ("pre_vote_reply", MessageBody::PreVoteReply { granted: true }),
        ("vote", MessageBody::Vote { last: Position::new(900, 70_000), transfer: true }),
        ("vote_reply", MessageBody::VoteReply { granted: false }),
        (
            "append",
            MessageBody::Append(Append { number: 1, prev: Position::new(7, 2), commit: Index(6), entries }),
        ),
        (
            "probe",
            MessageBody::Append(Append {
                number: 1,
                prev: Position::new(7, 2),
                commit: Index(6),
                entries: vec![],
            }),
        ),
        ("accepted", MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: true })),
        ("rejected", MessageBody::AppendReply(rejected)),
        ("heartbeat", MessageBody::Heartbeat { commit: Index(300), round: 70_000 }),
        ("heartbeat_reply", MessageBody::HeartbeatReply { round: 1 << 40, stuck: true }),
        ("timeout_now", MessageBody::TimeoutNow),
    ];
    for (name, body) in bodies {
        let bytes = peer::encode(&Message { term: Term(3), body }).unwrap().unwrap();
        save("message", name, &[&[0], &bytes]);
    }
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let snapshot = SnapshotId { position: Position::new(8, 2), length: 1000, digest: [9; 32] };
    let announcement = SnapshotAnnouncement { term: Term(3), snapshot, membership: membership.clone() };
    save("message", "announcement", &[&[1], &announcement.encode().unwrap()]);
    let process = NodeProcess { id: 7, address: "a:1".parse().unwrap() };
    let hello = MemberHello {
        bootstrap: [3; 32],
        settings_text: "nodes 1 2 3".into(),
        ..MemberHello::new(ClusterId([1; 16]), NodeId(2), DiskId([2; 16]), 300, process)
    };
    save("message", "hello", &[&[2], &hello.encode().unwrap()]);
    save("message", "client_hello", &[&[3], &ClientHello::CURRENT.encode().unwrap()]);
    let timing = ServerTiming { heartbeat_ms: 10, election_min_ms: 50 };
    let welcome =
        ServerWelcome { node: NodeId(7), era: 0, cluster: None, timing, history: Default::default() };
    save("message", "server_hello", &[&[4], &welcome.encode().unwrap()]);
    let guest = GuestHello { may_host: true, view: Some(ViewWish::default()) };
    save("message", "guest_hello", &[&[13], &guest.encode().unwrap()]);
    let views = Some(HostViews { generation: 5, uptime_ms: 6 });
    let answer = encode_answer(&Ok(HostWelcome { era: 2, cluster_id: None, directory: Some([7, 9]), views }));
    save("message", "host_welcome", &[&[13], &answer[FRAME_HEADER_BYTES..]]);
    save("message", "limits", &[&[7], &Limits::default().encode().unwrap()]);
    let limits = Bytes::from(Limits::default().encode().unwrap());
    let bootstrap = entry::BootstrapEntry { cluster: ClusterId([1; 16]), voters: membership.voters, limits };
    save("message", "bootstrap", &[&[8], &bootstrap.encode().unwrap()]);
    (0..8_u8).for_each(|seed| {
        save("message", &format!("made_{seed}"), &[&[200, seed * 30, seed * 31, 70, 90, 3, 200, 9]])
    });
}

/// Messages at each limit on a count, and one above it: a fuzzer rarely gets that far by itself. Those that no encoder writes are
/// derived from the longest valid ones.
fn longest_messages() {
    for count in [ENTRIES_PER_MESSAGE_MAX, ENTRIES_PER_MESSAGE_MAX + 1] {
        let entries =
            (1..=count as u64).map(|index| Entry::new(Position::new(index, 1), Bytes::new())).collect();
        let body = MessageBody::Append(Append { number: 1, prev: Position::ZERO, commit: Index(0), entries });
        let bytes = peer::encode(&Message { term: Term(1), body }).unwrap().unwrap();
        save("message", &format!("entries_{count}"), &[&[0], &bytes]);
    }
    for count in [SCAN_PAGE_PAIRS_MAX as usize, SCAN_PAGE_PAIRS_MAX as usize + 1] {
        let pairs = vec![Pair { key: Bytes::new(), value: Bytes::new(), version: 1 }; count];
        let body = Ok(ResponseBody::Page { index: Index(1), page: Page { pairs, more: false } });
        save(
            "message",
            &format!("pairs_{count}"),
            &[&[6], &encode_response(&Response { id: 1, body }).unwrap()],
        );
    }

    let (voters, limits) =
        ((1..=VOTERS_MAX as u64).map(NodeId).collect(), vec![0; ENCODED_LIMITS_BYTES_MAX].into());
    let bootstrap = entry::BootstrapEntry { cluster: ClusterId([1; 16]), voters, limits }.encode().unwrap();
    save("message", "bootstrap_longest", &[&[8], &bootstrap]);
    let (head, ids) = (&bootstrap[..18], &bootstrap[20..20 + 8 * VOTERS_MAX]);
    let (count, id) = ((VOTERS_MAX as u16 + 1).to_le_bytes(), (VOTERS_MAX as u64 + 1).to_le_bytes());
    let behind = &bootstrap[20 + 8 * VOTERS_MAX..];
    save("message", "bootstrap_voters_above", &[&[8], head, &count, ids, &id, behind]);
    let length = (ENCODED_LIMITS_BYTES_MAX as u32 + 1).to_le_bytes();
    save("message", "bootstrap_limits_above", &[&[8], &bootstrap[..20], ids, &length, &behind[4..], &[0]]);

    let announced = |count: u64| {
        let snapshot = SnapshotId { position: Position::new(1, 1), length: 1, digest: [9; 32] };
        let membership = StaticMembership { voters: (0..count).map(NodeId).collect() };
        SnapshotAnnouncement { term: Term(1), snapshot, membership }.encode()
    };
    let count = (1..).find(|count| announced(*count).is_err()).unwrap();
    let longest = announced(count - 1).unwrap();
    save("message", "announcement_longest", &[&[1], &longest]);
    // The voter count is a varint at byte 36. One more id is appended, also as a varint: the marker 251, then 2 bytes.
    let (count, id) = ((count as u16).to_le_bytes(), (count as u16 - 1).to_le_bytes());
    save("message", "announcement_above", &[&[1], &longest[..37], &count, &longest[39..], &[251], &id]);
}

fn answers() {
    let (key, value) = (Bytes::from_static(b"colour"), Bytes::from_static(b"green"));
    let (session, sequence, acked_below) = (SessionId(300), 7, 5);
    let command = Command::CompareAndPut { key: key.clone(), version: 70_000, value: value.clone() };
    let scan =
        Scan { keys: Keys::Range { start: key.clone(), end: Some(value.clone()) }, after: None, limit: 9 };
    let asks = [
        ("open", RequestBody::Open),
        (
            "write",
            RequestBody::Write(Write {
                id: RequestId { session, sequence, acked_below },
                command: command.clone(),
            }),
        ),
        (
            "batch",
            RequestBody::WriteBatch(
                raftmap::kv::WriteBatch::from_commands_that_fit(
                    RequestId { session, sequence, acked_below },
                    &[command.clone(), Command::Delete { key: key.clone() }],
                )
                .unwrap(),
            ),
        ),
        ("get", RequestBody::Read(Query::Get { key: key.clone() })),
        ("scan", RequestBody::Stale(Query::Scan(scan))),
        ("status", RequestBody::Status),
    ];
    for (name, body) in asks {
        let request = raftmap::wire::client::Request { id: 5, body };
        save("message", &format!("ask_{name}"), &[&[5], &encode_request(&request).unwrap()]);
    }
    save("message", "pack", &[&[12, 2, 0, 7, 0, 4, 0, 251, 44, 1, 5]]);
    let pairs = vec![Pair { key, value: value.clone(), version: 9 }; 3];
    let index = Index(70_000);
    let leader: SocketAddr = "127.0.0.1:7001".parse().unwrap();
    let answers = [
        ("written", Ok(ResponseBody::Written { index, reply: Reply::Append { version: 9, length: 300 } })),
        ("batch", Ok(ResponseBody::WrittenBatch(vec![(index, Reply::Put { version: 9 }); 2]))),
        ("got", Ok(ResponseBody::Got { index, found: Some(Versioned { value, version: 9 }) })),
        ("page", Ok(ResponseBody::Page { index, page: Page { pairs, more: true } })),
        ("digest", Ok(ResponseBody::Digest { applied: index, digest: [7; 32] })),
        ("not_leader", Err(Refusal::NotLeader { leader: Some((NodeId(2), leader)) })),
        ("too_large", Err(Refusal::TooLarge { what: "key of 9 bytes".into() })),
    ];
    for (name, body) in answers {
        save(
            "message",
            &format!("answer_{name}"),
            &[&[6], &encode_response(&Response { id: 5, body }).unwrap()],
        );
    }
    let owner = SessionOwner([3; 16]);
    let request = kv::Request::Write {
        owner,
        write: Write { id: RequestId { session, sequence, acked_below }, command },
    };
    let mut proposal = Vec::new();
    Proposal { at: LogTime(1000), request }.encode_into(&mut proposal, &Limits::default()).unwrap();
    save("message", "proposal", &[&[9], &proposal]);
}

fn read_snapshots() {
    let (index, key) = (Index(70_000), Bytes::from_static(b"colour"));
    let id = ReadSnapshotId { index, token: 7 };
    let scan = Scan { keys: Keys::prefix("c"), after: Some(key.clone()), limit: 9 };
    let requests = [
        ("keys", ReadSnapshotSelection::Keys(vec![SelectedKey(key.clone()); 2])),
        ("page_back", ReadSnapshotSelection::PageBack(scan)),
    ];
    for (name, read) in requests {
        let body = RequestBody::Read(Query::Snapshot(ReadSnapshotRequest::Read(id, read).into()));
        let bytes = encode_request(&raftmap::wire::client::Request { id: 5, body }).unwrap();
        save("message", &format!("ask_snapshot_{name}"), &[&[5], &bytes]);
    }
    let responses = [
        (
            "values",
            ReadSnapshotResponse::Values(vec![Some(Versioned { value: key.clone(), version: 9 }), None]),
        ),
        ("counted", ReadSnapshotResponse::Counted { pairs: 3, last: Some(key) }),
    ];
    for (name, response) in responses {
        let bytes =
            encode_response(&Response { id: 5, body: Ok(ResponseBody::Snapshot { index, response }) })
                .unwrap();
        save("message", &format!("answer_snapshot_{name}"), &[&[6], &bytes]);
    }
}

fn snapshots() {
    let (fs, dir) = (ModelFs::new(1), Path::new("/data"));
    fs.create_dir_all(dir).unwrap();
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let header =
        SnapshotFileHeader { position: Position::new(8, 2), cluster: ClusterId([7; 16]), membership };
    let mut writer = SnapshotFileWriter::create(fs.clone(), dir, header).unwrap();
    writer.write(b"some content").unwrap();
    let _id = writer.publish().unwrap();
    let file = fs.peek(&dir.join(file_name(Position::new(8, 2)))).unwrap();
    save("snapshot", "file", &[&[0], &file]);
    save("snapshot", "file_cut", &[&[0], &file[..file.len() - 9]]);
    for number in 0..8_u8 {
        save(
            "snapshot",
            &format!("edited_{number}"),
            &[&[1, number, number, 30 * number, 0, number, 1, 70, 0, 9, 2]],
        );
        save(
            "snapshot",
            &format!("received_{number}"),
            &[&[2, number, 9, 20 * number, 0, number % 3, 80, 0, 7, 0]],
        );
        save(
            "snapshot",
            &format!("content_{number}"),
            &[&[3, 10 * number, 0, number, 20 * number, 0, number, 1]],
        );
    }
}

/// Seeds for `config`. Each is a byte for the kind of input, followed by that input.
fn config() {
    for (number, text) in ["64MiB", "17179869183GiB", "never", "4096", "1.5GiB"].iter().enumerate() {
        save("config", &format!("size_{number}"), &[&[0], text.as_bytes()]);
    }
    for (number, text) in ["500ms", "8760h", "2s", "5"].iter().enumerate() {
        save("config", &format!("duration_{number}"), &[&[1], text.as_bytes()]);
    }
    let lists =
        ["1=127.0.0.1:7001", "1=127.0.0.1:7001,2=[::1]:7002", "1=127.0.0.1:1,1=127.0.0.1:2", "0=1.2.3.4:5"];
    for (number, text) in lists.iter().enumerate() {
        save("config", &format!("members_{number}"), &[&[2], text.as_bytes()]);
    }
    let names = ["node/1", "client/alice", "node/007"];
    for (number, role) in names.iter().enumerate() {
        let text = format!("raftmap://00112233445566778899aabbccddeeff/{role}");
        save("config", &format!("name_{number}"), &[&[4], text.as_bytes()]);
    }
    save(
        "config",
        "settings",
        &[
            &[3, 1, 248],
            &50_u64.to_be_bytes(),
            &[248],
            &250_u64.to_be_bytes(),
            &[248],
            &500_u64.to_be_bytes(),
        ],
    );
    (0..6_u8).for_each(|seed| {
        save(
            "config",
            &format!("hello_{seed}"),
            &[&[7, 1, 1, 0, 7, 2, 9, 1, 0, 3], &[b'n'; 20], &[2, 1, seed, 3]],
        )
    });
}

fn certificates() {
    let cluster = "00112233445566778899aabbccddeeff";
    let (node, client) = (format!("raftmap://{cluster}/node/1"), format!("raftmap://{cluster}/client/eve"));
    let other = "https://example.org/node/1".to_owned();
    let cases: [(&str, &[&String]); 5] = [
        ("node", &[&node]),
        ("client", &[&client]),
        ("two_names", &[&node, &client]),
        ("foreign", &[&other]),
        ("nameless", &[]),
    ];
    for (name, uris) in cases {
        let mut params = rcgen::CertificateParams::default();
        params.subject_alt_names =
            uris.iter().map(|uri| rcgen::SanType::URI(uri.as_str().try_into().unwrap())).collect();
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        save("config", &format!("certificate_{name}"), &[&[5], certificate.der()]);
    }
}
