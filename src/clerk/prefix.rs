//! Namespaces: a handle whose keys all lie under a prefix.
//!
//! The prefix exists only in the client. The handle prepends it to the keys of each request, and strips it from the
//! keys of each response, so servers see full keys.

use bytes::{Buf, Bytes};

use super::Clerk;
use crate::kv::{Page, ReadSnapshotResponse, SelectResult};
use crate::wire::client::ResponseBody;

/// # Namespaces
impl Clerk {
    /// Returns a handle to the same client that prepends `prefix` to all keys, including the keys of transactions,
    /// mirrors and locks. Keys are returned without the prefix.
    ///
    /// The prefix counts towards the key's length limit. It is not access control, because a handle without the prefix
    /// sees all keys.
    ///
    /// The condition [`Lock::held`](crate::Lock::held) keeps the prefix of its lease.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let shop = map.within("shop/");
    /// shop.put("stock", "7").await?;
    /// assert_eq!(map.get("shop/stock").await?, shop.get("stock").await?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn within(&self, prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: [&self.prefix[..], prefix.as_ref()].concat().into(), ..self.clone() }
    }

    /// Returns the prefix that this handle prepends to all keys.
    #[cfg(any(feature = "json", feature = "redis"))]
    pub(crate) fn key_prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Removes this handle's prefix from every key in a response.
    pub(super) fn strip_prefix(&self, answer: &mut ResponseBody) {
        let strip = |key: &mut Bytes| key.advance(self.prefix.len().min(key.len()));
        let strip_all = |page: &mut Page| {
            for pair in &mut page.pairs {
                strip(&mut pair.key);
            }
        };

        match answer {
            ResponseBody::Page { page, .. }
            | ResponseBody::Selected { selected: SelectResult::Page(page), .. }
            | ResponseBody::Snapshot {
                response: ReadSnapshotResponse::Page(page) | ReadSnapshotResponse::PageWithTtls { page, .. },
                ..
            } => strip_all(page),
            ResponseBody::Snapshot {
                response: ReadSnapshotResponse::Counted { last: Some(last), .. },
                ..
            } => strip(last),
            ResponseBody::WatchResponse(followed) => {
                for change in &mut followed.changes {
                    strip(&mut change.key);
                }
                if let Some(page) = &mut followed.page {
                    strip_all(page);
                }
            }
            _ => {}
        }
    }
}
