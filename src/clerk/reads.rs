//! Read calls and their consistency levels.
//!
//! A read is served in one of two ways:
//!
//! 1. From the [lent map](crate::kv::LentMap) of a node in this process. The read runs on the caller's thread and takes
//!    no lock. A `Loan` is one such clone, which never changes.
//! 2. By a server, through the client's state machine. A read falls back to a server if there is no lent map, if the
//!    lent map may be older than the read's consistency level ([`Reads`]) allows, or if reading it fails.
//!
//! A map may keep its pairs in [tables](crate::replica::tables). A read of the lent map fails if it needs a block that
//! is not cached, unless the caller's thread may wait for the disk.
//!
//! The *general path* is `run_query`: it builds a [`Query`], adds the handle's key prefix, and tries both ways in
//! order. `get` first tries a *fast path*, which reads the lent map without building a query.
//!
//! In a guest of a shared map, the lent map reads the host's [view](super::connection::view).

use std::pin::Pin;
use std::sync::Arc;

use raftmap_storage::table::{PageCacheBan, TableError};
use raftmap_storage::types::Index;
use tokio::task::coop::consume_budget;

use super::connection::shelf::Loan;
use super::error::{Error, Result};
use super::{Clerk, Reads, copy_to_bytes, too_large_error, unexpected_response};
use crate::kv::{
    ConditionalSelect, KEY_BYTES_MAX, Keys, LimitError, Page, PrefixableKeys, Scan, SelectTarget,
    StateMachine, Versioned,
};
use crate::wire::client::{Query, ResponseBody};

/// # Other reads, and their consistency
impl Clerk {
    /// Returns the number of pairs. A handle from [`within`](Self::within) counts the pairs under its prefix, which
    /// takes time in proportion to their number.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("color", "green").await?;
    /// assert_eq!(map.len().await?, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn len(&self) -> Result<u64> {
        if !self.prefix.is_empty() {
            return self.count(Keys::prefix("")).await;
        }

        match self.run_query(Query::Len, self.reads).await? {
            ResponseBody::Len { pairs, .. } => Ok(pairs),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns a page of pairs in key order. Each page is linearizable by itself.
    ///
    /// [`Scan::next`] returns the scan for the next page. [`pairs`](Self::pairs) does the paging, and reads all
    /// pages from one state. Use `scan` instead if the pages may differ in age: it keeps no old state, and never expires.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("user/ada", "1").await?;
    /// map.put("user/bob", "2").await?;
    /// let (mut keys, mut rest) = (Vec::new(), Some(raftmap::results::Scan::prefix("user/")));
    /// while let Some(scan) = rest {
    ///     let page = map.scan(scan.clone()).await?;
    ///     rest = scan.next(&page);
    ///     keys.extend(page.pairs.into_iter().map(|pair| pair.key));
    /// }
    /// assert_eq!(keys, ["user/ada", "user/bob"]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn scan(&self, scan: Scan) -> Result<Page> {
        match self.run_query(Query::Scan(scan), self.reads).await? {
            ResponseBody::Page { page, .. } => Ok(page),
            other => Err(unexpected_response(&other)),
        }
    }

    /// As [`get`](Self::get), and also returns the log index of the state that was read. That state includes every
    /// entry up to the index, so a key that is found has a version at or below it.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let version = map.put("color", "green").await?;
    /// let (index, found) = map.get_with_index("shape").await?;
    /// assert!(found.is_none() && index >= version); // absent, in a state that has the color
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn get_with_index(&self, key: impl AsRef<[u8]>) -> Result<(u64, Option<Versioned>)> {
        self.get_with_consistency(key.as_ref(), self.reads).await
    }

    /// As [`get`](Self::get), but the value may be stale: it comes from the applied state of the in-process node, or of
    /// the server that this client is connected to.
    ///
    /// The value is no older than what this client and its clones have written and read: a node that has not applied
    /// all of that is skipped. If no such up-to-date node is found within half the deadline, and at most a second, the
    /// stale value is returned, so that a node stays readable after a permanent loss of quorum.
    ///
    /// For example, a client writes through nodes 1 and 2, and both die before node 3 has that write: the next
    /// `get_stale` waits a second, and returns node 3's value. Until a member has caught up, later reads try only the
    /// connected members.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// // For a page that may show the banner of a moment ago.
    /// let banner = map.get_stale("banner").await?;
    /// assert!(banner.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No server responded before the deadline.
    pub async fn get_stale(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        self.get_value(key.as_ref(), Reads::Any).await
    }

    /// Returns a handle to the same client whose reads, snapshots, watches and mirrors use the consistency level
    /// `reads`, so that any member may serve them. [`transact`](Self::transact) and locks always read the newest state.
    ///
    /// A weaker read goes to the *nearest* member. That is the node embedded in this process, or else the shared member
    /// of this machine, or else the first connected server in the client's list. If the nearest member lags too far for
    /// `Own` or `Within`, the leader serves the read.
    ///
    /// If the client has [`seen`](Self::seen) an index beyond the end of the log, such as an index from another
    /// cluster, the next read returns the newest state and corrects that index.
    ///
    /// An embedded node lends a clone of its map to its own client. A read then runs on the thread that calls it,
    /// without a lock, and is as consistent as if it had gone to a server.
    ///
    /// | node | reads on the caller's thread |
    /// |---|---|
    /// | a private map, or the only voter of a cluster | all |
    /// | any other member | `Own`, `Any`, `Within` while it needs no quorum, and those of a read snapshot that this member holds |
    ///
    /// The node withdraws the map while it applies a batch of writes, and a read at that moment waits for the batch.
    /// Watches and `read_index` always go to the replica. The node's metrics count a read of the lent map with a latency
    /// of zero.
    ///
    /// If the map must be read from its tables, only a blocking call without a deadline waits for the disk on its own
    /// thread. Any other call tries the block cache, and then goes to the node. On Linux, an async call without a
    /// deadline also tries the page cache, which may block its thread while the disk hangs.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let nearby = map.with_reads(raftmap::settings::Reads::Own);
    /// nearby.put("color", "green").await?;
    /// assert!(nearby.get("color").await?.is_some()); // without a round of heartbeats
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_reads(&self, reads: Reads) -> Self {
        Self { reads, ..self.clone() }
    }

    /// Returns the highest log index in any response to this client and its clones. Pass the index to another client's
    /// [`saw`](Self::saw), in a cookie for example, and that client reads nothing older.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let elsewhere = map.clerk();
    /// let version = map.put("cart", "tea").await?;
    /// elsewhere.saw(map.seen());
    /// assert!(elsewhere.seen() >= version);
    /// # Ok(()) }
    /// ```
    pub fn seen(&self) -> u64 {
        self.shared.apply_input(|state, _| state.machine.highest_seen_index().0)
    }

    /// Ensures that later reads with [`Reads::Own`] return no state older than `index`, which another client has
    /// [`seen`](Self::seen).
    pub fn saw(&self, index: u64) {
        self.shared.apply_input(|state, _| state.machine.raise_seen_index(Index(index)));
    }

    /// Returns a log index that covers every write acknowledged before this call, as a quorum confirms. The call reads
    /// no key. It always asks the leader, and so also shows that the leader responds.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn read_index(&self) -> Result<u64> {
        // `Len` is a cheap query that names no key. Only the index in its response matters.
        self.index_of(self.ask_server(Query::Len, Reads::Newest).await).await
    }

    /// Returns the log index of a state that is as fresh as `reads` requires.
    pub(super) async fn applied_index_for_consistency(&self, reads: Reads) -> Result<u64> {
        self.index_of(self.run_query(Query::Len, reads).await).await
    }

    /// Returns the log index in the response to a `Len`. A map that is too damaged to count its keys is asked again, by a
    /// read of no keys.
    async fn index_of(&self, response: Result<ResponseBody>) -> Result<u64> {
        let response = match response {
            Err(Error::Damaged { .. }) => {
                let nothing =
                    ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Keys(Vec::new()) };
                self.ask_server(Query::Select(nothing), Reads::Newest).await?
            }
            response => response?,
        };
        match response {
            ResponseBody::Len { index, .. } | ResponseBody::Selected { index, .. } => Ok(index.0),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Reads `key` at the consistency level `reads`.
    pub(super) async fn get_value(&self, key: &[u8], reads: Reads) -> Result<Option<Versioned>> {
        // A task that never needs a request would otherwise never yield to the other tasks of its thread.
        consume_budget().await;

        if let Some((_, found)) = self.get_from_lent_map(key, reads) {
            return Ok(found);
        }
        Ok(self.get_by_query(key, reads).await?.1)
    }

    /// Reads `key` at the consistency level `reads`. Returns the log index of the state that was read, and the value.
    async fn get_with_consistency(&self, key: &[u8], reads: Reads) -> Result<(u64, Option<Versioned>)> {
        // A task that only reads the lent map would otherwise never yield to the other tasks of its thread.
        consume_budget().await;

        match self.get_from_lent_map(key, reads) {
            Some(got) => Ok(got),
            None => self.get_by_query(key, reads).await,
        }
    }

    /// Reads `key` from the lent map, and returns the map's log index and the value. This fast path builds no query,
    /// and so does not copy the key. Returns `None` if the read must take the general path.
    fn get_from_lent_map(&self, key: &[u8], reads: Reads) -> Option<(u64, Option<Versioned>)> {
        // The general path prepends the prefix, and refuses a key that is too long.
        if !self.prefix.is_empty() || key.len() > KEY_BYTES_MAX as usize {
            return None;
        }

        self.read_from_lent_map(
            reads,
            #[inline(always)]
            |loan| {
                let map = &loan.lent.map;
                let found = match map.get(key) {
                    Ok(found) => found,
                    Err(_) => self.get_from_disk(map, key)?,
                };
                Some((map.applied_index().0, found))
            },
        )
    }

    /// Reads `key` again, whose block was not in the cache. Returns `None` if that fails, or this caller may not wait.
    #[cold]
    fn get_from_disk(&self, map: &StateMachine, key: &[u8]) -> Option<Option<Versioned>> {
        if !self.may_block_on_tables() {
            return None;
        }
        map.clone_allowing_blocking_reads().get(key).ok()
    }

    /// Reads `key` on the general path. The future is boxed, so that the future of every `get` stays small.
    fn get_by_query<'a>(&'a self, key: &[u8], reads: Reads) -> ReadFuture<'a, (u64, Option<Versioned>)> {
        let query = Query::Get { key: copy_to_bytes(key) };
        Box::pin(async move {
            match self.run_query(query, reads).await? {
                ResponseBody::Got { index, found } => Ok((index.0, found)),
                other => Err(unexpected_response(&other)),
            }
        })
    }

    /// Serves `query` from the lent map if possible, and otherwise asks a server. The keys in `query` and in the
    /// response are relative to this handle's prefix.
    pub(super) async fn run_query(&self, mut query: Query, reads: Reads) -> Result<ResponseBody> {
        self.check_outside_body()?;
        query.prepend_prefix(&self.prefix);
        check_key_length(query.longest_key_len())?;

        // A task that only reads a lent map would otherwise never yield to the other tasks of its thread.
        consume_budget().await;

        // The state of a read snapshot is fixed, so it needs no quorum.
        // A request has an id if it refers to a snapshot that is already open.
        let is_fixed = matches!(&query, Query::Snapshot(request) if request.id().is_some());
        let lent_reads = if is_fixed { Reads::Any } else { reads };
        let lent = self.read_from_lent_map(lent_reads, |loan| self.query_lent_map(loan, &query));

        let mut answer = match lent {
            Some(answer) => answer,
            None => self.ask_server(query, reads).await?,
        };
        self.strip_prefix(&mut answer);
        Ok(answer)
    }

    /// Sends `query`, whose keys already include the prefix, to a server.
    async fn ask_server(&self, query: Query, reads: Reads) -> Result<ResponseBody> {
        // The get of a bound handle ends at a change of cluster, and so cannot share a request with others.
        let may_share_request = reads == Reads::Newest && self.bound_cluster.is_none();
        self.run_call(|machine, now, deadline| {
            // If the in-process node is a follower, its *stamp* (its term and disk id) vouches for the leader. The leader
            // then needs no round of heartbeats to confirm the read. A stamp from before the lock could be older than a
            // response that the client has seen.
            let stamp = self.shared.lent_map_reader.read_stamp();
            match query {
                Query::Get { key } if may_share_request => machine.start_get(now, deadline, key, stamp),
                query => machine.start_stamped_read(now, deadline, query, reads, stamp),
            }
        })
        .await
    }

    /// Serves `query` from `loan`. Returns `None` if the node must serve the query. The node also handles any error of
    /// a table.
    pub(super) fn query_lent_map(&self, loan: &Loan, query: &Query) -> Option<ResponseBody> {
        let age = || loan.age();
        match loan.lent.serve_query(query, age) {
            // A block may be missing from the cache. Read again, and wait for the disk.
            Err(error) if self.may_block_for(&error) => {
                loan.lent.blocking_clone_for(query).serve_query(query, age).ok()?
            }
            answer => answer.ok()?,
        }
    }

    /// Returns whether a read that has failed with `error` is repeated on this thread, instead of being sent as a request.
    fn may_block_for(&self, error: &TableError) -> bool {
        !matches!(error, TableError::NotInView) && self.may_block_on_tables()
    }

    /// Returns whether this thread may wait for the disk, which is so only in a blocking call without a deadline.
    pub(super) fn may_block_on_tables(&self) -> bool {
        !self.has_deadline() && super::connection::inline::may_block()
    }

    /// Applies `read` to the lent map. Returns `None` if `read` does, if no lent map is as fresh as `reads` requires,
    /// or if the call must fail.
    pub(super) fn read_from_lent_map<T>(
        &self,
        reads: Reads,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        self.check_usable().ok()?;
        self.check_outside_body().ok()?;
        let _ban = self.page_cache_ban();
        self.shared.read_from_lent_map(reads, self.bound_cluster, read)
    }

    /// Returns a guard that keeps this thread from reading tables through the page cache, if this handle has a
    /// deadline. Such a read may block while the disk hangs, and would hold the call beyond its deadline.
    pub(super) fn page_cache_ban(&self) -> Option<PageCacheBan> {
        self.has_deadline().then(PageCacheBan::begin)
    }
}

/// The boxed future of a read.
type ReadFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + Sync + 'a>>;

/// Fails if a key of `longest` bytes is too long for any map.
pub(super) fn check_key_length(longest: usize) -> Result<()> {
    if longest > KEY_BYTES_MAX as usize {
        let error = LimitError::KeyTooLong { length: longest as u64, limit: KEY_BYTES_MAX };
        return Err(too_large_error(&error));
    }
    Ok(())
}
