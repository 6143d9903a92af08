//! Restores from members' damaged logs.

use std::collections::BTreeMap;
use std::fs;

use raftmap_storage::random::SplitMix64;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::types::{
    Batch, ClusterId, DiskId, Entry, HardState, NodeId, Position, SnapshotMark, Term,
};
use raftmap_storage::{DataDirIdentity, DumpLine, Wal, WalOptions};

use super::create::RESTORE_INDEX_GAP;
use super::*;
use crate::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write,
};
use crate::raft::entry::{self, BootstrapEntry};
use crate::raft::membership::configuration::{Configuration, Member, Role};
use crate::server::config::NodeConfig;
use crate::server::io::snapshot::save;
use crate::server::start::open;

pub(super) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(super) const LAST: u64 = 150;

/// The committed entry at `index`. Terms rise with the index, and are even.
pub(super) fn committed_entry(index: u64) -> Entry {
    let term = 2 + index / 10 * 2;
    let payload = match index {
        1 => {
            let voters = [NodeId(1), NodeId(2), NodeId(3)].into();
            let limits = Limits::default().encode().unwrap().into();
            BootstrapEntry { cluster: CLUSTER, voters, limits }.encode().unwrap()
        }
        2 => command(Request::Open { owner: SessionOwner::default() }),
        _ => {
            let (key, value) = (vec![index as u8 % 40].into(), vec![index as u8; 60].into());
            let write = Write {
                id: RequestId { session: SessionId(2), sequence: index, acked_below: index },
                command: Command::Put { key, value },
            };
            command(Request::Write { owner: SessionOwner::default(), write })
        }
    };
    Entry::new(Position::new(index, term), payload)
}

fn command(request: Request) -> bytes::Bytes {
    let mut body = Vec::new();
    Proposal { at: LogTime(0), request }.encode_into(&mut body, &Limits::default()).unwrap();
    entry::command_payload(&body)
}

/// The map after each entry.
pub(super) fn maps() -> BTreeMap<u64, StateMachine> {
    let mut map = StateMachine::new(Limits::default());
    let after = |index| {
        let entry = committed_entry(index);
        match entry::command_body(&entry.payload) {
            Some(body) => {
                _ = map.apply(entry.position, Proposal::decode(&body, map.limits()).unwrap()).unwrap()
            }
            None => map.skip_entry(entry.position),
        }
        (index, map.clone())
    };
    (1..=LAST).map(after).collect()
}

/// Writes a member's log up to `last`, with some entries that a later leader overwrites.
pub(super) fn write(wal: &mut Wal<OsFs>, random: &mut SplitMix64, last: u64) {
    let (mut at, mut number, mut term) = (0, 0, Term(0));
    let mut push = |wal: &mut Wal<OsFs>, truncate, entries: Vec<Entry>| {
        number += 1;
        term = entries.last().map_or(term, |entry| term.max(entry.position.term));
        let hard_state = Some(HardState { term, vote: None });
        wal.push(number, Batch { hard_state, truncate, entries, snapshot: None }).unwrap();
        open::sync_all_queued(wal).unwrap();
    };
    while at < last {
        let next = last.min(at + 1 + random.below(20));
        push(wal, None, (at + 1..=next).map(committed_entry).collect());
        at = next;
        if random.below(4) == 0 && at < last {
            let end = committed_entry(at).position;
            let stale = (at + 1..=at + 1 + random.below(20))
                .map(|index| Entry::new(Position::new(index, end.term.0 + 1), entry::no_op_payload()));
            push(wal, None, stale.collect());
            push(wal, Some(end), Vec::new());
        }
    }
}

fn member(dir: &Path, id: u64, random: &mut SplitMix64, last: u64, maps: &BTreeMap<u64, StateMachine>) {
    let identity = DataDirIdentity { cluster: CLUSTER, node: NodeId(id) };
    let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
    let (mut wal, _) = raftmap_storage::open(OsFs, dir, identity, options).unwrap();
    write(&mut wal, random, last);
    if random.below(2) == 0 {
        let image = maps[&(1 + random.below(last))].snapshot_image();
        let configuration = Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2), NodeId(3)].into());
        let snapshot = save::write_snapshot(&OsFs, dir, CLUSTER, &image, &configuration, None).unwrap();
        let snapshot = Some(SnapshotMark { snapshot, reset: false });
        wal.push(10_000, Batch { snapshot, ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
    }
    wal.sync_last_witness().unwrap();
}

/// Corrupts some bytes of some files.
fn damage(dir: &Path, random: &mut SplitMix64) {
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let files: Vec<&PathBuf> = files.iter().filter(|path| path.extension().is_some()).collect();
    for _ in 0..=random.below(3) {
        let path = files[random.below(files.len() as u64) as usize];
        let mut bytes = fs::read(path).unwrap();
        let at = random.below(bytes.len() as u64) as usize;
        let most = [300, 6_000][random.below(2) as usize];
        let end = bytes.len().min(at + 1 + random.below(most) as usize);
        bytes[at..end].iter_mut().for_each(|byte| *byte ^= 0x55);
        fs::write(path, bytes).unwrap();
    }
}

/// With any damage the result is a committed state, and it is the latest if one log is intact.
#[test]
fn a_restore_from_damaged_logs_yields_only_committed_state() {
    let maps = maps();
    let (mut short, mut healed) = (0, 0);
    for seed in 0..48 {
        let random = &mut SplitMix64(seed);
        let temp = tempfile::tempdir().unwrap();
        let dirs: Vec<PathBuf> = (1..=3).map(|id| temp.path().join(id.to_string())).collect();
        for (dir, id) in dirs.iter().zip(1..) {
            let last = if id == 1 { LAST } else { LAST - random.below(60) };
            member(dir, id, random, last, &maps);
        }
        let all_damaged = random.below(2) == 0;
        dirs.iter().skip(usize::from(!all_damaged)).for_each(|dir| damage(dir, random));
        // Damage may erase what shows that a newer source contains an older. The refusal advises leaving that one out.
        let mut dirs = dirs;
        let mut found = look(&dirs);
        while let Err(RestoreError::Incomparable { older, .. }) = &found {
            dirs.remove(dirs.iter().position(|dir| dir == older).unwrap());
            found = look(&dirs);
        }
        let found = match found {
            Ok(found) => found,
            Err(RestoreError::Damaged { .. }) if all_damaged => continue,
            Err(error) => panic!("seed {seed}: {error}"),
        };
        let (index, applied) = (found.index(), found.0.map.applied());
        assert!(all_damaged || index == LAST, "seed {seed}: up to {index}");
        if applied != committed_entry(index).position {
            // The end of every log is lost, and with it the entry that replaced this one.
            assert!(applied.term.0 % 2 == 1, "seed {seed}: {applied}");
            continue;
        }
        assert_eq!(found.0.map.digest().unwrap(), maps[&index].digest().unwrap(), "seed {seed}: at {index}");
        let damaged = found.sources().iter().filter(|source| source.damage.is_some()).count();
        short += u64::from(index < LAST);
        healed += u64::from(index == LAST && damaged == 3);
    }
    assert!(
        short > 0 && healed > 0,
        "{short} were cut short, {healed} were whole although each log is damaged"
    );
}

/// The truncation and the replacing entries are lost. The old entries look intact, but are not part of the history.
#[test]
fn a_restore_ignores_overwritten_entries_whose_truncation_record_is_lost() {
    let (maps, temp) = (maps(), tempfile::tempdir().unwrap());
    let dirs = [temp.path().join("1"), temp.path().join("2")];
    for (dir, id) in dirs.iter().zip(1..) {
        let identity = DataDirIdentity { cluster: CLUSTER, node: NodeId(id) };
        let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
        let (mut wal, _) = raftmap_storage::open(OsFs, dir, identity, options).unwrap();
        let hard_state = Some(HardState { term: Term(20), vote: None });
        let stale = (6..=15).map(|index| Entry::new(Position::new(index, 3), entry::no_op_payload()));
        let entries = (1..=5).map(committed_entry).chain(stale).collect();
        wal.push(1, Batch { hard_state, entries, ..Batch::default() }).unwrap();
        let (truncate, entries) =
            (Some(committed_entry(5).position), (6..=20).map(committed_entry).collect());
        wal.push(2, Batch { truncate, entries, ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
    }
    let (mut places, mut path) = (BTreeMap::new(), PathBuf::new());
    raftmap_storage::dump(OsFs, &dirs[0], |line| match line {
        DumpLine::Segment { path: segment, id: 1, .. } => path = segment,
        DumpLine::Frame { at, kind, position, .. } => {
            places.insert((kind, position.index.0), at.offset() as usize);
        }
        DumpLine::Segment { .. } | DumpLine::End { .. } => {}
    })
    .unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[places[&("TRUNCATE", 5)]..places[&("ENTRY", 16)]].fill(0);
    fs::write(&path, bytes).unwrap();
    let found = look(&dirs).unwrap();
    assert_eq!((found.index(), found.missing()), (20, None));
    assert_eq!(found.0.map.digest().unwrap(), maps[&20].digest().unwrap());
}

/// The writes from `first` to `last`, which are of one term, as one entry.
fn committed_span(first: u64, last: u64) -> Entry {
    let mut span = crate::kv::SpanBuilder::default();
    for entry in (first..=last).map(committed_entry) {
        let proposal = Proposal::decode(&entry.payload[1..], &Limits::default()).unwrap();
        let Request::Write { owner, write } = proposal.request else { panic!("{proposal:?}") };
        let operation = crate::kv::WriteOperation::Command((&write.command).into());
        span.push(proposal.at, crate::kv::WriteRef { owner, id: write.id, operation });
    }
    Entry::new(committed_entry(last).position, entry::multi_write_span_payload(span.count(), span.bytes()))
}

#[test]
fn a_corrupt_span_is_taken_from_another_log_or_is_missing_from_its_first_index() {
    let (maps, temp) = (maps(), tempfile::tempdir().unwrap());
    let dirs = [temp.path().join("1"), temp.path().join("2")];
    for ((dir, id), corrupt) in dirs.iter().zip(1..).zip([14, 19]) {
        let identity = DataDirIdentity { cluster: CLUSTER, node: NodeId(id) };
        let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
        let (mut wal, _) = raftmap_storage::open(OsFs, dir, identity, options).unwrap();
        wal.allow_spans(entry::log_indexes_spanned);
        let spans = [(3, 9), (10, 14), (15, 19), (20, 22)].map(|(first, last)| committed_span(first, last));
        let entries = (1..=2).map(committed_entry).chain(spans).collect();
        let hard_state = Some(HardState { term: Term(20), vote: None });
        wal.push(1, Batch { hard_state, entries, ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
        let path = dir.join("seg-0000000000000001.wal");
        let mut bytes = fs::read(&path).unwrap();
        let value = bytes.windows(60).position(|window| window == [corrupt; 60]).unwrap();
        bytes[value..value + 2].fill(0);
        fs::write(&path, bytes).unwrap();
    }
    for (dirs, index, missing) in
        [(&dirs[..], 22, None), (&dirs[..1], 9, Some(10)), (&dirs[1..], 14, Some(15))]
    {
        let found = look(dirs).unwrap();
        assert_eq!((found.index(), found.missing()), (index, missing));
        assert_eq!(found.0.map.digest().unwrap(), maps[&index].digest().unwrap());
    }
}

#[test]
fn a_restore_ends_before_the_first_index_of_a_span_whose_header_is_lost() {
    let lost: [(&[u64], u64); 4] = [(&[14], 10), (&[14, 19], 10), (&[9, 19], 3), (&[22], 20)];
    for (lost, missing) in lost {
        let temp = tempfile::tempdir().unwrap();
        let identity = DataDirIdentity { cluster: CLUSTER, node: NodeId(1) };
        let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
        let (mut wal, _) = raftmap_storage::open(OsFs, temp.path(), identity, options).unwrap();
        wal.allow_spans(entry::log_indexes_spanned);
        let spans = [(3, 9), (10, 14), (15, 19), (20, 22)].map(|(first, last)| committed_span(first, last));
        let entries = (1..=2).map(committed_entry).chain(spans).collect();
        let hard_state = Some(HardState { term: Term(20), vote: None });
        wal.push(1, Batch { hard_state, entries, ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
        wal.sync_last_witness().unwrap();
        drop(wal);
        let path = temp.path().join("seg-0000000000000001.wal");
        let mut bytes = fs::read(&path).unwrap();
        raftmap_storage::dump(OsFs, temp.path(), |line| match line {
            DumpLine::Frame { at, kind: "SPAN", position, .. } if lost.contains(&position.index.0) => {
                bytes[at.offset() as usize..][..40].fill(0);
            }
            DumpLine::Segment { .. } | DumpLine::Frame { .. } | DumpLine::End { .. } => {}
        })
        .unwrap();
        fs::write(&path, bytes).unwrap();
        let found = look(&[temp.path().into()]).unwrap();
        assert_eq!((found.index() + 1, found.missing()), (missing, Some(missing)), "{lost:?}");
    }
}

#[test]
fn a_restore_refuses_a_backup_of_a_later_format_instead_of_skipping_it() {
    use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter, file_name};
    let (maps, temp) = (maps(), tempfile::tempdir().unwrap());
    member(&temp.path().join("1"), 1, &mut SplitMix64(1), LAST, &maps);
    let first = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
    let membership = first.membership();
    let header =
        SnapshotFileHeader { position: committed_entry(LAST).position, cluster: CLUSTER, membership };
    let member = Member { disk: DiskId([1; 16]), role: Role::Voter, address: "a:1".parse().ok() };
    let later = Configuration { members: [(NodeId(1), member)].into(), ..first };
    let mut later = later.encode().unwrap().to_vec();
    later[2] += 1;

    for (roster, expected) in [(bytes::Bytes::new(), "a content format"), (later.into(), "a cluster version")]
    {
        let mut writer = SnapshotFileWriter::with_roster(OsFs, temp.path(), header.clone(), &roster).unwrap();
        writer.write(&[200; 100]).unwrap();
        let backup = temp.path().join(file_name(writer.publish().unwrap().position));
        let refused = look(&[temp.path().join("1"), backup.clone()]).unwrap_err();
        let RestoreError::Snapshot(SnapshotError::Unsupported { what, .. }) = refused else {
            panic!("{refused}")
        };
        assert_eq!(what, expected);
        fs::remove_file(backup).unwrap();
    }
}

#[test]
fn a_restore_creates_a_one_member_cluster_and_leaves_its_sources_unchanged() {
    let (maps, temp) = (maps(), tempfile::tempdir().unwrap());
    let (old, new) = (temp.path().join("old"), temp.path().join("new"));
    member(&old, 1, &mut SplitMix64(1), LAST, &maps);
    let files = || -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(&old).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    };
    let before = files();
    let options = |listen: &str| NodeOptions::of(NodeConfig::new(4, &new, listen.parse().unwrap()));
    let refused =
        look(std::slice::from_ref(&old)).unwrap().restore(&options("0.0.0.0:7001"), AcceptLostWrites);
    assert!(refused.unwrap_err().to_string().contains("cannot connect to this node"));
    assert!(!new.exists());
    let found = look(std::slice::from_ref(&old)).unwrap();
    let same = NodeOptions::of(NodeConfig::new(1, &old, "127.0.0.1:7001".parse().unwrap()));
    assert!(found.restore(&same, AcceptLostWrites).is_err(), "into a source");

    let restored = look(std::slice::from_ref(&old))
        .unwrap()
        .restore(&options("127.0.0.1:7001"), AcceptLostWrites)
        .unwrap();
    assert_eq!((restored.era, restored.pairs), (1, 40));
    assert!((LAST + RESTORE_INDEX_GAP..1 << 48).contains(&restored.index));
    assert_eq!(files(), before);
    let again =
        look(std::slice::from_ref(&old)).unwrap().restore(&options("127.0.0.1:7001"), AcceptLostWrites);
    assert!(matches!(again, Err(RestoreError::NotEmpty { .. })));
    let both = look(&[old, new.clone()]).map(|found| found.index());
    assert_eq!(both.unwrap(), restored.index, "the restored cluster continues its source");

    raftmap_storage::forgot::write_stale_marker(&OsFs, &new, "it had acknowledged more").unwrap();
    let second = look(&[new]).unwrap();
    assert_eq!(second.sources()[0].damage.as_deref(), Some("it had acknowledged more"));
    assert_eq!(
        (second.index(), second.0.configuration.era, second.0.configuration.members.len()),
        (restored.index, 1, 1)
    );
    assert_eq!(second.0.map.scan(&all()).unwrap(), maps[&LAST].scan(&all()).unwrap());
}

#[test]
fn a_restore_continues_far_beyond_its_sources_also_if_the_clock_is_wrong() {
    let maps = maps();
    let temp = tempfile::tempdir().unwrap();
    let old = temp.path().join("old");
    member(&old, 1, &mut SplitMix64(1), LAST, &maps);
    let mut found = look(&[old]).unwrap();
    found.0.read_at_ms = Some(0);

    let config = NodeConfig::new(1, temp.path().join("new"), "127.0.0.1:7001".parse().unwrap());
    let restored = found.restore(&config.into(), AcceptLostWrites).unwrap();
    assert_eq!(restored.index, LAST + RESTORE_INDEX_GAP);
}

pub(super) fn all() -> crate::kv::Scan {
    crate::kv::Scan { keys: crate::kv::Keys::Prefix(bytes::Bytes::new()), after: None, limit: 1_000 }
}
