//! The bytes of every message. Only a new tagged field or a new variant leaves the protocol number as it is. The messages with
//! tagged fields are in `tagged_messages`.

mod tagged_messages;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{
    ClusterId, DiskId, Entry, Index, NodeId, Position, SnapshotId, StaticMembership, Term,
};

use super::WireError;
use super::client::{
    NodeStatus, Query, Refusal, Request, RequestBody, Response, ResponseBody, decode_request,
    decode_response, encode_request, encode_response,
};
use super::cluster::CommittedEntryFingerprint;
use super::notes::PeerNote;
use super::peer::{self, SnapshotAnnouncement};
use crate::kv::{
    AbortReason, Aborted, Command, Condition, ConditionalSelect, KeyChange, Keys, MirrorLoadProgress, Page,
    Pair, ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection, Reply, RequestId,
    Scan, SelectResult, SelectTarget, SelectedKey, SessionId, Transact, Transacted, Transaction, Versioned,
    WatchRequest, WatchResponse, WithTtl, Write,
};
use crate::raft::membership::configuration::Configuration;
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::{
    Append, AppendOutcome, Greeting, Incarnation, Message, MessageBody, NodeRunId, RememberedPeerProgress,
    Testimony, Witnessed,
};

const SEEN: Witnessed =
    Witnessed { run: NodeRunId { count: 6, mark: 5 }, held: Position { index: Index(8), term: Term(2) } };

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[track_caller]
fn check_message(body: MessageBody, golden: &str) {
    let message = Message { term: Term(3), body };
    let bytes = peer::encode(&message).expect("encodes").expect("is sent between members");
    assert_eq!(hex(&bytes), golden);
    assert_eq!(peer::decode(&bytes), Ok(message));
    for cut in 0..bytes.len() {
        assert!(peer::decode(&bytes.slice(..cut)).is_err(), "cut at {cut}");
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(peer::decode(&longer.into()).is_err(), "a byte too many");
}

#[track_caller]
fn check_request(body: RequestBody, golden: &str) {
    let request = Request { id: 5, body };
    let bytes = encode_request(&request).expect("encodes");
    assert_eq!(hex(&bytes), golden);
    assert_eq!(decode_request(&bytes), Ok(request));
    for cut in 0..bytes.len() {
        assert!(decode_request(&bytes[..cut]).is_err(), "cut at {cut}");
    }
}

#[track_caller]
fn check_response(body: Result<ResponseBody, Refusal>, golden: &str) {
    let response = Response { id: 5, body };
    let bytes = encode_response(&response).expect("encodes");
    assert_eq!(hex(&bytes), golden);
    assert_eq!(decode_response(&bytes), Ok(response));
    for cut in 0..bytes.len() {
        assert!(decode_response(&bytes[..cut]).is_err(), "cut at {cut}");
    }
}

fn sample_append() -> MessageBody {
    let entries = vec![
        Entry::new(Position::new(8, 2), Bytes::from_static(b"old")),
        Entry::new(Position::new(9, 3), Bytes::from_static(b"")),
    ];
    MessageBody::Append(Append { number: 4, prev: Position::new(7, 2), commit: Index(6), entries })
}

#[test]
fn raft_messages_have_their_golden_bytes() {
    check_message(MessageBody::PreVote { last: Position::new(9, 2) }, "0400000003000902");
    check_message(MessageBody::PreVoteReply { granted: true }, "03000000030101");
    check_message(MessageBody::Vote { last: Position::new(9, 2), transfer: false }, "050000000302090200");
    check_message(MessageBody::VoteReply { granted: false }, "03000000030300");
    check_message(sample_append(), "150000000304040702060202fcdc60d94b0303fc68424fbf006f6c64");
    check_message(
        MessageBody::AppendReply(AppendOutcome::Accepted { matched: Index(9), full: false }),
        "0400000003050900",
    );
    let conflict = Some(Position::new(4, 1));
    let rejected = AppendOutcome::Rejected { number: 4, prev: Index(7), last: Index(5), conflict };
    check_message(MessageBody::AppendReply(rejected), "080000000306040705010401");
    check_message(
        MessageBody::Heartbeat { commit: Index(300), round: 70_000 },
        "0a0000000307fb2c01fc70110100",
    );
    check_message(MessageBody::HeartbeatReply { round: 70_000, stuck: true }, "080000000308fc7011010001");
    check_message(MessageBody::TimeoutNow, "020000000309");
    let leadership = Some(crate::raft::Leadership { first: Index(4), id: 6 });
    check_message(
        MessageBody::CompareLog { nonce: 7, index: Index(9), leadership },
        "07000000030c0709010406",
    );
    check_message(MessageBody::LogCompared { nonce: 7, leadership }, "06000000030d07010406");
    check_message(
        MessageBody::GreetingRequest { start: NodeRunId { count: 7, mark: 5 } },
        "04000000030a0705",
    );
    let voters = vec![Incarnation { id: NodeId(1), disk: DiskId([0xd1; 16]) }];
    let known =
        Some(RememberedPeerProgress { followed: true, term: Term(3), voted: Term(2), held: Index(9) });
    let greeting = Greeting {
        to: NodeRunId { count: 7, mark: 5 },
        last: Position::new(9, 2),
        voters,
        known,
        testimony: None,
    };
    check_message(
        MessageBody::Greeting(Box::new(greeting.clone())),
        "1e000000030b070509020101d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1010103020900",
    );
    let testimony = Some(Testimony {
        seen: SEEN,
        is_intact: true,
        run: Some(NodeRunId { count: 1, mark: 2 }),
        last_leadership: leadership,
        last_checksum: Some(0x0a),
    });
    check_message(
        MessageBody::Greeting(Box::new(Greeting { testimony, ..greeting })),
        "2b000000030b070509020101d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d10101030209010605080201010102010406010a",
    );
}

#[test]
fn large_entry_payloads_are_encoded_in_order_without_a_copy() {
    let payloads = [3, 5_000, 6_000, 0, 7].map(|length| Bytes::from(vec![length as u8; length]));
    let entries: Vec<Entry> = (8..)
        .zip(&payloads)
        .map(|(index, payload)| Entry::new(Position::new(index, 2), payload.clone()))
        .collect();
    let body =
        MessageBody::Append(Append { number: 4, prev: Position::new(7, 2), commit: Index(6), entries });
    let message = Message { term: Term(3), body };
    let parts = peer::encode_message_in_parts(&message).expect("encodes").expect("is sent");
    for large in &payloads[1..3] {
        assert!(
            parts.iter().any(|part| part.as_ptr() == large.as_ptr()),
            "{} bytes were copied",
            large.len()
        );
    }
    assert_eq!(peer::decode(&parts.concat().into()), Ok(message));
}

#[test]
fn an_entry_with_a_wrong_checksum_fails_to_decode() {
    let bytes =
        peer::encode(&Message { term: Term(3), body: sample_append() }).expect("encodes").expect("is sent");
    let mut damaged = bytes.to_vec();
    let at = damaged.len() - 1;
    damaged[at] ^= 1;
    assert_eq!(peer::decode(&damaged.into()), Err(WireError::DamagedEntry { index: 8 }));
}

#[test]
fn an_install_snapshot_message_has_no_wire_encoding() {
    let snapshot = SnapshotId { position: Position::new(1, 1), length: 1, digest: [0; 32] };
    let body = MessageBody::InstallSnapshot {
        snapshot,
        configuration: Arc::new(Configuration::from_bootstrap_voters(&BTreeSet::new())),
    };
    assert_eq!(peer::encode(&Message { term: Term(1), body }), Ok(None));
}

#[test]
fn the_snapshot_announcement_has_its_golden_bytes() {
    let announcement = SnapshotAnnouncement {
        term: Term(3),
        snapshot: SnapshotId { position: Position::new(9, 2), length: 1_000, digest: [6; 32] },
        membership: StaticMembership { voters: [NodeId(1), NodeId(2)].into() },
    };
    let bytes = announcement.encode().expect("encodes");
    assert_eq!(
        hex(&bytes),
        "030902fbe8030606060606060606060606060606060606060606060606060606060606060606020102"
    );
    assert_eq!(SnapshotAnnouncement::decode(&bytes), Ok(announcement.clone()));
    for (changes_after, more) in [(None, &[][..]), (Some(7), &[7])] {
        let offer = super::peer::SnapshotTransferOffer { announcement: announcement.clone(), changes_after };
        let bytes = [&bytes, more].concat();
        assert_eq!(offer.encode().expect("encodes"), bytes);
        assert_eq!(super::peer::SnapshotTransferOffer::decode(&bytes), Ok(offer));
    }
    assert!(
        super::peer::SnapshotTransferOffer::decode(&[&bytes[..], &[2, 7]].concat()).is_err(),
        "a byte too many"
    );
}

#[test]
fn write_batches_and_their_responses_have_their_golden_bytes() {
    let commands = [Command::Put { key: "k".into(), value: "v".into() }, Command::Delete { key: "d".into() }];
    let first = RequestId { session: SessionId(7), sequence: 2, acked_below: 1 };
    let batch = crate::kv::WriteBatch::from_commands_that_fit(first, &commands).expect("two commands");
    check_request(RequestBody::WriteBatch(batch), "05120702010800016b0176020164");
    let results = vec![(Index(8), Reply::Put { version: 8 }), (Index(9), Reply::Delete { existed: true })];
    check_response(Ok(ResponseBody::WrittenBatch(results)), "05001302080008090201");

    use crate::kv::{AbortReason, Aborted, Transacted, Transaction};
    let transactions = [Transaction::new().add("n", 1), Transaction::new()];
    let batch =
        crate::kv::WriteBatch::from_transactions_that_fit(first, &transactions).expect("two transactions");
    check_request(RequestBody::WriteBatch(batch), "05120702010b04000103016e0200040000");
    let done = Ok(Transacted::Done { version: 8, number: 1 });
    let results = vec![(Index(8), done), (Index(9), Err(Aborted { step: 2, why: AbortReason::Overflow }))];
    check_response(Ok(ResponseBody::TransactedBatch(results)), "05001602080000080209010201");
}

#[test]
fn a_stamped_read_has_its_golden_bytes() {
    use raftmap_storage::types::{DiskId, NodeId, Term};

    let voter = crate::raft::Incarnation { id: NodeId(2), disk: DiskId([0xd1; 16]) };
    let stamp = crate::raft::ReadStamp { voter, term: Term(7) };
    check_request(
        RequestBody::StampedRead { stamp, query: Query::Len },
        "051602d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d10702",
    );
}

#[test]
fn turn_requests_and_responses_have_their_golden_bytes() {
    use super::turn::{TransactionTurnId, TransactionTurnKeys, TransactionTurnRequest};
    use crate::kv::{Keys, SelectedKey, Transact, Transaction};

    let ticket = TransactionTurnId(9);
    let turn = |request: TransactionTurnRequest| RequestBody::Turn(request.into());
    let cover = TransactionTurnKeys { keys: vec![SelectedKey("k".into())], ranges: vec![Keys::prefix("p")] };
    let id = crate::kv::RequestId { session: crate::kv::SessionId(1), sequence: 2, acked_below: 2 };
    check_request(RequestBody::ReadAtLeader { at_least: Index(7), query: Query::Len }, "05140702");
    check_request(
        turn(TransactionTurnRequest::Take { turn_id: ticket, keys: cover, length_ms: 100 }),
        "0515000901016b0100017064",
    );
    check_request(
        turn(TransactionTurnRequest::Commit {
            turn_id: ticket,
            transact: Transact { id, transaction: Transaction::new() },
        }),
        "051501090102020000",
    );
    check_request(turn(TransactionTurnRequest::End(ticket)), "05150209");
    check_response(Ok(ResponseBody::Queued), "050017");
}

#[test]
fn quota_messages_have_their_golden_bytes() {
    check_request(RequestBody::Quota, "0511");
    check_request(RequestBody::AdminRequest(AdminRequest::Quota(Some(9))), "050b050109");
    check_request(RequestBody::AdminRequest(AdminRequest::Quota(None)), "050b0500");
    let at_quota = |set_by| Refusal::AtQuota { used: 7, quota: 8, set_by };
    check_response(Err(at_quota(super::quota::QuotaSource::Setting)), "05010d070800");
    check_response(Err(at_quota(super::quota::QuotaSource::Member { id: 3, memory: 9 })), "05010d0708010309");
    check_response(Err(at_quota(super::quota::QuotaSource::Process { memory: 9 })), "05010d07080209");
    check_response(
        Err(at_quota(super::quota::QuotaSource::Disk { id: Some(2), space: 9 })),
        "05010d070803010209",
    );
    check_response(Err(at_quota(super::quota::QuotaSource::Ttls)), "05010d070804");
    check_response(Err(at_quota(super::quota::QuotaSource::merge(Some(2), 8, 7))), "05010d07080501020807");
    check_response(Err(Refusal::NoDescriptors), "05010e");
    check_response(Err(Refusal::NotServing { leader: None, why: "w".into() }), "05010f000177");
    check_response(Err(Refusal::Leaderless { why: "w".into() }), "0501110177");
    let short = Refusal::ShortOfSpace { members: [2, 3, 0], space: 8, needed: 7, is_full: true };
    check_response(Err(short), "050110020300080701");
    let key = Bytes::from_static(b"k");
    check_response(Err(Refusal::PermissionDenied { key, is_range: false, is_write: true }), "05010c016b0001");
}

#[test]
fn notes_between_peers_have_their_golden_bytes() {
    let check = |note: PeerNote, golden: &str| {
        let bytes = note.encode().expect("encodes");
        assert_eq!(hex(&bytes), golden);
        assert_eq!(PeerNote::decode(&bytes), Ok(Some(note)));
        assert!((0..bytes.len()).all(|cut| PeerNote::decode(&bytes[..cut]).is_err()));
        assert!(PeerNote::decode(&[&bytes[..], &[0]].concat()).is_err(), "a byte too many");
    };
    let mark = CommittedEntryFingerprint { position: Position::new(9, 2), checksum: 0x0A0B_0C0D };
    check(PeerNote::Health(super::health::MemberHealth::Sound), "0400");
    check(PeerNote::Health(super::health::MemberHealth::Impaired), "0401");
    check(PeerNote::Health(super::health::MemberHealth::Full), "0402");
    let member = Incarnation { id: NodeId(1), disk: DiskId([0xd1; 16]) };
    check(PeerNote::Time(super::notes::TimeNote::Question { asked_at_ms: 9 }), "060009");
    let reading =
        super::notes::ClockReading { boot: super::notes::BootId([0xb0; 16]), uptime_ms: 7, wall_ms: 3 };
    check(
        PeerNote::Time(super::notes::TimeNote::Answer { asked_at_ms: 9, reading }),
        "060109b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b00703",
    );
    check(PeerNote::Witnessed(vec![(member, SEEN)]), "050101d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d106050802");
    check(PeerNote::CompareMark(mark), "010902fc0d0c0b0a");
    check(PeerNote::MarkCompared { mark, is_absent: false, leader_term: None }, "020902fc0d0c0b0a0000");
    check(
        PeerNote::MarkCompared { mark, is_absent: true, leader_term: Some(Term(3)) },
        "020902fc0d0c0b0a010103",
    );
    assert_eq!(PeerNote::decode(b"\x07a later note"), Ok(None));
}

#[test]
fn client_requests_have_their_golden_bytes() {
    check_request(RequestBody::Open, "0500");
    check_request(RequestBody::Close { session: SessionId(7) }, "050107");
    let cancelled = crate::kv::RequestId { session: SessionId(7), sequence: 2, acked_below: 1 };
    check_request(RequestBody::Cancel(cancelled), "0518070201");
    let command = Command::Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v") };
    let write = RequestBody::Write(Write {
        id: RequestId { session: SessionId(7), sequence: 2, acked_below: 1 },
        command,
    });
    check_request(write, "050207020100016b0176");
    check_request(RequestBody::Read(Query::Get { key: Bytes::from_static(b"k") }), "050300016b");
    let scan = Scan { keys: Keys::Prefix(Bytes::from_static(b"k")), after: None, limit: 10 };
    check_request(RequestBody::Stale(Query::Scan(scan)), "05040100016b000a");
    check_request(RequestBody::Read(Query::Len), "050302");
    check_request(RequestBody::Status, "0505");
    check_request(RequestBody::Metrics, "0507");
    check_request(RequestBody::Image { at_least: Index(9) }, "050809");
    check_request(RequestBody::Part { image: 1, offset: 2 }, "05090102");
    check_request(RequestBody::Digest, "0506");
    check_request(RequestBody::Members, "050a");
    check_request(RequestBody::NodeInfo, "050e");
    check_request(RequestBody::ClusterInfo, "050f");
    check_request(RequestBody::Addresses, "0513");
    check_request(RequestBody::Report, "0519");
    let joiner = JoinRequest {
        incarnation: Incarnation { id: NodeId(3), disk: DiskId([0xd3; 16]) },
        address: "a:1".parse().expect("an address"),
        wanted_role: JoinerWantedRole::Vote { replacing: Some(NodeId(1)) },
        origin: None,
    };
    let golden = format!("050b0003{}03613a31", "d3".repeat(16));
    check_request(
        RequestBody::AdminRequest(AdminRequest::Join(joiner.clone())),
        &format!("{golden}00010100"),
    );
    let copy = JoinRequest { wanted_role: JoinerWantedRole::Copy, origin: Some([7; 32]), ..joiner };
    check_request(
        RequestBody::AdminRequest(AdminRequest::Join(copy)),
        &format!("{golden}0101{}", "07".repeat(32)),
    );
    check_request(RequestBody::AdminRequest(AdminRequest::Remove(NodeId(3))), "050b0103");
    check_request(RequestBody::AdminRequest(AdminRequest::Allow(NodeId(3))), "050b0203");
    check_request(RequestBody::AdminRequest(AdminRequest::Lead(Some(NodeId(3)))), "050b030103");
    check_request(RequestBody::AdminRequest(AdminRequest::Lead(None)), "050b0300");
    check_request(
        RequestBody::AdminRequest(AdminRequest::Revoke([7; 32])),
        &format!("050b04{}", "07".repeat(32)),
    );
}

#[test]
fn client_responses_have_their_golden_bytes() {
    let index = Index(9);
    check_response(Ok(ResponseBody::Opened { session: SessionId(7) }), "05000007");
    check_response(Ok(ResponseBody::Closed), "050001");
    check_response(Ok(ResponseBody::Cancelled { index: Index(9) }), "05001809");
    check_response(Ok(ResponseBody::Written { index, reply: Reply::Put { version: 9 } }), "050002090009");
    let found = Some(Versioned { value: Bytes::from_static(b"v"), version: 8 });
    check_response(Ok(ResponseBody::Got { index, found }), "0500030901017608");
    let pair = Pair { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v"), version: 8 };
    check_response(
        Ok(ResponseBody::Page { index, page: Page { pairs: vec![pair], more: true } }),
        "0500040901016b01760801",
    );
    check_response(Ok(ResponseBody::Len { index, pairs: 3 }), "0500050903");
    check_response(
        Ok(ResponseBody::Status(Box::new(sample_status()))),
        "05000601066c656164657202010103040506070108090a0b0c0d0e0f01",
    );
    check_response(
        Ok(ResponseBody::Digest { applied: index, digest: [7; 32] }),
        "050007090707070707070707070707070707070707070707070707070707070707070707",
    );
    check_response(Ok(ResponseBody::Metrics([("a", 7)].into_iter().collect())), "05000801016107");
    let membership = StaticMembership { voters: [NodeId(1)].into() };
    let position = Position::new(9, 2);
    let cluster = ClusterId([7; 16]);
    check_response(
        Ok(ResponseBody::Image {
            image: 1,
            position,
            cluster,
            membership,
            configuration: Bytes::from_static(b"r"),
            fields: Bytes::from_static(b"f"),
        }),
        "05000901090207070707070707070707070707070707010101720166",
    );
    check_response(Ok(ResponseBody::Part { bytes: Bytes::from_static(b"xy"), last: true }), "05000a02787901");
    let leader = Some((NodeId(2), ([127, 0, 0, 1], 7002).into()));
    check_response(Err(Refusal::NotLeader { leader }), "0501000102007f000001fb5a1b");
    check_response(Err(Refusal::NotLeader { leader: None }), "05010000");
    check_response(Err(Refusal::Busy), "050101");
    check_response(Err(Refusal::NoSpace), "050102");
    check_response(Err(Refusal::TooLarge { what: "w".into() }), "0501030177");
    check_response(Err(Refusal::SessionExpired), "050104");
    check_response(Err(Refusal::SessionTableFull), "050105");
    check_response(Err(Refusal::BadRequest { what: "w".into() }), "0501060177");
    check_response(Err(Refusal::Lost), "050107");
    check_response(Err(Refusal::Stopping), "050108");
    check_response(Err(Refusal::NotAllowed), "05010a");
    check_response(Err(Refusal::Unsupported { why: "w".into() }), "05010b0177");
    check_response(Err(Refusal::Damaged { why: "w".into() }), "0501120177");
}

#[test]
fn transactions_and_atomic_reads_have_their_golden_bytes() {
    let transaction = Transaction::new().when(Condition::at("k", 9)).put("k", "v");
    let transact =
        Transact { id: RequestId { session: SessionId(7), sequence: 2, acked_below: 1 }, transaction };
    check_request(RequestBody::Transact(transact), "050c0702010100016b090100016b017600");
    let conditions = vec![Condition::present("k")];
    let keys = SelectTarget::Keys(vec![SelectedKey(Bytes::from_static(b"k"))]);
    let select = ConditionalSelect { conditions: conditions.clone(), wanted: keys };
    check_request(RequestBody::Read(Query::Select(select)), "0503030101016b0001016b");
    let page = SelectTarget::Page(Scan { limit: 9, ..Scan::prefix("k") });
    check_request(
        RequestBody::Read(Query::Select(ConditionalSelect { conditions, wanted: page })),
        "0503030101016b0100016b0009",
    );
    let scan = || Scan { limit: 9, ..Scan::prefix("k") };
    for (wanted, bytes) in [
        (SelectTarget::PageBack(scan()), "050303000300016b0009"),
        (SelectTarget::KeyPage(scan()), "050303000400016b0009"),
        (SelectTarget::Outlines(scan()), "050303000500016b0009"),
    ] {
        let select = ConditionalSelect { conditions: Vec::new(), wanted };
        check_request(RequestBody::Read(Query::Select(select)), bytes);
    }
    let index = Index(9);
    let done = Ok(Transacted::Done { version: 9, number: 1 });
    check_response(Ok(ResponseBody::Transacted { index, result: done }), "05000d0900000902");
    let undone = Err(Aborted { step: 1, why: AbortReason::NoNumber });
    check_response(Ok(ResponseBody::Transacted { index, result: undone }), "05000d09010100");
    let found = Some(Versioned { value: Bytes::from_static(b"v"), version: 8 });
    let selected = SelectResult::Values(vec![found, None]);
    check_response(Ok(ResponseBody::Selected { index, selected }), "05000e0900020101760800");
    check_response(
        Ok(ResponseBody::Selected { index, selected: SelectResult::Page(Page::default()) }),
        "05000e09010000",
    );
    check_response(Ok(ResponseBody::Selected { index, selected: SelectResult::Unmet }), "05000e0902");
    check_response(Ok(ResponseBody::Selected { index, selected: SelectResult::TooLong }), "05000e0903");
}

#[test]
fn admin_responses_have_their_golden_bytes() {
    check_response(Ok(ResponseBody::Granted), "05000c");
    let disk = DiskId([0xd3; 16]);
    let address = "a".into();
    for (refusal, golden) in [
        (AdminError::NotLeader { leader: Some(NodeId(2)) }, "000102".into()),
        (AdminError::UnderWay { waits_for: "w".into() }, "010177".into()),
        (AdminError::NoMajority { heard: vec![NodeId(1), NodeId(2)] }, "02020102".into()),
        (AdminError::LastVoter, "03".into()),
        (AdminError::Taken { address, heard_ms: 7 }, "04016107".into()),
        (AdminError::Retired { disk, is_vacant: true }, format!("05{}01", "d3".repeat(16))),
        (AdminError::Closed { id: NodeId(3) }, "0603".into()),
        (AdminError::Foreign, "07".into()),
        (AdminError::Refused("w".into()), "080177".into()),
    ] {
        check_response(Err(Refusal::AdminRequest(refusal)), &format!("050109{golden}"));
    }
}

#[test]
fn watch_and_ttl_messages_have_their_golden_bytes() {
    let watch = WatchRequest {
        keys: Keys::prefix("p"),
        after: 7,
        through: MirrorLoadProgress::Key("q".into()),
        wait_ms: 9,
        awaits_job: true,
    };
    check_request(
        RequestBody::Read(Query::Entry { watch: watch.clone().into(), skip: 3 }),
        "05030500017007010171090103",
    );
    check_request(
        RequestBody::ReadAt { at_least: Index(6), query: Query::WatchRequest(watch.into()) },
        "050d0604000170070101710901",
    );
    let changed = |value, expired| KeyChange { index: 8, key: "k".into(), value, expired };
    let changes = vec![changed(Some("v".into()), false), changed(None, true)];
    let watch_response = WatchResponse { after: 7, index: 9, changes, page: Some(Page::default()) };
    check_response(
        Ok(ResponseBody::WatchResponse(watch_response.into())),
        "05000f07090208016b0101760008016b0001010000",
    );

    let select = ConditionalSelect {
        conditions: Vec::new(),
        wanted: SelectTarget::Ttls(vec![SelectedKey("k".into())]),
    };
    check_request(RequestBody::Read(Query::Select(select)), "050303000201016b");
    let living = WithTtl {
        found: Versioned { value: "v".into(), version: 2 },
        left: Some(std::time::Duration::from_secs(3)),
    };
    let selected = SelectResult::Ttls(vec![Some(living), None]);
    check_response(Ok(ResponseBody::Selected { index: Index(4), selected }), "05000e0404020101760201030000");
    let transaction = Transaction::new().replace("k", "v");
    check_request(
        RequestBody::Transact(Transact {
            id: RequestId { session: SessionId(2), sequence: 3, acked_below: 1 },
            transaction,
        }),
        "050c020301000107016b0176",
    );
}

fn sample_status() -> NodeStatus {
    NodeStatus {
        id: NodeId(1),
        role: "leader".into(),
        term: Term(2),
        leader: Some(NodeId(1)),
        last: Index(3),
        committed: Index(4),
        applied: Index(5),
        durable: Index(6),
        raft_state_bytes: 7,
        max_raft_state: Some(8),
        disk_bytes: 9,
        snapshot: Index(10),
        fsync_p50_us: 11,
        fsync_p99_us: 12,
        syncs: 13,
        pairs: 14,
        sessions: 15,
        no_space: true,
    }
}

#[test]
fn read_snapshot_messages_have_their_golden_bytes() {
    let id = ReadSnapshotId { index: Index(6), token: 7 };
    let scan = || Scan { keys: Keys::prefix("p"), after: Some("q".into()), limit: 9 };
    for (request, golden) in [
        (ReadSnapshotRequest::Open { token: 7 }, "0007"),
        (
            ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Keys(vec![SelectedKey("k".into())])),
            "0106070001016b",
        ),
        (ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Page(scan())), "0106070100017001017109"),
        (ReadSnapshotRequest::Read(id, ReadSnapshotSelection::PageBack(scan())), "0106070200017001017109"),
        (ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Count(scan())), "0106070300017001017109"),
        (ReadSnapshotRequest::Read(id, ReadSnapshotSelection::KeyPage(scan())), "0106070400017001017109"),
        (
            ReadSnapshotRequest::Read(id, ReadSnapshotSelection::PageWithTtls(scan())),
            "0106070500017001017109",
        ),
        (
            ReadSnapshotRequest::Read(id, ReadSnapshotSelection::Ttls(vec![SelectedKey("k".into())])),
            "0106070601016b",
        ),
        (ReadSnapshotRequest::Close(id), "020607"),
    ] {
        let body = RequestBody::Read(Query::Snapshot(request.into()));
        check_request(body, &format!("050306{golden}"));
    }
    for (response, golden) in [
        (ReadSnapshotResponse::Opened, "00"),
        (ReadSnapshotResponse::TooMany, "01"),
        (ReadSnapshotResponse::Gone, "02"),
        (
            ReadSnapshotResponse::Values(vec![Some(Versioned { value: "v".into(), version: 2 }), None]),
            "03020101760200",
        ),
        (ReadSnapshotResponse::TooLong, "04"),
        (ReadSnapshotResponse::Page(Page::default()), "050000"),
        (ReadSnapshotResponse::Counted { pairs: 3, last: Some("k".into()) }, "060301016b"),
        (
            ReadSnapshotResponse::PageWithTtls { page: Page::default(), ttls_ms: vec![Some(9), None] },
            "07000002010900",
        ),
        (ReadSnapshotResponse::Ttls(vec![None]), "080100"),
    ] {
        check_response(
            Ok(ResponseBody::Snapshot { index: Index(6), response }),
            &format!("05001406{golden}"),
        );
    }
}
