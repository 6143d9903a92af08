//! The basic calls on a single key, and the results of writes. `reads.rs` has the path that `get` takes.
//!
//! A write has two halves. `begin_write` checks the command and hands it to the client's state machine, which gives it
//! a sequence number so that retries are applied once. `finish_write`, in `pending.rs`, waits for the outcome. Bulk
//! calls use the halves separately, to keep many writes in flight.
//!
//! The *version* of a key is the log index of its last change.

use super::error::{Error, Result};
use super::machine::BATCHABLE_WRITE_BYTES_MAX;
use super::{Clerk, StartedCall, copy_to_bytes, too_large_error, unexpected_response};
use crate::kv::{
    Command, CommandRef, Limits, MapCommandKind, PrefixableKeys, Reply, Transacted, UnencodedWrite, Versioned,
};
use crate::wire::client::ResponseBody;

/// # Single keys
impl Clerk {
    /// Returns the value of `key` and its version, or `None` if the key is absent.
    ///
    /// The read is linearizable: a quorum confirms the leader after this call began. [`with_reads`](Self::with_reads)
    /// selects a weaker consistency level.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let version = map.put("color", "green").await?;
    /// let found = map.get("color").await?.ok_or("absent")?;
    /// assert_eq!((found.version, &found.value[..]), (version, &b"green"[..]));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No server responded before the deadline, or all of them refused.
    #[doc(alias("contains_key"))]
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        self.get_value(key.as_ref(), self.reads).await
    }

    /// Stores `value` under `key`, and returns its version once a quorum has it on disk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let first = map.put("color", "red").await?;
    /// let second = map.put("color", "green").await?;
    /// assert!(first < second); // versions increase
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Unknown`] if the deadline passed first: the write may still be applied. Its [`Pending`](super::Pending)
    /// retries with the same sequence number, so it is applied once; a second `put` would be a new write. After
    /// [`Error::SessionExpired`] the outcome is unknown too. After any other error the write was not applied.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64> {
        let call = self.begin_put(key.as_ref(), value.as_ref())?;
        self.finish_write(call).await.and_then(into_written)?.put()
    }

    /// Removes `key`, and returns whether it existed.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("color", "green").await?;
    /// assert!(map.delete("color").await?);
    /// assert!(!map.delete("color").await?); // there was nothing left to remove
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put).
    #[doc(alias("remove"))]
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.write(Command::Delete { key: copy_to_bytes(key) }).await?.delete()
    }

    /// Appends `value` to the value of `key`, creating the key if it is absent. Returns the new version.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.append("journal", "one line\n").await?;
    /// map.append("journal", "and another\n").await?;
    /// assert_eq!(map.get("journal").await?.ok_or("absent")?.value, "one line\nand another\n");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put); also [`Error::TooLarge`] if the result would exceed the limit on value size.
    pub async fn append(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64> {
        self.write(Command::Append { key: copy_to_bytes(key), value: copy_to_bytes(value) }).await?.append()
    }

    /// Stores `value` if `key` is at `version`, where 0 means absent. This is a compare-and-swap.
    ///
    /// Versions are log indexes, so they increase with gaps and are valid in one log only. After a cluster is
    /// bootstrapped again or restored from a copy, a version that was read before may belong to another value: restart
    /// every process that holds versions.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::results::Compared;
    ///
    /// let version = map.put("count", "1").await?;
    /// assert!(matches!(map.compare_and_put("count", version, "2").await?, Compared::Swapped { .. }));
    /// // A second writer that read the first version fails.
    /// assert!(matches!(map.compare_and_put("count", version, "2").await?, Compared::Mismatch { .. }));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put). A version mismatch is not an error: it returns [`Compared::Mismatch`].
    pub async fn compare_and_put(
        &self,
        key: impl AsRef<[u8]>,
        version: u64,
        value: impl AsRef<[u8]>,
    ) -> Result<Compared> {
        self.write(Command::CompareAndPut { key: copy_to_bytes(key), version, value: copy_to_bytes(value) })
            .await?
            .compared()
    }

    /// Executes any single-key write, given as a [`Command`].
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::results::Command;
    ///
    /// let written = map.write(Command::Put { key: "color".into(), value: "green".into() }).await?;
    /// assert_eq!(written.version(), Some(written.index));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn write(&self, command: Command) -> Result<Written> {
        self.finish_write(self.begin_write(command)?).await.and_then(into_written)
    }

    /// Starts a put, and returns the call for `finish_write`.
    ///
    /// Concurrent short writes are sent together, as a *batch*. A put that joins a batch is copied straight into it,
    /// and needs no allocation of its own.
    pub(super) fn begin_put(&self, key: &[u8], value: &[u8]) -> Result<StartedCall> {
        let put = CommandRef { verb: MapCommandKind::Put, key, value };
        if !self.prefix.is_empty() || key.len() + value.len() > BATCHABLE_WRITE_BYTES_MAX {
            return self.begin_write(put.into());
        }

        self.check_outside_body()?;
        self.check_not_reserved(key)?;
        put.check(&Limits::WIDEST).map_err(|error| too_large_error(&error))?;
        Ok(self.start_call(|machine, now, deadline| {
            machine
                .write_in_batch(now, deadline, UnencodedWrite::Command(put))
                .unwrap_or_else(|| machine.start_write(now, deadline, put.into()))
        }))
    }

    /// Checks `command` and starts it, under this handle's prefix. Returns the call for `finish_write`.
    pub(super) fn begin_write(&self, mut command: Command) -> Result<StartedCall> {
        // An empty key stays empty, so that the check below refuses it.
        if !command.key().is_empty() {
            command.prepend_prefix(&self.prefix);
        }
        self.check_outside_body()?;
        self.check_not_reserved(command.key())?;

        // Check against the highest limits of any map. A request that fits into no frame would otherwise be retried
        // until the deadline.
        command.check(&Limits::WIDEST).map_err(|error| too_large_error(&error))?;
        Ok(self.start_call(|machine, now, deadline| machine.start_write(now, deadline, command)))
    }
}

/// The result of [`Clerk::compare_and_put`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the value was stored only if this is `Swapped`"]
pub enum Compared {
    /// The version matched; the value is stored.
    Swapped {
        /// The key's new version.
        version: u64,
    },
    /// The version did not match; nothing changed.
    Mismatch {
        /// The key's current version; 0 if it is absent.
        current: u64,
    },
}

/// A write that was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The write's log index.
    pub index: u64,
    /// The write's result.
    pub reply: Reply,
}

impl Written {
    /// Returns the key's new version after a put, an append, or a compare-and-put that matched. Returns `None` after a
    /// mismatch or a delete.
    pub fn version(&self) -> Option<u64> {
        match self.reply {
            Reply::Put { version } | Reply::Append { version, .. } | Reply::Swapped { version } => {
                Some(version)
            }
            Reply::Delete { .. } | Reply::Mismatch { .. } | Reply::OutsideLimits(_) => None,
        }
    }

    /// Returns the key's new version after a put.
    ///
    /// # Errors
    /// [`Error::Protocol`]: the write was of another kind.
    pub fn put(self) -> Result<u64> {
        match self.reply {
            Reply::Put { version } => Ok(version),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the key's new version after an append.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn append(self) -> Result<u64> {
        match self.reply {
            Reply::Append { version, .. } => Ok(version),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns whether the key existed before a delete.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn delete(self) -> Result<bool> {
        match self.reply {
            Reply::Delete { existed } => Ok(existed),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns whether the version of a compare-and-put matched.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub fn compared(self) -> Result<Compared> {
        match self.reply {
            Reply::Swapped { version } => Ok(Compared::Swapped { version }),
            Reply::Mismatch { current } => Ok(Compared::Mismatch { current }),
            other => Err(unexpected_response(&other)),
        }
    }
}

/// Converts a server's response to a write into its result.
pub(super) fn into_written(answer: ResponseBody) -> Result<Written> {
    let (index, reply) = match answer {
        ResponseBody::Written { reply: Reply::OutsideLimits(limit), .. } => {
            return Err(too_large_error(&limit));
        }
        ResponseBody::Written { index, reply } => (index, reply),
        // `Pending::resolve` also resolves transactions, and reports them as a put or a mismatch.
        ResponseBody::Transacted { index, result } => match result.map_err(Error::Undone)? {
            Transacted::Done { version, .. } => (index, Reply::Put { version }),
            Transacted::Unmet { current, .. } => (index, Reply::Mismatch { current }),
        },
        other => return Err(unexpected_response(&other)),
    };

    Ok(Written { index: index.0, reply })
}
