//! The errors of client calls.
//!
//! An [`Error`] answers two questions for the caller: whether the call may have had an effect ([`Error::is_in_doubt`]),
//! and whether the same call may succeed later ([`Error::is_retryable`]). Most errors begin as a server's `Refusal`,
//! which is converted at the end of this file. The others come from the client's own checks and deadlines.
//!
//! Some variants mention a [private map](crate::Node::open), or the *in-process node*, which is the node that the
//! application embeds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use raftmap_process::error::chain;
use raftmap_process::error::{apply, debug_with_message};

use crate::clerk::{ConnectError, Pending};
use crate::kv::LimitError;
use crate::wire::client::{Aborted, Refusal};
use crate::wire::members::AdminError;
use crate::wire::quota::QuotaSource;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed. Each variant needs a different reaction.
///
/// After any variant except [`Unknown`](Error::Unknown), [`SessionExpired`](Error::SessionExpired),
/// [`PartlyDone`](Error::PartlyDone) and [`Unfinished`](Error::Unfinished), the call definitely had no effect.
///
/// `?` converts the crate's other errors into this one, so `fn main() -> raftmap::Result<()>` can open, use and close a
/// map. An error that `main` returns prints its message after its fields.
///
/// An error that wraps a call's error, such as `LoadError`, converts to the wrapped error, or to `PartlyDone` if rows
/// were stored. Other errors, such as `StartError`, become `Error::Other`, whose `downcast` returns the
/// original. `Error::limit` identifies the limit that a call reached, such as a full session table.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The write may have been applied, or may be applied later. Find out with [`Pending::resolve`].
    #[error("the outcome is unknown: {}", .0.cause_message())]
    Unknown(Pending),
    /// This client's session expired while a write was unresolved. Only reading the data shows whether the write was
    /// applied. Later writes open a new session.
    #[error(
        "the session expired while the write was unresolved: read the data to see whether the write happened"
    )]
    SessionExpired,
    /// No server responded in time. Retry later, or check that a majority of the nodes is up and reachable. For a
    /// private map, the disk is slow or the process was paused.
    #[error("no answer within {:?}: try again, or allow more time", rounded_deadline(*deadline))]
    NoAnswer {
        /// The call's deadline.
        deadline: Duration,
    },
    /// No connection was established in time, or every server refuses this client's identity (reported at once). Check
    /// the addresses, the identity and the servers.
    #[error("no server could be reached: {why}")]
    NotConnected {
        /// The call's deadline.
        deadline: Duration,
        /// Why the latest connection attempt failed.
        why: String,
    },
    /// Servers responded, but this client found no leader in time. Retry later. If a server has told why, the client
    /// logs that as a warning, at most once a minute.
    #[error(
        "no leader was found in time: too few voters are up and reach each other, the members that answer are not let in \
         yet, or the cluster is new or restored and does not serve yet; `Node::wait_ready` on a member says which"
    )]
    NoLeader,
    /// This client cannot connect to the leader. Check the leader's advertised address: clients must reach it too.
    #[error(
        "node {leader} is the leader, but its advertised address {address} cannot be reached from here: {why}"
    )]
    LeaderUnreached {
        /// The leader's node id.
        leader: u64,
        /// The leader's address in the cluster configuration.
        address: SocketAddr,
        /// Why the latest connection attempt failed.
        why: String,
    },
    /// The client's tokio runtime has shut down, which closed its connections. Create a new client on a running
    /// runtime.
    #[error("the tokio runtime of this client has ended: create a new client on a running one")]
    RuntimeEnded,
    /// Backpressure: a limit is reached, and [`limit`](Self::limit) says which. Retry shortly, with less concurrency.
    #[error("busy: {0}")]
    Busy(&'static str),
    /// The disk of a single node is full, or those of too many voters are. Free some space; reads and elections continue meanwhile.
    /// In a cluster, a write that stores a value gets [`QuotaExceeded`](Self::QuotaExceeded) instead, which names the members.
    ///
    /// A write with an unknown outcome can still be resolved. If the write was not applied, resolving it takes one log
    /// entry of less than 400 bytes, which must fit into the leader's existing log files and reach a quorum. The
    /// outcome stays unknown until space is freed in two cases: if so many followers are full that no quorum remains,
    /// and after 4,096 such entries.
    ///
    /// A private map reserves little space. It refuses a write that exceeds its log files and half of the free space.
    /// If another program takes that space meanwhile, the write waits.
    ///
    /// A single node also returns this error before its disk is completely full, if deleting keys would not give it enough
    /// space to rewrite the map.
    #[error(
        "no space left for the log or its changes: free disk space, or inodes if `df -i` shows none; reads still work"
    )]
    NoSpace,
    /// A key or value is over its limit, or a key is empty; [`limit`](Self::limit) says which.
    #[error("outside the limits: {0}")]
    TooLarge(String),
    /// Nothing was sent: the list of servers is empty, or there is no usable identity.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The request is invalid, such as a write to a reserved key, or a server of another version has rejected it.
    #[error("refused: {0}")]
    Protocol(String),
    /// Some members are too old for the request. Upgrade them.
    #[error("this cluster cannot do that yet: {0}")]
    Unsupported(String),
    /// The transaction was aborted: its conditions were met, but a step failed. Nothing has changed.
    #[doc(alias("Aborted"))]
    #[error("the transaction was aborted: {0}")]
    Undone(Aborted),
    /// [`Clerk::transact`](crate::Clerk::transact) had a conflict, and no time for another attempt. After a
    /// conflict, a transaction waits for a *turn*, in which it has its keys to itself. Either too many transactions
    /// were waiting for these keys, or the body takes longer than a turn. Retry, or read fewer keys.
    #[error(
        "the transaction conflicted with other writes, and had no time for another attempt: try again with a longer \
         deadline, read fewer keys, or keep its body under a second"
    )]
    Contended,
    /// The body of [`Clerk::transact`](crate::Clerk::transact) took so long that no time was left for its commit. Give
    /// the call a longer deadline.
    #[error("the transaction took too long to be committed within {:?}: give the call a longer deadline", rounded_deadline(*deadline))]
    #[non_exhaustive]
    DeadlineExceeded {
        /// The call's deadline.
        deadline: Duration,
    },
    /// [`Lease::release_all`](crate::Lease::release_all) was called while this call waited for a lock.
    #[error("the lock was not acquired: `Lease::release_all` was called while this call waited for the lock")]
    Released,
    /// A request to one specific server could not be made.
    #[error("{server}: {why}")]
    Unreachable {
        /// The server.
        server: SocketAddr,
        /// The reason.
        why: String,
    },
    /// This client's identity lacks the permission. Use a member's identity, or that of a client named `operator` or
    /// `operator-…`. A member that was removed gets this error for every read and write.
    #[error(
        "not allowed: this needs the identity of a member, or that of a client named `operator` or `operator-...`; a removed member cannot even read or write, so give its programs a client's certificate"
    )]
    NotAllowed,
    /// The map was closed, or the in-process node is stopping or has stopped. Open or start it again.
    #[error("the map is closed, or its node is stopping or has stopped")]
    Stopped,
    /// The call belongs to a cluster that this client has left: the servers were restored from a backup. Versions, indexes
    /// and fencing tokens from before mean nothing in the new cluster. Read again, then repeat the call.
    ///
    /// A client switches as soon as it meets a cluster that was restored from its own. It then logs a warning, and refuses
    /// clusters from before that restore. For any other cluster, see [`HistoryLost`](Self::HistoryLost). An embedded node's
    /// own client is always in that node's cluster.
    ///
    /// | at a switch | result |
    /// |---|---|
    /// | a write that the old cluster may have applied | `Error::SessionExpired`, also from its `Pending` |
    /// | other calls sent to the old cluster; unsent writes with a condition or version; `transact` | this error, with no effect |
    /// | other unsent calls, and new calls | go to the new cluster |
    /// | locks, semaphores, elections | are lost; waiters queue again, and the `Lease` stays usable |
    /// | a watch | gets `Event::Gap`, and continues from the new cluster's current index |
    /// | a mirror | reloads, and reports the difference as one update |
    #[error(
        "the cluster id has changed: the servers were restored or bootstrapped again, and earlier writes may be missing"
    )]
    ClusterChanged,
    /// The write would grow the map beyond its [quota](crate::Clerk::quota). Reads, locks, and writes that do not grow
    /// the map still work.
    ///
    /// `set_by` may also name another bound: the memory for TTLs, or the disk space that members reserve for another copy
    /// of the map. The latter refuses overwrites too.
    ///
    /// # A shortage of disk space
    ///
    /// The default quota normally leaves enough disk space for that other copy. It may not on a disk below 64 MiB, or on
    /// a file system that keeps more than a tenth of the disk for itself, such as a small btrfs.
    ///
    /// A shortage often ends by itself, so the client retries for five seconds before it returns this error. If a member
    /// is already reclaiming space, the client retries for 15 seconds plus one second per 8 MiB of map: 25 seconds for
    /// 80 MiB. A call whose deadline comes first fails with [`Busy`](Self::Busy).
    ///
    /// You can end a shortage by deleting keys. A map that is served from disk holds those deletes in memory until the
    /// remaining data fits in the free space. They may take twice the size of map that the node can keep in memory, and at
    /// most 768 MiB. After that, deletes are refused too.
    ///
    /// The error names up to three members that lack space.
    #[error("{}", quota_message(*used, *quota, *set_by))]
    #[non_exhaustive]
    QuotaExceeded {
        /// The map's size in bytes.
        used: u64,
        /// Its quota in bytes.
        quota: u64,
        /// What determines the quota. This is always `Some`.
        set_by: Option<QuotaSource>,
    },
    /// The [rights](crate::net::identity::Rights) in this client's certificate do not cover a key of the call. The call
    /// had no effect, and a retry cannot help.
    #[error(
        "permission denied: this client's certificate does not allow {} {}\"{}\"; `identity::show` lists its prefixes",
        if *is_write { "writing" } else { "reading" },
        if *is_range { "the whole range that starts at " } else { "the key " },
        key.escape_ascii()
    )]
    #[non_exhaustive]
    PermissionDenied {
        /// The key, or where the range starts, with the prefix of [`Clerk::within`](crate::Clerk::within).
        key: Bytes,
        /// Whether the call named a range, which must lie within one allowed prefix.
        is_range: bool,
        /// Whether the right to write is missing.
        is_write: bool,
    },
    /// The [`Snapshot`](crate::Snapshot) can no longer be read, or a [range](crate::Clerk::pairs) has lost its snapshot
    /// and has changed. Begin a new range behind the last key that was read, or read pages of different moments with
    /// [`scan`](crate::Clerk::scan).
    ///
    /// A snapshot expires five minutes after its last use. The oldest ones expire when a member's snapshots reach their
    /// limit on memory, or keep more than 96 replaced tables. A snapshot is also lost when its member stops or replaces
    /// its map to catch up with the leader, and while the client has no connection to that member.
    /// A member that repairs a damaged table replaces its map too.
    ///
    /// The limit on memory is the size of map that the member can keep in memory, plus 1/32 of its memory, from 4 MiB to
    /// 256 MiB. One snapshot alone never reaches that limit, so a loop may rewrite all the pairs that it reads.
    ///
    /// A member keeps at most 4,096 snapshots for its clients. A long `range` call uses one of them.
    ///
    /// A private map's snapshots expire only if the map is [shared](crate::OpenOptions::shared).
    #[error(
        "the read snapshot has expired, so the map cannot be read as it was: the snapshot was not used for five minutes, too \
         many snapshots keep old values, or its member is gone; take a new one, and let a loop go on behind its last key"
    )]
    SnapshotExpired,
    /// A condition of [`Attempt::when`](crate::Attempt::when) or [`Clerk::apply`](crate::Clerk::apply) was not met,
    /// such as that of a lost lock. Nothing has changed.
    #[error("condition {condition} of the transaction, counted from 0, was not met: nothing has changed")]
    #[non_exhaustive]
    Unmet {
        /// The index of the condition, from 0.
        condition: usize,
        /// What was found instead, as in [`Transacted::Unmet`](crate::Transacted::Unmet).
        current: u64,
    },
    /// This handle was made before the process forked, and its threads exist only in the parent. Open or connect after
    /// the fork.
    #[error("this map belongs to the parent of this forked process: open or connect it after the fork")]
    Forked,
    /// Releasing a [claim](crate::Lease::claim) did not remove its key, because another write had changed the key and
    /// so ended the claim. Delete the key, or let it expire. [`Lock::set_value`](crate::Lock::set_value) changes a
    /// value and keeps the claim.
    #[error("the claimed key was not removed: another write has changed it; delete it, or let it expire")]
    #[non_exhaustive]
    ClaimLost {
        /// The key's version now.
        current: u64,
    },
    /// A [job](crate::queue::Job) is no longer this worker's, because it has ended, or its hold has expired and the job has
    /// gone back to its queue. Nothing has changed.
    #[error(
        "this worker does not hold the job in this map, so nothing was written: the job has ended, or is another worker's by now"
    )]
    JobLost,
    /// The map was opened [read-only](crate::OpenOptions::read_only). Nothing has changed.
    #[error(
        "the map is read-only: open it without `OpenOptions::read_only` to change it, in a process that may write its files"
    )]
    ReadOnly,
    /// A pair of [`Clerk::put_many`](crate::Clerk::put_many) was not sent, because another put failed while the pair
    /// was waiting.
    #[error("not sent, because another put of the same call failed: put this pair again")]
    NotSent,
    /// No node served the call, and one node has reported why. It may be waiting for `init`, for other members after a
    /// restore or an upgrade, for a repair, or for free disk space.
    /// [`Node::wait_ready`](crate::Node::wait_ready) also returns this error for a node that does not take part in a
    /// cluster yet. Wait, or do what the message says.
    #[error("{why}")]
    #[non_exhaustive]
    NotReady {
        /// What the node waits for.
        why: String,
    },
    /// A membership change or a bootstrap has begun, or may have begun, and continues. Repeat the call to keep waiting.
    /// `?` makes this variant from the errors of those calls. A `done_and_take` that gets no answer ends with it too.
    #[error(transparent)]
    Unfinished(Box<dyn std::error::Error + Send + Sync>),
    /// An error of another type, such as a [`StartError`](crate::errors::StartError), which `downcast` returns. This
    /// variant arises only when `?` converts that type.
    #[error(transparent)]
    Other(Box<dyn std::error::Error + Send + Sync>),
    /// The in-process node has stopped by itself, for example after a failed sync. Do what the message says.
    /// [`Node::stop_reason`](crate::Node::stop_reason) returns the same reason as a value.
    #[error("the map has stopped: {why}")]
    #[non_exhaustive]
    NodeFailed {
        /// The reason, and its remedy.
        why: Arc<str>,
    },
    /// A typed map was used in a transaction, an attempt or a snapshot of another map. Nothing has changed.
    #[error(
        "the typed map or the queue belongs to another map: use a transaction or a snapshot of its own map"
    )]
    OtherMap,
    /// [`Node::wait_ready`](crate::Node::wait_ready) has found no leader, because the node reaches too few voters. The
    /// message names the others.
    #[error("no leader was found in time: {why}")]
    #[non_exhaustive]
    NoQuorum {
        /// The voters that are missing, with their addresses.
        why: String,
    },
    /// The servers lack what this client has seen, so it refuses them. Watches, mirrors and waits for a lock end with this
    /// error too, and locks are lost. Discard the versions, indexes and fencing tokens that you hold, and create a new
    /// client to use the servers as they are.
    ///
    /// | the servers | the error lasts |
    /// |---|---|
    /// | run on older copies of their data directories | as long as this client |
    /// | all belong to a new cluster, or to any other that is not a restore of the client's | until a server of the client's cluster is back |
    ///
    /// A write that a server may have applied ends as [`Unknown`](Self::Unknown) instead.
    ///
    /// The client notices older copies by an answer with a lower log index than it has seen, or because another leader wrote
    /// the entry that it saw last. It does not refuse a server that only lags, and leaves out a single stray server among its
    /// addresses. The check has these limits:
    ///
    /// - A client knows only what it has seen itself, so a new client accepts any servers.
    /// - A client follows one restore at a time. It refuses a second restore of the same backup once it has used the first, and
    ///   a restore of a cluster that it never met.
    /// - Older copies that have since written past the client's index go unnoticed after 128 further elections.
    /// - The handle of an embedded member always follows that member.
    /// - A process of a shared map notices an older copy only if it may write, and only until the copy has passed its index.
    #[error("the servers have lost what this client has seen: {why}")]
    #[non_exhaustive]
    HistoryLost {
        /// The evidence, and the remedy.
        why: String,
    },
    /// The call needs a damaged block of a map that has no other voter to repair it. The call had no effect, and calls
    /// that need other blocks still work. Do what the message says. `raftmap status --dir` names the damaged file too,
    /// once a process that writes to the map has met the damage.
    ///
    /// Until the map is salvaged, backups fail, and writes are slower and take more disk space. If the damaged block
    /// lists the keys that expire next, all writes fail once one of those keys has expired. The map cannot be opened
    /// again if a table's first or last bytes are damaged, or if replaying the log needs the damaged block. A private
    /// map that has all its pairs in memory never returns this error, because it rewrites its files from memory.
    #[error("the map is damaged: {why}")]
    #[non_exhaustive]
    Damaged {
        /// The file, and the remedy.
        why: String,
    },
    /// A job does not fit the type of its queue. It has gone back, for another worker after a pause, and has used no attempt.
    #[error("a job of the queue \"{}\" has gone back for another worker: {why}", queue.escape_ascii())]
    #[non_exhaustive]
    BadJob {
        /// The queue's name, with the prefix of its handle.
        queue: Bytes,
        /// Why the value cannot be decoded.
        why: String,
    },
    /// A call of many writes, such as [`delete_all`](crate::Clerk::delete_all), has failed after some of them. Those
    /// stay. If the outcome of the failed write is unknown, the call returns that write's error instead.
    #[error("the call is partly done: it has changed {done} keys, and then failed")]
    #[non_exhaustive]
    PartlyDone {
        /// The number of keys that were stored or removed.
        done: u64,
        /// Why the call has ended.
        #[source]
        cause: Box<Error>,
    },
    /// The body of [`Clerk::transact`](crate::Clerk::transact) has used its map other than through its
    /// [`Attempt`](crate::Attempt). Such a read could lose an update, and such a write could be repeated.
    #[error(
        "the body of a transaction must read and write through the transaction that it was given, and not through the map: \
         pass the transaction on, or make this call before or after it"
    )]
    InsideTransaction,
}

/// Which limit a call reached, for callers that handle each limit differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Limit {
    /// This client has 65,536 calls in flight. Start fewer at once.
    ///
    /// On a private map, this limit never fails a call that has no deadline.
    Calls,
    /// This client has 1,024 writes awaiting a response. Start fewer at once.
    Writes,
    /// As `Writes`, but a write with an unknown outcome blocks the others. Resolve or drop its [`Pending`].
    Unresolved,
    /// The send queue to the server is full. Send less at once.
    Sending,
    /// The leader's log or queue is full. Retry shortly.
    Leader,
    /// The cluster's session table is full. Close unused sessions, or wait until one expires.
    Sessions,
    /// The key is empty.
    KeyEmpty,
    /// The key is too long.
    KeyLength,
    /// The value, or the result of an append, is too long.
    ValueLength,
    /// The member holds 4,096 read snapshots. Drop the snapshots that are no longer needed, or wait until one expires.
    Snapshots,
    /// The node's process has had no free file descriptor for ten seconds. Raise its limit, or close files.
    Descriptors,
}

/// The limits that apply only temporarily, each with its message in [`Error::Busy`]. That variant holds only the
/// message, so [`Error::limit`] uses this table to find the limit again.
const CLIENT_AND_SERVER_BUSY_MESSAGES: [(Limit, &str); 8] = [
    (Limit::Calls, "this client has 65,536 calls in flight: start fewer at once"),
    (Limit::Writes, "this client has 1,024 writes without a response: start fewer at once"),
    (
        Limit::Unresolved,
        "a write of unknown outcome blocks the window of 1,024 writes: resolve its Pending, or drop it",
    ),
    (Limit::Sending, "the send queue to the server is full: send less at once"),
    (Limit::Leader, "the log or the queue of requests is full: try again shortly"),
    (Limit::Sessions, "the session table is full: close sessions that are done, or wait until one expires"),
    (Limit::Snapshots, "4,096 read snapshots are open: drop those that are done"),
    (
        Limit::Descriptors,
        "the node's process is at its limit of open files: raise `ulimit -n`, or close files",
    ),
];

impl Error {
    /// Returns the limit that caused [`Busy`](Self::Busy) or [`TooLarge`](Self::TooLarge). Returns `None` for every
    /// other error, and for an unrecognized message from a server of another version.
    pub fn limit(&self) -> Option<Limit> {
        match self {
            Self::Busy(text) => CLIENT_AND_SERVER_BUSY_MESSAGES
                .iter()
                .find(|(_, message)| message == text)
                .map(|(limit, _)| *limit),
            Self::TooLarge(message) => limit_from_message(message),
            _ => None,
        }
    }

    /// Returns whether the call had no effect, and may succeed once the cluster has recovered or is less busy.
    ///
    /// [`NotConnected`](Self::NotConnected) always counts as transient, although no retry helps a client that every
    /// server refuses. `Clerk::is_permanent_error` checks for that case.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::NoAnswer { .. }
            | Self::NotConnected { .. }
            | Self::NoLeader
            | Self::NoQuorum { .. }
            | Self::NotReady { .. }
            | Self::LeaderUnreached { .. }
            | Self::Unreachable { .. }
            | Self::Busy(_)
            | Self::NoSpace
            | Self::QuotaExceeded { set_by: Some(QuotaSource::Merge { .. }), .. }
            | Self::Contended
            | Self::DeadlineExceeded { .. }
            | Self::Stopped => true,

            Self::Unknown(_)
            | Self::SessionExpired
            | Self::QuotaExceeded { .. }
            | Self::RuntimeEnded
            | Self::Protocol(_)
            | Self::TooLarge(_)
            | Self::Unsupported(_)
            | Self::Undone(_)
            | Self::ReadOnly
            | Self::NotAllowed
            | Self::PermissionDenied { .. }
            | Self::Connect(_)
            | Self::Released
            | Self::Forked
            | Self::ClaimLost { .. }
            | Self::JobLost
            | Self::BadJob { .. }
            | Self::PartlyDone { .. }
            | Self::SnapshotExpired
            | Self::Unmet { .. }
            | Self::NotSent
            | Self::Unfinished(_)
            | Self::Other(_)
            | Self::NodeFailed { .. }
            | Self::Damaged { .. }
            | Self::OtherMap
            | Self::InsideTransaction
            | Self::HistoryLost { .. }
            | Self::ClusterChanged => false,
        }
    }

    /// Returns whether the write that ended with this error may have been applied, perhaps in part, or may still be
    /// applied. Repeating the call would be a second write, so [resolve](Pending::resolve) the write or read the data instead.
    ///
    /// To ask this about another of the crate's error types, convert that error with `Error::from` first.
    pub fn is_in_doubt(&self) -> bool {
        match self.call_error_within() {
            Some(inner) => inner.is_in_doubt(),
            None => matches!(
                self,
                Self::Unknown(_) | Self::SessionExpired | Self::Unfinished(_) | Self::PartlyDone { .. }
            ),
        }
    }

    /// Returns whether the call had no effect, and the same call on the same handle may succeed after a pause, without
    /// any change by the program. Limit the number of retries: a full disk or a wrong address lasts until a person
    /// acts.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// let refused = map.put("", "a key is never empty").unwrap_err();
    /// assert!(!refused.is_retryable() && !refused.is_in_doubt());
    /// # Ok(()) }
    /// ```
    #[doc(alias("transient"))]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Other(_) => self.call_error_within().is_some_and(Self::is_retryable),
            // A handle whose map is closed stays closed.
            Self::Stopped => false,
            Self::NotSent => true,
            _ => self.is_transient(),
        }
    }

    /// Returns the error of a call that has changed `done` keys before it met this error.
    #[doc(hidden)]
    #[must_use]
    pub fn after_writes(self, done: u64) -> Self {
        if done == 0 || self.is_in_doubt() { self } else { Self::PartlyDone { done, cause: Box::new(self) } }
    }

    /// Returns the error of the client call that caused an [`Other`](Self::Other) error, such as a failed backup.
    /// Returns `None` for other variants, and if no call is among the causes.
    fn call_error_within(&self) -> Option<&Self> {
        let Self::Other(other) = self else { return None };
        let first: &(dyn std::error::Error + 'static) = &**other;
        std::iter::successors(Some(first), |error| error.source()).find_map(|error| error.downcast_ref())
    }

    /// Returns the [`Busy`](Self::Busy) error for `limit`.
    pub(crate) fn busy(limit: Limit) -> Self {
        let message = CLIENT_AND_SERVER_BUSY_MESSAGES
            .iter()
            .find(|(listed, _)| *listed == limit)
            .map(|(_, message)| *message);
        Self::Busy(message.unwrap_or("a limit is reached"))
    }
}

/// Builds the message of [`Error::QuotaExceeded`], with the remedy that suits the source of the quota.
fn quota_message(used: u64, quota: u64, set_by: Option<QuotaSource>) -> String {
    let usage = format!("the write would grow the map beyond its quota, {used} of {quota} bytes are used");

    // The space for a merge is independent of the quota, and has messages of its own. Each other source adds a remedy.
    let memory = match set_by {
        Some(source @ QuotaSource::Merge { id: None, .. }) => {
            return format!(
                "{source} is too small for another copy of the map and its log, by {} bytes: free disk space, or delete keys",
                used.saturating_sub(quota).max(1)
            );
        }
        Some(source @ QuotaSource::Merge { .. }) => {
            return format!(
                "{source} is too small for another copy of the map and its log: free disk space there, or inodes if `df -i` shows none; \
                 deleting keys helps only while some space is free"
            );
        }
        Some(QuotaSource::Backlog) => {
            return format!(
                "the queue is long, and takes no job while the map uses more than 80 % of its quota, {used} bytes of the {quota} \
                 allowed: run its workers, delete keys, or set a larger quota with `set_quota`"
            );
        }
        Some(QuotaSource::Setting) => "",
        Some(QuotaSource::Disk { .. }) => " enlarge that disk,",
        Some(QuotaSource::Member { .. }) => " give that node more memory, remove it if it is gone for good,",
        Some(QuotaSource::Process { .. } | QuotaSource::Ttls) | None => " add memory,",
    };

    let source = set_by.map(|source| format!("; the quota is set by {source}")).unwrap_or_default();
    format!("{usage}{source}: delete keys,{memory} or set a larger quota with `set_quota`")
}

/// Returns the limit that the message of an [`Error::TooLarge`] describes. A server sends only the text.
fn limit_from_message(text: &str) -> Option<Limit> {
    let prefixes = [
        (LimitError::KEY_EMPTY_MESSAGE, Limit::KeyEmpty),
        (LimitError::KEY_TOO_LONG_MESSAGE_PREFIX, Limit::KeyLength),
        (LimitError::VALUE_TOO_LONG_MESSAGE_PREFIX, Limit::ValueLength),
    ];

    prefixes.into_iter().find(|(prefix, _)| text.starts_with(prefix)).map(|(_, limit)| limit)
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotLeader { .. } | Refusal::Leaderless { .. } | Refusal::Lost => Self::NoLeader,
            Refusal::NotServing { why, .. } => Self::NotReady { why },
            Refusal::Busy => Self::busy(Limit::Leader),
            Refusal::SessionTableFull => Self::busy(Limit::Sessions),
            Refusal::NoDescriptors => Self::busy(Limit::Descriptors),
            Refusal::NoSpace => Self::NoSpace,
            Refusal::TooLarge { what } => Self::TooLarge(what),
            Refusal::SessionExpired => Self::SessionExpired,
            Refusal::BadRequest { what } => Self::Protocol(what),
            Refusal::Stopping => Self::Stopped,
            Refusal::AdminRequest(AdminError::NotLeader { .. }) => Self::NoLeader,
            Refusal::AdminRequest(AdminError::UnderWay { waits_for }) => {
                Self::Unsupported(format!("waiting for {waits_for}"))
            }
            Refusal::AdminRequest(error) => Self::Protocol(error.to_string()),
            Refusal::NotAllowed => Self::NotAllowed,
            Refusal::PermissionDenied { key, is_range, is_write } => {
                Self::PermissionDenied { key, is_range, is_write }
            }
            Refusal::Unsupported { why } => Self::Unsupported(why),
            Refusal::Damaged { why } => Self::Damaged { why },
            Refusal::AtQuota { used, quota, set_by } => {
                Self::QuotaExceeded { used, quota, set_by: Some(set_by) }
            }
            Refusal::ShortOfSpace { members: [first, others @ ..], space, needed, .. } => {
                let set_by = QuotaSource::Merge { id: Some(first), space, needed, others };
                Self::QuotaExceeded { used: needed, quota: space, set_by: Some(set_by) }
            }
        }
    }
}

/// Rounds a deadline up to a whole millisecond, for display. A later step of a call gets only the remainder of the
/// deadline, which would otherwise be shown with many digits.
fn rounded_deadline(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;
