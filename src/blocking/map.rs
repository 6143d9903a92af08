//! Opening a map, its calls, and its transactions.

use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;

use super::runtime::{Owned, Runtime};
use super::{Election, Lease, Mirror, Pairs, Registration, Snapshot, Watch};
use crate::cluster::{ClusterUuid, Fault, Members, Quota};
use crate::errors::{ConnectError, MemberError, Pending, PutManyError, StartError};
use crate::results::{Command, Compared, InsertedKey, Page, Scan, WithTtl, Written};
use crate::settings::{Limits, Reads};
use crate::{
    Address, Clerk, Condition, ConnectOptions, Error, Keys, Node, NodeOptions, OpenOptions, Pair, Result,
    Transacted, Transaction, Versioned,
};

wrapper! {
    /// A durable map with blocking calls. Cheap to clone, and shared freely between threads.
    ///
    /// The map stays open while any clone, lock, snapshot or iterator of it exists. Dropping the last one closes it, and unlocks
    /// the data directory.
    #[doc(alias("Database", "Db"))]
    #[derive(Clone)]
    Map(Clerk)
}

wrapper! {
    /// As [`crate::Attempt`].
    #[derive(Clone)]
    Attempt(crate::Attempt)
}

impl Map {
    /// Opens or creates a map that only this process can use, as [`Node::open`].
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, StartError> {
        Self::open_with(dir, OpenOptions::new())
    }

    /// As [`open`](Self::open), with options.
    ///
    /// # Errors
    /// As [`Node::open_with`].
    pub fn open_with(dir: impl Into<PathBuf>, options: OpenOptions) -> Result<Self, StartError> {
        let dir = dir.into();
        Self::embed(dir.clone(), pin!(Node::open_with(dir, options)))
    }

    /// Runs a member of a cluster in this process, as [`Node::start`].
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start(options: impl Into<NodeOptions>) -> Result<Self, StartError> {
        let options = options.into();
        Self::embed(options.config.dir.clone(), pin!(Node::start(options)))
    }

    fn embed(
        path: PathBuf,
        node: Pin<&mut dyn Future<Output = Result<Node, StartError>>>,
    ) -> Result<Self, StartError> {
        let runtime = Runtime::start().map_err(|source| StartError::Io { path, source })?;
        let node = runtime.wait(node)?;
        let map = runtime.wrap(node.clerk());
        runtime.own(Owned::Node(node.into()));
        Ok(map)
    }

    /// A client of a cluster that runs elsewhere, as [`Clerk::connect_by_name`].
    ///
    /// # Errors
    /// As [`Clerk::connect_by_name`]. [`ConnectError::Runtime`]: the system is out of threads or file descriptors.
    pub fn connect(servers: &[Address], options: &ConnectOptions) -> Result<Self, ConnectError> {
        let runtime = Runtime::start().map_err(ConnectError::Runtime)?;
        let clerk = runtime.wait(async { Clerk::connect_by_name(servers, options) })?;
        runtime.own(Owned::Client(clerk.clone()));
        Ok(runtime.wrap(clerk))
    }

    /// Closes the session and shuts an embedded node down, as [`Node::shutdown`], even if other handles still exist. Locks
    /// that are still held then expire after their TTL.
    ///
    /// # Errors
    /// The node had stopped by itself, for this reason.
    pub fn close(self) -> Result<(), Fault> {
        self.runtime.close()
    }

    /// The async client behind this map.
    pub fn clerk(&self) -> &Clerk {
        &self.inner
    }

    /// Waits for an async call that has no blocking form, such as [`admin::init`](crate::admin::init).
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.wait(future)
    }

    /// As [`Pending::resolve`].
    ///
    /// # Errors
    /// As [`Pending::resolve`].
    pub fn resolve(&self, pending: Pending, deadline: Duration) -> Result<Written> {
        self.runtime.wait(pending.resolve(deadline))
    }

    /// As [`Clerk::transact`].
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// let is_new = map.transact(|t| {
    ///     let is_new = t.get("user/ada")?.is_none();
    ///     if is_new {
    ///         t.put("user/ada", "admin");
    ///         t.add("users", 1);
    ///     }
    ///     Ok::<_, raftmap::Error>(is_new)
    /// });
    /// assert!(is_new?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::transact`].
    pub fn transact<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&Attempt) -> Result<T, E>,
    ) -> Result<T, E> {
        self.runtime
            .wait(self.inner.transact(|attempt| std::future::ready(body(&self.runtime.wrap(attempt)))))
    }

    /// Whether the map has no pair.
    ///
    /// # Errors
    /// As [`Clerk::scan`].
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.scan(Scan { limit: 1, ..Scan::prefix("") })?.pairs.is_empty())
    }

    /// As [`Clerk::typed`].
    #[cfg(feature = "json")]
    pub fn typed<K, V>(&self, name: &str) -> super::TypedMap<K, V>
    where
        K: crate::typed::MapKey,
        V: serde::Serialize + serde::de::DeserializeOwned,
    {
        self.runtime.wrap(self.inner.typed(name))
    }

    forward! { Clerk;
        wait fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
        wait fn put_for(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<u64>;
        wait fn put_many(pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>) -> Result<Vec<u64>, PutManyError>;
        wait fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
        wait fn insert(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes>;
        wait fn compare_and_put(key: impl AsRef<[u8]>, version: u64, value: impl AsRef<[u8]>) -> Result<Compared>;
        wait fn add(key: impl AsRef<[u8]>, by: i64) -> Result<i64>;
        wait fn add_for(key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Result<i64>;
        wait fn touch(key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool>;
        wait fn delete(key: impl AsRef<[u8]>) -> Result<bool>;
        wait fn delete_all(keys: Keys) -> Result<u64>;
        wait fn write(command: Command) -> Result<Written>;
        wait fn commit(transaction: Transaction) -> Result<Transacted>;
        wait fn apply(transaction: Transaction) -> Result<u64>;

        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        wait fn get_stale(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        wait fn get_with_index(key: impl AsRef<[u8]>) -> Result<(u64, Option<Versioned>)>;
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<(u64, Vec<Option<Versioned>>)>;
        wait fn get_with_ttl(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<WithTtl>>>;
        wait fn scan(scan: Scan) -> Result<Page>;
        wrap fn pairs(keys: Keys) -> Pairs;
        open fn snapshot() -> Result<Snapshot>;
        wait fn count(keys: Keys) -> Result<u64>;
        wait fn len() -> Result<u64>;
        wait fn read_index() -> Result<u64>;

        open fn watch(keys: Keys, after: Option<u64>) -> Result<Watch>;
        open fn mirror(keys: Keys) -> Result<Mirror>;
        open fn lease(ttl: Duration) -> Result<Lease>;
        open fn register(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<Registration>;
        wait fn holder(name: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        open fn observe(name: impl AsRef<[u8]>) -> Result<Election>;

        wrap fn with_deadline(deadline: Duration) -> Self;
        wrap fn with_reads(reads: Reads) -> Self;
        wrap fn with_one_cluster() -> Self;
        wrap fn within(prefix: impl AsRef<[u8]>) -> Self;
        wrap fn resolving(timeout: Duration) -> Self;
        direct fn seen() -> u64;
        direct fn saw(index: u64);
        direct fn cluster_id() -> Option<ClusterUuid>;
        wait fn close_session() -> Result<()>;

        wait fn limits() -> Result<Limits>;
        wait fn quota() -> Result<Quota>;
        wait fn set_quota(bytes: Option<u64>) -> Result<(), MemberError>;
        wait fn members() -> Result<Members>;
        wait fn remove_member(id: u64) -> Result<Members, MemberError>;
        wait fn allow_member(id: u64) -> Result<Members, MemberError>;
        wait fn transfer_leadership(to: Option<u64>) -> Result<u64, MemberError>;
    }
}

impl Attempt {
    #[cfg(feature = "json")]
    pub(super) fn inner(&self) -> &crate::Attempt {
        &self.inner
    }

    forward! { crate::Attempt;
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
        wait fn scan(keys: Keys) -> Result<Vec<Pair>>;
        direct fn when(condition: Condition);
        direct fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        direct fn put_for(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration);
        direct fn replace(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        direct fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>);
        direct fn add(key: impl AsRef<[u8]>, by: i64);
        direct fn add_for(key: impl AsRef<[u8]>, by: i64, ttl: Duration);
        direct fn touch(key: impl AsRef<[u8]>, ttl: Duration);
        direct fn keep(key: impl AsRef<[u8]>);
        direct fn delete(key: impl AsRef<[u8]>);
        direct fn clear(keys: Keys);
        direct fn insert(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> InsertedKey;
        direct fn insert_for(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> InsertedKey;
    }
}
