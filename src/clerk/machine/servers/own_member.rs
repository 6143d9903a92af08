//! The first server of a client that belongs to a *shared member*: a member that several processes of one machine start,
//! and that one of them runs.
//!
//! That server is always the machine's own member. While this process runs the member, it is the in-process node. At any
//! other time it is a server on the network, at the address on which the member listens.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::{KnownServer, LinkState, ServerAddress, ServerId, ServerList};
use crate::wire::members::Address;

/// The member of the client's own machine.
#[derive(Debug)]
pub(super) struct OwnMember {
    id: NodeId,
    /// Where this machine reaches the member over the network.
    address: Address,
}

impl ServerList {
    /// Declares that the first server, which must be remote, is the shared member `id`.
    pub fn share_member(&mut self, id: NodeId) {
        self.own_member = self.address(ServerId(0)).cloned().map(|address| OwnMember { id, address });
    }

    /// Makes the first server the in-process node, because this process has begun to run the shared member. That server
    /// must be disconnected, and stays so until the node reports its cluster.
    pub fn run_own_member_here(&mut self) {
        if let (Some(own), Some(first)) = (&self.own_member, self.list.first_mut()) {
            let address = ServerAddress::Local { alias: Some(own.address.clone()) };
            *first = KnownServer { link: LinkState::Gone, ..KnownServer::new(address, true) };
        }
    }

    /// Makes the first server remote again, if `server` is the shared member and this process has run it so far. Returns
    /// whether it did.
    pub fn leave_own_member(&mut self, server: ServerId) -> bool {
        let (Some(own), Some(first), ServerId(0)) = (&self.own_member, self.list.first_mut(), server) else {
            return false;
        };

        let has_run_here = matches!(first.address, ServerAddress::Local { .. });
        if has_run_here {
            *first = KnownServer::new(ServerAddress::Remote(own.address.clone()), true);
        }
        has_run_here
    }

    /// Returns the shared member if it is disconnected and may be dialed now, and marks it as connecting.
    pub fn own_member_due_to_connect(&mut self, now: Duration) -> Option<ServerId> {
        self.own_member.as_ref()?;
        let first = self.list.first_mut()?;
        if !matches!(first.link, LinkState::Down { retry_at } if retry_at <= now) {
            return None;
        }

        first.link = LinkState::Connecting { since: now };
        Some(ServerId(0))
    }

    /// Returns the position of the shared member, if the server `from` has named it as the `leader`. The redirect has
    /// the address by which other machines call the member, which may not work from behind its own NAT.
    pub(super) fn position_of_own_member(&self, leader: NodeId, from: ServerId) -> Option<usize> {
        let is_own = self.own_member.as_ref().is_some_and(|own| own.id == leader);
        (is_own && from != ServerId(0)).then_some(0)
    }
}
