//! The draft of a transaction, on which Redis commands are evaluated without any I/O.
//!
//! A draft holds the values of some keys, which were read at one point in time, and collects the writes of the
//! commands. It then becomes a transaction that commits only if none of those keys has changed.
//! [`rounds`](super::rounds) does the reading and the committing.
//!
//! A draft finds out which keys a command needs by running it. For example, `APPEND k x` takes these steps:
//!
//! 1. The command runs on an empty draft. `k` has not been read, so it appears absent, and the draft records it in
//!    `missing_keys`. The results of this run are discarded.
//! 2. The caller reads `k`, finds the value `a` at version 7, and makes a new draft with it.
//! 3. The command runs again, misses no key, and writes `ax`.
//! 4. [`TransactionDraft::into_transaction`] returns "if `k` is at version 7, store `ax`".
//!
//! A key's *version* is the log index of its last change. Keys in a draft lack the prefix of their database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::channels;
use super::commands::{RedisCommand, RedisCommandKind};
use super::database::RedisDatabase;
use super::handlers::server_info;
use super::reply::{OK_REPLY, RespReply};
use crate::results::WithTtl;
use crate::{Condition, Error, Transaction};

/// The most bytes that the commands of one draft may read and write in total.
const DRAFT_BYTES_MAX: usize = 16 << 20;

/// A function that evaluates one command on a draft: either [`TransactionDraft::evaluate`], or a function that can also
/// run scripts.
pub(super) type EvaluateFn<'a> =
    dyn FnMut(&mut TransactionDraft, &RedisCommand) -> crate::Result<RespReply> + 'a;

/// The TTL that a write gives to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewTtl {
    /// The key does not expire.
    Forever,
    /// The key expires after this time.
    For(Duration),
    /// The key keeps its current TTL, if it has one.
    Unchanged,
}

/// A write of one key that has not been committed yet.
#[derive(Clone, Debug)]
enum PendingWrite {
    /// The key gets this value and TTL.
    Store(Bytes, NewTtl),
    Remove,
}

impl PendingWrite {
    fn is_removal(&self) -> bool {
        matches!(self, Self::Remove)
    }
}

/// The keys that were read for a transaction, and the writes that its commands have made so far.
#[derive(Debug)]
pub(super) struct TransactionDraft {
    pub(super) database: Arc<RedisDatabase>,
    /// The keys that were read from the map. `None` means that the key was absent.
    read: Arc<BTreeMap<Bytes, Option<WithTtl>>>,
    /// The latest write of each key.
    written: BTreeMap<Bytes, PendingWrite>,
    /// The encoded messages of `PUBLISH`, in order.
    published: Vec<Bytes>,
    /// The keys that commands have accessed, but that were not read. While there are any, the draft's writes and the
    /// commands' replies are invalid.
    pub(super) missing_keys: BTreeSet<Bytes>,
    /// The bytes that the current client's commands have read, written or matched, which [`DRAFT_BYTES_MAX`] limits.
    handled_bytes: usize,
}

/// The state of a draft's writes at one moment, to which a failed script returns.
#[derive(Clone)]
pub(super) struct Savepoint {
    written: BTreeMap<Bytes, PendingWrite>,
    /// The number of messages that had been published.
    published: usize,
    handled_bytes: usize,
}

impl TransactionDraft {
    /// Returns a draft without writes. `read` has the keys that were read, with `None` for an absent key.
    pub(super) fn new(database: Arc<RedisDatabase>, read: BTreeMap<Bytes, Option<WithTtl>>) -> Self {
        Self {
            database,
            read: read.into(),
            written: Default::default(),
            published: Default::default(),
            missing_keys: BTreeSet::new(),
            handled_bytes: 0,
        }
    }

    /// Returns a copy of the draft for the commands of another client. Those commands see all writes so far, but start
    /// without missing keys and with their own limit on bytes.
    pub(super) fn fork_for_next_client(&self) -> Self {
        let written = self.written.clone();
        let database = self.database.clone();
        let read = self.read.clone();
        let published = self.published.clone();
        Self { database, read, written, published, missing_keys: BTreeSet::new(), handled_bytes: 0 }
    }

    /// Evaluates a command that is not a script. The command's own error is returned as a reply. `Err` means that the
    /// draft is over its limit on bytes, which fails the whole transaction.
    pub(super) fn evaluate(&mut self, command: &RedisCommand) -> crate::Result<RespReply> {
        let outcome = match command.kind {
            RedisCommandKind::Read(run) | RedisCommandKind::Write(run) => run(self, command),
            RedisCommandKind::Local(run) => run(command),
            RedisCommandKind::Ping => server_info::ping(command),
            // A `MULTI` may also hold commands such as `INFO`. The session replaces this reply after the commit.
            _ => Ok(OK_REPLY),
        };

        // A local command reads no key, so nothing has counted its reply yet. The replies of `COMMAND` are large.
        let uncounted_bytes = if let (RedisCommandKind::Local(_), Ok(reply)) = (command.kind, &outcome) {
            reply.memory_bytes()
        } else {
            0
        };
        self.charge_bytes(uncounted_bytes).map(|()| outcome.into())
    }

    /// Counts `bytes` against the draft's limit. Fails if the draft is over that limit, even if `bytes` is 0.
    pub(super) fn charge_bytes(&mut self, bytes: usize) -> crate::Result<()> {
        self.handled_bytes += bytes;
        if self.handled_bytes > DRAFT_BYTES_MAX {
            return Err(Error::TooLarge(
                "these commands read, write or match patterns on more than 16 MiB".into(),
            ));
        }
        Ok(())
    }

    /// Returns what was read for `key`, regardless of the draft's writes. A key that was not read appears absent, and
    /// is recorded as missing.
    fn look_up(&mut self, key: &Bytes) -> Option<&WithTtl> {
        let found = self.read.get(key);
        if found.is_none() {
            self.missing_keys.insert(key.clone());
        }
        found?.as_ref()
    }

    /// Returns the version that `key` had when it was read, or 0 if the key was absent.
    pub(super) fn version(&mut self, key: &Bytes) -> u64 {
        self.look_up(key).map_or(0, |stored| stored.found.version)
    }

    /// Returns the value of `key` after the draft's writes, or `None` if the key is absent.
    pub(super) fn get(&mut self, key: &Bytes) -> Option<Bytes> {
        let value = match self.written.get(key) {
            Some(PendingWrite::Store(value, _)) => value.clone(),
            Some(PendingWrite::Remove) => return None,
            None => self.look_up(key)?.found.value.clone(),
        };
        self.handled_bytes += value.len();
        Some(value)
    }

    /// Returns a key's remaining TTL, or `None` if the key has no TTL or is absent.
    pub(super) fn remaining_ttl(&mut self, key: &Bytes) -> Option<Duration> {
        match self.written.get(key) {
            Some(PendingWrite::Remove | PendingWrite::Store(_, NewTtl::Forever)) => None,
            Some(PendingWrite::Store(_, NewTtl::For(left))) => Some(*left),
            // An expired key exists until a log entry removes it, so report at least 1 ms.
            Some(PendingWrite::Store(_, NewTtl::Unchanged)) | None => {
                Some(self.look_up(key)?.left?.max(Duration::from_millis(1)))
            }
        }
    }

    /// Writes a value. A TTL of zero removes the key instead.
    pub(super) fn set(&mut self, key: &Bytes, value: Bytes, ttl: NewTtl) {
        if ttl == NewTtl::For(Duration::ZERO) {
            self.remove(key);
            return;
        }

        let ttl = match (ttl, self.written.get(key)) {
            // The TTL to keep is the one that an earlier write of this draft has left.
            (NewTtl::Unchanged, Some(PendingWrite::Store(_, earlier_ttl))) => *earlier_ttl,
            (NewTtl::Unchanged, Some(PendingWrite::Remove)) => NewTtl::Forever,
            (ttl, _) => ttl,
        };

        self.handled_bytes += value.len();
        self.written.insert(key.clone(), PendingWrite::Store(value, ttl));
    }

    /// Removes a key, and returns its previous value. Removing an absent key writes nothing.
    pub(super) fn remove(&mut self, key: &Bytes) -> Option<Bytes> {
        let value = self.get(key)?;
        self.written.insert(key.clone(), PendingWrite::Remove);
        Some(value)
    }

    /// Adds an encoded message to those that the transaction publishes.
    pub(super) fn publish(&mut self, message: Bytes) {
        self.handled_bytes += message.len();
        self.published.push(message);
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint {
            written: self.written.clone(),
            published: self.published.len(),
            handled_bytes: self.handled_bytes,
        }
    }

    /// Undoes the writes and messages since the savepoint. The bytes that they handled still count against the limit.
    pub(super) fn roll_back(&mut self, to: Savepoint) {
        self.written = to.written;
        self.published.truncate(to.published);
    }

    /// Rolls back work that will be repeated, and takes its bytes off the count so that they are not charged twice.
    pub(super) fn rewind(&mut self, to: &Savepoint) {
        self.roll_back(to.clone());
        self.handled_bytes = to.handled_bytes;
    }

    /// Returns whether the draft stores or removes `key`.
    pub(super) fn has_written(&self, key: &Bytes) -> bool {
        self.written.contains_key(key)
    }

    /// Returns whether this draft removes a key that the `earlier` draft stores, or stores a key that `earlier`
    /// removes. If both shared a commit, watches would never see the earlier write.
    pub(super) fn reverts_existence_in(&self, earlier: &Self) -> bool {
        earlier.written.iter().any(|(key, before)| match self.written.get(key) {
            Some(now) => now.is_removal() != before.is_removal(),
            None => false,
        })
    }

    /// Returns whether the draft changes a key or publishes a message.
    pub(super) fn has_writes(&self) -> bool {
        !self.written.is_empty() || !self.published.is_empty()
    }

    /// Returns the transaction that makes the draft's writes if no key that was read has changed. Its keys include the
    /// database's prefix, and its conditions are in ascending order of key.
    pub(super) fn into_transaction(self) -> crate::Result<Transaction> {
        if self.written.contains_key(&Bytes::new()) {
            return Err(Error::TooLarge("a key cannot be empty".into()));
        }
        let database = &self.database;
        if database.number == 0 && self.written.contains_key(channels::PUBSUB_MESSAGES_KEY) {
            return Err(Error::TooLarge("the key __raftmap__:published is reserved for PUBLISH".into()));
        }

        let mut transaction = Transaction::new();
        for (key, stored) in self.read.iter() {
            let version = stored.as_ref().map_or(0, |stored| stored.found.version);
            transaction = transaction.when(Condition::at(database.full_key(key), version));
        }

        for (key, write) in self.written {
            let key = database.full_key(&key);
            transaction = match write {
                PendingWrite::Remove => transaction.delete(key),
                PendingWrite::Store(value, NewTtl::Forever) => transaction.put(key, value),
                PendingWrite::Store(value, NewTtl::For(ttl)) => transaction.put_for(key, value, ttl),
                PendingWrite::Store(value, NewTtl::Unchanged) => transaction.replace(key, value),
            };
        }

        // All messages together become the value of the key that subscribers watch.
        if !self.published.is_empty() {
            let messages = self.published.concat();
            transaction =
                transaction.put_for(&database.messages_key, messages, channels::PUBSUB_MESSAGES_TTL);
        }
        Ok(transaction)
    }
}
