//! Subscriptions to keyspace events: a watch whose changes are published on Redis's keyspace notification channels.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::glob::Glob;
use super::resp::{Refusal, Reply, refusal};
use crate::{Change, Clerk, Event, Keys, Watch};

const BY_KEY: &[u8] = b"__keyspace@0__:";
const BY_EVENT: &[u8] = b"__keyevent@0__:";
/// The most channels and patterns per connection.
const TOPICS_MAX: usize = 1_024;

/// Whether a subscription names a channel or a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Channel,
    Pattern,
}

/// The subscriptions of one connection.
#[derive(Default)]
pub(super) struct Subscriptions {
    topics: BTreeMap<(Topic, Bytes), Glob>,
    /// Set while there are subscriptions.
    watch: Option<Watch>,
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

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
        if self.watch.is_none() {
            self.watch = Some(clerk.watch(Keys::prefix(""), None).await?);
        }
        let add = |(name, pattern): (&Bytes, Glob)| {
            self.topics.insert((topic, name.clone()), pattern);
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
            self.topics.remove(&(topic, name.clone()));
            self.watch.take_if(|_| self.topics.is_empty());
            self.confirmation(topic, "unsubscribe", Some(name))
        };
        names.into_iter().map(remove).collect()
    }

    fn confirmation(&self, topic: Topic, verb: &str, name: Option<Bytes>) -> Reply {
        let verb = if topic == Topic::Pattern { format!("p{verb}") } else { verb.into() };
        Reply::Push(vec![Reply::text(verb), Reply::value(name), Reply::count(self.topics.len())])
    }

    /// The changes of the next log entry, or `None` if events were missed. Never returns without subscriptions.
    pub(super) async fn next(&mut self) -> Option<Vec<Change>> {
        let Some(watch) = &mut self.watch else { return std::future::pending().await };
        match watch.next().await.ok()? {
            Event::Changes { changes, .. } => Some(changes),
            Event::Gap { .. } => None,
        }
    }

    pub(super) fn messages(&self, change: &Change) -> Vec<Reply> {
        let event = Bytes::from(match change.now {
            Some(_) => "set",
            None if change.expired => "expired",
            None => "del",
        });
        let mut messages = Vec::new();
        for (family, name, payload) in [(BY_KEY, &change.key, &event), (BY_EVENT, &event, &change.key)] {
            let channel = Bytes::from([family, name].concat());
            for ((topic, own), pattern) in &self.topics {
                let head = match topic {
                    Topic::Channel if *own == channel => vec!["message".into()],
                    Topic::Pattern if pattern.matches(&channel) => vec!["pmessage".into(), own.clone()],
                    Topic::Channel | Topic::Pattern => continue,
                };
                let words = head.into_iter().chain([channel.clone(), payload.clone()]);
                messages.push(Reply::Push(words.map(Reply::Bulk).collect()));
            }
        }
        messages
    }
}

/// Rejects a channel or pattern that can never receive a message.
fn checked(topic: Topic, name: &Bytes) -> Result<Glob, Refusal> {
    let pattern = Glob::new(name)?;
    let fits = |family: &[u8]| {
        name.starts_with(family) || topic == Topic::Pattern && family.starts_with(pattern.prefix())
    };
    match fits(BY_KEY) || fits(BY_EVENT) {
        true => Ok(pattern),
        false => Err(refusal(
            "raftmap's only channels are __keyspace@0__:KEY and __keyevent@0__:set, del, expired",
        )),
    }
}
