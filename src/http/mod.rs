//! A read-only HTTP listener for probes, Prometheus and a status page. It shows no keys or values, and has no authentication.
//!
//! | path              | response                                                                   |
//! |-------------------|----------------------------------------------------------------------------|
//! | `/livez`          | 200 while the node loads or runs, with or without a leader                 |
//! | `/readyz`         | 200 if the node is [ready](crate::cluster::Readiness), or else 503 with the reason  |
//! | `/readyz/cluster` | the same for [`Monitor::cluster_readiness`]: the next member may stop      |
//! | `/metrics`        | [`Monitor::metrics_text`], and the readiness as `raftmap_ready`            |
//! | `/status`         | this node's object of `raftmap status --ready --json`                      |
//! | `/status/cluster` | the status of all members, and this node's recent rates and latencies      |
//! | `/`               | a page that shows `/status/cluster`                                        |
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
//! let listener = raftmap::http::listen("127.0.0.1:0".parse()?).await?; // first, so that probes are answered during the start
//! let node = raftmap::local_cluster(1, dir.path()).await?.remove(0);
//! listener.show(Some(node.monitor()));
//! println!("http://{}", listener.address());
//! # Ok(()) }
//! ```
//!
//! # When a disk hangs
//!
//! A single node, a private map and a minority of a cluster's followers sync frequent small writes on the thread that answers
//! requests. If such a write hangs, the node does not answer `raftmap status`, and `/metrics` has only `apply_stalled` and
//! `ready`. `/readyz` and the log still name the disk as the cause. For a shared map, only the log of the process that runs the
//! map does so.
//!
//! # Limits
//!
//! | item | limit |
//! |---|---|
//! | connections | 128, or a sixteenth of the open-file limit if that is less: 64 under `ulimit -n 1024`. A further connection closes the oldest idle one, or else the oldest |
//! | new connections | 2,000 a second; others wait |
//! | requests after a connection's first | 1,000 a second in all; others wait. So a client that polls in a loop does not delay a probe, which opens a new connection |
//! | a request's head | 32 KiB and 100 fields, or else status 431. It must arrive within 20 s |
//! | age of a cached response | 250 ms |

mod absences;
mod connections;
mod history;
mod members;
mod rebinding;
mod routes;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftmap_process::ParentOnly;
use raftmap_process::runtime::boxed;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::routes::{HttpState, Rewording};
use crate::cluster::Monitor;

/// A running listener. Dropping it closes its port and its connections.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    /// The state from which the connections answer requests.
    site: Arc<HttpState>,
    /// The tasks that accept connections and sample the node's counters. Dropping the set aborts them.
    _tasks: JoinSet<()>,
}

/// Listens on `address`, on the current runtime. Until [`Listener::show`] is called, the node counts as loading.
///
/// # Errors
/// The address cannot be bound.
pub async fn listen(address: SocketAddr) -> io::Result<Listener> {
    let socket = ParentOnly::open_async(raftmap_net::listen::listen_tcp(address)).await?;
    serve_on(socket)
}

/// Starts the listener's tasks. This is not part of `listen`, which is compiled again in each crate that awaits it.
fn serve_on(socket: ParentOnly<TcpListener>) -> io::Result<Listener> {
    let address = socket.local_addr()?;

    let site = Arc::new(HttpState::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(boxed(connections::accept_connections(socket, site.clone())));
    tasks.spawn(boxed(site.clone().sample_periodically()));

    Ok(Listener { address, site, _tasks: tasks })
}

impl Listener {
    /// Returns the address that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Makes the listener report on the node of `monitor` from now on. `None` means that the node is loading, as during
    /// a restart within the process.
    pub fn show(&self, monitor: Option<Monitor>) {
        *lock(&self.site.monitor) = monitor;
    }

    /// Appends the application's own metrics to `/metrics`. `text` must return them in the Prometheus text format. A
    /// second call replaces the function of the first.
    pub fn append_metrics(&self, text: impl Fn() -> String + Send + Sync + 'static) {
        *lock(&self.site.more_metrics) = Some(Arc::new(text));
    }

    /// Passes every response that comes from the node through `rewording`. The `raftmap` command uses this so that
    /// advice names its own flags instead of the library's options.
    #[doc(hidden)]
    pub fn reword_with(&self, rewording: Rewording) {
        *lock(&self.site.rewording) = Some(rewording);
    }
}

/// Locks a mutex, and ignores poisoning. That is safe because each change under these locks is a single step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
