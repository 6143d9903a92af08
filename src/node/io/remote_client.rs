//! Sends responses to a client on the network: in packs or alone, and after a notice if the cluster id has changed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raftmap_net::{ReplySender, SendError};
use raftmap_storage::types::NodeId;

use super::clients::ResponseSink;
use crate::kv::ReadSnapshotResponse;
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{
    ClientHello, Refusal, ReportedClusterId, Response, ResponseBody, ServerTiming, ServerWelcome,
    encode_response,
};
use crate::wire::pack;

pub(super) struct RemoteSink {
    pub(super) replies: ReplySender,
    pub(super) hello: ClientHello,
    /// `None` for a client of version 0.2.0 or earlier.
    pub(super) notifier: Option<ClusterIdNotifier>,
    /// The client has sent a pack.
    pub(super) accepts_packs: AtomicBool,
}

/// Sends a client the cluster id, if the node learned it after the welcome.
pub(super) struct ClusterIdNotifier {
    pub(super) shared: Arc<SharedNodeState>,
    pub(super) node: NodeId,
    pub(super) timing: ServerTiming,
    /// Locked until a notice is queued, so that no response of another thread overtakes it.
    pub(super) last_sent: Mutex<ReportedClusterId>,
    pub(super) has_sent_id: AtomicBool,
}

impl ClusterIdNotifier {
    fn send_notice_if_changed(&self, response: &Response, hello: &ClientHello, replies: &ReplySender) {
        if response.answers_write() && self.has_sent_id.load(Ordering::Acquire) {
            return;
        }
        let mut last_sent = lock(&self.last_sent);
        let cluster = self.shared.cluster_id().into();
        if cluster == *last_sent {
            return;
        }
        let welcome = ServerWelcome {
            node: self.node,
            era: self.shared.restore_epoch().unwrap_or(0),
            cluster,
            timing: Some(self.timing),
            is_since_0_5: true,
        };
        if let Ok(notice) = welcome.encode_notice(hello) {
            replies.send(&[notice]);
            *last_sent = cluster;
            self.has_sent_id.store(cluster.id().is_some(), Ordering::Release);
        }
    }
}

impl ResponseSink for RemoteSink {
    fn reply(&self, response: Response) {
        self.reply_all(&mut std::iter::once(response));
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        let takes_packs = self.accepts_packs.load(Ordering::Relaxed);
        let mut packed = Vec::with_capacity(512);
        for mut response in responses {
            if let Some(notices) = &self.notifier {
                notices.send_notice_if_changed(&response, &self.hello, &self.replies);
            }
            if let Err(refusal) = &mut response.body {
                self.hello.downgrade_refusal(refusal);
            }
            let is_packed = takes_packs
                && response.fits_in_packed_frame()
                && pack::try_encode_packed(&response, &mut packed);
            if !is_packed || self.replies.try_send_packed(pack::PACKED_FRAME_PREFIX, &packed).is_err() {
                self.send_single_response(response);
            }
        }
    }
}

impl RemoteSink {
    fn send_single_response(&self, response: Response) {
        let id = response.id;
        let bytes = encode_response(&response).or_else(|error| {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            encode_response(&Response { id, body })
        });
        let Ok(bytes) = bytes else { return };
        if !is_response_to_read(&response) {
            self.replies.send(&[bytes]);
        } else if self.replies.try_send(&[bytes]) == Err(SendError::Busy) {
            // Backpressure: a client that requested much at once is not a slow reader, so it is told to retry.
            if let Ok(busy) = encode_response(&Response { id, body: Err(Refusal::Busy) }) {
                self.replies.send(&[busy]);
            }
        }
    }
}

/// Whether this responds to a read. Only those responses are large, and safe to request again.
pub(in crate::node) fn is_response_to_read(response: &Response) -> bool {
    match &response.body {
        // A repeated request would open a second one.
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
            | ResponseBody::Queued
            | ResponseBody::Granted,
        )
        | Err(_) => false,
    }
}
