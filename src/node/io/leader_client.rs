//! Sends this node's requests about its own membership to the current leader, through the node's own client.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::inbox::Lane;
use crate::clerk::Clerk;
use crate::node::membership::{LeaderRequest, LeaderResponse};
use crate::node::replica::Input;
use crate::node::shared::SharedState;
use crate::wire::members::AdminRequest;

/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the task, which sends one request at a time and ends when the sender is dropped.
pub(in crate::node) fn start(clerk: Clerk, shared: Arc<SharedState>) -> mpsc::Sender<LeaderRequest> {
    let (sender, mut leader_requests) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(request) = leader_requests.recv().await {
            let response = send_request(&clerk.with_deadline(REQUEST_TIMEOUT), request).await;
            // A request that was queued meanwhile is out of date.
            while leader_requests.try_recv().is_ok() {}
            if let Some(response) = response {
                let _stopping = shared.inbox.push(Lane::Internal, Input::LeaderResponded(response));
            }
        }
    });
    sender
}

async fn send_request(
    clerk: &Clerk,
    LeaderRequest { joiner, peer_sockets }: LeaderRequest,
) -> Option<LeaderResponse> {
    peer_sockets.into_iter().for_each(|address| clerk.add_server(&address.into()));
    match joiner {
        Some(joiner) => {
            clerk.admin_request_once(AdminRequest::Join(joiner)).await.ok()?.map(LeaderResponse::Refused)
        }
        None => clerk.members().await.ok().map(|members| LeaderResponse::Members(Box::new(members))),
    }
}
