//! Lets a follower's in-process client read linearizably without a round of heartbeats.
//!
//! A [read stamp](crate::raft::ReadStamp) is a follower's statement that it follows the leader of a given term. The
//! follower publishes its stamp to the client in its own process, which copies it into each read that it sends to the
//! leader. The stamp says what the follower's response to a heartbeat would say. So if the follower and the leader are
//! a quorum, the leader can serve that read at once.
//!
//! This module holds both sides: publishing the stamp, and serving a read that carries one.

use crate::raft::{Raft, ReadStamp};
use crate::replica::machine::pending::ReadWaiter;
use crate::replica::machine::{Replica, ReplicaEnvironment};
use crate::replica::membership::Membership;

/// The stamp last given to the in-process client.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct PublishedStamp(Option<ReadStamp>);

impl PublishedStamp {
    /// Brings the stamp up to date. Must be called before any message of a `Ready` is sent, so that the stamp is gone
    /// before this node votes in a later term.
    pub(in crate::replica::machine) fn update(
        &mut self,
        raft: &Raft,
        membership: &Membership,
        effects: &mut impl ReplicaEnvironment,
    ) {
        // Membership must pass the leader's heartbeats on to the Raft core.
        let hears_leader =
            raft.soft_state().leader.is_some_and(|leader| membership.accepts_messages_from(leader));
        let stamp = if hears_leader { raft.read_stamp() } else { None };
        if stamp != self.0 {
            self.0 = stamp;
            effects.publish_read_stamp(stamp);
        }
    }

    /// Withdraws the stamp, if there is one.
    pub(in crate::replica::machine) fn withdraw(&mut self, effects: &mut impl ReplicaEnvironment) {
        if self.0.take().is_some() {
            effects.publish_read_stamp(None);
        }
    }
}

impl Replica {
    /// Handles a read that carries a stamp. If the stamp does not confirm the read, it waits for a round of heartbeats
    /// like any other linearizable read.
    pub(in crate::replica::machine) fn handle_stamped_read(
        &mut self,
        stamp: ReadStamp,
        read: ReadWaiter,
        effects: &mut impl ReplicaEnvironment,
    ) {
        let is_accepted = self.serves_as_leader()
            && self.membership.accepts_messages_from(stamp.voter.id)
            && !self.pending.is_full_of_reads();

        match self.raft.stamped_read_index(stamp) {
            Some(index) if is_accepted => {
                sometimes!("a stamp confirmed a read");
                self.counters.stamped_reads += 1;
                self.pending.queue_confirmed_read(index, read);
            }
            Some(_) | None => {
                sometimes!("a stamped read took a round");
                self.handle_linearizable_read(read, effects);
            }
        }
    }
}
