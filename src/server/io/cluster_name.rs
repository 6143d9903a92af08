//! The name of a running node's cluster, which the data directory's file `NODE` and every snapshot carry.
//!
//! The name usually comes from the node's certificate, and never changes. Under the *development identity*, which is
//! used in place of certificate files, the name comes from the log instead. An empty node then starts with a
//! provisional name, and [learns the real name from a peer](crate::replica::membership).
//!
//! A directory that held a snapshot with another name than its own would never open again. So the name can change only
//! until a snapshot is written or accepted under it.

use std::sync::{Arc, Mutex};

use raftmap_storage::types::ClusterId;

use crate::server::io::node_state::lock;

/// A handle to the name, shared by the replica's effects and the threads that write or receive snapshots.
#[derive(Clone, Debug)]
pub struct ClusterName(Arc<Mutex<NameState>>);

#[derive(Debug)]
struct NameState {
    name: ClusterId,
    /// Whether the name can no longer change.
    is_final: bool,
}

impl ClusterName {
    /// Creates a name that may still be [changed](Self::change).
    pub(crate) fn provisional(name: ClusterId) -> Self {
        Self(Arc::new(Mutex::new(NameState { name, is_final: false })))
    }

    /// Makes the name final, and returns it for use in a snapshot.
    pub(crate) fn settle(&self) -> ClusterId {
        let mut state = lock(&self.0);
        state.is_final = true;
        state.name
    }

    /// Changes the name, unless it is final. `store` is called first to make the new name durable, and may decline by
    /// returning `false`. Returns whether the name has changed.
    ///
    /// # Errors
    /// The error of `store`.
    pub(crate) fn change<E>(
        &self,
        name: ClusterId,
        store: impl FnOnce() -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut state = lock(&self.0);
        if state.is_final {
            return Ok(false);
        }

        let is_stored = store()?;
        if is_stored {
            state.name = name;
        }
        Ok(is_stored)
    }
}

/// Creates a name that is final from the start.
impl From<ClusterId> for ClusterName {
    fn from(name: ClusterId) -> Self {
        Self(Arc::new(Mutex::new(NameState { name, is_final: true })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_name_changes_only_if_it_is_stored_and_no_snapshot_has_used_it() {
        let [first, second, third] = [1, 2, 3].map(|byte| ClusterId([byte; 16]));
        let name = ClusterName::provisional(first);
        assert_eq!(name.change(second, || Ok::<_, ()>(true)), Ok(true));
        assert_eq!(name.change(third, || Ok::<_, ()>(false)), Ok(false));
        assert_eq!(name.change(third, || Err(())), Err(()));
        assert_eq!(name.clone().settle(), second);

        for name in [name, second.into()] {
            assert_eq!(name.change(third, || Err("nothing may be stored")), Ok(false));
            assert_eq!(name.settle(), second);
        }
    }
}
