//! *Bootstraps* a cluster: writes the first entries of its log.
//!
//! A member cannot tell its first start from a start without its volume. So it bootstraps only at the request of
//! `raftmap init`, whatever its command line lists:
//!
//! 1. `init` sends the list of initial members to the node with the lowest id.
//! 2. That node syncs the list to its file `CLUSTER`, and starts a log with itself as the only voter.
//! 3. It adds the other initial members as learners, one at a time.
//! 4. Once they have all caught up, Raft promotes them in a single change, and the node drops the list.
//!
//! The node refuses writes until all initial members vote, because an earlier write would be on only one disk.
//!
//! A *standalone* node, such as a private map, was given neither an id nor members. It takes step 2 by itself. A
//! [restored](super::restored) node has its log already, and takes the other steps.

use bytes::Bytes;

use super::Membership;
use super::files::{ClusterRecord, StateFileError, StateFileWrite};
use crate::raft::Raft;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::membership::request::{AdminRequest, JoinRequest, JoinerWantedRole};
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::{StopReason, chain};
use crate::wire::cluster::{BootstrapState, ClusterInitRequest};

/// The cluster that a node begins if it bootstraps.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The random cluster id.
    pub id: ClusterUuid,
    /// The limits on keys, values and sessions, in the map's own encoding.
    pub limits: Bytes,
}

impl Membership {
    /// Begins the log, with this node as the only voter.
    pub(super) fn bootstrap(&mut self, raft: &mut Raft) {
        let NewCluster { id, limits } = self.new_cluster.clone();
        if let Err(error) = raft.bootstrap(self.admission.local.hello.cluster, limits, id) {
            self.fault = Some(StopReason::Storage(chain(&error)));
        }
        self.bootstrapped_alone = true;
    }

    /// Returns this node's progress in bootstrapping or joining.
    pub(super) fn bootstrap_state(&self, raft: &Raft) -> BootstrapState {
        if self.holds_restored_copy() {
            BootstrapState::Restored
        } else if self.pending_init().is_some() {
            BootstrapState::Initializing
        } else if raft.is_bootstrapped() {
            BootstrapState::HasLog
        } else if self.has_heard_of_cluster() {
            BootstrapState::AwaitsLeader
        } else {
            BootstrapState::AwaitsInit
        }
    }

    /// Bootstraps a cluster for `raftmap init`. The list of members is durable when this returns.
    ///
    /// # Errors
    /// Returns the reason why nothing was done.
    pub fn handle_init_request(
        &mut self,
        init: ClusterInitRequest,
        raft: &mut Raft,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        let own = self.admission.incarnation();
        if self.bootstrap_state(raft) != BootstrapState::AwaitsInit {
            return Err(format!("node {} does not wait for init", own.id));
        }

        let is_sorted = init.members.is_sorted_by(|one, next| one.incarnation.id < next.incarnation.id);
        let is_first = init.members.first().is_some_and(|first| first.incarnation == own);
        if !is_sorted || !is_first {
            return Err(format!(
                "node {} on disk {} is not the first of the members in ascending order of id",
                own.id, own.disk
            ));
        }

        // Store the request before the log exists, so that a restart can finish the job.
        self.store_init_request(init, effects)?;

        tracing::info!("bootstrapping a new cluster for `admin::init`");
        self.bootstrap(raft);
        self.refresh_from_raft(raft, effects);
        Ok(())
    }

    /// Syncs the request of `init` to `CLUSTER`. The error is the reason for `init`.
    pub(super) fn store_init_request(
        &mut self,
        init: ClusterInitRequest,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        let record =
            ClusterRecord { init: Some(init), ..self.cluster_file.record().cloned().unwrap_or_default() };
        self.store_for_init(StateFileWrite::Cluster(record.clone()), effects)?;
        self.cluster_file.set_stored(record);
        Ok(())
    }

    /// Writes a file that records a decision of `init`. The error is the reason for `init`.
    pub(super) fn store_for_init(
        &mut self,
        file: StateFileWrite,
        effects: &mut impl MembershipEffects,
    ) -> Result<(), String> {
        match effects.store_state_file(file) {
            Ok(()) => Ok(()),
            Err(StateFileError::NoSpace) => Err(format!("the disk of node {} is full", self.node_id())),
            Err(StateFileError::Failed(why)) => {
                self.fault = Some(StopReason::Storage(why.clone()));
                Err(why)
            }
        }
    }

    /// Returns the request of `init` that this node is carrying out. Returns `None` once all initial members vote.
    pub(super) fn pending_init(&self) -> Option<&ClusterInitRequest> {
        self.cluster_file.record()?.init.as_ref()
    }

    /// Returns whether this node has bootstrapped a cluster for `init`, and some initial member has no vote yet.
    pub(super) fn awaits_initial_promotions(&self, raft: &Raft) -> bool {
        let Some(init) = self.pending_init() else { return false };
        init.members.iter().any(|member| !raft.configuration().has_vote(member.incarnation))
    }

    /// Takes the next step towards a configuration in which all initial members vote.
    pub(super) fn add_initial_members(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        let Some(init) = self.pending_init() else { return };
        let own = self.admission.incarnation();

        // Step 4 is complete once the cluster id and the promotion are committed. An empty list lets Raft promote
        // freely again.
        let committed = raft.newest_irrevocable_configuration();
        let has_other_voters = committed.voters().any(|voter| voter.id != own.id);
        let is_promotion_done = !committed.is_joint() && (has_other_voters || init.members.len() == 1);
        if self.cluster_id().is_some() && is_promotion_done {
            raft.defer_promotions(Vec::new());
            return self.update_cluster_record(effects, |record| record.init = None);
        }

        // The promotion has been appended, and only needs to commit.
        if raft.configuration().voters().count() > 1 {
            return raft.defer_promotions(Vec::new());
        }

        // Step 3: hold back promotions until all initial members can be promoted together, and add the next missing
        // member.
        raft.defer_promotions(init.members.iter().map(|member| member.incarnation).collect());
        let missing = init
            .members
            .iter()
            .find(|member| !raft.configuration().contains_incarnation(member.incarnation))
            .cloned();
        let Some(member) = missing else { return };

        // New members must find this node's address in the configuration.
        let recorded = self.record_own_address(raft);
        if recorded.is_err() {
            return;
        }

        let joiner = JoinRequest {
            incarnation: member.incarnation,
            address: member.address,
            // The member asks for a vote, takes nobody's place, and has no log yet.
            wanted_role: JoinerWantedRole::Vote { replacing: None },
            origin: None,
        };
        let _asked_again_at_the_next_tick = raft.admin_request(&AdminRequest::Join(joiner));
    }
}
