//! `raftmap::blocking`.

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use raftmap::{
    Address, Clerk, Condition, ConnectOptions, Error, Keys, NodeOptions, Pair, Result, Transacted,
    Transaction, Versioned, blocking, cluster, errors, results, settings, typed,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Shared, Unwinds};

functions! {
    fn blocking::Election::holder(this: &blocking::Election) -> Option<&Versioned>;
    fn blocking::Election::changed_timeout(this: &mut blocking::Election, timeout: Duration) -> Result<bool>;
    fn blocking::Lease::lock(this: &blocking::Lease, name: impl AsRef<[u8]>) -> Result<blocking::Lock>;
    fn blocking::Lease::permit(this: &blocking::Lease, name: impl AsRef<[u8]>, permits: u32)
        -> Result<blocking::Lock>;
    fn blocking::Lease::campaign(this: &blocking::Lease, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Result<blocking::Lock>;
    fn blocking::Lease::release_all(this: &blocking::Lease) -> Result<()>;
    fn blocking::Lease::try_lock(this: &blocking::Lease, name: impl AsRef<[u8]>)
        -> Result<Option<blocking::Lock>>;
    fn blocking::Lease::lock_timeout(this: &blocking::Lease, name: impl AsRef<[u8]>, timeout: Duration)
        -> Result<Option<blocking::Lock>>;
    fn blocking::Lease::claim(this: &blocking::Lease, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Result<Option<blocking::Lock>>;
    fn blocking::Lock::token(this: &blocking::Lock) -> u64;
    fn blocking::Lock::held(this: &blocking::Lock) -> Condition;
    fn blocking::Lock::is_held(this: &blocking::Lock) -> bool;
    fn blocking::Lock::valid_for(this: &blocking::Lock) -> Duration;
    fn blocking::Lock::lost(this: &blocking::Lock);
    fn blocking::Lock::release(this: blocking::Lock) -> Result<()>;
    fn blocking::Registration::end(this: blocking::Registration) -> Result<()>;
    fn blocking::Attempt::get(this: &blocking::Attempt, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    fn blocking::Attempt::get_many(this: &blocking::Attempt, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<Versioned>>>;
    fn blocking::Attempt::scan(this: &blocking::Attempt, keys: Keys) -> Result<Vec<Pair>>;
    fn blocking::Attempt::when(this: &blocking::Attempt, condition: Condition);
    fn blocking::Attempt::put(this: &blocking::Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn blocking::Attempt::put_for(this: &blocking::Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>,
        ttl: Duration);
    fn blocking::Attempt::replace(this: &blocking::Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn blocking::Attempt::append(this: &blocking::Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn blocking::Attempt::add(this: &blocking::Attempt, key: impl AsRef<[u8]>, by: i64);
    fn blocking::Attempt::add_for(this: &blocking::Attempt, key: impl AsRef<[u8]>, by: i64, ttl: Duration);
    fn blocking::Attempt::touch(this: &blocking::Attempt, key: impl AsRef<[u8]>, ttl: Duration);
    fn blocking::Attempt::keep(this: &blocking::Attempt, key: impl AsRef<[u8]>);
    fn blocking::Attempt::delete(this: &blocking::Attempt, key: impl AsRef<[u8]>);
    fn blocking::Attempt::clear(this: &blocking::Attempt, keys: Keys);
    fn blocking::Attempt::insert(this: &blocking::Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> results::InsertedKey;
    fn blocking::Attempt::insert_for(this: &blocking::Attempt, prefix: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>, ttl: Duration) -> results::InsertedKey;
    fn blocking::Map::open(dir: impl Into<PathBuf>) -> Result<blocking::Map, errors::StartError>;
    fn blocking::Map::start(options: impl Into<NodeOptions>) -> Result<blocking::Map, errors::StartError>;
    fn blocking::Map::connect(servers: &[Address], options: &ConnectOptions) -> Result<blocking::Map,
        errors::ConnectError>;
    fn blocking::Map::close(this: blocking::Map) -> Result<(), cluster::Fault>;
    fn blocking::Map::clerk(this: &blocking::Map) -> &Clerk;
    fn blocking::Map::block_on(this: &blocking::Map, future: impl Future<Output = T>) -> T where [T];
    fn blocking::Map::resolve(this: &blocking::Map, pending: errors::Pending, deadline: Duration)
        -> Result<results::Written>;
    fn blocking::Map::transact(this: &blocking::Map, body: impl FnMut(&blocking::Attempt) -> Result<T, E>)
        -> Result<T, E> where [T, E: From<Error>];
    fn blocking::Map::is_empty(this: &blocking::Map) -> Result<bool>;
    fn blocking::Map::typed(this: &blocking::Map, name: &str) -> blocking::TypedMap<K, V>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::Map::put(this: &blocking::Map, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Result<u64>;
    fn blocking::Map::put_for(this: &blocking::Map, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>,
        ttl: Duration) -> Result<u64>;
    fn blocking::Map::put_many(this: &blocking::Map, pairs: impl IntoIterator<Item = (impl AsRef<[u8]>,
        impl AsRef<[u8]>)>) -> Result<Vec<u64>, errors::PutManyError>;
    fn blocking::Map::append(this: &blocking::Map, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Result<u64>;
    fn blocking::Map::insert(this: &blocking::Map, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Result<Bytes>;
    fn blocking::Map::compare_and_put(this: &blocking::Map, key: impl AsRef<[u8]>, version: u64,
        value: impl AsRef<[u8]>) -> Result<results::Compared>;
    fn blocking::Map::add(this: &blocking::Map, key: impl AsRef<[u8]>, by: i64) -> Result<i64>;
    fn blocking::Map::add_for(this: &blocking::Map, key: impl AsRef<[u8]>, by: i64, ttl: Duration)
        -> Result<i64>;
    fn blocking::Map::touch(this: &blocking::Map, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool>;
    fn blocking::Map::delete(this: &blocking::Map, key: impl AsRef<[u8]>) -> Result<bool>;
    fn blocking::Map::delete_all(this: &blocking::Map, keys: Keys) -> Result<u64>;
    fn blocking::Map::write(this: &blocking::Map, command: results::Command) -> Result<results::Written>;
    fn blocking::Map::commit(this: &blocking::Map, transaction: Transaction) -> Result<Transacted>;
    fn blocking::Map::apply(this: &blocking::Map, transaction: Transaction) -> Result<u64>;
    fn blocking::Map::get(this: &blocking::Map, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    fn blocking::Map::get_stale(this: &blocking::Map, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    fn blocking::Map::get_with_index(this: &blocking::Map, key: impl AsRef<[u8]>) -> Result<(u64,
        Option<Versioned>)>;
    fn blocking::Map::get_many(this: &blocking::Map, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<(u64, Vec<Option<Versioned>>)>;
    fn blocking::Map::get_with_ttl(this: &blocking::Map, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<results::WithTtl>>>;
    fn blocking::Map::scan(this: &blocking::Map, scan: results::Scan) -> Result<results::Page>;
    fn blocking::Map::pairs(this: &blocking::Map, keys: Keys) -> blocking::Pairs;
    fn blocking::Map::snapshot(this: &blocking::Map) -> Result<blocking::Snapshot>;
    fn blocking::Map::count(this: &blocking::Map, keys: Keys) -> Result<u64>;
    fn blocking::Map::len(this: &blocking::Map) -> Result<u64>;
    fn blocking::Map::read_index(this: &blocking::Map) -> Result<u64>;
    fn blocking::Map::watch(this: &blocking::Map, keys: Keys, after: Option<u64>) -> Result<blocking::Watch>;
    fn blocking::Map::mirror(this: &blocking::Map, keys: Keys) -> Result<blocking::Mirror>;
    fn blocking::Map::lease(this: &blocking::Map, ttl: Duration) -> Result<blocking::Lease>;
    fn blocking::Map::register(this: &blocking::Map, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>,
        ttl: Duration) -> Result<blocking::Registration>;
    fn blocking::Map::holder(this: &blocking::Map, name: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    fn blocking::Map::observe(this: &blocking::Map, name: impl AsRef<[u8]>) -> Result<blocking::Election>;
    fn blocking::Map::with_deadline(this: &blocking::Map, deadline: Duration) -> blocking::Map;
    fn blocking::Map::with_reads(this: &blocking::Map, reads: settings::Reads) -> blocking::Map;
    fn blocking::Map::with_one_cluster(this: &blocking::Map) -> blocking::Map;
    fn blocking::Map::within(this: &blocking::Map, prefix: impl AsRef<[u8]>) -> blocking::Map;
    fn blocking::Map::resolving(this: &blocking::Map, timeout: Duration) -> blocking::Map;
    fn blocking::Map::seen(this: &blocking::Map) -> u64;
    fn blocking::Map::saw(this: &blocking::Map, index: u64);
    fn blocking::Map::cluster_id(this: &blocking::Map) -> Option<cluster::ClusterUuid>;
    fn blocking::Map::close_session(this: &blocking::Map) -> Result<()>;
    fn blocking::Map::limits(this: &blocking::Map) -> Result<settings::Limits>;
    fn blocking::Map::quota(this: &blocking::Map) -> Result<cluster::Quota>;
    fn blocking::Map::set_quota(this: &blocking::Map, bytes: Option<u64>) -> Result<(), errors::MemberError>;
    fn blocking::Map::members(this: &blocking::Map) -> Result<cluster::Members>;
    fn blocking::Map::remove_member(this: &blocking::Map, id: u64) -> Result<cluster::Members,
        errors::MemberError>;
    fn blocking::Map::allow_member(this: &blocking::Map, id: u64) -> Result<cluster::Members,
        errors::MemberError>;
    fn blocking::Map::transfer_leadership(this: &blocking::Map, to: Option<u64>) -> Result<u64,
        errors::MemberError>;
    fn blocking::Mirror::view(this: &blocking::Mirror) -> results::View;
    fn blocking::Mirror::age(this: &blocking::Mirror) -> Duration;
    fn blocking::Mirror::reached(this: &blocking::Mirror, index: u64) -> Result<()>;
    fn blocking::Mirror::next_timeout(this: &mut blocking::Mirror, timeout: Duration)
        -> Result<Option<results::Update>>;
    fn blocking::Snapshot::index(this: &blocking::Snapshot) -> u64;
    fn blocking::Snapshot::get(this: &blocking::Snapshot, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    fn blocking::Snapshot::get_many(this: &blocking::Snapshot, keys: impl IntoIterator<Item =
        impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
    fn blocking::Snapshot::range(this: &blocking::Snapshot, keys: Keys) -> blocking::Pairs;
    fn blocking::Snapshot::range_back(this: &blocking::Snapshot, keys: Keys) -> blocking::Pairs;
    fn blocking::Snapshot::count(this: &blocking::Snapshot, keys: Keys) -> Result<u64>;
    fn blocking::Watch::next_timeout(this: &mut blocking::Watch, timeout: Duration)
        -> Result<Option<results::Event>>;
    fn blocking::TypedAttempt::get(this: &blocking::TypedAttempt<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::range(this: &blocking::TypedAttempt<K, V>, range: impl RangeBounds<K>)
        -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::when(this: &blocking::TypedAttempt<K, V>, condition: Condition)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::put(this: &blocking::TypedAttempt<K, V>, key: &K, value: &V) -> Result<(),
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::put_for(this: &blocking::TypedAttempt<K, V>, key: &K, value: &V, ttl: Duration)
        -> Result<(), typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::replace(this: &blocking::TypedAttempt<K, V>, key: &K, value: &V) -> Result<(),
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::touch(this: &blocking::TypedAttempt<K, V>, key: &K, ttl: Duration)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::keep(this: &blocking::TypedAttempt<K, V>, key: &K) where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::delete(this: &blocking::TypedAttempt<K, V>, key: &K) where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn blocking::TypedAttempt::clear(this: &blocking::TypedAttempt<K, V>, range: impl RangeBounds<K>)
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::get(this: &blocking::TypedMap<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::get_versioned(this: &blocking::TypedMap<K, V>, key: &K) -> Result<Option<(V, u64)>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::put(this: &blocking::TypedMap<K, V>, key: &K, value: &V) -> Result<u64,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::put_for(this: &blocking::TypedMap<K, V>, key: &K, value: &V, ttl: Duration)
        -> Result<u64, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::delete(this: &blocking::TypedMap<K, V>, key: &K) -> Result<bool, typed::TypedError>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::range(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>, limit: usize)
        -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::pairs(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>)
        -> blocking::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::snapshot(this: &blocking::TypedMap<K, V>) -> Result<blocking::TypedSnapshot<K, V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::mirror(this: &blocking::TypedMap<K, V>) -> Result<blocking::TypedMirror<K, V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::key(this: &blocking::TypedMap<K, V>, key: &K) -> Bytes where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::keys(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>) -> Keys
        where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::transact(this: &blocking::TypedMap<K, V>,
        body: impl FnMut(&blocking::TypedAttempt<K, V>) -> Result<T, E>) -> Result<T, E>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned, T, E: From<Error>];
    fn blocking::TypedMap::during(this: &blocking::TypedMap<K, V>, attempt: &blocking::Attempt)
        -> blocking::TypedAttempt<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::at(this: &blocking::TypedMap<K, V>, snapshot: &blocking::Snapshot)
        -> blocking::TypedSnapshot<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMirror::get(this: &blocking::TypedMirror<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMirror::range(this: &blocking::TypedMirror<K, V>, range: impl RangeBounds<K>)
        -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedSnapshot::index(this: &blocking::TypedSnapshot<K, V>) -> u64 where [K: typed::MapKey,
        V: Serialize + DeserializeOwned];
    fn blocking::TypedSnapshot::get(this: &blocking::TypedSnapshot<K, V>, key: &K) -> Result<Option<V>,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedSnapshot::range(this: &blocking::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> blocking::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedSnapshot::range_back(this: &blocking::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> blocking::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedSnapshot::count(this: &blocking::TypedSnapshot<K, V>, range: impl RangeBounds<K>)
        -> Result<u64, typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
}

implements! {
    blocking::Election: [Shared + Unwinds + Debug + Iterator<Item = Result<Option<Versioned>, Error>>];
    blocking::Lease: [Shared + Debug + Clone];
    blocking::Lock: [Shared + Debug];
    blocking::Registration: [Shared + Debug];
    blocking::Attempt: [Shared + Debug + Clone];
    blocking::Map: [Shared + Unwinds + Debug + Clone];
    blocking::Mirror: [Shared + Unwinds + Debug + Iterator<Item = Result<results::Update, Error>>];
    blocking::Pairs: [Send + Unpin + Debug + Iterator<Item = Result<Pair, Error>>];
    blocking::Snapshot: [Shared + Unwinds + Debug + Clone];
    blocking::Watch: [Shared + Unwinds + Debug + Iterator<Item = Result<results::Event, Error>>];
    blocking::TypedAttempt<u64, String>: [Shared + Debug];
    blocking::TypedMap<u64, String>: [Shared + Unwinds + Debug + Clone];
    blocking::TypedMirror<u64, String>: [Shared + Unwinds + Debug + Iterator<Item =
        Result<Vec<Result<typed::TypedChange<u64, String>, typed::TypedError>>, Error>>];
    blocking::TypedPairs<u64, String>: [Send + Unpin + Debug + Iterator<Item = Result<(u64, String),
        typed::TypedError>>];
    blocking::TypedSnapshot<u64, String>: [Shared + Unwinds + Debug];
}
