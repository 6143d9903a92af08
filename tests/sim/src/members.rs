//! Membership changes: machines are added, replaced, moved, removed and lost, disks are wiped, leadership is transferred, and a
//! second machine starts with a live member's id. The fault atlas is not consulted: an administrator's action on one machine
//! must lose nothing, as long as the others hold every acknowledged write.
//!
//! A machine keeps its index in the world for good. Its node id may have belonged to other machines before.

use std::time::Duration;

use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::{Address, Configuration, Role};
use raftmap::raft::membership::request::{AdminError, AdminRequest, JoinerWantedRole};
use raftmap::replica::machine::ClientId;
use raftmap::replica::membership::RequestToLeader;
use raftmap::replica::tables::sizes::automatic_quota;
use raftmap::server::io::serve::submit_request;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Index, NodeId};
use raftmap::wire::client::{Refusal, Request, RequestBody, Response, ResponseBody};

use crate::atlas::DiskDamage;
use crate::client::SESSION_OWNER;
use crate::directory_faults::DirectoryFaults;
use crate::incarnations;
use crate::lifecycle::Crash;
use crate::node::SimNode;
use crate::operator::OperatorCommand;
use crate::setup::{node_address, node_index_of};
use crate::world::{Event, World};

/// The maximum of machines that run at once.
const MACHINES_MAX: usize = 7;
/// How often an administrator retries an unfinished request.
const ADMIN_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Client ids from here on belong to admin requests, and not to connections.
const ADMIN_CLIENT_ID_BASE: u64 = 1 << 40;
/// The approximate size of an admin request.
const ADMIN_REQUEST_BYTES: usize = 128;

/// The kinds of membership change that are injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MembershipFault {
    Add,
    ReplaceLiveMember,
    ReplaceLostMachine,
    WipeDisk,
    Move,
    Remove,
    TransferLeadership,
    DuplicateId,
    Revoke,
}

/// The sender of a request about members.
#[derive(Clone, Debug)]
pub enum AdminRequester {
    /// A process of this node, whose request may follow a limited number of redirects.
    Node { node_index: usize, process_number: u64, question: RequestToLeader, redirects_left: u32 },
    /// A command of the operator.
    Operator(OperatorCommand),
    /// An administrator, with the number of the request.
    Administrator(u64),
}

/// The membership requests of administrators and nodes.
#[derive(Debug, Default)]
pub struct AdminRequests {
    /// The administrators' requests, until they are granted or finally refused.
    pending: std::collections::BTreeMap<u64, (AdminRequest, Option<usize>)>,
    /// The senders of the requests that have no response yet, by request id.
    in_flight: std::collections::BTreeMap<u64, AdminRequester>,
    count: u64,
    /// Keys whose revocation was granted.
    revoked: Vec<[u8; 32]>,
    /// The actions taken, for the diagnostics of a failed world.
    pub log: Vec<String>,
}

impl AdminRequests {
    /// Whether no administrator's request is pending.
    pub fn are_all_finished(&self) -> bool {
        self.pending.is_empty()
    }
}

// ---- Membership faults ----

/// The time after the last fault at which the operator reads the log of a machine that is no member.
const REFUSED_NON_MEMBER_HELP_DELAY: Duration = Duration::from_secs(60);

impl World {
    pub fn inject_membership_change(&mut self) {
        const ALL: [MembershipFault; 9] = [
            MembershipFault::Add,
            MembershipFault::ReplaceLiveMember,
            MembershipFault::ReplaceLostMachine,
            MembershipFault::WipeDisk,
            MembershipFault::Move,
            MembershipFault::Remove,
            MembershipFault::TransferLeadership,
            MembershipFault::DuplicateId,
            MembershipFault::Revoke,
        ];
        let Some(at) = self.draw_voter().filter(|_| !self.has_directory_fault()) else {
            return self.revoke_key_or_set_quota();
        };
        self.checker.election_budget += 4;
        if self.rngs.fault.below(2) == 0 && self.inject_directory_fault(at) {
            return;
        }
        let change = self.rngs.fault.pick(&ALL);
        self.admin_requests.log.push(format!("{:.2?} {change:?} {}", self.now, node_address(at)));
        match change {
            MembershipFault::Add => {
                let count = self.rngs.fault.between(1, 4) as usize;
                for _ in 0..count.min(MACHINES_MAX.saturating_sub(self.existing_machines().count())) {
                    self.add_random_member();
                }
            }
            MembershipFault::ReplaceLiveMember if self.may_leave_its_address(at) => {
                self.add_member(JoinerWantedRole::Vote { replacing: Some(self.nodes[at].id()) });
                self.trace.sometimes("a machine was added in the place of another");
            }
            MembershipFault::ReplaceLostMachine
                if self.can_lose_disk_safely(at) && self.may_leave_its_address(at) =>
            {
                let id = self.nodes[at].id();
                self.destroy_machine(at);
                self.create_and_start_machine(
                    id,
                    ModelFs::new(self.nodes.len() as u64),
                    JoinerWantedRole::Vote { replacing: None },
                );
                self.trace.sometimes("a machine was lost and replaced");
            }
            MembershipFault::WipeDisk if self.can_lose_disk_safely(at) => {
                let crash = self.draw_crash();
                self.crash(at, crash);
                self.wipe_disk(at);
                self.schedule_after(Duration::from_millis(50), Event::Start(at));
                self.trace.sometimes("a member's disk was emptied");
            }
            MembershipFault::Move
                if self.may_leave_its_address(at) && self.are_all_at_configured_addresses() =>
            {
                let crash = self.draw_crash();
                self.crash(at, crash);
                self.move_disk_to_new_machine(at);
                self.trace.sometimes("a node moved to a new address");
            }
            MembershipFault::Remove
                if self.may_leave_its_address(at) && self.existing_machines().count() > 1 =>
            {
                self.queue_admin_request(AdminRequest::Remove(self.nodes[at].id()));
                self.trace.sometimes("the removal of a member was requested");
            }
            MembershipFault::TransferLeadership => {
                self.queue_admin_request(AdminRequest::Lead(Some(self.nodes[at].id())));
                self.trace.sometimes("a leadership transfer was requested");
            }
            MembershipFault::DuplicateId
                if self.may_leave_its_address(at) && self.existing_machines().count() < MACHINES_MAX =>
            {
                let wanted_role = JoinerWantedRole::Vote { replacing: None };
                let double = self.create_and_start_machine(
                    self.nodes[at].id(),
                    ModelFs::new(self.nodes.len() as u64),
                    wanted_role,
                );
                self.nodes[double].has_duplicate_id = true;
                self.trace.sometimes("a second machine was started under a member's id");
            }
            MembershipFault::ReplaceLiveMember
            | MembershipFault::ReplaceLostMachine
            | MembershipFault::WipeDisk
            | MembershipFault::Move
            | MembershipFault::Remove
            | MembershipFault::DuplicateId
            | MembershipFault::Revoke => self.revoke_key_or_set_quota(),
        }
    }

    /// Revokes a key, or changes the quota in a world that has one.
    fn revoke_key_or_set_quota(&mut self) {
        if let Some(quota) = self.setup.memory.map(automatic_quota) {
            let bytes = self.rngs.fault.pick(&[None, Some(quota / 4), Some(quota)]);
            self.queue_admin_request(AdminRequest::Quota(bytes));
            return self.trace.sometimes("a change of the quota was requested");
        }
        let key = [self.rngs.fault.below(4) as u8; 32];
        self.queue_admin_request(AdminRequest::Revoke(key));
        self.trace.sometimes("the revocation of a key was requested");
    }

    /// The machines that are not retired, running or not.
    pub fn existing_machines(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|at| !self.nodes[*at].is_retired)
    }

    /// Draws a voter of the newest committed configuration. `None` if that configuration is joint, or its members cannot change.
    fn draw_voter(&mut self) -> Option<usize> {
        let configuration = self
            .checker
            .committed_configuration()
            .filter(|configuration| configuration.has_disk_ids() && !configuration.is_joint())?
            .clone();
        let machines: Vec<usize> = self.existing_machines().collect();
        let votes = |at: &usize| {
            configuration.voters().any(|incarnation| self.nodes[*at].is_incarnation(incarnation))
        };
        let voters: Vec<usize> = machines.into_iter().filter(votes).collect();
        (!voters.is_empty()).then(|| self.rngs.fault.pick(&voters))
    }

    /// Whether every member is at its configured address. Two members that moved together could not find each other.
    fn are_all_at_configured_addresses(&self) -> bool {
        let Some(configuration) = self.checker.committed_configuration() else { return false };
        self.existing_machines().all(|at| {
            let member = configuration.members.get(&self.nodes[at].id());
            member.is_none_or(|member| {
                member.address.as_ref().and_then(Address::socket) == Some(node_address(at))
            })
        })
    }

    /// Clients know only the addresses of the initial members and of later leaders, so the first machine always stays.
    fn may_leave_its_address(&self, node_index: usize) -> bool {
        node_index > 0
    }

    /// Whether every committed entry, and every change that is in progress or may begin, can do without this disk. During a
    /// removal, an observer cannot know which members will be needed next.
    fn can_lose_disk_safely(&self, node_index: usize) -> bool {
        if self
            .admin_requests
            .pending
            .values()
            .any(|(admin_request, _)| matches!(admin_request, AdminRequest::Remove(_)))
        {
            return false;
        }
        let committed = self.checker.committed();
        let (Some(mark), index) = (committed.last(), Index(committed.len() as u64)) else { return false };
        let holds = |incarnation: Incarnation| {
            self.existing_machines().any(|other| {
                let node = &self.nodes[other];
                other != node_index
                    && node.is_incarnation(incarnation)
                    && node.shadow.durable.holds(index, *mark)
            })
        };
        self.existing_machines().filter_map(|other| self.nodes[other].configuration.as_ref()).all(
            |configuration| {
                configuration.has_disk_ids()
                    && configuration.is_quorum(holds)
                    && with_joiners_promoted(configuration).is_quorum(holds)
            },
        )
    }

    fn add_random_member(&mut self) {
        let removed = self
            .checker
            .committed_configuration()
            .and_then(|configuration| configuration.closed.first().copied());
        if !self.setup.faults.learners_and_rejoins || self.rngs.fault.below(2) == 0 {
            self.add_member(JoinerWantedRole::Vote { replacing: None });
            self.trace.sometimes("a machine was added");
        } else if let Some(id) = removed {
            self.queue_admin_request(AdminRequest::Allow(id));
        } else {
            self.add_member(JoinerWantedRole::Copy);
            self.trace.sometimes("a machine was added as a learner");
        }
    }

    pub fn add_member(&mut self, wanted_role: JoinerWantedRole) {
        let highest = self.nodes.iter().map(|node| node.config.id).max().unwrap_or(0);
        self.create_and_start_machine(
            NodeId(highest + 1),
            ModelFs::new(self.nodes.len() as u64),
            wanted_role,
        );
    }

    /// Starts an empty machine with an id that was allowed again, if the old machine has stopped.
    fn start_allowed_member(&mut self, id: NodeId) {
        if self.existing_machines().count() < MACHINES_MAX
            && self.existing_machines().all(|at| self.nodes[at].id() != id)
        {
            self.create_and_start_machine(
                id,
                ModelFs::new(self.nodes.len() as u64),
                JoinerWantedRole::Vote { replacing: None },
            );
            self.trace.sometimes("a member removed by an administrator was allowed back");
        }
    }

    /// Starts a machine that knows the others' addresses, and returns its index.
    pub fn create_and_start_machine(
        &mut self,
        id: NodeId,
        disk: ModelFs,
        wanted_role: JoinerWantedRole,
    ) -> usize {
        let at = self.create_machine(id, disk, wanted_role);
        self.schedule_after(Duration::from_millis(10), Event::Start(at));
        at
    }

    /// Creates a machine that knows the others' addresses without starting it, and returns its index.
    pub fn create_machine(&mut self, id: NodeId, disk: ModelFs, wanted_role: JoinerWantedRole) -> usize {
        let at = self.nodes.len();
        let mut config = self.setup.node_config(0);
        (config.id, config.listen) = (id.0, node_address(at));
        config.peers.clear();
        let (clock, sync) = (self.setup.clock_rates[0], self.setup.sync_durations[0]);
        let mut node = SimNode::new(config, self.setup.sizes, disk, clock, sync);
        node.inbox_bounds = self.setup.inbox;
        node.wanted_role = wanted_role;
        node.has_page_cache = self.setup.has_page_cache();
        node.table_rng = self.setup.table_rng(at);
        (node.log_follows_map, node.may_have_damaged_tables) =
            (self.setup.log_follows_map, self.setup.damages_tables());
        node.join = self.existing_machines().map(node_address).collect();
        self.nodes.push(node);
        at
    }

    /// Removes the machine and its disk for good.
    fn destroy_machine(&mut self, node_index: usize) {
        let crash = self.draw_crash();
        self.crash(node_index, crash);
        self.wipe_disk(node_index);
        self.nodes[node_index].is_retired = true;
    }

    /// Gives the node an empty disk. The old disk's acknowledgements still count towards quorums.
    pub fn wipe_disk(&mut self, node_index: usize) {
        let seed = self.rngs.disk.draw();
        let node = &mut self.nodes[node_index];
        let shadow = std::mem::take(&mut node.shadow);
        self.checker.lost_disks.push((node.incarnation(), shadow.durable));
        (node.disk, node.disk_id, node.configuration, node.damage) =
            (ModelFs::new(seed), None, None, DiskDamage::None);
        (node.data_loss_terms, node.last_index_before_loss) = (Vec::new(), None);
        node.directory_faults = DirectoryFaults::default();
        node.directory_copies.clear();
        // As the manual requires: a node that began alone gets `--join` once there are other members.
        if node.config.peers.len() == 1 {
            node.config.peers.clear();
            node.is_standalone = false;
            self.nodes[node_index].join =
                self.existing_machines().filter(|other| *other != node_index).map(node_address).collect();
        }
    }

    /// Moves the node's disk to a new machine with another address.
    fn move_disk_to_new_machine(&mut self, node_index: usize) {
        // The disk's faults and their failure allowance stay with the old machine.
        self.heal_disk(node_index);
        let (id, disk) = (self.nodes[node_index].id(), self.nodes[node_index].disk.fork_after_process_kill());
        let to = self.create_and_start_machine(id, disk, self.nodes[node_index].wanted_role);
        let node = &mut self.nodes[node_index];
        node.is_retired = true;
        let shadow = std::mem::take(&mut node.shadow);
        let (disk_id, configuration) = (node.disk_id.take(), node.configuration.take());
        let (losses, was_full) = (std::mem::take(&mut node.data_loss_terms), node.was_full);
        let node = &mut self.nodes[to];
        (node.shadow, node.disk_id, node.configuration) = (shadow, disk_id, configuration);
        (node.data_loss_terms, node.was_full) = (losses, was_full);
        self.nodes[to].directory_faults.was_tampered_with =
            self.nodes[node_index].directory_faults.was_tampered_with;
    }

    /// At the end, retires the machines with duplicate ids that were not admitted.
    pub fn end_membership_changes(&mut self) {
        // Several leadership transfers cannot all succeed, so pending ones are dropped.
        self.admin_requests.pending.retain(|_, (admin_request, _)| {
            !matches!(admin_request, AdminRequest::Lead(_) | AdminRequest::Quota(Some(_)))
        });
        let Some(configuration) = self.checker.committed_configuration().cloned() else { return };
        if configuration.quota.is_some()
            && !self
                .admin_requests
                .pending
                .values()
                .any(|(admin_request, _)| *admin_request == AdminRequest::Quota(None))
        {
            self.queue_admin_request(AdminRequest::Quota(None));
        }
        self.help_refused_non_members(&configuration);
        let seated = || {
            self.existing_machines()
                .map(|at| self.nodes[at].incarnation())
                .filter(|incarnation| configuration.contains_incarnation(*incarnation))
        };
        // A duplicate that was admitted and later wiped is the only machine left with its id, and must stay.
        let is_taken = |own: Incarnation| {
            !configuration.contains_incarnation(own) && seated().any(|incarnation| incarnation.id == own.id)
        };
        let may_wait = |node: &SimNode| node.has_duplicate_id || node.shadow.durable.last() == Index(0);
        let waits = |at: &usize| may_wait(&self.nodes[*at]) && is_taken(self.nodes[*at].incarnation());
        for at in self.existing_machines().filter(waits).collect::<Vec<_>>() {
            self.retire_node(at);
        }
    }

    /// Does what their refusals say for the machines that are no members, and can reach none.
    fn help_refused_non_members(&mut self, configuration: &Configuration) {
        let (members, others): (Vec<_>, Vec<_>) = self
            .existing_machines()
            .partition(|at| configuration.contains_incarnation(self.nodes[*at].incarnation()));
        let addresses: Vec<_> = members.into_iter().map(node_address).collect();
        let is_overdue =
            self.fault_schedule.ended_at.is_some_and(|calm| self.now > calm + REFUSED_NON_MEMBER_HELP_DELAY);
        for at in others.into_iter().filter(|_| is_overdue) {
            let node = &mut self.nodes[at];
            // Every member that an empty node was given may have been replaced since.
            let mut listed = node.join.iter().chain(node.config.peers.values());
            let lists_no_member = node.shadow.durable.last() == Index(0)
                && !addresses.is_empty()
                && !listed.any(|address| addresses.contains(address));
            if lists_no_member {
                node.join.extend(&addresses);
                self.crash_and_restart(at);
            }
        }
    }

    /// Stops a node that is no longer a member, for good.
    pub fn retire_node(&mut self, node_index: usize) {
        self.crash(node_index, Crash::Kill);
        self.nodes[node_index].is_retired = true;
    }
}

/// The configuration in which every joining member votes. It may be appended at any moment.
fn with_joiners_promoted(configuration: &Configuration) -> Configuration {
    let mut entered = configuration.clone();
    let joining = entered.members.values_mut().filter(|member| matches!(member.role, Role::Joining { .. }));
    joining.for_each(|member| member.role = Role::Voter);
    entered
}

// ---- Admin requests ----

impl World {
    /// Queues an administrator's request, which is retried until it is granted or finally refused.
    pub fn queue_admin_request(&mut self, admin_request: AdminRequest) {
        self.admin_requests.count += 1;
        let number = self.admin_requests.count;
        self.admin_requests.pending.insert(number, (admin_request, None));
        self.schedule_after(Duration::ZERO, Event::AdminRequest(number));
    }

    /// Sends the request to the leader, or to a random machine if no leader is known.
    pub fn retry_admin_request(&mut self, number: u64) {
        let Some((admin_request, leader)) = self.admin_requests.pending.get_mut(&number) else { return };
        // The reported leader may be gone.
        let (admin_request, leader) = (admin_request.clone(), leader.take());
        let machines: Vec<usize> = self.existing_machines().collect();
        let to = leader.unwrap_or_else(|| self.rngs.follow_up.pick(&machines));
        self.submit_admin_request(
            AdminRequester::Administrator(number),
            to,
            RequestBody::AdminRequest(admin_request),
        );
        self.schedule_after(ADMIN_RETRY_INTERVAL, Event::AdminRequest(number));
    }

    pub fn submit_admin_request(&mut self, by: AdminRequester, to: usize, body: RequestBody) {
        let Some(process) = self.nodes[to].process.as_ref().filter(|process| process.paused.is_none()) else {
            return;
        };
        self.admin_requests.count += 1;
        let id = self.admin_requests.count;
        let request = Request { id, body };
        if submit_request(
            &process.inbox,
            ClientId(ADMIN_CLIENT_ID_BASE + id),
            SESSION_OWNER,
            request,
            ADMIN_REQUEST_BYTES,
        )
        .is_ok()
        {
            self.admin_requests.in_flight.insert(id, by);
            self.schedule_wake(to, Duration::from_micros(100));
        }
    }

    /// Handles the response to a membership request. Returns `false` if the response is for an ordinary client.
    pub fn route_admin_response(&mut self, client: ClientId, response: &Response) -> bool {
        let Some(id) = client.0.checked_sub(ADMIN_CLIENT_ID_BASE).filter(|id| *id < ADMIN_CLIENT_ID_BASE)
        else {
            return false;
        };
        let Some(by) = self.admin_requests.in_flight.remove(&id) else { return true };
        self.trace.record_event(self.now, 0, "members", id, u64::from(response.body.is_ok()));
        match by {
            AdminRequester::Administrator(number) => self.on_admin_response(number, response),
            AdminRequester::Node { node_index: at, process_number, question, redirects_left: hops }
                if self.nodes[at].process_number == process_number =>
            {
                self.on_leader_response(at, question, hops, response)
            }
            AdminRequester::Node { .. } => {}
            AdminRequester::Operator(command) => self.on_operator_response(command, response),
        }
        true
    }

    fn on_admin_response(&mut self, number: u64, response: &Response) {
        match &response.body {
            Ok(ResponseBody::Granted) => {
                match self.admin_requests.pending.remove(&number) {
                    Some((AdminRequest::Revoke(key), _)) => self.admin_requests.revoked.push(key),
                    Some((AdminRequest::Allow(id), _)) => self.start_allowed_member(id),
                    _ => {}
                }
                self.trace.sometimes("an admin request was granted");
            }
            Err(Refusal::NotLeader { leader } | Refusal::NotServing { leader, .. }) => {
                let leader = leader.map(|(_, address)| node_index_of(address));
                self.admin_requests.pending.entry(number).and_modify(|(_, known)| *known = leader);
            }
            Err(Refusal::AdminRequest(AdminError::Refused(_) | AdminError::LastVoter)) => {
                self.admin_requests.pending.remove(&number);
                self.trace.sometimes("an admin request was refused");
            }
            Err(Refusal::AdminRequest(_) | Refusal::Busy) => {}
            other => panic!("an answer to another question: {other:?}"),
        }
    }

    /// Checks that no member is joining or leaving, and that every machine is a voter or a learner, as it requested.
    pub fn check_membership_converged(&self) -> Result<(), String> {
        if !self.admin_requests.are_all_finished() {
            return Err(format!("people still want {:?}", self.admin_requests.pending));
        }
        let leader = self.leader().and_then(|at| self.nodes[at].process.as_ref());
        let Some(configuration) = leader.map(|process| process.replica.raft().configuration()) else {
            return Err("there is no leader".into());
        };
        if let Some(key) =
            self.admin_requests.revoked.iter().find(|key| !configuration.revoked.contains(*key))
        {
            return Err(format!("{key:?} was revoked, and {configuration:?} counts"));
        }
        let machines: Vec<&SimNode> = self.existing_machines().map(|at| &self.nodes[at]).collect();
        let voters: Vec<Incarnation> = configuration.voters().collect();
        let (learners, others): (Vec<&SimNode>, Vec<&SimNode>) =
            machines.iter().partition(|node| node.wanted_role == JoinerWantedRole::Copy);
        let all = voters.len() == others.len()
            && voters.iter().all(|incarnation| {
                others.iter().any(|node| incarnations::matches_incarnation(*incarnation, node.incarnation()))
            })
            && learners.iter().all(|node| configuration.contains_incarnation(node.incarnation()));
        if all && !configuration.is_joint() && configuration.has_disk_ids() {
            return Ok(());
        }
        let machines: Vec<Incarnation> = machines.iter().map(|node| node.incarnation()).collect();
        Err(format!("{machines:?} are there, and {configuration:?} counts"))
    }
}
