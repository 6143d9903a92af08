//! Keeps the names from earlier releases working, for items that have been renamed or moved since.
//!
//! Each item here is an alias, or forwards to the item with the current name, where the documentation is. The old names
//! are hidden from the documentation and cause no warning. The exceptions are `insert` and `insert_for`, which are
//! deprecated: they store under a *new* key, and code that is ported from another map must not call them by mistake.
//!
//! `admin` has its two old names itself, so that no module but the crate's root imports this one.
//!
//! The tests in `tests/released/face` compile against each of these names.

#![allow(missing_docs, clippy::missing_errors_doc, reason = "the new names have the documentation")]

use std::time::Duration;

pub use crate::Mirror as Follower;
pub use crate::cluster::{Metrics as Figures, NodeInfo as About};
pub use crate::errors::{AbortReason as Obstacle, Aborted as Undone};
pub use crate::results::WithTtl as Living;
#[cfg(feature = "json")]
pub use crate::typed::TypedMirror as TypedFollower;
// The types that are documented in a module are also found at the crate's root.
#[cfg(feature = "json")]
pub use crate::typed::*;
use crate::{Attempt, Clerk, Keys, Node, NodeOptions, Pair, Result, Transaction, blocking};
pub use crate::{cluster::*, errors::*, results::*, settings::*};

/// The old names that the module `results` re-exports.
pub(crate) mod in_results {
    pub use crate::clerk::PushedKey as InsertedKey;
}

/// Hides and deprecates the given methods `insert` and `insert_for`, whose current names are `push` and `push_for`.
macro_rules! inserts {
    ($($method:item)*) => {$(
        #[doc(hidden)]
        #[deprecated(
            since = "0.4.0",
            note = "use `put` or `put_for` to store under a key; this stores under a new key with that prefix, and is now \
                    called `push` or `push_for`"
        )]
        $method
    )*};
}

// Each method is hidden separately, because cargo-semver-checks treats the methods of a hidden `impl` as removed.
impl Clerk {
    inserts! {
        pub async fn insert(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes> {
            self.push(prefix, value).await
        }
    }

    #[doc(hidden)]
    pub async fn follow(&self, keys: Keys) -> Result<Follower> {
        self.mirror(keys).await
    }

    #[doc(hidden)]
    pub async fn lives(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Living>>> {
        self.get_with_ttl(keys).await
    }

    #[doc(hidden)]
    pub async fn hand_over(&self, to: Option<u64>) -> Result<u64, MemberError> {
        self.transfer_leadership(to).await
    }
}

impl Transaction {
    inserts! {
        #[must_use]
        pub fn insert(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
            self.push(prefix, value)
        }

        #[must_use]
        pub fn insert_for(self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
            self.push_for(prefix, value, ttl)
        }
    }

    #[doc(hidden)]
    pub fn inserted_keys(&self, version: u64) -> Vec<Bytes> {
        self.pushed_keys(version)
    }
}

impl Attempt {
    inserts! {
        pub fn insert(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PushedKey {
            self.push(prefix, value)
        }

        pub fn insert_for(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> PushedKey {
            self.push_for(prefix, value, ttl)
        }
    }

    #[doc(hidden)]
    pub async fn scan(&self, keys: Keys) -> Result<Vec<Pair>> {
        self.range(keys).await
    }
}

impl blocking::Map {
    inserts! {
        pub fn insert(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes> {
            self.push(prefix, value)
        }
    }
}

impl blocking::Attempt {
    inserts! {
        pub fn insert(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PushedKey {
            self.push(prefix, value)
        }

        pub fn insert_for(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> PushedKey {
            self.push_for(prefix, value, ttl)
        }
    }

    #[doc(hidden)]
    pub fn scan(&self, keys: Keys) -> Result<Vec<Pair>> {
        self.range(keys)
    }
}

impl Node {
    #[doc(hidden)]
    pub async fn figures(&self) -> Result<Figures> {
        self.metrics().await
    }
}

impl NodeOptions {
    #[must_use]
    #[doc(hidden)]
    pub fn instead_of(self, id: u64) -> Self {
        self.replacing(id)
    }

    #[must_use]
    #[doc(hidden)]
    pub fn roll_call(self, wait: Duration) -> Self {
        self.startup_wait(wait)
    }

    #[must_use]
    #[doc(hidden)]
    pub fn speak(self, protocol: u32) -> Self {
        self.max_protocol(protocol)
    }
}

#[cfg(feature = "json")]
impl<K: crate::MapKey, V: serde::Serialize + serde::de::DeserializeOwned> crate::TypedMap<K, V> {
    #[doc(hidden)]
    pub async fn follow(&self) -> Result<TypedFollower<K, V>, crate::TypedError> {
        self.mirror().await
    }
}
