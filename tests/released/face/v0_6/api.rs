//! The documented items that 0.6.0's libraries have beyond those of 0.5.0. This code is only compiled.

#![allow(dead_code, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use std::fmt::{Debug, Display};
use std::ops::{RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::time::Duration;

use raftmap::admin::{InitError, Initialized};
use raftmap::errors::{OptionsError, StartError};
use raftmap::results::{Compared, PushedKey};
use raftmap::typed::{self, MapKey, TupleKey, TypedChange, TypedEvent};
use raftmap::{Error, Node, NodeOptions, Transaction, blocking, cluster, net};

use super::super::signatures::Serde;

type Result<T, E = typed::TypedError> = std::result::Result<T, E>;

// Members.
functions! {
    local Node::start_member(dir: impl Into<PathBuf>, id: u64, members: impl IntoIterator<Item = (u64, impl
        Display)>, secret: impl Into<PathBuf>) -> Result<Node, StartError>;
    async Node::init_cluster(this: &Node, timeout: Duration) -> Result<Initialized, InitError>;
    fn NodeOptions::for_member(dir: impl Into<PathBuf>, id: u64, members: impl IntoIterator<Item = (u64, impl
        Display)>, secret: impl Into<PathBuf>) -> Result<NodeOptions, OptionsError>;
    fn NodeOptions::join_members(this: NodeOptions, members: impl IntoIterator<Item = (u64, impl Display)>) ->
        Result<NodeOptions, OptionsError>;
    fn blocking::Map::start_member(dir: impl Into<PathBuf>, id: u64, members: impl IntoIterator<Item = (u64,
        impl Display)>, secret: impl Into<PathBuf>) -> Result<blocking::Map, StartError>;
    fn blocking::Map::init_cluster(this: &blocking::Map, timeout: Duration) -> Result<Initialized, InitError>;
    fn blocking::Map::wait_ready(this: &blocking::Map, deadline: Duration) -> Result<(), Error>;
    fn net::PeerTransport::is_authority_key(this: &net::PeerTransport, key: net::Fingerprint) -> bool;
    local net::identity::tcp::TcpTls::accept_stream(this: &net::identity::tcp::TcpTls, stream: tokio::net::TcpStream) ->
        std::io::Result<impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Send>;
}

// Typed maps.
functions! {
    local typed::TypedMap::get_many(this: &typed::TypedMap<K, V>, keys: &[K]) -> Result<Vec<Option<V>>> where
        [K: MapKey, V: Serde];
    local typed::TypedMap::get_with_ttl(this: &typed::TypedMap<K, V>, key: &K) -> Result<Option<(V,
        Option<Duration>)>> where [K: MapKey, V: Serde];
    local typed::TypedMap::compare_and_put(this: &typed::TypedMap<K, V>, key: &K, version: u64, value: &V) ->
        Result<Compared> where [K: MapKey, V: Serde];
    local typed::TypedMap::delete_all(this: &typed::TypedMap<K, V>, range: impl RangeBounds<K>) -> Result<u64>
        where [K: MapKey, V: Serde];
    fn typed::TypedMap::decode_key(this: &typed::TypedMap<K, V>, key: &[u8]) -> Result<K> where [K: MapKey, V:
        Serde];
    fn typed::TypedMap::within(this: &typed::TypedMap<K, V>, first: &K::First) -> typed::TypedMap<K::Rest, V>
        where [K: TupleKey, V];
    local typed::TypedMap::add(this: &typed::TypedMap<K, i64>, key: &K, by: i64) -> Result<i64> where [K:
        MapKey];
    local typed::TypedMap::add_for(this: &typed::TypedMap<K, i64>, key: &K, by: i64, ttl: Duration) ->
        Result<i64> where [K: MapKey];
    local typed::TypedMap::push(this: &typed::TypedMap<String, V>, value: &V) -> Result<String> where [V:
        Serde];
    local typed::TypedSnapshot::get_many(this: &typed::TypedSnapshot<K, V>, keys: &[K]) ->
        Result<Vec<Option<V>>> where [K: MapKey, V: Serde];
    fn typed::TypedSnapshot::within(this: &typed::TypedSnapshot<K, V>, first: &K::First) ->
        typed::TypedSnapshot<K::Rest, V> where [K: TupleKey, V];
    fn Transaction::when_absent(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K) ->
        Transaction where [K: MapKey, V: Serde];
    fn Transaction::when_present(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K) ->
        Transaction where [K: MapKey, V: Serde];
    fn Transaction::when_at(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, version: u64)
        -> Transaction where [K: MapKey, V: Serde];
    fn Transaction::when_holds(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, value: &V)
        -> Result<Transaction> where [K: MapKey, V: Serde];
    fn Transaction::when_count(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, range: impl
        RangeBounds<K>, pairs: RangeInclusive<u32>, since: u64) -> Transaction where [K: MapKey, V: Serde];
    fn Transaction::put_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, value: &V) ->
        Result<Transaction> where [K: MapKey, V: Serde];
    fn Transaction::put_for_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, value: &V,
        ttl: Duration) -> Result<Transaction> where [K: MapKey, V: Serde];
    fn Transaction::replace_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, value: &V)
        -> Result<Transaction> where [K: MapKey, V: Serde];
    fn Transaction::delete_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K) ->
        Transaction where [K: MapKey, V: Serde];
    fn Transaction::clear_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, range: impl
        RangeBounds<K>) -> Transaction where [K: MapKey, V: Serde];
    fn Transaction::touch_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K, ttl:
        Duration) -> Transaction where [K: MapKey, V: Serde];
    fn Transaction::keep_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, V>>, key: &K) ->
        Transaction where [K: MapKey, V: Serde];
    fn Transaction::add_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, i64>>, key: &K, by: i64) ->
        Transaction where [K: MapKey];
    fn Transaction::add_for_in(this: Transaction, map: &impl AsRef<typed::TypedMap<K, i64>>, key: &K, by: i64,
        ttl: Duration) -> Transaction where [K: MapKey];
    fn Transaction::push_in(this: Transaction, map: &impl AsRef<typed::TypedMap<String, V>>, value: &V) ->
        Result<Transaction> where [V: Serde];
    fn Transaction::push_for_in(this: Transaction, map: &impl AsRef<typed::TypedMap<String, V>>, value: &V,
        ttl: Duration) -> Result<Transaction> where [V: Serde];
    fn Transaction::pushed_keys_in(this: &Transaction, map: &impl AsRef<typed::TypedMap<String, V>>, version:
        u64) -> Vec<String> where [V];
    local typed::TypedAttempt::get_many(this: &typed::TypedAttempt<K, V>, keys: &[K]) ->
        Result<Vec<Option<V>>> where [K: MapKey, V: Serde];
    fn typed::TypedAttempt::within(this: &typed::TypedAttempt<K, V>, first: &K::First) ->
        typed::TypedAttempt<K::Rest, V> where [K: TupleKey, V];
    fn typed::TypedAttempt::add(this: &typed::TypedAttempt<K, i64>, key: &K, by: i64) where [K: MapKey];
    fn typed::TypedAttempt::add_for(this: &typed::TypedAttempt<K, i64>, key: &K, by: i64, ttl: Duration) where
        [K: MapKey];
    fn typed::TypedAttempt::push(this: &typed::TypedAttempt<String, V>, value: &V) -> Result<PushedKey> where
        [V: Serde];
    fn typed::TypedAttempt::push_for(this: &typed::TypedAttempt<String, V>, value: &V, ttl: Duration) ->
        Result<PushedKey> where [V: Serde];
    fn typed::TypedMirror::view(this: &typed::TypedMirror<K, V>) -> typed::TypedView<K, V> where [K: MapKey,
        V: Serde];
    local typed::TypedMirror::reached(this: &typed::TypedMirror<K, V>, index: u64) -> Result<(), Error> where
        [K: MapKey, V: Serde];
    fn typed::TypedMirror::age(this: &typed::TypedMirror<K, V>) -> Duration where [K: MapKey, V: Serde];
    fn typed::TypedView::index(this: &typed::TypedView<K, V>) -> u64 where [K: MapKey, V: Serde];
    fn typed::TypedView::get(this: &typed::TypedView<K, V>, key: &K) -> Result<Option<V>> where [K: MapKey, V:
        Serde];
    fn typed::TypedView::range(this: &typed::TypedView<K, V>, range: impl RangeBounds<K>) -> Result<Vec<(K,
        V)>> where [K: MapKey, V: Serde];
    fn typed::TypedView::within(this: &typed::TypedView<K, V>, first: &K::First) -> typed::TypedView<K::Rest,
        V> where [K: TupleKey, V];
    local typed::TypedWatch::next(this: &mut typed::TypedWatch<K, V>) -> Result<TypedEvent<K, V>, Error> where
        [K: MapKey, V: Serde];
    local typed::TypedMap::watch(this: &typed::TypedMap<K, V>, range: impl RangeBounds<K>, after: Option<u64>)
        -> Result<typed::TypedWatch<K, V>> where [K: MapKey, V: Serde];
}

// Their blocking forms.
functions! {
    fn blocking::TypedMap::get_many(this: &blocking::TypedMap<K, V>, keys: &[K]) -> Result<Vec<Option<V>>>
        where [K: MapKey, V: Serde];
    fn blocking::TypedMap::get_with_ttl(this: &blocking::TypedMap<K, V>, key: &K) -> Result<Option<(V,
        Option<Duration>)>> where [K: MapKey, V: Serde];
    fn blocking::TypedMap::compare_and_put(this: &blocking::TypedMap<K, V>, key: &K, version: u64, value: &V)
        -> Result<Compared> where [K: MapKey, V: Serde];
    fn blocking::TypedMap::delete_all(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>) ->
        Result<u64> where [K: MapKey, V: Serde];
    fn blocking::TypedMap::decode_key(this: &blocking::TypedMap<K, V>, key: &[u8]) -> Result<K> where [K:
        MapKey, V: Serde];
    fn blocking::TypedMap::within(this: &blocking::TypedMap<K, V>, first: &K::First) ->
        blocking::TypedMap<K::Rest, V> where [K: TupleKey, V];
    fn blocking::TypedMap::add(this: &blocking::TypedMap<K, i64>, key: &K, by: i64) -> Result<i64> where [K:
        MapKey];
    fn blocking::TypedMap::add_for(this: &blocking::TypedMap<K, i64>, key: &K, by: i64, ttl: Duration) ->
        Result<i64> where [K: MapKey];
    fn blocking::TypedMap::push(this: &blocking::TypedMap<String, V>, value: &V) -> Result<String> where [V:
        Serde];
    fn blocking::TypedSnapshot::get_many(this: &blocking::TypedSnapshot<K, V>, keys: &[K]) ->
        Result<Vec<Option<V>>> where [K: MapKey, V: Serde];
    fn blocking::TypedSnapshot::within(this: &blocking::TypedSnapshot<K, V>, first: &K::First) ->
        blocking::TypedSnapshot<K::Rest, V> where [K: TupleKey, V];
    fn blocking::TypedAttempt::get_many(this: &blocking::TypedAttempt<K, V>, keys: &[K]) ->
        Result<Vec<Option<V>>> where [K: MapKey, V: Serde];
    fn blocking::TypedAttempt::within(this: &blocking::TypedAttempt<K, V>, first: &K::First) ->
        blocking::TypedAttempt<K::Rest, V> where [K: TupleKey, V];
    fn blocking::TypedAttempt::add(this: &blocking::TypedAttempt<K, i64>, key: &K, by: i64) where [K: MapKey];
    fn blocking::TypedAttempt::add_for(this: &blocking::TypedAttempt<K, i64>, key: &K, by: i64, ttl: Duration)
        where [K: MapKey];
    fn blocking::TypedAttempt::push(this: &blocking::TypedAttempt<String, V>, value: &V) -> Result<PushedKey>
        where [V: Serde];
    fn blocking::TypedAttempt::push_for(this: &blocking::TypedAttempt<String, V>, value: &V, ttl: Duration) ->
        Result<PushedKey> where [V: Serde];
    fn blocking::TypedMirror::view(this: &blocking::TypedMirror<K, V>) -> typed::TypedView<K, V> where [K:
        MapKey, V: Serde];
    fn blocking::TypedMirror::reached(this: &blocking::TypedMirror<K, V>, index: u64) -> Result<(), Error>
        where [K: MapKey, V: Serde];
    fn blocking::TypedMirror::age(this: &blocking::TypedMirror<K, V>) -> Duration where [K: MapKey, V: Serde];
    fn blocking::TypedMap::watch(this: &blocking::TypedMap<K, V>, range: impl RangeBounds<K>, after:
        Option<u64>) -> Result<blocking::TypedWatch<K, V>> where [K: MapKey, V: Serde];
    fn blocking::TypedWatch::next_timeout(this: &mut blocking::TypedWatch<K, V>, timeout: Duration) ->
        Result<Option<TypedEvent<K, V>>, Error> where [K: MapKey, V: Serde];
    fn blocking::TypedMirror::next_timeout(this: &mut blocking::TypedMirror<K, V>, timeout: Duration) ->
        Result<Option<Vec<Result<TypedChange<K, V>>>>, Error> where [K: MapKey, V: Serde];
}

structs! {
    non_exhaustive TypedChange<u64, String> { before: Option<String>, expired: bool }
    non_exhaustive cluster::TableStatus { superseded_file_bytes: u64 }
}

enums! {
    non_exhaustive OptionsError { Members { why: String; .. } }
    non_exhaustive TypedEvent<u64, String> {
        Changes { index: u64, changes: Vec<Result<TypedChange<u64, String>>> },
        Gap { after: u64, until: u64 }
    }
}

implements! {
    (u32, u64): [TupleKey<First = u32, Rest = u64>];
    (u32, u64, String): [TupleKey<First = u32, Rest = (u64, String)>];
    (u32, u64, String, i64): [TupleKey<First = u32, Rest = (u64, String, i64)>];
    typed::TypedMap<u64, String>: [AsRef<typed::TypedMap<u64, String>>];
    blocking::TypedMap<u64, String>: [AsRef<typed::TypedMap<u64, String>>];
    typed::TypedView<u64, String>: [Debug + Send + Sync];
    typed::TypedWatch<u64, String>: [Debug + Send + futures_core::Stream<Item = Result<TypedEvent<u64, String>, Error>>];
    blocking::TypedWatch<u64, String>: [Debug + Send + Iterator<Item = Result<TypedEvent<u64, String>, Error>>];
    Error: [From<raftmap::mapreduce::Error>];
}
