//! Liveness in worlds with an operator. The mistakes are not undone: stray nodes and copies keep running. Each cluster with a
//! connected quorum of healthy members must serve. Then all machines are wiped, and their command lines must bootstrap a
//! cluster.

use std::time::Duration;

use raftmap::ClusterUuid;
use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::wire::client::Ask;

use super::{Command, Step};
use crate::members::By;
use crate::setup::address;
use crate::world::{Event, World};

/// How often the clusters are checked.
const LOOK: Duration = Duration::from_millis(500);
/// Operations in flight when the mistakes end have taken effect within this time.
const SETTLES: Duration = Duration::from_secs(3);
/// By then a cluster that must serve does. A copy that a voter refuses stands back for 20 s.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Answers that the clients get from the last cluster, at least.
const ANSWERS: u64 = 50;

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct Ending {
    /// The machines that the operator takes for the members.
    pub(super) homes: Vec<usize>,
    /// Nothing was done to the volumes or command lines since all were empty: a cluster must come of them.
    pub(super) is_untouched: bool,
    /// Until then the script that replaces disks runs.
    pub(super) script_until: Duration,
    /// When the present phase began.
    since: Duration,
    /// The answers that clients had when all machines were emptied for the last time.
    wiped: Option<u64>,
}

impl World {
    /// The mistakes are over.
    pub fn operator_goes_home(&mut self) {
        self.ledger.ending.since = self.now;
        (0..self.nodes.len()).for_each(|at| self.mend(at));
        self.after(SETTLES, Event::Operator(Step::Look));
    }

    pub(super) fn note_served(&mut self, at: usize) {
        let now = self.now;
        self.nodes[at].volume.cluster.into_iter().for_each(|id| self.cluster(id).served = Some(now));
    }

    pub(super) fn look_at_clusters(&mut self) {
        let since = self.ledger.ending.since;
        let serves = |id: &ClusterUuid| self.ledger.clusters[id].served.is_some_and(|at| at > since);
        let follows = |at: &usize| {
            self.nodes[*at].life.as_ref().is_some_and(|life| life.replica.soft_state().leader.is_some())
        };
        let is_silent = |id: &&ClusterUuid| {
            self.sound_quorum(**id).is_some_and(|members| !serves(id) || !members.iter().all(follows))
        };
        let silent = self.ledger.clusters.keys().find(is_silent);
        let is_deployed =
            self.homes().iter().all(|at| self.nodes[*at].volume.cluster.as_ref().is_some_and(serves));
        let waits_for = match (silent, self.ledger.ending.wiped) {
            (Some(id), _) => Some(format!(
                "a connected quorum of sound members does not serve, or one of them has no leader: cluster {id}"
            )),
            _ if self.ledger.ending.is_untouched && !is_deployed => {
                Some("empty machines do not become a cluster".into())
            }
            (None, Some(before)) if self.done < before + ANSWERS => {
                Some("clients are not served by a new cluster".into())
            }
            (None, Some(_)) => return self.over = true,
            (None, None) => {
                let cluster = self.homes().iter().find_map(|at| self.nodes[*at].volume.cluster);
                self.unserved_client(cluster.is_some_and(|id| self.sound_quorum(id).is_some()))
            }
        };
        match waits_for {
            Some(what) => assert!(self.now < since + TIMEOUT, "{what}"),
            None => self.begin_for_the_last_time(),
        }
        for at in (0..self.nodes.len()).filter(|at| self.leads(*at)).collect::<Vec<_>>() {
            self.ask(By::Operator(Command::Probe(at)), at, Ask::Open);
        }
        self.after(LOOK, Event::Operator(Step::Look));
    }

    /// All machines are emptied, at the addresses that the clients know.
    fn begin_for_the_last_time(&mut self) {
        if self.ledger.clusters.values().any(|cluster| cluster.served.is_some()) {
            self.trace.sometimes("a cluster served after the operator's mistakes");
        }
        let ending = &mut self.ledger.ending;
        (ending.since, ending.wiped, ending.homes) =
            (self.now, Some(self.done), (0..self.setup.nodes).collect());
        self.wipe_all();
        // A client that has met a restored cluster refuses earlier eras.
        (0..self.clients.len()).for_each(|client| self.restart_client_at(client));
    }

    /// The sound voters of a cluster, if they can find each other and are a quorum, in the configuration that is committed and in
    /// the newest one of each.
    fn sound_quorum(&self, id: ClusterUuid) -> Option<Vec<usize>> {
        let cluster = &self.ledger.clusters[&id];
        let is_only_copy =
            |at: usize| self.nodes.iter().filter(|node| node.disk_id == self.nodes[at].disk_id).count() == 1;
        let is_sound = |at: &usize| {
            let node = &self.nodes[*at];
            let may_start = !node.is_out && !node.refuses_to_start && !node.volume.is_damaged;
            node.volume.cluster == Some(id) && may_start && is_only_copy(*at) && !self.is_stale(*at)
        };
        let sound: Vec<usize> = (0..self.nodes.len()).filter(is_sound).collect();
        let are_connected = sound.iter().all(|one| {
            sound.iter().all(|other| one == other || self.finds(*one, *other) || self.finds(*other, *one))
        });
        let is_quorum = |configuration: &Configuration| {
            configuration.is_quorum(|incarnation: Incarnation| {
                sound.iter().any(|at| self.nodes[*at].has_seat(incarnation))
            })
        };
        let mut newest = sound.iter().map(|at| self.nodes[*at].configuration.as_deref());
        let awaits_init = |at: &usize| {
            self.nodes[*at].volume.init.is_some()
                && self.nodes[*at]
                    .configuration
                    .as_ref()
                    .is_none_or(|configuration| configuration.voters().count() == 1)
        };
        let (_, committed) = cluster.configuration.as_ref()?;
        let must_serve = !cluster.is_excused
            && are_connected
            && !sound.iter().any(awaits_init)
            && !sound.iter().any(|at| self.lists_restored_cluster(*at))
            && is_quorum(committed)
            && newest.all(|configuration| configuration.is_some_and(is_quorum));
        must_serve.then(|| {
            sound.iter().copied().filter(|at| committed.has_vote(self.nodes[*at].incarnation())).collect()
        })
    }

    /// Whether the one's log or command line has the address of the other.
    fn finds(&self, one: usize, other: usize) -> bool {
        let (node, id, there) = (&self.nodes[one], self.nodes[other].id(), address(other));
        let member = node.configuration.as_ref().and_then(|configuration| configuration.member(id));
        let is_logged = member.and_then(|member| member.address.as_ref()?.socket()) == Some(there);
        let told = node.life.as_ref().map(|life| &life.line);
        is_logged
            || told.is_some_and(|(peers, join)| {
                member.is_some() && peers.get(&id.0) == Some(&there) || join.contains(&there)
            })
    }
}
