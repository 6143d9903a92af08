//! Handshakes and messages from members, and incoming snapshots.

use std::path::PathBuf;

use raftmap_net::TrafficClass;
use raftmap_storage::model::{self, ModelFs};
use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, StaticMembership, Term};

use super::*;
use crate::kv::{
    Command, KEY_BYTES_MAX, Limits, Page, Pair, RequestId, SessionId, StateMachine, VALUE_BYTES_MAX, Write,
};
use crate::raft::Append;
use crate::raft::{Message, MessageBody};
use crate::replica::membership::tests::NodeSetup;
use crate::replica::stop::StopReason;
use crate::wire::client::{Request, RequestBody, Response, ResponseBody, encode_request, encode_response};
use crate::wire::peer::SnapshotAnnouncement;
use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::types::DiskId;
use std::path::Path;

const CLUSTER: ClusterId = ClusterId([1; 16]);

/// Node 2's offer of a snapshot to node 1, and the file's bytes.
fn offered_snapshot() -> (SnapshotOffer, Bytes) {
    let (fs, dir) = (ModelFs::new(2), Path::new("/theirs"));
    fs.create_dir_all(dir).unwrap();
    let mut map = StateMachine::new(Limits::default());
    (1..=5).for_each(|at| map.skip_entry(Position::new(at, 1)));
    let membership = StaticMembership { voters: [NodeId(1), NodeId(2)].into() };
    let header =
        SnapshotFileHeader { position: map.applied(), cluster: CLUSTER, membership: membership.clone() };
    let mut writer = SnapshotFileWriter::create(fs.clone(), dir, header).unwrap();
    map.snapshot_image().chunks().map(Result::unwrap).for_each(|chunk| writer.write(&chunk).unwrap());
    let snapshot = writer.publish().unwrap();
    let announcement = SnapshotAnnouncement { term: Term(2), snapshot, membership }.encode().unwrap();
    let body = SnapshotFileReader::open(&fs, dir, &snapshot).unwrap().raw();
    (SnapshotOffer { peer: 2, announcement, length: snapshot.length }, body)
}

fn peer_input(fs: &ModelFs) -> InboundPeerHandler<ModelFs> {
    let dir = PathBuf::from("/ours");
    let identity = raftmap_storage::DataDirIdentity { cluster: CLUSTER, node: NodeId(1) };
    let options = raftmap_storage::WalOptions::new(Some(1_000), 512);
    let (wal, _) = raftmap_storage::open(fs.clone(), &dir, identity, options).unwrap();
    let initial_admission = NodeSetup::at_version_1(1).admission();
    let snapshot_receiver = SnapshotReceiver::new(fs.clone(), dir, CLUSTER);
    InboundPeerHandler { shared: Arc::default(), initial_admission, snapshot_receiver, guard: wal.guard() }
}

fn receive_snapshot(
    input: &InboundPeerHandler<ModelFs>,
    offer: &SnapshotOffer,
    body: &Bytes,
) -> Result<(), String> {
    let accept = input.snapshot(offer.clone())?;
    let mut writer = accept.writer;
    writer.chunk(body.slice(usize::try_from(accept.offset).unwrap()..))?;
    writer.finish()
}

/// A response from a replaced data directory must not count for its replacement.
#[tokio::test]
async fn a_peer_message_carries_the_disk_id_from_the_handshake_of_its_connection() {
    let input = peer_input(&ModelFs::new(7));
    let address = ([127, 0, 0, 1], 7002).into();
    let mut incarnations = Vec::new();
    for disk in [DiskId([3; 16]), DiskId([4; 16])] {
        let handshake = NodeSetup::at_version_1(2)
            .on_disk(disk.0[0])
            .admission()
            .handshake_for(NodeId(1), ([127, 0, 0, 1], 7001).into());
        input.connected(2, address, handshake.encode().unwrap());
        let message = Message { term: Term(1), body: MessageBody::Heartbeat { commit: Index(1), round: 1 } };
        let payload = peer::encode(&message).unwrap().unwrap();
        let credit = raftmap_net::ReceiveCredit::default();
        let frame = TransportEvent::Frame {
            peer: 2,
            class: TrafficClass::Urgent,
            kind: FRAME_KIND_RAFT,
            payload,
            credit,
        };
        input.event(frame).unwrap();
        input.event(TransportEvent::Disconnected { peer: 2 }).unwrap();
        let contact = PeerHandshake {
            id: NodeId(2),
            socket: address,
            dialled_address: None,
            handshake: handshake.into(),
        };
        let expected = [
            ReplicaInput::Connection(PeerEvent::Connected(contact)),
            ReplicaInput::Peer { from: Incarnation { id: NodeId(2), disk }, message },
            ReplicaInput::Connection(PeerEvent::Disconnected(NodeId(2))),
        ];
        incarnations.extend(expected.map(|input| format!("{input:?}")));
    }
    let inputs = input.shared.inbox.drain().unwrap();
    assert_eq!(inputs.iter().map(|input| format!("{input:?}")).collect::<Vec<_>>(), incarnations);
}

#[tokio::test]
async fn a_stopping_node_does_not_call_a_note_malformed() {
    let input = peer_input(&ModelFs::new(7));
    input.shared.inbox.close();
    let frame = TransportEvent::Frame {
        peer: 2,
        class: TrafficClass::Urgent,
        kind: FRAME_KIND_PEER_NOTE,
        payload: PeerNote::Tables(Default::default()).encode().unwrap(),
        credit: raftmap_net::ReceiveCredit::default(),
    };
    assert_eq!(input.event(frame), Ok(()));
}

/// Only the replica can fence the node, and no connection follows that would tell it.
#[test]
fn a_refused_handshake_is_reported_to_the_replica() {
    let input = peer_input(&ModelFs::new(10));
    let socket = ([127, 0, 0, 1], 7001).into();
    let hello = NodeSetup::at_version_1(2).admission().handshake_for(NodeId(1), socket).encode().unwrap();
    assert_eq!(input.check_hello(2, &hello), Ok(()));
    assert!(input.check_hello(2, &hello[1..]).is_err());
    assert!(input.check_hello(3, &hello).is_err());
    let inputs = Vec::from(input.shared.inbox.drain().unwrap());
    assert!(
        matches!(
            inputs[..],
            [ReplicaInput::Connection(PeerEvent::Refused(PeerHandshake { id: NodeId(3), .. }, _))]
        ),
        "{inputs:?}"
    );
}

#[test]
fn a_snapshot_transfer_that_ran_out_of_space_restarts_from_the_beginning() {
    let (offer, body) = offered_snapshot();
    let fs = ModelFs::new(3);
    let input = peer_input(&fs);
    let mut writer = input.snapshot(offer.clone()).unwrap().writer;
    fs.set_quota(Some(fs.used() + 10));
    assert!(writer.chunk(body.clone()).is_err());
    drop(writer);
    fs.set_quota(None);
    receive_snapshot(&input, &offer, &body).unwrap();
    let inputs = input.shared.inbox.drain().unwrap();
    assert!(
        matches!(inputs.front(), Some(ReplicaInput::SnapshotArrived(arrived)) if arrived.map.applied().index.0 == 5)
    );
}

/// If the lack of space were found only at the end, each retry would fill the disk.
#[test]
fn a_snapshot_larger_than_the_free_space_is_refused_before_its_transfer() {
    let (offer, _) = offered_snapshot();
    let fs = ModelFs::new(3);
    let input = peer_input(&fs);
    for (room, taken) in [(offer.length - 1, false), (offer.length, true)] {
        fs.set_quota(Some(fs.used() + room));
        assert_eq!(input.snapshot(offer.clone()).is_ok(), taken, "{room} bytes");
    }
}

/// A partial file that cannot be completed takes space that the log needs.
#[test]
fn a_partly_received_snapshot_is_deleted_on_a_full_disk() {
    let (offer, body) = offered_snapshot();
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
fn an_interrupted_snapshot_transfer_resumes_at_its_offset() {
    let (offer, body) = offered_snapshot();
    let temporary =
        |fs: &ModelFs| fs.files().iter().filter(|path| path.to_string_lossy().contains("tmp-")).count();
    for at in 0..=body.len() {
        let fs = ModelFs::new(4);
        let input = peer_input(&fs);
        let accept = input.snapshot(offer.clone()).unwrap();
        let mut writer = accept.writer;
        writer.chunk(body.slice(..at)).unwrap();
        drop(writer);
        assert_eq!(temporary(&fs), 1, "cut at {at}: the received bytes are kept");
        assert_eq!(input.snapshot(offer.clone()).unwrap().offset, at as u64);
        receive_snapshot(&input, &offer, &body).unwrap();
        assert_eq!(temporary(&fs), 0, "cut at {at}: a file is left");
    }
}

#[test]
fn a_disk_failure_while_receiving_a_snapshot_stops_the_node() {
    let (offer, body) = offered_snapshot();
    // During the transfer and at its end. Before the first byte, no content is in doubt.
    for (on, effect) in [
        (model::FsOperation::WriteAt, model::FaultEffect::Eio),
        (model::FsOperation::SyncData, model::FaultEffect::SyncDropped),
        (model::FsOperation::Persist, model::FaultEffect::Eio),
        (model::FsOperation::SyncDir, model::FaultEffect::SyncDropped),
    ] {
        let fs = ModelFs::new(5);
        let input = peer_input(&fs);
        fs.schedule_fault(model::ScheduledFsFault { on: Some(on), after: 0, effect, lasting: false });
        assert!(receive_snapshot(&input, &offer, &body).is_err(), "{on:?}");
        let inputs = input.shared.inbox.drain().unwrap();
        assert!(
            matches!(inputs.front(), Some(ReplicaInput::Failed(StopReason::Storage(_)))),
            "{on:?}: {inputs:?}"
        );
    }
}

#[test]
fn a_received_snapshot_of_another_cluster_is_refused() {
    let (offer, body) = offered_snapshot();
    let fs = ModelFs::new(6);
    let mut input = peer_input(&fs);
    input.snapshot_receiver = SnapshotReceiver::new(fs, PathBuf::from("/ours"), ClusterId([2; 16]));
    let error = receive_snapshot(&input, &offer, &body).unwrap_err();
    assert!(error.contains("is of cluster 0101"), "{error}");
}

/// One frame that could never be sent would stop a leader for good.
#[test]
fn the_largest_request_response_and_append_fit_the_frame_limits() {
    let frames = raftmap_net::TransportLimits::default();
    let limits = Limits { key_bytes: KEY_BYTES_MAX, value_bytes: VALUE_BYTES_MAX, ..Limits::default() };
    limits.validate().unwrap();
    let (key, value) = (vec![1; KEY_BYTES_MAX as usize], vec![2; VALUE_BYTES_MAX as usize]);
    let (key, value) = (Bytes::from(key), Bytes::from(value));

    let command = Command::CompareAndPut { key: key.clone(), version: u64::MAX, value: value.clone() };
    let (session, last) = (SessionId(u64::MAX), u64::MAX);
    let body =
        RequestBody::Write(Write { id: RequestId { session, sequence: last, acked_below: last }, command });
    let request = encode_request(&Request { id: last, body }).unwrap();
    assert!(request.len() <= frames.request_frame, "{} bytes", request.len());

    let page = Page { pairs: vec![Pair { key, value, version: last }], more: true };
    assert!(limits.page_bytes() + 64 <= frames.reply_frame);
    let body = Ok(ResponseBody::Page { index: raftmap_storage::types::Index(last), page });
    assert!(encode_response(&Response { id: last, body }).unwrap().len() <= frames.reply_frame);

    let entry = Entry::new(Position::new(2, 1), vec![0; limits.proposal_bytes() + 1].into());
    let append = MessageBody::Append(Append {
        number: 1,
        prev: Position::new(1, 1),
        entries: vec![entry],
        commit: Position::ZERO.index,
    });
    let frame = peer::encode(&Message { term: Term(1), body: append }).unwrap().unwrap();
    assert!(frame.len() <= frames.log_frame);
}
