//! The keys of work queues, which no range of a user reaches.

use raftmap::results::Bytes;
use raftmap::{Clerk, InternalSpace, Keys};

/// Returns the keys of all queues of `map`.
pub async fn queue_keys(map: &Clerk) -> Vec<Bytes> {
    let pairs = map.internal(InternalSpace::Queues).range(Keys::all()).into_vec().await.unwrap();
    pairs.into_iter().map(|pair| pair.key).collect()
}

/// Deletes the holds of all running jobs, as the expiry of their leases would. Returns their number.
pub async fn expire_holds(map: &Clerk) -> usize {
    delete_part(map, b"\xffq1h").await
}

/// Deletes the timers of all delayed jobs, as the end of their delays would. Returns their number.
pub async fn end_delays(map: &Clerk) -> usize {
    delete_part(map, b"\xffq1d").await
}

async fn delete_part(map: &Clerk, mark: &[u8]) -> usize {
    let mut keys = queue_keys(map).await;
    keys.retain(|key| key.windows(mark.len()).any(|window| window == mark));
    for key in &keys {
        map.internal(InternalSpace::Queues).delete(key).await.unwrap();
    }
    keys.len()
}
