//! The session's side of subscriptions: `SUBSCRIBE`, `UNSUBSCRIBE`, and the messages that are pushed in between.
//!
//! Messages travel through the Raft log. `self.subscriptions` finds them with *watches*, which are streams of the map's
//! changes, and this module writes them to the client. Two rules follow:
//!
//! - A watch lags behind the log. Before a subscription ends, the *pending* messages, which are in the log but have not
//!   been written yet, are therefore delivered.
//! - A watch may have a gap, which the protocol cannot report. A subscriber that may have missed a message is
//!   disconnected.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::RedisSession;
use crate::redis::channels::TopicKind;
use crate::redis::events::{MissedMessages, PublishedMessages};
use crate::redis::reply::{ErrorReply, err_reply};

/// The time, in addition to a command's deadline, that a subscriber's watches get to catch up with the log. While other
/// keys are being written, a watch may have to wait for the end of a long poll, which takes 5 s.
const SUBSCRIBER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(6);

impl RedisSession {
    /// Subscribes to the channels or patterns `names`, and writes a confirmation for each. A timeout closes the
    /// connection.
    pub(super) async fn subscribe(&mut self, topic: TopicKind, names: &[Bytes]) -> Result<(), ErrorReply> {
        // Messages and events always come from database 0. The call only checks that no earlier command of this
        // pipeline has timed out.
        let added = match self.database_unless_refusing_pipeline() {
            Ok(_) => self.subscriptions.subscribe(&self.server.stores[0].clerk, topic, names).await,
            Err(refusal) => Err(refusal),
        };

        if let Err(refusal) = &added {
            self.refuse_pipeline_if_timeout(refusal);
        }
        match added {
            Ok(confirmations) => self.reply_all(confirmations),
            // After a timeout, close. Client libraries subscribe again after a lost connection, but not after an error.
            Err(_) if self.is_refusing_pipeline() => self.close_after_replies(),
            Err(refusal) => return Err(refusal),
        }

        // Wake the monitor of the quorum, which then keeps checking for as long as there are subscribers.
        self.server.health.request_check();
        Ok(())
    }

    /// Delivers all pending messages, ends the subscriptions to `names`, and writes a confirmation for each.
    pub(super) async fn unsubscribe(&mut self, topic: TopicKind, names: Vec<Bytes>) {
        self.push_pending_messages().await;
        let confirmations = self.subscriptions.unsubscribe(topic, names);
        self.reply_all(confirmations);
    }

    /// Writes every message that was published before this call. Closes the connection if that cannot be done in time.
    pub(super) async fn push_pending_messages(&mut self) {
        let index = match self.subscriptions.last_published_index().await {
            Ok(Some(index)) => index,
            Ok(None) => return,
            Err(_) => return self.push_published(Err(MissedMessages)),
        };

        let give_up_at = Instant::now() + self.current_database().deadline + SUBSCRIBER_CATCH_UP_TIMEOUT;
        while self.is_open() {
            let next = timeout_at(give_up_at, self.subscriptions.next_published_until(index)).await;
            match next {
                Ok(Ok(Some(published))) => self.push_published(Ok(published)),
                // Everything up to `index` is delivered.
                Ok(Ok(None)) => return,
                // A watch has a gap, or the time is up.
                Ok(Err(MissedMessages)) | Err(_) => self.push_published(Err(MissedMessages)),
            }
        }
    }

    /// Writes the messages of one log entry that match the subscriptions, or closes the connection if messages were
    /// missed.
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
