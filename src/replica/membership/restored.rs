//! A *restored copy*: a data directory that `restore` has written, and on which `init` has not founded a cluster yet.
//!
//! A restore writes the log of a new cluster with one voter, which could elect itself at once. But the same backup may
//! have been restored on other machines too, or merely as a test beside a cluster that still works. The node cannot know,
//! so it leaves the decision to `init` (`admin::init_restored`), and does nothing until then:
//!
//! - Raft gets neither ticks nor messages, so the log stays as the restore left it, and no client is served.
//! - Handshakes and welcomes describe an empty node. So no client changes over to it, and no old member is fenced.
//! - It admits only peers without a log, as `init` needs them to confirm its address.
//!
//! `init` then sends one of two requests, and a node accepts only one:
//!
//! | request    | the node syncs                                | and then                                          |
//! |------------|-----------------------------------------------|---------------------------------------------------|
//! | `Found`    | the initial members, and then its own record  | adds them, like a node that has just bootstrapped |
//! | `SetAside` | [`RestoreStage::SetAside`] to its own record  | stops; its next start joins as an empty node      |
//!
//! `server::start::restored` decides at each start whether the node waits. A copy that needs no `init` still waits for three seconds,
//! and *listens*. If a member of another cluster dials it meanwhile, it has taken a member's address, and waits for `init` after all.
//! If its sources' cluster dials it only later, and has a leader, the copy is fenced.

use raftmap_storage::types::{DiskId, Index, NodeId};
use serde::{Deserialize, Serialize};

use super::files::{STATE_FILE_BYTES_MAX, StateFileWrite, append_hash, strip_magic_and_hash};
use super::{HANDSHAKE_REFUSAL_TTL_TICKS, HandshakeRefusalCause, Membership, PeerHandshake};
use crate::codec;
use crate::raft::Raft;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::StopReason;
use crate::wire::cluster::{ClusterInitRequest, RestoredCopy, RestoredCopyRequest};

/// The first bytes of `RAFTMAP-RESTORED`: its magic and its format version.
const RESTORED_FILE_MAGIC: &[u8] = b"RAFTREST\x01\0\0\0";

/// The ticks for which a copy listens (3 s). Some member of a working cluster dials a stopped one at least once a second.
const LISTENING_TICKS: u64 = 300;

/// A restored copy that does not serve yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingCopy {
    /// What the copy was restored from.
    pub record: RestoreRecord,
    /// Whether the copy needs no `init`, unless another cluster dials it.
    pub is_listening: bool,
}

/// The content of `RAFTMAP-RESTORED`, which a restore leaves in the directory that it has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// What the directory was restored from.
    pub copy: RestoredCopy,
    /// Whether the sources' cluster is known to have had only one member.
    pub was_alone: bool,
    /// The index at which the copy's log ends. The node has served if its log goes further.
    pub last_index: Index,
    /// What has been decided about the directory.
    pub stage: RestoreStage,
}

/// What a node does with a restored directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStage {
    /// The node needs no `init`, because `init` has run.
    Serve,
    /// The node waits for `init`, unless it is alone on loopback and takes nobody's place.
    AwaitInit,
    /// `init` has chosen another copy, so the node sets its files aside.
    SetAside {
        /// The cluster that is known to begin with the same data, if any. Once it has added the node, the files can go.
        duplicate_of: Option<ClusterUuid>,
    },
}

impl RestoreRecord {
    /// Encodes the file for the data directory whose id is `disk`.
    pub fn encode(&self, disk: DiskId) -> Vec<u8> {
        // A list of addresses is far below the size limit.
        let body = codec::encode(self, STATE_FILE_BYTES_MAX).unwrap_or_default();
        append_hash([RESTORED_FILE_MAGIC, &disk.0, &body].concat())
    }

    /// Decodes the file into the id of the data directory that it was written for, and its content. Returns `None` if
    /// the file is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<(DiskId, Self)> {
        let (disk, body) = strip_magic_and_hash(bytes, RESTORED_FILE_MAGIC)?.split_first_chunk()?;
        Some((DiskId(*disk), codec::decode(body, STATE_FILE_BYTES_MAX).ok()?))
    }
}

impl Membership {
    /// Returns whether this node holds a restored copy, and so serves nothing.
    pub fn holds_restored_copy(&self) -> bool {
        self.restored.is_some()
    }

    /// Tells the operator what a node that holds a restored copy waits for. Returns `None` for any other node.
    pub(super) fn describe_restored_copy(&self) -> Option<String> {
        let advice = match (self.restored.as_ref()?.is_listening, self.member_of_other_cluster()) {
            (_, Some(id)) => format!(
                "it has met node {id} of another cluster. If this node is a trial, serve it on a free loopback port instead. \
                 Otherwise stop the old cluster, start all new members, and run `admin::init` once"
            ),
            (true, None) => "it first checks for 3 s that no cluster uses its address".into(),
            (false, None) => "stop the old cluster, start all new members, and run `admin::init` once; to only look at the \
                              data, restore it as a private map"
                .into(),
        };
        Some(format!("node {} was restored, and serves nothing yet: {advice}", self.node_id()))
    }

    /// Logs what a restored copy waits for.
    pub(super) fn log_restored_copy(&self) {
        let Some((copy, advice)) = self.restored.as_ref().zip(self.describe_restored_copy()) else { return };
        if copy.is_listening {
            tracing::info!("{advice}");
        } else {
            tracing::warn!("{advice}");
        }
    }

    /// Returns a member of another cluster that this node has met within the last 20 s. The old cluster's members dial this node if
    /// it has taken the address of one.
    fn member_of_other_cluster(&self) -> Option<NodeId> {
        let causes = [HandshakeRefusalCause::OtherCluster, HandshakeRefusalCause::Uninvited];
        let mut peers = self.admission.peers.iter();
        let namesake =
            self.namesake_dialled_at.filter(|tick| self.now_tick < tick + HANDSHAKE_REFUSAL_TTL_TICKS);
        peers
            .find_map(|(id, peer)| causes.into_iter().any(|cause| peer.is_refused_for(cause)).then_some(id))
            .or(namesake.map(|_| self.node_id()))
    }

    /// Notes a dial by a process with this node's id. A trial is usually node 1, and so is the only voter of many a cluster.
    pub(super) fn on_dialled_by_namesake(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        // A restored copy has no log by its hello, so it does not take itself for another cluster.
        if contact.hello().has_log {
            self.namesake_dialled_at = Some(self.now_tick);
            self.fence_if_original_works(contact, effects);
        }
    }

    /// Lets a copy serve that has listened long enough, unless it has met another cluster.
    pub(super) fn end_listening_if_due(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        let Some(copy) = self.restored.as_mut().filter(|copy| copy.is_listening) else { return };
        if self.now_tick < LISTENING_TICKS || self.fault.is_some() {
            return;
        }

        copy.is_listening = false;
        match self.member_of_other_cluster() {
            Some(_) => self.log_restored_copy(),
            None => {
                self.has_listened = true;
                self.release_restored_copy(raft, effects);
            }
        }
    }

    /// Fences a copy that has listened in vain, if the refused handshake `contact` shows that it has taken a member's address.
    pub(super) fn fence_if_original_works(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        let original = self.admission.log.newest.restored_from_cluster_id();
        let is_original = original.is_some() && contact.hello().cluster_id() == original;

        // A member without a leader fences itself instead.
        let is_working_caller = contact.dialled_address.is_none() && contact.hello().has_leader;
        if self.has_listened && self.admission.is_only_voter() && is_original && is_working_caller {
            let why = format!(
                "node {} was restored from the cluster of node {}, which still works and has a member at this address; any \
                 write that this node has accepted is missing there",
                self.node_id(),
                contact.id
            );
            self.fence(&why, effects);
        }
    }

    /// Lets this node take part in Raft, and so serve its copy.
    fn release_restored_copy(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        self.restored = None;
        self.refresh_from_raft(raft, effects);

        // Raft has not been told of the connections so far.
        for contact in self.admission.peers.connected().cloned().collect::<Vec<_>>() {
            self.on_connected(contact, raft, effects);
        }
    }

    /// Carries out what `init` has decided about this node's restored copy. The decision is durable when this returns.
    ///
    /// # Errors
    /// Returns the reason why nothing was done.
    pub fn handle_restored_copy_request(
        &mut self,
        request: RestoredCopyRequest,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        let Some(WaitingCopy { record, .. }) = self.restored.clone().filter(|_| self.fault.is_none()) else {
            return Err(format!("node {} holds no restored copy that waits for init", self.node_id()));
        };

        match request {
            RestoredCopyRequest::Found(init) => self.found_on_restored_copy(init, record, raft, effects),
            RestoredCopyRequest::SetAside { disk, duplicate_of } => {
                let record = RestoreRecord { stage: RestoreStage::SetAside { duplicate_of }, ..record };
                self.set_restored_copy_aside(disk, record, effects)
            }
        }
    }

    /// Lets this node lead the restored cluster, and add the initial members of `init`.
    fn found_on_restored_copy(
        &mut self,
        init: ClusterInitRequest,
        record: RestoreRecord,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        let own = self.admission.incarnation();
        if !init.members.iter().any(|member| member.incarnation == own) {
            return Err(format!("node {} on disk {} is not among the members", own.id, own.disk));
        }

        // Raft would never add such a member, and the cluster would wait for it for ever.
        let mut ids = init.members.iter().map(|member| member.incarnation.id);
        if let Some(id) = ids.find(|id| raft.configuration().closed.contains(id)) {
            return Err(format!(
                "node {id} was removed from the old cluster: leave it out, and use `Clerk::allow_member` afterwards"
            ));
        }

        // The sources name no member that `init` could ask, but their cluster may have grown since.
        if record.was_alone && init.members.len() == 1 && self.now_tick < LISTENING_TICKS {
            return Err(format!("node {} first checks for 3 s that no cluster uses its address", own.id));
        }

        // `init` may not reach that member.
        if let Some(id) = self.member_of_other_cluster() {
            return Err(format!(
                "node {} has met node {id} of another cluster within the last 20 s: a trial needs no init, but a free \
                 loopback port; to replace that cluster, stop all its members",
                own.id
            ));
        }

        // After a crash, the first file alone shows that the cluster is founded.
        self.store_init_request(init, effects)?;
        let record = RestoreRecord { stage: RestoreStage::Serve, ..record };
        let stored = self.store_for_init(StateFileWrite::Restored(record), effects);

        tracing::info!("founding the restored cluster for `admin::init`");
        self.release_restored_copy(raft, effects);
        stored
    }

    /// Stores `record`, which says to set the files of the data directory `disk` aside, and stops this node.
    fn set_restored_copy_aside(
        &mut self,
        disk: DiskId,
        record: RestoreRecord,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        let own = self.admission.incarnation();
        if disk != own.disk {
            return Err(format!("node {} does not run on disk {disk}", own.id));
        }
        if self.quarantine.is_some() {
            return Err(format!(
                "node {} cannot set its copy aside, which would replace the files in {}/damaged: move that folder \
                 elsewhere, and restart the node",
                own.id, self.dir
            ));
        }

        self.store_for_init(StateFileWrite::Restored(record), effects)?;
        self.fault = Some(StopReason::GaveWay(format!(
            "init founds the restored cluster on another node: at its next start, node {} moves its copy to \
             {}/damaged, and joins that cluster",
            own.id, self.dir
        )));
        Ok(())
    }
}
