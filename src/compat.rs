//! The names that released versions have for items that were renamed or moved since. They are hidden from the documentation, and cause no
//! warning. `tests/released/face` compiles against each of them.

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
use crate::{Clerk, Keys, Node, NodeOptions, Result};
pub use crate::{cluster::*, errors::*, results::*, settings::*};

pub(crate) mod in_admin {
    pub use crate::admin::{metrics as figures, node_info as about};
}

// Each method is hidden by itself: cargo-semver-checks takes the methods of a hidden `impl` for removed.
impl Clerk {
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
