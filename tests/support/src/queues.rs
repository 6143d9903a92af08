//! The keys of work queues, which no range of a user reaches.

use raftmap::results::Bytes;
use raftmap::{Clerk, InternalSpace, Keys};

use crate::locks::expire_leases_with;

/// Returns the keys of all queues of `map`.
pub async fn queue_keys(map: &Clerk) -> Vec<Bytes> {
    let pairs = map.internal(InternalSpace::Jobs).range(Keys::all()).into_vec().await.unwrap();
    pairs.into_iter().map(|pair| pair.key).collect()
}

/// Lets the leases of all running jobs expire. Returns the number of those jobs.
pub async fn expire_holds(map: &Clerk) -> usize {
    expire_leases_with(map, InternalSpace::Jobs).await
}
