//! Sends this node's requests about its own membership to the current leader, through the node's own client.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::inbox::Lane;
use crate::clerk::Clerk;
use crate::node::membership::{LeaderAnswer, Question};
use crate::node::replica::Input;
use crate::node::shared::Shared;
use crate::wire::members::AdminRequest;

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the task, which sends one request at a time and ends when the sender is dropped.
pub(in crate::node) fn start(clerk: Clerk, shared: Arc<Shared>) -> mpsc::Sender<Question> {
    let (sender, mut questions) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(question) = questions.recv().await {
            let answer = ask(&clerk.with_deadline(TIMEOUT), question).await;
            // A request that was queued meanwhile is out of date.
            while questions.try_recv().is_ok() {}
            if let Some(answer) = answer {
                let _stopping = shared.inbox.push(Lane::Own, Input::Answered(answer));
            }
        }
    });
    sender
}

async fn ask(clerk: &Clerk, Question { joiner, connected }: Question) -> Option<LeaderAnswer> {
    connected.into_iter().for_each(|address| clerk.add_server(&address.into()));
    match joiner {
        Some(joiner) => {
            clerk.admin_request_once(AdminRequest::Join(joiner)).await.ok()?.map(LeaderAnswer::NotGranted)
        }
        None => clerk.members().await.ok().map(|members| LeaderAnswer::Members(Box::new(members))),
    }
}
