//! The fixture of 0.3.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use std::fs;
use std::path::Path;

use raftmap::raft::entry::{self, CONFIGURATION};
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::os::OsFs;
use raftmap::storage::snapshot::SnapshotFileReader;
use raftmap::storage::types::NodeId;
use raftmap::storage::{DumpLine, SegmentRole, VerifiedLogFile};

use super::super::fixtures::contents::Contents;
use super::super::fixtures::v0_3::{self, LEARNER, MEMBERS, PRIVATE_MAP_DIR, VOTERS};
use super::super::shapes::cluster_version_in;

#[test]
fn the_fixture_of_each_member_has_spans_in_a_recycled_segment_a_quota_and_a_learner() {
    let (folder, written) = (v0_3::unpack(), v0_3::contents());
    let cluster = MEMBERS.cluster(folder.path());
    assert!(written.members.keys().eq(&VOTERS) && written.learners.keys().eq(&[LEARNER]));
    assert_eq!(written.quota, Some(64 << 20));
    for id in cluster.ids() {
        let dir = cluster.node_dir(id);
        let last_span = has_spans_of(&dir, &written, "span/tail/");
        assert!(dir.join("CLUSTER").exists(), "node {id}");

        // The last span lies in a recycled file, and bytes of the file's earlier use follow the end of the log.
        let (mut segment, mut found, mut tail) = (None, None, None);
        let note = |line| match line {
            DumpLine::Segment { path, .. } => segment = Some(path),
            DumpLine::Frame { position, .. } if position.index.0 == last_span => found = segment.clone(),
            DumpLine::Frame { .. } | DumpLine::End { .. } => {}
        };
        raftmap::storage::dump(OsFs, &dir, note).unwrap();
        let summary = raftmap::storage::verify(OsFs, &dir, |finding| {
            if let VerifiedLogFile::Segment { path, part: SegmentRole::Tail } = finding {
                tail = Some(path);
            }
        });
        assert!(found.is_some() && found == tail, "node {id}: {found:?}, {tail:?}");
        let bytes = fs::read(tail.unwrap()).unwrap();
        let after_the_log = bytes.strip_suffix(b"RECYCLED").expect("a recycled segment");
        let newest = after_the_log.windows(10).rposition(|key| key == b"span/tail/").unwrap();
        assert!(after_the_log[newest..].windows(6).any(|key| key == b"large/"), "node {id}: no old frames");

        // The snapshot has one quota, and a configuration entry after it has the next.
        let snapshot = SnapshotFileReader::open(&OsFs, &dir, &summary.unwrap().snapshot.unwrap()).unwrap();
        assert!(written.pairs["span/snapshot/11"].version <= snapshot.header().position.index.0, "node {id}");
        let log = raftmap::storage::salvage(OsFs, &dir, CONFIGURATION).unwrap();
        let payloads = [snapshot.roster(), &log.kept().last().unwrap().payload];
        for (payload, quota) in payloads.into_iter().zip([32 << 20, 64 << 20]) {
            let configuration = Configuration::decode(payload).unwrap();
            assert_eq!((cluster_version_in(payload), configuration.quota), (3, Some(quota)), "node {id}");
            assert!(configuration.voters().map(|voter| voter.id.0).eq(VOTERS), "node {id}");
            let learner = configuration.member(NodeId(LEARNER)).unwrap();
            assert_eq!(learner.disk.to_string(), written.learners[&LEARNER], "node {id}");
        }
    }
}

#[test]
fn the_fixture_of_the_private_map_has_spans_and_ttls() {
    let (folder, written) = (v0_3::unpack(), v0_3::private_contents());
    let dir = folder.path().join(PRIVATE_MAP_DIR);
    has_spans_of(&dir, &written, "span/");
    assert_eq!(written.ttls.len(), 2);
}

/// The directory has disk format 3, and its log has spans with several keys of this prefix. Returns the last span's index.
#[track_caller]
fn has_spans_of(dir: &Path, written: &Contents, prefix: &str) -> u64 {
    assert_eq!(fs::read(dir.join("NODE")).unwrap()[..12], *b"RAFTNODE\x03\0\0\0", "{dir:?}");
    let span = v0_3::span_entries(dir).pop().expect("a span");
    let last = span.position.index.0;
    let indexes = last + 1 - entry::log_indexes_spanned(&span.payload)..=last;
    let keys = written
        .pairs
        .iter()
        .filter(|(key, value)| key.starts_with(prefix) && indexes.contains(&value.version));
    assert!(keys.count() > 1, "{dir:?}: {indexes:?}");
    last
}
