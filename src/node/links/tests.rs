//! What members are let in, and what becomes of their snapshots.

use std::path::PathBuf;

use raftmap_net::Class;
use raftmap_storage::model::{self, ModelFs};
use raftmap_storage::snapshot::{Header, Writer};
use raftmap_storage::types::{ClusterId, Entry, Index, Membership, Position, Term};

use super::*;
use crate::kv::{
    Command, KEY_BYTES_MAX, Limits, Page, Pair, SessionId, StateMachine, VALUE_BYTES_MAX, Write,
};
use crate::node::fault::Fault;
use crate::node::shared::Rosters;
use crate::raft::Append;
use crate::raft::roster::Roster;
use crate::raft::{Body, Message};
use crate::wire::client::{Answer, Ask, Request, Response, encode_request, encode_response};
use crate::wire::hello::DiskMark;
use crate::wire::peer::Announcement;
use raftmap_storage::snapshot::Reader;
use raftmap_storage::types::DiskId;
use std::path::Path;

const CLUSTER: ClusterId = ClusterId([1; 16]);

/// A snapshot file of node 2, and what node 1 hears about it.
fn offered() -> (SnapshotOffer, Bytes) {
    let (fs, dir) = (ModelFs::new(2), Path::new("/theirs"));
    fs.create_dir_all(dir).unwrap();
    let mut map = StateMachine::new(Limits::default());
    (1..=5).for_each(|at| map.skip(Position::new(at, 1)));
    let membership = Membership { voters: [NodeId(1), NodeId(2)].into() };
    let header = Header { position: map.applied(), cluster: CLUSTER, membership: membership.clone() };
    let mut writer = Writer::create(fs.clone(), dir, header).unwrap();
    map.image().chunks().for_each(|chunk| writer.write(&chunk).unwrap());
    let snapshot = writer.publish().unwrap();
    let announcement = Announcement { term: Term(2), snapshot, membership }.encode().unwrap();
    let body = Reader::open(&fs, dir, &snapshot).unwrap().raw();
    (SnapshotOffer { peer: 2, announcement, length: snapshot.length }, body)
}

fn peer_input(fs: &ModelFs) -> PeerInput<ModelFs> {
    let dir = PathBuf::from("/ours");
    let identity = raftmap_storage::Identity { cluster: CLUSTER, node: NodeId(1) };
    let options = raftmap_storage::Options::new(Some(1_000), 512);
    let (wal, recovered) = raftmap_storage::open(fs.clone(), &dir, identity, options).unwrap();
    let hello = Hello {
        protocol_min: 1,
        protocol_max: 1,
        features: 0,
        cluster: CLUSTER,
        node: NodeId(1),
        disk: recovered.disk_id,
        boot: 1,
        group: 0,
        bootstrap: [0; 32],
        terms: String::new(),
    };
    let others = Arc::new(Others::load(fs.clone(), &dir, wal.guard()));
    let arrivals = Arrivals::new(fs.clone(), dir, CLUSTER);
    PeerInput { shared: Arc::default(), hello, was_empty: true, others, arrivals, guard: wal.guard() }
}

fn receive(input: &PeerInput<ModelFs>, offer: &SnapshotOffer, body: &Bytes) -> Result<(), String> {
    let accept = input.snapshot(offer.clone())?;
    let mut writer = accept.writer;
    writer.chunk(body.slice(usize::try_from(accept.offset).unwrap()..))?;
    writer.finish()
}

/// An answer of a disk that was replaced must not count for the one that came in its place.
#[tokio::test]
async fn a_message_comes_from_the_disk_of_its_connection() {
    let input = peer_input(&ModelFs::new(7));
    let address = ([127, 0, 0, 1], 7002).into();
    let mut seats = Vec::new();
    for disk in [DiskId([3; 16]), DiskId([4; 16])] {
        let hello = Hello { node: NodeId(2), disk, ..input.hello.clone() }.knowing(Some(input.hello.disk));
        input.connected(2, address, hello.encode().unwrap());
        let message = Message { term: Term(1), body: Body::Heartbeat { commit: Index(1), round: 1 } };
        let payload = peer::encode(&message).unwrap().unwrap();
        let credit = raftmap_net::Credit::default();
        let frame = Event::Frame { peer: 2, class: Class::Urgent, kind: KIND_RAFT, payload, credit };
        input.event(frame).unwrap();
        input.event(Event::Disconnected { peer: 2 }).unwrap();
        let seat = Seat { id: NodeId(2), disk };
        let knows = Some(DiskMark::of(input.hello.disk));
        seats.push(format!(
            "{:?}",
            Input::Met(Met { seat, speaks: 1, requires: 1, begun: true, knows, remembers: false, address })
        ));
        seats.push(format!("{:?}", Input::Peer { from: seat, message }));
    }
    let inputs = input.shared.inbox.drain().unwrap();
    assert_eq!(inputs.iter().map(|input| format!("{input:?}")).collect::<Vec<_>>(), seats);
}

/// It would be sent the same one again and again until the upgrade is over.
#[tokio::test]
async fn an_empty_disk_takes_no_snapshot_from_a_member_of_protocol_1() {
    let (offer, _) = offered();
    let input = peer_input(&ModelFs::new(9));
    let nobody = Arc::new(Roster::first(&[].into()));
    input.shared.set_rosters(Rosters { newest: nobody.clone(), settled: nobody });
    for (protocol_max, taken) in [(1, false), (2, true)] {
        let hello = Hello { node: NodeId(2), protocol_max, ..input.hello.clone() };
        input.connected(2, ([127, 0, 0, 1], 7002).into(), hello.encode().unwrap());
        assert_eq!(input.snapshot(offer.clone()).is_ok(), taken, "protocol {protocol_max}");
    }
}

/// Two of three were started without their volumes, and the third comes later: its log is the only one left.
#[test]
fn a_cluster_that_began_anew_is_kept_away_from_a_log_that_names_disks() {
    let mut input = peer_input(&ModelFs::new(10));
    input.hello.protocol_max = 2;
    let first = Arc::new(Roster::first(&[NodeId(1), NodeId(2)].into()));
    let named = |disk, origin| {
        let mut roster = Roster { level: 2, origin: [origin; 32], ..Roster::clone(&first) };
        roster.members.get_mut(&NodeId(2)).unwrap().disk = DiskId([disk; 16]);
        Arc::new(roster)
    };
    // As after a start: nothing is known to be committed.
    input.shared.set_rosters(Rosters { newest: named(3, 7), settled: first.clone() });
    let nobody = Arc::new(Roster::first(&[].into()));
    let check = |disk, log: &Roster| {
        let hello = Hello { node: NodeId(2), disk: DiskId([disk; 16]), ..input.hello.clone() };
        input.check_hello(2, &hello.of_log(log, log).encode().unwrap())
    };
    assert_eq!(check(3, &first), Ok(()), "it lags");
    assert_eq!(check(4, &nobody), Ok(()), "it is to be filled");
    assert_eq!(check(4, &named(4, 7)), Ok(()), "it was replaced since");
    for log in [&first, &named(4, 8)] {
        let words = check(4, log).unwrap_err();
        assert!(words.contains("began another one") && words.len() <= 300, "{} bytes: {words}", words.len());
    }
}

#[test]
fn the_last_member_is_not_given_up_for_one_that_was_removed() {
    for (origin, is_given_up) in [(7, false), (8, true)] {
        let fs = ModelFs::new(11);
        let input = peer_input(&fs);
        let ours = Arc::new(Roster { level: 2, origin: [7; 32], ..Roster::first(&[NodeId(1)].into()) });
        input.shared.set_rosters(Rosters { newest: ours.clone(), settled: ours.clone() });
        let log = Roster { origin: [origin; 32], ..Roster::clone(&ours) };
        let hello = Hello { node: NodeId(2), ..input.hello.clone() }.knowing(Some(DiskId([3; 16])));
        let _either = input.check_hello(2, &hello.of_log(&log, &log).encode().unwrap());
        assert_eq!(fs.peek(Path::new("/ours/FORGOT")).is_some(), is_given_up, "origin {origin}");
    }
}

#[test]
fn of_two_disks_of_one_member_the_named_one_is_connected_or_else_the_first() {
    let mut input = peer_input(&ModelFs::new(8));
    input.hello.protocol_max = 2;
    let rival = |disk, boot| {
        let hello = Hello { node: NodeId(2), disk: DiskId([disk; 16]), boot, ..input.hello.clone() };
        raftmap_net::Rival::new(([127, 0, 0, 1], 7002).into(), hello.encode().unwrap())
    };
    let judge = |standing: (u8, u64), newer: (u8, u64)| {
        input.is_another(2, &rival(standing.0, standing.1), &rival(newer.0, newer.1)).ok()
    };
    let name = |disk| {
        let mut roster = Roster::first(&[NodeId(1), NodeId(2)].into());
        roster.members.get_mut(&NodeId(2)).unwrap().disk = disk;
        let roster = Arc::new(roster);
        input.shared.set_rosters(Rosters { newest: roster.clone(), settled: roster });
    };
    name(ANY_DISK);
    assert_eq!((judge((3, 1), (3, 1)), judge((3, 1), (3, 2))), (Some(false), Some(true)));
    assert_eq!((judge((3, 1), (4, 1)), judge((4, 1), (3, 1))), (None, None));
    name(DiskId([4; 16]));
    assert_eq!((judge((3, 1), (4, 1)), judge((4, 1), (3, 1))), (Some(true), None));
}

#[test]
fn a_transfer_that_ran_out_of_space_begins_anew() {
    let (offer, body) = offered();
    let fs = ModelFs::new(3);
    let input = peer_input(&fs);
    let mut writer = input.snapshot(offer.clone()).unwrap().writer;
    fs.set_quota(Some(fs.used() + 10));
    assert!(writer.chunk(body.clone()).is_err());
    drop(writer);
    fs.set_quota(None);
    receive(&input, &offer, &body).unwrap();
    let inputs = input.shared.inbox.drain().unwrap();
    assert!(
        matches!(inputs.front(), Some(Input::SnapshotArrived(arrived)) if arrived.map.applied().index.0 == 5)
    );
}

/// Found out at the end, it would be tried again and again, and fill the disk each time.
#[test]
fn a_snapshot_larger_than_the_room_for_it_is_refused_before_it_comes() {
    let (offer, _) = offered();
    let fs = ModelFs::new(3);
    let input = peer_input(&fs);
    for (room, taken) in [(offer.length - 1, false), (offer.length, true)] {
        fs.set_quota(Some(fs.used() + room));
        assert_eq!(input.snapshot(offer.clone()).is_ok(), taken, "{room} bytes");
    }
}

/// Where the log has no room, a part that cannot become whole is in its way.
#[test]
fn what_came_of_a_snapshot_does_not_stay_on_a_full_disk() {
    let (offer, body) = offered();
    let fs = ModelFs::new(3);
    let input = peer_input(&fs);
    let (before, half) = (fs.used(), body.slice(..body.len() / 2));
    for full_when_it_breaks_off in [true, false] {
        let mut writer = input.snapshot(offer.clone()).unwrap().writer;
        writer.chunk(half.clone()).unwrap();
        if full_when_it_breaks_off {
            fs.set_quota(Some(fs.used()));
        }
        drop(writer);
        fs.set_quota(Some(fs.used()));
        assert!(input.snapshot(offer.clone()).is_err());
        assert_eq!(fs.used(), before);
        fs.set_quota(None);
    }
}

#[test]
fn a_transfer_that_broke_off_goes_on_where_it_stopped() {
    let (offer, body) = offered();
    let temporary =
        |fs: &ModelFs| fs.files().iter().filter(|path| path.to_string_lossy().contains("tmp-")).count();
    for at in 0..=body.len() {
        let fs = ModelFs::new(4);
        let input = peer_input(&fs);
        let accept = input.snapshot(offer.clone()).unwrap();
        let mut writer = accept.writer;
        writer.chunk(body.slice(..at)).unwrap();
        drop(writer);
        assert_eq!(temporary(&fs), 1, "cut at {at}: what came is kept");
        assert_eq!(input.snapshot(offer.clone()).unwrap().offset, at as u64);
        receive(&input, &offer, &body).unwrap();
        assert_eq!(temporary(&fs), 0, "cut at {at}: a file is left");
    }
}

#[test]
fn a_disk_that_fails_under_a_transfer_stops_the_node() {
    let (offer, body) = offered();
    // Among the bytes, and when all are there: before a byte has come, nothing is in doubt.
    for (on, effect) in [
        (model::Op::WriteAt, model::Effect::Eio),
        (model::Op::SyncData, model::Effect::SyncDropped),
        (model::Op::Persist, model::Effect::Eio),
        (model::Op::SyncDir, model::Effect::SyncDropped),
    ] {
        let fs = ModelFs::new(5);
        let input = peer_input(&fs);
        fs.fail(model::Fault { on: Some(on), after: 0, effect, lasting: false });
        assert!(receive(&input, &offer, &body).is_err(), "{on:?}");
        let inputs = input.shared.inbox.drain().unwrap();
        assert!(matches!(inputs.front(), Some(Input::Fault(Fault::Log(_)))), "{on:?}: {inputs:?}");
    }
}

#[test]
fn a_snapshot_of_another_cluster_is_not_read() {
    let (offer, body) = offered();
    let fs = ModelFs::new(6);
    let mut input = peer_input(&fs);
    input.arrivals = Arrivals::new(fs, PathBuf::from("/ours"), ClusterId([2; 16]));
    let error = receive(&input, &offer, &body).unwrap_err();
    assert!(error.contains("is of cluster 0101"), "{error}");
}

/// One frame that could never be sent would stop a leader for good.
#[test]
fn the_largest_of_everything_fits_its_frame() {
    let frames = raftmap_net::Limits::default();
    let limits = Limits { key_bytes: KEY_BYTES_MAX, value_bytes: VALUE_BYTES_MAX, ..Limits::default() };
    limits.validate().unwrap();
    let (key, value) = (vec![1; KEY_BYTES_MAX as usize], vec![2; VALUE_BYTES_MAX as usize]);
    let (key, value) = (Bytes::from(key), Bytes::from(value));

    let command = Command::CompareAndPut { key: key.clone(), version: u64::MAX, value: value.clone() };
    let (session, last) = (SessionId(u64::MAX), u64::MAX);
    let body = Ask::Write(Write { session, sequence: last, acked_below: last, command });
    let request = encode_request(&Request { id: last, body }).unwrap();
    assert!(request.len() <= frames.request_frame, "{} bytes", request.len());

    let page = Page { pairs: vec![Pair { key, value, version: last }], more: true };
    assert!(limits.page_bytes() + 64 <= frames.reply_frame);
    let body = Ok(Answer::Page { index: raftmap_storage::types::Index(last), page });
    assert!(encode_response(&Response { id: last, body }).unwrap().len() <= frames.reply_frame);

    let entry = Entry::new(Position::new(2, 1), vec![0; limits.proposal_bytes() + 1].into());
    let append = Body::Append(Append {
        number: 1,
        prev: Position::new(1, 1),
        entries: vec![entry],
        commit: Position::ZERO.index,
    });
    let frame = peer::encode(&Message { term: Term(1), body: append }).unwrap().unwrap();
    assert!(frame.len() <= frames.log_frame);
}
