//! Sources of one cluster and of several, intact and damaged: which of them are restored together.

use std::fs;

use bytes::Bytes;
use raftmap_storage::names::{CLUSTER, COMMIT, FENCED};
use raftmap_storage::snapshot::file_name;
use raftmap_storage::types::{
    Batch, ClusterId, DiskId, Entry, HardState, Index, NodeId, Position, SnapshotMark, Term,
};
use raftmap_storage::{DataDirIdentity, DumpLine, WalOptions, disk_of};
use tempfile::TempDir;

use super::*;
use crate::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write,
};
use crate::raft::entry::{self, BootstrapEntry};
use crate::raft::membership::configuration::{Configuration, Member, Role};
use crate::raft::{Leadership, Leaderships};
use crate::replica::membership::files::{self, ClusterRecord};
use crate::server::config::NodeConfig;
use crate::server::io::snapshot::save;
use crate::server::io::state_files::read_cluster_id;
use crate::server::start::open;
use crate::wire::cluster::CommittedEntryFingerprint;

const AUTHORITY: ClusterId = ClusterId([7; 16]);
const X: ClusterUuid = ClusterUuid::from_bytes([0xA1; 16]);
const Y: ClusterUuid = ClusterUuid::from_bytes([0xB2; 16]);
/// A data directory that is not among the sources.
const ELSEWHERE: DiskId = DiskId([9; 16]);
/// How many leaderships the snapshots of these tests keep.
const KEPT_LEADERSHIPS: usize = 3;

/// A log, built entry by entry.
#[derive(Clone)]
struct Log(Vec<Entry>);

impl Log {
    /// The bootstrap entry, and the no-op of the leader of `term`.
    fn new(term: u64) -> Self {
        let (voters, limits) = ([1, 2, 3].map(NodeId).into(), Limits::default().encode().unwrap().into());
        Self(vec![BootstrapEntry { cluster: AUTHORITY, voters, limits }.entry().unwrap()]).term(term)
    }

    fn term(mut self, term: u64) -> Self {
        self.0.push(Entry::new(Position::new(self.last() + 1, term), entry::no_op_payload()));
        self
    }

    fn last(&self) -> u64 {
        self.0.len() as u64
    }

    fn push(mut self, payload: Bytes) -> Self {
        let term = self.0.last().unwrap().position.term.0;
        self.0.push(Entry::new(Position::new(self.last() + 1, term), payload));
        self
    }

    fn command(self, proposal: Proposal) -> Self {
        let mut body = Vec::new();
        proposal.encode_into(&mut body, &Limits::default()).unwrap();
        self.push(entry::command_payload(&body))
    }

    fn id_entry(self, id: ClusterUuid) -> Self {
        let owner = crate::kv::SessionOwner(id.to_bytes());
        self.command(Proposal {
            at: LogTime(1),
            request: Request::Close { owner, session: crate::kv::SessionId(0) },
        })
    }

    /// A configuration of cluster version 2 that names one data directory.
    fn configuration(self, origin: [u8; 32], disk: DiskId) -> Self {
        let member = Member { disk, role: Role::Voter, address: "a:1".parse().ok() };
        let members = [(NodeId(1), member)].into();
        self.push(
            Configuration { origin, members, ..Configuration::from_bootstrap_voters(&[].into()) }
                .encode()
                .unwrap(),
        )
    }

    /// The configuration of a cluster that shares no data directory with another one.
    fn id(self, id: ClusterUuid) -> Self {
        self.configuration(id.concat_with_parent_id(None), DiskId(id.to_bytes()))
    }

    /// A session, and `count` puts of keys that begin with `prefix`.
    fn puts(self, prefix: &str, count: u64) -> Self {
        let (at, owner, session) = (LogTime(2), SessionOwner::default(), SessionId(self.last() + 1));
        (1..=count).fold(self.command(Proposal { at, request: Request::Open { owner } }), |log, sequence| {
            let command =
                Command::Put { key: format!("{prefix}{sequence}").into(), value: vec![0; 50].into() };
            let write = Write { id: RequestId { session, sequence, acked_below: sequence }, command };
            log.command(Proposal { at, request: Request::Write { owner, write } })
        })
    }

    /// The configuration that raises the cluster version to 6, under the leadership `id`.
    fn raise(self, id: u64) -> Self {
        let before = Configuration::decode(&self.0[2].payload).unwrap();
        let leaderships = Some(Leadership { first: Index(self.last() + 1), id }.into());
        self.push(Configuration { leaderships, ..before }.encode().unwrap())
    }

    /// A new term under the leadership `id`.
    fn lead(mut self, id: u64) -> Self {
        let term = self.0.last().unwrap().position.term.0 + 1;
        self.0.push(Entry::new(Position::new(self.last() + 1, term), entry::named_no_op_payload(id)));
        self
    }

    fn up_to(&self, index: u64) -> Self {
        Self(self.0[..index as usize].to_vec())
    }

    fn snapshot(&self, dir: &Path) -> raftmap_storage::types::SnapshotId {
        let mut map = StateMachine::new(Limits::default());
        let newest = self.0.iter().filter_map(|entry| source::apply_entry(&mut map, entry).unwrap()).last();
        let mut configuration =
            newest.unwrap_or_else(|| Configuration::from_bootstrap_voters(&[1, 2, 3].map(NodeId).into()));
        if let Some(raise) = &configuration.leaderships {
            let later = self.0.iter().filter_map(Leadership::of_no_op);
            let all = Vec::from_iter(raise.as_slice().iter().copied().chain(later));
            configuration.leaderships =
                Leaderships::new(all[all.len().saturating_sub(KEPT_LEADERSHIPS)..].into());
        }
        save::write_snapshot(&OsFs, dir, AUTHORITY, &map.snapshot_image(), &configuration, None).unwrap()
    }
}

/// Sources in a temporary folder.
struct Sources(TempDir);

impl Sources {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, authority: ClusterId, batch: impl FnOnce(&Path) -> Batch) -> DiskId {
        let (dir, identity) = (self.path(name), DataDirIdentity { cluster: authority, node: NodeId(1) });
        let options =
            WalOptions { segment_bytes: 65_536, payload_max: 1_000, spares: 1, batch_bytes: 16_384 };
        let (mut wal, _) = raftmap_storage::open(OsFs, &dir, identity, options).unwrap();
        let hard_state = Some(HardState { term: Term(9), vote: None });
        let Batch { snapshot, entries, .. } = batch(&dir);
        wal.push(1, Batch { hard_state, snapshot, ..Batch::default() }).unwrap();
        wal.push(2, Batch { hard_state, entries, ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
        wal.sync_last_witness().unwrap();
        wal.disk_id()
    }

    /// A data directory with the whole log.
    fn dir(&self, name: &str, log: &Log) -> DiskId {
        self.write(name, AUTHORITY, |_| Batch { entries: log.0.clone(), ..Batch::default() })
    }

    /// A data directory with a snapshot at `index` and the entries after it. Returns the snapshot's file.
    fn compacted(&self, name: &str, log: &Log, index: u64) -> PathBuf {
        self.write(name, AUTHORITY, |dir| {
            let snapshot = Some(SnapshotMark { snapshot: log.up_to(index).snapshot(dir), reset: true });
            Batch { snapshot, entries: log.0[index as usize..].to_vec(), ..Batch::default() }
        });
        self.path(name).join(file_name(log.0[index as usize - 1].position))
    }

    fn backup(&self, name: &str, log: &Log) -> PathBuf {
        fs::rename(self.0.path().join(file_name(log.snapshot(self.0.path()).position)), self.path(name))
            .unwrap();
        self.path(name)
    }

    fn file(&self, name: &str, file: &str, content: impl FnOnce(DiskId) -> Vec<u8>) {
        fs::write(self.path(name).join(file), content(disk_of(&OsFs, &self.path(name)).unwrap())).unwrap();
    }

    fn record(&self, name: &str, id: ClusterUuid) {
        self.file(name, CLUSTER, |disk| {
            ClusterRecord { id: Some(id), ..ClusterRecord::default() }.encode(disk)
        });
    }

    /// Records in `COMMIT` that `log` is committed up to `index`.
    fn commit(&self, name: &str, log: &Log, index: u64) {
        let mark = CommittedEntryFingerprint::of(&log.0[index as usize - 1]);
        self.file(name, COMMIT, |disk| files::encode_commit_file(disk, mark));
    }

    /// Corrupts the payload of one entry.
    fn corrupt(&self, name: &str, index: u64) {
        let (mut file, mut offset) = (PathBuf::new(), 0);
        raftmap_storage::dump(OsFs, &self.path(name), |line| match line {
            DumpLine::Segment { path, id: 1, .. } => file = path,
            DumpLine::Frame { at, kind: "ENTRY", position, .. } if position.index.0 == index => {
                offset = at.offset() as usize;
            }
            DumpLine::Segment { .. } | DumpLine::Frame { .. } | DumpLine::End { .. } => {}
        })
        .unwrap();
        edit(&file, |bytes| spoil(&mut bytes[offset + 45..]));
    }

    fn look(&self, names: &[&str]) -> Result<Found, RestoreError> {
        look(&names.iter().map(|name| self.path(name)).collect::<Vec<_>>())
    }

    /// The sources give this result, in the order given and in reverse.
    #[track_caller]
    fn check(&self, names: &[&str], expected: ExpectedRestore) {
        for names in [names.to_vec(), names.iter().rev().copied().collect()] {
            let verdict = match self.look(&names) {
                Ok(found) => Restores(found.pairs(), found.cluster_id()),
                Err(RestoreError::OtherCluster { .. }) => OtherCluster,
                Err(RestoreError::Diverged { index, .. }) => Diverged(index),
                Err(RestoreError::Incomparable { .. }) => Incomparable,
                Err(RestoreError::Unidentified { .. }) => Unidentified,
                Err(RestoreError::NoBeginning | RestoreError::Damaged { .. }) => NoBeginning,
                Err(error) => panic!("{names:?}: {error}"),
            };
            assert_eq!(verdict, expected, "{names:?}");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ExpectedRestore {
    /// The restore succeeds: the number of pairs restored, and the id of their cluster.
    Restores(u64, Option<ClusterUuid>),
    OtherCluster,
    Diverged(u64),
    Incomparable,
    Unidentified,
    NoBeginning,
}
use ExpectedRestore::*;

fn edit(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

fn truncate_file(file: &Path) {
    edit(file, |bytes| bytes.truncate(bytes.len() - 100));
}

fn destroy_header(file: &Path) {
    edit(file, |bytes| spoil(&mut bytes[20..]));
}

/// Changes the first two bytes, which is one more than a restore can mend.
fn spoil(bytes: &mut [u8]) {
    bytes[0] ^= 1;
    bytes[1] ^= 1;
}

#[test]
fn restore_sources_with_different_cluster_ids_are_refused_wherever_the_id_is_recorded() {
    let sources = Sources::new();
    sources.dir("x", &Log::new(2).id(X).puts("x", 20));
    sources.dir("configuration", &Log::new(3).id(Y).puts("y", 1));
    sources.backup("backup", &Log::new(3).id(Y).puts("y", 1));
    sources.dir("entry", &Log::new(3).id_entry(Y).puts("y", 1));
    sources.compacted("file", &Log::new(3).id_entry(Y).puts("y", 2), 5);
    sources.record("file", Y);
    for other in ["configuration", "backup", "entry", "file"] {
        sources.check(&["x", other], OtherCluster);
    }
}

#[test]
fn an_unreadable_restore_source_does_not_hide_a_cluster_mismatch() {
    let (sources, log) = (Sources::new(), Log::new(2).puts("x", 5));
    fs::write(sources.path("cut"), "RAFTSNP").unwrap();
    sources.dir("ours", &log);
    sources.write("other authority", ClusterId([8; 16]), |_| Batch {
        entries: log.0.clone(),
        ..Batch::default()
    });
    sources.check(&["ours", "cut", "other authority"], OtherCluster);
    sources.check(&["ours", "cut"], Restores(5, None));
}

#[test]
fn a_corrupt_or_truncated_snapshot_still_identifies_its_cluster() {
    let sources = Sources::new();
    sources.backup("x", &Log::new(2).id(X).puts("x", 15));
    let y = Log::new(2).id(Y).puts("y", 30);
    edit(&sources.compacted("corrupt", &y, 12), |bytes| spoil(&mut bytes[400..]));
    truncate_file(&sources.backup("cut", &y));
    sources.check(&["x", "corrupt"], OtherCluster);
    sources.check(&["x", "cut"], OtherCluster);
    sources.backup("y", &y.up_to(14));
    sources.check(&["y", "corrupt"], Incomparable);
    sources.check(&["corrupt"], Restores(22, Some(Y)));
}

#[test]
fn a_snapshot_of_another_cluster_in_a_data_directory_is_refused() {
    let sources = Sources::new();
    sources.dir("x", &Log::new(2).id(X).puts("x", 20));
    sources.record("x", X);
    Log::new(2).id(Y).puts("y", 5).snapshot(&sources.path("x"));
    sources.check(&["x"], OtherCluster);
}

#[test]
fn a_restore_takes_no_entries_from_a_source_of_an_unknown_cluster() {
    let (sources, y) = (Sources::new(), Log::new(2).id(Y).puts("y", 30));
    destroy_header(&sources.compacted("nameless", &y, 12));
    sources.backup("x", &Log::new(2).id(X).puts("x", 15));
    sources.backup("level 1", &Log::new(2).puts("x", 15));
    sources.check(&["x", "nameless"], Unidentified);
    sources.check(&["level 1", "nameless"], Unidentified);
    sources.check(&["nameless"], Restores(22, None));
    // A common write links it to a source with an id.
    sources.dir("y", &y.up_to(14));
    sources.check(&["y", "nameless"], Restores(30, Some(Y)));
}

#[test]
fn a_restore_takes_no_snapshot_from_a_source_of_an_unknown_cluster() {
    let (sources, x) = (Sources::new(), Log::new(2).id(X).puts("x", 30));
    sources.compacted("x", &x, 8);
    sources.corrupt("x", 10);
    sources.backup("level 1", &Log::new(2).puts("y", 12));
    sources.check(&["x", "level 1"], Unidentified);
    sources.compacted("later", &x, 20);
    sources.check(&["later", "level 1"], Restores(30, Some(X)));
    let found = sources.look(&["later", "level 1"]).unwrap();
    assert_eq!(found.sources().iter().map(|source| source.ignored).collect::<Vec<_>>(), [false, true]);
}

/// Two of three data directories are lost, and the two empty nodes bootstrap a second cluster.
#[test]
fn a_newer_source_without_a_cluster_id_is_used_only_if_a_configuration_lists_its_disk() {
    let sources = Sources::new();
    let disk = sources.dir("second", &Log::new(3).term(4));
    sources.dir("first", &Log::new(2).id(X).puts("x", 20));
    sources.check(&["first", "second"], Unidentified);
    sources.dir("named", &Log::new(2).configuration(X.concat_with_parent_id(None), disk));
    sources.check(&["named", "second"], Restores(0, Some(X)));
    // The segments still have the data directory's disk id.
    edit(&sources.path("second").join("NODE"), |bytes| bytes[20] ^= 1);
    sources.check(&["named", "second"], Restores(0, Some(X)));
}

#[test]
fn a_restore_refuses_to_prefer_an_empty_cluster_with_an_id_to_a_longer_log_without_an_id() {
    let sources = Sources::new();
    sources.dir("old", &Log::new(2).puts("x", 20));
    sources.dir("new", &Log::new(3).id(Y));
    sources.check(&["old", "new"], Unidentified);
}

#[test]
fn sources_that_differ_at_one_index_and_term_are_refused() {
    let (sources, shared) = (Sources::new(), Log::new(2).id(X).puts("x", 3));
    sources.dir("one", &shared.clone().puts("a", 5));
    sources.dir("behind", &shared);
    sources.dir("copy", &shared.puts("b", 9));
    sources.check(&["one", "behind", "copy"], Diverged(9));
}

#[test]
fn a_restore_refuses_a_snapshot_that_differs_from_another_sources_replayed_map() {
    let (sources, ours, theirs) = (Sources::new(), Log::new(2).puts("x", 20), Log::new(2).puts("y", 7));
    sources.dir("log", &ours);
    sources.backup("theirs", &theirs);
    sources.backup("ours", &ours.up_to(10));
    sources.check(&["log", "theirs"], Diverged(10));
    sources.check(&["ours", "theirs"], Diverged(10));
    sources.check(&["log", "ours"], Restores(20, None));
}

#[test]
fn a_backup_without_a_cluster_id_is_matched_to_its_cluster_by_an_equal_map() {
    let (sources, log) = (Sources::new(), Log::new(2).id_entry(X).puts("x", 20));
    sources.dir("log", &log);
    sources.backup("backup", &log.up_to(10));
    sources.check(&["log", "backup"], Restores(20, Some(X)));
    assert!(sources.look(&["log", "backup"]).unwrap().sources().iter().all(|source| !source.ignored));
}

#[test]
fn backups_without_a_cluster_id_are_not_assumed_to_be_of_one_cluster() {
    let (sources, log) = (Sources::new(), Log::new(2).id_entry(X).puts("x", 5));
    sources.backup("long", &log);
    sources.backup("other", &Log::new(3).id_entry(Y).puts("y", 1));
    sources.check(&["long", "other"], Unidentified);
    sources.backup("earlier", &log.up_to(6));
    sources.check(&["long", "earlier"], Restores(5, None));
    assert!(sources.look(&["long", "earlier"]).unwrap().sources()[1].ignored);
}

#[test]
fn a_restore_refuses_a_newest_log_that_lacks_an_entry_committed_in_another_source() {
    let (sources, log) = (Sources::new(), Log::new(2).id(X).puts("x", 10));
    sources.backup("backup", &log);
    sources.dir("shorter", &log.up_to(6).term(3));
    sources.dir("longer", &log.up_to(6).term(3).puts("y", 20));
    sources.check(&["backup", "shorter"], Diverged(14));
    sources.check(&["backup", "longer"], Diverged(14));
    sources.dir("marked", &log);
    sources.check(&["marked", "shorter"], Restores(2, Some(X)));
    sources.file("marked", COMMIT, |disk| {
        files::encode_commit_file(disk, CommittedEntryFingerprint::of(&log.0[9]))
    });
    sources.check(&["marked", "shorter"], Diverged(10));

    // A leader's second mark counts too.
    sources.file("marked", COMMIT, |disk| {
        [2, 9].map(|at| files::encode_commit_file(disk, CommittedEntryFingerprint::of(&log.0[at]))).concat()
    });
    sources.check(&["marked", "shorter"], Diverged(10));
}

#[test]
fn an_uncommitted_cluster_id_does_not_make_two_sources_different_clusters() {
    let sources = Sources::new();
    let disk = sources.dir(
        "configuration",
        &Log::new(2).configuration(X.concat_with_parent_id(None), ELSEWHERE).puts("x", 1),
    );
    sources
        .dir("level 2", &Log::new(2).term(3).configuration(Y.concat_with_parent_id(None), disk).puts("y", 5));
    sources.check(&["configuration", "level 2"], Restores(5, Some(Y)));
    sources.dir("entry", &Log::new(2).id_entry(X));
    sources.dir("level 1", &Log::new(2).term(3).id_entry(Y).puts("y", 5));
    sources.dir("released", &Log::new(2).term(3).puts("y", 5));
    sources.check(&["entry", "level 1"], Restores(5, Some(Y)));
    sources.check(&["entry", "released"], Restores(5, None));

    sources.record("configuration", X);
    sources.record("entry", X);
    sources.check(&["configuration", "level 2"], OtherCluster);
    sources.check(&["entry", "level 1"], OtherCluster);
}

#[test]
fn the_cluster_id_drawn_by_an_old_release_supersedes_the_id_of_cluster_version_1() {
    let (sources, log) = (Sources::new(), Log::new(2).id_entry(X).puts("x", 3));
    let disk = sources.dir("behind", &log);
    sources.record("behind", X);
    let drawn = Y.concat_with_parent_id(Some(ClusterUuid::from_bytes([3; 16])));
    sources.backup("raised", &log.clone().configuration(drawn, disk).puts("y", 2));
    // The two are of one cluster, but only a log shows that they are of one history.
    sources.check(&["behind", "raised"], Incomparable);
    sources.dir("between", &log.clone().configuration(drawn, disk).puts("y", 2));
    sources.check(&["behind", "between", "raised"], Restores(5, Some(Y)));
    sources.backup("stranger", &Log::new(2).puts("y", 9).configuration(drawn, ELSEWHERE));
    sources.check(&["behind", "stranger"], OtherCluster);
    // Its own log shows the earlier id.
    sources.dir("log", &log.configuration(drawn, ELSEWHERE).puts("y", 2));
    sources.check(&["behind", "log"], Restores(5, Some(Y)));
}

#[test]
fn a_restore_reports_the_sources_that_reach_beyond_its_result() {
    let (sources, log) = (Sources::new(), Log::new(2).id(X).puts("x", 10));
    sources.dir("long", &log);
    sources.dir("newer", &log.up_to(6).term(3));
    sources.dir("short", &log.up_to(6));
    truncate_file(&sources.backup("cut", &log));
    let below = |names: &[&str]| -> Vec<PathBuf> {
        sources.look(names).unwrap().ends_below().iter().map(|source| source.path.clone()).collect()
    };
    assert_eq!(below(&["long", "newer"]), [sources.path("long")]);
    assert_eq!(below(&["short", "cut"]), [sources.path("cut")]);
    assert!(below(&["long", "short", "cut"]).is_empty());
}

#[test]
fn a_revocation_and_a_removal_behind_a_lost_entry_are_restored() {
    let before = Log::new(2).id(X);
    let mut banning = Configuration::decode(&before.0.last().unwrap().payload).unwrap();
    banning.revoked.insert([5; 32]);
    banning.closed.insert(NodeId(2));

    let sources = Sources::new();
    sources.dir("1", &before.puts("x", 5).push(banning.encode().unwrap()).puts("y", 1));
    sources.corrupt("1", 7);
    let found = sources.look(&["1"]).unwrap();
    assert_eq!(found.missing(), Some(7));
    found.restore_alone(sources.path("new"), AcceptLostWrites).unwrap();

    let restored = sources.look(&["new"]).unwrap().0.configuration;
    assert_eq!((restored.revoked, restored.closed), (banning.revoked, banning.closed));
}

#[test]
fn a_restore_reports_a_quarantined_log_that_is_not_among_its_sources() {
    let sources = Sources::new();
    sources.dir("1", &Log::new(2).id_entry(X).puts("x", 3));
    let (dir, damaged) = (sources.path("1"), sources.path("1").join(DAMAGED));
    assert!(unlisted_damaged(std::slice::from_ref(&dir)).is_empty());
    raftmap_storage::quarantine_log(&OsFs, &dir).unwrap();
    assert_eq!(unlisted_damaged(std::slice::from_ref(&dir)), std::slice::from_ref(&damaged));
    assert!(unlisted_damaged(&[dir, damaged.join(".")]).is_empty());
    sources.check(&["1/damaged"], Restores(3, Some(X)));
}

#[test]
fn a_fenced_source_is_restored_under_a_new_id_that_names_its_parent() {
    let sources = Sources::new();
    sources.dir("old", &Log::new(2).id_entry(X).puts("x", 3));
    sources.file("old", FENCED, |disk| files::encode_fenced_file(disk, "a test"));
    // An empty node that has recorded the old cluster's id.
    sources.write("new", AUTHORITY, |_| Batch::default());
    sources.record("new", X);
    let restore = |name| {
        let config = NodeConfig::new(1, sources.path(name), "127.0.0.1:7001".parse().unwrap());
        sources.look(&["old"]).unwrap().restore(&NodeOptions::of(config), AcceptLostWrites).unwrap()
    };
    let restored = restore("new");
    assert_eq!((restored.source_cluster_id, restored.pairs), (Some(X), 3));
    assert_eq!(read_cluster_id(&OsFs, &sources.path("new")), Some(restored.cluster_id));
    assert_eq!(
        sources.look(&["new"]).unwrap().0.configuration.origin,
        restored.cluster_id.concat_with_parent_id(Some(X))
    );
    assert!(![X, restored.cluster_id].contains(&restore("again").cluster_id));
    sources.check(&["old", "new"], OtherCluster);
    sources.check(&["again", "new"], OtherCluster);
}

#[test]
fn sources_of_two_histories_are_refused_although_they_have_no_entry_in_common() {
    let history = |id, count| Log::new(2).id(X).raise(id).puts("key", count);
    let sources = Sources::new();
    sources.compacted("behind", &history(1, 5), 8);
    sources.compacted("ahead", &history(1, 20), 20);
    sources.compacted("other", &history(2, 20), 20);
    let whole = history(1, 5);
    sources.dir("whole", &whole);
    sources.commit("whole", &whole, 8);

    for behind in ["behind", "whole"] {
        sources.check(&[behind, "ahead"], Restores(20, Some(X)));
        sources.check(&[behind, "other"], Diverged(8));
    }
}

#[test]
fn histories_that_part_after_the_older_sources_snapshot_are_refused() {
    let sources = Sources::new();
    let common = Log::new(2).id(X).raise(1).puts("common", 3);
    let (morning, afternoon) = (common.clone().puts("morning", 2), common.lead(2).puts("afternoon", 9));
    sources.compacted("morning", &morning, 7);
    sources.backup("afternoon", &afternoon);

    // Without `COMMIT`, the morning's writes may or may not have been acknowledged.
    sources.check(&["morning", "afternoon"], Incomparable);
    sources.commit("morning", &morning, morning.last());
    sources.check(&["morning", "afternoon"], Diverged(morning.last()));
    sources.commit("morning", &morning, 8);
    sources.check(&["morning", "afternoon"], Restores(12, Some(X)));
}

#[test]
fn a_source_is_replaced_only_by_a_snapshot_that_is_shown_to_contain_it() {
    let sources = Sources::new();
    let unnamed = Log::new(2).id(X).puts("a", 2);
    let early = unnamed.clone().raise(1).puts("b", 2);
    let middle = early.clone().lead(2).lead(3).puts("c", 2);
    let late = middle.clone().lead(4).puts("d", 2);
    for (name, log) in [("unnamed", &unnamed), ("early", &early), ("middle", &middle)] {
        sources.backup(name, log);
    }
    sources.compacted("late", &late, late.last());
    sources.dir("whole", &middle);

    for older in ["unnamed", "early"] {
        sources.check(&[older, "late"], Incomparable);
        sources.check(&[older, "whole", "late"], Restores(8, Some(X)));
    }
    sources.check(&["unnamed"], Restores(2, Some(X)));
    sources.check(&["early", "middle", "late"], Restores(8, Some(X)));
}

#[test]
fn a_fenced_directory_is_restored_without_the_snapshot_of_the_other_history() {
    let sources = Sources::new();
    let own = Log::new(2).id(X).raise(1).puts("own", 5);
    sources.compacted("compacted", &own, 8);
    sources.dir("whole", &own);

    for name in ["compacted", "whole"] {
        sources.commit(name, &own, own.last());
        Log::new(2).id(X).raise(2).puts("other", 20).snapshot(&sources.path(name));
        assert!(matches!(sources.look(&[name]), Err(RestoreError::Diverged { .. })));
        sources.file(name, FENCED, |disk| files::encode_fenced_file(disk, "a test"));
        sources.check(&[name], Restores(5, Some(X)));

        sources.corrupt(name, own.last());
        sources.check(&[name], Restores(4, Some(X)));
    }
}

#[test]
fn a_damaged_directory_continues_a_backup_only_if_more_than_their_terms_connect_them() {
    let sources = Sources::new();
    let common = Log::new(2).id(X);
    let ours = common.clone().raise(1).puts("ours", 9);
    sources.backup("ours", &ours.up_to(8));
    sources.backup("theirs", &common.clone().raise(2).puts("theirs", 3));
    sources.backup("unnamed", &common.puts("unnamed", 4));

    let snapshot = sources.compacted("damaged", &ours, 8);
    sources.record("damaged", X);
    truncate_file(&snapshot);
    sources.check(&["ours", "damaged"], Restores(9, Some(X)));
    sources.check(&["theirs", "damaged"], Diverged(8));
    sources.check(&["unnamed", "damaged"], Incomparable);

    destroy_header(&snapshot);
    sources.check(&["theirs", "damaged"], Incomparable);
    sources.check(&["unnamed"], Restores(4, Some(X)));
    sources.check(&["damaged"], Restores(6, Some(X)));
}
