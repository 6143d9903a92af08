//! One connection's subscriptions. Keyspace events are a watch of database 0, and messages a watch of the key that carries them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::channels::{self, Audience, Topic};
use super::glob::Glob;
use super::resp::{Refusal, Reply, refusal};
use crate::{Change, Clerk, Event, Keys, Watch};

const BY_KEY: &[u8] = b"__keyspace@0__:";
const BY_EVENT: &[u8] = b"__keyevent@0__:";
/// The most channels and patterns per connection.
const TOPICS_MAX: usize = 1_024;

/// The subscriptions of one connection.
pub(super) struct Subscriptions {
    topics: BTreeMap<(Topic, Bytes), Glob>,
    audience: Arc<Audience>,
    /// Each watch starts with the first subscription that needs it, and ends with the last subscription of all.
    events: Option<Watch>,
    messages: Option<Watch>,
}

impl Subscriptions {
    pub(super) fn new(audience: Arc<Audience>) -> Self {
        Self { topics: BTreeMap::new(), audience, events: None, messages: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// `clerk` is that of database 0.
    pub(super) async fn add(
        &mut self,
        clerk: &Clerk,
        topic: Topic,
        names: &[Bytes],
    ) -> Result<Vec<Reply>, Refusal> {
        if self.topics.len() + names.len() > TOPICS_MAX {
            return Err(refusal(format!("a connection has {TOPICS_MAX} subscriptions at most")));
        }
        let patterns = names.iter().map(|name| checked(topic, name)).collect::<Result<Vec<_>, _>>()?;
        let mut events = None;
        if self.events.is_none()
            && names.iter().zip(&patterns).any(|(name, glob)| gets_events(topic, name, glob))
        {
            events = Some(clerk.watch(Keys::prefix(""), None).await?);
        }
        if self.messages.is_none() && !names.iter().all(|name| channels::is_reserved(name)) {
            self.messages = Some(clerk.watch(Keys::prefix(channels::KEY), None).await?);
        }
        self.events = self.events.take().or(events);
        let add = |(name, pattern): (&Bytes, Glob)| {
            if self.topics.insert((topic, name.clone()), pattern).is_none() {
                self.audience.join((topic, name.clone()));
            }
            self.confirmation(topic, "subscribe", Some(name.clone()))
        };
        Ok(names.iter().zip(patterns).map(add).collect())
    }

    /// With no names, removes all subscriptions of this kind.
    pub(super) fn remove(&mut self, topic: Topic, mut names: Vec<Bytes>) -> Vec<Reply> {
        if names.is_empty() {
            names.extend(self.topics.keys().filter(|(kind, _)| *kind == topic).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            return vec![self.confirmation(topic, "unsubscribe", None)];
        }
        let remove = |name: Bytes| {
            if self.topics.remove(&(topic, name.clone())).is_some() {
                self.audience.leave((topic, name.clone()));
            }
            if self.topics.is_empty() {
                (self.events, self.messages) = (None, None);
            }
            self.confirmation(topic, "unsubscribe", Some(name))
        };
        names.into_iter().map(remove).collect()
    }

    fn confirmation(&self, topic: Topic, verb: &str, name: Option<Bytes>) -> Reply {
        let verb = if topic == Topic::Pattern { format!("p{verb}") } else { verb.into() };
        Reply::Push(vec![Reply::text(verb), Reply::value(name), Reply::count(self.topics.len())])
    }

    /// The channels and payloads of the next log entry, or `None` if some were missed. Never returns without subscriptions.
    pub(super) async fn next(&mut self) -> Option<Vec<[Bytes; 2]>> {
        let carries_messages = |change: &&Change| change.key == channels::KEY;
        tokio::select! {
            changes = changes(&mut self.events) => {
                Some(changes?.iter().filter(|change| !carries_messages(change)).flat_map(events).collect())
            }
            changes = changes(&mut self.messages) => {
                let changes = changes?;
                let stored = changes.iter().filter(carries_messages).filter_map(|change| change.now.as_ref());
                Some(stored.flat_map(|now| channels::decode(&now.value)).collect())
            }
        }
    }

    /// One push for each subscription that matches the channel.
    pub(super) fn pushes(&self, [channel, payload]: &[Bytes; 2]) -> Vec<Reply> {
        let push = |((topic, own), pattern): (&(Topic, Bytes), &Glob)| {
            let head = match topic {
                Topic::Channel if own == channel => vec!["message".into()],
                Topic::Pattern if pattern.matches(channel) => vec!["pmessage".into(), own.clone()],
                Topic::Channel | Topic::Pattern => return None,
            };
            let words = head.into_iter().chain([channel.clone(), payload.clone()]);
            Some(Reply::Push(words.map(Reply::Bulk).collect()))
        };
        self.topics.iter().filter_map(push).collect()
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        std::mem::take(&mut self.topics).into_keys().for_each(|topic| self.audience.leave(topic));
    }
}

async fn changes(watch: &mut Option<Watch>) -> Option<Vec<Change>> {
    let Some(watch) = watch else { return std::future::pending().await };
    match watch.next().await.ok()? {
        Event::Changes { changes, .. } => Some(changes),
        Event::Gap { .. } => None,
    }
}

/// The channels and payloads of a change's two keyspace events.
fn events(change: &Change) -> [[Bytes; 2]; 2] {
    let event = Bytes::from(match change.now {
        Some(_) => "set",
        None if change.expired => "expired",
        None => "del",
    });
    [(BY_KEY, &change.key, &event), (BY_EVENT, &event, &change.key)]
        .map(|(family, name, payload)| [[family, name].concat().into(), payload.clone()])
}

fn gets_events(topic: Topic, name: &[u8], pattern: &Glob) -> bool {
    let fits = |family: &[u8]| {
        name.starts_with(family) || topic == Topic::Pattern && family.starts_with(pattern.prefix())
    };
    fits(BY_KEY) || fits(BY_EVENT)
}

/// Rejects a channel or pattern that can never receive a message.
fn checked(topic: Topic, name: &Bytes) -> Result<Glob, Refusal> {
    let pattern = Glob::new(name)?;
    match !channels::is_reserved(name) || gets_events(topic, name, &pattern) {
        true => Ok(pattern),
        false => Err(refusal(
            "raftmap's only keyspace events are __keyspace@0__:KEY and __keyevent@0__:set, del, expired",
        )),
    }
}
