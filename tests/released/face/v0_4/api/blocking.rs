//! The module `raftmap::blocking`.

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use raftmap::{
    Keys, NodeOptions, OpenOptions, Pair, Result, backup, blocking, cluster, errors, net, results, typed,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Shared, Unwinds};

functions! {
    fn blocking::Attempt::range(this: &blocking::Attempt, keys: Keys) -> Result<Vec<Pair>>;
    fn blocking::Attempt::push(this: &blocking::Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) ->
        results::PushedKey;
    fn blocking::Attempt::push_for(this: &blocking::Attempt, prefix: impl AsRef<[u8]>, value: impl
        AsRef<[u8]>, ttl: Duration) -> results::PushedKey;
    fn blocking::Lock::set_value(this: &mut blocking::Lock, value: impl AsRef<[u8]>) -> Result<()>;
    fn blocking::Map::load(this: &blocking::Map, rows: impl IntoIterator<Item = R>) -> Result<u64,
        errors::LoadError<R::Error>> where [R: results::Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>];
    fn blocking::Map::backup(this: &blocking::Map, file: impl AsRef<Path>) -> Result<backup::Backup,
        backup::BackupError>;
    fn blocking::Map::backup_with_progress(this: &blocking::Map, file: impl AsRef<Path>, progress: impl
        Fn(backup::Progress) + Send + Sync + 'static) -> Result<backup::Backup, backup::BackupError>;
    fn blocking::Map::push(this: &blocking::Map, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) ->
        Result<Bytes>;
    fn blocking::Map::range_back(this: &blocking::Map, keys: Keys) -> blocking::Pairs;
    fn blocking::Map::wait_voter(this: &blocking::Map, id: u64, timeout: Duration) -> Result<cluster::Members,
        errors::MemberError>;
    fn blocking::Map::node(this: &blocking::Map) -> Option<blocking::Node>;
    fn blocking::Map::compact(this: &blocking::Map) -> Result<()>;
    fn blocking::Map::open_with(dir: impl Into<PathBuf>, options: OpenOptions) -> Result<blocking::Map,
        errors::StartError>;
    fn blocking::Map::crash(this: blocking::Map);
    fn blocking::Node::wait_ready(this: &blocking::Node, deadline: Duration) -> Result<()>;
    fn blocking::Node::stop_reason(this: &blocking::Node) -> Option<cluster::StopReason>;
    fn blocking::Node::stop_reason_timeout(this: &blocking::Node, timeout: Duration) ->
        Option<cluster::StopReason>;
    fn blocking::Node::leader(this: &blocking::Node) -> Option<u64>;
    fn blocking::Node::options(this: &blocking::Node) -> Option<NodeOptions>;
    fn blocking::Node::node_status(this: &blocking::Node) -> Result<cluster::NodeStatus>;
    fn blocking::Node::metrics(this: &blocking::Node) -> Result<cluster::Metrics>;
    fn blocking::Node::digest(this: &blocking::Node) -> Result<(u64, [u8; 32])>;
    fn blocking::Node::reload_identity(this: &blocking::Node) -> Result<bool, net::IdentityError>;
    fn blocking::Node::monitor(this: &blocking::Node) -> cluster::Monitor;
    fn blocking::Node::has_stopped(this: &blocking::Node) -> bool;
    fn blocking::Node::readiness(this: &blocking::Node) -> Result<cluster::Readiness>;
    fn blocking::Node::report(this: &blocking::Node) -> Result<cluster::NodeReport>;
    fn blocking::Node::metrics_text(this: &blocking::Node) -> Result<String>;
    fn blocking::Node::changes(this: &blocking::Node) -> blocking::ClusterChanges;
    fn blocking::TypedMap::range_back(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>) ->
        blocking::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::load(this: &blocking::TypedMap<K, V>, rows: impl IntoIterator<Item = R>) ->
        Result<u64, errors::LoadError<R::Error, (K, V)>> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned, R: results::Row<Key = K, Value = V>];
    fn blocking::local_cluster(nodes: u64, dir: impl AsRef<Path>) -> Result<Vec<blocking::Map>,
        errors::StartError>;
}

implements! {
    blocking::ClusterChanges: [Send + Unpin + Debug + Iterator<Item = cluster::ClusterView>];
    blocking::Node: [Unwinds + Shared + Debug + Clone];
}
