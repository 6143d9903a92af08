//! Streams between two model disks, through [`SnapshotReceiver`].

use std::path::Path;
use std::sync::Arc;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{ClusterId, DiskId, NodeId, Position, SnapshotId, Term};

use super::*;
use crate::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write,
};
use crate::raft::membership::configuration::{Configuration, Member as Seat};
use crate::replica::effects::{ReceivedSnapshot, ReplicaInput};
use crate::replica::tables::jobs::TableEvent;
use crate::server::io::snapshot::receive::{SnapshotReceiveError, SnapshotReceiver};
use crate::server::io::snapshot::save::{SnapshotWriteDestination, run_snapshot_job, write_snapshot};
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const OWNER: SessionOwner = SessionOwner([1; 16]);

fn configuration() -> Configuration {
    let mut configuration = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
    for Seat { disk, address, .. } in configuration.members.values_mut() {
        (*disk, *address) = (DiskId([4; 16]), Some("a:1".parse().unwrap()));
    }
    configuration
}

struct TestMember {
    fs: ModelFs,
    dir: Arc<TableDir<ModelFs>>,
    arrivals: SnapshotReceiver<ModelFs>,
    map: StateMachine,
}

impl TestMember {
    fn new(id: u8) -> Self {
        let (fs, path) = (ModelFs::new(id.into()), Path::new("/d"));
        fs.create_dir_all(path).unwrap();
        let dir = Arc::new(
            TableDir::new(fs.clone(), path, DiskId([id; 16]), BlockCache::new(0)).with_block_bytes(64),
        );
        let arrivals =
            SnapshotReceiver::new(fs.clone(), path.into(), CLUSTER).with_tables_above(dir.clone(), 0);
        let mut member = Self { fs, dir, arrivals, map: StateMachine::new(Limits::default()) };
        member.apply(Request::Open { owner: OWNER });
        member
    }

    fn apply(&mut self, request: Request) {
        let (mut map, position) =
            (self.map.clone_allowing_blocking_reads(), Position::new(self.map.applied_index().0 + 1, 1));
        map.apply(position, Proposal { at: LogTime(0), request }).unwrap();
        self.map = map;
    }

    /// Stores a value of this length, or deletes the key.
    fn write(&mut self, key: &str, length: Option<usize>) {
        let (key, sequence) = (key.to_owned().into(), self.map.applied_index().0);
        let command = match length {
            Some(length) => Command::Put { key, value: vec![sequence as u8; length].into() },
            None => Command::Delete { key },
        };
        let id = RequestId { session: SessionId(1), sequence, acked_below: sequence };
        self.apply(Request::Write { owner: OWNER, write: Write { id, command } });
    }

    fn write_snapshot(&mut self) -> SnapshotId {
        self.map.freeze();
        let (target, mut id) = (
            SnapshotWriteDestination { fs: &self.fs, dir: Path::new("/d"), cluster: CLUSTER, guard: None },
            None,
        );
        run_snapshot_job(target, &self.dir, self.map.snapshot_image(), &configuration(), drop, |input| {
            match input {
                ReplicaInput::Tables(TableEvent::Flushed(table)) => drop(self.map.replace_frozen(&table)),
                ReplicaInput::SnapshotWritten(written) => id = written.ok(),
                other => panic!("{other:?}"),
            }
        });
        id.unwrap()
    }

    /// Takes a snapshot, and returns the offer and the stream of the changes after `base`.
    fn offer_changes(&mut self, base: u64) -> (Bytes, OutgoingSnapshotStream) {
        let snapshot = self.write_snapshot();
        let stream =
            OutgoingSnapshotStream::new(MergedTableView::changes_since(self.map.tables(), base).unwrap());
        stream
            .open(SnapshotFileReader::open(&self.fs, Path::new("/d"), &snapshot).unwrap(), || false)
            .unwrap();
        let announcement =
            SnapshotAnnouncement { term: Term(1), snapshot, membership: configuration().membership() };
        (
            SnapshotTransferOffer { announcement, changes_after: Some(stream.base_index()) }
                .encode()
                .unwrap(),
            stream,
        )
    }

    fn receive(&self, offer: &[u8], bytes: &[u8]) -> Result<ReceivedSnapshot, SnapshotReceiveError> {
        let mut arriving = self.arrivals.accept(NodeId(1), offer, bytes.len() as u64)?;
        arriving.write_chunk(bytes)?;
        arriving.finish()
    }
}

fn read_whole_stream(stream: &OutgoingSnapshotStream) -> Bytes {
    stream.read(0, stream.length().unwrap() as usize, || false).unwrap()
}

/// A leader and a member with the same three pairs in tables. The leader has then replaced one and deleted another.
fn leader_and_lagging_member() -> (TestMember, TestMember, u64) {
    let [mut leader, member] = [1, 2].map(|id| {
        let mut member = TestMember::new(id);
        ["a", "b", "c"].into_iter().for_each(|key| member.write(key, Some(2)));
        member.write_snapshot();
        member
    });
    leader.write("c", Some(3));
    leader.write("a", None);
    let base = member.map.applied_index().0;
    (leader, member, base)
}

#[test]
fn a_stream_of_table_changes_has_its_golden_bytes_and_brings_a_member_up_to_date() {
    let (mut leader, member, base) = leader_and_lagging_member();
    let (offer, stream) = leader.offer_changes(base);
    let bytes = read_whole_stream(&stream);
    let ReceivedSnapshot { mut map, snapshot, .. } = member.receive(&offer, &bytes).unwrap();
    let records =
        b"\x06\0\0\0\0\0\0\0\x01\0\0\0\xff\xff\xff\xffa\x05\0\0\0\0\0\0\0\x01\0\0\0\x03\0\0\0c\x04\x04\x04";
    assert_eq!(
        bytes[snapshot.length as usize..],
        [&records[..], &crc32fast::hash(records).to_le_bytes()].concat()
    );
    assert!(map.can_stack_on_tables_of(&member.map) && !map.can_stack_on_tables_of(&TestMember::new(3).map));
    map.stack_on_tables_of(&member.map);
    assert_eq!(map.digest().unwrap(), leader.map.digest().unwrap());
}

#[test]
fn a_snapshot_stream_with_any_byte_changed_or_missing_publishes_no_table() {
    let (mut leader, member, base) = leader_and_lagging_member();
    let (offer, stream) = leader.offer_changes(base);
    let (bytes, tables) = (read_whole_stream(&stream), member.dir.list().unwrap());
    for at in 0..bytes.len() {
        let mut changed = bytes.to_vec();
        changed[at] ^= 1;
        assert!(member.receive(&offer, &changed).is_err(), "byte {at}");
        assert!(member.receive(&offer, &bytes[..at]).is_err(), "{at} bytes");
    }
    assert_eq!(member.dir.list().unwrap(), tables);
}

#[test]
fn an_incremental_snapshot_is_refused_by_a_member_without_the_base_tables() {
    let (mut leader, _, base) = leader_and_lagging_member();
    let (offer, stream) = leader.offer_changes(base);
    let refused = TestMember::new(3).receive(&offer, &read_whole_stream(&stream)).unwrap_err();
    assert!(refused.message.contains("begin above this node's tables"), "{refused:?}");
}

#[test]
fn an_interrupted_snapshot_stream_resumes_at_any_byte_although_its_sender_read_ahead() {
    let (mut leader, member) = (TestMember::new(1), TestMember::new(2));
    (0..40).for_each(|number| leader.write(&format!("key {}", number * 7 % 30), Some(number)));
    leader.write_snapshot();
    leader.write("key 7", None);
    let (offer, stream) = leader.offer_changes(0);
    let length = stream.length().unwrap();
    for offset in 0..length {
        let mut arriving = member.arrivals.accept(NodeId(1), &offer, length).unwrap();
        assert_eq!(arriving.offset(), offset);
        arriving.write_chunk(&stream.read(offset, 1, || false).unwrap()).unwrap();
        stream.read(offset + 1, (length - offset - 1).min(offset % 97) as usize, || false).unwrap();
    }
    let arrived = member.arrivals.accept(NodeId(1), &offer, length).unwrap().finish().unwrap();
    assert_eq!(arrived.map.digest().unwrap(), leader.map.digest().unwrap());
}

#[test]
fn an_interrupted_snapshot_stream_is_deleted_once_the_member_has_applied_its_index() {
    let (mut leader, member, base) = leader_and_lagging_member();
    let ((offer, stream), files) = (leader.offer_changes(base), member.fs.files());
    let mut arriving = member.arrivals.accept(NodeId(1), &offer, stream.length().unwrap()).unwrap();
    arriving.write_chunk(&read_whole_stream(&stream)[..10]).unwrap();
    drop(arriving);
    member.arrivals.drop_obsolete_transfer(leader.map.applied_index().prev());
    assert_eq!(member.fs.files().len(), files.len() + 2);
    member.arrivals.drop_obsolete_transfer(leader.map.applied_index());
    assert_eq!(member.fs.files(), files);
}

#[test]
fn a_map_in_memory_does_not_reuse_a_late_streams_file_without_pairs_as_its_snapshot() {
    let [mut leader, member] = [1, 2].map(|id| {
        let mut member = TestMember::new(id);
        member.write("a", Some(2));
        member
    });
    let (offer, stream) = leader.offer_changes(0);
    member.receive(&offer, &read_whole_stream(&stream)).unwrap();
    let (target, mut inputs) = (
        SnapshotWriteDestination { fs: &member.fs, dir: Path::new("/d"), cluster: CLUSTER, guard: None },
        Vec::new(),
    );
    run_snapshot_job(target, &member.dir, member.map.snapshot_image(), &configuration(), drop, |input| {
        inputs.push(input)
    });
    assert!(
        matches!(inputs[..], [ReplicaInput::SnapshotWritten(Err(SnapshotError::Exists { .. }))]),
        "{inputs:?}"
    );
}

#[test]
fn a_member_with_tables_builds_a_table_from_a_snapshot_file_whatever_its_memory() {
    let (mut leader, mut member, path) = (TestMember::new(1), TestMember::new(2), Path::new("/d"));
    member.write_snapshot();
    member.arrivals = member.arrivals.with_tables_above(member.dir.clone(), u64::MAX);
    leader.write("a", Some(2));
    let snapshot =
        write_snapshot(&leader.fs, path, CLUSTER, &leader.map.snapshot_image(), &configuration(), None)
            .unwrap();
    let bytes = SnapshotFileReader::open(&leader.fs, path, &snapshot)
        .unwrap()
        .read_checked(0, snapshot.length as usize);
    let announcement =
        SnapshotAnnouncement { term: Term(1), snapshot, membership: configuration().membership() };
    let offer = SnapshotTransferOffer { announcement, changes_after: None }.encode().unwrap();
    assert!(member.receive(&offer, &bytes.unwrap()).unwrap().map.has_tables());
}
