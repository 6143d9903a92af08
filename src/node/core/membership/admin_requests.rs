//! The leader's checks of an admin request, before the Raft core gets it.
//!
//! An *admin request* asks for a change of the configuration, such as adding a member or setting a quota. The Raft core
//! checks what it can see in the log. This module adds the checks that depend on connections and on the node's own
//! state: whether the cluster is still forming, whether all members can read the change, and whether a joining node is
//! really at the address that it claims.
//!
//! A request is not stored. [`AdminError::UnderWay`] tells the sender to repeat the request later.

use super::Membership;
use crate::raft::membership::configuration::Role;
use crate::raft::{Raft, RoleKind};
use crate::wire::members::{AdminError, AdminRequest, JoinRequest};

impl Membership {
    /// Takes the next step for an admin request from a node or an operator.
    ///
    /// # Errors
    /// See [`Raft::admin_request`].
    pub fn handle_admin_request(
        &self,
        admin_request: &AdminRequest,
        raft: &mut Raft,
    ) -> Result<(), AdminError> {
        // Raft itself redirects the sender to the leader.
        if raft.soft_state().role != RoleKind::Leader {
            return raft.admin_request(admin_request);
        }

        // The members must not change in two situations. The command `init` may still be adding the initial members of
        // a new cluster. Or a backup was restored on several machines, and the resulting clusters, the siblings, are
        // still deciding which of them goes on.
        if self.awaits_initial_promotions(raft) {
            return Err(AdminError::UnderWay { waits_for: "the initial members to catch up".into() });
        }
        if self.siblings_delay_change() {
            let waits_for = "the other restored nodes to answer or to give way".into();
            return Err(AdminError::UnderWay { waits_for });
        }

        // Older releases cannot read a configuration with a quota, so the first quota needs a check.
        if matches!(admin_request, AdminRequest::Quota(Some(_))) && raft.configuration().quota.is_none() {
            self.check_members_support_quota(raft)?;
        }

        if let AdminRequest::Join(joiner) = admin_request {
            self.check_not_running_twice(joiner, raft)?;
            self.check_joiner_address(joiner)?;
            self.record_own_address(raft)?;
        }

        raft.admin_request(admin_request)
    }

    /// Refuses a join request while another process of the same data directory is running at another address.
    /// Otherwise a copy of the directory could take over the member's address.
    fn check_not_running_twice(&self, joiner: &JoinRequest, raft: &Raft) -> Result<(), AdminError> {
        // Find the address at which the joiner's data directory already runs, as a connected member or as this node. An
        // incarnation is a node id together with one data directory.
        let mut running_at = None;
        if raft.configuration().contains_incarnation(joiner.incarnation) {
            running_at = self.admission.advertised_address_of(joiner.incarnation);
        }
        if running_at.is_none() && joiner.incarnation == self.admission.incarnation() {
            running_at = Some(&self.admission.local.process.address);
        }

        match running_at {
            Some(first) if *first != joiner.address => {
                Err(AdminError::UnderWay { waits_for: format!("its other process, at {first}, to stop") })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Writes this leader's current address into the configuration, which must happen before it adds a member.
    ///
    /// This node may run from a copy of a one-member cluster, whose configuration still has the original's address. A
    /// new member would dial the original. The original would then see a later configuration of its own cluster, take
    /// itself for a stale copy, and stop.
    ///
    /// Returns `Ok` if the configuration needs no change, or no further step.
    pub(super) fn record_own_address(&self, raft: &mut Raft) -> Result<(), AdminError> {
        let own = raft.configuration().members.get(&self.admission.incarnation().id);
        let is_voter = own.is_some_and(|own| own.role == Role::Voter);
        let needs_update = is_voter && self.admission.advertises_new_address();
        if !needs_update {
            return Ok(());
        }

        // If the advertised address is wrong, fall back on the address at which `init` reached this node, which is the
        // first in its list. Or else keep a recorded address that still works.
        let listed_by_init = self.pending_init().and_then(|init| init.members.first());
        let address = match (self.check_own_address(), listed_by_init) {
            (Ok(()), _) => self.admission.local.process.address.clone(),
            (Err(AdminError::Refused(_)), Some(own)) => own.address.clone(),
            (Err(AdminError::Refused(_)), None) if self.is_listed_at_own_socket() => return Ok(()),
            (Err(error), _) => return Err(error),
        };

        // A member updates its address by a join request for itself.
        raft.admin_request(&AdminRequest::Join(JoinRequest { address, ..self.own_join_request(raft) }))
    }
}
