//! The crate `raftmap`, without `blocking`.

use std::convert::Infallible;
use std::fmt::Debug;
use std::ops::{ControlFlow, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftmap::{
    Attempt, Clerk, Error, Keys, Node, NodeOptions, OpenOptions, Pair, Result, backup, cluster, errors,
    restore, results, typed,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Plain, Shared, Unwinds};

functions! {
    async Attempt::first(this: &Attempt, keys: Keys, count: usize) -> Result<Vec<Pair>>;
    async Attempt::last(this: &Attempt, keys: Keys, count: usize) -> Result<Vec<Pair>>;
    local Clerk::load_for(this: &Clerk, rows: impl IntoIterator<Item = R>, ttl: Duration) -> Result<u64,
        errors::LoadError<R::Error>> where [R: results::Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>];
    async Clerk::load_for(this: &Clerk, rows: Vec<(String, String)>, ttl: Duration) -> Result<u64,
        errors::LoadError<Infallible>>;
    fn Clerk::range(this: &Clerk, keys: Keys) -> results::Pairs;
    fn Error::is_in_doubt(this: &Error) -> bool;
    fn Error::is_retryable(this: &Error) -> bool;
    async Node::temporary() -> Result<Node, errors::StartError>;
    fn NodeOptions::keep_log_bound(this: NodeOptions) -> NodeOptions;
    fn OpenOptions::guest(this: OpenOptions) -> OpenOptions;
    fn OpenOptions::shared(this: OpenOptions) -> OpenOptions;
    fn restore::Remains::for_each(this: &restore::Remains, prefix: &[u8], visit: impl
        FnMut(restore::ExportedItem<'_>) -> Result<(), E>) -> Result<Result<(), E>, restore::RestoreError>
        where [E];
    fn restore::Remains::index(this: &restore::Remains) -> u64;
    fn restore::Remains::other_damage(this: &restore::Remains) -> Option<&str>;
    fn restore::look_past_damage(dir: impl AsRef<Path>) -> Result<restore::Remains, restore::RestoreError>;
    fn restore::look_past_damage_with_progress(dir: &Path, progress: impl Fn(backup::Progress) + Send + Sync +
        'static) -> Result<restore::Remains, restore::RestoreError>;
    fn results::Pairs::keys_only(this: results::Pairs) -> results::Pairs;
    local results::Pairs::visit(this: results::Pairs, visit: impl FnMut(results::PairRef<'_>)) -> Result<()>;
    async results::Pairs::visit(this: results::Pairs, visit: fn(results::PairRef<'_>)) -> Result<()>;
    local results::Pairs::try_visit(this: results::Pairs, visit: impl FnMut(results::PairRef<'_>) ->
        ControlFlow<B>) -> Result<Option<B>> where [B];
    async results::Pairs::try_visit(this: results::Pairs, visit: fn(results::PairRef<'_>) -> ControlFlow<u8>)
        -> Result<Option<u8>>;
    local typed::TypedAttempt::first(this: &typed::TypedAttempt<K, V>, range: impl RangeBounds<K>, count:
        usize) -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned];
    async typed::TypedAttempt::first(this: &typed::TypedAttempt<u64, String>, range: Range<u64>, count: usize)
        -> Result<Vec<(u64, String)>, typed::TypedError>;
    local typed::TypedAttempt::last(this: &typed::TypedAttempt<K, V>, range: impl RangeBounds<K>, count:
        usize) -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned];
    async typed::TypedAttempt::last(this: &typed::TypedAttempt<u64, String>, range: Range<u64>, count: usize)
        -> Result<Vec<(u64, String)>, typed::TypedError>;
    async typed::TypedMap::count(this: &typed::TypedMap<K, V>, range: R) -> Result<u64, typed::TypedError>
        where [K: typed::MapKey, V: Serialize + DeserializeOwned, R: RangeBounds<K>];
    local typed::TypedMap::load_for(this: &typed::TypedMap<K, V>, rows: impl IntoIterator<Item = R>, ttl:
        Duration) -> Result<u64, errors::LoadError<R::Error, (K, V)>> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned, R: results::Row<Key = K, Value = V>];
    async typed::TypedMap::load_for(this: &typed::TypedMap<u64, String>, rows: Vec<(u64, String)>, ttl:
        Duration) -> Result<u64, errors::LoadError<Infallible, (u64, String)>>;
    local typed::TypedMap::touch(this: &typed::TypedMap<K, V>, key: &K, ttl: Duration) -> Result<bool,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedMap::touch(this: &typed::TypedMap<u64, String>, key: &u64, ttl: Duration) ->
        Result<bool, typed::TypedError>;
    local typed::TypedPairs::visit(this: typed::TypedPairs<K, V>, visit: impl FnMut(K, V)) -> Result<(),
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    async typed::TypedPairs::visit(this: typed::TypedPairs<u64, String>, visit: fn(u64, String)) ->
        Result<(), typed::TypedError>;
}

structs! {
    non_exhaustive cluster::TableStatus { room_bytes: u64, room_needed_bytes: u64 }
}

// `structs!` takes no lifetime.
const _: for<'a> fn(results::PairRef<'a>) -> (&'a [u8], &'a [u8], u64) =
    |pair| (pair.key, pair.value, pair.version);

enums! {
    non_exhaustive Error { NodeFailed { why: Arc<str>; .. } }
    non_exhaustive cluster::QuotaSource { Merge { id: Option<u64>, space: u64, needed: u64; .. } }
    non_exhaustive cluster::StopReason { Memory { 0: String } }
    non_exhaustive errors::Limit { Descriptors }
    non_exhaustive errors::StartError {
        Memory { 0: String }, NoHost { dir: PathBuf; .. }, NotShared { dir: PathBuf, why: String; .. }
    }
    non_exhaustive restore::ExportedItem<'static> {
        Pair { key: &[u8], value: &[u8], version: u64, ttl: Option<Duration>; .. }, LostKey { 0: &[u8] },
        LostKeys { from: &[u8], below: Option<&[u8]>; .. }
    }
    non_exhaustive restore::RestoreError { Damaged { what: String, is_in_tables: bool; .. } }
}

implements! {
    restore::ExportedItem<'static>: [Plain + Copy];
    restore::Remains: [Unwinds + Shared + Debug];
    results::PairRef<'static>: [Plain + Copy + From<&'static Pair>];
}
