//! Recognizes the handshakes that *fence* this node: it exits, keeps its files, and does not start again while the file
//! `FENCED` exists.
//!
//! A node may start a new cluster, or lead alone, because no peer responds. A later handshake can prove that decision
//! wrong, and the node must then stop before it accepts more writes. Each such proof has a module:
//!
//! - [`successor`]: this node's cluster has been replaced by a cluster that was restored from it.
//! - [`sole_voter`]: this node leads alone, but is in fact one member of a larger cluster.
//! - [`second_bootstrap`]: this node has helped to start a new cluster, although the cluster already existed.
//!
//! The list is short on purpose. Any other foreign peer is only refused, because otherwise a stray process could stop a
//! working cluster.

mod second_bootstrap;
mod sole_voter;
mod successor;

use super::{HandshakeRefusal, PeerAdmission};
use crate::node::core::membership::peers::PeerHandshake;
use crate::wire::hello::{DiskIdPrefix, MemberHello};

impl PeerAdmission {
    /// Refuses a peer whose handshake, `contact`, proves that this node must stop. The caller acts on the refusal's
    /// cause.
    pub(super) fn check_not_fenced_by(&self, contact: &PeerHandshake) -> Result<(), HandshakeRefusal> {
        successor::check(self, contact)?;
        sole_voter::check_not_stale(self, contact)?;

        // Only a cluster that shares no history with this node can show that this node's log should never have begun.
        let is_unrelated =
            self.is_of_other_cluster(contact) && !successor::is_restored_from_us(self, contact);
        if is_unrelated {
            second_bootstrap::check(self, contact)?;
            sole_voter::check_not_member_elsewhere(self, contact)?;
        }
        Ok(())
    }

    /// Returns whether the peer's log is known to belong to another cluster.
    fn is_of_other_cluster(&self, contact: &PeerHandshake) -> bool {
        match self.is_same_cluster(contact) {
            Some(is_same) => !is_same,
            None => self.hello_shows_other_cluster(contact.hello()),
        }
    }

    /// Returns whether the peer's hello, the part of a handshake that every release sends, shows another cluster. This
    /// is the fallback for when the full cluster ids cannot be compared: a hello has only a few bits of the id, its
    /// *fingerprint*.
    fn hello_shows_other_cluster(&self, theirs: &MemberHello) -> bool {
        if !self.log.has_log() || theirs.cluster_id_fingerprint().is_none() {
            return false;
        }

        // The peer may know this cluster by its committed id, or by the id in the newest configuration.
        let own_ids = [self.log.cluster_id, self.log.newest.cluster_id()];
        let has_our_id = own_ids.into_iter().flatten().any(|id| theirs.matches_cluster_id(id));

        // A peer that knows this very data directory has been in one cluster with it, whatever its id.
        let knows_this_disk = theirs.receiver_disk() == Some(DiskIdPrefix::of(self.local.hello.disk));
        !has_our_id && !knows_this_disk
    }

    /// Returns whether this node has reached the peer by dialling a voter's address. A peer can claim any address in
    /// its handshake, so only this shows that the peer has taken a voter's place.
    fn was_dialled_at_voter_address(&self, contact: &PeerHandshake) -> bool {
        let Some(dialled) = &contact.dialled_address else { return false };

        // The `--join` addresses do not count, because they may stay on the command line after their members are gone.
        // The oldest log format records no addresses, so `--peers` stands in for them.
        let voters = self.log.newest.incoming_voters();
        voters.iter().any(|(id, voter)| voter.address.as_ref().or(self.local.peers.get(id)) == Some(dialled))
    }
}
