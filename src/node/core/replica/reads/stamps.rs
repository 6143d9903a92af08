//! [Read stamps](crate::raft::ReadStamp): a follower publishes one to its own client, and a leader serves the reads that carry one.

use crate::node::core::replica::pending::ReadWaiter;
use crate::node::core::replica::{Replica, ReplicaHost};
use crate::raft::ReadStamp;

impl Replica {
    /// Brings the published stamp up to date. Call it before anything of a `Ready` is sent.
    pub(in crate::node::core::replica) fn update_read_stamp(&mut self, host: &mut impl ReplicaHost) {
        let stamp = if self.hears_leader() { self.raft.read_stamp() } else { None };
        if std::mem::replace(&mut self.read_stamp, stamp) != stamp {
            host.publish_read_stamp(stamp);
        }
    }

    pub(in crate::node::core::replica) fn withdraw_read_stamp(&mut self, host: &mut impl ReplicaHost) {
        if self.read_stamp.take().is_some() {
            host.publish_read_stamp(None);
        }
    }

    /// Whether a heartbeat would reach the Raft core.
    fn hears_leader(&self) -> bool {
        self.raft.soft_state().leader.is_some_and(|leader| self.membership.accepts_messages_from(leader))
    }

    /// A read whose stamp does not count takes a round, as any other.
    pub(in crate::node::core::replica) fn handle_stamped_read(
        &mut self,
        stamp: ReadStamp,
        read: ReadWaiter,
        host: &mut impl ReplicaHost,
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
                self.handle_linearizable_read(read, host);
            }
        }
    }
}
