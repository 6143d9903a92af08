//! Who is connected to whom, where members may change: lives that have said hello to each other. Each node
//! calls everybody whose address it knows, again and again until they meet, and a call that comes in is as
//! good. What is said to an id reaches one disk under it: that which the roster names, or else the first.
//!
//! Where all nodes speak the first protocol nobody need meet: members are who they are, each at its place.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap::node::replica::{Input, Met};
use raftmap::raft::roster::{ANY_DISK, FIRST_LEVEL};
use raftmap::storage::types::NodeId;
use raftmap::wire::hello::DiskMark;

use crate::net::End;
use crate::setup::place;
use crate::world::{Event, Inner, World};

/// How often a node calls those whom it has not met.
const CALL_EVERY: Duration = Duration::from_millis(100);

/// Whom each node has met in its present life: by place and id, where and in which life.
#[derive(Debug, Default)]
pub struct Meetings(BTreeMap<(usize, NodeId), (usize, u64)>);

impl World {
    /// Whom this node reaches under an id; `None`: nobody has said hello.
    pub fn behind(&self, at: usize, id: NodeId) -> Option<usize> {
        if !self.setup.speaks.need_to_meet() {
            return Some(id.0 as usize - 1);
        }
        self.meetings.0.get(&(at, id)).map(|(place, _)| *place)
    }

    /// Whether what comes from there is heard: a connection belongs to two lives.
    pub fn has_met(&self, at: usize, other: usize) -> bool {
        let met = || self.meetings.0.get(&(at, self.nodes[other].id()));
        !self.setup.speaks.need_to_meet() || met().is_some_and(|(place, _)| *place == other)
    }

    /// Whether a later life of the other one has said hello since.
    pub fn has_met_since(&self, at: usize, other: usize, life: u64) -> bool {
        let met = self.meetings.0.get(&(at, self.nodes[other].id()));
        met.is_some_and(|(place, latest)| *place == other && *latest > life)
    }

    /// A life begins: it has met nobody.
    pub fn knows_nobody(&mut self, at: usize) {
        self.meetings.0.retain(|(of, _), _| *of != at);
        if self.setup.speaks.need_to_meet() {
            self.call_others(at);
        }
    }

    /// Its connections end, and are made anew.
    pub fn meets_again(&mut self, at: usize) {
        self.meetings.0.retain(|(of, _), (other, _)| *of != at && *other != at);
    }

    /// Calls everybody whom it has not met, and will again.
    pub fn call_others(&mut self, at: usize) {
        let life = self.nodes[at].lives;
        for other in self.known_to(at) {
            let met = |at: usize, other: usize| {
                let now = (other, self.nodes[other].lives);
                self.meetings.0.get(&(at, self.nodes[other].id())) == Some(&now)
            };
            if other == at || met(at, other) && met(other, at) {
                continue;
            }
            let there = self.links.carry(End::Node(at), End::Node(other));
            let back = self.links.carry(End::Node(other), End::Node(at));
            if let Some(time) = there.zip(back).map(|(there, back)| there + back) {
                self.after(time, Event::Hello { from: at, life, to: other });
            }
        }
        self.inside(at, CALL_EVERY, Inner::Call);
    }

    /// Places whose addresses this node knows: from its roster, or from what it was started with.
    fn known_to(&self, at: usize) -> Vec<usize> {
        let node = &self.nodes[at];
        let Some(life) = &node.life else { return Vec::new() };
        let roster = life.replica.raft().roster();
        let named = roster.named().filter_map(|(_, member)| member.address.as_ref()?.socket());
        let told = node.config.peers.values().copied().chain(node.join.iter().copied());
        // Whoever is connected to nobody looks everywhere.
        let is_lost =
            !self.meetings.0.iter().any(|((of, _), (other, life))| *of == at && self.runs(*other, *life));
        let told = told.filter(|_| is_lost || roster.level == FIRST_LEVEL);
        let addresses: Vec<SocketAddr> = named.chain(told).collect();
        addresses.into_iter().map(place).collect()
    }

    /// Two lives meet: each tells the other who it is.
    pub fn meet(&mut self, from: usize, life: u64, to: usize) {
        let runs = |at: usize| self.nodes[at].life.as_ref().is_some_and(|life| life.paused.is_none());
        if self.nodes[from].lives != life
            || !runs(from)
            || !runs(to)
            || self.nodes[from].id() == self.nodes[to].id()
        {
            return;
        }
        if self.prefers_another(to, from) || self.prefers_another(from, to) {
            return;
        }
        let (one, other) = (self.introduces(from, to), self.introduces(to, from));
        for (at, of, met) in [(to, from, one), (from, to, other)] {
            let (id, disk) = (met.seat.id, met.seat.disk);
            self.meetings.0.insert((at, id), (of, self.nodes[of].lives));
            // One that is empty may never be filled.
            if met.begun {
                self.nodes[at].known.insert(id, disk);
            }
            self.push(at, Input::Met(met));
        }
        self.trace.note(self.now, from, "meets", to as u64, life);
    }

    /// Whether this node is connected to another disk under the caller's id, and stays so: only the disk that the
    /// roster names takes the place of one that it does not name.
    fn prefers_another(&self, at: usize, caller: usize) -> bool {
        let standing = self.meetings.0.get(&(at, self.nodes[caller].id()));
        let Some((standing, _)) =
            standing.filter(|(other, life)| *other != caller && self.runs(*other, *life))
        else {
            return false;
        };
        let roster = self.nodes[at].life.as_ref().map(|life| life.replica.raft().roster());
        let names = |other: usize| roster.is_some_and(|roster| roster.names(self.nodes[other].seat()));
        // Of two processes on one disk the later call wins.
        self.nodes[caller].seat() != self.nodes[*standing].seat() && (!names(caller) || names(*standing))
    }

    fn runs(&self, at: usize, life: u64) -> bool {
        self.nodes[at].lives == life && self.nodes[at].life.is_some()
    }

    /// What a node says of itself to another one.
    fn introduces(&self, at: usize, to: usize) -> Met {
        let (node, other) = (&self.nodes[at], &self.nodes[to]);
        let raft = node.life.as_ref().map(|life| life.replica.raft());
        let begun = raft.is_some_and(|raft| raft.status().last.index.0 > 0);
        let settled = raft.and_then(|raft| raft.roster_at(raft.status().committed));
        let joins = !begun && !node.join.is_empty();
        let requires = settled.map_or(1, |roster| roster.level).max(1 + u16::from(joins));
        let named = raft.and_then(|raft| raft.roster().disk_of(other.id())).filter(|disk| *disk != ANY_DISK);
        let knows = named.or_else(|| node.known.get(&other.id()).copied()).map(DiskMark::of);
        let address = node.config.listen;
        Met {
            seat: node.seat(),
            speaks: node.speaks as u16,
            requires,
            begun,
            knows,
            remembers: true,
            address,
        }
    }
}
