//! How an empty node takes the name of the cluster that it finds at its addresses.
//!
//! Members admit each other only if they have the same *cluster name*. The name is not the random cluster id, although
//! its type is `ClusterId`. Normally it comes from the certificate, so all nodes that can connect have the same name.
//!
//! The exception is the development identity, a default certificate that all of a user's nodes share. Their logs can
//! have names of their own: the name of a map that began as a [private map](crate::replica::machine::private), of a
//! restored backup, or of an earlier identity. An *empty* node, which has no log yet, cannot know that name if it
//! starts before its cluster. It therefore refuses the first handshake, adopts the name in that handshake, and is
//! admitted on the next attempt.

use raftmap_storage::types::ClusterId;

use super::Membership;
use super::admission::PeerAdmission;
use super::peers::PeerHandshake;
use crate::raft::Raft;
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::StopReason;

impl PeerAdmission {
    /// Returns the cluster name of a peer if this node should adopt that name, or `None` if the node keeps its own.
    fn name_to_adopt(&self, contact: &PeerHandshake) -> Option<ClusterId> {
        // Any stray node can call, so only a peer that was dialled at a configured address counts. The first cluster
        // found there wins.
        let dialled = contact.dialled_address.as_ref()?;
        let is_listed = self.local.join.contains(dialled);
        let is_undecided = !self.log.has_log() && !self.has_dialled_cluster();

        // The name of an empty peer is as provisional as this node's.
        let theirs = contact.hello();
        let has_other_name = theirs.has_log && theirs.cluster != self.local.hello.cluster;
        (is_listed && is_undecided && has_other_name).then_some(theirs.cluster)
    }
}

impl Membership {
    /// Adopts the cluster name of a refused peer, if this node is empty and has found its cluster in that peer. The
    /// next handshake with the peer then succeeds.
    pub(super) fn adopt_cluster_name(
        &mut self,
        contact: &PeerHandshake,
        raft: &Raft,
        effects: &mut impl MembershipEffects,
    ) {
        // Ask Raft directly, because the admission state learns of a first snapshot later.
        if raft.is_bootstrapped() {
            return;
        }
        let Some(name) = self.admission.name_to_adopt(contact) else { return };

        // Store the name in the data directory before any handshake reports it.
        match effects.rename_cluster(name) {
            Ok(true) => {
                tracing::info!(
                    peer = %contact.id,
                    %name,
                    "this empty node takes the name of its peer's cluster"
                )
            }
            // The disk may be full. The next dial of the peer tries again.
            Ok(false) => return,
            Err(why) => {
                self.fault = Some(StopReason::Storage(why));
                return;
            }
        }

        self.admission.hello_mut().cluster = name;

        // Remember the cluster, so that no other name is adopted, and drop the peers that have the old name.
        self.record_dialled_cluster(contact, effects);
        self.recheck_connections(effects);
    }
}
