//! Rebuilds a member whose data directory is damaged.
//!
//! The damaged files are *quarantined*: they are moved to the subdirectory `damaged/`. The node then starts with an
//! empty directory, joins its cluster again, and receives the map from the leader.
//!
//! The damaged files might be the last copy of some writes, so they stay untouched until the other members have shown
//! that they can rebuild the node:
//!
//! - They have answered a request for their list of members, so a quorum without this node has just confirmed a leader.
//! - Their membership can change, so it is not static.
//! - Their configuration lists this very data directory, identified by its
//!   [disk id](crate::replica::membership::peers), at this node's address. Or it has replaced the directory by one that is
//!   silent.
//!
//! A rebuild replaces an earlier quarantine, so it is refused while that holds writes which the cluster lacks.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use raftmap_net::{ClientEndpoint, Identity};
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::fs::Fs;
use raftmap_storage::names::is_data_dir_file_name;
use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::types::NodeId;
use raftmap_storage::{DAMAGED, Damage, OpenError, disk_of, is_aside_kept, salvage};
use tokio::runtime::Handle;

use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::clerk::connection::names;
use crate::clerk::machine::servers::ServerAddress;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::{Address, ClusterUuid, Configuration};
use crate::replica::membership::restored::RestoreStage;
use crate::replica::membership::{MemberRecord, QuarantinedFiles, check_may_quarantine};
use crate::server::StartError;
use crate::server::io::snapshot::load;
use crate::server::io::state_files::{
    read_cluster_id, read_commit_marks, read_restore_record, read_stored_leaderships,
};
use crate::server::options::{NodeOptions, Repair};
use crate::wire::members::Members;

/// How long the other members have to respond. If they do not, the start fails, and the node's supervisor retries it.
const MEMBER_QUERY_BEFORE_REBUILD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the damage that `error` reports, or `None` if the start has failed for another reason.
pub(crate) fn as_damage(error: &StartError) -> Option<&Damage> {
    if let StartError::Storage(OpenError::Damaged(damage)) = error { Some(damage) } else { None }
}

/// Returns `advertised` if `listed` is one of the sockets that it resolves to, and otherwise `listed`. A leader that
/// doubts a member's name lists the member's socket instead.
async fn as_advertised<'a>(listed: Option<&'a Address>, advertised: &'a Address) -> Option<&'a Address> {
    match listed.and_then(Address::socket) {
        Some(socket) if names::resolve(advertised).await.is_ok_and(|own| own.contains(&socket)) => {
            Some(advertised)
        }
        Some(_) | None => listed,
    }
}

/// Decides whether the other members should rebuild this node, whose open has failed with `error`. Returns the
/// addresses through which the node is to join, or the start's error if its files must stay as they are.
pub(crate) async fn members_to_rebuild_from<F: Fs>(
    fs: &F,
    error: StartError,
    options: &NodeOptions,
    identity: &Identity,
) -> Result<Vec<Address>, StartError> {
    let Some(damage) = as_damage(&error) else { return Err(error) };
    let node = options.config.id;
    let dir = options.config.dir.display();
    if options.repair == Repair::Never {
        return Err(error);
    }

    if is_aside_kept(fs, &options.config.dir)? {
        let why = "`damaged` may hold the last copy of acknowledged writes, which a repair would replace; nothing was touched: \
                   move that folder elsewhere";
        return Err(OpenError::Damaged(damage.not_rebuilt(why)).into());
    }

    // Ask the other members for their configuration.
    let others = other_member_addresses(fs, options).await;
    let answer = request_members(&others, identity).await;
    let usable_answer = answer.filter(|(members, _)| members.has_disk_ids());
    let Some((members, cluster_id)) = usable_answer else {
        let configured = others.iter().map(Address::as_str).collect::<Vec<_>>().join(",");
        let why = if others.is_empty() {
            "it knows no other member"
        } else {
            "the other members have no leader, or their membership cannot change yet"
        };
        tracing::warn!(
            node, %dir, %damage, asked = configured,
            "cannot rebuild this node: {why}; nothing was touched; if it has members at other addresses, name one with \
             `NodeOptions::join`"
        );
        return Err(error);
    };

    // Compare what can still be read from the directory with what the cluster lists for this node.
    let member = members.get(node);
    let address = options.advertised_address();
    let disk = disk_of(fs, &options.config.dir);
    let earlier_quarantine = read_quarantine(fs, &options.config.dir).ok().flatten();
    let own_cluster_id = read_cluster_id(fs, &options.config.dir);
    let found = MemberRecord { disk, address: Some(&address), cluster_id: own_cluster_id, heard_ms: None };
    let listed_address = as_advertised(member.and_then(|member| member.address.as_ref()), &address).await;
    let listed = MemberRecord {
        disk: member.and_then(|member| member.disk),
        address: listed_address,
        cluster_id,
        heard_ms: member.and_then(|member| member.heard_ms),
    };
    if let Err(why) =
        check_may_quarantine(found, listed, earlier_quarantine.and_then(|files| files.cluster_id))
    {
        tracing::warn!(node, %dir, %damage, "{why}");
        return Err(OpenError::Damaged(damage.not_rebuilt(&why)).into());
    }

    tracing::warn!(
        node,
        %dir,
        %damage,
        "rebuilding this node from the other members; its files are quarantined in `damaged` until it votes again"
    );
    let listed = members.members.into_iter().filter(|member| member.id != node);
    Ok(deduplicate(listed.filter_map(|member| member.address).chain(options.join.iter().cloned())))
}

/// Returns the addresses at which other members may be found: first those in the options, and then those in the damaged
/// log. The log is needed because all members in the options may have left the cluster.
async fn other_member_addresses<F: Fs>(fs: &F, options: &NodeOptions) -> Vec<Address> {
    let fs = fs.clone();
    let dir = options.config.dir.clone();
    let id = NodeId(options.config.id);
    let configurations = spawn_blocking(move || salvage_configurations(&fs, &dir)).await.unwrap_or_default();

    let logged = configurations.iter().flat_map(Configuration::members_and_leaving_voters);
    let logged = logged.filter_map(|(id, member)| Some((*id, member.address.clone()?)));
    let others = options.members().into_iter().chain(logged).filter(|(other, _)| *other != id);
    let own = options.advertised_address();
    let joined = options.join.iter().filter(|address| **address != own).cloned();
    deduplicate(joined.chain(others.map(|(_, address)| address)))
}

/// Returns the configurations that can still be read from the damaged directory `dir`: the last one in its log, and
/// then the one in its newest intact snapshot.
fn salvage_configurations<F: Fs>(fs: &F, dir: &Path) -> Vec<Configuration> {
    let Ok(log) = salvage(fs.clone(), dir, CONFIGURATION) else { return Vec::new() };
    let of_entry = log.kept().last().and_then(|entry| Configuration::decode(&entry.payload).ok());

    let snapshots = log.snapshots().unwrap_or_default();
    let of_snapshot = snapshots.iter().find_map(|file| {
        load::read_snapshot_configuration(&SnapshotFileReader::open_file(fs, file).ok()?).ok()
    });

    of_entry.into_iter().chain(of_snapshot).collect()
}

/// Collects `addresses` in their order, without repetitions.
fn deduplicate(addresses: impl Iterator<Item = Address>) -> Vec<Address> {
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(address.clone())).collect()
}

/// Asks the leader among `others` for the cluster's members. Returns the members and the cluster id, if the cluster has
/// an id. Returns `None` if no leader answers in time.
async fn request_members(others: &[Address], identity: &Identity) -> Option<(Members, Option<ClusterUuid>)> {
    if others.is_empty() {
        return None;
    }

    let endpoint =
        ClientEndpoint::new(identity.clone(), raftmap_net::TransportLimits::default(), &Handle::current());
    let servers = others.iter().cloned().map(ServerAddress::Remote).collect();
    let clerk = Clerk::new(servers, Connector::new(endpoint.ok()?))
        .with_deadline(MEMBER_QUERY_BEFORE_REBUILD_TIMEOUT);

    Some((clerk.members().await.ok()?, clerk.cluster_id()))
}

/// Moves the node's files to `damaged/`, which leaves an empty data directory.
pub(crate) async fn quarantine_files<F: Fs>(fs: &F, options: &NodeOptions) -> Result<(), StartError> {
    let fs = fs.clone();
    let dir = options.config.dir.clone();
    let moved = spawn_blocking(move || raftmap_storage::quarantine_log(&fs, &dir)).await;
    Ok(moved.map_err(crate::server::error::open_task_error)??)
}

/// Describes the files that are quarantined in `damaged/`, or returns `None` if there are none.
///
/// The node deletes those files later only if their cluster id shows that they are of its cluster. Files without a
/// readable disk id are given no cluster id, and are therefore kept.
pub(crate) fn read_quarantine<F: Fs>(fs: &F, dir: &Path) -> io::Result<Option<QuarantinedFiles>> {
    let damaged = dir.join(DAMAGED);
    let names = match fs.list(&damaged) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };

    if !names.iter().any(|name| is_data_dir_file_name(name)) {
        return Ok(None);
    }

    let cluster_id = quarantined_cluster_id(fs, &damaged);
    let disk = disk_of(fs, &damaged);
    let duplicate_of = disk.and_then(|disk| match read_restore_record(fs, &damaged, disk).ok()??.stage {
        RestoreStage::SetAside { duplicate_of } => duplicate_of,
        RestoreStage::Serve | RestoreStage::AwaitInit => None,
    });
    let committed = disk.and_then(|disk| {
        let index = read_commit_marks(fs, &damaged, disk).ok()?.first()?.position.index;
        Some((index, read_stored_leaderships(fs, &damaged, disk).ok()??.at(index)?))
    });
    Ok(Some(QuarantinedFiles { cluster_id, duplicate_of, committed }))
}

/// Returns the cluster id of the files in the directory `damaged`, or `None` if that id or their disk id is unreadable.
fn quarantined_cluster_id<F: Fs>(fs: &F, damaged: &Path) -> Option<ClusterUuid> {
    disk_of(fs, damaged)?;
    if let Some(id) = read_cluster_id(fs, damaged) {
        return Some(id);
    }

    // Release 0.2.0 wrote no file `CLUSTER`, so fall back on the cluster id in the log.
    salvage_configurations(fs, damaged).iter().find_map(Configuration::cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_of_the_advertised_name_is_no_other_address() {
        let [name, own, other] =
            ["localhost:7003", "127.0.0.1:7003", "127.0.0.1:7004"].map(|text| text.parse().unwrap());
        assert_eq!(as_advertised(Some(&own), &name).await, Some(&name));
        assert_eq!(as_advertised(Some(&other), &name).await, Some(&other));
    }
}
