//! The beginning and the end of subscriptions, and what is pushed between them. The protocol cannot report a gap, so a subscriber
//! that may have missed anything is disconnected.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::Session;
use crate::redis::channels::TopicKind;
use crate::redis::events::{MissedMessages, Published};
use crate::redis::reply::{ErrorReply, refusal};

/// What a subscriber's watches get beyond a command's time. Beside many writes, they may have to sit out a long poll of 5 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(6);

impl Session {
    pub(super) async fn subscribe(&mut self, topic: TopicKind, names: &[Bytes]) -> Result<(), ErrorReply> {
        let added = match self.in_time() {
            Ok(_) => self.subscriptions.add(&self.server.stores[0].clerk, topic, names).await,
            Err(refusal) => Err(refusal),
        };
        match added.inspect_err(|refusal| self.note_failure(refusal)) {
            Ok(confirmations) => self.reply_all(confirmations),
            // Libraries subscribe again by themselves after a lost connection, but not after an error.
            Err(_) if self.is_late() => self.hang_up(),
            Err(refusal) => return Err(refusal),
        }
        // Checks of the quorum go on for as long as there are subscribers.
        self.server.health.doubt();
        Ok(())
    }

    pub(super) async fn unsubscribe(&mut self, topic: TopicKind, names: Vec<Bytes>) {
        self.catch_up().await;
        let confirmations = self.subscriptions.remove(topic, names);
        self.reply_all(confirmations);
    }

    /// Pushes all that was published so far, or closes the connection.
    pub(super) async fn catch_up(&mut self) {
        let index = match self.subscriptions.published_index().await {
            Ok(Some(index)) => index,
            Ok(None) => return,
            Err(_) => return self.announce(Err(MissedMessages)),
        };
        let end = Instant::now() + self.store().deadline + CATCH_UP_TIMEOUT;
        while self.is_open()
            && let Some(published) = timeout_at(end, self.subscriptions.next_until(index))
                .await
                .unwrap_or(Err(MissedMessages))
                .transpose()
        {
            self.announce(published);
        }
    }

    pub(in crate::redis) fn announce(&mut self, published: Result<Published, MissedMessages>) {
        match published {
            Ok(Published { index, messages }) => {
                messages.iter().for_each(|message| self.reply_all(self.subscriptions.pushes(index, message)))
            }
            Err(MissedMessages) => {
                self.close(refusal("messages or keyspace events were missed: read the keys again"))
            }
        }
    }
}
