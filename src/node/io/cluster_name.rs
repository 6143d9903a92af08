//! The name of a running node's cluster, which `NODE` and every snapshot carry.
//!
//! The name is usually that of the certificate. Under the development identity it is that of the log, so an empty node
//! [learns it from a peer](crate::node::core::membership). A snapshot under one name in a directory of another would never open again. So the
//! name can change only until a snapshot is written or accepted under it.

use std::sync::{Arc, Mutex};

use raftmap_storage::types::ClusterId;

use crate::node::io::node_state::lock;

/// A handle to the name, shared by the replica's host and the threads that write or receive snapshots.
#[derive(Clone, Debug)]
pub struct ClusterName(Arc<Mutex<NameState>>);

#[derive(Debug)]
struct NameState {
    name: ClusterId,
    is_final: bool,
}

impl ClusterName {
    /// A name that may still be [changed](Self::change).
    pub(in crate::node) fn provisional(name: ClusterId) -> Self {
        Self(Arc::new(Mutex::new(NameState { name, is_final: false })))
    }

    /// The name for a snapshot. It never changes after this call.
    pub(in crate::node) fn settle(&self) -> ClusterId {
        let mut state = lock(&self.0);
        state.is_final = true;
        state.name
    }

    /// Changes the name, unless it is final or `store` returns `false`. Returns whether it has changed.
    ///
    /// # Errors
    /// Those of `store`, which makes the new name durable.
    pub(in crate::node) fn change<E>(
        &self,
        name: ClusterId,
        store: impl FnOnce() -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut state = lock(&self.0);
        if state.is_final || !store()? {
            return Ok(false);
        }
        state.name = name;
        Ok(true)
    }
}

/// A name that is final.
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
