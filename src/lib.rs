//! A replicated in-memory map to embed in an application. Every member holds all the data. A write is
//! acknowledged once a majority of the members has synced it to disk, and it is applied exactly once, even if
//! it had to be retried.
//!
//! # Three members
//!
//! Each of three processes runs one [`Node`]. Here all three are in one process, so that one can be killed:
//!
//! ```
//! use raftmap::{Address, ConnectOptions, Node, NodeConfig, NodeOptions, admin};
//! use std::{collections::BTreeMap, net::SocketAddr, path::Path, time::Duration};
//!
//! /// What each process does at every start, with an id of its own. The list of members is the same for all.
//! async fn member(id: u64, members: &BTreeMap<u64, SocketAddr>, dir: &Path) -> Result<Node, raftmap::StartError> {
//!     let config = NodeConfig::new(id, dir.join(id.to_string()), members[&id]);
//!     Node::start(NodeOptions::of(config).join(members.values().copied().map(Address::from))).await
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let members = raftmap::free_addresses(3)?;
//!     let first = member(1, &members, dir.path()).await?;
//!     let second = member(2, &members, dir.path()).await?;
//!     let third = member(3, &members, dir.path()).await?;
//!
//!     // Once in the cluster's life.
//!     let initial: Vec<_> = members.iter().map(|(id, address)| (*id, Address::from(*address))).collect();
//!     admin::init(&initial, &ConnectOptions::default(), Duration::from_secs(60)).await?;
//!
//!     let version = first.put("greeting", "hello").await?;
//!
//!     first.crash(); // like SIGKILL
//!     let found = second.get("greeting").await?.ok_or("lost")?;
//!     assert_eq!((&found.value[..], found.version), (&b"hello"[..], version));
//!
//!     third.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! On loopback addresses members need no certificates. Anywhere else each has an
//! [identity](NodeConfig::identity), which the command `raftmap cert` makes. A node alone, without
//! [`join`](NodeOptions::join), is an embedded map with a log. [`local_cluster`] starts a whole cluster in
//! one process, for tests.
//!
//! # Calls
//!
//! A [`Node`] has them, and so has a [`Clerk`], which connects from outside.
//!
//! | call                                        | when it returns                                      | cost                 |
//! |---------------------------------------------|------------------------------------------------------|----------------------|
//! | [`put`](Clerk::put)                         | a majority has the value on disk                     | a write              |
//! | [`append`](Clerk::append)                   | the same, behind what was stored                     | a write              |
//! | [`delete`](Clerk::delete)                   | a majority has the removal on disk                   | a write              |
//! | [`compare_and_put`](Clerk::compare_and_put) | the same as `put`, if the key still had that version | a write              |
//! | [`add`](Clerk::add)                         | the same for a sum, added to once                    | a write              |
//! | [`commit`](Clerk::commit)                   | several changes are done together, or none           | a write              |
//! | [`transact`](Clerk::transact)               | the same for what was read, worked out and written   | reads and a write    |
//! | [`put_for`](Clerk::put_for)                 | the same as `put`, and the key goes by itself        | a write              |
//! | [`lock`](Lease::lock)                       | nobody else holds the lock                           | writes and reads     |
//! | [`get`](Clerk::get)                         | every write acknowledged before the call is in it    | a read               |
//! | [`get_many`](Clerk::get_many)               | the same, for many keys at one point in time         | a read               |
//! | [`scan`](Clerk::scan)                       | the same, for a page of up to 1 MiB                  | a read               |
//! | [`len`](Clerk::len)                         | the same, for the number of pairs                    | a read               |
//! | [`get_stale`](Clerk::get_stale)             | this clerk's own writes, perhaps not others' latest  | no disk, no majority |
//! | [`mirror`](Clerk::mirror)                   | a copy of the keys is whole, and stays up to date    | a read for each page |
//! | [`watch`](Clerk::watch)                     | each later change will be told, in order             | a read               |
//! | [`register`](Clerk::register)               | the key is there for as long as this process         | writes now and then  |
//!
//! - **A write** takes a message to the leader, one from there to each other member, and an `fdatasync` on a majority.
//!   Writes that come together share messages and syncs. Each is applied exactly once, also if it had to be retried.
//! - **A read** takes a message to the leader and a round of heartbeats, which reads share. It touches no disk.
//! - **A stale read** finds this clerk's own writes, except while no server that it is connected to has them.
//! - On the node that leads, the message to the leader is a function call.
//! - [`with_reads`](Clerk::with_reads) lets any member answer, [`within`](Clerk::within) keeps a clerk to a prefix, and
//!   `typed` (feature `json`) gives keys and values types.
//!
//! Each call ends by its [deadline](Clerk::with_deadline), five seconds unless you choose another one. After
//! an [`Error`] the call was definitely not done, with two exceptions: [`Error::Unknown`] has a [`Pending`],
//! which finds out without doing the write twice, and after [`Error::SessionExpired`] only the data can tell.
//!
//! # Members
//!
//! Members come and go while the cluster works. Each of these is done on one machine; a node with a new
//! data directory catches up from the others, and then votes.
//!
//! | to                                        | do                                                                     |
//! |-------------------------------------------|------------------------------------------------------------------------|
//! | replace a dead machine, or a dead disk    | start a [`Node`] as before, with a new data directory                  |
//! | add a member                              | start one that is told whom to [join](NodeOptions::join)               |
//! | exchange a living one                     | the same, [instead of](NodeOptions::replacing) the old one            |
//! | remove one                                | [`Clerk::remove_member`]                                               |
//! | move one to another address               | start it there with its directory, or with an empty one                |
//! | see how they do, and how many more may fail | [`Clerk::members`]                                                   |
//!
//! All of it needs members that speak protocol 2: see [`NodeOptions::max_protocol`]. Where one speaks 1 alone, members
//! stay who they are, and none may be started with an emptied directory: acknowledged writes could be lost.
//!
//! # Limits
//!
//! Everything is in memory, on every member. Keys have 1 byte to 4 KiB, values up to 1 MiB (see [`Limits`]).
//! A [`Transaction`] has up to 1,024 parts. A watch that falls behind the members' short history is told of
//! [a gap](Event::Gap).
//!
//! [`backup`] copies the map of a running cluster into one file, and reads such files. [`admin`] bootstraps a
//! cluster, and asks a single server for its status. [`restore`] begins a new cluster from backups, or from its members' data
//! directories. Each cluster has an id, [`ClusterUuid`], and a client never mixes two of them silently.
//!
//! The manual, in `docs/` of the repository, has every guarantee in full, and how to operate a cluster.

// Re-exported here, for its macros.
#[macro_use(sometimes)]
pub extern crate raftmap_storage as storage;

pub mod admin;
pub mod backup;
mod compat;
mod config;
mod local;
#[cfg(feature = "mapreduce")]
pub mod mapreduce;
#[cfg(feature = "redis")]
pub mod redis;
pub mod restore;
#[cfg(feature = "json")]
mod typed;

// The parts, for this project's own tests and fuzz targets; no promise is made about anything in them.
#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod clerk;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod kv;
#[cfg(feature = "json")]
#[doc(hidden)]
pub mod lines;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod wire;

pub use raftmap_net as net;

#[doc(hidden)]
pub use crate::clerk::error::chain;
pub use crate::clerk::error::{Error, Limit, Result};
pub use crate::clerk::{
    Attempt, Change, Clerk, Compared, ConnectError, ConnectOptions, DEFAULT_DEADLINE, Event, Lease, Lock,
    MemberError, Mirror, Pending, Reads, Registration, Update, View, Watch, Written,
};
#[doc(hidden)]
pub use crate::compat::*;
pub use crate::config::{
    ConfigError, Limits, MAX_RAFT_STATE_DEFAULT, MAX_RAFT_STATE_MIN, NodeConfig, Timing,
};
pub use crate::kv::{
    AbortReason, Aborted, Command, Condition, Keys, LimitError, Page, Pair, Reply, Scan, Transacted,
    Transaction, Versioned, WithTtl,
};
pub use crate::local::{free_addresses, local_cluster};
pub use crate::node::{Fault, Node, NodeOptions, OptionsError, Repair, StartError, StopReason};
pub use crate::raft::membership::configuration::{Address, AddressError, ClusterUuid, ClusterUuidError};
#[cfg(feature = "json")]
pub use crate::typed::{MapKey, TypedAttempt, TypedChange, TypedError, TypedMap, TypedMirror};
pub use crate::wire::client::{Metrics, NodeStatus};
pub use crate::wire::cluster::{BootstrapState, ClusterInfo};
pub use crate::wire::members::{MemberRole, MemberStatus, Members, NodeInfo};
pub use crate::wire::quota::Quota;

/// The manual's examples, compiled and run.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/embedding.md")]
#[doc = include_str!("../docs/calls.md")]
#[doc = include_str!("../docs/following.md")]
#[doc = include_str!("../docs/reads.md")]
#[cfg_attr(feature = "json", doc = include_str!("../docs/typed.md"))]
struct Manual;
