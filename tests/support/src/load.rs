//! A load whose every write must be acknowledged, and found afterwards exactly once and in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftmap::Clerk;
use tokio::task::JoinHandle;

use crate::{eventually, pause};

/// The pause between a writer's appends, which keeps the values far below their size limit.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// Writers that each append numbers to a key of their own.
pub struct AppendLoad {
    progress: Arc<Progress>,
    writers: Vec<JoinHandle<(String, String)>>,
}

#[derive(Default)]
struct Progress {
    acknowledged: AtomicU64,
    is_over: AtomicBool,
}

impl AppendLoad {
    pub fn start(clerk: &Clerk, writers: usize) -> Self {
        let progress = Arc::new(Progress::default());
        let writer = |number| {
            tokio::spawn(append_until_stopped(clerk.clone(), format!("load/{number}"), progress.clone()))
        };
        Self { writers: (0..writers).map(writer).collect(), progress }
    }

    /// Waits until `writes` more writes have been acknowledged.
    pub async fn wait_for_more_writes(&self, writes: u64) {
        let acknowledged = || self.progress.acknowledged.load(Ordering::Relaxed);
        let wanted = acknowledged() + writes;
        eventually("the load to go on", async || {
            assert!(!self.writers.iter().any(JoinHandle::is_finished), "a write has failed");
            acknowledged() >= wanted
        })
        .await;
    }

    /// Stops the writers, and compares the map with their acknowledged writes.
    pub async fn stop_and_check(self, clerk: &Clerk) {
        self.progress.is_over.store(true, Ordering::Relaxed);
        for writer in self.writers {
            let (key, acknowledged) = writer.await.unwrap();
            let found = clerk.get(&key).await.unwrap().map(|found| found.value).unwrap_or_default();
            assert_eq!(found, acknowledged, "a write to {key} is lost or doubled");
        }
    }
}

/// Returns the key and the value that it must have.
async fn append_until_stopped(clerk: Clerk, key: String, progress: Arc<Progress>) -> (String, String) {
    let mut value = String::new();
    while !progress.is_over.load(Ordering::Relaxed) {
        let token = format!("{};", value.len());
        clerk.append(&key, &token).await.unwrap();
        value += &token;
        progress.acknowledged.fetch_add(1, Ordering::Relaxed);
        pause(WRITE_INTERVAL).await;
    }
    (key, value)
}
