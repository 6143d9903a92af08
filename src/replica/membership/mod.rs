//! Decides which cluster this node belongs to, and which peers it talks to.
//!
//! Raft assumes that every peer belongs to the same cluster and never loses its log. Operators break these assumptions:
//! they wipe, copy and restore data directories, and mistype addresses. [`Membership`] stands between the network and
//! the Raft core, and keeps such mistakes from costing data. It does no I/O. The replica calls it on ticks and network
//! events, it acts through [`MembershipEffects`], and the simulator runs it unchanged.
//!
//! A node takes these steps:
//!
//! 1. *Admission*: the node exchanges handshakes with each peer, and refuses peers of other clusters (`admission`).
//! 2. *Bootstrap*: if the node is *empty*, which means that it has no log, `init` may ask it to write the first entries of
//!    a new log (`init`). The new cluster gets a [cluster id](crate::replica::membership::cluster_id).
//!    `init` also founds a cluster on a node that was restored from a backup (`restored`).
//! 3. *Join*: if a cluster exists, the node asks the leader to add it instead (`join`).
//! 4. If a peer proves that this node's log conflicts with the cluster's log, the node is *fenced*: it stops, keeps its
//!    files, and refuses to start again.
//!
//! Names in capitals, such as `CLUSTER`, are small state files beside the log (`files`). `docs/internals/membership.md`
//! has the whole design.
//!
//! # Where the methods are
//!
//! This file holds the state. The guards against an operator's mistakes keep theirs private, and `guards` carries out
//! their decisions. Most other submodules add the methods of one topic to [`Membership`]. The replica enters here:
//!
//! | submodule     | when it runs                                                       |
//! |---------------|--------------------------------------------------------------------|
//! | `start`       | once, to build the state from the settings and the state files     |
//! | `connections` | when the network reports a handshake, a message or a disconnect    |
//! | `tick`        | every 10 ms, to run the checks that are due                        |
//! | `refresh`     | after Raft has changed, to bring this node's handshake up to date  |
//! | `status`      | when someone asks whether this node serves, and what it waits for  |
//!
//! # The invariant
//!
//! Every acknowledged write belongs to one cluster id, and no node truncates, overwrites or deletes that write because
//! of another cluster or a second process of one member. A node that knows of an existing log therefore never
//! bootstraps, and a node in doubt stops and keeps its files.

mod addresses;
mod admin_requests;
mod admission;
mod cluster_file;
pub(crate) mod cluster_id;
mod cluster_name;
mod commit_mark;
mod connections;
pub mod files;
mod guards;
pub mod id_entry;
mod init;
mod join;
mod peer_errors;
pub(crate) mod peers;
mod records;
mod refresh;
mod repair;
mod resources;
pub mod restored;
pub(crate) mod revocation;
mod roster;
mod start;
mod status;
#[cfg(test)]
pub(crate) mod tests;
mod tick;
pub(crate) use std::sync::Arc;

use raftmap_storage::types::NodeId;

pub use self::addresses::AddressProbeResult;
use self::addresses::AddressProbeTracker;
use self::admission::SharedAdmission;
pub use self::admission::{HandshakeRefusal, LocalHandshake, PeerAdmission};
use self::cluster_file::ClusterFile;
use self::commit_mark::CommitMarkTracker;
pub use self::connections::PeerEvent;
use self::files::StateFileWrite;
pub use self::init::NewCluster;
use self::join::JoinState;
pub use self::join::{LeaderResponse, RequestToLeader};
pub use self::peers::{HandshakeRefusalCause, PeerHandshake};
use self::records::StoredRecords;
pub use self::repair::{MemberRecord, QuarantinedFiles, check_may_quarantine};
use self::restored::WaitingCopy;
use self::roster::Roster;
pub use self::start::{MembershipSettings, RecoveredMembership};
pub use self::status::NotServing;
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::StopReason;

/// The ticks after which a refusal expires unless another handshake renews it (20 s). This exceeds the longest pause
/// between two dials, which is 16 s.
const HANDSHAKE_REFUSAL_TTL_TICKS: u64 = 2_000;

/// The ticks between two attempts to write a state file on a full disk (1 s).
const CLUSTER_FILE_RETRY_TICKS: u64 = 100;

/// One node's state for admission, bootstrap and join.
#[derive(Debug)]
pub struct Membership {
    /// The state from which handshakes are built and checked, including what is known about each peer.
    admission: SharedAdmission,
    /// The data directory's path, for messages.
    dir: String,
    /// The ticks since this node started.
    now_tick: u64,
    /// The reason why this node must stop, once there is such a reason.
    fault: Option<StopReason>,

    // What the data directory says about the cluster.
    /// The file `CLUSTER`, which records that a cluster exists, and its id.
    cluster_file: ClusterFile,
    /// The files of a corrupt or stale log that were found set aside at startup, if any.
    quarantine: Option<QuarantinedFiles>,

    // Beginning a new cluster.
    /// The cluster that this node begins, if it is asked to.
    new_cluster: NewCluster,
    /// Whether this process has bootstrapped the log, with no other voter.
    bootstrapped_alone: bool,
    /// This node's [restored copy](restored), as long as it does not serve.
    restored: Option<WaitingCopy>,
    /// Whether this process serves a restored copy only because no other cluster has dialled it in time.
    has_listened: bool,
    /// The tick at which a member of a cluster has last dialled this node with this node's own id.
    namesake_dialled_at: Option<u64>,

    // Joining an existing cluster.
    /// This node's progress in joining its cluster.
    join: JoinState,

    // Guards against an operator's mistakes.
    /// The probes that find out which node answers at each member's address.
    addresses: AddressProbeTracker,
    /// The list of members that this node was started with.
    roster: Roster,
    /// The committed entries that this node protects from truncation after a restart.
    commit_marks: CommitMarkTracker,
    /// What this node has stored in order to notice a rollback.
    records: StoredRecords,
}

impl Membership {
    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.admission.local.hello.node
    }

    /// Returns the state from which the network answers handshakes.
    pub fn admission(&self) -> &Arc<PeerAdmission> {
        self.admission.as_arc()
    }

    /// Returns the reason why the node must stop, or `None` if it may keep running.
    pub fn stop_reason(&self) -> Option<&StopReason> {
        self.fault.as_ref()
    }

    /// Fences this node: stops it, and writes the file `FENCED`, which keeps it from starting again.
    pub fn fence(&mut self, why: &str, effects: &mut impl MembershipEffects) {
        if self.fault.is_some() {
            return;
        }

        // An operator reads the file as it is, whether the library, the command or Python has run the node.
        let stored = why
            .replace("`NodeOptions::join`", "the option `join`")
            .replace("`NodeConfig::peers`", "the list of peers");
        let outcome = match effects.store_state_file(StateFileWrite::Fenced(stored)) {
            Ok(()) => format!("it does not start again while {}/FENCED exists", self.dir),
            Err(_) => "the file FENCED could not be written, so do not start it again".into(),
        };
        self.fault = Some(StopReason::Fenced(format!(
            "{why}. This node is fenced: its log is kept, `raftmap::restore` can read it, and {outcome}"
        )));
    }
}
