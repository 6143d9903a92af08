//! Connections between members, as the transport makes them. The product's [`PeerAdmission`] decides dials, handshakes and
//! admission. This file has only the delays, the timeouts and the order of the frames.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::membership::configuration::Address;
use raftmap::replica::machine::ReplicaInput;
use raftmap::replica::membership::{PeerAdmission, PeerEvent, PeerHandshake};
use raftmap::server::io::inbox::InboxLane;
use raftmap::storage::types::NodeId;
use raftmap::wire::hello::MemberHello;
use raftmap::wire::notes::PeerNote;

use crate::net::LinkEnd;
use crate::setup::{node_address, node_index_of};
use crate::world::{Event, NodeEvent, World};

/// How often a node polls its connections.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A connection that is silent for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// An unanswered dial fails after this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before the node with the larger id redials its peer, and between two dials of a `--join` address.
const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// The peer connections of one process.
#[derive(Debug, Default)]
pub struct PeerConnections {
    links: BTreeMap<NodeId, PeerLink>,
    /// When each target is dialled next. A target that is not listed has not been dialled yet.
    next_dial: BTreeMap<DialTarget, Duration>,
}

/// The target of a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DialTarget {
    Member(NodeId),
    /// A `--join` address, as a node index.
    JoinAddress(usize),
}

/// One end of a connection.
#[derive(Debug)]
struct PeerLink {
    /// The connection's unique number, which is the same at both ends.
    number: u64,
    peer_index: usize,
    peer_process_number: u64,
    contact: PeerHandshake,
    last_heard: Duration,
    /// The notes in flight from the other end, in order.
    notes: VecDeque<PeerNote>,
}

/// A dial that is under way.
#[derive(Clone, Debug)]
pub struct Dial {
    target: DialTarget,
    /// The indexes of the nodes that are left to try, the next one first.
    remaining_nodes: Vec<usize>,
}

impl World {
    fn peer_link(&self, node_index: usize, id: NodeId) -> Option<&PeerLink> {
        self.nodes[node_index].process.as_ref()?.peer_connections.links.get(&id)
    }

    /// The index of the node that this node reaches under an id; `None` if there is no connection.
    pub fn node_reached_as(&self, node_index: usize, id: NodeId) -> Option<usize> {
        self.peer_link(node_index, id).map(|link| link.peer_index)
    }

    /// Whether this node accepts messages from `other`.
    pub fn accepts_messages_from(&self, node_index: usize, other: usize) -> bool {
        self.node_reached_as(node_index, self.nodes[other].id()) == Some(other)
    }

    /// Whether this node is connected to a later process of `other`.
    pub fn is_connected_to_later_process(
        &self,
        node_index: usize,
        other: usize,
        process_number: u64,
    ) -> bool {
        self.peer_link(node_index, self.nodes[other].id())
            .is_some_and(|link| link.peer_index == other && link.peer_process_number > process_number)
    }

    /// The index of the node that is connected to this node under an id, if both ends of the connection are open.
    pub fn connected_node(&self, node_index: usize, id: NodeId) -> Option<usize> {
        let link = self.peer_link(node_index, id)?;
        self.peer_link(link.peer_index, self.nodes[node_index].id())
            .filter(|back| back.number == link.number)
            .map(|_| link.peer_index)
    }

    /// The unique number of this node's connection to `id`, if both ends are open.
    pub fn connection_number(&self, node_index: usize, id: NodeId) -> Option<u64> {
        self.connected_node(node_index, id).and(self.peer_link(node_index, id)).map(|link| link.number)
    }

    pub fn admission(&self, node_index: usize) -> Option<&Arc<PeerAdmission>> {
        self.nodes[node_index].process.as_ref().map(|process| process.replica.membership().admission())
    }

    /// Whether the process runs and is not paused.
    pub fn is_responsive(&self, node_index: usize) -> bool {
        self.nodes[node_index].process.as_ref().is_some_and(|process| process.paused.is_none())
    }

    fn is_link_open_both_ways(&self, one: usize, other: usize) -> bool {
        !self.links.is_cut(LinkEnd::Node(one), LinkEnd::Node(other))
            && !self.links.is_cut(LinkEnd::Node(other), LinkEnd::Node(one))
    }

    /// Closes idle connections, starts the dials that are due, and schedules the next poll.
    pub fn poll_peer_connections(&mut self, node_index: usize) {
        let ids: Vec<NodeId> = self.peer_connections_mut(node_index).links.keys().copied().collect();
        for id in ids {
            let is_alive = self.connected_node(node_index, id).is_some_and(|other| {
                self.is_responsive(other) && self.is_link_open_both_ways(node_index, other)
            });
            let now = self.now;
            let Some(link) = self.peer_connections_mut(node_index).links.get_mut(&id) else { continue };
            if is_alive {
                link.last_heard = now;
            } else if now >= link.last_heard + IDLE_TIMEOUT {
                self.drop_peer_link(node_index, id);
            }
        }
        for dial in self.dials_due(node_index) {
            self.peer_connections_mut(node_index).next_dial.insert(dial.target, Duration::MAX);
            self.dial_next_address(node_index, dial);
        }
        self.schedule_node_event(node_index, CONNECTION_POLL_INTERVAL, NodeEvent::PollPeers);
    }

    fn peer_connections_mut(&mut self, node_index: usize) -> &mut PeerConnections {
        &mut self.nodes[node_index].process.as_mut().expect("it runs").peer_connections
    }

    /// Whether the node has no connection under this id, or doubts the one that it has.
    fn seeks_peer(&self, node_index: usize, id: NodeId) -> bool {
        self.peer_link(node_index, id).is_none()
            || self.admission(node_index).is_some_and(|admission| admission.doubts_connection(id))
    }

    fn dials_due(&self, node_index: usize) -> Vec<Dial> {
        let (Some(process), own) = (&self.nodes[node_index].process, self.nodes[node_index].id()) else {
            return Vec::new();
        };
        let (admission, PeerConnections { links, next_dial }) =
            (process.replica.membership().admission(), &process.peer_connections);
        let configuration = process.replica.raft().configuration();
        let is_found = |id: &NodeId| *id == own || !self.seeks_peer(node_index, *id);
        if !admission.dials_all_seed_addresses()
            && configuration.members_and_leaving_voters().all(|(id, _)| is_found(id))
            && !links.is_empty()
        {
            return Vec::new();
        }
        let dial_member = |(id, addresses): (NodeId, Vec<&Address>)| {
            let connected = links.get(&id).map(|link| link.peer_index);
            let machines = addresses.iter().filter_map(|address| address.socket()).map(node_index_of);
            let remaining_nodes: Vec<usize> = machines.filter(|to| Some(*to) != connected).collect();
            let is_pointless = connected.is_some() && remaining_nodes.is_empty();
            (!is_pointless).then_some(Dial { target: DialTarget::Member(id), remaining_nodes })
        };
        let members =
            admission.addresses_to_dial().into_iter().filter(|(id, _)| !is_found(id)).filter_map(dial_member);
        let wanted_role = links.is_empty() || admission.dials_all_seed_addresses();
        let joined =
            admission.seed_addresses().iter().filter_map(|address| address.socket()).map(node_index_of);
        let sought = joined.filter(|to| wanted_role && links.values().all(|link| link.peer_index != *to));
        let sought = sought.map(|to| Dial { target: DialTarget::JoinAddress(to), remaining_nodes: vec![to] });
        let first = |target| {
            if matches!(target, DialTarget::JoinAddress(_)) {
                process.started_at + REDIAL_DELAY
            } else {
                Duration::ZERO
            }
        };
        let is_due =
            |dial: &Dial| next_dial.get(&dial.target).copied().unwrap_or(first(dial.target)) <= self.now;
        members.chain(sought).filter(is_due).collect()
    }

    fn dial_next_address(&mut self, from: usize, dial: Dial) {
        let Some(to) = dial.remaining_nodes.first().copied() else {
            return self.schedule_redial(from, dial.target);
        };
        let there = self.links.draw_stream_delay(LinkEnd::Node(from), LinkEnd::Node(to));
        let back = self.links.draw_stream_delay(LinkEnd::Node(to), LinkEnd::Node(from));
        let time = there.zip(back).filter(|_| self.is_responsive(to)).map(|(there, back)| there + back);
        let process_number = self.nodes[from].process_number;
        self.schedule_after(
            time.unwrap_or(HANDSHAKE_TIMEOUT),
            Event::DialFinished { from, process_number, dial, is_answered: time.is_some() },
        );
    }

    fn schedule_redial(&mut self, node_index: usize, target: DialTarget) {
        let longest = match target {
            DialTarget::Member(id)
                if self.seeks_peer(node_index, id) && self.peer_link(node_index, id).is_some() =>
            {
                REDIAL_DELAY
            }
            DialTarget::Member(id) if self.nodes[node_index].id() < id => HANDSHAKE_TIMEOUT,
            DialTarget::Member(_) | DialTarget::JoinAddress(_) => REDIAL_DELAY,
        };
        let next = self.now + self.rngs.scheduling.duration_between(longest / 8, longest);
        self.peer_connections_mut(node_index).next_dial.insert(target, next);
    }

    /// Continues a dial that was answered or has timed out: shakes hands, or tries the next address.
    pub fn on_dial_finished(&mut self, from: usize, mut dial: Dial, is_answered: bool) {
        let to = dial.remaining_nodes.remove(0);
        let answering = self.nodes[to].id();
        let is_needed = match dial.target {
            DialTarget::Member(id) => self.seeks_peer(from, id),
            DialTarget::JoinAddress(_) => {
                self.seeks_peer(from, answering)
                    || self.admission(from).is_some_and(|it| it.must_identify_peers())
            }
        };
        let is_connected = self.node_reached_as(from, answering) == Some(to);
        let is_expected = !matches!(dial.target, DialTarget::Member(id) if id != answering);
        let is_through = is_answered && self.is_responsive(to) && self.nodes[from].id() != answering;
        if !is_needed || is_connected && is_expected || is_through && self.shake_hands(from, to, dial.target)
        {
            dial.remaining_nodes.clear();
        }
        self.dial_next_address(from, dial);
    }

    /// Lets both sides exchange and check handshakes. Returns whether they are connected.
    fn shake_hands(&mut self, from: usize, to: usize, target: DialTarget) -> bool {
        let theirs = self.nodes[to].id();
        let is_wanted =
            !matches!(target, DialTarget::Member(id) if id != theirs) && self.seeks_peer(from, theirs);
        let (at_acceptor, at_dialler) = (
            self.exchange_handshake(to, from, None),
            self.exchange_handshake(from, to, Some(node_address(to).into())),
        );
        let accepts = self.judge_handshake(to, from, &at_acceptor);
        let takes = self.judge_handshake(from, to, &at_dialler);
        if !(accepts && takes && is_wanted) {
            return false;
        }
        if self.peer_link(from, theirs).is_some() {
            self.trace.sometimes("a dial found a member whose place another process had");
        }
        self.connections_made += 1;
        for (at, other, contact) in [(to, from, at_acceptor), (from, to, at_dialler)] {
            self.check_new_peer_connection(at, other);
            self.disconnect_peer(at, contact.id);
            let (number, process_number, received) =
                (self.connections_made, self.nodes[other].process_number, self.now);
            let link = PeerLink {
                number,
                peer_index: other,
                peer_process_number: process_number,
                contact: contact.clone(),
                last_heard: received,
                notes: VecDeque::new(),
            };
            self.peer_connections_mut(at).links.insert(contact.id, link);
            self.push_input(
                at,
                ReplicaInput::Connection(PeerEvent::Connected(PeerHandshake {
                    dialled_address: None,
                    ..contact
                })),
            );
        }
        self.trace.record_event(self.now, from, "meets", to as u64, self.nodes[from].process_number);
        true
    }

    /// Encodes the handshake of the node at `of`, and decodes it as the receiving node.
    fn exchange_handshake(
        &mut self,
        node_index: usize,
        of: usize,
        dialled: Option<Address>,
    ) -> PeerHandshake {
        let (speaker, id) = (self.admission(of).expect("it runs"), self.nodes[node_index].id());
        let bytes =
            speaker.handshake_for(id, node_address(node_index)).encode().expect("a handshake has bytes");
        self.trace.hash_bytes(&bytes);
        let reported = MemberHello::decode(&bytes).expect("the simulated network corrupts nothing");
        self.admission(node_index).expect("it runs").wrap_peer_handshake(
            self.nodes[of].id(),
            node_address(of),
            dialled,
            reported,
        )
    }

    fn judge_handshake(&mut self, node_index: usize, other: usize, contact: &PeerHandshake) -> bool {
        self.update_fencing_expectation(node_index, other, contact);
        let admission = self.admission(node_index).expect("it runs");
        if let Err(refusal) = admission.check_new_connection(contact) {
            self.trace.record_event(self.now, node_index, "refuses", other as u64, 0);
            self.push_input(
                node_index,
                ReplicaInput::Connection(PeerEvent::Refused(contact.clone(), refusal)),
            );
            return false;
        }
        if let Some(process) = self.nodes[node_index]
            .process
            .as_ref()
            .filter(|_| contact.dialled_address.is_some() && admission.must_identify_peers())
        {
            // The next input or tick wakes the replica.
            let dialled = ReplicaInput::Connection(PeerEvent::Dialled(contact.clone()));
            process.inbox.push(InboxLane::Internal, dialled).expect("it has no bound");
        }
        self.peer_link(node_index, contact.id)
            .is_none_or(|standing| admission.replaces_connection(&standing.contact, contact).is_ok())
    }

    /// Closes a connection. The other side notices if the link is open.
    pub fn disconnect_peer(&mut self, node_index: usize, id: NodeId) {
        if let Some(other) = self
            .connected_node(node_index, id)
            .filter(|other| self.is_link_open_both_ways(node_index, *other))
        {
            self.drop_peer_link(other, self.nodes[node_index].id());
        }
        self.drop_peer_link(node_index, id);
    }

    pub fn disconnect_all_peers(&mut self, node_index: usize) {
        let ids: Vec<NodeId> = self.nodes[node_index]
            .process
            .iter()
            .flat_map(|process| process.peer_connections.links.keys().copied())
            .collect();
        ids.into_iter().for_each(|id| self.disconnect_peer(node_index, id));
    }

    fn drop_peer_link(&mut self, node_index: usize, id: NodeId) {
        let pause = if self.nodes[node_index].id() < id { Duration::ZERO } else { REDIAL_DELAY };
        let Some(PeerConnections { links, next_dial }) =
            self.nodes[node_index].process.as_mut().map(|process| &mut process.peer_connections)
        else {
            return;
        };
        if links.remove(&id).is_none() {
            return;
        }
        // A dial in progress continues.
        if let Some(next) = next_dial.get_mut(&DialTarget::Member(id)).filter(|next| **next != Duration::MAX)
        {
            *next = self.now + pause;
        }
        self.push_input(node_index, ReplicaInput::Connection(PeerEvent::Disconnected(id)));
    }

    /// Sends a note to a connected member. Notes arrive in order, unless their connection ends.
    pub fn send_note(&mut self, from: usize, id: NodeId, note: &PeerNote) {
        let (Some(to), own) = (self.connected_node(from, id), self.nodes[from].id()) else { return };
        let bytes = note.encode().expect("a note has bytes");
        self.trace.hash_bytes(&bytes);
        let link = self.peer_connections_mut(to).links.get_mut(&own).expect("both ends stand");
        link.notes.push_back(
            PeerNote::decode(&bytes).ok().flatten().expect("the simulated network corrupts nothing"),
        );
        let number = link.number;
        let time = self
            .links
            .draw_stream_delay(LinkEnd::Node(from), LinkEnd::Node(to))
            .unwrap_or(CONNECTION_POLL_INTERVAL);
        self.schedule_after(time, Event::Note { to, from: own, number });
    }

    pub fn deliver_note(&mut self, to: usize, from: NodeId, number: u64) {
        let Some(other) =
            self.peer_link(to, from).filter(|link| link.number == number).map(|link| link.peer_index)
        else {
            return;
        };
        if self.links.is_cut(LinkEnd::Node(other), LinkEnd::Node(to)) {
            return self.schedule_after(CONNECTION_POLL_INTERVAL, Event::Note { to, from, number });
        }
        let note = self.peer_connections_mut(to).links.get_mut(&from).and_then(|link| link.notes.pop_front());
        note.into_iter()
            .for_each(|note| self.push_input(to, ReplicaInput::Connection(PeerEvent::Note(from, note))));
    }
}
