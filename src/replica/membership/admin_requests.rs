//! The leader's checks of an admin request, before the Raft core gets it.
//!
//! An *admin request* asks for a change of the configuration, such as adding a member or setting a quota. The Raft core
//! checks what it can see in the log. This module adds the checks that depend on connections and on the node's own
//! state: whether the cluster is still forming, and whether a joining node is
//! really at the address that it claims.
//!
//! A request is not stored, so an error also serves as the signal to retry. [`AdminError::UnderWay`] means "not yet,
//! repeat the request later", whereas [`AdminError::Refused`] means that something must be corrected.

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

        // The command `init` forms a cluster from one voter, and then adds the other initial members. No other change
        // may come in between.
        if self.awaits_initial_promotions(raft) {
            return Err(AdminError::UnderWay { waits_for: "the initial members to catch up".into() });
        }

        // Before a join, the joiner must be the only process of its data directory, and must answer at the address that
        // it claims. This leader's own address must be up to date too.
        if let AdminRequest::Join(joiner) = admin_request {
            self.check_not_running_twice(joiner, raft)?;
            self.address_evidence().check_joiner_address(joiner)?;
            self.record_own_address(raft)?;
        }

        raft.admin_request(admin_request)
    }

    /// Refuses a join request while another process of the same data directory is running at another address.
    /// Otherwise a copy of the directory could take over the member's address.
    fn check_not_running_twice(&self, joiner: &JoinRequest, raft: &Raft) -> Result<(), AdminError> {
        // Find the address at which the joiner's data directory already runs. A directory and its copy are the same
        // incarnation. The other process is either a connected member, or this node itself (`admission.local`).
        let mut running_at = None;
        if raft.configuration().contains_incarnation(joiner.incarnation) {
            running_at = self.admission.advertised_address_of(joiner.incarnation);
        }
        if running_at.is_none() && joiner.incarnation == self.admission.incarnation() {
            running_at = Some(&self.admission.local.hello.process.address);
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
    /// Returns `Ok` if the caller may go on, because the configuration has a usable address for this node. Otherwise
    /// the caller passes the error to the sender, who repeats the request after an `UnderWay`.
    pub(super) fn record_own_address(&self, raft: &mut Raft) -> Result<(), AdminError> {
        let own = raft.configuration().members.get(&self.admission.incarnation().id);
        let is_voter = own.is_some_and(|own| own.role == Role::Voter);
        let needs_update = is_voter && self.admission.advertises_new_address();
        if !needs_update {
            return Ok(());
        }

        // Choose the address to record. `check_own_address` says whether this node really answers at the address that
        // it advertises.
        let listed_by_init = self.pending_init().and_then(|init| {
            init.members.iter().find(|member| member.incarnation == self.admission.incarnation())
        });
        let address = match (self.address_evidence().check_own_address(), listed_by_init) {
            // The advertised address is usable.
            (Ok(()), _) => self.admission.local.hello.process.address.clone(),
            // It is wrong, but `init` has reached this node at another address.
            (Err(AdminError::Refused(_)), Some(own)) => own.address.clone(),
            // It is wrong, but the configuration already has the address of this node's socket. Keep that.
            (Err(AdminError::Refused(_)), None) if self.address_evidence().is_listed_at_own_socket() => {
                return Ok(());
            }
            // It is wrong and there is no alternative, or it is still being probed.
            (Err(error), _) => return Err(error),
        };

        // There is no separate request for a new address. A member sends a join request for itself, and Raft updates
        // its entry.
        raft.admin_request(&AdminRequest::Join(JoinRequest { address, ..self.own_join_request(raft) }))
    }
}
