//! `PUBLISH`, and the count of subscribers that it replies with.
//!
//! Messages travel through the Raft log, so that the subscribers on every member get them, and in the same order. A
//! transaction stores its messages as the value of one key, [`PUBSUB_MESSAGES_KEY`] in database 0. Subscribers watch
//! that key (see [`events`](super::events)). The value is a sequence of RESP arrays, each with a channel and a payload.
//!
//! The key has a short TTL. Redis clients do not see it in lists of keys, and cannot store a message in it except by
//! `PUBLISH`.
//!
//! `PUBLISH` itself does no I/O. It adds its message to a *draft* ([`TransactionDraft`]), the transaction that is being
//! prepared, and the message is delivered only if that transaction commits.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::commands::RedisCommand;
use super::draft::TransactionDraft;
use super::glob::Glob;
use super::reply::{CommandResult, RespReply, RespVersion, err_reply};
use super::resp::RespParser;

/// The key that carries published messages, without the prefix of database 0.
pub(super) const PUBSUB_MESSAGES_KEY: &[u8] = b"__raftmap__:published";
/// The TTL of [`PUBSUB_MESSAGES_KEY`]. Watches read the history of changes, so delivery does not depend on this TTL.
pub(super) const PUBSUB_MESSAGES_TTL: Duration = Duration::from_secs(1);
/// The longest channel name, which equals the longest pattern.
const CHANNEL_NAME_BYTES_MAX: usize = 1_024;
/// The largest message that is decoded. No valid message reaches this size, because a value has at most 1 MiB.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// The kind of a *topic*, which is what a client subscribes to: one channel, or a pattern of channels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TopicKind {
    Channel,
    Pattern,
}

/// The number of subscribers to each topic on one listener. A topic without subscribers has no entry.
#[derive(Debug, Default)]
pub(super) struct SubscriberCounts(Mutex<BTreeMap<(TopicKind, Bytes), usize>>);

impl SubscriberCounts {
    pub(super) fn add_subscriber(&self, topic: (TopicKind, Bytes)) {
        *self.lock_counts().entry(topic).or_default() += 1;
    }

    pub(super) fn remove_subscriber(&self, topic: (TopicKind, Bytes)) {
        let mut counts = self.lock_counts();
        // Put the entry back unless this was its last subscriber.
        if let Some(count @ 2..) = counts.remove(&topic) {
            counts.insert(topic, count - 1);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock_counts().is_empty()
    }

    /// Returns the number of subscriptions that match `channel`. Fails if the matching would take the draft, the
    /// transaction that is being prepared, over its limit on bytes.
    fn count_subscribers_of_channel(
        &self,
        channel: &Bytes,
        draft: &mut TransactionDraft,
    ) -> crate::Result<usize> {
        let counts = self.lock_counts();
        let mut sum = counts.get(&(TopicKind::Channel, channel.clone())).copied().unwrap_or(0);

        // Patterns sort after channels, so this range holds all patterns.
        for ((_, name), count) in counts.range((TopicKind::Pattern, Bytes::new())..) {
            let Ok(glob) = Glob::new(name) else { continue };

            // Nothing can interrupt a match, so charge its worst case beforehand: the product of the two lengths after
            // the literal prefix. `news.sport` against `news.*t` costs 1 + 5 × 2 bytes.
            let rest = channel.strip_prefix(glob.literal_prefix()).unwrap_or_default();
            draft.charge_bytes(1 + rest.len() * (name.len() - glob.literal_prefix().len()))?;
            if glob.matches(channel) {
                sum += count;
            }
        }

        Ok(sum)
    }

    fn lock_counts(&self) -> MutexGuard<'_, BTreeMap<(TopicKind, Bytes), usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the channel or pattern `name` belongs to the keyspace events of some database.
pub(super) fn is_keyspace_channel(name: &[u8]) -> bool {
    name.starts_with(b"__keyspace@") || name.starts_with(b"__keyevent@")
}

/// `PUBLISH channel payload`: adds a message to the draft. Replies with the number of subscribers on this member only,
/// as Redis Cluster does.
pub(super) fn publish(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([channel, payload], _) = command.split_args()?;
    if channel.len() > CHANNEL_NAME_BYTES_MAX {
        return Err(err_reply(format!("a channel's name has {CHANNEL_NAME_BYTES_MAX} bytes at most")));
    }
    if is_keyspace_channel(channel) {
        return Err(err_reply("only the server publishes on the channels of keyspace events"));
    }

    let mut message = BytesMut::new();
    RespReply::Array(vec![RespReply::Bulk(channel.clone()), RespReply::Bulk(payload.clone())])
        .encode(RespVersion::Two, &mut message);
    draft.publish(message.freeze());

    let subscriber_counts = draft.database.subscriber_counts.clone();
    Ok(RespReply::saturating_integer(subscriber_counts.count_subscribers_of_channel(channel, draft)?))
}

/// Returns the channel and the payload of each message in a value of [`PUBSUB_MESSAGES_KEY`]. Any client of the map can
/// write that key, so the value may be malformed. Decoding stops at the first malformed message.
pub(super) fn decode_pubsub_messages(value: &[u8]) -> impl Iterator<Item = [Bytes; 2]> {
    let mut parser = RespParser::default();
    let mut input = BytesMut::from(value);
    std::iter::from_fn(move || {
        let Ok(Some(words)) = parser.next_command(&mut input, MESSAGE_BYTES_MAX) else { return None };
        <[Bytes; 2]>::try_from(words).ok()
    })
}
