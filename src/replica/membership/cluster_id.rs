//! How this node learns its cluster's id from the log or from a snapshot, and records it in the file `CLUSTER`.
//!
//! The *cluster id* is a random number that tells the logs of separately bootstrapped clusters apart. It is new at each
//! bootstrap and each restore from a backup.
//!
//! Where the log keeps the id depends on its configuration:
//!
//! - Every configuration with disk ids holds the id.
//! - A static configuration has no field for it. The log's first command holds the id instead, and is called the
//!   *id entry* (see [`id_entry`]).
//! - If a snapshot with static voters has replaced the id entry, the node takes the id from the leader's handshake.
//!
//! This module handles the last two cases. `CLUSTER` keeps the id across restarts and log compaction.
//!
//! # How the id travels
//!
//! 1. This module finds the id, and stores it in `cluster_file`, the content of `CLUSTER`.
//! 2. [`Membership::refresh_from_raft`] sets `admission.log.cluster_id`, which handshakes use. It takes the id from the
//!    committed configuration, or else from `cluster_file`.
//! 3. [`Membership::cluster_id`] returns that field, so its result changes only with the refresh.
//! 4. `Raft::set_cluster_id` passes the id to Raft, which keeps it when it replaces a static configuration.

use raftmap_storage::types::{Entry, NodeId};

use super::{Membership, id_entry};
use crate::kv::StateMachine;
use crate::raft::Raft;
use crate::raft::entry::command_body;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::effects::MembershipEffects;
use crate::wire::cluster::CommittedEntryFingerprint;

impl Membership {
    /// Returns the cluster id, or `None` until this node knows that the id is committed.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        self.admission.log.cluster_id
    }

    /// Inspects a committed command just before it is applied to `map`, in case it is the id entry.
    pub fn learn_cluster_id(
        &mut self,
        entry: &Entry,
        map: &StateMachine,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) {
        if self.cluster_id().is_some() {
            return;
        }
        let Some(body) = command_body(&entry.payload) else { return };
        let Some(id) = id_entry::cluster_id_in_command(map, &body) else { return };

        self.update_cluster_record(effects, |record| {
            record.id = Some(id);
            record.id_entry = Some(CommittedEntryFingerprint::of(entry));
        });
        self.refresh_from_raft(raft, effects);
        raft.set_cluster_id(self.cluster_id());
    }

    /// Updates the cluster id after a snapshot from `leader` has replaced the map. A snapshot at cluster version 1
    /// holds no cluster id, so this node adopts the id in the leader's handshake.
    pub fn adopt_snapshot_cluster_id(
        &mut self,
        leader: NodeId,
        map: &StateMachine,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let leader_cluster_id =
            self.admission.connected_peer(leader).and_then(|contact| contact.handshake.cluster_id());

        // Only the first command can be the id entry. If the snapshot has no command, that entry may yet arrive.
        let lacks_id = self.cluster_id().is_none() && raft.configuration().cluster_id().is_none();
        if lacks_id && leader_cluster_id.is_some() && !id_entry::has_applied_nothing(map) {
            self.update_cluster_record(effects, |record| record.id = leader_cluster_id);
        }

        self.refresh_from_raft(raft, effects);
        raft.set_cluster_id(self.cluster_id());
    }
}
