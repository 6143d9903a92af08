//! raftmap's storage layer. It keeps a node's durable state in a *data directory*: the write-ahead log (term, vote and
//! entries), snapshot files, and the tables of a large map.
//!
//! # What an application needs
//!
//! A map opens and maintains its data directory by itself, so an application meets only these items:
//!
//! | to                                        | use                                                 |
//! |-------------------------------------------|-----------------------------------------------------|
//! | tell why a map did not open               | [`OpenError`], with its [`Damage`]; [`StoreError`]  |
//! | check a data directory that is not open   | [`verify()`], on the real file system, [`os::OsFs`] |
//! | learn which process has a directory open  | [`in_use`]                                          |
//! | read the ids and log indexes in a status  | [`types::NodeId`], [`types::Index`], [`types::Term`] |
//!
//! # How a node uses the rest
//!
//! The rest is internal, and hidden from this documentation.
//!
//! The crate knows nothing of Raft's roles or of the network, and starts no threads. [`types`] holds the basic types
//! that the whole project shares. `FORMAT.md` in the crate's root specifies the on-disk format.
//!
//! The log is a sequence of checksummed *frames*, stored in preallocated files called *segments*. It is used like this:
//!
//! 1. [`open`] locks a data directory and recovers its log. It returns the writer, a [`Wal`], and the [`RecoveredLog`]
//!    state.
//! 2. [`Wal::push`] queues a batch of writes, and [`Wal::sync`] makes the queued batches durable.
//! 3. [`Wal::next_maintenance_job`] hands out background work, such as creating the next segment.
//! 4. A full segment becomes a read-only [`SealedSegment`], from which older entries are read back.
//!
//! [`verify()`] and [`dump`] inspect a directory that is not open.
//!
//! ```
//! use bytes::Bytes;
//! use raftmap_storage::types::{Batch, ClusterId, Entry, HardState, NodeId, Position, Term};
//! use raftmap_storage::{DataDirIdentity, WalOptions, os::OsFs};
//!
//! # let temp = tempfile::tempdir().unwrap();
//! # let dir = temp.path();
//! let identity = DataDirIdentity { cluster: ClusterId([7; 16]), node: NodeId(1) };
//! let options = WalOptions::new(Some(1 << 20), 64 * 1024);
//! let (mut wal, _) = raftmap_storage::open(OsFs, dir, identity, options)?;
//! let entry = Entry::new(Position::new(1, 1), Bytes::from_static(b"first"));
//! let hard_state = Some(HardState { term: Term(1), vote: None });
//! wal.push(1, Batch { hard_state, entries: vec![entry.clone()], ..Batch::default() })?;
//! assert_eq!(wal.sync()?.through, Some(1));
//! drop(wal); // as abruptly as a kill
//!
//! let (_, recovered) = raftmap_storage::open(OsFs, dir, identity, options)?;
//! assert_eq!(recovered.tail, [entry]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod aside;
#[doc(hidden)]
pub mod boots;
#[doc(hidden)]
#[macro_use]
pub mod marks;
mod error;
mod foreign;
#[doc(hidden)]
pub mod forgot;
#[doc(hidden)]
pub mod fs;
#[cfg(any(test, feature = "model"))]
#[doc(hidden)]
pub mod fuzz_targets;
mod held;
mod kind;
mod live_log;
mod lock_file;
mod lsn;
mod media;
mod mend;
#[cfg(any(test, feature = "model"))]
#[doc(hidden)]
pub mod model;
#[doc(hidden)]
pub mod names;
mod node_file;
mod options;
pub mod os;
#[doc(hidden)]
pub mod quota;
#[doc(hidden)]
pub mod random;
mod record;
mod recover;
mod salvage;
mod segment;
#[doc(hidden)]
pub mod snapshot;
mod state;
mod stop_mark;
#[doc(hidden)]
pub mod table;
#[cfg(test)]
mod tests;
pub mod types;
mod usage;
mod verify;
#[doc(hidden)]
pub mod view;
mod wal;

pub use error::{Damage, OpenError, StoreError};
pub use verify::{SegmentRole, VerifiedDirectorySummary, VerifiedLogFile, in_use, verify};

// Internals, public only for raftmap and its tests. They have no stability guarantee.
#[doc(hidden)]
pub use self::{
    aside::{DAMAGED, clear_aside, is_aside_kept, keep_aside, quarantine_log},
    error::{ADVICE, ReadError, advice_unless_explained, is_out_of_file_descriptors},
    foreign::{find_conflicting_foreign_file, has_log},
    kind::PathKind,
    live_log::read_live_log,
    lsn::Lsn,
    node_file::{DataDirIdentity, disk_of, read_data_dir_identity, read_earlier_format},
    options::{WalOptions, segment_bytes},
    recover::{InspectedLog, LogCheck, RecoveredLog, open, open_checking, open_keeping, rebind_if_unused},
    salvage::{ContiguousLogRun, SalvagedLog, salvage},
    segment::sealed::{SealedSegment, find},
    usage::{disk_capacity, free_space_for, measure_disk, stored_bytes},
    verify::{DumpLine, VerifiedTableFile, dump, verify_checking, verify_with_tables},
    wal::{
        DirGuard, SpaceReclaimOutcome, SpaceReclaimStep, Stats, Wal, WalCounters, WalMaintenanceJob,
        WalMaintenanceOutcome, WalSyncOutcome,
    },
};
