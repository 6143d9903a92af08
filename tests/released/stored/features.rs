//! Checks the jobs, locks and typed maps that `client/features.rs` has written to a fixture's map, under each of its labels.

use std::time::Duration;

use raftmap::Clerk;
use raftmap::typed::TypedError;
use support::DEADLINE;

use super::fixtures::contents::Contents;

/// What has become of the locks of the process that wrote the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holds {
    /// The first open of a private map removes what its processes held.
    Released,
    /// In a cluster, their TTLs run on.
    RunOut,
}

/// The TTL of those holds, in milliseconds, plus the time that the making of a fixture takes at most.
const HOLD_MS: u64 = 20 * 60_000;

/// This takes the jobs, and leaves the pairs as they are.
pub(super) async fn check_features(clerk: &Clerk, written: &Contents, holds: Holds) {
    // The fixture is new, or this machine's clock is behind.
    if holds == Holds::RunOut && !written.features.is_empty() && written.age_ms() < HOLD_MS {
        support::expire_locks(clerk).await;
    }

    for label in &written.features {
        check_typed_map(clerk, label).await;
        check_locks(clerk, label).await;
        check_jobs(clerk, label).await;
    }
}

async fn check_typed_map(clerk: &Clerk, label: &str) {
    let name = format!("{label}-typed");
    let found = clerk.typed::<(u64, String), Vec<u32>>(&name).get(&(7, "tea".into())).await;
    assert_eq!(found.unwrap(), Some(vec![1, 2]));

    // Only the record of the key type tells these two types apart.
    let other = clerk.typed::<(i64, String), Vec<u32>>(&name).get(&(7, "tea".into())).await;
    assert!(matches!(other, Err(TypedError::KeyType { stored: Some(_), .. })), "{other:?}");
}

async fn check_locks(clerk: &Clerk, label: &str) {
    let token = clerk.get(format!("{label}-token")).await.unwrap().unwrap().value;
    let token: u64 = str::from_utf8(&token).unwrap().parse().unwrap();
    let [lock, permits, primary] = ["lock", "permits", "primary"].map(|name| format!("{label}-{name}"));
    let lease = clerk.lease(DEADLINE).await.unwrap();

    let winner = clerk.holder(primary).await.unwrap().map(|holder| holder.value);
    let taken = lease.try_lock(&lock).await.unwrap();
    let of_three = lease.permit(&permits, 3).await;
    assert_eq!(winner, None, "{label}");
    assert!(taken.unwrap().token() > token && of_three.is_ok(), "{label}");
}

pub(super) async fn check_jobs(clerk: &Clerk, label: &str) {
    let json = clerk.queue(format!("{label}-json")).typed::<Vec<u32>>();
    assert_eq!(json.take_timeout(DEADLINE).await.unwrap().unwrap().value(), &[3, 4]);

    let queue = clerk.queue(format!("{label}-jobs"));
    let failed = queue.failed(10).await.unwrap();
    assert_eq!(
        Vec::from_iter(failed.iter().map(|job| (&job.bytes()[..], job.attempts()))),
        [(&b"failed"[..], 1)]
    );

    // No worker of an earlier release can finish its job.
    let wanted = [("running", 2), ("retried", 2), ("ready", 1), ("due", 1)];
    let mut taken = Vec::new();
    for _ in wanted {
        let job = queue.take_timeout(DEADLINE).await.unwrap().unwrap_or_else(|| panic!("{label}: {taken:?}"));
        taken.push((String::from_utf8(job.value().to_vec()).unwrap(), job.attempts()));
        job.done().await.unwrap();
    }
    // A delayed job has no fixed place among the others.
    taken.sort_by_key(|(value, _)| value == "due");
    assert_eq!(
        Vec::from_iter(taken.iter().map(|(value, attempts)| (&**value, *attempts))),
        wanted,
        "{label}"
    );

    // The jobs `paused` and `delayed` are not due.
    assert!(queue.take_timeout(Duration::ZERO).await.unwrap().is_none(), "{label}");
    let counts = queue.counts().await.unwrap();
    assert_eq!((counts.waiting, counts.running, counts.failed), (2, 0, 1), "{label}");
}
