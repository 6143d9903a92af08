//! The blocking [`Map`] and most of its calls: writes, reads, watches, leases, settings of a handle, and
//! administration.
//!
//! A `Map` wraps a [`Clerk`], the async client. The `forward!` macro of the parent module turns each signature in this
//! file into a method that calls the `Clerk` method of the same name. The word before `fn` says how: `wait` and `timed`
//! block until the result is there, `open` blocks and wraps the result in a blocking type, and `wrap` and `direct`
//! return at once.
//!
//! The other methods of `Map` are in sibling modules: `open` and `node`.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use raftmap_process::held::without_holding;

use super::{Attempt, Election, Lease, Mirror, Pairs, Registration, Snapshot, Watch};
use crate::backup::{Backup, BackupError, Progress};
use crate::cluster::{ClusterUuid, Members, Quota};
use crate::errors::{LoadError, MemberError, Pending, PutManyError};
use crate::results::{Command, Compared, Page, Row, Scan, WithTtl, Written};
use crate::settings::{Limits, Reads};
use crate::{Clerk, Error, Keys, Result, Transacted, Transaction, Versioned};

wrapper! {
    /// A durable map with blocking calls. Cheap to clone, and shared freely between threads.
    ///
    /// The map stays open while any clone, lock, snapshot or iterator of it exists. Dropping the last of these handles
    /// closes the map and unlocks the data directory; [`close`](Self::close) does so at once.
    ///
    /// A write returns once it is on disk, in a cluster on a majority of the disks. Each key has a *version*, which is
    /// the position (*log index*) of the key's last change in the map's log of writes.
    ///
    /// Handles may be used and dropped on any thread, also in an async task or in the destructor of a thread-local.
    /// They do not survive a `fork`: in the child their calls fail with [`Error::Forked`], and
    /// their drops do nothing.
    ///
    /// Reads of a private map, which is a map from [`open`](Self::open), run on the caller's thread. So does a write
    /// without a deadline while no other write is in progress.
    ///
    /// An idle map has three threads, which sleep. Keys with a TTL wake the map when they expire, and every five
    /// seconds to record the time, unless their TTLs run by the wall clock. Leases and watches wake the map too.
    #[doc(alias("Database", "Db"))]
    #[derive(Clone)]
    Map(Clerk)
}

/// # Single keys
impl Map {
    forward! { Clerk;
        /// Returns the value of `key` and its version, or `None` if it is absent. Sees every write that had returned
        /// before the call, unless [`with_reads`](Self::with_reads) asks for less.
        #[doc(alias("contains_key"))]
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        /// Stores `value` under `key`, and returns its version once it is on disk. Any old value and TTL are replaced.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// let first = map.put("color", "red")?;
        /// let second = map.put("color", "green")?;
        /// assert!(first < second); // versions increase
        /// assert_eq!(map.get("color")?.ok_or("absent")?.value, "green");
        /// # Ok(()) }
        /// ```
        wait fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
        /// Removes `key`, and returns whether it existed, once the removal is on disk.
        #[doc(alias("remove"))]
        wait fn delete(key: impl AsRef<[u8]>) -> Result<bool>;
        /// Appends `value` to the value of `key`, creating the key if it is absent. Returns the new version once it is
        /// on disk.
        wait fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64>;
        /// Stores `value` only if `key` is at `version`, where 0 means absent. Returns the key's new version, or its
        /// current version if that differs from `version`.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// use raftmap::results::Compared;
        ///
        /// let version = map.put("count", "1")?;
        /// assert!(matches!(map.compare_and_put("count", version, "2")?, Compared::Swapped { .. }));
        /// assert!(matches!(map.compare_and_put("count", version, "3")?, Compared::Mismatch { .. }));
        /// # Ok(()) }
        /// ```
        wait fn compare_and_put(key: impl AsRef<[u8]>, version: u64, value: impl AsRef<[u8]>) -> Result<Compared>;
        /// Executes a single-key write that is given as a value, and returns its log index and its result.
        wait fn write(command: Command) -> Result<Written>;
    }
}

/// # Ranges and read snapshots
impl Map {
    forward! { Clerk;
        /// Returns an iterator over the pairs of a range in ascending key order, as they are when the first pair is
        /// read. The loop may change the map. [`Clerk::pairs`] says when it can expire.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// map.put_many([("user/ada", "1"), ("user/bob", "2"), ("zone", "3")])?;
        /// let users = map.pairs(raftmap::Keys::prefix("user/")).collect::<Result<Vec<_>, _>>()?;
        /// assert_eq!(users.len(), 2);
        /// # Ok(()) }
        /// ```
        #[doc(alias("iter"))]
        wrap fn pairs(keys: Keys) -> Pairs;
        /// Returns the same iterator as [`pairs`](Self::pairs). This is the name that the call has on a [`Snapshot`].
        wrap fn range(keys: Keys) -> Pairs;
        /// Iterates over a range in descending key order. All pairs are of one moment.
        #[doc(alias("rev", "reverse", "last", "pairs_back"))]
        wrap fn range_back(keys: Keys) -> Pairs;
        /// Reads one page of pairs in key order. [`Scan::next`] continues after it; [`pairs`](Self::pairs) does the
        /// paging for you.
        wait fn scan(scan: Scan) -> Result<Page>;
        /// Returns the number of pairs. A handle from [`within`](Self::within) reads its pairs to count them.
        wait fn len() -> Result<u64>;
        /// Returns the number of pairs in a range, at one point in time. No pair is copied.
        timed fn count(keys: Keys) -> Result<u64>;
        /// Opens a read snapshot: all its reads see the map as it is now. Nothing is copied, and writers do not wait
        /// for it.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// map.put("color", "green")?;
        /// let before = map.snapshot()?;
        /// map.delete("color")?;
        /// assert!(before.get("color")?.is_some());
        /// # Ok(()) }
        /// ```
        open fn snapshot() -> Result<Snapshot>;
    }

    /// Returns whether the map has no pair.
    ///
    /// # Errors
    /// As [`Clerk::scan`].
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.scan(Scan { limit: 1, ..Scan::prefix("") })?.pairs.is_empty())
    }
}

/// # Keys that expire
impl Map {
    forward! { Clerk;
        /// Stores `value` under `key`, which expires after `ttl`. Returns its version once it is on disk.
        wait fn put_for(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<u64>;
        /// Sets `key` to expire `ttl` from now, and returns whether it exists. Its value and version do not change.
        wait fn touch(key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool>;
        /// Adds `by` to the number under `key`, and returns the sum. If that creates the key, it expires after `ttl`,
        /// so the sum counts the events of one time window.
        wait fn add_for(key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Result<i64>;
        /// Reads up to 1,024 keys at one point in time, each with the time until it expires.
        wait fn get_with_ttl(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<WithTtl>>>;
    }
}

/// # Transactions, counters and queues
impl Map {
    /// Runs `body` as an optimistic transaction, and returns its result once its writes are on disk.
    ///
    /// If something that `body` read has changed meanwhile, `body` runs again, so its other side effects may repeat. If
    /// `body` returns an error, nothing is written.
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
        self.runtime.transact(&self.inner, |attempt| body(&self.runtime.wrap_as_blocking(attempt)))
    }

    forward! { Clerk;
        /// Applies all steps of a transaction if its conditions are met, and otherwise none. Returns which of the two
        /// happened, once that is on disk.
        wait fn commit(transaction: Transaction) -> Result<Transacted>;
        /// Applies all steps of a transaction or none, and returns the version of the keys that it stores. Unlike in
        /// [`commit`](Self::commit), an unmet condition is an error.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// use raftmap::{Condition, Transaction};
        ///
        /// let version = map.put("draft", "a text")?;
        /// map.apply(Transaction::new().when(Condition::at("draft", version)).put("paper", "a text").delete("draft"))?;
        /// assert!(map.get("draft")?.is_none());
        /// # Ok(()) }
        /// ```
        wait fn apply(transaction: Transaction) -> Result<u64>;
        /// Adds `by` to the decimal number under `key`, and returns the sum once it is on disk. An absent key counts
        /// as 0.
        wait fn add(key: impl AsRef<[u8]>, by: i64) -> Result<i64>;
        /// Stores `value` under a new key that sorts last among those made with `prefix`, as in a queue, and returns
        /// that key. [`put`](Self::put) stores under a given key.
        #[doc(alias("enqueue", "sequential"))]
        wait fn push(prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes>;
        /// Reads up to 1,024 keys at one point in time. Returns the log index of that state, and the values in the
        /// order of `keys`.
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<(u64, Vec<Option<Versioned>>)>;
    }
}

/// # Watches and mirrors
impl Map {
    forward! { Clerk;
        /// Starts to watch `keys`, and returns an iterator over their changes after the log index `after`, or from now
        /// on with `None`. Changes arrive in order, and never twice.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// use raftmap::{Keys, results::Event};
        ///
        /// let mut orders = map.watch(Keys::prefix("order/"), None)?;
        /// map.put("order/1", "tea")?;
        /// let Event::Changes { changes, .. } = orders.next().ok_or("ended")?? else { panic!("a gap") };
        /// assert_eq!(changes[0].key, "order/1");
        /// # Ok(()) }
        /// ```
        open fn watch(keys: Keys, after: Option<u64>) -> Result<Watch>;
        /// Copies `keys` into this process, and keeps the copy up to date in the background. Returns once it is
        /// complete.
        open fn mirror(keys: Keys) -> Result<Mirror>;
    }
}

/// # Locks, elections and service registration
impl Map {
    forward! { Clerk;
        /// Creates a lease, which acquires locks and renews them in the background. They expire at most `ttl` after
        /// this process dies; `ttl` is between a second and a day.
        ///
        /// ```
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
        /// # let map = raftmap::blocking::Map::open(dir.path())?;
        /// let lease = map.lease(std::time::Duration::from_secs(60))?;
        /// let lock = lease.lock("jobs/report")?; // waits for its turn
        /// map.apply(raftmap::Transaction::new().when(lock.held()).put("report", "done"))?;
        /// lock.release()?;
        /// # Ok(()) }
        /// ```
        open fn lease(ttl: Duration) -> Result<Lease>;
        /// Returns the value that the holder of the lock or election `name` has published, with the holder's fencing
        /// token as the version. Returns `None` if there is no holder.
        wait fn holder(name: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
    }

    /// Reads who holds the lock or leads the election `name`, and returns an iterator that yields each new holder.
    ///
    /// # Errors
    /// As [`Clerk::observe`].
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Result<Election> {
        forward!(@open self.runtime, self.inner.observe(name.as_ref()))
    }

    /// Stores `value` under `key`, and renews the key's TTL in the background until the returned [`Registration`] is
    /// dropped. The key expires `ttl` after this process dies, which suits service discovery.
    ///
    /// # Errors
    /// As [`Clerk::register`].
    pub fn register(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Registration> {
        forward!(@open self.runtime, self.inner.register(key.as_ref(), value.as_ref(), ttl))
    }
}

/// # Bulk writes
impl Map {
    /// Stores any number of rows in constant memory, and returns their number once all are on disk. A row is a pair
    /// `(key, value)`, or a `Result` of one. The rows take effect in order, up to 1,024 at a time, so the last value of
    /// a repeated key wins. Keys in ascending order load fastest.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// use std::io::BufRead;
    ///
    /// assert_eq!(map.load((0..5_000).map(|number| (format!("user/{number:04}"), "new")))?, 5_000);
    ///
    /// let file = std::io::Cursor::new("ada\nbob\n");
    /// assert_eq!(map.load(file.lines().map(|line| line.map(|name| (name, "admin"))))?, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Stops at the first error of the iterator, or at the first row that the map refuses. The rows before that point
    /// are stored, and [`LoadError`] tells how to resume. See also [`Clerk::load`](crate::Clerk::load).
    #[doc(alias("bulk_load", "import", "extend", "ingest"))]
    pub fn load<R>(&self, rows: impl IntoIterator<Item = R>) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.runtime.wait_without_timers(self.inner.load(rows))
    }

    /// Stores rows as [`load`](Self::load) does, and makes each key expire `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_for<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: std::time::Duration,
    ) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.runtime.wait_without_timers(self.inner.load_for(rows, ttl))
    }

    /// Stores many pairs, and returns their versions once all are on disk. Hundreds of pairs share one sync of the
    /// disk.
    ///
    /// The puts are not atomic as a group. After a failure, the error has the outcome of each put.
    /// [`load`](Self::load) is faster.
    ///
    /// See also the async type's [`put_many`](Clerk::put_many).
    #[inline]
    pub fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Vec<u64>, PutManyError> {
        // The iterator may block while earlier puts are still to be sent.
        let mut pairs = pairs.into_iter();
        let pairs = std::iter::from_fn(|| without_holding(|| pairs.next()));
        self.runtime.wait_may_run_replica(self.inner.put_many(pairs))
    }

    forward! { Clerk;
        /// Removes all keys of a range, however many, and returns their number. Not atomic: they are removed up to
        /// 1,024 at a time.
        #[doc(alias("clear"))]
        wait fn delete_all(keys: Keys) -> Result<u64>;
    }
}

/// # Namespaces and typed maps
impl Map {
    forward! { Clerk;
        /// Returns a handle to the same map that prepends `prefix` to all keys, and returns keys without it.
        wrap fn within(prefix: impl AsRef<[u8]>) -> Self;
    }

    /// Returns the map from `K` to `V` whose keys lie under `name` and a slash, with values as JSON. Sends no request.
    /// Needs the feature `json`.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// let tags = map.typed::<u64, Vec<String>>("tags");
    /// tags.put(&7, &vec!["green".into()])?;
    /// assert_eq!(tags.range(..10, 100)?, [(7, vec!["green".to_owned()])]);
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "json")]
    pub fn typed<K, V>(&self, name: &str) -> super::TypedMap<K, V>
    where
        K: crate::typed::MapKey,
        V: serde::Serialize + serde::de::DeserializeOwned,
    {
        self.runtime.wrap_as_blocking(self.inner.typed(name))
    }
}

/// # Consistency of reads
impl Map {
    forward! { Clerk;
        /// Returns the value of `key` as the nearest member has it, which may be out of date. Works without a quorum.
        wait fn get_stale(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        /// Returns the log index of the state that was read, and the value of `key` in it. A [watch](Self::watch) after
        /// that index misses no change.
        wait fn get_with_index(key: impl AsRef<[u8]>) -> Result<(u64, Option<Versioned>)>;
        /// Returns a handle to the same map whose reads have the consistency level `reads`, so that any member may
        /// serve them.
        wrap fn with_reads(reads: Reads) -> Self;
        /// Returns the highest log index that this map and its clones have seen. Pass the index to another client's
        /// [`saw`](Self::saw), and that client reads nothing older.
        direct fn seen() -> u64;
        /// Ensures that later reads with [`Reads::Own`] see no state older than `index`, which another client has
        /// [`seen`](Self::seen).
        direct fn saw(index: u64);
        /// Returns a log index that covers every write that had returned before this call. Reads no key.
        wait fn read_index() -> Result<u64>;
    }
}

/// # Deadlines and unknown outcomes
impl Map {
    forward! { Clerk;
        /// Returns a handle to the same map whose calls give up after `deadline`. A write may then end with an unknown
        /// outcome: see [`resolve`](Self::resolve).
        wrap fn with_deadline(deadline: Duration) -> Self;
        /// Returns a handle to the same map that retries a write of unknown outcome by itself, for up to `timeout`
        /// after the deadline. The write is still applied once.
        wrap fn resolving(timeout: Duration) -> Self;
    }

    /// Returns the outcome of a write that ended as [`Error::Unknown`], waiting up to
    /// `deadline`. If the write has not been executed yet, this call executes it. The write is never executed twice.
    ///
    /// # Errors
    /// As [`Pending::resolve`].
    #[inline]
    pub fn resolve(&self, pending: Pending, deadline: Duration) -> Result<Written> {
        self.runtime.wait_with_timers(pending.resolve(deadline))
    }

    forward! { Clerk;
        /// Closes the session by which the cluster recognizes retries of this client's writes, and waits until it is
        /// closed. The map stays open, and the next write opens another session.
        wait fn close_session() -> Result<()>;
    }
}

/// # Backups, limits and the quota
impl Map {
    /// Writes a backup of the whole map to `file`, while other threads go on reading and writing. The backup contains
    /// every write that was acknowledged before the call. An earlier backup of this map is replaced once the new file
    /// is complete and synced. Any other file with content is refused.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
    /// use raftmap::blocking::Map;
    /// use raftmap::restore::{self, AcceptLostWrites};
    ///
    /// let map = Map::open(home.join("map"))?;
    /// map.put("color", "green")?;
    /// assert_eq!(map.backup(home.join("map.backup"))?.pairs, 1);
    ///
    /// restore::look(&[home.join("map.backup")])?.restore_alone(home.join("copy"), AcceptLostWrites)?;
    /// assert!(Map::open(home.join("copy"))?.get("color")?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::backup`](crate::Clerk::backup).
    pub fn backup(&self, file: impl AsRef<Path>) -> Result<Backup, BackupError> {
        self.runtime.wait_with_timers(self.inner.backup(file.as_ref()))
    }

    /// Writes a backup as [`backup`](Self::backup) does, and reports to `progress` as it goes. `progress` is called
    /// often, and from any thread.
    ///
    /// # Errors
    /// As [`Clerk::backup`](crate::Clerk::backup).
    pub fn backup_with_progress(
        &self,
        file: impl AsRef<Path>,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Backup, BackupError> {
        self.runtime.wait_with_timers(self.inner.backup_with_progress(file.as_ref(), progress))
    }

    forward! { Clerk;
        /// Returns the longest key and value that the map accepts.
        timed fn limits() -> Result<Limits>;
        /// Returns how large the map is, and the size at which writes that grow it are refused.
        timed fn quota() -> Result<Quota>;
        /// Sets the quota, the size in bytes at which writes that grow the map are refused, and returns once the
        /// setting is on disk. `None` restores the default, which is derived from the size of the disk, or in a cluster
        /// from the smallest disk of a voter.
        timed fn set_quota(bytes: Option<u64>) -> Result<(), MemberError>;
    }
}

/// # The cluster and its members
impl Map {
    forward! { Clerk;
        /// Returns the members of the cluster and their state, as the leader knows them.
        timed fn members() -> Result<Members>;
        /// Waits up to `timeout` until the member `id` is a voter and that change is final, and returns the members.
        /// [`authority_for`](crate::cluster::authority_for) has an example.
        timed fn wait_voter(id: u64, timeout: Duration) -> Result<Members, MemberError>;
        /// Removes the member `id` from the cluster, and returns the remaining members once that is final.
        timed fn remove_member(id: u64) -> Result<Members, MemberError>;
        /// Allows a removed node to rejoin with an empty data directory, and returns the members once that is final.
        timed fn allow_member(id: u64) -> Result<Members, MemberError>;
        /// Makes the member `to` the leader, or with `None` the most up-to-date other voter. Returns the new leader's
        /// id once it leads.
        timed fn transfer_leadership(to: Option<u64>) -> Result<u64, MemberError>;
        /// Returns the id of the cluster that this map talks to, or `None` if that is not known yet. Sends no request.
        direct fn cluster_id() -> Option<ClusterUuid>;
        /// Returns a handle to the same map whose calls fail once the cluster has been restored,
        /// so that its versions stay comparable.
        wrap fn with_one_cluster() -> Self;
    }
}

/// # Async calls
impl Map {
    /// Returns the async client behind this map, with the same prefix and deadline. It does not keep the map open.
    pub fn clerk(&self) -> &Clerk {
        &self.inner
    }

    /// Waits for an async call that has no blocking form, such as [`admin::init`](crate::admin::init).
    ///
    /// Tasks that the future spawns run on a background thread, and end when the map is closed. That thread blocks
    /// signals, so a program that one of the tasks starts inherits a signal mask that blocks them too.
    ///
    /// This is the only blocking call that starts tokio's I/O driver. If tokio has its feature `signal`, that driver
    /// opens a socket for the whole process, which a daemon must not close between two calls of `block_on`.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on_application_future(future)
    }
}
