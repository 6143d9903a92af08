//! One connection's subscriptions. Keyspace events are a watch of database 0, and messages a watch of the key that carries them.
//!
//! A watch lags behind the log, so a subscription begins and ends at a log index that a quorum has confirmed: it gets nothing up
//! to the first, and everything up to the second before its end is confirmed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::channels::{self, SubscriberCounts, TopicKind};
use super::glob::Glob;
use super::reply::{ErrorReply, RespReply, err_reply};
use crate::{Change, Clerk, Event, Keys, Watch};

const KEYSPACE_CHANNEL_PREFIX: &[u8] = b"__keyspace@0__:";
const KEYEVENT_CHANNEL_PREFIX: &[u8] = b"__keyevent@0__:";
/// The most channels and patterns per connection.
const SUBSCRIBED_TOPICS_MAX: usize = 1_024;

/// The subscriptions of one connection.
pub(super) struct PubSubSubscriptions {
    topics: BTreeMap<(TopicKind, Bytes), PubSubSubscription>,
    subscriber_counts: Arc<SubscriberCounts>,
    /// Pinned to the cluster whose log the indexes belong to, while there are subscriptions.
    clerk: Option<Clerk>,
    /// Each watch starts with the first subscription that needs it, and ends with the last subscription of all.
    events: Option<Watch>,
    messages: Option<Watch>,
}

struct PubSubSubscription {
    pattern: Glob,
    /// Only entries after this log index are delivered.
    after: u64,
}

/// What one log entry has published.
pub(super) struct PublishedMessages {
    pub(super) index: u64,
    /// Channels and payloads.
    pub(super) messages: Vec<[Bytes; 2]>,
}

/// A watch has a gap, or has ended.
pub(super) struct MissedMessages;

impl PubSubSubscriptions {
    pub(super) fn new(subscriber_counts: Arc<SubscriberCounts>) -> Self {
        Self { topics: BTreeMap::new(), subscriber_counts, clerk: None, events: None, messages: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// `clerk` is that of database 0.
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
        // A new watch begins at such an index by itself.
        let after = if self.is_empty() { None } else { Some(clerk.read_index().await?) };
        let mut events = None;
        if self.events.is_none()
            && names.iter().zip(&patterns).any(|(name, glob)| may_match_keyspace_events(topic, name, glob))
        {
            events = Some(clerk.watch(Keys::prefix(""), after).await?);
        }
        if self.messages.is_none() && !names.iter().all(|name| channels::is_keyspace_channel(name)) {
            self.messages = Some(clerk.watch(Keys::prefix(channels::PUBSUB_MESSAGES_KEY), after).await?);
        }
        self.events = self.events.take().or(events);
        self.clerk = Some(clerk);
        let add = |(name, pattern): (&Bytes, Glob)| {
            self.topics.entry((topic, name.clone())).or_insert_with(|| {
                self.subscriber_counts.add_subscriber((topic, name.clone()));
                PubSubSubscription { pattern, after: after.unwrap_or(0) }
            });
            self.subscription_change_reply(topic, "subscribe", Some(name.clone()))
        };
        Ok(names.iter().zip(patterns).map(add).collect())
    }

    /// A log index that covers all that was published so far. `None` without subscriptions.
    pub(super) async fn last_published_index(&self) -> crate::Result<Option<u64>> {
        let Some(clerk) = &self.clerk else { return Ok(None) };
        clerk.read_index().await.map(Some)
    }

    /// With no names, removes all subscriptions of this kind. What they have not been given yet is lost.
    pub(super) fn unsubscribe(&mut self, topic: TopicKind, mut names: Vec<Bytes>) -> Vec<RespReply> {
        if names.is_empty() {
            names.extend(self.topics.keys().filter(|(kind, _)| *kind == topic).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            return vec![self.subscription_change_reply(topic, "unsubscribe", None)];
        }
        let remove = |name: Bytes| {
            if self.topics.remove(&(topic, name.clone())).is_some() {
                self.subscriber_counts.remove_subscriber((topic, name.clone()));
            }
            if self.topics.is_empty() {
                self.clerk = None;
                self.events = None;
                self.messages = None;
            }
            self.subscription_change_reply(topic, "unsubscribe", Some(name))
        };
        names.into_iter().map(remove).collect()
    }

    fn subscription_change_reply(&self, topic: TopicKind, verb: &str, name: Option<Bytes>) -> RespReply {
        let verb = if topic == TopicKind::Pattern { format!("p{verb}") } else { verb.into() };
        RespReply::Push(vec![
            RespReply::bulk_string(verb),
            RespReply::bulk_or_nil(name),
            RespReply::saturating_integer(self.topics.len()),
        ])
    }

    /// The next log entry that has published anything. Never returns without subscriptions.
    pub(super) async fn next_published(&mut self) -> Result<PublishedMessages, MissedMessages> {
        tokio::select! {
            event = next_event_if_watching(&mut self.events) => messages_of_event(event, keyspace_events),
            event = next_event_if_watching(&mut self.messages) => messages_of_event(event, published_messages),
        }
    }

    /// As [`next_published`](Self::next_published), up to a log index.
    pub(super) async fn next_published_until(
        &mut self,
        index: u64,
    ) -> Result<Option<PublishedMessages>, MissedMessages> {
        for (watch, decode) in
            [(&mut self.events, keyspace_events as DecodeFn), (&mut self.messages, published_messages)]
        {
            if let Some(watch) = watch
                && let Some(event) = watch.next_until(index).await.transpose()
            {
                return messages_of_event(event, decode).map(Some);
            }
        }
        Ok(None)
    }

    /// One push for each subscription that matches the channel, and that began before the entry at `index`.
    pub(super) fn pushes_for(&self, index: u64, [channel, payload]: &[Bytes; 2]) -> Vec<RespReply> {
        let push = |((topic, own), PubSubSubscription { pattern, .. }): (
            &(TopicKind, Bytes),
            &PubSubSubscription,
        )| {
            let head = match topic {
                TopicKind::Channel if own == channel => vec!["message".into()],
                TopicKind::Pattern if pattern.matches(channel) => vec!["pmessage".into(), own.clone()],
                TopicKind::Channel | TopicKind::Pattern => return None,
            };
            let args = head.into_iter().chain([channel.clone(), payload.clone()]);
            Some(RespReply::Push(args.map(RespReply::Bulk).collect()))
        };
        self.topics.iter().filter(|(_, subscription)| subscription.after < index).filter_map(push).collect()
    }
}

impl Drop for PubSubSubscriptions {
    fn drop(&mut self) {
        for topic in std::mem::take(&mut self.topics).into_keys() {
            self.subscriber_counts.remove_subscriber(topic);
        }
    }
}

async fn next_event_if_watching(watch: &mut Option<Watch>) -> crate::Result<Event> {
    let Some(watch) = watch else { return std::future::pending().await };
    watch.next().await
}

/// The channels and payloads that one watch finds in a change.
type DecodeFn = fn(&Change) -> Vec<[Bytes; 2]>;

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

fn published_messages(change: &Change) -> Vec<[Bytes; 2]> {
    let stored = change.now.iter().filter(|_| change.key == channels::PUBSUB_MESSAGES_KEY);
    stored.flat_map(|now| channels::decode_pubsub_messages(&now.value)).collect()
}

/// Two for each change, except of the key that carries messages.
fn keyspace_events(change: &Change) -> Vec<[Bytes; 2]> {
    if change.key == channels::PUBSUB_MESSAGES_KEY {
        return Vec::new();
    }
    let event = Bytes::from(match change.now {
        Some(_) => "set",
        None if change.expired => "expired",
        None => "del",
    });
    [(KEYSPACE_CHANNEL_PREFIX, &change.key, &event), (KEYEVENT_CHANNEL_PREFIX, &event, &change.key)]
        .map(|(family, name, payload)| [[family, name].concat().into(), payload.clone()])
        .into()
}

fn may_match_keyspace_events(topic: TopicKind, name: &[u8], pattern: &Glob) -> bool {
    let fits = |family: &[u8]| {
        name.starts_with(family)
            || topic == TopicKind::Pattern && family.starts_with(pattern.literal_prefix())
    };
    fits(KEYSPACE_CHANNEL_PREFIX) || fits(KEYEVENT_CHANNEL_PREFIX)
}

/// Rejects a channel or pattern that can never receive a message.
fn validate_subscription_pattern(topic: TopicKind, name: &Bytes) -> Result<Glob, ErrorReply> {
    let pattern = Glob::new(name)?;
    match !channels::is_keyspace_channel(name) || may_match_keyspace_events(topic, name, &pattern) {
        true => Ok(pattern),
        false => Err(err_reply(
            "raftmap's only keyspace events are __keyspace@0__:KEY and __keyevent@0__:set, del, expired",
        )),
    }
}
