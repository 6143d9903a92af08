//! The keys of locks, which no call of a user reaches.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::kv::InternalSpace;
use raftmap::{Clerk, ConnectOptions, Keys, Transaction};

use crate::{DEADLINE, Program, SingleNode, eventually, eventually_blocking};

/// A handle whose keys are the holders and waiters of the locks of `map`. Those of the lock `job` begin with `job/`.
pub fn lock_keys(map: &Clerk) -> Clerk {
    map.internal(InternalSpace::Locks)
}

/// The number of holders and waiters of all locks of `map`.
pub async fn contenders(map: &Clerk) -> u64 {
    lock_keys(map).len().await.unwrap()
}

/// Lets the leases of all holders and waiters of locks expire. Returns the number of those contenders.
pub async fn expire_locks(map: &Clerk) -> u64 {
    let keys = lock_keys(map);
    let all = keys.range(Keys::all()).into_vec().await.unwrap();
    // The contenders of earlier releases have no lease.
    if expire_leases_with(map, InternalSpace::Locks).await == 0 {
        keys.delete_all(Keys::all()).await.unwrap();
    }
    all.len() as u64
}

/// Ends the TTL of each lease that owns a key in `space`, and waits until those keys are freed. Returns their number.
pub(crate) async fn expire_leases_with(map: &Clerk, space: InternalSpace) -> usize {
    let leases = map.with_whole_keys().internal(InternalSpace::Leases);
    let listings = async || {
        let mut all = leases.range(Keys::prefix("h")).into_vec().await.unwrap();
        all.retain(|listing| listing.key[9] == space as u8);
        all
    };

    let owned = listings().await;
    let records = BTreeSet::from_iter(owned.iter().map(|listing| [b"r", &listing.key[1..9]].concat()));
    let touch = |all: Transaction, record| all.touch(record, Duration::ZERO);
    leases.apply(records.into_iter().fold(Transaction::new(), touch)).await.unwrap();
    eventually("the leases have ended", async || !listings().await.iter().any(|left| owned.contains(left)))
        .await;
    owned.len()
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
