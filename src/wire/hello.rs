//! The hello: the first message on every connection between members.
//!
//! When two members connect, each sends a [`MemberHello`] after its [protocol and release](super::protocol). That exchange
//! is the *handshake*. From the hello, the receiver decides whether the sender belongs to the same cluster, and whether
//! either side runs on a wrong or copied data directory. A member sends its hello again, in a [note](super::notes), whenever
//! it has changed.
//!
//! # Terms
//!
//! - A data directory is known by its disk id (see `replica::membership::peers`).
//! - A cluster has two identities. Its *name* (the field `cluster`, despite the type `ClusterId`) comes from its first
//!   certificate authority. Its cluster id (a `ClusterUuid`, see `replica::membership::cluster_id`) is drawn at random at
//!   each bootstrap and restore. A log of cluster version 1 may have none.

use std::fmt;

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, DiskId, NodeId, Position};
use serde::{Deserialize, Serialize};

use super::protocol::{decode_hello, encode_hello};
use super::{WireError, tagged};
use crate::codec::fields::tagged_fields;
use crate::codec::text;
use crate::raft::membership::configuration::{Address, ClusterUuid};

/// The maximum size in bytes of a hello, or of a note between members.
pub(super) const MEMBER_HELLO_BYTES_MAX: usize = 64 * 1024;

/// The message with which a member introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberHello {
    /// The name of the sender's cluster, which is the id of its first certificate authority. This is not the random
    /// cluster id.
    pub cluster: ClusterId,
    /// The sender's node id, which must match its certificate.
    pub node: NodeId,
    /// The id of the sender's data directory.
    pub disk: DiskId,
    /// The boot counter: how many times the sender has been started from that directory.
    pub boot: u64,
    /// The sender's process.
    pub process: NodeProcess,
    /// The bytes of memory that the sender may use, if it knows of a limit.
    pub memory: Option<u64>,
    /// Whether the sender gives up leadership whenever it is elected.
    pub declines_leadership: bool,
    /// Whether the sender's log has an entry.
    pub has_log: bool,
    /// The BLAKE3 hash of the settings of the log's first entry, the bootstrap entry. It tells apart logs without an id.
    pub bootstrap: [u8; 32],
    /// Those settings (members and limits) as text, so that an error can show both sides of a mismatch.
    pub settings_text: String,
    /// The cluster id and where the sender's log stores it, once the sender knows that the id is committed.
    pub cluster_id: Option<(ClusterUuid, ClusterIdLocation)>,
    /// The cluster id in the newest configuration that the sender can no longer roll back. `None` if its log is empty, or
    /// still has cluster version 1.
    pub configured_id: Option<ClusterUuid>,
    /// The id of the cluster from which the sender's cluster was restored, if any.
    pub parent_id: Option<ClusterUuid>,
    /// The log position of the sender's newest committed configuration. `None` unless that configuration has more than
    /// one voter.
    pub multi_voter_configuration: Option<Position>,
    /// What the sender knows of the receiver.
    pub receiver: ReceiverInfo,
    /// Whether the sender knew a leader when it dialled or answered.
    pub has_leader: bool,
}

tagged_fields!(MemberHello {
    1 => cluster: ClusterId,
    2 => node: NodeId,
    3 => disk: DiskId,
    4 => boot: u64,
    5 => process: NodeProcess,
    6 => memory: Option<u64> = None,
    7 => declines_leadership: bool = false,
    8 => has_log: bool = false,
    9 => bootstrap: [u8; 32] = [0; 32],
    #[serde(with = "text")]
    10 => settings_text: String = String::new(),
    11 => cluster_id: Option<(ClusterUuid, ClusterIdLocation)> = None,
    12 => configured_id: Option<ClusterUuid> = None,
    13 => parent_id: Option<ClusterUuid> = None,
    14 => multi_voter_configuration: Option<Position> = None,
    #[serde(with = "tagged")]
    15 => receiver: ReceiverInfo = ReceiverInfo::default(),
    16 => has_leader: bool = false,
});

/// Identifies one run of a node, from its start to its stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProcess {
    /// A number drawn at random at each start. It tells apart two nodes that run on a data directory and on its copy,
    /// which have the same disk id and boot counter.
    pub id: u64,
    /// The address that the node advertises.
    pub address: Address,
}

/// Where a log stores the cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterIdLocation {
    /// In an ordinary log entry. This is the place at cluster version 1, whose configuration has no id.
    Entry,
    /// In the configuration, from cluster version 2 on.
    Configuration,
    /// In a configuration whose leader drew a new id, unaware of the id in an entry from cluster version 1. A leader of
    /// release 0.2.0 did that.
    Replacement,
}

/// What the sender of a hello knows about the receiver's node id. The receiver compares this with its own state, and so
/// learns whether it has been replaced or duplicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReceiverInfo {
    /// The id of the receiver's data directory in the sender's newest configuration, if that names the receiver.
    pub disk: Option<DiskId>,
    /// The data directory by which the sender knows the receiver: `disk`, or else the one with which the receiver last
    /// connected. A configuration of cluster version 1 names no directories.
    pub known_disk: Option<DiskId>,
    /// The receiver's address in the sender's newest configuration.
    pub address: Option<Address>,
    /// A process that is already connected to the sender under the receiver's node id, but from another socket address,
    /// and the id of its data directory.
    pub connected: Option<(NodeProcess, DiskId)>,
}

tagged_fields!(ReceiverInfo {
    1 => disk: Option<DiskId> = None,
    2 => known_disk: Option<DiskId> = None,
    3 => address: Option<Address> = None,
    4 => connected: Option<(NodeProcess, DiskId)> = None,
});

/// A prefix of a data directory's random id ([`DiskId`]), long enough to name the directory in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdPrefix(u32);

impl DiskIdPrefix {
    /// Returns the first four bytes of `disk`.
    pub fn of(disk: DiskId) -> Self {
        let [first, second, third, fourth, ..] = disk.0;
        Self(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for DiskIdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl MemberHello {
    /// Creates a hello that says only who its sender is.
    pub fn new(cluster: ClusterId, node: NodeId, disk: DiskId, boot: u64, process: NodeProcess) -> Self {
        Self {
            cluster,
            node,
            disk,
            boot,
            process,
            memory: None,
            declines_leadership: false,
            has_log: false,
            bootstrap: [0; 32],
            settings_text: String::new(),
            cluster_id: None,
            configured_id: None,
            parent_id: None,
            multi_voter_configuration: None,
            receiver: ReceiverInfo::default(),
            has_leader: false,
        }
    }

    /// Returns the sender's committed cluster id, or `None` if it knows of none.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster_id.map(|(id, _)| id)
    }

    /// Encodes the hello.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        encode_hello("hello", self, MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes a hello. Fails with [`WireError::OtherProtocol`] if its sender has another protocol.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        decode_hello("hello", bytes, MEMBER_HELLO_BYTES_MAX)
    }

    /// Checks a peer's hello, `theirs`, against this node's. The peer must be the node `authenticated` that its
    /// certificate names, and have the same cluster name. The error describes the difference, with this node's value first.
    pub fn check_compatible(&self, theirs: &Self, authenticated: NodeId) -> Result<(), String> {
        if theirs.node != authenticated {
            return Err(format!("certificate of node {authenticated}, hello of node {}", theirs.node));
        }

        if theirs.cluster != self.cluster {
            return Err(format!(
                "we are cluster {}, node {} is of {}",
                self.cluster, theirs.node, theirs.cluster
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> MemberHello {
        let process = NodeProcess { id: 1, address: "a:1".parse().unwrap() };
        MemberHello::new(ClusterId([1; 16]), NodeId(2), DiskId([2; 16]), 1, process)
    }

    #[track_caller]
    fn check_refused(change: impl FnOnce(&mut MemberHello), text: &[&str]) {
        let mut theirs = hello();
        change(&mut theirs);
        let refusal = hello().check_compatible(&theirs, NodeId(2)).expect_err("the hello differs");
        assert!(text.iter().all(|word| refusal.contains(word)), "{refusal}");
    }

    #[test]
    fn an_incompatible_hello_is_refused_with_the_values_of_both_sides() {
        assert_eq!(hello().check_compatible(&hello(), NodeId(2)), Ok(()));
        check_refused(|theirs| theirs.node = NodeId(3), &["certificate of node 2", "hello of node 3"]);
        check_refused(|theirs| theirs.cluster = ClusterId([9; 16]), &["0101", "0909"]);
    }
}
