//! The crate `raftmap`, with `admin`, `backup`, `mapreduce`, `redis` and `restore`.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::net::SocketAddr;
use std::ops::{Deref, RangeBounds, RangeInclusive};
use std::panic::UnwindSafe;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use raftmap::storage::types::{ClusterId, DiskId, Entry, Index, NodeId, Term};
use raftmap::{
    About, Address, AddressError, Attempt, Change, Clerk, Command, Compared, Condition, ConfigError,
    ConnectError, ConnectOptions, DEFAULT_DEADLINE, Error, Event, Fault, Figures, Follower, Keys, Lease,
    Limit, LimitError, Limits, Living, Lock, MAX_RAFT_STATE_DEFAULT, MAX_RAFT_STATE_MIN, MapKey, MemberError,
    MemberRole, MemberStatus, Members, Node, NodeConfig, NodeOptions, NodeStatus, Obstacle, OptionsError,
    Page, Pair, Pending, Reads, Registration, Repair, Reply, Result, Scan, StartError, Timing, Transacted,
    Transaction, TypedAttempt, TypedChange, TypedError, TypedFollower, TypedMap, Undone, Update, Versioned,
    View, Watch, Written, admin, backup, free_addresses, local_cluster, mapreduce, net, redis, restore,
    storage,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinError;

use super::{Plain, Serde, Shared, Unwinds};

const _: &str = mapreduce::FOLDER;
const _: &str = mapreduce::NODE;
const _: Option<&dyn mapreduce::MapReduce> = None;
const _: u32 = mapreduce::TRIES;
const _: restore::AcceptLostWrites = restore::AcceptLostWrites;
const _: Duration = DEFAULT_DEADLINE;
const _: Limits = Limits::WIDEST;
const _: u64 = MAX_RAFT_STATE_DEFAULT;
const _: u64 = MAX_RAFT_STATE_MIN;
const _: fn(Result<u8>) -> std::result::Result<u8, Error> = |result| result;

functions! {
    async admin::status(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<NodeStatus>;
    async admin::figures(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Figures>;
    async admin::members(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<Members>;
    async admin::about(server: SocketAddr, options: &ConnectOptions, timeout: Duration) -> Result<About>;
    async admin::digest(server: SocketAddr, options: &ConnectOptions, timeout: Duration)
        -> Result<(u64, [u8; 32])>;
    local backup::create(servers: &[SocketAddr], options: &ConnectOptions, timeout: Duration, file: &Path,
        progress: impl FnMut(u64)) -> Result<backup::Backup, backup::BackupError>;
    async backup::create(servers: &[SocketAddr], options: &ConnectOptions, timeout: Duration, file: &Path,
        progress: fn(u64)) -> Result<backup::Backup, backup::BackupError>;
    fn backup::check(file: &Path) -> Result<backup::Backup, backup::BackupError>;
    fn backup::Contents::open(file: &Path) -> Result<backup::Contents, backup::BackupError>;
    fn backup::Contents::backup(this: &backup::Contents) -> backup::Backup;
    fn backup::Contents::scan(this: &backup::Contents, scan: &Scan) -> Page;
    fn mapreduce::Job::new(files: impl IntoIterator<Item = impl Into<PathBuf>>, out: impl Into<PathBuf>)
        -> mapreduce::Job;
    fn mapreduce::Job::check(this: &mapreduce::Job) -> Result<(), mapreduce::Error>;
    fn mapreduce::Program::commands(map: impl Into<String>, reduce: impl Into<String>) -> mapreduce::Program;
    fn mapreduce::Progress::anew(this: &mapreduce::Progress) -> String;
    async mapreduce::status(clerk: &Clerk, name: Option<&str>) -> Result<Vec<mapreduce::Progress>,
        mapreduce::Error>;
    fn mapreduce::Workers::stop(this: &mapreduce::Workers);
    local mapreduce::run(clerk: &Clerk, job: &mapreduce::Job, program: impl Into<mapreduce::Program>,
        workers: &mapreduce::Workers) -> Result<mapreduce::Progress, mapreduce::Error>;
    async mapreduce::run(clerk: &Clerk, job: &mapreduce::Job, program: mapreduce::Program,
        workers: &mapreduce::Workers) -> Result<mapreduce::Progress, mapreduce::Error>;
    local mapreduce::join(clerk: &Clerk, name: &str, program: impl Into<mapreduce::Program>,
        workers: &mapreduce::Workers) -> Result<mapreduce::Progress, mapreduce::Error>;
    async mapreduce::join(clerk: &Clerk, name: &str, program: mapreduce::Program,
        workers: &mapreduce::Workers) -> Result<mapreduce::Progress, mapreduce::Error>;
    async mapreduce::commands_of(clerk: &Clerk, name: &str) -> Result<mapreduce::Program, mapreduce::Error>;
    fn redis::Options::new(address: SocketAddr) -> redis::Options;
    fn redis::Options::validate(this: &redis::Options) -> Result<(), redis::ListenError>;
    fn redis::Listener::address(this: &redis::Listener) -> SocketAddr;
    async redis::listen(clerk: &Clerk, options: &redis::Options) -> Result<redis::Listener,
        redis::ListenError>;
    fn restore::Found::sources(this: &restore::Found<F>) -> &[restore::Source] where [F: storage::fs::Fs];
    fn restore::Found::index(this: &restore::Found<F>) -> u64 where [F: storage::fs::Fs];
    fn restore::Found::pairs(this: &restore::Found<F>) -> u64 where [F: storage::fs::Fs];
    fn restore::Found::missing(this: &restore::Found<F>) -> Option<u64> where [F: storage::fs::Fs];
    fn restore::Found::restore(this: restore::Found<F>, options: &NodeOptions,
        arg2: restore::AcceptLostWrites) -> Result<restore::Restored, restore::RestoreError>
        where [F: storage::fs::Fs];
    fn restore::look(sources: &[PathBuf]) -> Result<restore::Found, restore::RestoreError>;
    local Attempt::get(this: &Attempt, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    async Attempt::get(this: &Attempt, key: String) -> Result<Option<Versioned>>;
    local Attempt::get_many(this: &Attempt, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<Versioned>>>;
    async Attempt::get_many(this: &Attempt, keys: Vec<String>) -> Result<Vec<Option<Versioned>>>;
    async Attempt::scan(this: &Attempt, keys: Keys) -> Result<Vec<Pair>>;
    fn Attempt::put(this: &Attempt, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
    fn Attempt::delete(this: &Attempt, key: impl AsRef<[u8]>);
    fn Clerk::typed(this: &Clerk, name: &str) -> TypedMap<K, V> where [K: MapKey, V: Serialize
        + DeserializeOwned];
    local Clerk::transact(this: &Clerk, body: impl FnMut(Attempt) -> F) -> Result<T, E>
        where [T, E: From<Error>, F: Future<Output = Result<T, E>>];
    async Clerk::transact(this: &Clerk, body: fn(Attempt) -> std::future::Ready<Result<u64>>)
        -> Result<u64, Error>;
    fn Clerk::connect(servers: &[SocketAddr], options: &ConnectOptions) -> Result<Clerk, ConnectError>;
    fn Clerk::connect_by_name(servers: &[Address], options: &ConnectOptions) -> Result<Clerk, ConnectError>;
    async Clerk::follow(this: &Clerk, keys: Keys) -> Result<Follower>;
    async Clerk::lease(this: &Clerk, ttl: Duration) -> Result<Lease>;
    local Clerk::put_for(this: &Clerk, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, life: Duration)
        -> Result<u64>;
    async Clerk::put_for(this: &Clerk, key: String, value: String, life: Duration) -> Result<u64>;
    local Clerk::touch(this: &Clerk, key: impl AsRef<[u8]>, life: Duration) -> Result<bool>;
    async Clerk::touch(this: &Clerk, key: String, life: Duration) -> Result<bool>;
    local Clerk::add_for(this: &Clerk, key: impl AsRef<[u8]>, by: i64, life: Duration) -> Result<i64>;
    async Clerk::add_for(this: &Clerk, key: String, by: i64, life: Duration) -> Result<i64>;
    local Clerk::lives(this: &Clerk, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<Vec<Option<Living>>>;
    async Clerk::lives(this: &Clerk, keys: Vec<String>) -> Result<Vec<Option<Living>>>;
    local Clerk::holder(this: &Clerk, name: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    async Clerk::holder(this: &Clerk, name: String) -> Result<Option<Versioned>>;
    async Clerk::members(this: &Clerk) -> Result<Members>;
    async Clerk::limits(this: &Clerk) -> Result<Limits>;
    async Clerk::remove_member(this: &Clerk, id: u64) -> Result<Members, MemberError>;
    async Clerk::allow_member(this: &Clerk, id: u64) -> Result<Members, MemberError>;
    async Clerk::hand_over(this: &Clerk, to: Option<u64>) -> Result<u64, MemberError>;
    async Clerk::revoke_key(this: &Clerk, key: [u8; 32]) -> Result<(), MemberError>;
    fn Clerk::with_reads(this: &Clerk, reads: Reads) -> Clerk;
    fn Clerk::seen(this: &Clerk) -> u64;
    fn Clerk::saw(this: &Clerk, index: u64);
    local Clerk::get(this: &Clerk, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    async Clerk::get(this: &Clerk, key: String) -> Result<Option<Versioned>>;
    local Clerk::get_with_index(this: &Clerk, key: impl AsRef<[u8]>) -> Result<(u64, Option<Versioned>)>;
    async Clerk::get_with_index(this: &Clerk, key: String) -> Result<(u64, Option<Versioned>)>;
    local Clerk::get_stale(this: &Clerk, key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    async Clerk::get_stale(this: &Clerk, key: String) -> Result<Option<Versioned>>;
    async Clerk::scan(this: &Clerk, scan: Scan) -> Result<Page>;
    async Clerk::len(this: &Clerk) -> Result<u64>;
    local Clerk::register(this: &Clerk, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration)
        -> Result<Registration>;
    async Clerk::register(this: &Clerk, key: String, value: String, ttl: Duration) -> Result<Registration>;
    async Clerk::commit(this: &Clerk, transaction: Transaction) -> Result<Transacted>;
    local Clerk::add(this: &Clerk, key: impl AsRef<[u8]>, by: i64) -> Result<i64>;
    async Clerk::add(this: &Clerk, key: String, by: i64) -> Result<i64>;
    local Clerk::get_many(this: &Clerk, keys: impl IntoIterator<Item = impl AsRef<[u8]>>)
        -> Result<(u64, Vec<Option<Versioned>>)>;
    async Clerk::get_many(this: &Clerk, keys: Vec<String>) -> Result<(u64, Vec<Option<Versioned>>)>;
    async Clerk::watch(this: &Clerk, keys: Keys, after: Option<u64>) -> Result<Watch>;
    fn Clerk::within(this: &Clerk, prefix: impl AsRef<[u8]>) -> Clerk;
    local Clerk::put(this: &Clerk, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
    async Clerk::put(this: &Clerk, key: String, value: String) -> Result<u64>;
    local Clerk::append(this: &Clerk, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
    async Clerk::append(this: &Clerk, key: String, value: String) -> Result<u64>;
    local Clerk::delete(this: &Clerk, key: impl AsRef<[u8]>) -> Result<bool>;
    async Clerk::delete(this: &Clerk, key: String) -> Result<bool>;
    local Clerk::compare_and_put(this: &Clerk, key: impl AsRef<[u8]>, version: u64,
        value: impl AsRef<[u8]>) -> Result<Compared>;
    async Clerk::compare_and_put(this: &Clerk, key: String, version: u64, value: String) -> Result<Compared>;
    async Clerk::write(this: &Clerk, command: Command) -> Result<Written>;
    fn Clerk::with_deadline(this: &Clerk, deadline: Duration) -> Clerk;
    async Clerk::close_session(this: &Clerk) -> Result<()>;
    fn Follower::view(this: &Follower) -> View;
    async Follower::changed(this: &mut Follower) -> Result<Update>;
    async Follower::reached(this: &Follower, index: u64) -> Result<()>;
    fn Follower::age(this: &Follower) -> Duration;
    async Lease::release_all(this: &Lease) -> Result<()>;
    local Lease::lock(this: &Lease, name: impl AsRef<[u8]>) -> Result<Lock>;
    async Lease::lock(this: &Lease, name: String) -> Result<Lock>;
    local Lease::try_lock(this: &Lease, name: impl AsRef<[u8]>) -> Result<Option<Lock>>;
    async Lease::try_lock(this: &Lease, name: String) -> Result<Option<Lock>>;
    local Lease::permit(this: &Lease, name: impl AsRef<[u8]>, permits: u32) -> Result<Lock>;
    async Lease::permit(this: &Lease, name: String, permits: u32) -> Result<Lock>;
    local Lease::campaign(this: &Lease, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Lock>;
    async Lease::campaign(this: &Lease, name: String, value: String) -> Result<Lock>;
    fn Lock::token(this: &Lock) -> u64;
    fn Lock::held(this: &Lock) -> Condition;
    async Lock::lost(this: &Lock);
    async Lock::release(this: Lock) -> Result<()>;
    async Pending::resolve(this: Pending, deadline: Duration) -> Result<Written>;
    async Pending::transacted(this: Pending, deadline: Duration) -> Result<Transacted>;
    async Registration::end(this: Registration) -> Result<()>;
    fn View::index(this: &View) -> u64;
    fn View::get(this: &View, key: impl AsRef<[u8]>) -> Option<&Versioned>;
    fn View::iter(this: &View) -> impl Iterator<Item = (&Bytes, &Versioned)>;
    fn View::range(this: &View, keys: Keys) -> impl Iterator<Item = (&Bytes, &Versioned)>;
    fn View::len(this: &View) -> usize;
    fn View::is_empty(this: &View) -> bool;
    async Watch::next(this: &mut Watch) -> Result<Event>;
    fn Written::version(this: &Written) -> Option<u64>;
    fn Written::put(this: Written) -> Result<u64>;
    fn Written::append(this: Written) -> Result<u64>;
    fn Written::delete(this: Written) -> Result<bool>;
    fn Written::compared(this: Written) -> Result<Compared>;
    fn Limits::validate(this: &Limits) -> Result<(), impl StdError>;
    fn Limits::check_key(this: &Limits, key: &[u8]) -> Result<(), LimitError>;
    fn Limits::check_value(this: &Limits, length: u64) -> Result<(), LimitError>;
    const Limits::proposal_bytes(this: &Limits) -> usize;
    const Limits::page_bytes(this: &Limits) -> usize;
    fn Limits::encode(this: &Limits) -> Result<Vec<u8>, impl StdError>;
    fn Limits::decode(bytes: &[u8]) -> Result<Limits, impl StdError>;
    fn NodeConfig::new(id: u64, dir: impl Into<PathBuf>, listen: SocketAddr) -> NodeConfig;
    fn NodeConfig::members(this: &NodeConfig) -> BTreeMap<NodeId, SocketAddr>;
    fn NodeConfig::validate(this: &NodeConfig) -> Result<(), ConfigError>;
    fn Error::limit(this: &Error) -> Option<Limit>;
    fn Command::fingerprint(this: &Command) -> impl Sized;
    fn Command::key(this: &Command) -> &Bytes;
    fn Command::value_len(this: &Command) -> usize;
    fn Command::check(this: &Command, limits: &Limits) -> Result<(), LimitError>;
    fn Condition::at(key: impl AsRef<[u8]>, version: u64) -> Condition;
    fn Condition::absent(key: impl AsRef<[u8]>) -> Condition;
    fn Condition::present(key: impl AsRef<[u8]>) -> Condition;
    fn Condition::holds(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Condition;
    fn Keys::prefix(prefix: impl AsRef<[u8]>) -> Keys;
    fn Keys::contains(this: &Keys, key: impl AsRef<[u8]>) -> bool;
    fn Scan::prefix(prefix: impl AsRef<[u8]>) -> Scan;
    fn Scan::longest_key(this: &Scan) -> usize;
    fn Scan::next(this: Scan, page: &Page) -> Option<Scan>;
    fn Transaction::new() -> Transaction;
    fn Transaction::when(this: Transaction, condition: Condition) -> Transaction;
    fn Transaction::put(this: Transaction, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::put_for(this: Transaction, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>,
        life: Duration) -> Transaction;
    fn Transaction::replace(this: Transaction, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::append(this: Transaction, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::delete(this: Transaction, key: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::add(this: Transaction, key: impl AsRef<[u8]>, by: i64) -> Transaction;
    fn Transaction::add_for(this: Transaction, key: impl AsRef<[u8]>, by: i64, life: Duration) -> Transaction;
    fn Transaction::insert(this: Transaction, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>)
        -> Transaction;
    fn Transaction::insert_for(this: Transaction, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>,
        life: Duration) -> Transaction;
    fn Transaction::touch(this: Transaction, key: impl AsRef<[u8]>, life: Duration) -> Transaction;
    fn Transaction::keep(this: Transaction, key: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::clear(this: Transaction, keys: Keys) -> Transaction;
    fn Transaction::fingerprint(this: &Transaction) -> impl Sized;
    fn Transaction::check(this: &Transaction, limits: &Limits) -> Result<(), impl StdError>;
    fn Transaction::check_parts(this: &Transaction, limits: &Limits) -> Result<(), impl StdError>;
    fn free_addresses(nodes: u64) -> io::Result<BTreeMap<u64, SocketAddr>>;
    local local_cluster(nodes: u64, dir: impl AsRef<Path>) -> Result<Vec<Node>, StartError>;
    async local_cluster(nodes: u64, dir: PathBuf) -> Result<Vec<Node>, StartError>;
    local Node::start(options: impl Into<NodeOptions>) -> Result<Node, StartError>;
    async Node::start(options: NodeOptions) -> Result<Node, StartError>;
    async Node::wait_ready(this: &Node, deadline: Duration) -> Result<()>;
    async Node::node_status(this: &Node) -> Result<NodeStatus>;
    async Node::figures(this: &Node) -> Result<Figures>;
    async Node::digest(this: &Node) -> Result<(u64, [u8; 32])>;
    async Node::reload_identity(this: &Node) -> Result<bool, net::IdentityError>;
    fn Node::leader(this: &Node) -> Option<u64>;
    fn Node::clerk(this: &Node) -> Clerk;
    async Node::stopped(this: &Node) -> Option<Fault>;
    async Node::shutdown(this: Node) -> Result<(), Fault>;
    fn Node::crash(this: Node);
    fn NodeOptions::of(config: NodeConfig) -> NodeOptions;
    fn NodeOptions::peers(this: NodeOptions, peers: impl IntoIterator<Item = (u64, Address)>) -> NodeOptions;
    fn NodeOptions::join(this: NodeOptions, members: impl IntoIterator<Item = Address>) -> NodeOptions;
    fn NodeOptions::advertise(this: NodeOptions, address: Address) -> NodeOptions;
    fn NodeOptions::instead_of(this: NodeOptions, id: u64) -> NodeOptions;
    fn NodeOptions::without_vote(this: NodeOptions) -> NodeOptions;
    fn NodeOptions::let_log_follow_map(this: NodeOptions) -> NodeOptions;
    fn NodeOptions::repair(this: NodeOptions, repair: Repair) -> NodeOptions;
    fn NodeOptions::roll_call(this: NodeOptions, wait: Duration) -> NodeOptions;
    fn NodeOptions::speak(this: NodeOptions, protocol: u32) -> NodeOptions;
    fn NodeOptions::validate(this: &NodeOptions) -> Result<(), StartError>;
    fn StartError::is_storage(this: &StartError) -> bool;
    fn Address::as_str(this: &Address) -> &str;
    fn Address::socket(this: &Address) -> Option<SocketAddr>;
    local TypedAttempt::get(this: &TypedAttempt<K, V>, key: &K) -> Result<Option<V>, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedAttempt::get(this: &TypedAttempt<u64, String>, key: &u64) -> Result<Option<String>,
        TypedError>;
    local TypedAttempt::range(this: &TypedAttempt<K, V>, range: impl RangeBounds<K>) -> Result<Vec<(K, V)>,
        TypedError> where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedAttempt::range(this: &TypedAttempt<u64, String>, range: RangeInclusive<u64>)
        -> Result<Vec<(u64, String)>, TypedError>;
    fn TypedAttempt::put(this: &TypedAttempt<K, V>, key: &K, value: &V) -> Result<(), TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    fn TypedAttempt::delete(this: &TypedAttempt<K, V>, key: &K) where [K: MapKey, V: Serialize
        + DeserializeOwned];
    fn TypedFollower::get(this: &TypedFollower<K, V>, key: &K) -> Result<Option<V>, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    fn TypedFollower::range(this: &TypedFollower<K, V>, range: impl RangeBounds<K>) -> Result<Vec<(K, V)>,
        TypedError> where [K: MapKey, V: Serialize + DeserializeOwned];
    local TypedFollower::changed(this: &mut TypedFollower<K, V>)
        -> Result<Vec<Result<TypedChange<K, V>, TypedError>>, Error> where [K: MapKey, V: Serialize
        + DeserializeOwned];
    async TypedFollower::changed(this: &mut TypedFollower<u64, String>)
        -> Result<Vec<Result<TypedChange<u64, String>, TypedError>>, Error>;
    fn TypedFollower::bytes(this: &TypedFollower<K, V>) -> &Follower where [K: MapKey, V: Serialize
        + DeserializeOwned];
    local TypedMap::transact(this: &TypedMap<K, V>, body: impl FnMut(TypedAttempt<K, V>) -> F)
        -> Result<T, E> where [K: MapKey, V: Serialize + DeserializeOwned, T, E: From<Error>,
        F: Future<Output = Result<T, E>>];
    async TypedMap::transact(this: &TypedMap<u64, String>, body: fn(TypedAttempt<u64, String>)
        -> std::future::Ready<Result<u64>>) -> Result<u64, Error>;
    fn TypedMap::during(this: &TypedMap<K, V>, attempt: &Attempt) -> TypedAttempt<K, V>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    local TypedMap::follow(this: &TypedMap<K, V>) -> Result<TypedFollower<K, V>, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::follow(this: &TypedMap<u64, String>) -> Result<TypedFollower<u64, String>, TypedError>;
    local TypedMap::get(this: &TypedMap<K, V>, key: &K) -> Result<Option<V>, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::get(this: &TypedMap<u64, String>, key: &u64) -> Result<Option<String>, TypedError>;
    local TypedMap::put(this: &TypedMap<K, V>, key: &K, value: &V) -> Result<u64, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::put(this: &TypedMap<u64, String>, key: &u64, value: &String) -> Result<u64, TypedError>;
    local TypedMap::put_for(this: &TypedMap<K, V>, key: &K, value: &V, life: Duration)
        -> Result<u64, TypedError> where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::put_for(this: &TypedMap<u64, String>, key: &u64, value: &String, life: Duration)
        -> Result<u64, TypedError>;
    local TypedMap::delete(this: &TypedMap<K, V>, key: &K) -> Result<bool, TypedError>
        where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::delete(this: &TypedMap<u64, String>, key: &u64) -> Result<bool, TypedError>;
    local TypedMap::range(this: &TypedMap<K, V>, range: impl RangeBounds<K>, limit: usize)
        -> Result<Vec<(K, V)>, TypedError> where [K: MapKey, V: Serialize + DeserializeOwned];
    async TypedMap::range(this: &TypedMap<u64, String>, range: RangeInclusive<u64>, limit: usize)
        -> Result<Vec<(u64, String)>, TypedError>;
    fn TypedMap::key(this: &TypedMap<K, V>, key: &K) -> Bytes where [K: MapKey, V: Serialize
        + DeserializeOwned];
    fn TypedMap::keys(this: &TypedMap<K, V>, range: impl RangeBounds<K>) -> Keys
        where [K: MapKey, V: Serialize + DeserializeOwned];
    fn Members::get(this: &Members, id: u64) -> Option<&MemberStatus>;
    fn Members::voters(this: &Members) -> usize;
}

structs! {
    non_exhaustive backup::Backup { index: u64, pairs: u64, bytes: u64 }
    non_exhaustive mapreduce::Job { name: String, files: Vec<PathBuf>, out: PathBuf, reducers: u32,
        split: u64, patience: Duration }
    non_exhaustive mapreduce::Hand { task: String, by: String }
    non_exhaustive mapreduce::Progress { name: String, stage: mapreduce::Stage, out: String,
        maps: mapreduce::Tally, reduces: mapreduce::Tally, failed: u32, before: bool, changed: bool,
        hands: Vec<mapreduce::Hand> }
    non_exhaustive mapreduce::Tally { all: u32, done: u32, under_way: u32, given_again: u32 }
    non_exhaustive mapreduce::Workers { count: usize, memory: usize, alone: bool,
        progress: Option<tokio::sync::watch::Sender<mapreduce::Progress>> }
    non_exhaustive redis::Options { address: SocketAddr, tls: Option<PathBuf>,
        password_file: Option<PathBuf> }
    exhaustive restore::AcceptLostWrites {}
    non_exhaustive restore::Source { path: PathBuf, index: u64, term: u64, damage: Option<String> }
    non_exhaustive restore::Restored { era: u32, index: u64, pairs: u64 }
    non_exhaustive Change { key: Bytes, before: Option<Versioned>, now: Option<Versioned>, expired: bool }
    exhaustive ConnectOptions { identity: Option<PathBuf> }
    non_exhaustive Update { index: u64, changes: Vec<Change>, merged: bool }
    exhaustive Written { index: u64, reply: Reply }
    exhaustive Limits { key_bytes: u32, value_bytes: u32, sessions: u32, session_ttl_ms: u64, window: u32 }
    exhaustive NodeConfig { id: u64, dir: PathBuf, listen: SocketAddr, peers: BTreeMap<u64, SocketAddr>,
        max_raft_state: Option<u64>, identity: Option<PathBuf>, limits: Limits, timing: Timing }
    exhaustive Timing { heartbeat: Duration, election_min: Duration, election_max: Duration }
    non_exhaustive Living { found: Versioned, left: Option<Duration> }
    exhaustive Page { pairs: Vec<Pair>, more: bool }
    exhaustive Pair { key: Bytes, value: Bytes, version: u64 }
    exhaustive Scan { keys: Keys, after: Option<Bytes>, limit: u32 }
    exhaustive Undone { step: usize, why: Obstacle }
    exhaustive Versioned { value: Bytes, version: u64 }
    non_exhaustive TypedChange<u64, String> { key: u64, now: Option<String> }
    non_exhaustive Figures { counters: BTreeMap<String, u64> }
    exhaustive NodeStatus { id: NodeId, role: String, term: Term, leader: Option<NodeId>, last: Index,
        committed: Index, applied: Index, durable: Index, raft_state_bytes: u64, max_raft_state: Option<u64>,
        disk_bytes: u64, snapshot: Index, fsync_p50_us: u64, fsync_p99_us: u64, syncs: u64, pairs: u64,
        sessions: u64, no_space: bool }
    non_exhaustive About { waits_for: Option<String>, forgot: Option<String>, removed: Vec<u64>,
        revoked: Vec<[u8; 32]>, limits: Option<Limits>, disk: DiskId }
    non_exhaustive MemberStatus { id: u64, disk: Option<DiskId>, role: MemberRole, address: Option<Address>,
        heard_ms: Option<u64>, matched: u64 }
    non_exhaustive Members { node: u64, leader: Option<u64>, level: u16, era: u32, origin: [u8; 32],
        index: u64, tolerates: Option<u32>, members: Vec<MemberStatus>, waits_for: Option<String> }
}

enums! {
    non_exhaustive backup::BackupError {
        Cluster { 0: Error },
        Damaged { 0: storage::snapshot::SnapshotError },
        Disk { 0: storage::snapshot::SnapshotError },
        Content { path: PathBuf, source: _ },
        Io { path: PathBuf, source: io::Error }
    }
    non_exhaustive mapreduce::Error {
        Refused { 0: String },
        NoJob { 0: String },
        Failed { what: String, said: String },
        File { what: &'static str, path: PathBuf, source: io::Error },
        Damaged { 0: String },
        Stopped,
        Map { 0: Error }
    }
    non_exhaustive mapreduce::Program {
        Commands { map: String, reduce: String },
        Library { 0: Arc<dyn mapreduce::MapReduce> }
    }
    non_exhaustive mapreduce::Stage { Running, Failed { 0: String }, Done }
    non_exhaustive redis::ListenError {
        Unprotected { address: SocketAddr },
        Tls { 0: net::identity::tcp::TcpTlsError },
        Password { path: PathBuf, source: io::Error },
        Bind { address: SocketAddr, source: io::Error }
    }
    non_exhaustive restore::RestoreError {
        NoSource,
        Directory { path: PathBuf, source: storage::OpenError },
        Snapshot { 0: storage::snapshot::SnapshotError },
        OtherCluster { one: PathBuf, other: PathBuf },
        NoBeginning,
        Entry { index: u64, what: String },
        Node { 0: StartError },
        NotEmpty { dir: PathBuf },
        Open { 0: storage::OpenError },
        Store { 0: storage::StoreError }
    }
    exhaustive Compared { Swapped { version: u64 }, Mismatch { current: u64 } }
    non_exhaustive ConnectError { NoServers, Identity { 0: net::IdentityError }, Tls { 0: net::TlsError } }
    exhaustive Event { Changes { index: u64, changes: Vec<Change> }, Gap { after: u64, until: u64 } }
    non_exhaustive MemberError {
        Unfinished { waits_for: String },
        NoMajority { 0: String },
        LastVoter,
        Older { ids: Vec<u64> },
        Refused { 0: String },
        Call { 0: Error }
    }
    non_exhaustive Reads { Newest, Own, Within { 0: Duration }, Any }
    exhaustive ConfigError {
        ZeroId,
        NotAMember { id: u64, peers: Vec<u64> },
        TooManyMembers { count: usize },
        SameAddress { address: SocketAddr, ids: (u64, u64) },
        LogTooSmall { bound: u64, least: u64 },
        Limits { 0: String },
        HeartbeatTooShort { heartbeat: Duration, least: Duration },
        ElectionTooShort { election: Duration, least: Duration },
        ElectionRange { min: Duration, max: Duration }
    }
    non_exhaustive Error {
        Unknown { 0: Pending },
        SessionExpired,
        NoAnswer { deadline: Duration },
        NotConnected { deadline: Duration, why: String },
        NoLeader,
        LeaderUnreached { leader: u64, address: SocketAddr, why: String },
        RuntimeEnded,
        Busy { 0: &'static str },
        NoSpace,
        TooLarge { 0: String },
        Connect { 0: ConnectError },
        Protocol { 0: String },
        Unsupported { 0: String },
        Undone { 0: Undone },
        Contended,
        Unreachable { server: SocketAddr, why: String },
        NotAllowed,
        Stopped
    }
    non_exhaustive Limit {
        Calls,
        Writes,
        Unresolved,
        Sending,
        Leader,
        Sessions,
        KeyEmpty,
        KeyLength,
        ValueLength
    }
    exhaustive Command {
        Put { key: Bytes, value: Bytes },
        Append { key: Bytes, value: Bytes },
        Delete { key: Bytes },
        CompareAndPut { key: Bytes, version: u64, value: Bytes }
    }
    non_exhaustive Condition {
        At { key: Bytes, version: u64 },
        Present { key: Bytes },
        Holds { key: Bytes, value: Bytes },
        Count { keys: Keys, pairs: RangeInclusive<u32>, since: u64 }
    }
    exhaustive Keys { Prefix { 0: Bytes }, Range { start: Bytes, end: Option<Bytes> } }
    exhaustive LimitError {
        KeyEmpty,
        KeyTooLong { length: u64, limit: u32 },
        ValueTooLong { length: u64, limit: u32 }
    }
    non_exhaustive Obstacle { NoNumber, Overflow, TooLong, TooMany, Outside }
    exhaustive Reply {
        Put { version: u64 },
        Append { version: u64, length: u64 },
        Delete { existed: bool },
        Swapped { version: u64 },
        Mismatch { current: u64 },
        OutsideLimits { 0: LimitError }
    }
    exhaustive Transacted { Done { version: u64, number: i64 }, Unmet { condition: usize, current: u64 } }
    exhaustive Fault {
        Log { 0: String },
        Entry { index: Index, term: Term, what: String },
        Thread { 0: Arc<str> },
        Network { 0: String }
    }
    non_exhaustive OptionsError {
        SameAddress { address: Address, ids: (u64, u64) },
        Unreachable { address: SocketAddr },
        JoinsByTwo,
        Protocol { asked: u32, newest: u32 }
    }
    non_exhaustive Repair { Auto, Never }
    non_exhaustive StartError {
        Config { 0: ConfigError },
        Options { 0: OptionsError },
        Identity { 0: net::IdentityError },
        WrongCertificate { id: u64, role: String },
        OtherCluster { identity: PathBuf, certified: ClusterId, dir: PathBuf, log: ClusterId },
        OutOfReach { listen: SocketAddr, peer: u64, address: SocketAddr },
        NoRuntime,
        Storage { 0: storage::OpenError },
        Store { 0: storage::StoreError },
        Snapshot { 0: String },
        Bootstrap { 0: String },
        OtherTerms { ours: String, asked: String },
        Io { path: PathBuf, source: io::Error },
        Network { 0: net::StartError },
        NotReady { 0: String },
        Core { 0: String },
        Panicked { 0: JoinError }
    }
    non_exhaustive AddressError { Long { 0: usize }, Host, Port }
    non_exhaustive TypedError {
        Call { 0: Error },
        Value { key: Bytes, source: serde_json::Error },
        Key { key: Bytes }
    }
    non_exhaustive MemberRole { Voter, Learner, Joining, Leaving }
}

traits! {
    mapreduce::MapReduce {
        fn map(&self, _: &str, _: &[u8], _: &mut dyn FnMut(&[u8], &[u8]));
        fn reduce(&self, _: &[u8], _: mapreduce::Values<'_>) -> Vec<u8>;
    } provided {}
    MapKey {
        fn write(&self, _: &mut Vec<u8>);
        fn read(_: &mut &[u8]) -> Option<Self>;
    } provided {
        fn write_last(&self, _: &mut Vec<u8>);
        fn read_last(_: &[u8]) -> Option<Self>;
    }
}

implements! {
    backup::Backup: [Plain + Copy];
    backup::BackupError: [Shared + Debug + StdError + From<Error> + From<storage::snapshot::SnapshotError>];
    backup::Contents: [Shared + Unwinds + Debug];
    mapreduce::Error: [Shared + Debug + StdError + From<Error>];
    mapreduce::Job: [Plain];
    T: [Send + Sync + 'static] where [T: mapreduce::MapReduce];
    P: [Into<mapreduce::Program>] where [P: mapreduce::MapReduce];
    mapreduce::Program: [Shared + Clone + Debug];
    mapreduce::Values<'static>: [Debug + Unpin + Iterator<Item = Bytes>];
    mapreduce::Hand: [Plain];
    mapreduce::Progress: [Plain + Default];
    mapreduce::Stage: [Plain + Default];
    mapreduce::Tally: [Plain + Copy + Default];
    mapreduce::Workers: [Shared + Unwinds + Clone + Debug + Default];
    redis::Options: [Shared + Unwinds + Clone + Debug];
    redis::ListenError: [Shared + Debug + StdError + From<net::identity::tcp::TcpTlsError>];
    redis::Listener: [Shared + Unwinds + Debug];
    restore::AcceptLostWrites: [Plain + Copy];
    restore::Source: [Plain];
    restore::Found<storage::os::OsFs>: [Shared + Debug];
    restore::Restored: [Plain + Copy];
    restore::RestoreError: [Shared + Debug + StdError + From<StartError> + From<storage::OpenError>
        + From<storage::StoreError>];
    Attempt: [Shared + Clone + Debug];
    Change: [Plain];
    Clerk: [Shared + Unwinds + Clone + Debug];
    Compared: [Plain + Copy];
    ConnectError: [Shared + Debug + StdError + From<net::IdentityError> + From<net::TlsError>];
    ConnectOptions: [Shared + Unwinds + Clone + Debug + Default];
    Event: [Plain];
    Follower: [Shared + Unwinds + Debug + Stream<Item = Result<Update, Error>>];
    Lease: [Shared + Clone + Debug];
    Lock: [Shared + Debug];
    MemberError: [Shared + Debug + StdError + From<Error>];
    Pending: [Shared + Unwinds + Debug];
    Reads: [Plain + Copy + Default];
    Registration: [Shared + Debug];
    Update: [Plain];
    View: [Shared + Unwinds + Clone + Debug + Default];
    Watch: [Shared + Unwinds + Debug + Stream<Item = Result<Event, Error>>];
    Written: [Plain];
    ConfigError: [Plain + StdError];
    Limits: [Plain + Copy + Default + Serde];
    NodeConfig: [Shared + Unwinds + Clone + Debug];
    Timing: [Plain + Copy + Default];
    Error: [Shared + Debug + StdError + From<ConnectError>];
    Limit: [Plain + Copy + Hash];
    Command: [Plain + Serde];
    Condition: [Plain + Serde];
    Keys: [Plain + Serde];
    LimitError: [Plain + Copy + Hash + Serde + StdError];
    Living: [Plain + Serde];
    Obstacle: [Plain + Copy + Hash + Serde + StdError];
    Page: [Plain + Default + Serde];
    Pair: [Plain + Serde];
    Reply: [Plain + Copy + Hash + Serde];
    Scan: [Plain + Serde];
    Transacted: [Plain + Copy + Hash + Serde];
    Transaction: [Plain + Default + Serde];
    Undone: [Plain + Copy + Hash + Serde + StdError];
    Versioned: [Plain + Serde];
    Fault: [Shared + Unwinds + Clone + Debug + StdError];
    Node: [Shared + Debug + UnwindSafe + Deref<Target = Clerk>];
    NodeOptions: [Shared + Unwinds + Clone + Debug + From<NodeConfig>];
    OptionsError: [Plain + StdError];
    Repair: [Plain + Copy + Default];
    StartError: [Shared + Debug + StdError + From<ConfigError> + From<OptionsError>
        + From<net::IdentityError> + From<net::StartError> + From<storage::OpenError>
        + From<storage::StoreError>];
    Address: [Plain + Display + Ord + Serde + From<SocketAddr> + FromStr<Err = AddressError>];
    AddressError: [Plain + Copy + StdError];
    T: [Sized] where [T: MapKey];
    u8: [MapKey];
    u16: [MapKey];
    u32: [MapKey];
    u64: [MapKey];
    u128: [MapKey];
    i8: [MapKey];
    i16: [MapKey];
    i32: [MapKey];
    i64: [MapKey];
    i128: [MapKey];
    [u8; N]: [MapKey] where [const N: usize];
    Vec<u8>: [MapKey];
    String: [MapKey];
    (A, Last): [MapKey] where [A: MapKey, Last: MapKey];
    (A, B, Last): [MapKey] where [A: MapKey, B: MapKey, Last: MapKey];
    (A, B, C, Last): [MapKey] where [A: MapKey, B: MapKey, C: MapKey, Last: MapKey];
    TypedAttempt<u64, String>: [Shared + Debug];
    TypedChange<u64, String>: [Plain];
    TypedError: [Shared + Debug + StdError + From<Error>];
    TypedFollower<u64, String>: [Shared + Unwinds + Debug
        + Stream<Item = Result<Vec<Result<TypedChange<u64, String>, TypedError>>, Error>>];
    TypedMap<u64, String>: [Shared + Unwinds + Clone + Debug];
    Figures: [Plain + Default + Serde + FromIterator<(String, u64)>];
    NodeStatus: [Plain + Serde];
    About: [Plain + Default + Serde];
    MemberRole: [Plain + Copy + Default + Hash + Serde];
    MemberStatus: [Plain + Default + Serde];
    Members: [Plain + Default + Serde];
}
