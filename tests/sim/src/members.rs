//! Membership changes: machines are added, replaced, moved, removed and lost, disks are wiped, leadership is transferred, and a
//! second machine starts with a live member's id. The fault atlas is not consulted: an administrator's action on one machine
//! must lose nothing, as long as the others hold every acknowledged write.
//!
//! A machine keeps its index in the world for good. Its node id may have belonged to other machines before.

use std::time::Duration;

use raftmap::node::io::serve::submit;
use raftmap::node::membership::Question;
use raftmap::node::replica::{ClientId, automatic_quota};
use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::{Address, Configuration, Role};
use raftmap::raft::membership::request::{AdminError, AdminRequest, WantedRole};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, NodeId};
use raftmap::wire::client::{Answer, Ask, Refusal, Request, Response};

use crate::atlas::Harm;
use crate::client::OWNER;
use crate::incarnations;
use crate::life::Crash;
use crate::mishaps::Mishaps;
use crate::node::Node;
use crate::operator::Command;
use crate::setup::{Speaks, address, place};
use crate::world::{Event, World};

/// Machines that run at once, at most.
const MACHINES_MAX: usize = 7;
/// How often an administrator retries an unfinished request.
const WISH_EVERY: Duration = Duration::from_millis(200);
/// Client ids from here on belong to admin requests, and not to connections.
const ASKERS: u64 = 1 << 40;
/// The approximate size of an admin request.
const WISH_BYTES: usize = 128;

/// The kinds of membership change that are injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Add,
    Exchange,
    Replace,
    Empty,
    Move,
    Remove,
    Lead,
    Double,
    Revoke,
}

/// The sender of a request about members.
#[derive(Clone, Debug)]
pub enum By {
    /// A process of this node, whose request may follow a limited number of redirects.
    Node { at: usize, life: u64, question: Question, hops: u32 },
    /// A command of the operator.
    Operator(Command),
    /// An administrator, with the number of the request.
    Person(u64),
}

/// The membership requests of administrators and nodes.
#[derive(Debug, Default)]
pub struct Wishes {
    /// The administrators' requests, until they are granted or finally refused.
    wanted: std::collections::BTreeMap<u64, (AdminRequest, Option<usize>)>,
    /// Questions without an answer so far.
    asked: std::collections::BTreeMap<u64, By>,
    count: u64,
    /// Keys whose revocation was granted.
    revoked: Vec<[u8; 32]>,
    /// The actions taken, for the diagnostics of a failed world.
    pub story: Vec<String>,
}

impl Wishes {
    /// Whether no administrator's request is pending.
    pub fn are_granted(&self) -> bool {
        self.wanted.is_empty()
    }
}

// ---- What is done ----

impl World {
    pub fn change_members(&mut self) {
        const ALL: [Change; 9] = [
            Change::Add,
            Change::Exchange,
            Change::Replace,
            Change::Empty,
            Change::Move,
            Change::Remove,
            Change::Lead,
            Change::Double,
            Change::Revoke,
        ];
        // Any admin request raises the cluster version.
        let Some(at) = self.any_voter().filter(|_| !self.has_mishap()) else { return self.revoke() };
        self.upsets += 4;
        if self.nemesis.below(2) == 0 && self.mishap(at) {
            return;
        }
        let change = self.nemesis.pick(&ALL);
        self.admin_requests.story.push(format!("{:.2?} {change:?} {}", self.now, address(at)));
        match change {
            Change::Add => {
                let count = self.nemesis.between(1, 4) as usize;
                for _ in 0..count.min(MACHINES_MAX.saturating_sub(self.machines().count())) {
                    self.add_any();
                }
            }
            Change::Exchange if self.is_spare(at) => {
                self.add(WantedRole::Vote { replacing: Some(self.nodes[at].id()) });
                self.trace.sometimes("a machine was added in the place of another");
            }
            Change::Replace if self.may_lose(at) && self.is_spare(at) => {
                let id = self.nodes[at].id();
                self.lose(at);
                self.install(id, ModelFs::new(self.nodes.len() as u64), WantedRole::Vote { replacing: None });
                self.trace.sometimes("a machine was lost and replaced");
            }
            Change::Empty if self.may_lose(at) => {
                let crash = self.draw_crash();
                self.crash(at, crash);
                self.empty(at);
                self.after(Duration::from_millis(50), Event::Start(at));
                self.trace.sometimes("a member's disk was emptied");
            }
            Change::Move if self.is_spare(at) && self.are_found() => {
                let crash = self.draw_crash();
                self.crash(at, crash);
                self.relocate(at);
                self.trace.sometimes("a machine moved");
            }
            Change::Remove if self.is_spare(at) && self.machines().count() > 1 => {
                self.want(AdminRequest::Remove(self.nodes[at].id()));
                self.trace.sometimes("a member was to be removed");
            }
            Change::Lead => {
                self.want(AdminRequest::Lead(Some(self.nodes[at].id())));
                self.trace.sometimes("a member was to lead");
            }
            Change::Double if self.is_spare(at) && self.machines().count() < MACHINES_MAX => {
                let wanted_role = WantedRole::Vote { replacing: None };
                let double =
                    self.install(self.nodes[at].id(), ModelFs::new(self.nodes.len() as u64), wanted_role);
                self.nodes[double].is_double = true;
                self.trace.sometimes("a second machine was started under a member's id");
            }
            Change::Exchange
            | Change::Replace
            | Change::Empty
            | Change::Move
            | Change::Remove
            | Change::Double
            | Change::Revoke => self.revoke(),
        }
    }

    /// Revokes a key, or changes the quota in a world that has one.
    fn revoke(&mut self) {
        if let Some(quota) = self.setup.memory.map(automatic_quota).filter(|_| self.setup.short_hellos == 0) {
            let bytes = self.nemesis.pick(&[None, Some(quota / 4), Some(quota)]);
            self.want(AdminRequest::Quota(bytes));
            return self.trace.sometimes("a quota was to be set");
        }
        let key = [self.nemesis.below(4) as u8; 32];
        self.want(AdminRequest::Revoke(key));
        self.trace.sometimes("a key was to be revoked");
    }

    /// The machines that are not retired, running or not.
    pub fn machines(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|at| !self.nodes[*at].is_out)
    }

    /// The newest configuration that is known to be committed: the last one of the watch.
    fn any_voter(&mut self) -> Option<usize> {
        let configuration = self
            .watch
            .configuration()
            .filter(|configuration| {
                configuration.cluster_version.has_dynamic_membership() && !configuration.is_joint()
            })?
            .clone();
        let machines: Vec<usize> = self.machines().collect();
        let votes =
            |at: &usize| configuration.voters().any(|incarnation| self.nodes[*at].has_seat(incarnation));
        let voters: Vec<usize> = machines.into_iter().filter(votes).collect();
        (!voters.is_empty()).then(|| self.nemesis.pick(&voters))
    }

    /// Whether every member is at its configured address. Two members that moved together could not find each other.
    fn are_found(&self) -> bool {
        let Some(configuration) = self.watch.configuration() else { return false };
        self.machines().all(|at| {
            let member = configuration.members.get(&self.nodes[at].id());
            member.is_none_or(|member| member.address.as_ref().and_then(Address::socket) == Some(address(at)))
        })
    }

    /// Clients know the founders' places, and those of leaders since: one of them stays.
    fn is_spare(&self, at: usize) -> bool {
        at > 0
    }

    /// Whether every committed entry, and every change that is in progress or may begin, can do without this disk. During a
    /// removal, an observer cannot know which members will be needed next.
    fn may_lose(&self, at: usize) -> bool {
        if self
            .admin_requests
            .wanted
            .values()
            .any(|(admin_request, _)| matches!(admin_request, AdminRequest::Remove(_)))
        {
            return false;
        }
        let committed = self.watch.committed();
        let (Some(mark), index) = (committed.last(), Index(committed.len() as u64)) else { return false };
        let holds = |incarnation: Incarnation| {
            self.machines().any(|other| {
                let node = &self.nodes[other];
                other != at && node.has_seat(incarnation) && node.shadow.durable.holds(index, *mark)
            })
        };
        self.machines().filter_map(|other| self.nodes[other].configuration.as_ref()).all(|configuration| {
            configuration.cluster_version.has_dynamic_membership()
                && configuration.is_quorum(holds)
                && entered(configuration).is_quorum(holds)
        })
    }

    fn add_any(&mut self) {
        let removed =
            self.watch.configuration().and_then(|configuration| configuration.closed.first().copied());
        if !self.setup.faults.guests || self.nemesis.below(2) == 0 {
            self.add(WantedRole::Vote { replacing: None });
            self.trace.sometimes("a machine was added");
        } else if let Some(id) = removed {
            self.want(AdminRequest::Allow(id));
        } else {
            self.add(WantedRole::Copy);
            self.trace.sometimes("a machine was added as a learner");
        }
    }

    pub fn add(&mut self, wanted_role: WantedRole) {
        let highest = self.nodes.iter().map(|node| node.config.id).max().unwrap_or(0);
        self.install(NodeId(highest + 1), ModelFs::new(self.nodes.len() as u64), wanted_role);
    }

    /// Starts an empty machine with an id that was allowed again, if the old machine has stopped.
    fn bring_back(&mut self, id: NodeId) {
        if self.machines().count() < MACHINES_MAX && self.machines().all(|at| self.nodes[at].id() != id) {
            self.install(id, ModelFs::new(self.nodes.len() as u64), WantedRole::Vote { replacing: None });
            self.trace.sometimes("a member that was removed by hand was allowed back");
        }
    }

    /// Starts a machine that knows the others' addresses, and returns its index.
    pub fn install(&mut self, id: NodeId, disk: ModelFs, wanted_role: WantedRole) -> usize {
        let at = self.machine(id, disk, wanted_role);
        self.after(Duration::from_millis(10), Event::Start(at));
        at
    }

    /// The same, and it is not started.
    pub fn machine(&mut self, id: NodeId, disk: ModelFs, wanted_role: WantedRole) -> usize {
        let at = self.nodes.len();
        let mut config = self.setup.node(0);
        (config.id, config.listen) = (id.0, address(at));
        config.peers.clear();
        let (clock, sync) = (self.setup.clocks[0], self.setup.syncs[0]);
        let mut node = Node::new(config, self.setup.sizes, disk, clock, sync);
        (node.inbox, node.wanted_role, node.speaks) = (self.setup.inbox, wanted_role, 2);
        // The cluster may have reached version 3 or 4 by now.
        node.third_from = if self.setup.third_from == u64::MAX { u64::MAX } else { 0 };
        (node.fourth_from, node.table_dice) = (0, self.setup.table_dice(at));
        (node.log_follows_map, node.may_rot) = (self.setup.log_follows_map, self.setup.rots());
        node.join = self.machines().map(address).collect();
        node.says_short_hello = node.third_from > 0 && self.setup.short_hellos >> (at % 64) & 1 == 1;
        self.nodes.push(node);
        at
    }

    /// The machine is gone for good, with its disk.
    fn lose(&mut self, at: usize) {
        let crash = self.draw_crash();
        self.crash(at, crash);
        self.empty(at);
        self.nodes[at].is_out = true;
    }

    /// The disk's contents are lost, but its earlier acknowledgements still count.
    pub fn empty(&mut self, at: usize) {
        let seed = self.disks.number();
        let node = &mut self.nodes[at];
        let shadow = std::mem::take(&mut node.shadow);
        self.watch.lost.push((node.incarnation(), shadow.durable));
        (node.disk, node.disk_id, node.configuration, node.harm) =
            (ModelFs::new(seed), None, None, Harm::None);
        (node.losses, node.short_of) = (Vec::new(), None);
        node.mishaps = Mishaps::default();
        // The cluster version may rise before it is a member again.
        node.is_of_0_3 = false;
        // As the manual requires: a node that began alone gets `--join` once there are other members.
        if node.config.peers.len() == 1 {
            node.config.peers.clear();
            self.nodes[at].join = self.machines().filter(|other| *other != at).map(address).collect();
        }
    }

    /// The same disk in a machine at another address.
    fn relocate(&mut self, at: usize) {
        // The disk's faults and their failure allowance stay with the old machine.
        self.heal_disk(at);
        let (id, disk) = (self.nodes[at].id(), self.nodes[at].disk.kill());
        let to = self.install(id, disk, self.nodes[at].wanted_role);
        let node = &mut self.nodes[at];
        node.is_out = true;
        let shadow = std::mem::take(&mut node.shadow);
        let (disk_id, configuration) = (node.disk_id.take(), node.configuration.take());
        let (losses, was_full) = (std::mem::take(&mut node.losses), node.was_full);
        let node = &mut self.nodes[to];
        (node.shadow, node.disk_id, node.configuration) = (shadow, disk_id, configuration);
        (node.losses, node.was_full) = (losses, was_full);
        self.nodes[to].mishaps.is_suspect = self.nodes[at].mishaps.is_suspect;
    }

    /// Restarts every node with protocol 2, so that members can change and wiped disks are rebuilt.
    pub fn upgrade(&mut self) {
        self.setup.speaks = Speaks::Second;
        for at in 0..self.nodes.len() {
            self.nodes[at].speaks = 2;
            self.crash(at, Crash::Kill);
        }
        self.trace.sometimes("a cluster was upgraded");
    }

    /// At the end, retires the machines with duplicate ids that were not admitted.
    pub fn end_changes(&mut self) {
        // Of several leadership transfers, only one can stand.
        self.admin_requests.wanted.retain(|_, (admin_request, _)| {
            !matches!(admin_request, AdminRequest::Lead(_) | AdminRequest::Quota(Some(_)))
        });
        let Some(configuration) = self.watch.configuration().cloned() else { return };
        if configuration.quota.is_some()
            && !self
                .admin_requests
                .wanted
                .values()
                .any(|(admin_request, _)| *admin_request == AdminRequest::Quota(None))
        {
            self.want(AdminRequest::Quota(None));
        }
        let seated = || {
            self.machines()
                .map(|at| self.nodes[at].incarnation())
                .filter(|incarnation| configuration.names(*incarnation))
        };
        // One that has come in, and was emptied since, is all that is left of its id.
        let is_taken = |own: Incarnation| {
            !configuration.names(own) && seated().any(|incarnation| incarnation.id == own.id)
        };
        let may_wait = |node: &Node| node.is_double || node.shadow.durable.last() == Index(0);
        let waits = |at: &usize| may_wait(&self.nodes[*at]) && is_taken(self.nodes[*at].incarnation());
        for at in self.machines().filter(waits).collect::<Vec<_>>() {
            self.retire(at);
        }
    }

    /// Stops a node that is no longer a member, for good.
    pub fn retire(&mut self, at: usize) {
        self.crash(at, Crash::Kill);
        self.nodes[at].is_out = true;
    }
}

/// The configuration in which every joining member votes. It may be appended at any moment.
fn entered(configuration: &Configuration) -> Configuration {
    let mut entered = configuration.clone();
    let joining = entered.members.values_mut().filter(|member| matches!(member.role, Role::Joining { .. }));
    joining.for_each(|member| member.role = Role::Voter);
    entered
}

// ---- What is asked for ----

impl World {
    /// A person wants this, and asks until it is so.
    pub fn want(&mut self, admin_request: AdminRequest) {
        self.admin_requests.count += 1;
        let number = self.admin_requests.count;
        self.admin_requests.wanted.insert(number, (admin_request, None));
        self.after(Duration::ZERO, Event::AdminRequest(number));
    }

    /// Sends the request to the leader, or to a random machine if no leader is known.
    pub fn admin_request(&mut self, number: u64) {
        let Some((admin_request, leader)) = self.admin_requests.wanted.get_mut(&number) else { return };
        // The reported leader may be gone.
        let (admin_request, leader) = (admin_request.clone(), leader.take());
        let machines: Vec<usize> = self.machines().collect();
        let to = leader.unwrap_or_else(|| self.aftermath.pick(&machines));
        self.ask(By::Person(number), to, Ask::AdminRequest(admin_request));
        self.after(WISH_EVERY, Event::AdminRequest(number));
    }

    pub fn ask(&mut self, by: By, to: usize, body: Ask) {
        let Some(life) = self.nodes[to].life.as_ref().filter(|life| life.paused.is_none()) else { return };
        self.admin_requests.count += 1;
        let id = self.admin_requests.count;
        let request = Request { id, body };
        if submit(&life.inbox, ClientId(ASKERS + id), OWNER, request, WISH_BYTES).is_ok() {
            self.admin_requests.asked.insert(id, by);
            self.rouse(to, Duration::from_micros(100));
        }
    }

    /// Returns whether the response was for a request about members.
    pub fn heard_about_members(&mut self, client: ClientId, response: &Response) -> bool {
        let Some(id) = client.0.checked_sub(ASKERS).filter(|id| *id < ASKERS) else { return false };
        let Some(by) = self.admin_requests.asked.remove(&id) else { return true };
        self.trace.note(self.now, 0, "members", id, u64::from(response.body.is_ok()));
        match by {
            By::Person(number) => self.tell_person(number, response),
            By::Node { at, life, question, hops } if self.nodes[at].lives == life => {
                self.tell_node(at, question, hops, response)
            }
            By::Node { .. } => {}
            By::Operator(command) => self.tell_operator(command, response),
        }
        true
    }

    fn tell_person(&mut self, number: u64, response: &Response) {
        match &response.body {
            Ok(Answer::Granted) => {
                match self.admin_requests.wanted.remove(&number) {
                    Some((AdminRequest::Revoke(key), _)) => self.admin_requests.revoked.push(key),
                    Some((AdminRequest::Allow(id), _)) => self.bring_back(id),
                    _ => {}
                }
                self.trace.sometimes("a wish about members was granted");
            }
            Err(Refusal::NotLeader { leader }) => {
                let leader = leader.map(|(_, address)| place(address));
                self.admin_requests.wanted.entry(number).and_modify(|(_, known)| *known = leader);
            }
            Err(Refusal::AdminRequest(AdminError::Refused(_) | AdminError::LastVoter)) => {
                self.admin_requests.wanted.remove(&number);
                self.trace.sometimes("a wish about members was refused");
            }
            Err(Refusal::AdminRequest(_) | Refusal::Busy) => {}
            other => panic!("an answer to another question: {other:?}"),
        }
    }

    /// No member is joining or leaving, and every machine is a voter or a learner, as it requested.
    pub fn members_have_settled(&self) -> Result<(), String> {
        if !self.setup.speaks.may_change() {
            return Ok(());
        }
        if !self.admin_requests.are_granted() {
            return Err(format!("people still want {:?}", self.admin_requests.wanted));
        }
        let leader = self.leader().and_then(|at| self.nodes[at].life.as_ref());
        let Some(configuration) = leader.map(|life| life.replica.raft().configuration()) else {
            return Err("there is no leader".into());
        };
        if let Some(key) =
            self.admin_requests.revoked.iter().find(|key| !configuration.revoked.contains(*key))
        {
            return Err(format!("{key:?} was revoked, and {configuration:?} counts"));
        }
        let machines: Vec<&Node> = self.machines().map(|at| &self.nodes[at]).collect();
        let voters: Vec<Incarnation> = configuration.voters().collect();
        let (learners, others): (Vec<&Node>, Vec<&Node>) =
            machines.iter().partition(|node| node.wanted_role == WantedRole::Copy);
        let all = voters.len() == others.len()
            && voters.iter().all(|incarnation| {
                others.iter().any(|node| incarnations::is(*incarnation, node.incarnation()))
            })
            && learners.iter().all(|node| configuration.names(node.incarnation()));
        if all && !configuration.is_joint() && configuration.cluster_version.has_dynamic_membership() {
            return Ok(());
        }
        let machines: Vec<Incarnation> = machines.iter().map(|node| node.incarnation()).collect();
        Err(format!("{machines:?} are there, and {configuration:?} counts"))
    }
}
