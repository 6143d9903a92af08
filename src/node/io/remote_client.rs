//! Sends responses to a client on the network: in packs or alone, and after a notice if the cluster id has changed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raftmap_net::{ReplySender, SendError};
use raftmap_storage::types::NodeId;

use super::clients::ReplyTo;
use crate::kv::SnapshotResponse;
use crate::node::shared::{Shared, lock};
use crate::wire::client::{
    Answer, ClientHello, NodeCluster, Refusal, Response, ServerTiming, Welcome, encode_response,
};
use crate::wire::pack;

pub(super) struct Remote {
    pub(super) replies: ReplySender,
    pub(super) hello: ClientHello,
    /// `None` for a client of version 0.2.0 or earlier.
    pub(super) notices: Option<Notices>,
    /// The client has sent a pack.
    pub(super) takes_packs: AtomicBool,
}

/// Sends a client the cluster id, if the node learned it after the welcome.
pub(super) struct Notices {
    pub(super) shared: Arc<Shared>,
    pub(super) node: NodeId,
    pub(super) timing: ServerTiming,
    /// Locked until a notice is queued, so that no response of another thread overtakes it.
    pub(super) told: Mutex<NodeCluster>,
    pub(super) has_told_id: AtomicBool,
}

impl Notices {
    fn send_before(&self, response: &Response, hello: &ClientHello, replies: &ReplySender) {
        if response.proves_session() && self.has_told_id.load(Ordering::Acquire) {
            return;
        }
        let mut told = lock(&self.told);
        let cluster = self.shared.cluster_id().into();
        if cluster == *told {
            return;
        }
        let welcome = Welcome {
            node: self.node,
            era: self.shared.era().unwrap_or(0),
            cluster,
            timing: Some(self.timing),
        };
        if let Ok(notice) = welcome.encode_notice(hello) {
            replies.send(&[notice]);
            *told = cluster;
            self.has_told_id.store(cluster.id().is_some(), Ordering::Release);
        }
    }
}

impl ReplyTo for Remote {
    fn reply(&self, response: Response) {
        self.reply_all(&mut std::iter::once(response));
    }

    fn reply_all(&self, responses: &mut dyn Iterator<Item = Response>) {
        let (takes_packs, mut packed) = (self.takes_packs.load(Ordering::Relaxed), Vec::with_capacity(512));
        for mut response in responses {
            if let Some(notices) = &self.notices {
                notices.send_before(&response, &self.hello, &self.replies);
            }
            if let Err(refusal) = &mut response.body {
                self.hello.adapt(refusal);
            }
            let is_packed = takes_packs && response.suits_a_pack() && pack::encode(&response, &mut packed);
            if !is_packed || self.replies.try_send_packed(pack::START, &packed).is_err() {
                self.send_alone(response);
            }
        }
    }
}

impl Remote {
    fn send_alone(&self, response: Response) {
        let id = response.id;
        let bytes = encode_response(&response).or_else(|error| {
            let body = Err(Refusal::TooLarge { what: error.to_string() });
            encode_response(&Response { id, body })
        });
        let Ok(bytes) = bytes else { return };
        if !may_be_asked_again(&response) {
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
fn may_be_asked_again(response: &Response) -> bool {
    match &response.body {
        // A repeated request would open a second one.
        Ok(Answer::Snapshot { response, .. }) => *response != SnapshotResponse::Opened,
        Ok(
            Answer::Got { .. }
            | Answer::Page { .. }
            | Answer::Len { .. }
            | Answer::Part { .. }
            | Answer::Selected { .. }
            | Answer::WatchResponse(_),
        ) => true,
        Ok(
            Answer::Opened { .. }
            | Answer::Closed
            | Answer::Written { .. }
            | Answer::WrittenBatch(_)
            | Answer::Transacted { .. }
            | Answer::TransactedBatch(_)
            | Answer::Status(_)
            | Answer::Digest { .. }
            | Answer::Metrics(_)
            | Answer::Image { .. }
            | Answer::Members(_)
            | Answer::NodeInfo(_)
            | Answer::ClusterInfo(_)
            | Answer::Quota(_)
            | Answer::Addresses(_)
            | Answer::Queued
            | Answer::Granted,
        )
        | Err(_) => false,
    }
}
