//! Redis's numbered databases. Each is the keys under one prefix of the map, and no key belongs to two of them.

use std::sync::Arc;

use bytes::Bytes;

use super::ListenError;
use super::channels::{self, SubscriberCounts};

const REDIS_DATABASES_MAX: usize = 16;
const DATABASE_PREFIX_BYTES_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct RedisDatabase {
    pub(super) number: usize,
    pub(super) prefix: Bytes,
    /// The key of published messages, with its prefix. It is the same for all databases, as channels are.
    pub(super) messages: Bytes,
    pub(super) subscriber_counts: Arc<SubscriberCounts>,
}

impl RedisDatabase {
    /// One database for each prefix. Without prefixes, database 0 has all keys.
    pub(super) fn from_prefixes(prefixes: &[String]) -> Result<Vec<Self>, ListenError> {
        check_database_prefixes(prefixes).map_err(|why| ListenError::Prefixes { why })?;
        let whole = [String::new()];
        let prefixes = if prefixes.is_empty() { &whole } else { prefixes };
        let subscriber_counts = Arc::default();
        let messages = Bytes::from([prefixes[0].as_bytes(), channels::PUBSUB_MESSAGES_KEY].concat());
        let database = |(number, prefix): (usize, &String)| Self {
            number,
            prefix: prefix.clone().into(),
            messages: messages.clone(),
            subscriber_counts: Arc::clone(&subscriber_counts),
        };
        Ok(prefixes.iter().enumerate().map(database).collect())
    }

    pub(super) fn full_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }
}

fn check_database_prefixes(prefixes: &[String]) -> Result<(), String> {
    if prefixes.len() > REDIS_DATABASES_MAX {
        return Err(format!("there are {}, and {REDIS_DATABASES_MAX} at most", prefixes.len()));
    }
    for (at, one) in prefixes.iter().enumerate() {
        if !(1..=DATABASE_PREFIX_BYTES_MAX).contains(&one.len()) {
            return Err(format!("a prefix has 1 to {DATABASE_PREFIX_BYTES_MAX} bytes"));
        }
        let overlaps = |other: &&String| one.starts_with(*other) || other.starts_with(one);
        if let Some(other) = prefixes[..at].iter().find(overlaps) {
            return Err(format!("{other:?} and {one:?} would share keys: neither may begin with the other"));
        }
    }
    Ok(())
}
