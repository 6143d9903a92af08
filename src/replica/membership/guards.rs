//! Connects the guards against an operator's mistakes to Raft and to the effects.
//!
//! The guards are `addresses` and `commit_mark`. Each keeps its state private, reads the
//! [admission state](super::PeerAdmission) as its view of the node, and returns a decision. This file carries the
//! decisions out: it starts probes, sends notes, writes state files and stops the node.

use std::net::SocketAddr;

use raftmap_storage::types::{Entry, NodeId, Term};

use super::addresses::AddressEvidence;
use super::commit_mark::COMMIT_FILE_WRITE_INTERVAL_TICKS;
use super::files::StateFileWrite;
use super::{AddressProbeResult, Membership};
use crate::raft::membership::configuration::Address;
use crate::raft::{EntryLookup, EvictedEntries, Incarnation, Message, Raft, RoleKind};
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::{StopReason, chain};
use crate::wire::addresses::{NodeAddresses, WrongAddress};
use crate::wire::cluster::CommittedEntryFingerprint;
use crate::wire::notes::PeerNote;

/// The addresses.
impl Membership {
    /// Returns what this node knows of who answers at each address.
    pub(super) fn address_evidence(&self) -> AddressEvidence<'_> {
        self.addresses.evidence(&self.admission)
    }

    /// Starts the probes that are due, and logs the addresses that have turned out wrong.
    pub(super) fn check_addresses(&mut self, effects: &mut impl MembershipEffects) {
        for address in self.addresses.check(&self.admission, self.now_tick) {
            effects.probe_address(address);
        }
    }

    /// Records the result of a probe, and checks all addresses again.
    pub fn on_probe_finished(
        &mut self,
        address: Address,
        responder: AddressProbeResult,
        effects: &mut impl MembershipEffects,
    ) {
        self.addresses.record_probe(address, responder, self.now_tick);
        self.check_addresses(effects);
    }

    /// Checks the addresses of a peer that has just connected.
    pub fn reprobe_peer(&mut self, peer: NodeId, effects: &mut impl MembershipEffects) {
        self.addresses.on_connected(peer, &self.admission, self.now_tick);
        self.check_addresses(effects);
    }

    /// Returns the addresses that were wrong at the latest check. This node gives them to no client.
    pub fn wrong_addresses(&self) -> &[WrongAddress] {
        self.addresses.wrong()
    }

    /// Reports this node's own addresses, and the wrong addresses that it has found.
    pub fn address_report(&self) -> NodeAddresses {
        self.address_evidence().report()
    }

    /// Returns the address to which clients are sent for a member, or `None` if no usable address is known. `listed` is
    /// the member's address in the configuration, and `configured` is its address on the command line.
    pub fn address_for_clients(
        &self,
        member: Incarnation,
        listed: Option<&Address>,
        configured: Option<&Address>,
    ) -> Option<Address> {
        self.address_evidence().address_for_clients(member, listed, configured)
    }

    /// Returns the socket address from which a peer is connected.
    pub fn socket_of(&self, peer: NodeId) -> Option<SocketAddr> {
        Some(self.admission.connected_peer(peer)?.socket)
    }
}

/// The commit marks.
impl Membership {
    /// Records that entries up to `last` were just applied, while this node is in `term`.
    pub fn advance_commit_mark(&mut self, last: &Entry, term: Term) {
        self.commit_marks.on_applied(last, term);
    }

    /// Writes the latest mark to `COMMIT`, if a periodic write is due.
    pub(super) fn maybe_store_commit_mark(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        if self.now_tick.is_multiple_of(COMMIT_FILE_WRITE_INTERVAL_TICKS) {
            self.store_commit_mark(false, raft, effects);
        }
    }

    /// Marks the last of the committed `entries` that is on this node's disk, if this node is a leader with other voters.
    /// Call this before their writes are acknowledged, and without entries after each sync.
    #[inline]
    pub fn mark_acknowledged(
        &mut self,
        entries: &[Entry],
        raft: &Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let state = raft.soft_state();
        if state.role == RoleKind::Leader
            && raft.configuration().members.len() > 1
            && let Some(mark) = self.commit_marks.take_acknowledged(entries, state.term, raft.durable_index())
        {
            let _nothing_depends_on_it = effects.store_state_file(StateFileWrite::Acknowledged(mark));
        }
    }

    /// Writes and syncs `COMMIT` at a graceful shutdown, and writes what is known of the other members.
    pub fn sync_commit_mark(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        self.store_commit_mark(true, raft, effects);
        self.store_witnessed(raft, effects);
    }

    /// Writes the latest durable mark to `COMMIT`. Without `sync`, a mark that the file already has is skipped.
    fn store_commit_mark(&mut self, sync: bool, raft: &Raft, effects: &mut impl MembershipEffects) {
        if let Some(mark) = self.commit_marks.take_due(sync, raft.durable_index()) {
            let _nothing_depends_on_it = effects.store_state_file(StateFileWrite::Commit { mark, sync });
        }
    }

    /// Asks a peer to confirm the mark. Returns whether this node needs the response before it follows that peer.
    pub fn request_commit_mark_confirmation(
        &self,
        peer: NodeId,
        effects: &mut impl MembershipEffects,
    ) -> bool {
        let Some(mark) = self.commit_marks.unconfirmed_by(peer, &self.admission) else { return false };
        effects.send_peer_control_message(peer, PeerNote::CompareMark(mark));
        true
    }

    /// Returns `message` for Raft to process, or `None` if it comes from a leader that has yet to confirm the mark.
    /// Such a leader is asked for its confirmation.
    pub(super) fn hold_until_confirmed(
        &mut self,
        from: Incarnation,
        message: Message,
        effects: &mut impl MembershipEffects,
    ) -> Option<Message> {
        if !self.commit_marks.must_hold(from.id, &message, &self.admission) {
            return Some(message);
        }

        self.request_commit_mark_confirmation(from.id, effects);
        self.commit_marks.hold(from, message);
        None
    }

    /// Responds to the peers that have asked this node to confirm their marks. `evicted` reads the entries that are no
    /// longer in memory. A peer whose entry is still being read gets its response from a later call.
    pub fn confirm_commit_marks(
        &mut self,
        raft: &Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        let asked = self.admission.peers.iter().filter_map(|(id, peer)| Some((id, peer.mark_to_compare?)));
        for (peer, mark) in asked.collect::<Vec<_>>() {
            let is_absent = match raft.look_up_entry(mark.position, evicted) {
                Ok(EntryLookup::Reading) => continue,
                Ok(EntryLookup::Entry(checksum)) => checksum != mark.checksum,
                Ok(EntryLookup::Absent) => true,
                // The entry is gone. This answer is no proof: it lets the peer be sent the whole map.
                Ok(EntryLookup::Compacted) => false,
                Err(error) => {
                    self.fault = Some(StopReason::Storage(chain(&error)));
                    return;
                }
            };

            let state = raft.soft_state();
            let leader_term = (state.role == RoleKind::Leader).then_some(state.term);
            self.admission.peer_mut(peer).mark_to_compare = None;
            effects.send_peer_control_message(peer, PeerNote::MarkCompared { mark, is_absent, leader_term });
        }
    }

    /// Handles a peer's confirmation that its log has the entry of `mark`, and passes the peer's held append to Raft.
    pub(super) fn on_commit_mark_confirmed(
        &mut self,
        peer: NodeId,
        mark: CommittedEntryFingerprint,
        raft: &mut Raft,
    ) {
        if self.commit_marks.unconfirmed_by(peer, &self.admission) != Some(mark) {
            return;
        }

        self.admission.peer_mut(peer).has_confirmed_mark = true;
        let held = self.commit_marks.take_held(peer);
        if let Some((from, message)) = held {
            raft.step(from, message);
        }
    }

    /// Handles the response that the leader of `term` lacks the entry of `mark`, by fencing this node.
    pub(super) fn on_commit_mark_contradicted(
        &mut self,
        leader: NodeId,
        term: Term,
        mark: CommittedEntryFingerprint,
        effects: &mut impl MembershipEffects,
    ) {
        if let Some(why) = self.commit_marks.reason_to_fence(leader, term, mark, &self.admission) {
            self.fence(&why, effects);
        }
    }
}
