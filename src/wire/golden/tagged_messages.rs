//! The bytes of the messages with tagged fields. Each sample sets every field, so that every tag is pinned.
//!
//! A golden text has a space between fields. Each list begins with the number of its fields and `0000`, the field that no
//! release knows. A field is its tag, its length and its value.

use std::fmt::Debug;

use raftmap_storage::types::{ClusterId, DiskId, Index, NodeId, Position};

use super::{check_request, check_response, hex, sample_status};
use crate::codec::fields::{self, Tagged};
use crate::kv::Limits;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};
use crate::raft::{Incarnation, Leadership};
use crate::wire::addresses::{AddressFault, NodeAddresses, WrongAddress};
use crate::wire::client::{
    ClientHello, Request, RequestBody, ResponseBody, ServerHistory, ServerTiming, ServerWelcome,
    decode_request, decode_response, encode_request,
};
use crate::wire::cluster::{
    BootstrapState, ClusterInfo, ClusterInitRequest, ClusterUuid, InitialMember, RestoredCopy,
    RestoredCopyRequest,
};
use crate::wire::hello::{ClusterIdLocation, MemberHello, NodeProcess, ReceiverInfo};
use crate::wire::members::{MemberRole, MemberStatus, Members, NodeInfo};
use crate::wire::notes::PeerNote;
use crate::wire::protocol::RELEASE;
use crate::wire::quota::{Quota, QuotaSource};
use crate::wire::report::NodeReport;
use crate::wire::roster::{AddressFamilies, ListMismatch, RosterReport};
use crate::wire::sharing::{
    FRAME_HEADER_BYTES, GuestHello, HostViews, HostWelcome, Urgency, ViewWish, decode_answer, encode_answer,
};
use crate::wire::software::{AuthorityId, LoadedAuthorities};
use crate::wire::table_report::MemberTableReport;
use crate::wire::{WireError, tagged};

const DISK: DiskId = DiskId([0xd3; 16]);

fn id() -> ClusterUuid {
    ClusterUuid::from_bytes([0xab; 16])
}

fn address() -> Address {
    "a:1".parse().expect("an address")
}

/// Removes the spaces from `golden`, and writes out `DISK`, `ID` and `HASH`, which is 32 bytes of 7.
fn expand(golden: &str) -> String {
    let golden = golden.replace("DISK", &"d3".repeat(16)).replace("ID", &"ab".repeat(16));
    golden.replace("HASH", &"07".repeat(32)).replace(' ', "")
}

/// Returns the fields that are sent for `value`, in hexadecimal.
fn sent<T: Tagged>(value: &T) -> String {
    hex(&crate::codec::encode(&tagged::fields_of(value).unwrap(), usize::MAX).unwrap())
}

/// Checks the fields of `value`, and that a reader skips those of a later release. Returns the fields in hexadecimal.
#[track_caller]
fn check<T: Tagged + Debug + PartialEq>(value: &T, golden: &str) -> String {
    assert_eq!(sent(value), expand(golden));

    let mut later = tagged::fields_of(value).unwrap();
    later.set(200, &"a later fact").unwrap();
    let bytes = crate::codec::encode(&later, usize::MAX).unwrap();
    assert_eq!(fields::decode::<T>(&bytes, usize::MAX).as_ref(), Ok(value));
    expand(golden)
}

/// Returns a field with a nested struct, in hexadecimal. `before` is `01` for a present `Option` or a list of one.
fn nested(tag: u8, before: &str, fields: &str) -> String {
    let length = crate::codec::encode(&((before.len() + fields.len()) / 2), 9).unwrap();
    format!("{tag:02x}{}{before}{fields}", hex(&length))
}

/// Returns the protocol and the release, which precede the fields of a hello, in hexadecimal.
fn preamble() -> String {
    format!("08{:02x}{}", RELEASE.len(), hex(RELEASE.as_bytes()))
}

/// Checks a whole hello, whose `fields` follow `magic` and the preamble.
#[track_caller]
fn check_hello<T: Debug + PartialEq>(
    hello: T,
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, WireError>,
    (magic, fields): (&[u8], &str),
) {
    assert_eq!(hex(bytes), hex(magic) + &preamble() + fields);
    assert_eq!(decode(bytes), Ok(hello));
    assert!((0..bytes.len()).all(|cut| decode(&bytes[..cut]).is_err()));
    assert!(decode(&[bytes, &[0]].concat()).is_err(), "a byte too many");
}

#[track_caller]
fn check_note(note: PeerNote, golden: &str) {
    let bytes = note.encode().unwrap();
    assert_eq!(hex(&bytes), golden);
    assert_eq!(PeerNote::decode(&bytes), Ok(Some(note)));
}

#[test]
fn a_members_hello_and_its_report_of_tables_have_their_golden_bytes() {
    let process = NodeProcess { id: 7, address: address() };
    let connected = Some((process.clone(), DISK));
    let receiver =
        ReceiverInfo { disk: Some(DISK), known_disk: Some(DISK), address: Some(address()), connected };
    let known = nested(
        15,
        "",
        &check(&receiver, "05 0000 011101DISK 021101DISK 03050103613a31 0416010703613a31DISK"),
    );

    use ClusterIdLocation::{Configuration, Entry, Replacement};
    for (location, code) in [(Entry, 0), (Configuration, 1), (Replacement, 2)] {
        let hello = MemberHello {
            memory: Some(300),
            declines_leadership: true,
            has_log: true,
            bootstrap: [7; 32],
            settings_text: "s".into(),
            cluster_id: Some((id(), location)),
            configured_id: Some(id()),
            parent_id: Some(id()),
            multi_voter_configuration: Some(Position::new(9, 2)),
            receiver: receiver.clone(),
            has_leader: true,
            ..MemberHello::new(ClusterId([0xab; 16]), NodeId(2), DISK, 4, process.clone())
        };
        let golden = format!(
            "11 0000 0110ID 020102 0310DISK 040104 05050703613a31 060401fb2c01 070101 080101 0920HASH 0a020173 \
             0b1201ID0{code} 0c1101ID 0d1101ID 0e03010902 {known} 100101"
        );
        let fields = check(&hello, &golden);
        check_hello(hello.clone(), &hello.encode().unwrap(), MemberHello::decode, (b"", &fields));
        check_note(PeerNote::Handshake(Box::new(hello)), &format!("00{fields}"));
    }

    let report = MemberTableReport {
        base: 5,
        map_bytes: Some(6),
        disk_space: Some(7),
        is_low_on_space: true,
        damaged_at: Some(8),
    };
    let fields = check(&report, "06 0000 010105 02020106 03020107 040101 05020108");
    check_note(PeerNote::Tables(report), &format!("03{fields}"));
}

#[test]
fn a_clients_hello_and_its_welcome_have_their_golden_bytes() {
    let hello = ClientHello::CURRENT;
    check_hello(hello, &hello.encode().unwrap(), ClientHello::decode, (b"", &check(&hello, "01 0000")));

    let timing = ServerTiming { heartbeat_ms: 10, election_min_ms: 50 };
    let leaderships = [(2, 9), (5, 8)].map(|(first, id)| Leadership { first: Index(first), id });
    let history = ServerHistory { restored_from: Some(id()), leaderships: leaderships.into() };
    let golden = format!(
        "06 0000 010107 020103 031101ID {} {}",
        nested(4, "", &check(&timing, "03 0000 01010a 020132")),
        nested(5, "", &check(&history, "03 0000 011101ID 02050202090508")),
    );
    let welcome = ServerWelcome { node: NodeId(7), era: 3, cluster: Some(id()), timing, history };
    let fields = check(&welcome, &golden);
    check_hello(welcome.clone(), &welcome.encode().unwrap(), ServerWelcome::decode, (b"", &fields));

    let notice = welcome.encode_notice().unwrap();
    assert_eq!(hex(&notice), format!("0002{}{fields}", preamble()));
    assert_eq!(ServerWelcome::decode_notice(&notice), Some(welcome));
    assert!(decode_response(&notice).is_err());
}

#[test]
fn a_guests_hello_and_its_answers_have_their_golden_bytes() {
    let wish = ViewWish { layout: 1, urgency: Urgency::Now, slow_reads: 16, generation: 5 };
    let golden =
        format!("03 0000 010101 {}", nested(2, "01", &check(&wish, "05 0000 010101 020103 030110 040105")));
    let hello = GuestHello { may_host: true, view: Some(wish) };
    let magic = [&b"RAFTGUES"[..], &[0; 13]].concat();
    check_hello(hello, &hello.encode().unwrap(), GuestHello::decode, (&magic, &check(&hello, &golden)));

    let views = HostViews { generation: 5, uptime_ms: 6 };
    let golden = format!(
        "05 0000 010102 021101ID 0303010709 {}",
        nested(4, "01", &check(&views, "03 0000 010105 020106"))
    );
    let welcome = HostWelcome { era: 2, cluster_id: Some(id()), directory: Some([7, 9]), views: Some(views) };
    let frame = encode_answer(&Ok(welcome));
    let (header, body) = frame.split_at(FRAME_HEADER_BYTES);
    assert_eq!(header, (body.len() as u32).to_le_bytes());
    check_hello(Ok(welcome), body, decode_answer, (b"RAFTHOST\x01\0\0\0\x02", &check(&welcome, &golden)));

    let refusal = b"\x0f\0\0\0RAFTHOST\x01\0\0\0\x01no";
    assert_eq!(encode_answer(&Err("no".into())), refusal);
    assert_eq!(decode_answer(&refusal[FRAME_HEADER_BYTES..]), Ok(Err("no".into())));
}

#[test]
fn the_welcome_of_a_host_of_an_earlier_release_is_taken_as_a_refusal() {
    let welcome = b"RAFTHOST\x01\0\0\0\0\x01\x02\0\0\0\x010123456789abcdef";
    let Err(WireError::OtherProtocol(other)) = decode_answer(welcome) else { panic!("it is not recognized") };
    assert_eq!(other.release, "0.9.0 or earlier");
}

fn sample_cluster_info() -> ClusterInfo {
    let state = BootstrapState::HasLog;
    ClusterInfo {
        node: 3,
        disk: DISK,
        cluster_id: Some(id()),
        state,
        advises_join: false,
        is_learner: true,
        restored: None,
    }
}

#[test]
fn cluster_info_and_init_messages_have_their_golden_bytes() {
    for (state, code) in [
        (BootstrapState::AwaitsInit, 0),
        (BootstrapState::AwaitsLeader, 2),
        (BootstrapState::Initializing, 3),
        (BootstrapState::HasLog, 4),
        (BootstrapState::Restored, 5),
    ] {
        let info = ClusterInfo { state, ..sample_cluster_info() };
        let fields = check(&info, &format!("06 0000 010103 0210DISK 031101ID 04010{code} 050101"));
        check_response(Ok(ResponseBody::ClusterInfo(info)), &format!("050011{fields}"));
    }

    let member = InitialMember { incarnation: Incarnation { id: NodeId(3), disk: DISK }, address: address() };
    let init = |count| ClusterInitRequest { members: vec![member.clone(); count] };
    let fields = check(&init(1), "02 0000 01160103DISK03613a31");
    check_request(RequestBody::Init(init(1)), &format!("0510{fields}"));
    check_request(RequestBody::InitRestored(RestoredCopyRequest::Found(init(1))), &format!("051a00{fields}"));
    for (count, is_read) in [(MEMBERS_MAX, true), (MEMBERS_MAX + 1, false)] {
        let bytes = encode_request(&Request { id: 5, body: RequestBody::Init(init(count)) }).unwrap();
        assert_eq!(decode_request(&bytes).is_ok(), is_read, "{count} members");
    }
}

#[test]
fn the_messages_about_a_restored_copy_have_their_golden_bytes() {
    let copy = RestoredCopy {
        cluster_id: id(),
        source_cluster_id: None,
        source_end: Position::new(9, 2),
        is_complete: true,
        source_addresses: vec![address()],
    };
    let info = ClusterInfo {
        restored: Some(Box::new(copy)),
        state: BootstrapState::Restored,
        ..sample_cluster_info()
    };
    check(&info, "07 0000 010103 0210DISK 031101ID 040105 050101 061a01ID000902010103613a31");

    let set_aside = RestoredCopyRequest::SetAside { disk: DISK, duplicate_of: None };
    check_request(RequestBody::InitRestored(set_aside), &format!("051a01{DISK}00"));
}

#[test]
fn addresses_have_their_golden_bytes() {
    for (fault, golden) in [
        (AddressFault::OtherNode(7), "020007"),
        (AddressFault::SameId, "0101"),
        (AddressFault::NoAnswer, "0102"),
        (AddressFault::Loopback, "0103"),
    ] {
        let wrong = WrongAddress { node: 2, address: address(), is_advertised: true, fault };
        let list = nested(4, "01", &check(&wrong, &format!("05 0000 010102 020403613a31 030101 04{golden}")));
        let addresses = NodeAddresses {
            advertised: address(),
            is_confirmed: true,
            join: vec![address()],
            wrong: vec![wrong],
        };
        let fields = check(&addresses, &format!("05 0000 010403613a31 020101 03050103613a31 {list}"));
        check_response(Ok(ResponseBody::Addresses(Box::new(addresses))), &format!("050015{fields}"));
    }
}

#[test]
fn a_member_list_has_its_golden_bytes() {
    let role = MemberRole::Joining;
    let member = MemberStatus {
        id: 3,
        disk: Some(DISK),
        role,
        address: Some(address()),
        heard_ms: Some(4),
        matched: 5,
    };
    let list =
        nested(8, "01", &check(&member, "07 0000 010103 021101DISK 030102 04050103613a31 05020104 060105"));
    let members = Members {
        node: 1,
        leader: Some(1),
        level: 2,
        era: 3,
        origin: [7; 32],
        index: 9,
        tolerates: Some(1),
        members: vec![member],
        waits_for: Some("w".into()),
    };
    let golden = format!("0a 0000 010101 02020101 030102 040103 0520HASH 060109 07020101 {list} 0903010177");
    let fields = check(&members, &golden);
    check_response(Ok(ResponseBody::Members(Box::new(members))), &format!("05000b{fields}"));
}

#[test]
fn a_nodes_report_and_its_parts_have_their_golden_bytes() {
    let info = NodeInfo {
        waits_for: Some("w".into()),
        forgot: Some("f".into()),
        removed: vec![3],
        revoked: vec![[7; 32]],
        limits: Some(Limits { key_bytes: 1, value_bytes: 2, sessions: 3, session_ttl_ms: 4, window: 5 }),
        disk: DISK,
    };
    let info_fields =
        check(&info, "07 0000 0103010177 0203010166 03020103 042101HASH 0506010102030405 0610DISK");
    check_response(Ok(ResponseBody::NodeInfo(Box::new(info.clone()))), &format!("050010{info_fields}"));

    let set_by = Some(QuotaSource::Process { memory: 6 });
    let quota = Quota { used: 7, limit: Some(8), set: Some(9), automatic: Some(8), set_by };
    let quota_fields = check(&quota, "06 0000 010107 02020108 03020109 04020108 0503010206");
    check_response(Ok(ResponseBody::Quota(quota)), &format!("050012{quota_fields}"));

    let roster = RosterReport {
        mismatches: vec![ListMismatch::UnlistedVoter(3), ListMismatch::NotAMember(4)],
        unreached: vec![3],
        impaired: vec![5],
        displaced: vec![6],
        found_at_address: vec![2],
        families: Some(AddressFamilies::Both),
    };
    let ca = AuthorityId::of_key([1; 32]);
    let authorities = LoadedAuthorities { issuer: Some(ca), trusted: vec![ca], waits_for: vec![3] };
    let wrong =
        WrongAddress { node: 2, address: address(), is_advertised: true, fault: AddressFault::SameId };

    let golden = format!(
        "0a 0000 011a01066c656164657202010103040506070108090a0b0c0d0e0f01 {} 03050101016107 {} {} 06020172 {} {} {}",
        nested(2, "01", &sent(&sample_cluster_info())),
        nested(4, "01", &info_fields),
        nested(5, "01", &sent(&wrong)),
        nested(7, "", &quota_fields),
        nested(8, "", &check(&roster, "07 0000 01050200030104 02020103 03020105 04020106 05020102 06020102")),
        nested(9, "01", &check(&authorities, "04 0000 010601fc01010101 020601fc01010101 03020103")),
    );
    let report = NodeReport {
        status: sample_status(),
        cluster_info: Some(sample_cluster_info()),
        metrics: Some([("a", 7)].into_iter().collect()),
        node_info: Some(info),
        members: None,
        wrong_addresses: vec![wrong],
        release: "r".into(),
        quota,
        roster,
        authorities: Some(authorities),
    };
    let fields = check(&report, &golden);
    check_response(Ok(ResponseBody::Report(Box::new(report))), &format!("050019{fields}"));
}
