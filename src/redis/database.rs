//! Redis's numbered databases, among which a client chooses with `SELECT`.
//!
//! The map has a single key space, so a database consists of the keys under one prefix. With the prefixes `a/` and
//! `b/`, the key `x` of database 1 is stored as `b/x`. No prefix may begin with another, so no key belongs to two
//! databases.

use std::sync::Arc;

use bytes::Bytes;

use super::ListenError;
use super::channels::{self, SubscriberCounts};

/// The most databases, which is also Redis's default number.
const REDIS_DATABASES_MAX: usize = 16;
/// The longest prefix of a database.
const DATABASE_PREFIX_BYTES_MAX: usize = 256;

/// One numbered database.
#[derive(Debug)]
pub(super) struct RedisDatabase {
    /// The number that `SELECT` takes.
    pub(super) number: usize,
    /// What precedes each of the database's keys in the map. Empty if the database has all keys.
    pub(super) prefix: Bytes,
    /// The full key, in database 0, through which `PUBLISH` passes its messages. All databases share this key, because
    /// channels belong to no database.
    pub(super) messages_key: Bytes,
    /// The listener's subscribers, which are also the same for all databases.
    pub(super) subscriber_counts: Arc<SubscriberCounts>,
}

impl RedisDatabase {
    /// Returns one database for each prefix. Without prefixes, there is only database 0, which has all keys.
    pub(super) fn from_prefixes(prefixes: &[String]) -> Result<Vec<Self>, ListenError> {
        check_database_prefixes(prefixes).map_err(|why| ListenError::Prefixes { why })?;

        let only_the_empty_prefix = [String::new()];
        let prefixes = if prefixes.is_empty() { &only_the_empty_prefix } else { prefixes };

        let subscriber_counts = Arc::default();
        let messages_key = Bytes::from([prefixes[0].as_bytes(), channels::PUBSUB_MESSAGES_KEY].concat());
        let database = |(number, prefix): (usize, &String)| Self {
            number,
            prefix: prefix.clone().into(),
            messages_key: messages_key.clone(),
            subscriber_counts: Arc::clone(&subscriber_counts),
        };
        Ok(prefixes.iter().enumerate().map(database).collect())
    }

    /// Returns the key under which the map stores this database's `key`.
    pub(super) fn full_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix, key].concat()
    }
}

/// Checks the number and the lengths of the prefixes, and that no two overlap. The error states the broken rule.
fn check_database_prefixes(prefixes: &[String]) -> Result<(), String> {
    if prefixes.len() > REDIS_DATABASES_MAX {
        return Err(format!("there are {}, and {REDIS_DATABASES_MAX} at most", prefixes.len()));
    }

    for (number, prefix) in prefixes.iter().enumerate() {
        if prefix.len() > DATABASE_PREFIX_BYTES_MAX {
            return Err(format!("a prefix has at most {DATABASE_PREFIX_BYTES_MAX} bytes"));
        }

        let overlaps = |other: &&String| prefix.starts_with(*other) || other.starts_with(prefix);
        if let Some(other) = prefixes[..number].iter().find(overlaps) {
            return Err(format!(
                "{other:?} and {prefix:?} would share keys: neither may begin with the other"
            ));
        }
    }

    Ok(())
}
