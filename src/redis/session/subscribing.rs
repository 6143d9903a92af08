//! The beginning and the end of subscriptions, and what is pushed between them. The protocol cannot report a gap, so a subscriber
//! that may have missed anything is disconnected.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::RedisSession;
use crate::redis::channels::TopicKind;
use crate::redis::events::{MissedMessages, PublishedMessages};
use crate::redis::reply::{ErrorReply, err_reply};

/// What a subscriber's watches get beyond a command's time. Beside many writes, they may have to sit out a long poll of 5 s.
const SUBSCRIBER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(6);

impl RedisSession {
    pub(super) async fn subscribe(&mut self, topic: TopicKind, names: &[Bytes]) -> Result<(), ErrorReply> {
        let added = match self.database_unless_refusing_pipeline() {
            Ok(_) => self.subscriptions.subscribe(&self.server.stores[0].clerk, topic, names).await,
            Err(refusal) => Err(refusal),
        };
        match added.inspect_err(|refusal| self.refuse_pipeline_if_timeout(refusal)) {
            Ok(confirmations) => self.reply_all(confirmations),
            // Libraries subscribe again by themselves after a lost connection, but not after an error.
            Err(_) if self.is_refusing_pipeline() => self.close_after_replies(),
            Err(refusal) => return Err(refusal),
        }
        // Checks of the quorum go on for as long as there are subscribers.
        self.server.health.request_check();
        Ok(())
    }

    pub(super) async fn unsubscribe(&mut self, topic: TopicKind, names: Vec<Bytes>) {
        self.push_pending_messages().await;
        let confirmations = self.subscriptions.unsubscribe(topic, names);
        self.reply_all(confirmations);
    }

    /// Pushes all that was published so far, or closes the connection.
    pub(super) async fn push_pending_messages(&mut self) {
        let index = match self.subscriptions.last_published_index().await {
            Ok(Some(index)) => index,
            Ok(None) => return,
            Err(_) => return self.push_published(Err(MissedMessages)),
        };
        let end = Instant::now() + self.current_database().deadline + SUBSCRIBER_CATCH_UP_TIMEOUT;
        while self.is_open()
            && let Some(published) = timeout_at(end, self.subscriptions.next_published_until(index))
                .await
                .unwrap_or(Err(MissedMessages))
                .transpose()
        {
            self.push_published(published);
        }
    }

    pub(in crate::redis) fn push_published(&mut self, published: Result<PublishedMessages, MissedMessages>) {
        match published {
            Ok(PublishedMessages { index, messages }) => {
                for message in messages.iter() {
                    self.reply_all(self.subscriptions.pushes_for(index, message));
                }
            }
            Err(MissedMessages) => self
                .close_with_error(err_reply("messages or keyspace events were missed: read the keys again")),
        }
    }
}
