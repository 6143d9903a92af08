//! Carries this node's questions about its own membership to whichever node leads, through the node's own clerk.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::inbox::Lane;
use crate::clerk::Clerk;
use crate::node::membership::{LeaderAnswer, Question};
use crate::node::replica::Input;
use crate::node::shared::Shared;
use crate::wire::members::AdminRequest;

/// How long one question may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the task, which ends with the sender. One question is asked at a time.
pub(in crate::node) fn start(clerk: Clerk, shared: Arc<Shared>) -> mpsc::Sender<Question> {
    let (sender, mut questions) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(question) = questions.recv().await {
            let answer = ask(&clerk.with_deadline(TIMEOUT), question).await;
            // A question that has waited meanwhile is out of date.
            while questions.try_recv().is_ok() {}
            if let Some(answer) = answer {
                let _stopping = shared.inbox.push(Lane::Own, Input::Answered(answer));
            }
        }
    });
    sender
}

async fn ask(clerk: &Clerk, Question { joiner, connected }: Question) -> Option<LeaderAnswer> {
    connected.into_iter().for_each(|address| clerk.meet(&address.into()));
    match joiner {
        Some(joiner) => {
            clerk.admin_request_once(AdminRequest::Join(joiner)).await.ok()?.map(LeaderAnswer::NotGranted)
        }
        None => clerk.members().await.ok().map(|members| LeaderAnswer::Members(Box::new(members))),
    }
}
