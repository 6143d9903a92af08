//! Keeps older releases out of a data directory that they could misread.
//!
//! The *cluster version*, which is part of the cluster's configuration, decides which features the log and the
//! snapshots may use. A data directory has a *format* number in its file `NODE`, and a release refuses to open a format
//! that it does not know. So the format is raised before a configuration with a new cluster version becomes durable,
//! whether in a log entry or in a snapshot.
//!
//! Storage raises the format for cluster version 2 by itself, when it stores the first configuration. This module maps
//! the later versions to their formats. Every open also catches up on the format, because release 0.3.0 raised it only
//! with the first [span](crate::kv::span).

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::{DataDirFormat, DirGuard};

use crate::raft::Version;
use crate::raft::membership::configuration::Configuration;

/// Returns the format that a cluster version needs, or `None` for versions 1 and 2, which storage handles by itself.
fn directory_format_for_version(version: Version) -> Option<DataDirFormat> {
    if version >= Version::V7 {
        Some(DataDirFormat::Seventh)
    } else if version >= Version::V6 {
        Some(DataDirFormat::Sixth)
    } else if version >= Version::V5 {
        Some(DataDirFormat::Fifth)
    } else if version >= Version::V4 {
        Some(DataDirFormat::Fourth)
    } else if version >= Version::V3 {
        Some(DataDirFormat::Spans)
    } else {
        None
    }
}

/// Returns the format that a log entry with this payload needs. That is the first format unless the entry is a
/// configuration of cluster version 3 or later.
pub(crate) fn format_required_by_entry(payload: &[u8]) -> DataDirFormat {
    let Ok(configuration) = Configuration::decode(payload) else { return DataDirFormat::First };
    directory_format_for_version(configuration.cluster_version).unwrap_or(DataDirFormat::First)
}

/// Raises the format of `directory` to what `configuration` needs. Does nothing if `directory` is `None`.
pub(crate) fn require_format_for<F: Fs>(
    directory: Option<&DirGuard<F>>,
    configuration: &Configuration,
) -> Result<(), SnapshotError> {
    let Some(directory) = directory else { return Ok(()) };
    let Some(format) = directory_format_for_version(configuration.cluster_version) else { return Ok(()) };
    directory.upgrade_directory_format(format)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raftmap_storage::model::ModelFs;
    use raftmap_storage::snapshot::SnapshotFileReader;
    use raftmap_storage::types::{Batch, ClusterId, DiskId, Entry, NodeId, Position, Term};

    use super::*;
    use crate::kv::{Limits, StateMachine};
    use crate::raft::membership::configuration::{Member, Role};
    use crate::server::config::NodeConfig;
    use crate::server::io::snapshot::receive::SnapshotReceiver;
    use crate::server::io::snapshot::save;
    use crate::server::start::open::{self, OpenedNode};
    use crate::wire::peer::SnapshotAnnouncement;

    const CLUSTER: ClusterId = ClusterId([1; 16]);
    const DIR: &str = "/ours";
    const NODE: &str = "/ours/NODE";

    fn open(fs: &ModelFs) -> OpenedNode<ModelFs> {
        let config = NodeConfig::new(1, DIR, ([127, 0, 0, 1], 7001).into());
        let config = NodeConfig { max_raft_state: Some(1 << 20), ..config };
        open::open_node(fs, &config.into(), CLUSTER).unwrap()
    }

    fn configuration_at_version(cluster_version: Version, disk: DiskId) -> Configuration {
        let member = Member { disk, role: Role::Voter, address: "a:1".parse().ok() };
        let first = Configuration::from_bootstrap_voters(&[].into());
        Configuration { cluster_version, members: [(NodeId(1), member)].into(), ..first }
    }

    fn stored_format(fs: &ModelFs) -> u32 {
        fs.peek(Path::new(NODE)).unwrap()[8].into()
    }

    #[test]
    fn the_directory_format_is_raised_before_a_new_cluster_version_is_logged_and_at_the_next_open() {
        let fs = ModelFs::new(1);
        let mut wal = open(&fs).wal;
        let limits = Limits::default().encode().unwrap().into();
        let first =
            crate::raft::entry::BootstrapEntry { cluster: CLUSTER, voters: [NodeId(1)].into(), limits };
        let hard_state = Some(raftmap_storage::types::HardState { term: Term(1), vote: None });
        wal.push(1, Batch { hard_state, entries: vec![first.entry().unwrap()], ..Batch::default() }).unwrap();

        let mut before = Vec::new();
        for version in (2..=7).map(Version) {
            before = fs.peek(Path::new(NODE)).unwrap();
            let payload = configuration_at_version(version, wal.disk_id()).encode().unwrap();
            let entries = vec![Entry::new(Position::new(version.0.into(), 1), payload)];
            wal.push(version.0.into(), Batch { entries, ..Batch::default() }).unwrap();
            assert_eq!(stored_format(&fs), version.0);
            open::sync_all_queued(&mut wal).unwrap();
        }
        drop(wal);
        // As a full disk leaves it, and release 0.3.0 at version 3.
        fs.put(Path::new(NODE), before);
        drop(open(&fs));
        assert_eq!(stored_format(&fs), 7);
    }

    /// A restore writes its snapshot in the same way.
    #[test]
    fn a_snapshot_raises_the_directory_format_of_its_writer_and_its_receiver() {
        for version in (2..=7).map(Version) {
            let writer = ModelFs::new(1);
            let receiver = ModelFs::new(2);
            let dir = Path::new(DIR);
            let theirs = open(&writer).wal;
            let ours = open(&receiver).wal;
            let mut map = StateMachine::new(Limits::default());
            let configuration = configuration_at_version(version, ours.disk_id());
            map.skip_entry(Position::new(1, 1));
            let snapshot = save::write_snapshot(
                &writer,
                dir,
                CLUSTER,
                &map.snapshot_image(),
                &configuration,
                Some(&theirs.guard()),
            )
            .unwrap();
            let announcement =
                SnapshotAnnouncement { term: Term(2), snapshot, membership: configuration.membership() };
            let arrivals =
                SnapshotReceiver::new(receiver.clone(), dir.into(), CLUSTER).with_guard(ours.guard());
            let mut arriving =
                arrivals.accept(NodeId(2), &announcement.encode().unwrap(), snapshot.length).unwrap();
            arriving.write_chunk(&SnapshotFileReader::open(&writer, dir, &snapshot).unwrap().raw()).unwrap();
            arriving.finish().unwrap();
            assert_eq!([stored_format(&writer), stored_format(&receiver)], [version.0; 2]);
        }
    }
}
