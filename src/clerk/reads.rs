//! Read calls and their consistency levels.

use std::pin::Pin;
use std::sync::Arc;

use raftmap_storage::table::PageCacheBan;
use raftmap_storage::types::Index;
use tokio::task::coop::consume_budget;

use super::connection::shelf::Loan;
use super::error::Result;
use super::{Clerk, Reads, copy_to_bytes, too_large_error, unexpected_response};
use crate::kv::{KEY_BYTES_MAX, LimitError, Page, PrefixableKeys, ReadSnapshotSelection, Scan, Versioned};
use crate::wire::client::{Query, ResponseBody};

impl Clerk {
    /// A handle to the same client whose reads, snapshots, watches and mirrors use the consistency level
    /// `reads`, so that any member may serve them. [`transact`](Self::transact) and locks always read the newest state.
    ///
    /// A seen index beyond the end of the log, such as one from another cluster, counts as the newest state, and the first read
    /// corrects it.
    ///
    /// A node lends its map to its own client. A read then runs on the thread that calls it, without a lock, and is as consistent
    /// as if it had gone to a server.
    ///
    /// | node | reads on the caller's thread |
    /// |---|---|
    /// | a private map, or the only voter of a cluster | all |
    /// | any other member | `Own`, `Any`, `Within` while it needs no quorum, and those of a read snapshot that this member holds |
    ///
    /// The node withdraws the map while it applies a batch of writes, and a read at that moment waits for the batch. Watches,
    /// `read_index`, and opening or closing a read snapshot always go to the replica. The node's metrics count a read of the lent
    /// map with a latency of zero.
    ///
    /// With tables, only a blocking call without a deadline waits for the disk on its own thread. Any other call tries the block
    /// cache, and then goes to the node. On Linux, an async call without a deadline also tries the page cache, which may block
    /// its thread while the disk hangs.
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

    /// The highest log index in any response to this client and its clones. Pass it to another client's [`saw`](Self::saw), in a
    /// cookie for example, and that client reads nothing older.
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

    /// From now on [`Reads::Own`] reads no state older than `index`, which another client has [`seen`](Self::seen).
    pub fn saw(&self, index: u64) {
        self.shared.apply_input(|state, _| state.machine.raise_seen_index(Index(index)));
    }

    /// The value of `key` and its version, or `None` if it is absent. Linearizable: a quorum confirms the leader after this call
    /// began. [`with_reads`](Self::with_reads) selects a weaker consistency level.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let version = map.put("color", "green").await?;
    /// let found = map.get("color").await?.ok_or("absent")?;
    /// assert_eq!((found.version, &found.value[..]), (version, &b"green"[..]));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No server responded before the deadline, or all of them refused.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        Ok(self.get_with_consistency(key.as_ref(), self.reads).await?.1)
    }

    /// As [`get`](Self::get), and also returns the log index of the state that was read. That state includes every entry up to
    /// the index, so a key that is found has a version at or below it.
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

    /// As [`get`](Self::get), but the value may be stale: it comes from the applied state of the in-process node, or of the
    /// server that this client is connected to.
    ///
    /// The value is no older than what this client and its clones have written and read: a node that has not applied all of that
    /// is skipped. If no such up-to-date node is found within half the deadline, and at most a second, the stale value is
    /// returned, so that a node stays readable after a permanent loss of quorum.
    ///
    /// For example, a client writes through nodes 1 and 2, and both die before node 3 has that write: the next `get_stale` waits
    /// a second, and returns node 3's value. Until a member has caught up, later reads try only the connected members.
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
        Ok(self.get_with_consistency(key.as_ref(), Reads::Any).await?.1)
    }

    /// A page of pairs in key order. Each page is linearizable by itself. [`Scan::next`] returns the scan for the next page.
    /// [`pairs`](Self::pairs) does the paging, and a [`snapshot`](Self::snapshot) reads all pages from one state.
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

    /// The number of pairs. For a handle from [`within`](Self::within), its pairs are read and counted page by page.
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
            return self.count_within_prefix().await;
        }
        match self.run_query(Query::Len, self.reads).await? {
            ResponseBody::Len { pairs, .. } => Ok(pairs),
            other => Err(unexpected_response(&other)),
        }
    }

    /// A log index that covers every write acknowledged before this call, as a quorum confirms. Reads no key, but
    /// always asks the leader, and so also shows that the leader responds.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn read_index(&self) -> Result<u64> {
        match self.ask_server(Query::Len, Reads::Newest).await? {
            ResponseBody::Len { index, .. } => Ok(index.0),
            other => Err(unexpected_response(&other)),
        }
    }

    /// The index of a state that is as fresh as `reads` requires.
    pub(super) async fn applied_index_for_consistency(&self, reads: Reads) -> Result<u64> {
        match self.run_query(Query::Len, reads).await? {
            ResponseBody::Len { index, .. } => Ok(index.0),
            other => Err(unexpected_response(&other)),
        }
    }

    /// A get from a lent map builds no query, and so does not copy its key.
    async fn get_with_consistency(&self, key: &[u8], reads: Reads) -> Result<(u64, Option<Versioned>)> {
        consume_budget().await;
        match self.get_from_lent_map(key, reads) {
            Some(got) => Ok(got),
            None => self.get_by_query(key, reads).await,
        }
    }

    fn get_from_lent_map(&self, key: &[u8], reads: Reads) -> Option<(u64, Option<Versioned>)> {
        if !self.prefix.is_empty() || key.len() > KEY_BYTES_MAX as usize {
            return None;
        }
        self.read_from_lent_map(reads, |loan| {
            let map = &loan.lent.map;
            let found = match map.get(key) {
                Ok(found) => found,
                Err(_) if self.may_block_on_tables() => map.clone_allowing_blocking_reads().get(key).ok()?,
                Err(_) => return None,
            };
            Some((map.applied_index().0, found))
        })
    }

    /// Boxed, so that the future of a get stays small.
    fn get_by_query<'a>(&'a self, key: &[u8], reads: Reads) -> ReadFuture<'a, (u64, Option<Versioned>)> {
        let query = Query::Get { key: copy_to_bytes(key) };
        Box::pin(async move {
            match self.run_query(query, reads).await? {
                ResponseBody::Got { index, found } => Ok((index.0, found)),
                other => Err(unexpected_response(&other)),
            }
        })
    }

    /// Reads on this thread if the in-process node has lent its map, and otherwise asks a server.
    pub(super) async fn run_query(&self, mut query: Query, reads: Reads) -> Result<ResponseBody> {
        query.prepend_prefix(&self.prefix);
        check_key_length(query.longest_key_len())?;
        // A task that only reads a lent map would otherwise never yield to the other tasks of its thread.
        consume_budget().await;
        // The state of a read snapshot is fixed, so it needs no quorum.
        let is_fixed = matches!(&query, Query::Snapshot(request) if request.id().is_some());
        let lent = self.read_from_lent_map(if is_fixed { Reads::Any } else { reads }, |loan| {
            self.query_lent_map(loan, &query)
        });
        let mut answer = match lent {
            Some(answer) => answer,
            None => self.ask_server(query, reads).await?,
        };
        self.strip_prefix(&mut answer);
        Ok(answer)
    }

    async fn ask_server(&self, query: Query, reads: Reads) -> Result<ResponseBody> {
        let stamp = self.shared.borrower.read_stamp();
        self.run_call(|machine, now, deadline| machine.start_stamped_read(now, deadline, query, reads, stamp))
            .await
    }

    /// The lent map, to be read in place of a read snapshot within the range of `scan`.
    pub(super) async fn lent_map_for_scan(&self, scan: &Scan) -> Result<Option<Arc<Loan>>> {
        check_key_length(self.prefix.len() + scan.longest_key())?;
        consume_budget().await;
        Ok(self.read_from_lent_map(self.reads, |loan| Some(loan.clone())))
    }

    /// Counts a part of a range in a [`lent_map_for_scan`](Self::lent_map_for_scan), as a server would in a read snapshot.
    /// `None`: the node must.
    pub(super) fn count_part_in_loan(&self, loan: &Loan, mut scan: Scan) -> Option<ResponseBody> {
        scan.prepend_prefix(&self.prefix);
        let _ban = self.page_cache_ban();
        let map = &loan.lent.map;
        let read = ReadSnapshotSelection::Count(scan);
        let response = match map.serve_read_snapshot_query(&read) {
            Ok(response) => response,
            Err(_) if self.may_block_on_tables() => {
                map.clone_allowing_blocking_reads().serve_read_snapshot_query(&read).ok()?
            }
            Err(_) => return None,
        };
        let mut answer = ResponseBody::Snapshot { index: map.applied_index(), response };
        self.strip_prefix(&mut answer);
        Some(answer)
    }

    /// The answer of a lent map. `None`: the node must give it, which also deals with any error of a table.
    pub(super) fn query_lent_map(&self, loan: &Loan, query: &Query) -> Option<ResponseBody> {
        let age = || loan.age();
        match loan.lent.serve_query(query, age) {
            Err(_) if self.may_block_on_tables() => {
                loan.lent.blocking_clone_for(query).serve_query(query, age).ok()?
            }
            answer => answer.ok()?,
        }
    }

    /// Whether this thread may wait for the disk: in a blocking call without a deadline. Any other call uses the cache alone.
    fn may_block_on_tables(&self) -> bool {
        !self.has_deadline() && super::connection::inline::may_block()
    }

    /// Applies `read` to the map that the in-process node has lent. `None`: there is none that is as fresh as `reads` requires.
    pub(super) fn read_from_lent_map<T>(
        &self,
        reads: Reads,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        self.check_usable().ok()?;
        let _ban = self.page_cache_ban();
        self.shared.read_from_lent_map(reads, self.bound, read)
    }

    /// A hung disk must not hold a call beyond its deadline.
    pub(super) fn page_cache_ban(&self) -> Option<PageCacheBan> {
        self.has_deadline().then(PageCacheBan::begin)
    }
}

type ReadFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + Sync + 'a>>;

pub(super) fn check_key_length(longest: usize) -> Result<()> {
    match longest > KEY_BYTES_MAX as usize {
        true => {
            Err(too_large_error(&LimitError::KeyTooLong { length: longest as u64, limit: KEY_BYTES_MAX }))
        }
        false => Ok(()),
    }
}
