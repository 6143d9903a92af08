//! Sends responses to a client that is connected over the network.
//!
//! Small responses share a frame, called a *pack*. All other responses get a frame each.
//!
//! A client checks that it keeps talking to the same cluster and history. The *welcome*, the node's first message on a
//! connection, carries the cluster id and the leaderships. Once the node learns its id or commits an entry of a new
//! leader, it sends a *notice* ahead of the next response.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use raftmap_net::{ReplySender, SendError};
use raftmap_storage::types::NodeId;

use super::clients::ResponseSink;
use crate::kv::ReadSnapshotResponse;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{Refusal, Response, ResponseBody, ServerTiming, ServerWelcome, encode_response};
use crate::wire::pack;

/// The initial capacity in bytes of the buffer in which each response is encoded for a pack.
const PACKED_RESPONSE_BUFFER_BYTES: usize = 512;

/// The destination of the responses to one remote client.
pub(super) struct RemoteSink {
    pub(super) replies: ReplySender,
    pub(super) notifier: ClusterNotifier,
    /// `None` if the client's certificate is not a node's.
    pub(super) removal: Option<RemovalCheck>,
}

/// Tells whether the node whose certificate a client has was removed from the cluster.
pub(super) struct RemovalCheck {
    shared: Arc<SharedNodeState>,
    node: NodeId,
    /// The latest [revision](SharedNodeState::welcome_revision) at which the node was not removed. It spares most checks
    /// a lock.
    cleared_at: AtomicU64,
}

impl RemovalCheck {
    pub(super) fn new(shared: Arc<SharedNodeState>, node: NodeId) -> Self {
        Self { shared, node, cleared_at: AtomicU64::new(u64::MAX) }
    }

    #[inline]
    fn is_removed(&self) -> bool {
        let revision = self.shared.welcome_revision();
        if revision == self.cleared_at.load(Ordering::Relaxed) {
            return false;
        }

        let is_removed = self.shared.admission().is_some_and(|admission| admission.is_removed(self.node));
        if !is_removed {
            self.cleared_at.store(revision, Ordering::Relaxed);
        }
        is_removed
    }
}

/// Tells a client about the node's cluster: first in the welcome, and then in a notice after each change.
pub(super) struct ClusterNotifier {
    shared: Arc<SharedNodeState>,
    /// What the client was last told. Stays locked until a notice is queued, so that no response from another thread
    /// overtakes the notice.
    last_sent: Mutex<ServerWelcome>,
    /// The [revision](SharedNodeState::welcome_revision) that `last_sent` reflects. This can be read without the lock.
    revision: AtomicU64,
}

impl ClusterNotifier {
    /// Returns the notifier for a client of `node`, and that client's welcome.
    pub(super) fn new(
        shared: Arc<SharedNodeState>,
        node: NodeId,
        timing: ServerTiming,
    ) -> (Self, ServerWelcome) {
        let revision = AtomicU64::new(shared.welcome_revision());
        let welcome = shared.welcome(node, timing);
        (Self { shared, last_sent: Mutex::new(welcome.clone()), revision }, welcome)
    }

    /// Sends a notice, if the client would now get another welcome than it was last told.
    #[inline]
    fn send_notice_if_changed(&self, replies: &ReplySender) {
        if self.shared.welcome_revision() == self.revision.load(Ordering::Acquire) {
            return;
        }

        let mut last_sent = lock(&self.last_sent);
        let revision = self.shared.welcome_revision();
        let welcome = self.shared.welcome(last_sent.node, last_sent.timing);
        if welcome != *last_sent {
            let Ok(notice) = welcome.encode_notice() else { return };
            replies.send(&[notice]);
            *last_sent = welcome;
        }
        self.revision.store(revision, Ordering::Release);
    }
}

impl ResponseSink for RemoteSink {
    fn reply(&self, response: Response) {
        self.reply_all(&mut std::iter::once(response));
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        let mut packed = Vec::with_capacity(PACKED_RESPONSE_BUFFER_BYTES);
        for mut response in responses {
            self.notifier.send_notice_if_changed(&self.replies);

            // A read that has waited since before the removal, as a watch does, must not show a later write.
            if self.is_for_removed_node() && is_response_to_read(&response) {
                response.body = Err(Refusal::NotAllowed);
            }

            // A response that is not sent in a pack gets a frame of its own.
            let is_packed =
                response.fits_in_packed_frame() && pack::try_encode_packed(&response, &mut packed);
            let is_sent =
                is_packed && self.replies.try_send_packed(pack::PACKED_FRAME_PREFIX, &packed).is_ok();
            if !is_sent {
                self.send_single_response(response);
            }
        }
    }
}

impl RemoteSink {
    /// Returns whether the client has the certificate of a node that was removed.
    #[inline]
    pub(super) fn is_for_removed_node(&self) -> bool {
        self.removal.as_ref().is_some_and(RemovalCheck::is_removed)
    }

    /// Sends a response in a frame of its own. A response that cannot be encoded is replaced by a refusal.
    fn send_single_response(&self, response: Response) {
        let id = response.id;
        let bytes = encode_response(&response).or_else(|error| {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            encode_response(&Response { id, body })
        });
        let Ok(bytes) = bytes else { return };

        if !is_response_to_read(&response) {
            self.replies.send(&[bytes]);
            return;
        }

        // A read's result may find the send queue full. A client that has requested much at once need not be a slow
        // reader, so tell it to retry.
        let sent = self.replies.try_send(&[bytes]);
        if sent == Err(SendError::Busy)
            && let Ok(busy) = encode_response(&Response { id, body: Err(Refusal::Busy) })
        {
            self.replies.send(&[busy]);
        }
    }
}

/// Returns whether `response` is the result of a read. Only such responses are large, and safe to request again.
pub(crate) fn is_response_to_read(response: &Response) -> bool {
    match &response.body {
        // Repeating the request that opened a read snapshot would open a second snapshot.
        Ok(ResponseBody::Snapshot { response, .. }) => *response != ReadSnapshotResponse::Opened,
        Ok(
            ResponseBody::Got { .. }
            | ResponseBody::Page { .. }
            | ResponseBody::Len { .. }
            | ResponseBody::Part { .. }
            | ResponseBody::Selected { .. }
            | ResponseBody::WatchResponse(_),
        ) => true,
        Ok(
            ResponseBody::Opened { .. }
            | ResponseBody::Closed
            | ResponseBody::Cancelled { .. }
            | ResponseBody::Written { .. }
            | ResponseBody::WrittenBatch(_)
            | ResponseBody::Transacted { .. }
            | ResponseBody::TransactedBatch(_)
            | ResponseBody::Status(_)
            | ResponseBody::Digest { .. }
            | ResponseBody::Metrics(_)
            | ResponseBody::Image { .. }
            | ResponseBody::Members(_)
            | ResponseBody::NodeInfo(_)
            | ResponseBody::ClusterInfo(_)
            | ResponseBody::Quota(_)
            | ResponseBody::Addresses(_)
            | ResponseBody::Report(_)
            | ResponseBody::Queued
            | ResponseBody::Granted,
        )
        | Err(_) => false,
    }
}
