//! Decides what a starting node does with a data directory that a restore has written.
//!
//! Such a directory is a [restored copy](crate::replica::membership::restored), which waits for `init`. A node needs no `init` if
//! it has no other nodes to agree with, and cannot be taken for a member of a cluster that still works:
//!
//! | the node                                                       | its copy         |
//! |----------------------------------------------------------------|------------------|
//! | has no network                                                 | serves           |
//! | lists other nodes                                              | waits for `init` |
//! | is alone, and so was the sources' node                         | serves           |
//! | is alone on loopback, where no address of the sources can lead | serves           |
//! | is alone anywhere else                                         | waits for `init` |
//!
//! A copy that has served in this way is a map of its own, and may grow into a cluster. But it may also have been a test. So as long
//! as it has one member, it still waits for `init` where an address of one of several old members can lead.

use raftmap_storage::types::Position;

use crate::raft::membership::configuration::{Address, Configuration};
use crate::replica::membership::RecoveredMembership;
use crate::replica::membership::restored::{RestoreRecord, RestoreStage};
use crate::server::options::NodeOptions;

/// What a starting node does with its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RestoredStart {
    /// The node runs like any other.
    Run,
    /// The node waits for `init`, with this record of its copy.
    AwaitInit(RestoreRecord),
    /// The files are moved to the folder `damaged`, and the node starts empty.
    SetAside,
}

/// Decides how the node of `options` starts on a directory with this `record`. Its log ends at `last`, and has the configuration
/// `newest`. `found` has the other state files.
pub(super) fn decide_start(
    mut record: RestoreRecord,
    last: Position,
    newest: &Configuration,
    found: &RecoveredMembership,
    options: &NodeOptions,
) -> RestoredStart {
    let is_founding = found.cluster_record.as_ref().is_some_and(|cluster| cluster.init.is_some());
    if record.stage == RestoreStage::Serve || is_founding || options.kind.is_private() {
        return RestoredStart::Run;
    }
    let takes_members_place = !record.was_alone && may_be_at_one_of(&record.copy.source_addresses, options);

    // A leader syncs an entry before it serves anybody.
    let has_served = last.index > record.last_index;
    if has_served {
        if !takes_members_place || newest.members_and_leaving_voters().count() > 1 {
            return RestoredStart::Run;
        }

        // The copy may have writes, so it compares only with copies of itself.
        record.copy.source_cluster_id = Some(record.copy.cluster_id);
        record.copy.source_end = last;
        return RestoredStart::AwaitInit(RestoreRecord { last_index: last.index, ..record });
    }

    if matches!(record.stage, RestoreStage::SetAside { .. }) {
        return if found.quarantine.is_none() {
            RestoredStart::SetAside
        } else {
            RestoredStart::AwaitInit(record)
        };
    }

    let is_out_of_reach = options.is_on_loopback() && !takes_members_place;
    if !options.lists_other_nodes() && (record.was_alone || is_out_of_reach) {
        return RestoredStart::Run;
    }
    RestoredStart::AwaitInit(record)
}

/// Returns whether a client of the members at `addresses` could reach and accept the node of `options`.
fn may_be_at_one_of(addresses: &[Address], options: &NodeOptions) -> bool {
    // Any address may name this machine, so only the port tells. But a cluster off loopback has certificates of its own, and its
    // clients refuse a node without one.
    let ports = [options.config.listen.port(), options.advertised_address().port()];
    let has_certificate = options.config.identity.is_some();
    addresses
        .iter()
        .any(|address| ports.contains(&address.port()) && (has_certificate || address.is_loopback()))
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::{Index, NodeId};

    use super::*;
    use crate::raft::membership::configuration::ClusterUuid;
    use crate::server::config::NodeConfig;
    use crate::wire::cluster::RestoredCopy;

    /// Checks whether a node on `listen` that is changed by `flags` waits: with a fresh copy, and with one that has served. The
    /// sources list the `members`.
    #[track_caller]
    fn check(members: &[&str], listen: &str, flags: &[&str], expected: [bool; 2]) {
        let copy = RestoredCopy {
            cluster_id: ClusterUuid::from_bytes([1; 16]),
            source_cluster_id: None,
            source_end: Position::ZERO,
            is_complete: true,
            source_addresses: members.iter().map(|address| address.parse().unwrap()).collect(),
        };
        let was_alone = members.len() == 1;
        let record = RestoreRecord { copy, was_alone, last_index: Index(9), stage: RestoreStage::AwaitInit };

        let identity = flags.contains(&"identity").then(|| "secret".into());
        let config = NodeConfig { identity, ..NodeConfig::new(1, "dir", listen.parse().unwrap()) };
        let options = NodeOptions::of(config).join(flags.contains(&"join").then(|| "z:9".parse().unwrap()));

        let alone = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
        let found = RecoveredMembership::default();
        let start = |last| decide_start(record.clone(), Position::new(last, 1), &alone, &found, &options);
        assert_eq!([9, 10].map(|last| start(last) != RestoredStart::Run), expected);
    }

    #[test]
    fn a_restored_node_serves_at_once_only_if_it_is_alone_and_takes_no_members_place() {
        let cluster = ["a:7001", "b:7001", "c:7001"];
        check(&cluster, "10.0.0.1:7001", &["identity"], [true, true]);
        check(&cluster, "127.0.0.1:7001", &["identity"], [true, true]);
        check(&cluster, "10.0.0.1:7999", &["identity"], [true, false]);
        check(&cluster, "127.0.0.1:7999", &["identity", "join"], [true, false]);
        check(&cluster, "127.0.0.1:7999", &["identity"], [false, false]);
        check(&cluster, "127.0.0.1:7001", &[], [false, false]);
        check(&["127.0.0.1:7001", "127.0.0.1:7002"], "127.0.0.1:7002", &[], [true, true]);

        check(&["a:7001"], "10.0.0.1:7001", &["identity"], [false, false]);
        check(&["a:7001"], "10.0.0.1:7001", &["identity", "join"], [true, false]);

        // An earlier release has not recorded the members.
        check(&[], "10.0.0.1:7001", &["identity"], [true, false]);
        check(&[], "127.0.0.1:7001", &["identity"], [false, false]);
    }
}
