//! The clusters whose logs differ have what their tests are meant to cover. A fixture that is made again must pass this too.

use std::path::Path;

use raftmap::raft::entry::CONFIGURATION;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::os::OsFs;
use raftmap::storage::snapshot::SnapshotFileReader;
use raftmap::storage::types::{Entry, Index};

use super::super::fixtures::diverged::{Diverged, FOLLOWER, JOINER, LAGGING, LEADER, Tail, UNACKNOWLEDGED};
use super::super::shapes::{cluster_version_in, has_tables};

/// What a stopped member has on its disk.
struct Log {
    /// The oldest entry in its segments, which may be older than its snapshot.
    first: u64,
    last: u64,
    /// 0 without a snapshot.
    snapshot: u64,
    /// The entries after the snapshot.
    entries: Vec<Entry>,
    /// Its newest configuration. `None` at cluster version 1.
    configuration: Option<Configuration>,
    version: u32,
}

impl Log {
    fn read(dir: &Path) -> Self {
        let summary = raftmap::storage::verify(OsFs, dir, |_| {}).unwrap();
        let last = summary.last.index.0;
        let snapshot = summary.snapshot.map_or(0, |id| id.position.index.0);
        let reader = summary.snapshot.map(|id| SnapshotFileReader::open(&OsFs, dir, &id).unwrap());
        let in_snapshot = reader.map(|reader| reader.roster().clone()).unwrap_or_default();

        let mut log = raftmap::storage::salvage(OsFs, dir, CONFIGURATION).unwrap();
        let first = log.indexes().first().map_or(snapshot + 1, |index| index.0);
        let entries = Vec::from_iter((snapshot + 1..=last).map(|index| log.entry(Index(index)).unwrap()));

        let in_log = entries.iter().rfind(|entry| entry.payload[0] == CONFIGURATION);
        let newest = in_log.map_or(in_snapshot, |entry| entry.payload.clone());
        let configuration = (!newest.is_empty()).then(|| Configuration::decode(&newest).unwrap());
        let version = if newest.is_empty() { 1 } else { cluster_version_in(&newest) };
        Self { first, last, snapshot, entries, configuration, version }
    }

    fn is_joint(&self) -> bool {
        self.configuration.as_ref().is_some_and(Configuration::is_joint)
    }

    fn has_put_of(&self, key: &str) -> bool {
        self.entries.iter().any(|entry| entry.payload.windows(key.len()).any(|bytes| bytes == key.as_bytes()))
    }
}

#[test]
fn each_cluster_has_a_member_behind_the_snapshots_and_a_leader_with_a_tail_of_its_own() {
    for fixture in (1..=7).flat_map(Diverged::all_at) {
        let (folder, written) = (fixture.unpack(), fixture.contents());
        let cluster = fixture.cluster(folder.path());
        let [leader, follower, lagging] =
            [LEADER, FOLLOWER, LAGGING].map(|id| Log::read(&cluster.node_dir(id)));

        for log in [&leader, &follower] {
            assert!(lagging.last < log.snapshot && lagging.last + 1 < log.first, "{fixture:?}");
            assert!(written.pairs["plain/snapshot"].version <= log.snapshot, "{fixture:?}");
            assert!(log.has_put_of("plain/log"), "{fixture:?}");
        }
        assert!(written.pairs.values().all(|value| value.version <= follower.last), "{fixture:?}");
        for key in UNACKNOWLEDGED {
            assert!(leader.has_put_of(key) && !follower.has_put_of(key), "{fixture:?}");
        }

        let leaders_version = if let Tail::Raise { to } = fixture.tail { to } else { fixture.version };
        let versions = [&leader, &follower, &lagging].map(|log| log.version);
        assert_eq!(versions, [leaders_version, fixture.version, fixture.version], "{fixture:?}");
        let joints = [&leader, &follower, &lagging].map(Log::is_joint);
        assert_eq!(joints, [fixture.tail == Tail::Joint, false, false], "{fixture:?}");
        if fixture.tail == Tail::Joint {
            assert!(Log::read(&cluster.node_dir(JOINER)).is_joint(), "{fixture:?}");
        }

        let allows_tables = fixture.version >= 4;
        let is_raised = leaders_version > fixture.version;
        let tables = [LEADER, FOLLOWER, LAGGING].map(|id| has_tables(&cluster.node_dir(id)));
        assert_eq!(tables, [allows_tables, allows_tables, allows_tables && is_raised], "{fixture:?}");
        assert_eq!(written.ttls.len(), if fixture.version >= 2 { 3 } else { 0 }, "{fixture:?}");
    }
}
