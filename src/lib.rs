//! **etcd's job, inside your process.** raftmap is an ordered key-value map that your application's instances replicate with Raft.
//! They share durable, consistent state without a separate database cluster.
//!
//! You can start with one process and no network, as you would with SQLite. The same directory can later
//! [become a cluster](cluster::authority_for).
//!
//! ```
//! # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
//! let map = raftmap::blocking::Map::open(dir.path())?; // in an async program: `Node::open`
//! map.put("greeting", "hello")?; // on disk when it returns
//! assert!(map.get("greeting")?.is_some_and(|found| found.value == "hello"));
//! # Ok(()) }
//! ```
//!
//! In a cluster, a write returns once a majority of the members has it on disk. The write is applied exactly once, and survives
//! `kill -9`, a power failure, and damaged disks on a minority of the members.
//!
//! raftmap has transactions, watches, locks, leader election, TTLs and backups. The map may be larger than memory.
//!
//! # Where to start
//!
//! | to | use |
//! |---|---|
//! | open a map in one process | [`blocking::Map::open`], [`Node::open`], [`OpenOptions`] |
//! | run a cluster member | [`blocking::Map::start_member`], [`Node::start_member`], [`NodeOptions`] |
//! | connect to a cluster | [`blocking::Map::connect`], [`Clerk`], [`ConnectOptions`] |
//! | change several keys atomically | [`Clerk::transact`], [`Transaction`] |
//! | take locks | [`Lease`], [`Lock`] |
//! | follow changes | [`Watch`], [`Mirror`] |
//! | back up and restore | [`backup`], [`restore`] |
//! | bootstrap and monitor | [`admin`], [`cluster::Monitor`] |
//!
//! The less common types are in [`results`], [`errors`], [`settings`] and [`cluster`]. The manual is in this package's
//! `docs/` directory, and begins at `docs/README.md`.
//!
//! # Three members
//!
//! To survive the loss of a machine, run a [`Node`] on each of three machines. The members authenticate each other with a *secret*,
//! a directory that you create once and copy to each machine.
//!
//! This example runs all three members in one process. It writes a key, crashes one member, and reads the key from another:
//!
//! ```
//! use raftmap::Node;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let secret = dir.path().join("secret");
//!     raftmap::net::identity::new_cluster(&secret)?; // or `raftmap cert new-cluster --out secret`
//!
//!     // Each process makes this call at every start, with its own id. The list and the secret are the same for all.
//!     let members = raftmap::free_addresses(3)?; // or [(1, "db-1:7001"), (2, "db-2:7001"), (3, "db-3:7001")]
//!     let member = |id: u64| Node::start_member(dir.path().join(id.to_string()), id, members.clone(), &secret);
//!     let first = member(1).await?;
//!     let second = member(2).await?;
//!     let third = member(3).await?;
//!
//!     // One member creates the cluster, only once.
//!     let minute = std::time::Duration::from_secs(60);
//!     first.init_cluster(minute).await?;
//!     let version = first.with_deadline(minute).put("greeting", "hello").await?;
//!
//!     first.crash(); // like SIGKILL
//!     let found = second.with_deadline(minute).get("greeting").await?.ok_or("lost")?;
//!     assert_eq!((&found.value[..], found.version), (&b"hello"[..], version));
//!
//!     third.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! No member creates a cluster by itself, not even one that runs alone: it cannot tell its first start from a start without its
//! volume. In your own tests, [`local_cluster`] does the whole setup in one call.
//!
//! # Calls and errors
//!
//! [`Clerk`] is the async client, and its page documents every call. A [`Node`] offers the same calls, and [`blocking::Map`] offers
//! them without async. For an overview, see the table of calls in `docs/use/calls.md`.
//!
//! A call to a cluster fails if it has no answer by its [deadline](Clerk::with_deadline), which is five seconds by default. A wait
//! for a lock has no deadline.
//!
//! Most errors mean that the call had no effect. Check [`Error::is_in_doubt`] before you repeat a write. `docs/use/errors.md` lists the
//! errors after which a write may have happened, and says how to handle each.
//!
//! # What a call costs
//!
//! A write goes to the leader, which sends it to the other members and waits until a majority has synced it to disk. Concurrent
//! writes share those messages and syncs. For high throughput, keep many writes in flight, or use [`load`](Clerk::load).
//!
//! A read also goes to the leader, which confirms with a round of heartbeats that it still leads. The read therefore
//! sees every write that was acknowledged before it began. A member's reads do not touch the disk until its map
//! outgrows memory and moves to tables. A [private map](Node::open) moves to tables at 4 MiB, and a long run keeps a
//! copy of it in memory while it fits.
//!
//! An embedded member saves some of this work. On the leader, the request is a function call. On a follower in a cluster of three
//! voters, a read needs no heartbeats.
//!
//! If slightly old data is acceptable, [`get_stale`](Clerk::get_stale) asks only one member, and a [`Mirror`] answers from your own
//! process's memory.
//!
//! # Limits
//!
//! By default, a key holds 1 byte to 4 KiB, and a value up to 1 MiB: see [`settings::Limits`]. There is no SQL, no sharding and no
//! history of old values. raftmap needs Unix and a C compiler, and depends on tokio.
//!
//! # Cargo features
//!
//! The default features build the `raftmap` command, including Lua and clap. If you need only the library, set
//! `default-features = false` for a shorter build.
//!
//! | feature | adds |
//! |---|---|
//! | `json` | `typed`: maps with typed keys and values |
//! | `metrics` | Prometheus metrics |
//! | `http` | a listener for metrics, health probes and the status page |
//! | `redis` | a listener for Redis clients |
//! | `redis-scripts` | Lua scripts for Redis clients |
//! | `mapreduce` (default) | MapReduce over files |
//! | `cli` (default) | the `raftmap` command, and all of the above |

// Storage is re-exported with `extern crate`, so that its macro `sometimes!` is in scope in every module.
#[macro_use(sometimes)]
pub extern crate raftmap_storage as storage;

/// Chooses the size of a costly unit test: `few`, or `all` if `RAFTMAP_EXHAUSTIVE` is set, as in `.ci/full slow`.
#[cfg(test)]
macro_rules! sample {
    ($few:expr, $all:expr) => {
        if std::env::var_os("RAFTMAP_EXHAUSTIVE").is_some() { $all } else { $few }
    };
}

// rustdoc lists the methods of `Clerk` in the order of these modules. The blank lines keep rustfmt from sorting them.
// `clerk` is one of the internals, like the hidden modules below.
#[doc(hidden)]
pub mod clerk;

#[cfg(feature = "json")]
pub mod typed;

pub mod admin;
pub mod backup;
pub mod blocking;
mod conversions;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "mapreduce")]
pub mod mapreduce;
#[cfg(feature = "redis")]
pub mod redis;
pub mod restore;
mod signposts;

// Internals, public only for this project's command, tests and fuzz targets. They have no stability guarantee.
#[cfg(feature = "checker")]
#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod hosting;
#[doc(hidden)]
pub mod kv;
#[cfg(feature = "json")]
#[doc(hidden)]
pub mod lines;
#[doc(hidden)]
pub mod migrate;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod wire;

pub use raftmap_net as net;

pub use crate::clerk::error::{Error, Result, chain};
pub use crate::clerk::{Attempt, Clerk, ConnectOptions, Lease, Lock, Mirror, Snapshot, Watch};
#[doc(hidden)]
pub use crate::clerk::{Turn, allow_short_wait};
#[doc(hidden)]
pub use crate::kv::{
    Action, DEFAULT_PRIORITY, Ending, InternalSpace, JobImport, JobRecord, JobState, LockKeys, OldQueuePart,
    QueueKeys, QueuePart, is_internal, ttl_as_millis,
};
pub use crate::kv::{Condition, Keys, Pair, Transacted, Transaction, Versioned};
pub use crate::node::Node;
pub use crate::node::local::{free_addresses, local_cluster};
pub use crate::raft::membership::configuration::Address;
pub use crate::server::config::NodeConfig;
#[doc(hidden)]
pub use crate::server::start::state::{check_has_map, check_not_restoring};
#[doc(hidden)]
pub use crate::server::start::whole::verify_directory;
#[doc(hidden)]
pub use crate::server::{DirectoryUse, MemberNote, MemberUse};
pub use crate::server::{NodeOptions, OpenOptions};

/// Membership, status and monitoring of a cluster.
pub mod cluster {
    pub use crate::node::{ClusterChanges, Monitor, authority_for};
    pub use crate::raft::membership::configuration::ClusterUuid;
    pub use crate::replica::cluster_view::ClusterView;
    pub use crate::replica::stop::{Fault, StopReason};
    pub use crate::wire::addresses::{AddressFault, WrongAddress};
    pub use crate::wire::client::{Metrics, NodeStatus};
    pub use crate::wire::cluster::{BootstrapState, ClusterInfo};
    pub use crate::wire::footprint::{MemoryStatus, TableStatus};
    pub use crate::wire::members::{MemberRole, MemberStatus, Members, NodeInfo};
    pub use crate::wire::quota::{Quota, QuotaSource};
    pub use crate::wire::report::{NodeReport, Readiness};
    pub use crate::wire::roster::ListMismatch;
}

/// The error types other than [`Error`], and the types that its variants contain.
pub mod errors {
    pub use crate::clerk::error::Limit;
    pub use crate::clerk::{BulkLoadStopCause, ConnectError, LoadError, MemberError, Pending, PutManyError};
    pub use crate::kv::{AbortReason, Aborted, LimitError};
    pub use crate::raft::membership::configuration::{AddressError, ClusterUuidError};
    pub use crate::restore::input::SourceError;
    pub use crate::server::config::ConfigError;
    pub use crate::server::{OptionsError, StartError};
}

/// Work queues: each job goes to one worker, and comes back if that worker does not finish it.
///
/// ```
/// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::Node::open(dir.path()).await?;
/// let queue = map.queue("mail");
/// queue.push("ada@example.com").await?;
///
/// let job = queue.take().await?; // waits for the next job
/// assert_eq!(job.value(), "ada@example.com");
/// job.done().await?;
/// # Ok(()) }
/// ```
pub mod queue {
    pub use crate::clerk::queue::{Counts, FailedJob, Format, Job, JobValue, Queue, Raw};
    #[cfg(feature = "json")]
    pub use crate::typed::queue::Json;
}

/// What particular calls return, and the arguments of the low-level calls [`Clerk::scan`] and [`Clerk::write`].
pub mod results {
    #[doc(no_inline)]
    pub use bytes::Bytes;

    pub use crate::clerk::{
        Change, Compared, Election, Event, Pairs, PushedKey, Registration, Row, Update, View, Written,
    };
    pub use crate::kv::{Command, Page, PairRef, Reply, Scan, WithTtl};
}

/// The less common settings of nodes and clients, and their defaults.
pub mod settings {
    pub use crate::clerk::{DEFAULT_DEADLINE, Reads};
    pub use crate::server::Repair;
    pub use crate::server::config::{Limits, MAX_RAFT_STATE_DEFAULT, MAX_RAFT_STATE_MIN, Timing};
}

/// Includes the manual's pages, so that their examples are compiled and run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/use/private-maps.md")]
#[doc = include_str!("../docs/use/sharing.md")]
#[doc = include_str!("../docs/use/embedding.md")]
#[doc = include_str!("../docs/use/deploying.md")]
#[doc = include_str!("../docs/use/clients.md")]
#[doc = include_str!("../docs/use/testing.md")]
#[doc = include_str!("../docs/use/calls.md")]
#[doc = include_str!("../docs/use/errors.md")]
#[doc = include_str!("../docs/use/transactions.md")]
#[doc = include_str!("../docs/use/locks.md")]
#[doc = include_str!("../docs/use/queues.md")]
#[doc = include_str!("../docs/use/watches.md")]
#[doc = include_str!("../docs/learn/tutorial.md")]
#[doc = include_str!("../docs/use/reads.md")]
#[doc = include_str!("../docs/use/growing.md")]
#[doc = include_str!("../docs/use/ttls.md")]
#[cfg_attr(feature = "json", doc = include_str!("../docs/use/typed.md"))]
struct ManualDoctests;
