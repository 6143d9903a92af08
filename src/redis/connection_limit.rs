//! Limits the number of Redis connections, and evicts those that do not log in.
//!
//! Each connection takes a file descriptor, and the node's write-ahead log needs descriptors too. The number of
//! connections therefore stays below the process's limit on open files, minus a reserve for the node. At that bound, a
//! new connection closes the oldest unauthenticated one. Unauthenticated connections thus can neither starve the log
//! nor lock out a client that has the password.
//!
//! In this module, a *client* is a connection that has authenticated, or that needs no password.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;

/// The most clients at once, if the limit on open files is high enough.
const AUTHENTICATED_REDIS_CLIENTS_MAX: usize = 1_024;
/// The most connections at once, including those that have not logged in.
const REDIS_CONNECTIONS_MAX: u64 = 2 * AUTHENTICATED_REDIS_CLIENTS_MAX as u64;
/// The connections that are allowed even under the lowest limit on open files: one client, and one to be refused.
const REDIS_CONNECTIONS_MIN: u64 = 2;
/// The bounds on the descriptors that are reserved for the node: for its log, its tables and their merges, and its HTTP
/// listener. The reserve is half of the limit on open files, clamped to this range, or a quarter of the limit if that
/// is more.
const RESERVED_FILE_DESCRIPTORS: RangeInclusive<u64> = 64..=256;
/// The minimum interval between two warnings about a limit.
const CONNECTION_LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Counts and limits the connections of one listener.
pub(super) struct ConnectionLimiter {
    /// The most concurrent connections, authenticated or not.
    pub(super) connections_max: usize,
    /// The most clients. This is less than `connections_max`, so that a further connection can always be accepted and
    /// told why it is refused.
    clients_max: usize,
    counts: Mutex<ConnectionCounts>,
}

#[derive(Default)]
struct ConnectionCounts {
    /// The number of connections that have authenticated.
    clients: usize,
    /// The eviction signal of each connection that has not logged in, by connection id, and so oldest first.
    unauthenticated: BTreeMap<i64, Arc<Notify>>,
    /// When the latest warning was logged.
    last_warning: Option<Instant>,
}

/// One connection's place within the limits, which is released on drop.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: i64,
    /// Whether the connection is counted in `clients`.
    is_client: bool,
    /// Notified when the connection must close to make way for a new one.
    pub(super) evicted: Arc<Notify>,
}

impl ConnectionLimiter {
    /// Derives the limits from the process's limit on open files.
    pub(super) fn new() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let half_within_bounds =
            (files / 2).clamp(*RESERVED_FILE_DESCRIPTORS.start(), *RESERVED_FILE_DESCRIPTORS.end());
        let reserved = half_within_bounds.max(files / 4);
        let available = files.saturating_sub(reserved);

        // An eighth of the connections, at least, is left for those that have not logged in yet.
        let connections_max = available.clamp(REDIS_CONNECTIONS_MIN, REDIS_CONNECTIONS_MAX) as usize;
        let clients_max = AUTHENTICATED_REDIS_CLIENTS_MAX.min(connections_max - connections_max.div_ceil(8));
        if clients_max < AUTHENTICATED_REDIS_CLIENTS_MAX {
            tracing::warn!(
                "the limit of {files} open files leaves room for {clients_max} Redis clients: raise `ulimit -n`"
            );
        }

        Self { connections_max, clients_max, counts: Mutex::default() }
    }

    /// Registers a newly accepted connection as unauthenticated. Ids must increase, because they give the order of
    /// eviction.
    pub(super) fn admit(self: &Arc<Self>, id: i64) -> ConnectionPermit {
        let evicted = Arc::new(Notify::new());
        self.lock_counts().unauthenticated.insert(id, evicted.clone());
        ConnectionPermit { limiter: self.clone(), id, is_client: false, evicted }
    }

    /// Tells the oldest connection that has not logged in to close.
    pub(super) fn evict_oldest_unauthenticated(&self) {
        let mut counts = self.lock_counts();
        if let Some((_, evicted)) = counts.unauthenticated.pop_first() {
            evicted.notify_one();
            counts.log_throttled_warning(
                "too many Redis connections have not logged in: the oldest are closed",
            );
        }
    }

    fn lock_counts(&self) -> MutexGuard<'_, ConnectionCounts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConnectionCounts {
    /// Logs a warning, unless another was logged within the warning interval.
    fn log_throttled_warning(&mut self, what: &str) {
        if self.last_warning.is_none_or(|at| at.elapsed() >= CONNECTION_LIMIT_WARNING_INTERVAL) {
            self.last_warning = Some(Instant::now());
            tracing::warn!(clients = self.clients, "{what}");
        }
    }
}

impl ConnectionPermit {
    /// Logs a warning about this connection, unless the listener has logged one recently.
    pub(super) fn warn(&self, what: &str) {
        self.limiter.lock_counts().log_throttled_warning(what);
    }

    /// Counts the connection as a client, if it is not counted yet. Returns `false` if the limit on clients is reached.
    pub(super) fn try_count_as_authenticated(&mut self) -> bool {
        if self.is_client {
            return true;
        }

        let mut counts = self.limiter.lock_counts();
        if counts.clients >= self.limiter.clients_max {
            counts.log_throttled_warning("the limit of Redis clients is reached: new ones are refused");
            return false;
        }

        counts.unauthenticated.remove(&self.id);
        counts.clients += 1;
        self.is_client = true;
        true
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.lock_counts();
        counts.unauthenticated.remove(&self.id);
        counts.clients -= usize::from(self.is_client);
    }
}
