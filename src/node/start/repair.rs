//! Repair of a damaged data directory: its files are quarantined, and the node is rebuilt from the others as if it were empty.
//!
//! Nothing is touched until the others have shown that they can rebuild it: a quorum without this node has just confirmed a
//! leader, the membership can change, and the configuration has this incarnation at this address.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use raftmap_net::{ClientEndpoint, Identity};
use raftmap_storage::fs::Fs;
use raftmap_storage::names::is_of_node;
use raftmap_storage::snapshot::Reader;
use raftmap_storage::types::NodeId;
use raftmap_storage::{DAMAGED, Damage, OpenError, disk_of, salvage};
use tokio::runtime::Handle;

use crate::clerk::Clerk;
use crate::clerk::connection::link::Connector;
use crate::clerk::machine::servers::ServerAddress;
use crate::node::StartError;
use crate::node::io::state_files::{cluster_id_of, lineage_of};
use crate::node::membership::{Quarantine, Whereabouts, check_repair};
use crate::node::options::{NodeOptions, Repair};
use crate::node::snapshot::load;
use crate::raft::entry::CONFIGURATION;
use crate::raft::membership::configuration::{Address, ClusterUuid, Configuration};
use crate::wire::members::Members;

/// How long the other members have to respond. If they do not, the start fails, and the node's supervisor retries it.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// The damage, if that is why the data directory does not open.
pub(in crate::node) fn damage(error: &StartError) -> Option<&Damage> {
    if let StartError::Storage(OpenError::Damaged(damage)) = error { Some(damage) } else { None }
}

/// The addresses of the other members, if they are to rebuild this node after it failed to open with `error`.
pub(in crate::node) async fn who_fills<F: Fs>(
    fs: &F,
    error: &StartError,
    options: &NodeOptions,
    identity: &Identity,
) -> Option<Vec<Address>> {
    let damage = damage(error)?;
    let (node, dir) = (options.config.id, options.config.dir.display());
    if options.repair == Repair::Never || options.max_protocol.has_static_membership() {
        return None;
    }
    let others = whom_to_ask(fs, options).await;
    let Some((members, cluster_id)) =
        ask(&others, identity).await.filter(|(members, _)| members.version().has_dynamic_membership())
    else {
        let asked = others.iter().map(Address::as_str).collect::<Vec<_>>().join(",");
        tracing::warn!(
            node, %dir, %damage, asked,
            "cannot rebuild this node: the other members have no leader, or their membership cannot change yet; nothing was \
             touched; if the members are at other addresses, name one with `NodeOptions::join`"
        );
        return None;
    };
    let (member, address) = (members.get(node), options.address());
    let found = Whereabouts {
        disk: disk_of(fs, &options.config.dir),
        address: Some(&address),
        cluster_id: quarantine(fs, &options.config.dir).ok().flatten().and_then(|files| files.cluster_id),
    };
    let listed = Whereabouts {
        disk: member.and_then(|member| member.disk),
        address: member.and_then(|member| member.address.as_ref()),
        cluster_id,
    };
    if let Err(why) = check_repair(found, listed) {
        tracing::warn!(node, %dir, %damage, "{why}");
        return None;
    }
    tracing::warn!(node, %dir, %damage, "rebuilding this node from the other members; its files are quarantined in `damaged` until it votes again");
    let listed = members.members.into_iter().filter(|member| member.id != node);
    Some(once_each(listed.filter_map(|member| member.address).chain(options.join.iter().cloned())))
}

/// The addresses on the command line, then those in the log: the former may all have left the cluster.
async fn whom_to_ask<F: Fs>(fs: &F, options: &NodeOptions) -> Vec<Address> {
    let (fs, dir, id) = (fs.clone(), options.config.dir.clone(), NodeId(options.config.id));
    let configurations =
        tokio::task::spawn_blocking(move || configurations_left(&fs, &dir)).await.unwrap_or_default();
    let logged = configurations.iter().flat_map(Configuration::named);
    let logged = logged.filter_map(|(id, member)| Some((*id, member.address.clone()?)));
    let others = options.members().into_iter().chain(logged).filter(|(other, _)| *other != id);
    once_each(options.join.iter().cloned().chain(others.map(|(_, address)| address)))
}

/// The last readable configuration in a damaged log, and that of its newest intact snapshot.
fn configurations_left<F: Fs>(fs: &F, dir: &Path) -> Vec<Configuration> {
    let Ok(log) = salvage(fs.clone(), dir, CONFIGURATION) else { return Vec::new() };
    let of_entry = log.kept().last().and_then(|entry| Configuration::decode(&entry.payload).ok());
    let snapshots = log.snapshots().unwrap_or_default();
    let of_snapshot =
        snapshots.iter().find_map(|file| load::configuration_of(&Reader::open_file(fs, file).ok()?).ok());
    of_entry.into_iter().chain(of_snapshot).collect()
}

fn once_each(addresses: impl Iterator<Item = Address>) -> Vec<Address> {
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(address.clone())).collect()
}

async fn ask(others: &[Address], identity: &Identity) -> Option<(Members, Option<ClusterUuid>)> {
    if others.is_empty() {
        return None;
    }
    let endpoint = ClientEndpoint::new(identity.clone(), raftmap_net::Limits::default(), &Handle::current());
    let servers = others.iter().cloned().map(ServerAddress::Remote).collect();
    let clerk = Clerk::new(servers, Connector::new(endpoint.ok()?)).with_deadline(MEMBERS_TIMEOUT);
    Some((clerk.members().await.ok()?, clerk.cluster_id()))
}

/// Quarantines the damaged files in `damaged/`.
pub(in crate::node) async fn set_aside<F: Fs>(fs: &F, options: &NodeOptions) -> Result<(), StartError> {
    let (fs, dir) = (fs.clone(), options.config.dir.clone());
    let moved = tokio::task::spawn_blocking(move || raftmap_storage::set_aside(&fs, &dir)).await;
    Ok(moved.map_err(crate::node::not_opened)??)
}

/// What a repair has left in `damaged/`, if anything. Files without a readable disk id get no cluster id, and so are kept.
pub(in crate::node) fn quarantine<F: Fs>(fs: &F, dir: &Path) -> io::Result<Option<Quarantine>> {
    let damaged = dir.join(DAMAGED);
    let names = match fs.list(&damaged) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    // Version 0.2.0 wrote no `CLUSTER`.
    let logged = || configurations_left(fs, &damaged).iter().find_map(Configuration::cluster_id);
    let cluster_id = || disk_of(fs, &damaged).and_then(|_| cluster_id_of(fs, &damaged).or_else(logged));
    let lineage = || lineage_of(fs, &damaged, disk_of(fs, &damaged)?).ok()?;
    Ok(names
        .iter()
        .any(|name| is_of_node(name))
        .then(|| Quarantine { cluster_id: cluster_id(), lineage: lineage() }))
}
