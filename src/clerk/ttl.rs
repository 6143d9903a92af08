//! Keys with a time to live (TTL), for caches, sessions and rate limits.
//!
//! The writes in this file are shorthands for a transaction of one step. The cluster removes an expired key through its
//! log, so the client keeps no clock for it.

use std::time::Duration;

use super::error::{Error, Result};
use super::{Clerk, copy_to_bytes, unexpected_response};
use crate::kv::{
    ConditionalSelect, SelectResult, SelectTarget, SelectedKey, Transacted, Transaction, WithTtl,
};

/// The result of a transaction without conditions, which is always [`Transacted::Done`].
pub(super) struct Committed {
    /// The version of every stored key, which is the transaction's log index.
    pub(super) version: u64,
    /// The result of the last step that has one: the sum of an add, the number of pairs that a clear removed, or 1
    /// if a touched key existed.
    pub(super) number: i64,
}

/// # Keys that expire
impl Clerk {
    /// As [`put`](Self::put), but the key expires after `ttl`: never earlier, and about 0.2 s later while the cluster
    /// has a leader. The TTL keeps running while the map is closed or the cluster is down.
    ///
    /// A log entry removes the key, so all members agree.
    ///
    /// Keys are removed in the order of their expiry, so many keys that expire together delay the keys after them. The
    /// leader removes at most 100,000 keys a second, or 25,000 while other writes are running. It removes fewer if a
    /// write takes more than 10 ms.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use std::time::Duration;
    ///
    /// map.put_for("pages/home", "<h1>home</h1>", Duration::from_secs(60)).await?;
    /// assert!(map.get("pages/home").await?.is_some()); // and `None` in a minute
    /// # Ok(()) }
    /// ```
    ///
    /// A later `put` clears the TTL; [`append`](Self::append) and [`add`](Self::add) keep it.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    #[doc(alias("put_with_ttl", "setex"))]
    pub async fn put_for(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<u64> {
        Ok(self.commit_unconditional(Transaction::new().put_for(key, value, ttl)).await?.version)
    }

    /// Sets `key` to expire `ttl` from now, and returns whether the key exists. Its value and version do not change.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use std::time::Duration;
    ///
    /// map.put_for("session/ada", "…", Duration::from_secs(60)).await?;
    /// assert!(map.touch("session/ada", Duration::from_secs(60)).await?); // she is still here
    /// assert!(!map.touch("session/bob", Duration::from_secs(60)).await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    #[doc(alias("expire", "renew_ttl"))]
    pub async fn touch(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool> {
        let touched = self.commit_unconditional(Transaction::new().touch(key, ttl)).await?;
        Ok(touched.number == 1)
    }

    /// As [`add`](Self::add), but a key that this call creates expires after `ttl`. Later additions do not extend that
    /// time, so the sum counts events in a fixed time window, as a rate limit needs.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let calls = map.add_for("calls/ada", 1, std::time::Duration::from_secs(60)).await?;
    /// assert!(calls <= 100, "too many calls in this minute");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`add`](Self::add).
    pub async fn add_for(&self, key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Result<i64> {
        Ok(self.commit_unconditional(Transaction::new().add_for(key, by, ttl)).await?.number)
    }

    /// As [`get_many`](Self::get_many), with each key's remaining TTL.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put_for("code", "4711", std::time::Duration::from_secs(60)).await?;
    /// let code = map.get_with_ttl(["code"]).await?.remove(0).ok_or("gone")?;
    /// assert!(code.left.is_some_and(|left| left.as_secs() <= 60));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get_many`](Self::get_many).
    pub async fn get_with_ttl(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<WithTtl>>> {
        let wanted =
            SelectTarget::Ttls(keys.into_iter().map(|key| SelectedKey(copy_to_bytes(key))).collect());
        match self.conditional_read(ConditionalSelect { conditions: Vec::new(), wanted }).await? {
            (_, SelectResult::Ttls(ttls)) => Ok(ttls),
            (_, other) => Err(unexpected_response(&other)),
        }
    }

    /// Commits a transaction that has no conditions.
    pub(super) async fn commit_unconditional(&self, transaction: Transaction) -> Result<Committed> {
        match self.commit(transaction).await? {
            Transacted::Done { version, number } => Ok(Committed { version, number }),
            Transacted::Unmet { .. } => Err(Error::Protocol("unmet condition, but none was set".into())),
        }
    }
}
