//! The fixture of 0.2.0 has what its tests are meant to cover. A fixture that is made again must pass this too.

use raftmap::kv::{Proposal, Request};
use raftmap::settings::Limits;
use raftmap::storage::os::OsFs;
use raftmap::storage::snapshot::SnapshotFileReader;
use raftmap::storage::types::{Entry, Index};

use super::super::fixtures::v0_2::{self, IDS};

/// The first byte of an entry.
const COMMAND_ENTRY_TAG: u8 = 1;
const CONFIGURATION_ENTRY_TAG: u8 = 3;
/// Where a snapshot's content of format 2 has its number of keys with a TTL.
const TTL_COUNT_OFFSET: usize = 70;

#[test]
fn each_member_has_ttls_and_replies_in_its_snapshot_and_in_its_log_tail() {
    let (folder, written) = (v0_2::unpack(), v0_2::contents());
    let cluster = v0_2::MEMBERS.cluster(folder.path());
    assert!(written.members.keys().eq(&IDS) && written.removed.contains(&9) && written.revoked.len() == 1);
    for id in IDS {
        let directory = cluster.node_dir(id);
        let summary = raftmap::storage::verify(OsFs, &directory, |_| {}).unwrap();
        let snapshot = SnapshotFileReader::open(&OsFs, &directory, &summary.snapshot.unwrap()).unwrap();
        let in_snapshot = |index: u64| index <= snapshot.header().position.index.0;

        let content = snapshot.content().next().unwrap().unwrap();
        let ttl_count = u64::from_le_bytes(*content[TTL_COUNT_OFFSET..].first_chunk().unwrap());
        assert_eq!((content[0], ttl_count), (2, 4), "node {id}: format, and keys with a TTL");
        // Node 2's second data directory is a member before the snapshot, node 4's only after it.
        let configuration: String = snapshot.roster().iter().map(|byte| format!("{byte:02x}")).collect();
        let is_member = IDS.map(|member| configuration.contains(&written.members[&member]));
        assert_eq!(is_member, [true, true, false], "node {id}");
        for (place, wanted) in [("snapshot", true), ("tail", false)] {
            for key in [format!("ttl/{place}"), format!("expiring/{place}")] {
                assert!(written.ttls.contains_key(&key), "{key}");
                assert_eq!(in_snapshot(written.pairs[&key].version), wanted, "node {id}: {key}");
            }
            let commits = written.commits.iter().filter(|commit| in_snapshot(commit.index) == wanted);
            let replies = commits.map(|commit| commit.reply.split(' ').next().unwrap());
            assert!(replies.eq(["done", "unmet", "aborted"]), "node {id}: replies in the {place}");
        }

        let mut log = raftmap::storage::salvage(OsFs, &directory, CONFIGURATION_ENTRY_TAG).unwrap();
        let indices = (1..=summary.last.index.0).filter(|index| !in_snapshot(*index));
        let tail: Vec<Entry> = indices.map(|index| log.entry(Index(index)).unwrap()).collect();
        assert!(tail.iter().any(|entry| entry.payload[0] == CONFIGURATION_ENTRY_TAG), "node {id}");
        assert_eq!(tail.iter().filter(|entry| is_transaction(entry)).count(), 5, "node {id}");
    }
}

fn is_transaction(entry: &Entry) -> bool {
    let request = || Proposal::decode(&entry.payload[1..], &Limits::default()).unwrap().request;
    entry.payload[0] == COMMAND_ENTRY_TAG && matches!(request(), Request::Transact { .. })
}
