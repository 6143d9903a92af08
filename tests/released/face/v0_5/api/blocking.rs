//! The module `raftmap::blocking`.

use std::ops::{ControlFlow, RangeBounds};
use std::time::Duration;

use raftmap::{Keys, Pair, Result, blocking, errors, results, typed};
use serde::Serialize;
use serde::de::DeserializeOwned;

functions! {
    fn blocking::Attempt::first(this: &blocking::Attempt, keys: Keys, count: usize) -> Result<Vec<Pair>>;
    fn blocking::Attempt::last(this: &blocking::Attempt, keys: Keys, count: usize) -> Result<Vec<Pair>>;
    fn blocking::Map::load_for(this: &blocking::Map, rows: impl IntoIterator<Item = R>, ttl: Duration) ->
        Result<u64, errors::LoadError<R::Error>> where [R: results::Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>];
    fn blocking::Map::range(this: &blocking::Map, keys: Keys) -> blocking::Pairs;
    fn blocking::Map::temporary() -> Result<blocking::Map, errors::StartError>;
    fn blocking::Pairs::keys_only(this: blocking::Pairs) -> blocking::Pairs;
    fn blocking::Pairs::visit(this: blocking::Pairs, visit: impl FnMut(results::PairRef<'_>)) -> Result<()>;
    fn blocking::Pairs::try_visit(this: blocking::Pairs, visit: impl FnMut(results::PairRef<'_>) ->
        ControlFlow<B>) -> Result<Option<B>> where [B];
    fn blocking::TypedAttempt::first(this: &blocking::TypedAttempt<K, V>, range: impl RangeBounds<K>, count:
        usize) -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned];
    fn blocking::TypedAttempt::last(this: &blocking::TypedAttempt<K, V>, range: impl RangeBounds<K>, count:
        usize) -> Result<Vec<(K, V)>, typed::TypedError> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned];
    fn blocking::TypedMap::count(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>) -> Result<u64,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedMap::load_for(this: &blocking::TypedMap<K, V>, rows: impl IntoIterator<Item = R>, ttl:
        Duration) -> Result<u64, errors::LoadError<R::Error, (K, V)>> where [K: typed::MapKey, V: Serialize +
        DeserializeOwned, R: results::Row<Key = K, Value = V>];
    fn blocking::TypedMap::touch(this: &blocking::TypedMap<K, V>, key: &K, ttl: Duration) -> Result<bool,
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
    fn blocking::TypedPairs::visit(this: blocking::TypedPairs<K, V>, visit: impl FnMut(K, V)) -> Result<(),
        typed::TypedError> where [K: typed::MapKey, V: Serialize + DeserializeOwned];
}
