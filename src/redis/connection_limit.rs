//! Connection limits and eviction.
//!
//! Each connection takes a file descriptor, and the node's write-ahead log needs some too, so connections stay below the
//! process's limit minus a reserve. At that bound the oldest unauthenticated connection is closed. Unauthenticated connections
//! therefore cannot starve the log or lock out a client that has the password.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;

/// The most authenticated clients.
const AUTHENTICATED_REDIS_CLIENTS_MAX: usize = 1_024;
/// Half of the file descriptors, within this range, are reserved for the node: its log, its tables and their merges, and its HTTP
/// listener. Of a high limit, a quarter is.
const RESERVED_FILE_DESCRIPTORS: RangeInclusive<u64> = 64..=256;
/// The minimum interval between warnings.
const CONNECTION_LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The connections of one listener.
pub(super) struct ConnectionLimiter {
    /// The most concurrent connections, authenticated or not.
    pub(super) connections_max: usize,
    /// Below `connections_max`, so that a new connection can always be told why it is refused.
    clients_max: usize,
    taken: Mutex<ConnectionCounts>,
}

#[derive(Default)]
struct ConnectionCounts {
    clients: usize,
    /// Connections that have not logged in, oldest first.
    unauthenticated: BTreeMap<i64, Arc<Notify>>,
    warned: Option<Instant>,
}

/// One connection's slot, released on drop.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: i64,
    is_client: bool,
    /// Notified when the connection must make room.
    pub(super) evicted: Arc<Notify>,
}

impl ConnectionLimiter {
    /// Derives the limits from the process's limit on open files.
    pub(super) fn new() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserved =
            (files / 2).clamp(*RESERVED_FILE_DESCRIPTORS.start(), *RESERVED_FILE_DESCRIPTORS.end());
        let room = files.saturating_sub(reserved.max(files / 4));
        let connections_max = room.clamp(2, 2 * AUTHENTICATED_REDIS_CLIENTS_MAX as u64) as usize;
        let clients_max = AUTHENTICATED_REDIS_CLIENTS_MAX.min(connections_max - connections_max.div_ceil(8));
        if clients_max < AUTHENTICATED_REDIS_CLIENTS_MAX {
            tracing::warn!(
                "the limit of {files} open files leaves room for {clients_max} Redis clients: raise `ulimit -n`"
            );
        }
        Self { connections_max, clients_max, taken: Mutex::default() }
    }

    /// Takes a slot for a newly accepted connection. Ids must increase.
    pub(super) fn admit(self: &Arc<Self>, id: i64) -> ConnectionPermit {
        let evicted = Arc::new(Notify::new());
        self.lock_counts().unauthenticated.insert(id, evicted.clone());
        ConnectionPermit { limiter: self.clone(), id, is_client: false, evicted }
    }

    /// Closes the oldest connection that has not logged in.
    pub(super) fn evict_oldest_unauthenticated(&self) {
        let mut taken = self.lock_counts();
        if let Some((_, evicted)) = taken.unauthenticated.pop_first() {
            evicted.notify_one();
            taken.log_throttled_warning(
                "too many Redis connections have not logged in: the oldest are closed",
            );
        }
    }

    fn lock_counts(&self) -> MutexGuard<'_, ConnectionCounts> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ConnectionCounts {
    fn log_throttled_warning(&mut self, what: &str) {
        if self.warned.is_none_or(|at| at.elapsed() >= CONNECTION_LIMIT_WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            tracing::warn!(clients = self.clients, "{what}");
        }
    }
}

impl ConnectionPermit {
    /// Counts the connection as an authenticated client. Returns `false` if the client limit is reached.
    pub(super) fn try_count_as_authenticated(&mut self) -> bool {
        if self.is_client {
            return true;
        }
        let mut taken = self.limiter.lock_counts();
        if taken.clients >= self.limiter.clients_max {
            taken.log_throttled_warning("the limit of Redis clients is reached: new ones are refused");
            return false;
        }
        taken.unauthenticated.remove(&self.id);
        taken.clients += 1;
        self.is_client = true;
        true
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.lock_counts();
        taken.unauthenticated.remove(&self.id);
        taken.clients -= usize::from(self.is_client);
    }
}
