//! Connections between members, as the transport makes them. The product's [`Admission`] decides dials, handshakes and
//! admission. This file has only the delays, the timeouts and the order of the frames.
//!
//! If all nodes speak protocol 1, there are no handshakes: the node with id `n` has index `n - 1`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmap::node::io::inbox::Lane;
use raftmap::node::membership::{Admission, Awaits, Contact, PeerEvent};
use raftmap::node::replica::Input;
use raftmap::raft::membership::configuration::Address;
use raftmap::storage::types::NodeId;
use raftmap::wire::handshake::{Handshake, Note};

use crate::damage::Directory;
use crate::net::End;
use crate::setup::{address, place};
use crate::world::{Event, Inner, World};

/// How often a node polls its connections.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// A connection that is silent for this long is closed.
const IDLE: Duration = Duration::from_millis(1_500);
/// An unanswered dial fails after this time.
const HANDSHAKE: Duration = Duration::from_millis(500);
/// The pause before the larger id of two dials again, and between two dials of an address after `--join`.
const SECOND: Duration = Duration::from_secs(1);

/// In the refusal of an initial member that has bootstrapped a second time at level 1.
pub const BEGAN_ANEW: &str = "bootstrapped another cluster";

/// The peer connections of one process.
#[derive(Debug, Default)]
pub struct Meetings {
    links: BTreeMap<NodeId, Link>,
    /// When each target is dialled next; at once where it is not listed.
    next_dial: BTreeMap<Target, Duration>,
}

/// The target of a dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Member(NodeId),
    /// An address after `--join`.
    Place(usize),
}

/// One end of a connection.
#[derive(Debug)]
struct Link {
    /// The same at both ends.
    number: u64,
    other: usize,
    life: u64,
    contact: Contact,
    heard: Duration,
    /// Notes on their way from the other end, in order.
    notes: VecDeque<Note>,
}

/// A dial that is under way.
#[derive(Clone, Debug)]
pub struct Dial {
    target: Target,
    /// The places that are left to try, the next one first.
    places: Vec<usize>,
}

impl World {
    fn link(&self, at: usize, id: NodeId) -> Option<&Link> {
        self.nodes[at].life.as_ref()?.meetings.links.get(&id)
    }

    /// The index of the node that this node reaches under an id; `None`: there is no connection.
    pub fn behind(&self, at: usize, id: NodeId) -> Option<usize> {
        if !self.setup.speaks.need_to_meet() {
            return Some(id.0 as usize - 1);
        }
        self.link(at, id).map(|link| link.other)
    }

    /// Whether this node accepts messages from `other`.
    pub fn has_met(&self, at: usize, other: usize) -> bool {
        !self.setup.speaks.need_to_meet() || self.behind(at, self.nodes[other].id()) == Some(other)
    }

    /// Whether this node is connected to a later process of `other`.
    pub fn has_met_since(&self, at: usize, other: usize, life: u64) -> bool {
        self.link(at, self.nodes[other].id()).is_some_and(|link| link.other == other && link.life > life)
    }

    /// The index of the node that is connected to this node under an id, if both ends of the connection are open.
    pub fn connected_to(&self, at: usize, id: NodeId) -> Option<usize> {
        let link = self.link(at, id)?;
        self.link(link.other, self.nodes[at].id())
            .filter(|back| back.number == link.number)
            .map(|_| link.other)
    }

    /// The number of that connection: no other one has it.
    pub fn connection_number(&self, at: usize, id: NodeId) -> Option<u64> {
        self.connected_to(at, id).and(self.link(at, id)).map(|link| link.number)
    }

    pub fn admission(&self, at: usize) -> Option<&Arc<Admission>> {
        self.nodes[at].life.as_ref().map(|life| life.replica.membership().admission())
    }

    /// Whether the process runs and is not paused.
    pub fn answers(&self, at: usize) -> bool {
        self.nodes[at].life.as_ref().is_some_and(|life| life.paused.is_none())
    }

    fn is_open(&self, one: usize, other: usize) -> bool {
        !self.links.is_cut(End::Node(one), End::Node(other))
            && !self.links.is_cut(End::Node(other), End::Node(one))
    }

    /// Closes idle connections, starts the dials that are due, and schedules the next poll.
    pub fn call_others(&mut self, at: usize) {
        if self.nodes[at].has_begun_anew && self.now > self.nodes[at].life.as_ref().expect("it runs").born {
            self.trace.sometimes("a node that had bootstrapped again was given a new directory");
            return self.swap(at, Directory::Emptied);
        }
        let ids: Vec<NodeId> = self.meetings(at).links.keys().copied().collect();
        for id in ids {
            let is_alive =
                self.connected_to(at, id).is_some_and(|other| self.answers(other) && self.is_open(at, other));
            let now = self.now;
            let Some(link) = self.meetings(at).links.get_mut(&id) else { continue };
            if is_alive {
                link.heard = now;
            } else if now >= link.heard + IDLE {
                self.lose_link(at, id);
            }
        }
        let connected: Vec<usize> = self.meetings(at).links.values().map(|link| link.other).collect();
        connected.into_iter().for_each(|other| self.report_answer(at, other));
        for dial in self.dials_due(at) {
            self.meetings(at).next_dial.insert(dial.target, Duration::MAX);
            self.dial(at, dial);
        }
        self.inside(at, LOOK_EVERY, Inner::Call);
    }

    /// Reports the address of `other` as answered to a restored node that waits for its addresses.
    fn report_answer(&mut self, at: usize, other: usize) {
        if self.admission(at).is_some_and(|admission| admission.awaits() != Awaits::Nothing) {
            self.push(at, Input::Link(PeerEvent::Answered(address(other).into())));
        }
    }

    fn meetings(&mut self, at: usize) -> &mut Meetings {
        &mut self.nodes[at].life.as_mut().expect("it runs").meetings
    }

    fn dials_due(&self, at: usize) -> Vec<Dial> {
        let (Some(life), own) = (&self.nodes[at].life, self.nodes[at].id()) else { return Vec::new() };
        let (admission, Meetings { links, next_dial }) =
            (life.replica.membership().admission(), &life.meetings);
        let configuration = life.replica.raft().configuration();
        if !admission.seeks_peers()
            && configuration.named().all(|(id, _)| *id == own || links.contains_key(id))
            && !links.is_empty()
        {
            return Vec::new();
        }
        let dials = |id: &NodeId| {
            *id != own && !links.contains_key(id) && (own < *id || admission.members_may_change())
        };
        let members =
            admission.addresses_to_dial().into_iter().filter(|(id, _)| dials(id)).map(|(id, addresses)| {
                Dial {
                    target: Target::Member(id),
                    places: addresses.iter().filter_map(|address| address.socket()).map(place).collect(),
                }
            });
        let wanted_role = links.is_empty() || admission.seeks_peers();
        let joined = admission.addresses_to_seek().iter().filter_map(|address| address.socket()).map(place);
        let sought = joined.filter(|to| wanted_role && links.values().all(|link| link.other != *to));
        let sought = sought.map(|to| Dial { target: Target::Place(to), places: vec![to] });
        let is_patient = admission.awaits() == Awaits::Nothing;
        let first = |target| {
            if matches!(target, Target::Place(_)) && is_patient { life.born + SECOND } else { Duration::ZERO }
        };
        let is_due =
            |dial: &Dial| next_dial.get(&dial.target).copied().unwrap_or(first(dial.target)) <= self.now;
        members.chain(sought).filter(is_due).collect()
    }

    /// Tries the next address.
    fn dial(&mut self, from: usize, dial: Dial) {
        let Some(to) = dial.places.first().copied() else { return self.dial_later(from, dial.target) };
        let there = self.links.carry(End::Node(from), End::Node(to));
        let back = self.links.carry(End::Node(to), End::Node(from));
        let time = there.zip(back).filter(|_| self.answers(to)).map(|(there, back)| there + back);
        let life = self.nodes[from].lives;
        self.after(time.unwrap_or(HANDSHAKE), Event::Hello { from, life, dial, is_answered: time.is_some() });
    }

    fn dial_later(&mut self, at: usize, target: Target) {
        let longest = match target {
            Target::Member(id) if self.nodes[at].id() < id => HANDSHAKE,
            Target::Member(_) | Target::Place(_) => SECOND,
        };
        let next = self.now + self.schedule.time(longest / 8, longest);
        self.meetings(at).next_dial.insert(target, next);
    }

    /// A dial has come through, or its time is over.
    pub fn meet(&mut self, from: usize, mut dial: Dial, is_answered: bool) {
        let to = dial.places.remove(0);
        let is_needed = match dial.target {
            Target::Member(id) => self.link(from, id).is_none(),
            Target::Place(_) => self.link(from, self.nodes[to].id()).is_none_or(|link| {
                link.other != to && self.admission(from).is_some_and(|it| it.checks_every_address())
            }),
        };
        let is_through = is_answered && self.answers(to) && self.nodes[from].id() != self.nodes[to].id();
        if !is_needed || is_through && self.shake_hands(from, to, dial.target) {
            dial.places.clear();
        }
        if is_answered && self.answers(to) && matches!(dial.target, Target::Place(_)) {
            self.report_answer(from, to);
        }
        self.dial(from, dial);
    }

    /// Both sides exchange and judge handshakes. Returns whether they are connected.
    fn shake_hands(&mut self, from: usize, to: usize, target: Target) -> bool {
        let (ours, theirs) = (self.nodes[from].id(), self.nodes[to].id());
        let is_extended = !self.nodes[from].says_short_hello && !self.nodes[to].says_short_hello;
        let is_wanted =
            !matches!(target, Target::Member(id) if id != theirs) && self.link(from, theirs).is_none();
        let is_fixed = self.admission(to).is_some_and(|admission| !admission.members_may_change());
        if is_fixed && ours > theirs || !is_wanted && !is_extended {
            return false;
        }
        let (at_acceptor, at_dialler) = (
            self.contact(to, from, None, is_extended),
            self.contact(from, to, Some(address(to).into()), is_extended),
        );
        let accepts = self.admits(to, from, &at_acceptor);
        // The older protocol refuses without a hello.
        let takes = (accepts || is_extended) && self.admits(from, to, &at_dialler);
        if !(accepts && takes && is_wanted) {
            return false;
        }
        self.connections_made += 1;
        for (at, other, contact) in [(to, from, at_acceptor), (from, to, at_dialler)] {
            self.before_connection(at, other);
            self.hang_up_on(at, contact.id);
            let (number, life, heard) = (self.connections_made, self.nodes[other].lives, self.now);
            let link = Link { number, other, life, contact: contact.clone(), heard, notes: VecDeque::new() };
            self.meetings(at).links.insert(contact.id, link);
            self.push(at, Input::Link(PeerEvent::Connected(Contact { dialled: None, ..contact })));
        }
        self.trace.note(self.now, from, "meets", to as u64, self.nodes[from].lives);
        true
    }

    /// Encodes the handshake of the node at `of`, and decodes it as the receiving node.
    fn contact(&mut self, at: usize, of: usize, dialled: Option<Address>, is_extended: bool) -> Contact {
        let (speaker, id) = (self.admission(of).expect("it runs"), self.nodes[at].id());
        let bytes = if is_extended && dialled.is_none() {
            speaker.calling_handshake(id, address(at)).encode()
        } else if is_extended {
            speaker.handshake(id, address(at)).encode()
        } else {
            speaker.hello(id).encode()
        };
        let bytes = bytes.expect("a handshake has bytes");
        self.trace.bytes(&bytes);
        let said = Handshake::decode(&bytes).expect("the simulated network corrupts nothing");
        self.admission(at).expect("it runs").contact(self.nodes[of].id(), address(of), dialled, said)
    }

    fn admits(&mut self, at: usize, other: usize, contact: &Contact) -> bool {
        self.saw_handshake(at, other, contact);
        let admission = self.admission(at).expect("it runs");
        if let Err(refusal) = admission.judge(contact) {
            let peer = &mut self.nodes[other];
            peer.has_begun_anew |= peer.was_emptied && refusal.words.contains(BEGAN_ANEW);
            self.trace.note(self.now, at, "refuses", other as u64, 0);
            self.push(at, Input::Link(PeerEvent::Refused(contact.clone(), refusal)));
            return false;
        }
        if let Some(life) = self.nodes[at]
            .life
            .as_ref()
            .filter(|_| contact.dialled.is_some() && admission.checks_every_address())
        {
            // The next input or tick wakes the replica.
            let dialled = Input::Link(PeerEvent::Dialled(contact.clone()));
            life.inbox.push(Lane::Own, dialled).expect("it has no bound");
        }
        self.link(at, contact.id)
            .is_none_or(|standing| admission.displaces(&standing.contact, contact).is_ok())
    }

    /// Closes a connection. The other side notices if the link is open.
    pub fn hang_up_on(&mut self, at: usize, id: NodeId) {
        if let Some(other) = self.connected_to(at, id).filter(|other| self.is_open(at, *other)) {
            self.lose_link(other, self.nodes[at].id());
        }
        self.lose_link(at, id);
    }

    /// The node ends all of its connections.
    pub fn hang_up_on_all(&mut self, at: usize) {
        let ids: Vec<NodeId> =
            self.nodes[at].life.iter().flat_map(|life| life.meetings.links.keys().copied()).collect();
        ids.into_iter().for_each(|id| self.hang_up_on(at, id));
    }

    fn lose_link(&mut self, at: usize, id: NodeId) {
        let pause = if self.nodes[at].id() < id { Duration::ZERO } else { SECOND };
        let Some(Meetings { links, next_dial }) = self.nodes[at].life.as_mut().map(|life| &mut life.meetings)
        else {
            return;
        };
        if links.remove(&id).is_none() {
            return;
        }
        // A dial in progress continues.
        if let Some(next) = next_dial.get_mut(&Target::Member(id)).filter(|next| **next != Duration::MAX) {
            *next = self.now + pause;
        }
        self.push(at, Input::Link(PeerEvent::Disconnected(id)));
    }

    /// A note sets out. Notes arrive in order, or their connection ends.
    pub fn send_note(&mut self, from: usize, id: NodeId, note: &Note) {
        let (Some(to), own) = (self.connected_to(from, id), self.nodes[from].id()) else { return };
        let bytes = note.encode().expect("a note has bytes");
        self.trace.bytes(&bytes);
        let link = self.meetings(to).links.get_mut(&own).expect("both ends stand");
        link.notes.push_back(Note::decode(&bytes).expect("the simulated network corrupts nothing"));
        let number = link.number;
        let time = self.links.carry(End::Node(from), End::Node(to)).unwrap_or(LOOK_EVERY);
        self.after(time, Event::Note { to, from: own, number });
    }

    pub fn note_arrives(&mut self, to: usize, from: NodeId, number: u64) {
        let Some(other) = self.link(to, from).filter(|link| link.number == number).map(|link| link.other)
        else {
            return;
        };
        if self.links.is_cut(End::Node(other), End::Node(to)) {
            return self.after(LOOK_EVERY, Event::Note { to, from, number });
        }
        let note = self.meetings(to).links.get_mut(&from).and_then(|link| link.notes.pop_front());
        note.into_iter().for_each(|note| self.push(to, Input::Link(PeerEvent::Note(from, note))));
    }
}
