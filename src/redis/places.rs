//! How many connections there may be, and which one makes room for the next.
//!
//! Each connection takes a file descriptor, and the node's log needs some too. So all connections together stay below the
//! process's limit, less a reserve. At that bound the oldest connection that has not logged in is closed: connections without the
//! password can keep neither the log nor a client with the password out.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;

/// Clients that have logged in.
const CLIENTS_MAX: usize = 1_024;
/// Descriptors left to the rest of the process at least; otherwise a quarter of them.
const RESERVE_MIN: u64 = 64;
/// Between two warnings.
const QUIET: Duration = Duration::from_secs(60);

/// The connections of one listener.
pub(super) struct Places {
    /// Connections at once, logged in or not.
    pub(super) connections_max: usize,
    /// Fewer than that, so that a new connection can always be told why it is refused.
    clients_max: usize,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    clients: usize,
    /// Connections that have not logged in, oldest first.
    strangers: BTreeMap<i64, Arc<Notify>>,
    warned: Option<Instant>,
}

/// The place of one connection, which is free again once this is dropped.
pub(super) struct Place {
    places: Arc<Places>,
    id: i64,
    is_client: bool,
    /// Notified when the connection must make room.
    pub(super) evicted: Arc<Notify>,
}

impl Places {
    /// As many as the process's limit on open files allows.
    pub(super) fn new() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let room = files.saturating_sub(RESERVE_MIN.max(files / 4));
        let connections_max = room.clamp(2, 2 * CLIENTS_MAX as u64) as usize;
        let clients_max = CLIENTS_MAX.min(connections_max - connections_max.div_ceil(8));
        if clients_max < CLIENTS_MAX {
            tracing::warn!(
                "the limit of {files} open files leaves room for {clients_max} Redis clients: raise `ulimit -n`"
            );
        }
        Self { connections_max, clients_max, taken: Mutex::default() }
    }

    /// A place for a connection that has just been accepted. Ids rise.
    pub(super) fn take(self: &Arc<Self>, id: i64) -> Place {
        let evicted = Arc::new(Notify::new());
        self.taken().strangers.insert(id, evicted.clone());
        Place { places: self.clone(), id, is_client: false, evicted }
    }

    /// Closes the oldest connection that has not logged in.
    pub(super) fn evict(&self) {
        let mut taken = self.taken();
        if let Some((_, evicted)) = taken.strangers.pop_first() {
            evicted.notify_one();
            taken.warn("too many Redis connections have not logged in: the oldest are closed");
        }
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Taken {
    fn warn(&mut self, what: &str) {
        if self.warned.is_none_or(|at| at.elapsed() >= QUIET) {
            self.warned = Some(Instant::now());
            tracing::warn!(clients = self.clients, "{what}");
        }
    }
}

impl Place {
    /// Counts the connection among the clients from now on. `false`: there are too many.
    pub(super) fn log_in(&mut self) -> bool {
        if self.is_client {
            return true;
        }
        let mut taken = self.places.taken();
        if taken.clients >= self.places.clients_max {
            taken.warn("the limit of Redis clients is reached: new ones are refused");
            return false;
        }
        taken.strangers.remove(&self.id);
        taken.clients += 1;
        self.is_client = true;
        true
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken();
        taken.strangers.remove(&self.id);
        taken.clients -= usize::from(self.is_client);
    }
}
