//! The subscriptions of one Redis connection, and the messages that they deliver.
//!
//! A client subscribes to *topics*: channels, or patterns of channels. Their messages come from two [`Watch`]es, which
//! are streams of the map's changes in log order:
//!
//! - *Keyspace events*, Redis's notifications of changed keys, come from a watch of all of database 0.
//! - The messages of `PUBLISH` come from a watch of the key that carries them (see [`channels`]).
//!
//! A watch lags behind the log, yet a subscriber must get exactly what was published while it was subscribed. So a
//! subscription begins and ends at log indexes that a quorum has confirmed. It gets nothing up to the first index. It
//! gets everything up to the second index before the client's `UNSUBSCRIBE` is confirmed.
//!
//! For example, a connection that has other subscriptions subscribes to `news` when the log ends at index 10, and
//! unsubscribes at index 20. If its watch is still at index 8, the messages of entries 9 and 10 are skipped for `news`.
//! The confirmation of `UNSUBSCRIBE` waits until the watch has delivered entry 20.
//!
//! A *clerk* (`Clerk`) is the map's client, through which the listener reaches the cluster. Its `read_index` returns a
//! confirmed index that covers every acknowledged write. A *push* is a message that the server sends without being
//! asked.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;

use super::channels::{self, SubscriberCounts, TopicKind};
use super::glob::Glob;
use super::reply::{ErrorReply, RespReply, err_reply};
use crate::results::{Change, Event};
use crate::{Clerk, Keys, Watch};

/// Followed by a key, this names the channel whose messages are the events of that key.
const KEYSPACE_CHANNEL_PREFIX: &[u8] = b"__keyspace@0__:";
/// Followed by an event, such as `del`, this names the channel whose messages are the affected keys.
const KEYEVENT_CHANNEL_PREFIX: &[u8] = b"__keyevent@0__:";
/// The most channels and patterns per connection.
const SUBSCRIBED_TOPICS_MAX: usize = 1_024;

/// The subscriptions of one connection.
pub(super) struct PubSubSubscriptions {
    /// The subscriptions, by the kind and the name of their topic.
    topics: BTreeMap<(TopicKind, Bytes), PubSubSubscription>,
    /// The counts of the whole listener, in which each entry of `topics` is counted once.
    subscriber_counts: Arc<SubscriberCounts>,
    /// A clerk that fails once the cluster has been replaced, as by a restore, because the log indexes of different
    /// clusters cannot be compared. `None` while there are no subscriptions.
    clerk: Option<Clerk>,
    /// The watch for keyspace events. It starts with the first subscription that needs it, and ends when the connection
    /// has no subscriptions left.
    events: Option<Watch>,
    /// The watch for published messages, which starts and ends by the same rule as `events`.
    messages: Option<Watch>,
}

/// A subscription to one topic.
struct PubSubSubscription {
    /// The topic's name as a pattern. A subscription to a channel does not use it for matching.
    pattern: Glob,
    /// Only the log entries after this index are delivered.
    after: u64,
}

/// The messages that one log entry has caused.
pub(super) struct PublishedMessages {
    /// The entry's log index.
    pub(super) index: u64,
    /// The channel and the payload of each message.
    pub(super) messages: Vec<[Bytes; 2]>,
}

/// The error that messages may have been lost, because a watch has a gap or has ended.
pub(super) struct MissedMessages;

impl PubSubSubscriptions {
    pub(super) fn new(subscriber_counts: Arc<SubscriberCounts>) -> Self {
        Self { topics: BTreeMap::new(), subscriber_counts, clerk: None, events: None, messages: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Subscribes to each of `names`, and returns a confirmation for each. `clerk` must be the clerk of database 0.
    pub(super) async fn subscribe(
        &mut self,
        clerk: &Clerk,
        topic: TopicKind,
        names: &[Bytes],
    ) -> Result<Vec<RespReply>, ErrorReply> {
        if self.topics.len() + names.len() > SUBSCRIBED_TOPICS_MAX {
            return Err(err_reply(format!("a connection has {SUBSCRIBED_TOPICS_MAX} subscriptions at most")));
        }
        let patterns = names
            .iter()
            .map(|name| validate_subscription_pattern(topic, name))
            .collect::<Result<Vec<_>, _>>()?;

        let clerk = self.clerk.clone().unwrap_or_else(|| clerk.with_one_cluster());

        // A running watch may still hold older changes, so a further subscription needs an index to begin at. The first
        // subscription needs none, because a new watch begins at a confirmed index by itself.
        let after = if self.is_empty() { None } else { Some(clerk.read_index().await?) };

        // Start the missing watches. Neither is kept unless both have started.
        let wants_events =
            names.iter().zip(&patterns).any(|(name, glob)| may_match_keyspace_events(topic, name, glob));
        let wants_messages = names.iter().any(|name| !channels::is_keyspace_channel(name));
        let mut new_events = None;
        if wants_events && self.events.is_none() {
            new_events = Some(clerk.watch(Keys::prefix(""), after).await?);
        }
        if wants_messages && self.messages.is_none() {
            self.messages = Some(clerk.watch(Keys::prefix(channels::PUBSUB_MESSAGES_KEY), after).await?);
        }
        if new_events.is_some() {
            self.events = new_events;
        }
        self.clerk = Some(clerk);

        // Add the subscriptions. A topic that is already subscribed keeps its starting index, but is confirmed again.
        let mut confirmations = Vec::with_capacity(names.len());
        for (name, pattern) in names.iter().zip(patterns) {
            if let Entry::Vacant(entry) = self.topics.entry((topic, name.clone())) {
                self.subscriber_counts.add_subscriber((topic, name.clone()));
                entry.insert(PubSubSubscription { pattern, after: after.unwrap_or(0) });
            }
            confirmations.push(self.subscription_change_reply(topic, "subscribe", Some(name.clone())));
        }
        Ok(confirmations)
    }

    /// Returns a log index that covers everything published so far, or `None` if there are no subscriptions.
    pub(super) async fn last_published_index(&self) -> crate::Result<Option<u64>> {
        let Some(clerk) = &self.clerk else { return Ok(None) };
        clerk.read_index().await.map(Some)
    }

    /// Ends the subscriptions to `names`, or all subscriptions of this kind if `names` is empty. Returns the
    /// confirmations. Messages that have not been delivered yet are lost, so the caller delivers them first.
    pub(super) fn unsubscribe(&mut self, topic: TopicKind, mut names: Vec<Bytes>) -> Vec<RespReply> {
        if names.is_empty() {
            names.extend(self.topics.keys().filter(|(kind, _)| *kind == topic).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            return vec![self.subscription_change_reply(topic, "unsubscribe", None)];
        }

        let mut confirmations = Vec::with_capacity(names.len());
        for name in names {
            let was_subscribed = self.topics.remove(&(topic, name.clone())).is_some();
            if was_subscribed {
                self.subscriber_counts.remove_subscriber((topic, name.clone()));
            }
            if self.topics.is_empty() {
                self.clerk = None;
                self.events = None;
                self.messages = None;
            }
            confirmations.push(self.subscription_change_reply(topic, "unsubscribe", Some(name)));
        }
        confirmations
    }

    /// Returns the confirmation of a `subscribe` or `unsubscribe`, with the number of subscriptions that remain.
    fn subscription_change_reply(&self, topic: TopicKind, verb: &str, name: Option<Bytes>) -> RespReply {
        let verb = if topic == TopicKind::Pattern { format!("p{verb}") } else { verb.into() };
        RespReply::Push(vec![
            RespReply::bulk_string(verb),
            RespReply::bulk_or_nil(name),
            RespReply::saturating_integer(self.topics.len()),
        ])
    }

    /// Waits for the next change that either watch reports, and returns its messages. Without subscriptions, this waits
    /// for ever.
    pub(super) async fn next_published(&mut self) -> Result<PublishedMessages, MissedMessages> {
        tokio::select! {
            event = next_event_if_watching(&mut self.events) => messages_of_event(event, keyspace_events),
            event = next_event_if_watching(&mut self.messages) => messages_of_event(event, published_messages),
        }
    }

    /// Returns the next messages up to the log index `index`, or `None` once both watches have delivered everything up
    /// to that index.
    pub(super) async fn next_published_until(
        &mut self,
        index: u64,
    ) -> Result<Option<PublishedMessages>, MissedMessages> {
        if let Some(watch) = &mut self.events
            && let Some(event) = watch.next_until(index).await.transpose()
        {
            return messages_of_event(event, keyspace_events).map(Some);
        }
        if let Some(watch) = &mut self.messages
            && let Some(event) = watch.next_until(index).await.transpose()
        {
            return messages_of_event(event, published_messages).map(Some);
        }
        Ok(None)
    }

    /// Returns what to send to the client for one message of the log entry at `index`: a push for each subscription
    /// that matches the channel, and that began before that entry.
    pub(super) fn pushes_for(&self, index: u64, [channel, payload]: &[Bytes; 2]) -> Vec<RespReply> {
        let mut pushes = Vec::new();
        for ((topic, name), subscription) in &self.topics {
            if index <= subscription.after {
                continue;
            }

            let mut words: Vec<Bytes> = match topic {
                TopicKind::Channel if name == channel => vec!["message".into()],
                TopicKind::Pattern if subscription.pattern.matches(channel) => {
                    vec!["pmessage".into(), name.clone()]
                }
                TopicKind::Channel | TopicKind::Pattern => continue,
            };
            words.extend([channel.clone(), payload.clone()]);
            pushes.push(RespReply::Push(words.into_iter().map(RespReply::Bulk).collect()));
        }
        pushes
    }
}

impl Drop for PubSubSubscriptions {
    fn drop(&mut self) {
        for topic in std::mem::take(&mut self.topics).into_keys() {
            self.subscriber_counts.remove_subscriber(topic);
        }
    }
}

/// Waits for the watch's next event, or for ever if there is no watch.
async fn next_event_if_watching(watch: &mut Option<Watch>) -> crate::Result<Event> {
    let Some(watch) = watch else { return std::future::pending().await };
    watch.next().await
}

/// A function that returns the channel and the payload of each message that a change stands for.
type DecodeFn = fn(&Change) -> Vec<[Bytes; 2]>;

/// Decodes a watch's event into messages.
fn messages_of_event(
    event: crate::Result<Event>,
    decode: DecodeFn,
) -> Result<PublishedMessages, MissedMessages> {
    match event {
        Ok(Event::Changes { index, changes }) => {
            Ok(PublishedMessages { index, messages: changes.iter().flat_map(decode).collect() })
        }
        Ok(Event::Gap { .. }) | Err(_) => Err(MissedMessages),
    }
}

/// Returns the messages of `PUBLISH` in a change. The watch covers a prefix, so other keys are ignored.
fn published_messages(change: &Change) -> Vec<[Bytes; 2]> {
    match &change.now {
        Some(now) if change.key == channels::PUBSUB_MESSAGES_KEY => {
            channels::decode_pubsub_messages(&now.value).collect()
        }
        Some(_) | None => Vec::new(),
    }
}

/// Returns the two keyspace events of a change: one on the key's channel, and one on the event's channel. The key that
/// carries published messages causes no events.
fn keyspace_events(change: &Change) -> Vec<[Bytes; 2]> {
    if change.key == channels::PUBSUB_MESSAGES_KEY {
        return Vec::new();
    }

    // `change.now` is the key's new value, or `None` if the key was removed.
    let event = Bytes::from(match change.now {
        Some(_) => "set",
        None if change.expired => "expired",
        None => "del",
    });

    let key_channel = Bytes::from([KEYSPACE_CHANNEL_PREFIX, &change.key[..]].concat());
    let event_channel = Bytes::from([KEYEVENT_CHANNEL_PREFIX, &event[..]].concat());
    vec![[key_channel, event], [event_channel, change.key.clone()]]
}

/// Returns whether a topic can match the channel of a keyspace event. `pattern` is `name` as a glob.
fn may_match_keyspace_events(topic: TopicKind, name: &[u8], pattern: &Glob) -> bool {
    // A pattern such as `*` or `__key*` can match these channels without spelling out their prefix.
    [KEYSPACE_CHANNEL_PREFIX, KEYEVENT_CHANNEL_PREFIX].into_iter().any(|prefix| {
        name.starts_with(prefix)
            || (topic == TopicKind::Pattern && prefix.starts_with(pattern.literal_prefix()))
    })
}

/// Returns a topic's name as a glob. Rejects a name that is too long, or that asks for keyspace events which are never
/// sent, such as those of another database.
fn validate_subscription_pattern(topic: TopicKind, name: &Bytes) -> Result<Glob, ErrorReply> {
    let pattern = Glob::new(name)?;
    if channels::is_keyspace_channel(name) && !may_match_keyspace_events(topic, name, &pattern) {
        return Err(err_reply(
            "raftmap's only keyspace events are __keyspace@0__:KEY and __keyevent@0__:set, del, expired",
        ));
    }
    Ok(pattern)
}
