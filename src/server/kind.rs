//! The kinds of node: a member of a cluster, or one of three ways to run a private map.
//!
//! All kinds have the same log, replica and client. [`NodeKind`] says where their threads, files and limits differ.

use std::time::Duration;

use super::io::worker::ThreadStartPolicy;

use super::config::PRIVATE_MAP_MEMORY_MIN;
use super::open_options::OpenOptions;
use crate::kv::ReadSnapshotLimits;
use crate::replica::sizes::MEMBER_MEMORY_MIN;

/// What a node is run for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NodeKind {
    /// A member of a cluster, which has a network.
    Member,
    /// A private map that its process has to itself.
    Owner(PrivateOpen),
    /// A private map that its process also serves to [guests](crate::hosting::sharing).
    Host(PrivateOpen),
    /// A private map that is only read. Its writes to files stay in memory.
    ReadOnly(PrivateOpen),
}

/// Who opens a private map, and in what circumstances.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrivateOpen {
    /// Whether it is the `raftmap` command, which must never keep a program out of its directory.
    pub(crate) is_command: bool,
    /// Whether the sessions and leases in the map must be kept, because other running processes may hold them.
    pub(crate) keeps_clients: bool,
    /// How long the open waits for the directory. `None` for the default.
    pub(crate) lock_timeout: Option<Duration>,
}

impl NodeKind {
    /// Returns the kind of node that runs a private map with these options.
    pub(crate) fn of_private_map(options: &OpenOptions) -> Self {
        let open = PrivateOpen {
            is_command: options.command_timeout.is_some(),
            keeps_clients: false,
            lock_timeout: options.lock_timeout,
        };
        if options.is_read_only {
            Self::ReadOnly(open)
        } else if options.is_shared {
            Self::Host(open)
        } else {
            Self::Owner(open)
        }
    }

    /// Returns who opens the private map, or `None` for a member.
    pub(crate) fn private_open(self) -> Option<PrivateOpen> {
        match self {
            Self::Member => None,
            Self::Owner(open) | Self::Host(open) | Self::ReadOnly(open) => Some(open),
        }
    }

    /// Sets [`PrivateOpen::keeps_clients`] for a private map.
    pub(crate) fn set_keeps_clients(&mut self, keeps_clients: bool) {
        match self {
            Self::Member => {}
            Self::Owner(open) | Self::Host(open) | Self::ReadOnly(open) => open.keeps_clients = keeps_clients,
        }
    }

    pub(crate) fn is_member(self) -> bool {
        matches!(self, Self::Member)
    }

    /// Returns whether the node runs a private map, in any of the three ways.
    pub(crate) fn is_private(self) -> bool {
        !self.is_member()
    }

    pub(crate) fn is_host(self) -> bool {
        matches!(self, Self::Host(_))
    }

    /// Returns whether the node listens on a socket, for which it needs a thread.
    pub(crate) fn has_socket(self) -> bool {
        self.is_member() || self.is_host()
    }

    /// Returns when the node's background threads run: all the time for a member, and only while they have work for a
    /// private map.
    pub(crate) fn thread_policy(self) -> ThreadStartPolicy {
        if self.is_member() { ThreadStartPolicy::Permanent } else { ThreadStartPolicy::OnDemand }
    }

    /// Returns the least memory that the node can be given, in bytes.
    pub(crate) fn memory_min(self) -> u64 {
        if self.is_member() { MEMBER_MEMORY_MIN } else { PRIVATE_MAP_MEMORY_MIN }
    }

    /// Returns the node's limits on read snapshots, given those of a member.
    pub(crate) fn read_snapshot_limits(self, usual: ReadSnapshotLimits) -> ReadSnapshotLimits {
        match self {
            Self::Member => usual,
            Self::Host(_) => ReadSnapshotLimits { limits_kept_bytes: false, ..usual },
            // The only client is in the same process, and decides how long it holds them.
            Self::Owner(_) | Self::ReadOnly(_) => usual.without_expiry(),
        }
    }
}
