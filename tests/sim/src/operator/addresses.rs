//! Worlds in which the operator gets addresses wrong: `--advertise` is copied, swapped or mistyped, before the first start, for a
//! member that joins, and at a restart; and `--peers` has two members at each other's address.
//!
//! | what must hold                                                              | checked                        |
//! |-----------------------------------------------------------------------------|--------------------------------|
//! | no client is given an address at which another node runs                    | in each response               |
//! | no wrong `--advertise` enters a configuration of several members            | after each turn of a leader    |
//! | `init` bootstraps no cluster while a node advertises another node's address | at its request                 |
//! | a client that lists all machines is served, whatever the members tell it    | once the mistakes have ended   |

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raftmap::Address;
use raftmap::admin::init_addresses::{self, ReportedAddresses};
use raftmap::replica::machine::Replica;
use raftmap::storage::types::NodeId;
use raftmap::wire::client::{Refusal, Response, ResponseBody};
use raftmap::wire::cluster::{ClusterInfo, ClusterInitRequest};

use super::mistakes::PeerFlagChoice;
use super::{BootstrapLayout, Mistake};
use crate::rng::SimRng;
use crate::setup::{Setup, node_address, node_index_of};
use crate::world::World;

/// A replica has processed a new connection within this time.
const CONNECTION_NOTICE_DELAY: Duration = Duration::from_millis(200);

/// The world's record of wrong addresses.
#[derive(Debug, Default)]
pub(super) struct AddressFaults {
    /// Whether some `--peers` has wrong addresses, which may enter the first configuration.
    has_wrong_peers: bool,
    /// Nodes that have recorded a wrong address as the sole member. While no node answers there or at the next wrong address,
    /// such a node is indistinguishable from one that has moved behind NAT.
    recorded_alone: BTreeSet<NodeId>,
    /// When each connection between members was first seen, by its number.
    connection_first_seen: BTreeMap<u64, Duration>,
    /// When the clients were restarted, after the last mistake.
    clients_restarted_at: Option<Duration>,
}

impl Setup {
    /// The world of a seed whose operator gets addresses wrong, and nothing else.
    pub fn with_wrong_addresses(seed: u64) -> Self {
        let mut setup = Self::with_operator(seed);
        setup.operator.iter_mut().for_each(|operator| operator.mistakes = vec![Mistake::Advertise]);
        setup.fault_duration /= 2;
        setup
    }
}

impl World {
    pub fn has_wrong_addresses(&self) -> bool {
        self.setup.operator.as_ref().is_some_and(|operator| operator.mistakes.contains(&Mistake::Advertise))
    }

    /// Draws the address mistakes of a new cluster, after its flags are set and before any node starts.
    pub(super) fn draw_first_addresses(&mut self) {
        if !self.has_wrong_addresses() {
            return;
        }
        self.ledger.addresses = AddressFaults::default();
        self.nodes.iter_mut().for_each(|node| node.advertise = None);
        if self.fault_schedule.has_ended() {
            return;
        }
        let (mut rng, homes) = (SimRng::new(self.setup.seed, "addresses"), self.member_machines());
        let order = rng.permutation(homes.len());
        match rng.below(4) {
            0 => return,
            1 if self.operator().layout == BootstrapLayout::Peers && homes.len() > 2 => {
                let [at, one, other] = [0, 1, 2].map(|rank| homes[order[rank]]);
                let ids = [one, other].map(|at| self.nodes[at].config.id);
                self.nodes[at]
                    .config
                    .peers
                    .extend([(ids[0], node_address(other)), (ids[1], node_address(one))]);
                self.ledger.addresses.has_wrong_peers = true;
            }
            1 => self.nodes[homes[order[0]]].advertise = Some(node_address(homes[order[1]])),
            _ => homes.iter().for_each(|at| self.nodes[*at].advertise = Some(node_address(homes[order[0]]))),
        }
        self.ledger.liveness.is_untouched = false;
    }

    /// Restarts members with another `--advertise`, and sometimes with a new volume.
    pub(super) fn edit_advertise(&mut self, node_index: usize) {
        let others: Vec<usize> =
            self.member_machines().into_iter().filter(|other| *other != node_index).collect();
        let other = self.rngs.fault.pick(&others);
        let mut edits = match self.rngs.fault.below(8) {
            0 => vec![(node_index, Some(other)), (other, Some(node_index))],
            1 => self.member_machines().into_iter().map(|node_index| (node_index, None)).collect(),
            2 => vec![(node_index, self.create_unlisted_machine(node_index, false))],
            3 => vec![(node_index, self.create_unlisted_machine(node_index, true))],
            _ => vec![(node_index, Some(other))],
        };
        edits.sort_unstable();
        let joins = edits.len() == 1 && others.len() > 1 && self.rngs.fault.below(6) == 0;
        let changed: Vec<usize> = edits.iter().map(|(node_index, _)| *node_index).collect();
        self.restart_with_change(&changed, |world, node_index| {
            let edit = edits.iter().find(|(edited, _)| *edited == node_index);
            world.nodes[node_index].advertise = edit.and_then(|(_, there)| there.map(node_address));
            if joins {
                world.mount_empty(node_index);
                world.set_peer_flags(node_index, PeerFlagChoice::Join);
            }
        });
    }

    /// Creates a machine that no member lists. If `runs`, it forms its own cluster under the id of the node at `like`.
    fn create_unlisted_machine(&mut self, like: usize, runs: bool) -> Option<usize> {
        let at = self.create_machine_like(like)?;
        self.set_peer_flags(at, PeerFlagChoice::Standalone);
        self.nodes[at].is_retired = !runs;
        self.start_node(at);
        Some(at)
    }

    fn member_machine_of(&self, id: NodeId) -> Option<usize> {
        self.member_machines().into_iter().find(|home| self.nodes[*home].id() == id)
    }

    /// The wrong address that the member with this id advertises, if it does.
    fn wrong_advertise(&self, id: NodeId) -> Option<SocketAddr> {
        let home = self.member_machine_of(id)?;
        self.nodes[home].advertise.filter(|advertised| *advertised != node_address(home))
    }

    fn responsive_replica(&self, at: usize) -> Option<&Replica> {
        Some(&self.nodes.get(at)?.process.as_ref().filter(|_| self.is_responsive(at))?.replica)
    }

    /// The addresses that these machines report to `init`.
    pub(super) fn reported_addresses(&self, places: &[usize]) -> ReportedAddresses {
        let reported = |at: &usize| {
            Some((self.nodes[*at].config.id, self.responsive_replica(*at)?.membership().address_report()))
        };
        places.iter().filter_map(reported).collect()
    }

    /// What `init` hears at these addresses.
    pub(super) fn nodes_found_at(&self, addresses: BTreeSet<Address>) -> BTreeMap<Address, ClusterInfo> {
        let ask = |address: Address| {
            let there = self.responsive_replica(node_index_of(address.socket()?))?;
            Some((address, there.membership().cluster_info(there.raft())))
        };
        addresses.into_iter().filter_map(ask).collect()
    }

    /// Whether `init` sends its request. If `init` refuses, the operator corrects the flags.
    pub(super) fn passes_address_check(&mut self, places: &[usize], request: &ClusterInitRequest) -> bool {
        if !self.has_wrong_addresses() {
            return true;
        }
        let reported = self.reported_addresses(places);
        let found = self.nodes_found_at(init_addresses::unlisted_addresses_to_dial(request, &reported));
        match init_addresses::check_reported_addresses(request, &reported, &found) {
            Ok(None) => {}
            Ok(Some(_)) => return false,
            Err(_) => {
                self.trace.sometimes("init refused an advertised address");
                self.restart_with_change(places, |world, at| world.nodes[at].advertise = None);
                return false;
            }
        }
        for id in places.iter().map(|at| self.nodes[*at].id()) {
            let wrong = self.wrong_advertise(id);
            assert!(wrong.is_none(), "init bootstraps a cluster, while node {id} advertises {wrong:?}");
        }
        true
    }

    /// Checks after a leader's replica step that its configuration has no wrongly advertised address.
    pub fn check_recorded_addresses(&mut self, node_index: usize) {
        if !self.has_wrong_addresses()
            || !self.is_leader(node_index)
            || !self.member_machines().contains(&node_index)
        {
            return;
        }
        let Some(configuration) = self.nodes[node_index].configuration.clone() else { return };
        for (id, member) in &configuration.members {
            let recorded = member.address.as_ref().and_then(Address::socket);
            let Some(wrong) = recorded.filter(|recorded| Some(*recorded) == self.wrong_advertise(*id)) else {
                continue;
            };
            let addresses = &mut self.ledger.addresses;
            if configuration.members.len() == 1 {
                addresses.recorded_alone.insert(*id);
            }
            assert!(
                addresses.has_wrong_peers || addresses.recorded_alone.contains(id),
                "the configuration has node {id} at {wrong}, where it has never run"
            );
        }
    }

    /// Checks the addresses in a response of the node at `node_index`.
    pub fn check_response_addresses(&mut self, node_index: usize, response: &Response) {
        if !self.has_wrong_addresses() || !self.member_machines().contains(&node_index) {
            return;
        }
        match &response.body {
            Err(
                Refusal::NotLeader { leader: Some((id, given)) }
                | Refusal::NotServing { leader: Some((id, given)), .. },
            ) => self.check_response_address(node_index, *id, *given),
            Ok(ResponseBody::Members(members)) => {
                for member in &members.members {
                    let given = member.address.as_ref().and_then(Address::socket);
                    given
                        .into_iter()
                        .for_each(|given| self.check_response_address(node_index, NodeId(member.id), given));
                }
            }
            _ => {}
        }
    }

    /// Checks an address that a node gives to a client. An address from the log or from `--peers` may be wrong until the node has
    /// connected to its real owner. Any other address must be right.
    fn check_response_address(&mut self, node_index: usize, id: NodeId, given: SocketAddr) {
        let (node, owner) = (&self.nodes[node_index], node_index_of(given));
        if Some(owner) == self.member_machine_of(id) {
            return;
        }
        let Some(process) = &node.process else { return };
        let configuration = process.replica.raft().configuration();
        let recorded = configuration.member(id).and_then(|member| member.address.as_ref()?.socket());
        let is_listed = [recorded, process.peers_and_join.0.get(&id.0).copied()].contains(&Some(given));
        let now = self.now;
        let owner_id = self.nodes[owner].id();
        let connection =
            self.connection_number(node_index, owner_id).filter(|_| self.member_machines().contains(&owner));
        let met = connection
            .map(|number| *self.ledger.addresses.connection_first_seen.entry(number).or_insert(now));
        let has_met_owner = owner == node_index || met.is_some_and(|met| met + CONNECTION_NOTICE_DELAY < now);
        assert!(
            is_listed && !has_met_owner,
            "node {} tells a client that node {id} is at {given}, where it has never run",
            self.nodes[node_index].id()
        );
    }

    /// Restarts the clients once, and describes a client that still waits for its first response.
    pub(super) fn find_unserved_client(&mut self, must_serve: bool) -> Option<String> {
        if !self.has_wrong_addresses() || !must_serve {
            return None;
        }
        if self.ledger.addresses.clients_restarted_at.is_none() {
            (0..self.clients.len()).for_each(|client| self.restart_client_at(client));
        }
        let restarted = *self.ledger.addresses.clients_restarted_at.get_or_insert(self.now);
        let client = self.latest_answers.call_starts.iter().position(|invoked| *invoked < restarted)?;
        Some(format!("client {client} lists all members, and is not served although a quorum is up"))
    }
}
