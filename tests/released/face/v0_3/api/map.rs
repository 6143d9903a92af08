//! The crate `raftmap`, without `blocking`.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::net::SocketAddr;
use std::ops::{RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use raftmap::{
    Address, Attempt, Clerk, Condition, ConnectOptions, Error, Keys, Lease, Lock, Mirror, Node, NodeOptions,
    Pair, Result, Snapshot, Transaction, Versioned, admin, backup, cluster, errors, http, redis, restore,
    results, settings, storage, typed,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Plain, Serde, Shared, Unwinds};

functions! {
    async admin::init(members: &[(u64, Address)], options: &ConnectOptions, timeout: Duration)
        -> Result<admin::Initialized, admin::InitError>;
    local admin::init_with_progress(members: &[(u64, Address)], options: &ConnectOptions, timeout: Duration,
        progress: impl FnMut(&str)) -> Result<admin::Initialized, admin::InitError>;
    async admin::metrics(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<cluster::Metrics>;
    async admin::node_info(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<cluster::NodeInfo>;
    async admin::cluster_info(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<cluster::ClusterInfo>;
    async admin::report(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<cluster::NodeReport>;
    async admin::readiness(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<cluster::Readiness>;
    fn backup::Contents::ttl(this: &backup::Contents, key: &[u8]) -> Option<Duration>;
    fn http::Listener::address(this: &http::Listener) -> SocketAddr;
    fn http::Listener::show(this: &http::Listener, monitor: Option<cluster::Monitor>);
    fn http::Listener::append_metrics(this: &http::Listener, text: impl Fn() -> String + Send + Sync +
        'static);
    async http::listen(address: SocketAddr) -> io::Result<http::Listener>;
    fn restore::Found::cluster_id(this: &restore::Found<F>) -> Option<cluster::ClusterUuid>
        where [F: storage::fs::Fs];
    fn restore::Found::ends_below(this: &restore::Found<F>) -> Vec<&restore::Source>
        where [F: storage::fs::Fs];
    fn restore::unlisted_damaged(sources: &[PathBuf]) -> Vec<PathBuf>;
    fn typed::TypedPairs::limit(this: typed::TypedPairs<K, V>, pairs: usize) -> typed::TypedPairs<K, V>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    local typed::TypedPairs::next(this: &mut typed::TypedPairs<K, V>) -> Option<Result<(K, V),
        typed::TypedError>> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedPairs::next(this: &mut typed::TypedPairs<u64, String>) -> Option<Result<(u64, String),
        typed::TypedError>>;
    local typed::TypedPairs::into_vec(this: typed::TypedPairs<K, V>) -> Result<Vec<(K, V)>, typed::TypedError>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedPairs::into_vec(this: typed::TypedPairs<u64, String>) -> Result<Vec<(u64, String)>,
        typed::TypedError>;
    fn typed::TypedSnapshot::index(this: &typed::TypedSnapshot<K, V>) -> u64 where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    local typed::TypedSnapshot::get(this: &typed::TypedSnapshot<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedSnapshot::get(this: &typed::TypedSnapshot<u64, String>, key: &u64)
        -> Result<Option<String>, typed::TypedError>;
    fn typed::TypedSnapshot::range(this: &typed::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> typed::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedSnapshot::range_back(this: &typed::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> typed::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    local typed::TypedSnapshot::count(this: &typed::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> Result<u64, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedSnapshot::count(this: &typed::TypedSnapshot<u64, String>, range: RangeInclusive<u64>)
        -> Result<u64, typed::TypedError>;
    fn typed::TypedAttempt::put_for(this: &typed::TypedAttempt<K, V>, key: &K, value: &V, ttl: Duration)
        -> Result<(), typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedAttempt::replace(this: &typed::TypedAttempt<K, V>, key: &K, value: &V) -> Result<(),
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedAttempt::touch(this: &typed::TypedAttempt<K, V>, key: &K, ttl: Duration)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedAttempt::keep(this: &typed::TypedAttempt<K, V>, key: &K) where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn typed::TypedAttempt::clear(this: &typed::TypedAttempt<K, V>, range: impl RangeBounds<K>)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedAttempt::when(this: &typed::TypedAttempt<K, V>, condition: Condition)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedMirror::get(this: &typed::TypedMirror<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn typed::TypedMirror::range(this: &typed::TypedMirror<K, V>, range: impl RangeBounds<K>)
        -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    local typed::TypedMirror::changed(this: &mut typed::TypedMirror<K, V>)
        -> Result<Vec<Result<typed::TypedChange<K, V>, typed::TypedError>>, Error> where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    async typed::TypedMirror::changed(this: &mut typed::TypedMirror<u64, String>)
        -> Result<Vec<Result<typed::TypedChange<u64, String>, typed::TypedError>>, Error>;
    fn typed::TypedMirror::bytes(this: &typed::TypedMirror<K, V>) -> &Mirror where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn typed::TypedMap::pairs(this: &typed::TypedMap<K, V>, range: impl RangeBounds<K>)
        -> typed::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    local typed::TypedMap::snapshot(this: &typed::TypedMap<K, V>) -> Result<typed::TypedSnapshot<K, V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedMap::snapshot(this: &typed::TypedMap<u64, String>) -> Result<typed::TypedSnapshot<u64,
        String>, typed::TypedError>;
    fn typed::TypedMap::at(this: &typed::TypedMap<K, V>, snapshot: &Snapshot) -> typed::TypedSnapshot<K, V>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    local typed::TypedMap::mirror(this: &typed::TypedMap<K, V>) -> Result<typed::TypedMirror<K, V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedMap::mirror(this: &typed::TypedMap<u64, String>) -> Result<typed::TypedMirror<u64,
        String>, typed::TypedError>;
    local typed::TypedMap::get_versioned(this: &typed::TypedMap<K, V>, key: &K) -> Result<Option<(V, u64)>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedMap::get_versioned(this: &typed::TypedMap<u64, String>, key: &u64)
        -> Result<Option<(String, u64)>, typed::TypedError>;
    async cluster::ClusterChanges::next(this: &mut cluster::ClusterChanges) -> Option<cluster::ClusterView>;
    async cluster::Monitor::report(this: &cluster::Monitor) -> Result<cluster::NodeReport>;
    async cluster::Monitor::readiness(this: &cluster::Monitor) -> Result<cluster::Readiness>;
    async cluster::Monitor::metrics_text(this: &cluster::Monitor) -> Result<String>;
    fn cluster::Monitor::changes(this: &cluster::Monitor) -> cluster::ClusterChanges;
    fn cluster::Monitor::has_stopped(this: &cluster::Monitor) -> bool;
    fn cluster::StopReason::is_restartable(this: &cluster::StopReason) -> bool;
    const cluster::ClusterUuid::from_bytes(bytes: [u8; 16]) -> cluster::ClusterUuid;
    const cluster::ClusterUuid::to_bytes(this: cluster::ClusterUuid) -> [u8; 16];
    fn cluster::Readiness::is_ready(this: &cluster::Readiness) -> bool;
    fn results::Election::holder(this: &results::Election) -> Option<&Versioned>;
    async results::Election::changed(this: &mut results::Election) -> Result<Option<Versioned>>;
    fn results::InsertedKey::get(this: &results::InsertedKey) -> Option<Bytes>;
    fn results::Pairs::limit(this: results::Pairs, pairs: usize) -> results::Pairs;
    async results::Pairs::next(this: &mut results::Pairs) -> Option<Result<Pair>>;
    async results::Pairs::into_vec(this: results::Pairs) -> Result<Vec<Pair>>;
    fn Attempt::when(this: &Attempt, condition: Condition);
    fn Attempt::put_for(this: &Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration);
    fn Attempt::replace(this: &Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn Attempt::append(this: &Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn Attempt::add(this: &Attempt, key: impl AsRef<[u8]>, by: i64);
    fn Attempt::add_for(this: &Attempt, key: impl AsRef<[u8]>, by: i64, ttl: Duration);
    fn Attempt::touch(this: &Attempt, key: impl AsRef<[u8]>, ttl: Duration);
    fn Attempt::keep(this: &Attempt, key: impl AsRef<[u8]>);
    fn Attempt::clear(this: &Attempt, keys: Keys);
    fn Attempt::insert(this: &Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> results::InsertedKey;
    fn Attempt::insert_for(this: &Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration)
        -> results::InsertedKey;
    fn Clerk::cluster_id(this: &Clerk) -> Option<cluster::ClusterUuid>;
    fn Clerk::with_one_cluster(this: &Clerk) -> Clerk;
    fn Clerk::connect_pinned(servers: &[Address], options: &ConnectOptions, cluster_id: cluster::ClusterUuid)
        -> Result<Clerk, errors::ConnectError>;
    local Clerk::observe(this: &Clerk, name: impl AsRef<[u8]>) -> Result<results::Election>;
    async Clerk::observe(this: &Clerk, name: Bytes) -> Result<results::Election>;
    async Clerk::transfer_leadership(this: &Clerk, to: Option<u64>) -> Result<u64, errors::MemberError>;
    fn Clerk::pairs(this: &Clerk, keys: Keys) -> results::Pairs;
    fn Clerk::resolving(this: &Clerk, timeout: Duration) -> Clerk;
    local Clerk::put_many(this: &Clerk, pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>)
        -> Result<Vec<u64>, errors::PutManyError>;
    async Clerk::put_many(this: &Clerk, pairs: Vec<(Bytes, Bytes)>) -> Result<Vec<u64>, errors::PutManyError>;
    async Clerk::quota(this: &Clerk) -> Result<cluster::Quota>;
    async Clerk::set_quota(this: &Clerk, bytes: Option<u64>) -> Result<(), errors::MemberError>;
    async Clerk::read_index(this: &Clerk) -> Result<u64>;
    async Clerk::snapshot(this: &Clerk) -> Result<Snapshot>;
    async Clerk::count(this: &Clerk, keys: Keys) -> Result<u64>;
    async Clerk::apply(this: &Clerk, transaction: Transaction) -> Result<u64>;
    local Clerk::insert(this: &Clerk, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes>;
    async Clerk::insert(this: &Clerk, prefix: Bytes, value: Bytes) -> Result<Bytes>;
    async Clerk::delete_all(this: &Clerk, keys: Keys) -> Result<u64>;
    local Clerk::get_with_ttl(this: &Clerk, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<results::WithTtl>>>;
    async Clerk::get_with_ttl(this: &Clerk, keys: Vec<Bytes>) -> Result<Vec<Option<results::WithTtl>>>;
    async Clerk::mirror(this: &Clerk, keys: Keys) -> Result<Mirror>;
    local Lease::claim(this: &Lease, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Option<Lock>>;
    async Lease::claim(this: &Lease, key: Bytes, value: Bytes) -> Result<Option<Lock>>;
    fn Lock::valid_for(this: &Lock) -> Duration;
    fn Lock::is_held(this: &Lock) -> bool;
    fn Mirror::view(this: &Mirror) -> results::View;
    async Mirror::changed(this: &mut Mirror) -> Result<results::Update>;
    async Mirror::reached(this: &Mirror, index: u64) -> Result<()>;
    fn Mirror::age(this: &Mirror) -> Duration;
    fn Snapshot::index(this: &Snapshot) -> u64;
    local Snapshot::get(this: &Snapshot, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    async Snapshot::get(this: &Snapshot, key: Bytes) -> Result<Option<Versioned>>;
    local Snapshot::get_many(this: &Snapshot, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<Versioned>>>;
    async Snapshot::get_many(this: &Snapshot, keys: Vec<Bytes>) -> Result<Vec<Option<Versioned>>>;
    fn Snapshot::range(this: &Snapshot, keys: Keys) -> results::Pairs;
    fn Snapshot::range_back(this: &Snapshot, keys: Keys) -> results::Pairs;
    async Snapshot::count(this: &Snapshot, keys: Keys) -> Result<u64>;
    fn Keys::all() -> Keys;
    fn Keys::range(bounds: impl RangeBounds<K>) -> Keys where [K: AsRef<[u8]>];
    fn Transaction::inserted_keys(this: &Transaction, version: u64) -> Vec<Bytes>;
    local Node::open(dir: impl Into<PathBuf>) -> Result<Node, errors::StartError>;
    async Node::open(dir: PathBuf) -> Result<Node, errors::StartError>;
    fn Node::monitor(this: &Node) -> cluster::Monitor;
    async Node::metrics(this: &Node) -> Result<cluster::Metrics>;
    async Node::stop_reason(this: &Node) -> Option<cluster::StopReason>;
    fn NodeOptions::replacing(this: NodeOptions, id: u64) -> NodeOptions;
    fn NodeOptions::no_lead(this: NodeOptions) -> NodeOptions;
    fn NodeOptions::startup_wait(this: NodeOptions, wait: Duration) -> NodeOptions;
    fn NodeOptions::memory(this: NodeOptions, bytes: u64) -> NodeOptions;
    fn NodeOptions::max_protocol(this: NodeOptions, protocol: u32) -> NodeOptions;
}

structs! {
    non_exhaustive admin::Initialized { cluster_id: cluster::ClusterUuid, created: bool }
    non_exhaustive backup::Backup { index: u64, pairs: u64, bytes: u64,
        cluster_id: Option<cluster::ClusterUuid> }
    non_exhaustive redis::Options { address: SocketAddr, tls: Option<PathBuf>, password_file: Option<PathBuf>,
        prefixes: Vec<String>, advertise: Option<Address>, scripts: bool }
    non_exhaustive restore::Source { path: PathBuf, index: u64, term: u64, damage: Option<String>,
        cluster_id: Option<cluster::ClusterUuid>, ignored: bool }
    non_exhaustive restore::Restored { era: u32, index: u64, pairs: u64, cluster_id: cluster::ClusterUuid,
        source_cluster_id: Option<cluster::ClusterUuid> }
    non_exhaustive cluster::ClusterView { leader: Option<u64>, members: Vec<cluster::MemberStatus> }
    non_exhaustive cluster::Metrics { counters: BTreeMap<String, u64> }
    non_exhaustive cluster::ClusterInfo { node: u64, disk: storage::types::DiskId,
        cluster_id: Option<cluster::ClusterUuid>, state: cluster::BootstrapState, advises_join: bool,
        is_learner: bool }
    non_exhaustive cluster::NodeInfo { waits_for: Option<String>, forgot: Option<String>, removed: Vec<u64>,
        revoked: Vec<[u8; 32]>, limits: Option<settings::Limits>, disk: storage::types::DiskId }
    non_exhaustive cluster::Quota { used: u64, limit: Option<u64>, set: Option<u64>, automatic: Option<u64> }
    non_exhaustive cluster::NodeReport { status: cluster::NodeStatus,
        cluster_info: Option<cluster::ClusterInfo>, metrics: Option<cluster::Metrics>,
        node_info: Option<cluster::NodeInfo>, members: Option<cluster::Members> }
    non_exhaustive errors::PutManyError { results: Vec<Result<u64>>, failed: usize }
    exhaustive errors::Aborted { step: usize, why: errors::AbortReason }
    non_exhaustive results::WithTtl { found: Versioned, left: Option<Duration> }
}

enums! {
    non_exhaustive admin::InitError {
        Members { 0: String },
        Connect { 0: errors::ConnectError },
        Refused { 0: String },
        NotReady { 0: String },
        Unfinished { waits_for: String }
    }
    non_exhaustive redis::ListenError { Prefixes { why: String; .. } }
    non_exhaustive restore::RestoreError {
        Diverged { one: PathBuf, other: PathBuf, index: u64; .. },
        Unidentified { path: PathBuf, other: PathBuf; .. }
    }
    non_exhaustive cluster::StopReason {
        Storage { 0: String },
        StaleDirectory { 0: String },
        Removed { 0: String },
        Fenced { 0: String },
        WrongCluster { 0: String },
        Entry { index: storage::types::Index, term: storage::types::Term, what: String; .. },
        Thread { 0: Arc<str> },
        Network { 0: String }
    }
    non_exhaustive cluster::BootstrapState { AwaitsInit, AwaitsPeers, AwaitsLeader, Initializing, HasLog }
    non_exhaustive cluster::Readiness {
        Ready,
        NotAMember { waits_for: Option<String>; .. },
        NoLeader,
        CatchingUp { behind: u64; .. }
    }
    non_exhaustive errors::Limit { Snapshots }
    non_exhaustive errors::ConnectError { Runtime { 0: io::Error } }
    non_exhaustive errors::AbortReason { NoNumber, Overflow, TooLong, TooMany, Outside }
    non_exhaustive errors::StartError { Fenced { path: PathBuf, why: String }, NotAlone { dir: PathBuf; .. } }
    non_exhaustive Error {
        DeadlineExceeded { deadline: Duration; .. },
        Released,
        ClusterChanged,
        QuotaExceeded { used: u64, quota: u64; .. },
        PermissionDenied { key: Bytes, is_range: bool, is_write: bool; .. },
        SnapshotExpired,
        Unmet { condition: usize, current: u64; .. }
    }
}

implements! {
    admin::InitError: [Shared + Debug + StdError + From<errors::ConnectError>];
    admin::Initialized: [Plain + Copy];
    http::Listener: [Shared + Debug];
    typed::TypedPairs<u64, String>: [Send + Unpin + Debug + Stream<Item = Result<(u64, String),
        typed::TypedError>>];
    typed::TypedSnapshot<u64, String>: [Shared + Unwinds + Debug];
    typed::TypedMirror<u64, String>: [Shared + Unwinds + Debug + Stream<Item =
        Result<Vec<Result<typed::TypedChange<u64, String>, typed::TypedError>>, Error>>];
    cluster::ClusterChanges: [Send + Unpin + Stream<Item = cluster::ClusterView> + Debug];
    cluster::ClusterView: [Plain + Default];
    cluster::Fault: [From<cluster::StopReason>];
    cluster::Monitor: [Shared + Unwinds + Clone + Debug];
    cluster::StopReason: [Shared + Unwinds + Clone + Debug + StdError];
    cluster::ClusterUuid: [Plain + Copy + Ord + Hash + Display + FromStr<Err = errors::ClusterUuidError> +
        Serde];
    cluster::Metrics: [Plain + Default + FromIterator<(String, u64)> + Serde];
    cluster::BootstrapState: [Plain + Copy + Serde];
    cluster::ClusterInfo: [Plain + Serde];
    cluster::NodeInfo: [Plain + Default + Serde];
    cluster::Quota: [Plain + Copy + Default + Serde];
    cluster::NodeReport: [Shared + Unwinds + Clone + Debug];
    cluster::Readiness: [Plain + Display];
    errors::PutManyError: [Shared + Debug + StdError];
    errors::AbortReason: [Plain + Copy + Hash + StdError + Serde];
    errors::Aborted: [Plain + Copy + Hash + StdError + Serde];
    errors::ClusterUuidError: [Plain + Copy + StdError];
    results::Election: [Shared + Unwinds + Debug];
    results::InsertedKey: [Shared + Unwinds + Clone + Debug];
    results::Pairs: [Send + Unpin + Stream<Item = Result<Pair, Error>> + Debug];
    results::WithTtl: [Plain + Serde];
    Mirror: [Shared + Unwinds + Debug + Stream<Item = Result<results::Update, Error>>];
    Snapshot: [Shared + Unwinds + Clone + Debug];
}
