//! The special rules for the client of a *shared member*: a member that several processes of one machine start, and that
//! one of them runs.
//!
//! The client is an ordinary client of the cluster, and keeps its session whichever process runs the member. Only its
//! first server changes between the in-process node and a connection to the same machine (`servers/own_member.rs`).
//! Either change is a lost connection, so the writes in flight are sent again under their sequence numbers.

use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::calls::{CallKind, FirstServerChoice};
use super::{CallId, ClientAction, ClientMachine, ServerId};

impl ClientMachine {
    /// Makes this the client of the shared member `id`, whose address on this machine is the first server. Call this
    /// before any other input.
    pub fn share_member(&mut self, id: NodeId) {
        self.servers.share_member(id);
    }

    /// Records that this process has begun to run the shared member. The driver then reports the in-process node with
    /// [`on_server_cluster_info`](Self::on_server_cluster_info), and its end as that of any connection.
    pub fn on_member_started_here(&mut self, now: Duration) {
        self.begin_input(now);
        self.mark_link_lost(ServerId(0));
        self.servers.run_own_member_here();
    }

    /// Connects to the shared member if the call `id` is a read that the nearest member may serve. Other calls seek the
    /// leader, so the client would otherwise never return to a member that it has lost.
    pub(super) fn reconnect_own_member_for(&mut self, id: CallId) {
        let prefers_nearest = self.calls.get(id).is_some_and(|call| {
            matches!(
                call.kind,
                CallKind::Stale { .. } | CallKind::ReadAt { first: FirstServerChoice::Nearest, .. }
            )
        });
        if prefers_nearest {
            self.outputs.extend(self.servers.own_member_due_to_connect(self.now).map(ClientAction::Connect));
        }
    }
}
