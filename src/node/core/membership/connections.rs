//! Handles what the network reports about peers: handshakes, notes and disconnects.
//!
//! The network checks each handshake against its own copy of the [admission state](super::admission), and reports the
//! result as a [`PeerEvent`]. That copy may be out of date, so a connection takes these steps:
//!
//! 1. The network admits the peer, and reports [`PeerEvent::Connected`].
//! 2. This module checks the handshake again against the current state, and closes the connection if the check fails.
//! 3. It records the peer's data directory in the file `PEERS`, and tells Raft that the peer is connected.
//! 4. Whenever either side's state changes, that side sends a new handshake as a *note*, a message outside of Raft, and
//!    the check is repeated.
//!
//! A refusal is evidence too. Its [cause](HandshakeRefusalCause) decides what this node does:
//!
//! | cause               | what the handshake has shown                      | this node               |
//! |---------------------|---------------------------------------------------|-------------------------|
//! | `Incompatible`      | the peer has other versions or settings           | carries on              |
//! | `OtherCluster`      | the peer belongs to another cluster               | logs an error           |
//! | `Uninvited`         | a cluster exists that omits this empty node       | never bootstraps        |
//! | `SecondProcess`     | the peer is connected to a copy of this node      | is suspended            |
//! | `Suspended`         | nothing; another peer has reported such a copy    | stays suspended         |
//! | `Indistinguishable` | a second cluster exists, and looks like this one  | stops                   |
//! | `Successor`         | the peer's cluster was restored from this cluster | is fenced if leaderless |
//! | `Fenced`            | this node's own log is wrong                      | is fenced               |
//!
//! # Terms
//!
//! - A `contact` is a peer's handshake with its connection. A handshake consists of a *hello*, which every release
//!   sends, and an *extension*, which releases from 0.3.0 on add.
//! - The *peer table*, `admission.peers`, has one [`Peer`] record for each node id. `peer_mut` changes a record, and
//!   the network gets the change at the next `refresh_from_raft`.
//! - Some function names call a note a *control message*.
//! - A *caller* is a peer that has opened the connection, as opposed to a peer that this node has dialled.
//! - A node is *suspended* while another process runs from a copy of its data directory. It takes no part in Raft.
//! - A *fenced* node stops, keeps its files, and refuses to start again.
//! - A *mark* is an entry that a restarted node knows to be committed. The node follows a leader only once that leader
//!   has confirmed that it has the entry ([`commit_mark`](super::commit_mark)).
//! - A *tick* is 10 ms.

use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::{HandshakeRefusal, HandshakeRefusalCause, legacy};
use super::files::{PeerStartRecord, StateFileWrite};
use super::peers::{ConnectionState, Peer, PeerHandshake, RecordedRefusal};
use crate::node::core::effects::MembershipEffects;
use crate::node::core::stop::StopReason;
use crate::raft::membership::configuration::Address;
use crate::raft::{EvictedEntries, Incarnation, Message, Raft};
use crate::wire::handshake::PeerNote;
use crate::wire::table_report::MemberTableReport;

/// The ticks after which a refusal expires unless another handshake renews it (20 s). This exceeds the longest pause
/// between two dials, which is 16 s.
const HANDSHAKE_REFUSAL_TTL_TICKS: u64 = 2_000;

/// The ticks before the same error about one peer is logged again (1 min).
const PEER_ERROR_LOG_INTERVAL_TICKS: u64 = 6_000;

/// What the network reports about a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// Both sides have admitted each other. The peer's messages follow.
    Connected(PeerHandshake),
    /// The network has refused this handshake, based on its copy of the admission state.
    Refused(PeerHandshake, HandshakeRefusal),
    /// This node has dialled a peer that it would admit. A connection may follow.
    Dialled(PeerHandshake),
    /// A node has answered at this *seed* address, an address from the command line that is dialled whichever node is
    /// there. If the node sent a handshake, the event for that handshake came first.
    SeedAnswered(Address),
    /// A node with this node's own id has answered at this seed address.
    SeedAnsweredWithOwnId(Address),
    /// The connection to this peer has ended.
    Disconnected(NodeId),
    /// A connected peer has sent a note.
    Note(NodeId, PeerNote),
}

impl Membership {
    /// Handles an event from the network.
    pub fn on_peer_event(
        &mut self,
        event: PeerEvent,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        // Any handshake, admitted or not, may reveal that another cluster was restored beside this one.
        if let PeerEvent::Connected(contact) | PeerEvent::Refused(contact, _) | PeerEvent::Dialled(contact) =
            &event
        {
            self.record_separately_restored_cluster(contact);
        }

        match event {
            PeerEvent::Dialled(contact) => self.record_dialled_cluster(&contact, effects),
            PeerEvent::SeedAnswered(address) => self.on_seed_answered(&address),
            PeerEvent::SeedAnsweredWithOwnId(address) => self.probe_same_id_seed(address, effects),
            PeerEvent::Connected(contact) => self.on_connected(contact, raft, effects),
            PeerEvent::Refused(contact, refusal) => {
                self.on_handshake_refused(&contact, refusal, effects);
                // A node without a log may take over the peer's cluster name, so that the next handshake succeeds.
                self.adopt_cluster_name(&contact, raft, effects);
            }
            PeerEvent::Disconnected(id) if self.admission.connected_peer(id).is_some() => {
                self.peer_mut(id).connection = ConnectionState::Down;
            }
            PeerEvent::Disconnected(_) => {}
            PeerEvent::Note(id, note) => self.on_peer_control_message(id, note, raft, evicted, effects),
        }

        // The event may have settled whether this node bootstraps, or whether a restored node serves.
        self.apply_bootstrap_decision(raft, effects);
        self.resolve_restored_sibling_conflicts(raft, effects);
        self.refresh_from_raft(raft, effects);
    }

    /// Returns `message` if it may be passed to Raft now, or `None` if it is dropped or held back.
    pub fn filter_message(
        &mut self,
        from: Incarnation,
        message: Message,
        effects: &mut impl MembershipEffects,
    ) -> Option<Message> {
        if self.accepts_messages_from(from.id) {
            // After a restart, a leader's messages are held back until that leader has confirmed this node's mark.
            self.hold_until_confirmed(from, message, effects)
        } else {
            None
        }
    }

    /// Returns whether messages from `peer` are accepted. They are dropped while this node is suspended, and after this
    /// node has closed the connection.
    pub fn accepts_messages_from(&self, peer: NodeId) -> bool {
        if self.is_suspended_as_duplicate {
            return false;
        }

        match self.admission.peers.get(peer) {
            Some(peer) => peer.connection != ConnectionState::ClosedByUs,
            None => true,
        }
    }

    /// Returns whether the process that is connected as `member` runs from a data directory that has been replaced.
    ///
    /// A leader must send that process nothing, or the process would follow for ever and keep the connection. Without
    /// messages it asks the leader about its membership, and learns that it was replaced.
    pub fn is_replaced_incarnation_connected(&self, member: NodeId) -> bool {
        self.replaced_peers.contains(&member)
    }

    /// Handles a new connection that the network has admitted.
    fn on_connected(
        &mut self,
        contact: PeerHandshake,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let id = contact.id;
        let hello = contact.hello();
        let max_protocol = hello.protocol_max;

        // Nothing carries over from the peer's previous connection.
        let peer = self.peer_mut(id);
        peer.connection = ConnectionState::Down;
        peer.has_confirmed_mark = false;
        peer.mark_to_compare = None;

        let is_admitted = self.admit_connection(&contact, effects);
        if !is_admitted {
            return;
        }

        raft.on_peer_connected(contact.incarnation(), max_protocol, contact.socket);
        raft.set_peer_declines_leadership(id, hello.declines_leadership());
        if contact.extension().is_some() {
            // The handshake that the network sent may be from before this node's latest change.
            self.resend_handshake(&contact, effects);
            self.request_commit_mark_confirmation(id, effects);
        }
    }

    /// Sends this node's current handshake to a connected peer, if the peer supports notes.
    pub(super) fn resend_handshake(&self, peer: &PeerHandshake, effects: &mut impl MembershipEffects) {
        if peer.extension().is_some() {
            effects.send_peer_control_message(
                peer.id,
                PeerNote::Handshake(Box::new(self.admission.handshake_for(peer.id, peer.socket))),
            );
        }
    }

    /// Handles a note from peer `id`. A note from a peer that is no longer connected is ignored.
    fn on_peer_control_message(
        &mut self,
        id: NodeId,
        note: PeerNote,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        effects: &mut impl MembershipEffects,
    ) {
        let Some(contact) = self.admission.connected_peer(id) else { return };

        match note {
            PeerNote::Handshake(handshake) if handshake.hello.disk == contact.hello().disk => {
                self.admit_connection(
                    &PeerHandshake { handshake: Arc::from(handshake), ..contact.clone() },
                    effects,
                );
            }
            // A process cannot change its data directory while it is connected.
            PeerNote::Handshake(_) => {}
            // The peer has restarted, and asks whether this node's log has the entry of its mark.
            PeerNote::CompareMark(mark) => {
                self.peer_mut(id).mark_to_compare = Some(mark);
                self.confirm_commit_marks(raft, evicted, effects);
            }
            // The peer answers the same question from this node: first with yes, and in the next arm, as leader, with
            // no.
            PeerNote::MarkCompared { mark, is_absent: false, .. } => {
                self.on_commit_mark_confirmed(id, mark, raft)
            }
            PeerNote::MarkCompared { mark, leader_term: Some(term), .. } => {
                self.on_commit_mark_contradicted(id, term, mark, effects)
            }
            // A peer that does not lead may simply be behind.
            PeerNote::MarkCompared { leader_term: None, .. } => {}
            PeerNote::Tables(report) => self.record_peer_disk_space(&contact.clone(), report, effects),
        }
    }

    /// Checks the handshake of an established connection against the current state. Records the handshake and returns
    /// `true` if it is admitted, and otherwise closes the connection.
    fn admit_connection(&mut self, contact: &PeerHandshake, effects: &mut impl MembershipEffects) -> bool {
        if let Err(refusal) = self.admission.recheck_peer(contact) {
            self.peer_mut(contact.id).connection = ConnectionState::ClosedByUs;
            effects.disconnect(contact.id, &refusal.message);
            self.on_handshake_refused(contact, refusal, effects);
            return false;
        }

        self.record_peer_start(contact, effects);
        // In a restored cluster, a member that joined later learns from its peers how new the backup was.
        self.learn_restore_base(contact, effects);

        let peer = self.peer_mut(contact.id);
        peer.contact = Some(contact.clone());
        peer.connection = ConnectionState::Up;
        peer.last_refusal = None;
        true
    }

    /// Checks every established connection again, after a change that may make this node refuse a peer.
    pub(super) fn recheck_connections(&mut self, effects: &mut impl MembershipEffects) {
        for contact in self.admission.peers.connected().cloned().collect::<Vec<_>>() {
            self.admit_connection(&contact, effects);
        }
    }

    /// Updates the peer's *start record*, which the file `PEERS` keeps: the peer's disk id, boot counter, memory and
    /// disk capacity. Logs an error if the peer's data directory has changed in a way that risks data.
    ///
    /// A directory without a log is not recorded. A wiped peer must still learn, even after a restart, that it had
    /// another directory before.
    fn record_peer_start(&mut self, contact: &PeerHandshake, effects: &mut impl MembershipEffects) {
        let theirs = contact.hello();
        if !theirs.has_log() {
            return;
        }

        // Until both sides have a cluster id to compare, the peer may yet turn out to be of another cluster, so a first
        // record is marked as unconfirmed. A peer without an extension never sends an id, so there is nothing to wait
        // for.
        let is_confirmed = contact.extension().is_none() || self.admission.is_same_cluster(contact).is_some();
        let memory = contact.extension().and_then(|extension| extension.memory);
        let peer = self.peer_mut(contact.id);

        // The leader derives the map's size limit from the smallest disk. Keep the known capacity until the peer
        // reports it anew, because otherwise each restart of the peer would briefly lower that limit.
        let previous = peer.last_start;
        let disk_space = match previous {
            Some(previous) if previous.disk == theirs.disk && theirs.protocol_max.allows_tables() => {
                previous.disk_space
            }
            Some(_) | None => None,
        };

        let current = PeerStartRecord { disk: theirs.disk, boot: theirs.boot, memory, disk_space };
        peer.last_start = Some(current);
        peer.needs_confirmation = !is_confirmed && (previous.is_none() || peer.needs_confirmation);
        if previous == Some(current) {
            return;
        }

        // Another disk id or boot counter means that the peer has restarted, perhaps on a wrong directory.
        if let Some(previous) = previous
            && (previous.disk, previous.boot) != (current.disk, current.boot)
        {
            let ours = self.admission.hello_for(contact.id);
            if let Some(message) = legacy::directory_change_warning(previous, &ours, theirs) {
                self.log_peer_error(contact, message);
            }
        }

        self.store_peers_file(effects);
    }

    /// Records the disk capacity that a peer has reported for its *tables*, the files that hold a map which is larger
    /// than memory. If the peer may use tables but has not measured its disk yet, the previous figure stays.
    fn record_peer_disk_space(
        &mut self,
        contact: &PeerHandshake,
        report: MemberTableReport,
        effects: &mut impl MembershipEffects,
    ) {
        let last_start = self.admission.peers.get(contact.id).and_then(|peer| peer.last_start);
        let Some(before) = last_start else { return };
        if before.disk != contact.hello().disk {
            return;
        }

        let may_use_tables = report.map_bytes.is_some();
        let disk_space = if may_use_tables { report.disk_space.or(before.disk_space) } else { None };
        if disk_space != before.disk_space {
            self.peer_mut(contact.id).last_start = Some(PeerStartRecord { disk_space, ..before });
            self.store_peers_file(effects);
        }
    }

    /// Writes the file `PEERS` in the background.
    fn store_peers_file(&self, effects: &mut impl MembershipEffects) {
        let last_starts = self.admission.peers.last_peer_start_records(&self.admission.log.newest);
        // If the file is lost, the next handshake with each peer records it again.
        let _best_effort = effects.store_state_file(StateFileWrite::Peers(last_starts));
    }

    /// Records a refused handshake in the peer table, and carries out its consequence for this node.
    fn on_handshake_refused(
        &mut self,
        contact: &PeerHandshake,
        HandshakeRefusal { cause, message }: HandshakeRefusal,
        effects: &mut impl MembershipEffects,
    ) {
        self.record_refusal(contact, cause);

        match cause {
            // This node is empty, and the peer's release is too old to send it a snapshot.
            HandshakeRefusalCause::Incompatible
                if self.admission.log.awaits_leader
                    && contact.hello().protocol_max.has_static_membership() =>
            {
                let message = format!(
                    "the log is empty, and a cluster exists: this node catches up once node {} is upgraded",
                    contact.id
                );
                self.log_peer_error(contact, message);
            }
            HandshakeRefusalCause::Uninvited => {
                // The caller shows that a cluster exists, so this node must not bootstrap another.
                if self.bootstrap_deadline_tick.is_some() {
                    self.bootstrap_deadline_tick = None;
                    self.record_that_cluster_exists(effects);
                }

                // A node with no address to dial can get no further without an operator.
                if self.admission.seed_addresses().is_empty() && self.admission.local.peers.len() == 1 {
                    self.log_peer_error(contact, message);
                }
            }
            HandshakeRefusalCause::Incompatible | HandshakeRefusalCause::Suspended => {}
            HandshakeRefusalCause::Fenced => self.fence(&message, effects),
            // The peer's cluster was restored from this node's cluster. That matters only if this cluster no longer
            // works.
            HandshakeRefusalCause::Successor if !self.admission.log.has_leader() => {
                self.fence(&message, effects)
            }
            HandshakeRefusalCause::Indistinguishable => self.fault = Some(StopReason::WrongCluster(message)),
            HandshakeRefusalCause::OtherCluster
            | HandshakeRefusalCause::Successor
            | HandshakeRefusalCause::SecondProcess => self.log_peer_error(contact, message),
        }
    }

    /// Records a refusal in the peer table, unless the table holds more important evidence about that node id.
    fn record_refusal(&mut self, contact: &PeerHandshake, cause: HandshakeRefusalCause) {
        // A caller from another cluster does not show that the member with its node id is gone, so it is recorded as
        // merely uninvited.
        let is_foreign_caller =
            matches!(cause, HandshakeRefusalCause::OtherCluster | HandshakeRefusalCause::Uninvited)
                && contact.dialled_address.is_none();
        let recorded_cause = if is_foreign_caller { HandshakeRefusalCause::Uninvited } else { cause };

        if let Some(peer) = self.admission.peers.get(contact.id)
            && outweighs_refusal(peer, cause, contact.socket, is_foreign_caller)
        {
            return;
        }

        let now = self.now_tick;
        let peer = self.peer_mut(contact.id);
        peer.last_refusal = Some(RecordedRefusal { cause: recorded_cause, tick: now });
        peer.last_refused_socket = Some(contact.socket);
    }

    /// Forgets the refusals that no handshake has renewed lately, because the refused peer may be gone.
    pub(super) fn expire_handshake_refusals(&mut self) {
        let mut expired = Vec::new();
        for (id, peer) in self.admission.peers.iter() {
            if let Some(refusal) = peer.last_refusal
                && self.now_tick >= refusal.tick + HANDSHAKE_REFUSAL_TTL_TICKS
            {
                expired.push(id);
            }
        }

        for id in expired {
            self.peer_mut(id).last_refusal = None;
        }
    }

    /// Logs an error about a peer. A refused peer keeps dialling, so repeats of the same error are rate-limited.
    fn log_peer_error(&mut self, contact: &PeerHandshake, message: String) {
        let now = self.now_tick;
        let Peer { last_error, previous_error, .. } = self.peer_mut(contact.id);

        // Two processes under one node id may cause two errors in turn, so two errors are remembered. If the message is
        // not `last_error`, swap the two. Either way, `last_error` is then the only one that can match, and the other
        // keeps its own time.
        if last_error.as_ref().is_some_and(|(latest, _)| *latest != message) {
            std::mem::swap(last_error, previous_error);
        }

        if let Some((logged, logged_at)) = last_error.as_ref()
            && *logged == message
            && now < logged_at + PEER_ERROR_LOG_INTERVAL_TICKS
        {
            return;
        }

        tracing::error!(peer = %contact.id, disk = %contact.hello().disk, "{message}");
        *last_error = Some((message, now));
    }
}

/// Returns whether the record `peer` must be kept, although a process at `socket` was just refused for `cause`.
///
/// Several processes may run under one node id, and share one record. Refusing a stray process must not erase what
/// another process has shown. For example, if node 2 has reported a copy of this node, and a stray node 2 of another
/// cluster then calls, this node must stay suspended.
///
/// `is_foreign_caller` says whether the refused process belongs to another cluster and opened the connection itself.
fn outweighs_refusal(
    peer: &Peer,
    cause: HandshakeRefusalCause,
    socket: SocketAddr,
    is_foreign_caller: bool,
) -> bool {
    // Keep the record of a peer that is connected. The refused process is another one.
    if peer.handshake_if_connected().is_some() {
        return true;
    }
    let Some(RecordedRefusal { cause: earlier_cause, .. }) = peer.last_refusal else { return false };

    // Keep a report of this node's copy against a *bystander*: a process at another socket, which is refused only
    // because this node is suspended. The suspension ends when the process that reported the copy no longer reports it.
    let is_bystander = cause == HandshakeRefusalCause::Suspended
        && earlier_cause == HandshakeRefusalCause::SecondProcess
        && peer.last_refused_socket != Some(socket);
    if is_bystander {
        return true;
    }

    // Keep any refusal against a foreign caller, except that of an earlier foreign caller, which is recorded as
    // `Uninvited`. Anyone can dial this node, so a call says nothing about the real member.
    if is_foreign_caller && earlier_cause != HandshakeRefusalCause::Uninvited {
        return true;
    }

    // Keep the evidence that this node runs twice, or that its cluster was restored, against a *stranger*: a process
    // that is incompatible or of another cluster, whoever has dialled.
    let is_stranger = matches!(
        cause,
        HandshakeRefusalCause::Incompatible
            | HandshakeRefusalCause::OtherCluster
            | HandshakeRefusalCause::Uninvited
    );
    is_stranger
        && matches!(earlier_cause, HandshakeRefusalCause::SecondProcess | HandshakeRefusalCause::Successor)
}
