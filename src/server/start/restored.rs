//! Decides what a starting node does with a data directory that a restore has written.
//!
//! Such a directory is a [restored copy](crate::replica::membership::restored), which waits for `init`. Nothing else tells a
//! recovery from a trial, and the sources do not know the members that their cluster has gained since. So a node needs no `init`
//! only if no other machine can reach it:
//!
//! | the node                                                             | its copy             |
//! |----------------------------------------------------------------------|----------------------|
//! | has no network                                                       | serves               |
//! | is alone on loopback, and not at the port of one of several members  | listens, then serves |
//! | is anywhere else, or lists other nodes                               | waits for `init`     |
//!
//! The copy first *listens*, because a cluster that works keeps dialling a stopped member's address.
//!
//! A copy that has served on loopback may grow into a cluster there, so it may list other nodes. A node that `init` has founded
//! listens only at a new address.

use raftmap_storage::types::Position;

use crate::raft::membership::configuration::{Address, Configuration};
use crate::replica::membership::RecoveredMembership;
use crate::replica::membership::restored::{RestoreRecord, RestoreStage, WaitingCopy};
use crate::server::options::NodeOptions;

/// What a starting node does with its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RestoredStart {
    /// The node runs like any other.
    Run,
    /// The node serves nothing yet.
    Wait(WaitingCopy),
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
    let has_grown = newest.members_and_leaving_voters().count() > 1;
    if is_founding || has_grown || options.kind.is_private() {
        return RestoredStart::Run;
    }

    // A leader syncs an entry before it serves anybody.
    let has_served = last.index > record.last_index;
    let takes_members_place = !record.was_alone && may_be_at_one_of(&record.copy.source_addresses, options);
    let is_out_of_reach = options.is_on_loopback() && !takes_members_place;
    let advertised = Some(options.advertised_address());
    let has_kept_address = newest.members.values().all(|member| member.address == advertised);
    let is_listening = match record.stage {
        RestoreStage::Serve if has_served && has_kept_address => return RestoredStart::Run,
        RestoreStage::Serve => true,
        _ if has_served => is_out_of_reach,
        RestoreStage::SetAside { .. } if found.quarantine.is_none() => return RestoredStart::SetAside,
        RestoreStage::SetAside { .. } => false,
        RestoreStage::AwaitInit => !options.lists_other_nodes() && is_out_of_reach,
    };

    // The copy may have writes, so it compares only with copies of itself.
    if has_served {
        record.copy.source_cluster_id = Some(record.copy.cluster_id);
        record.copy.source_end = last;
        record.last_index = last.index;
    }
    RestoredStart::Wait(WaitingCopy { record, is_listening })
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

    use self::Expected::{AwaitsInit, Listens, Runs};
    use super::*;
    use crate::raft::membership::configuration::ClusterUuid;
    use crate::server::config::NodeConfig;
    use crate::wire::cluster::RestoredCopy;

    #[derive(Debug, PartialEq)]
    enum Expected {
        Runs,
        Listens,
        AwaitsInit,
    }

    /// Checks how a node on `listen` that is changed by `flags` starts: with a fresh copy, with one that has served elsewhere, and
    /// with one that has served there. The sources list the `members`.
    #[track_caller]
    fn check(members: &[&str], listen: &str, flags: &[&str], expected: [Expected; 3]) {
        let copy = RestoredCopy {
            cluster_id: ClusterUuid::from_bytes([1; 16]),
            source_cluster_id: None,
            source_end: Position::ZERO,
            is_complete: true,
            source_addresses: members.iter().map(|address| address.parse().unwrap()).collect(),
        };
        let stage = if flags.contains(&"founded") { RestoreStage::Serve } else { RestoreStage::AwaitInit };
        let was_alone = members.len() == 1 || flags.contains(&"private");
        let record = RestoreRecord { copy, was_alone, last_index: Index(9), stage };

        let identity = flags.contains(&"identity").then(|| "secret".into());
        let config = NodeConfig { identity, ..NodeConfig::new(1, "dir", listen.parse().unwrap()) };
        let options = NodeOptions::of(config).join(flags.contains(&"join").then(|| "z:9".parse().unwrap()));

        let start = |(last, address): (u64, &str)| {
            let mut alone = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
            alone.members.values_mut().for_each(|member| member.address = address.parse().ok());
            let found = RecoveredMembership::default();
            match decide_start(record.clone(), Position::new(last, 1), &alone, &found, &options) {
                RestoredStart::Wait(WaitingCopy { is_listening: true, .. }) => Listens,
                RestoredStart::Wait(_) | RestoredStart::SetAside => AwaitsInit,
                RestoredStart::Run => Runs,
            }
        };
        assert_eq!([(9, listen), (10, "elsewhere:1"), (10, listen)].map(start), expected);
    }

    #[test]
    fn a_restored_node_needs_no_init_only_if_it_is_alone_on_loopback_and_takes_no_members_place() {
        let cluster = ["a:7001", "b:7001", "c:7001"];
        check(&cluster, "10.0.0.1:7001", &["identity"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&cluster, "127.0.0.1:7001", &["identity"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&cluster, "10.0.0.1:7999", &["identity"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&cluster, "127.0.0.1:7999", &["identity", "join"], [AwaitsInit, Listens, Listens]);
        check(&cluster, "127.0.0.1:7999", &["identity"], [Listens, Listens, Listens]);
        check(&cluster, "127.0.0.1:7001", &[], [Listens, Listens, Listens]);
        check(&cluster, "10.0.0.1:7001", &["identity", "join", "founded"], [Listens, Listens, Runs]);
        let on_loopback = ["127.0.0.1:7001", "127.0.0.1:7002"];
        check(&on_loopback, "127.0.0.1:7002", &[], [AwaitsInit, AwaitsInit, AwaitsInit]);

        check(&["a:7001"], "10.0.0.1:7001", &["identity"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&["a:7001"], "127.0.0.1:7001", &["identity"], [Listens, Listens, Listens]);
        check(&["a:7001"], "127.0.0.1:7001", &["identity", "join"], [AwaitsInit, Listens, Listens]);
        check(&[], "10.0.0.1:7001", &["identity", "private"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&[], "10.0.0.1:7001", &["identity", "private", "founded"], [Listens, Listens, Runs]);

        // An earlier release has not recorded the members.
        check(&[], "10.0.0.1:7001", &["identity"], [AwaitsInit, AwaitsInit, AwaitsInit]);
        check(&[], "127.0.0.1:7001", &["identity"], [Listens, Listens, Listens]);
    }
}
