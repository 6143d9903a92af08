//! The run of a private map: all that its replica does and a member's does not.
//!
//! A *private map* is a map without a network, which [`Node::open`](crate::Node::open) opens. A *run* is the time from
//! opening the map to closing it. [`PrivateRun`] holds its state, in three parts:
//!
//! - It keeps its [`sessions`] from expiring.
//! - It begins by removing what earlier runs have left ([`cleanup`]).
//! - It *defers* snapshots and merges until its first write, and [finishes](crate::replica::tables) them before it ends.
//!   Otherwise short runs would begin that work again and again. For example, a command that only reads a key starts no
//!   merge, even if one is due. The next command that writes starts the merge, and finishes it before it exits.
//!
//! The host of a [shared map](crate::hosting::sharing) *hands over* to another process when it closes. The others keep
//! writing meanwhile, so the host finishes only the work on the entries that its log had when it began to hand over.

pub(crate) mod cleanup;
mod sessions;

use raftmap_storage::types::Index;

use self::cleanup::StartupCleanup;
use super::Replica;
use super::time::log_clock::TimeEntryPolicy;
use crate::kv::LogTime;

/// Whether a replica runs a member or a private map, with the state that only the latter has.
#[derive(Debug)]
pub(super) enum RunKind {
    /// The node has a network.
    Member,
    Private(PrivateRun),
}

/// The state of one run of a private map.
#[derive(Debug)]
pub struct PrivateRun {
    /// Every session was last used at this log time or later. `None` until this run's first entry.
    sessions_renewed_at: Option<LogTime>,
    /// Whether other processes use the map too. Its sessions then expire, because a guest may die while the host goes on.
    is_shared: bool,
    /// `Some` while the run removes the sessions and keys that earlier runs have left.
    cleanup: Option<StartupCleanup>,
    /// Whether snapshots and merges are deferred.
    is_deferring_work: bool,
    /// The last index of the log when the host began to hand over. `None` if it is not handing over.
    hands_over_at: Option<Index>,
}

impl PrivateRun {
    /// Returns the run of a map that one process has to itself.
    pub(crate) fn new() -> Self {
        Self {
            sessions_renewed_at: None,
            is_shared: false,
            cleanup: Some(StartupCleanup::default()),
            is_deferring_work: true,
            hands_over_at: None,
        }
    }

    /// Makes this the run of a shared map. `keeps_clients` says that the sessions and leases in the map may belong to
    /// processes that still run.
    pub fn share(&mut self, keeps_clients: bool) {
        self.is_shared = true;
        self.cleanup.get_or_insert_default().keeps_clients = keeps_clients;
    }

    /// Makes the cleanup leave every lease to its TTL, for this run and all later ones.
    pub fn spare_earlier_leases(&mut self) {
        self.cleanup.get_or_insert_default().spares_leases = true;
    }
}

impl RunKind {
    #[inline]
    pub(super) fn private(&self) -> Option<&PrivateRun> {
        match self {
            Self::Private(run) => Some(run),
            Self::Member => None,
        }
    }

    #[inline]
    pub(super) fn private_mut(&mut self) -> Option<&mut PrivateRun> {
        match self {
            Self::Private(run) => Some(run),
            Self::Member => None,
        }
    }

    /// Returns whether no client can outlive this node: the map is private, and not shared.
    pub(super) fn clients_end_with_node(&self) -> bool {
        self.private().is_some_and(|run| !run.is_shared)
    }

    /// Returns whether snapshots and merges are deferred.
    #[inline]
    pub(super) fn is_deferring_work(&self) -> bool {
        self.private().is_some_and(|run| run.is_deferring_work)
    }

    /// Allows snapshots and merges, because the run has written, or cannot continue without them.
    #[inline]
    pub(super) fn allow_work(&mut self) {
        if let Self::Private(run) = self {
            run.is_deferring_work = false;
        }
    }

    /// Records that a host begins to hand over while its log ends at `last`. Only the first call counts.
    pub(super) fn begin_hand_over(&mut self, last: Index) {
        if let Self::Private(run) = self {
            run.hands_over_at.get_or_insert(last);
        }
    }

    /// Returns the last index of the log when the host began to hand over, if it has.
    #[inline]
    pub(super) fn hands_over_at(&self) -> Option<Index> {
        self.private()?.hands_over_at
    }

    /// Returns whether a host has begun to hand over. Snapshots and merges then run at full speed, even if that slows
    /// writes.
    #[inline]
    pub(super) fn is_handing_over(&self) -> bool {
        self.hands_over_at().is_some()
    }
}

impl Replica {
    /// Makes this the replica of a private map. Must be called before the first input.
    pub fn start_as_private_map(&mut self, run: PrivateRun) {
        self.expiry.policy = TimeEntryPolicy { expires_sessions: run.is_shared, writes_log_time: false };
        self.tables.inherit_tables();
        self.run = RunKind::Private(run);
    }
}
