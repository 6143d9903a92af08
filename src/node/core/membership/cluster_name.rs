//! How an empty node takes the name of the cluster that it finds at its addresses.
//!
//! Members admit each other only under one cluster name. Certificates carry that name, so no handshake shows another. But all of a
//! user's nodes share the development identity, and their logs have names of their own: that of a private map, of a restored
//! backup, or of an earlier identity. An empty node that starts before its cluster cannot know which, and is told by a handshake.

use std::sync::Arc;

use raftmap_storage::types::ClusterId;

use super::Membership;
use super::admission::PeerAdmission;
use super::peers::PeerHandshake;
use crate::node::core::effects::MembershipEffects;
use crate::node::core::stop::StopReason;
use crate::raft::Raft;

impl PeerAdmission {
    /// The cluster name of a peer, if this node is to take it in place of its own.
    fn name_to_adopt(&self, contact: &PeerHandshake) -> Option<ClusterId> {
        // As for the cluster id, only what this node finds at its own addresses counts, and the first cluster keeps its place.
        let dialled = contact.dialled_address.as_ref()?;
        let is_listed =
            self.local.join.contains(dialled) || self.local.peers.get(&contact.id) == Some(dialled);
        let is_undecided = !self.log.has_log() && self.dialled_clusters.is_empty();

        // The name of an empty peer is as provisional as this node's.
        let theirs = contact.hello();
        let has_other_name = theirs.has_log() && theirs.cluster != self.local.hello.cluster;
        (is_listed && is_undecided && has_other_name).then_some(theirs.cluster)
    }
}

impl Membership {
    /// Takes the cluster name of a refused peer, if that is due. The next handshake with the peer then has the same name.
    pub(super) fn adopt_cluster_name(
        &mut self,
        contact: &PeerHandshake,
        raft: &Raft,
        host: &mut impl MembershipEffects,
    ) {
        // The admission learns of a first snapshot later than the core does.
        if raft.is_bootstrapped() {
            return;
        }
        let Some(name) = self.admission.name_to_adopt(contact) else { return };
        match host.rename_cluster(name) {
            Ok(true) => {
                tracing::info!(peer = %contact.id, %name, "this empty node takes the name of its peer's cluster")
            }
            // The next dial of the peer leads here again.
            Ok(false) => return,
            Err(why) => {
                self.fault = Some(StopReason::Storage(why));
                return;
            }
        }

        // A late initial member must write the same first entry as the others, and that has the name.
        self.bootstrap.cluster = name;
        let bootstrap_hash = self.bootstrap.hash();
        let hello = &mut Arc::make_mut(&mut self.admission_mut().local).hello;
        hello.cluster = name;
        if let Ok(hash) = bootstrap_hash {
            hello.bootstrap = hash;
        }

        self.record_dialled_cluster(contact, host);
        self.recheck_connections(host);
    }
}
