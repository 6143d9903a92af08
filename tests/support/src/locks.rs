//! The keys of locks, which no call of a user reaches.

use raftmap::blocking::Map;
use raftmap::kv::InternalSpace;
use raftmap::{Clerk, ConnectOptions, Keys};

use crate::{DEADLINE, Program, SingleNode, eventually_blocking};

/// A handle whose keys are the holders and waiters of the locks of `map`. Those of the lock `job` begin with `job/`.
pub fn lock_keys(map: &Clerk) -> Clerk {
    map.internal(InternalSpace::Locks)
}

/// The number of holders and waiters of all locks of `map`.
pub async fn contenders(map: &Clerk) -> u64 {
    lock_keys(map).len().await.unwrap()
}

/// Deletes the holders and waiters of all locks of `map`, as the expiry of their leases would. Returns their number.
pub async fn expire_locks(map: &Clerk) -> u64 {
    lock_keys(map).delete_all(Keys::all()).await.unwrap()
}

impl SingleNode {
    /// As [`contenders`].
    pub fn contenders(&self) -> u64 {
        let map = self.connect();
        map.block_on(contenders(map.clerk()))
    }

    /// As [`expire_locks`].
    pub fn expire_locks(&self) -> u64 {
        let map = self.connect();
        map.block_on(expire_locks(map.clerk()))
    }

    /// Returns a client of this node.
    pub fn connect(&self) -> Map {
        // The node makes its development identity while it starts.
        let identity = Program::development_dir().join("node-1");
        eventually_blocking("the node's identity", || identity.exists());
        let map =
            Map::connect(&[self.address.parse().unwrap()], &ConnectOptions { identity: Some(identity) });
        map.unwrap().with_deadline(DEADLINE)
    }
}
