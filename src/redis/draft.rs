//! Evaluates commands against keys that were read at one point in time. The result is a transaction conditional on those reads.
//!
//! Commands do not declare their keys: a command runs, the draft records the keys that were not read yet, and it runs again with
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::channels;
use super::commands::{RedisCommand, RedisCommandKind};
use super::database::RedisDatabase;
use super::handlers::server_info;
use super::reply::{OK_REPLY, RespReply};
use crate::{Condition, Error, Transaction, WithTtl};

/// The most bytes that the commands of one draft may read and write in total.
const DRAFT_BYTES_MAX: usize = 16 << 20;

/// [`TransactionDraft::evaluate`], or a function that also runs scripts.
pub(super) type EvaluateFn<'a> =
    dyn FnMut(&mut TransactionDraft, &RedisCommand) -> crate::Result<RespReply> + 'a;

/// The TTL of a written value. `Unchanged` keeps the key's current TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewTtl {
    Forever,
    For(Duration),
    Unchanged,
}

/// The keys read so far, and the pending writes.
#[derive(Debug)]
pub(super) struct TransactionDraft {
    pub(super) database: Arc<RedisDatabase>,
    read: Arc<BTreeMap<Bytes, Option<WithTtl>>>,
    /// `None`: removed.
    written: BTreeMap<Bytes, Option<(Bytes, NewTtl)>>,
    /// Encoded messages.
    published: Vec<Bytes>,
    /// Keys that were accessed but not read yet. While there are any, the draft's results are invalid.
    pub(super) missing_keys: BTreeSet<Bytes>,
    handled: usize,
}

/// A draft's pending writes at one moment.
#[derive(Clone)]
pub(super) struct Savepoint {
    written: BTreeMap<Bytes, Option<(Bytes, NewTtl)>>,
    published: usize,
    handled: usize,
}

impl TransactionDraft {
    pub(super) fn new(database: Arc<RedisDatabase>, read: BTreeMap<Bytes, Option<WithTtl>>) -> Self {
        Self {
            database,
            read: read.into(),
            written: Default::default(),
            published: Default::default(),
            missing_keys: BTreeSet::new(),
            handled: 0,
        }
    }

    /// A copy for the commands of another client, which have their own limit.
    pub(super) fn fork_for_next_client(&self) -> Self {
        let written = self.written.clone();
        let database = self.database.clone();
        let read = self.read.clone();
        let published = self.published.clone();
        Self { database, read, written, published, missing_keys: BTreeSet::new(), handled: 0 }
    }

    /// Evaluates a command that is not a script.
    pub(super) fn evaluate(&mut self, command: &RedisCommand) -> crate::Result<RespReply> {
        let outcome = match command.kind {
            RedisCommandKind::Read(run) | RedisCommandKind::Write(run) => run(self, command),
            RedisCommandKind::Local(run) => run(command),
            RedisCommandKind::Ping => server_info::ping(command),
            // The session answers a transaction's other commands, after the commit.
            _ => Ok(OK_REPLY),
        };
        // The replies of `COMMAND` are large, and come from no key.
        let unread = if let (RedisCommandKind::Local(_), Ok(reply)) = (command.kind, &outcome) {
            reply.memory_bytes()
        } else {
            0
        };
        self.charge_bytes(unread).map(|()| outcome.into())
    }

    /// Counts `bytes` as handled. Fails if the draft is over its limit.
    pub(super) fn charge_bytes(&mut self, bytes: usize) -> crate::Result<()> {
        self.handled += bytes;
        match self.handled {
            ..=DRAFT_BYTES_MAX => Ok(()),
            _ => Err(Error::TooLarge(
                "these commands read, write or match patterns on more than 16 MiB".into(),
            )),
        }
    }

    fn look_up(&mut self, key: &Bytes) -> Option<&WithTtl> {
        let found = self.read.get(key);
        if found.is_none() {
            self.missing_keys.insert(key.clone());
        }
        found?.as_ref()
    }

    /// The version that was read; 0: absent.
    pub(super) fn version(&mut self, key: &Bytes) -> u64 {
        self.look_up(key).map_or(0, |stored| stored.found.version)
    }

    pub(super) fn get(&mut self, key: &Bytes) -> Option<Bytes> {
        let value = match self.written.get(key) {
            Some(written) => written.as_ref()?.0.clone(),
            None => self.look_up(key)?.found.value.clone(),
        };
        self.handled += value.len();
        Some(value)
    }

    /// A key's remaining TTL, or `None` if the key has no TTL or is absent.
    pub(super) fn remaining_ttl(&mut self, key: &Bytes) -> Option<Duration> {
        match self.written.get(key) {
            Some(None | Some((_, NewTtl::Forever))) => None,
            Some(Some((_, NewTtl::For(left)))) => Some(*left),
            // An expired key exists until a log entry removes it, so report at least 1 ms.
            Some(Some((_, NewTtl::Unchanged))) | None => {
                Some(self.look_up(key)?.left?.max(Duration::from_millis(1)))
            }
        }
    }

    pub(super) fn set(&mut self, key: &Bytes, value: Bytes, ttl: NewTtl) {
        let ttl = match (ttl, self.written.get(key)) {
            (NewTtl::For(Duration::ZERO), _) => return drop(self.remove(key)),
            (NewTtl::Unchanged, Some(before)) => before.as_ref().map_or(NewTtl::Forever, |(_, ttl)| *ttl),
            (ttl, _) => ttl,
        };
        self.handled += value.len();
        self.written.insert(key.clone(), Some((value, ttl)));
    }

    /// Returns the previous value.
    pub(super) fn remove(&mut self, key: &Bytes) -> Option<Bytes> {
        let value = self.get(key)?;
        self.written.insert(key.clone(), None);
        Some(value)
    }

    pub(super) fn publish(&mut self, message: Bytes) {
        self.handled += message.len();
        self.published.push(message);
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint { written: self.written.clone(), published: self.published.len(), handled: self.handled }
    }

    pub(super) fn roll_back(&mut self, to: Savepoint) {
        self.written = to.written;
        self.published.truncate(to.published);
    }

    /// Rolls back work that will be repeated, and so must not count against the limit twice.
    pub(super) fn rewind(&mut self, to: &Savepoint) {
        self.roll_back(to.clone());
        self.handled = to.handled;
    }

    pub(super) fn has_written(&self, key: &Bytes) -> bool {
        self.written.contains_key(key)
    }

    /// Whether this removes a key that `earlier` stores, or stores one that it removes. One commit would hide that from watches.
    pub(super) fn reverts_existence_in(&self, earlier: &Self) -> bool {
        let mut written = earlier.written.iter();
        written
            .any(|(key, before)| self.written.get(key).is_some_and(|now| now.is_some() != before.is_some()))
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.written.is_empty() || !self.published.is_empty()
    }

    /// The transaction's keys include the database's prefix.
    pub(super) fn into_transaction(self) -> crate::Result<Transaction> {
        if self.written.contains_key(&Bytes::new()) {
            return Err(Error::TooLarge("a key cannot be empty".into()));
        }
        let database = &self.database;
        if database.number == 0 && self.written.contains_key(channels::PUBSUB_MESSAGES_KEY) {
            return Err(Error::TooLarge("the key __raftmap__:published is reserved for PUBLISH".into()));
        }
        let at = |(key, found): (&Bytes, &Option<WithTtl>)| {
            Condition::at(database.full_key(key), found.as_ref().map_or(0, |stored| stored.found.version))
        };
        let unchanged = self.read.iter().map(at).fold(Transaction::new(), Transaction::when);
        let written = self.written.into_iter().map(|(key, written)| (database.full_key(&key), written));
        let all = written.fold(unchanged, |all, (key, written)| match written {
            None => all.delete(key),
            Some((value, NewTtl::Forever)) => all.put(key, value),
            Some((value, NewTtl::For(ttl))) => all.put_for(key, value, ttl),
            Some((value, NewTtl::Unchanged)) => all.replace(key, value),
        });
        Ok(match self.published.is_empty() {
            true => all,
            false => all.put_for(&database.messages, self.published.concat(), channels::PUBSUB_MESSAGES_TTL),
        })
    }
}
