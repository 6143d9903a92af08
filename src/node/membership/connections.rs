//! Handles handshakes, notes and disconnects of peers.

use std::sync::Arc;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::{Cause, Refusal, legacy};
use super::files::{PeerStart, StateFile};
use super::peers::{Connection, Contact, Peer};
use crate::node::host::MembershipEffects;
use crate::node::stop::StopReason;
use crate::raft::membership::configuration::Address;
use crate::raft::{EvictedEntries, Incarnation, Message, Raft};
use crate::wire::handshake::Note;
use crate::wire::table_report::TableReport;

/// Ticks after which a refusal expires, unless another handshake renews it. The longest pause between two dials is 16 s.
const REFUSAL_LASTS: u64 = 2_000;
/// Ticks before the same error about one peer is logged again.
const LOG_AGAIN: u64 = 6_000;

/// What the network reports of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// Both sides have admitted each other. The peer's messages follow.
    Connected(Contact),
    /// The network has refused this handshake, by its copy of the admission.
    Refused(Contact, Refusal),
    /// This node has dialled a peer that it would admit. A connection may follow.
    Dialled(Contact),
    /// Somebody has answered at this address after `--join`. The event for its handshake, if there was one, came before.
    Answered(Address),
    /// A node with this node's own id has answered at this address after `--join`.
    AnsweredWithOwnId(Address),
    /// The connection to this peer has ended.
    Disconnected(NodeId),
    /// A connected peer has sent a note.
    Note(NodeId, Note),
}

impl Membership {
    /// Handles an event from the network.
    pub fn on_event(
        &mut self,
        event: PeerEvent,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        host: &mut impl MembershipEffects,
    ) {
        if let PeerEvent::Connected(contact) | PeerEvent::Refused(contact, _) | PeerEvent::Dialled(contact) =
            &event
        {
            self.note_sibling(contact);
        }
        match event {
            PeerEvent::Dialled(contact) => self.note_dialled(&contact, host),
            PeerEvent::Answered(address) => self.note_answer(&address),
            PeerEvent::AnsweredWithOwnId(address) => self.note_own_id(address, host),
            PeerEvent::Connected(contact) => self.connected(contact, raft, host),
            PeerEvent::Refused(contact, refusal) => self.refused(&contact, refusal, host),
            PeerEvent::Disconnected(id) if self.admission.connected(id).is_some() => {
                self.row(id).connection = Connection::Down;
            }
            PeerEvent::Disconnected(_) => {}
            PeerEvent::Note(id, note) => self.on_note(id, note, raft, evicted, host),
        }
        self.bootstrap_or_join(raft, host);
        self.tend_siblings(raft, host);
        self.look_at_raft(raft, host);
    }

    /// The message, if it may be passed to Raft.
    pub fn screen(
        &mut self,
        from: Incarnation,
        message: Message,
        host: &mut impl MembershipEffects,
    ) -> Option<Message> {
        if self.hears(from.id) { self.unless_unconfirmed(from, message, host) } else { None }
    }

    /// Whether messages from this peer are accepted.
    pub fn hears(&self, peer: NodeId) -> bool {
        !self.stands_back
            && self.admission.peers.get(peer).is_none_or(|peer| peer.connection != Connection::Expelled)
    }

    /// Whether a leader's messages for this member would reach a replaced incarnation. That node would follow forever and hold
    /// the connection; without messages it asks the leader, and learns that it was replaced.
    pub fn reaches_replaced(&self, member: NodeId) -> bool {
        self.replaced.contains(&member)
    }

    fn connected(&mut self, contact: Contact, raft: &mut Raft, host: &mut impl MembershipEffects) {
        let (id, hello) = (contact.id, contact.hello());
        let max_protocol = hello.protocol_max;
        let peer = self.row(id);
        (peer.connection, peer.has_commit_mark, peer.asks_about) = (Connection::Down, false, None);
        if !self.admit(&contact, host) {
            return;
        }
        raft.met(contact.incarnation(), max_protocol, contact.socket);
        raft.set_no_lead(id, hello.has_no_lead());
        if contact.extension().is_some() {
            // The handshake that the network sent may be from before this node's latest change.
            self.renew_handshake(&contact, host);
            self.awaits_confirmation(id, host);
        }
    }

    /// Sends this node's current handshake to a connected peer, if the peer supports notes.
    pub(super) fn renew_handshake(&self, peer: &Contact, host: &mut impl MembershipEffects) {
        if peer.extension().is_some() {
            host.note(peer.id, Note::Handshake(Box::new(self.admission.handshake(peer.id, peer.socket))));
        }
    }

    fn on_note(
        &mut self,
        id: NodeId,
        note: Note,
        raft: &mut Raft,
        evicted: &mut dyn EvictedEntries,
        host: &mut impl MembershipEffects,
    ) {
        let Some(contact) = self.admission.connected(id) else { return };
        match note {
            Note::Handshake(handshake) if handshake.hello.disk == contact.hello().disk => {
                self.admit(&Contact { handshake: Arc::from(handshake), ..contact.clone() }, host);
            }
            Note::Handshake(_) => {}
            Note::Compare(mark) => {
                self.row(id).asks_about = Some(mark);
                self.compare_commit_marks(raft, evicted, host);
            }
            Note::Compared { mark, is_absent: false, .. } => self.confirmed(id, mark, raft),
            Note::Compared { mark, leads: Some(term), .. } => self.contradicted(id, term, mark, host),
            Note::Compared { leads: None, .. } => {}
            Note::Tables(report) => self.remember_disk(&contact.clone(), report, host),
        }
    }

    /// Checks the handshake of an established connection, and records it or closes the connection.
    fn admit(&mut self, contact: &Contact, host: &mut impl MembershipEffects) -> bool {
        if let Err(refusal) = self.admission.check(contact) {
            self.row(contact.id).connection = Connection::Expelled;
            host.disconnect(contact.id, &refusal.words);
            self.refused(contact, refusal, host);
            return false;
        }
        self.remember(contact, host);
        self.learn_base(contact, host);
        let peer = self.row(contact.id);
        (peer.contact, peer.connection, peer.refused) = (Some(contact.clone()), Connection::Up, None);
        true
    }

    /// Checks every established connection again: this node's log has changed, or it now stands back.
    pub(super) fn admit_again(&mut self, host: &mut impl MembershipEffects) {
        for contact in self.admission.peers.connected().cloned().collect::<Vec<_>>() {
            self.admit(&contact, host);
        }
    }

    /// Records the peer's data directory. An empty one is not recorded: the peer must learn, also after a restart, that it had
    /// another one before.
    fn remember(&mut self, contact: &Contact, host: &mut impl MembershipEffects) {
        let theirs = contact.hello();
        if !theirs.has_begun() {
            return;
        }
        let is_confirmed = contact.extension().is_none() || self.admission.is_same_cluster(contact).is_some();
        let memory = contact.extension().and_then(|extension| extension.memory);
        let peer = self.row(contact.id);
        // Until the peer reports it anew, or each of its restarts would lower the quota for a moment.
        let is_same = |before: &PeerStart| before.disk == theirs.disk && theirs.protocol_max.has_tables();
        let disk_space = peer.last_start.filter(is_same).and_then(|before| before.disk_space);
        let last_start = PeerStart { disk: theirs.disk, boot: theirs.boot, memory, disk_space };
        let before = peer.last_start.replace(last_start);
        peer.is_unconfirmed = !is_confirmed && (before.is_none() || peer.is_unconfirmed);
        if before == Some(last_start) {
            return;
        }
        let before = before.filter(|before| PeerStart { memory, disk_space, ..*before } != last_start);
        if let Some(words) =
            before.and_then(|before| legacy::changed(before, &self.admission.hello(contact.id), theirs))
        {
            self.log_error(contact, words);
        }
        self.store_peers(host);
    }

    /// Records the space on a peer's disk. A peer that may move to tables, and has not measured its disk yet, keeps the last figure.
    fn remember_disk(&mut self, contact: &Contact, report: TableReport, host: &mut impl MembershipEffects) {
        let last_start = self.admission.peers.get(contact.id).and_then(|peer| peer.last_start);
        let Some(before) = last_start.filter(|before| before.disk == contact.hello().disk) else { return };
        let disk_space = report.map_bytes.and(report.disk_space.or(before.disk_space));
        if disk_space != before.disk_space {
            self.row(contact.id).last_start = Some(PeerStart { disk_space, ..before });
            self.store_peers(host);
        }
    }

    fn store_peers(&self, host: &mut impl MembershipEffects) {
        let last_starts = self.admission.peers.last_starts(&self.admission.log.newest);
        let _met_anew_if_lost = host.store(StateFile::Peers(last_starts));
    }

    fn refused(
        &mut self,
        contact: &Contact,
        Refusal { cause, words }: Refusal,
        host: &mut impl MembershipEffects,
    ) {
        // Several processes may run under one node id. Refusing a foreign one must not erase the refusal recorded for another.
        let is_stranger = matches!(cause, Cause::Incompatible | Cause::OtherCluster | Cause::Uninvited);
        // A caller of another cluster does not show that the member with its id is gone.
        let is_caller = matches!(cause, Cause::OtherCluster | Cause::Uninvited) && contact.dialled.is_none();
        let stays = self.admission.peers.get(contact.id).is_some_and(|peer| {
            peer.connected().is_some()
                || is_caller && peer.refused.is_some_and(|(before, _)| before != Cause::Uninvited)
                || is_stranger
                    && (peer.is_refused_for(Cause::SecondProcess) || peer.is_refused_for(Cause::Successor))
        });
        if !stays {
            self.row(contact.id).refused = Some((if is_caller { Cause::Uninvited } else { cause }, self.now));
        }
        match cause {
            Cause::Incompatible
                if self.admission.log.awaits_leader
                    && contact.hello().protocol_max.has_static_membership() =>
            {
                let words = format!(
                    "the log is empty, and a cluster exists: this node catches up once node {} is upgraded",
                    contact.id
                );
                self.log_error(contact, words);
            }
            Cause::Uninvited => {
                if self.bootstraps_at.take().is_some() {
                    self.update_record(host, |_| {});
                }
                if self.admission.addresses_to_seek().is_empty() && self.admission.own.peers.len() == 1 {
                    self.log_error(contact, words);
                }
            }
            Cause::Incompatible | Cause::StandsBack => {}
            Cause::Fenced => self.fence(&words, host),
            Cause::Successor if !self.admission.log.has_leader => self.fence(&words, host),
            Cause::Indistinguishable => self.fault = Some(StopReason::WrongCluster(words)),
            Cause::OtherCluster | Cause::Successor | Cause::SecondProcess => self.log_error(contact, words),
        }
    }

    /// Forgets refusals that no handshake has renewed: the peer may be gone.
    pub(super) fn forget_refusals(&mut self) {
        let is_over =
            |refused: Option<(Cause, u64)>| refused.is_some_and(|(_, at)| self.now >= at + REFUSAL_LASTS);
        let over: Vec<NodeId> =
            self.admission.peers.iter().filter(|(_, peer)| is_over(peer.refused)).map(|(id, _)| id).collect();
        over.into_iter().for_each(|id| self.row(id).refused = None);
    }

    /// Logs an error about a peer, with a rate limit: a refused peer keeps dialling.
    fn log_error(&mut self, contact: &Contact, words: String) {
        let now = self.now;
        let Peer { logged, logged_before, .. } = self.row(contact.id);
        if logged.as_ref().is_some_and(|(latest, _)| *latest != words) {
            std::mem::swap(logged, logged_before);
        }
        if logged.as_ref().is_none_or(|(before, at)| *before != words || now >= at + LOG_AGAIN) {
            tracing::error!(peer = %contact.id, disk = %contact.hello().disk, "{words}");
            *logged = Some((words, now));
        }
    }
}
