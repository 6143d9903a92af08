//! The crate `raftmap`, without `blocking`.

use std::convert::Infallible;
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::io;
use std::net::AddrParseError;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use raftmap::{
    Address, Attempt, Clerk, Error, Keys, Lease, Lock, Node, NodeOptions, OpenOptions, Pair, Result,
    Transaction, Watch, admin, backup, cluster, errors, mapreduce, net, restore, results, storage, typed,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Plain, Serde, Shared, Unwinds};

renamed! {
    mapreduce::Hand = mapreduce::TaskAssignment;
    results::InsertedKey = results::PushedKey;
}

functions! {
    async Attempt::range(this: &Attempt, keys: Keys) -> Result<Vec<Pair>>;
    fn Attempt::push(this: &Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> results::PushedKey;
    fn Attempt::push_for(this: &Attempt, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) ->
        results::PushedKey;
    local Clerk::backup(this: &Clerk, file: impl AsRef<Path>) -> Result<backup::Backup, backup::BackupError>;
    async Clerk::backup(this: &Clerk, file: &Path) -> Result<backup::Backup, backup::BackupError>;
    local Clerk::backup_with_progress(this: &Clerk, file: impl AsRef<Path>, progress: impl
        Fn(backup::Progress) + Send + Sync + 'static) -> Result<backup::Backup, backup::BackupError>;
    async Clerk::backup_with_progress(this: &Clerk, file: &Path, progress: impl Fn(backup::Progress) + Send +
        Sync + 'static) -> Result<backup::Backup, backup::BackupError>;
    local Clerk::load(this: &Clerk, rows: impl IntoIterator<Item = R>) -> Result<u64,
        errors::LoadError<R::Error>> where [R: results::Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>];
    async Clerk::load(this: &Clerk, rows: Vec<(String, String)>) -> Result<u64,
        errors::LoadError<Infallible>>;
    async Clerk::wait_voter(this: &Clerk, id: u64, timeout: Duration) -> Result<cluster::Members,
        errors::MemberError>;
    fn Clerk::range_back(this: &Clerk, keys: Keys) -> results::Pairs;
    local Clerk::push(this: &Clerk, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes>;
    async Clerk::push(this: &Clerk, prefix: &str, value: &str) -> Result<Bytes>;
    local Lease::lock_timeout(this: &Lease, name: impl AsRef<[u8]>, timeout: Duration) ->
        Result<Option<Lock>>;
    async Lease::lock_timeout(this: &Lease, name: &str, timeout: Duration) -> Result<Option<Lock>>;
    local Lock::set_value(this: &mut Lock, value: impl AsRef<[u8]>) -> Result<()>;
    async Lock::set_value(this: &mut Lock, value: &str) -> Result<()>;
    async Node::compact(this: &Node) -> Result<()>;
    fn Node::open_with(dir: impl Into<PathBuf>, options: OpenOptions) -> impl Future<Output = Result<Node,
        errors::StartError>>;
    async Node::open_with(dir: PathBuf, options: OpenOptions) -> Result<Node, errors::StartError>;
    fn Node::options(this: &Node) -> Option<NodeOptions>;
    fn NodeOptions::scrub_period(this: NodeOptions, period: Duration) -> NodeOptions;
    fn NodeOptions::system_memory() -> Option<u64>;
    fn OpenOptions::new() -> OpenOptions;
    fn OpenOptions::wall_clock_ttls(this: OpenOptions) -> OpenOptions;
    fn OpenOptions::memory(this: OpenOptions, bytes: u64) -> OpenOptions;
    fn OpenOptions::max_raft_state(this: OpenOptions, bytes: u64) -> OpenOptions;
    fn OpenOptions::lock_timeout(this: OpenOptions, timeout: Duration) -> OpenOptions;
    fn OpenOptions::read_only(this: OpenOptions) -> OpenOptions;
    fn Transaction::push(this: Transaction, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Transaction;
    fn Transaction::push_for(this: Transaction, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl:
        Duration) -> Transaction;
    fn Transaction::pushed_keys(this: &Transaction, version: u64) -> Vec<Bytes>;
    async Watch::next_until(this: &mut Watch, index: u64) -> Result<Option<results::Event>>;
    fn backup::BackupError::is_invalid(this: &backup::BackupError) -> bool;
    fn backup::check_with_progress(file: &Path, progress: impl Fn(backup::Progress) + Send + Sync + 'static)
        -> Result<backup::Backup, backup::BackupError>;
    fn cluster::Metrics::memory(this: &cluster::Metrics) -> cluster::MemoryStatus;
    fn cluster::Metrics::tables(this: &cluster::Metrics) -> Option<cluster::TableStatus>;
    fn cluster::Metrics::disk_free_or_reclaimable_bytes(this: &cluster::Metrics) -> Option<u64>;
    fn cluster::TableStatus::cache_hit_ratio(this: &cluster::TableStatus) -> Option<f64>;
    fn cluster::authority_for(dir: impl AsRef<Path>) -> Result<net::Authority, errors::StartError>;
    fn restore::Found::check(this: &restore::Found, options: &NodeOptions) -> Result<(),
        restore::RestoreError>;
    fn restore::Found::scan(this: &restore::Found<F>, scan: &results::Scan) -> Result<results::Page,
        restore::RestoreError> where [F: storage::fs::Fs];
    fn restore::Found::ttl(this: &restore::Found<F>, key: &[u8]) -> Option<Duration> where [F:
        storage::fs::Fs];
    fn restore::Found::restore_alone(this: restore::Found<F>, dir: impl AsRef<Path>, consent:
        restore::AcceptLostWrites) -> Result<restore::Restored, restore::RestoreError> where [F:
        storage::fs::Fs];
    fn restore::look_with_progress(sources: &[PathBuf], progress: impl Fn(backup::Progress) + Send + Sync +
        'static) -> Result<restore::Found, restore::RestoreError>;
    local typed::TypedMap::load(this: &typed::TypedMap<K, V>, rows: impl IntoIterator<Item = R>) ->
        Result<u64, errors::LoadError<R::Error, (K, V)>> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned, R: results::Row<Key = K, Value = V>];
    async typed::TypedMap::load(this: &typed::TypedMap<u64, String>, rows: Vec<(u64, String)>) -> Result<u64,
        errors::LoadError<Infallible, (u64, String)>>;
    fn typed::TypedMap::range_back(this: &typed::TypedMap<K, V>, range: impl RangeBounds<K>) ->
        typed::TypedPairs<K, V> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
}

structs! {
    non_exhaustive backup::Progress { step: backup::Step, done_bytes: u64, total_bytes: Option<u64> }
    non_exhaustive cluster::MemoryStatus { limit_bytes: Option<u64>, resident_bytes: Option<u64> }
    non_exhaustive cluster::NodeReport { wrong_addresses: Vec<cluster::WrongAddress> }
    non_exhaustive cluster::Quota { set_by: Option<cluster::QuotaSource> }
    non_exhaustive cluster::TableStatus {
        count: u64, bytes: u64, superseded_bytes: u64, transient_bytes: u64, full_merge_bytes: u64,
        tree_bytes: u64, cache_bytes: u64, cache_limit_bytes: u64, ttl_bytes: u64, ttl_limit_bytes: u64,
        cache_hits: u64, cache_misses: u64, index_hits: u64, index_misses: u64, cold_reads: u64, flushes: u64,
        merges_running: u64, merges: u64, merged_bytes: u64, writes_wait: u64, writes_waited_ms: u64,
        scrub_done_bytes: u64, scrub_total_bytes: u64, scrub_period_s: u64, scrub_age_s: u64,
        scrub_passes: u64, scrubbed_bytes: u64, damaged: u64, awaits_repair: u64, damage_found: u64,
        repairs: u64
    }
    non_exhaustive cluster::WrongAddress {
        node: u64, address: Address, is_advertised: bool, fault: cluster::AddressFault
    }
    non_exhaustive errors::LoadError<u8, u16> {
        stored: u64, unstored: Vec<u16>, in_doubt: usize, cause: errors::BulkLoadStopCause<u8>,
        later: Option<u8>
    }
}

enums! {
    non_exhaustive Error {
        QuotaExceeded { used: u64, quota: u64, set_by: Option<cluster::QuotaSource>; .. }, Forked,
        ClaimLost { current: u64; .. }, ReadOnly, NotSent, NotReady { why: String; .. },
        Unfinished { 0: Box<dyn StdError + Send + Sync> }, Other { 0: Box<dyn StdError + Send + Sync> }
    }
    non_exhaustive backup::BackupError { Source { 0: errors::SourceError } }
    non_exhaustive backup::Step { Receiving, Verifying, Reading, Writing }
    non_exhaustive cluster::AddressFault { OtherNode { 0: u64 }, SameId, NoAnswer, Loopback }
    non_exhaustive cluster::QuotaSource {
        Setting, Member { id: u64, memory: u64; .. }, Process { memory: u64; .. },
        Disk { id: Option<u64>, space: u64; .. }, Ttls
    }
    non_exhaustive cluster::StopReason { Forked, GaveWay { 0: String } }
    non_exhaustive errors::BulkLoadStopCause<u8> { Row { 0: u8 }, Map { 0: Error } }
    non_exhaustive errors::MemberError { RefusedLate { why: String; .. } }
    non_exhaustive errors::OptionsError { Memory { bytes: u64, least: u64; .. } }
    non_exhaustive errors::SourceError {
        OtherKind { path: PathBuf, kind: storage::PathKind, gzipped: bool; .. },
        Terminal { path: PathBuf; .. }, Gzip { path: PathBuf, source: io::Error; .. },
        Read { path: PathBuf, source: io::Error; .. },
        Spool { path: PathBuf, dir: PathBuf, source: io::Error; .. }
    }
    non_exhaustive errors::StartError { ForeignFile { path: PathBuf; .. }, NoMap { dir: PathBuf; .. } }
    non_exhaustive restore::RestoreError {
        Source { 0: errors::SourceError }, NeedsTables { path: PathBuf; .. }
    }
}

traits! {
    results::Row {
        type Key = u8;
        type Value = u16;
        type Error = u32;
        fn into_pair(self) -> Result<(u8, u16), u32>;
    } provided {}
}

implements! {
    Error: [From<errors::StartError> + From<errors::ConfigError> + From<net::IdentityError> +
        From<errors::AddressError> + From<cluster::Fault> + From<cluster::StopReason> +
        From<backup::BackupError> + From<restore::RestoreError> + From<io::Error> + From<AddrParseError> +
        From<errors::MemberError> + From<admin::InitError> + From<typed::TypedError> +
        From<errors::PutManyError>];
    Error: [From<errors::LoadError> + From<errors::LoadError<io::Error, (u8, u16)>>];
    OpenOptions: [Unwinds + Shared + Clone + Debug + Default];
    backup::Progress: [Plain + Copy];
    backup::Step: [Plain + Copy + Display];
    cluster::AddressFault: [Plain + Copy + Serde + Display];
    cluster::MemoryStatus: [Plain + Copy + Default + Serialize];
    cluster::QuotaSource: [Plain + Copy + Serde + Display];
    cluster::TableStatus: [Plain + Copy + Default + Serialize];
    cluster::WrongAddress: [Plain + Serde + Display];
    errors::SourceError: [Shared + Debug + StdError + Display];
    errors::BulkLoadStopCause<io::Error>: [Shared + Debug];
    errors::LoadError: [Shared + StdError];
    errors::LoadError<E, P>: [StdError] where [E: Debug + Display, P];
    (u8, u16): [results::Row<Key = u8, Value = u16, Error = Infallible>];
    Result<(u8, u16), u32>: [results::Row<Key = u8, Value = u16, Error = u32>];
}
