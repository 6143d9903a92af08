//! The lock on the data directory: when an open waits for it, and the error if it stays held.

use std::time::Duration;

use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::{Node, NodeConfig, OpenOptions};
use support::{DEADLINE, assert_stays_pending, free_address, within_deadline};

fn options_with_lock_timeout(timeout: Duration) -> OpenOptions {
    OpenOptions::new().lock_timeout(timeout)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_open_in_the_same_process_fails_without_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig::new(1, dir.path(), free_address());
    let _first = Node::start(config.clone()).await.unwrap();
    let open =
        within_deadline(Node::open_with(dir.path().join("."), options_with_lock_timeout(Duration::MAX)))
            .await;
    for refused in [open.unwrap_err(), Node::start(config).await.unwrap_err()] {
        let message = refused.to_string();
        assert!(message.contains("in use by this process") && !message.contains("stop"), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_waits_for_the_directory_lock_of_a_dropped_node_or_a_cancelled_open() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Node::open_with(dir.path(), options_with_lock_timeout(DEADLINE));
    for _ in 0..3 {
        drop(open().await.unwrap());
        tokio::select! {
            biased;
            opened = open() => drop(opened.unwrap()),
            () = std::future::ready(()) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_waits_for_another_holder_of_the_directory_lock_up_to_the_lock_timeout() {
    use raftmap::storage::fs::{DirectoryLockMode, Fs};
    let dir = tempfile::tempdir().unwrap();
    let holder = raftmap::storage::os::OsFs.claim(dir.path(), DirectoryLockMode::Write).unwrap();
    let refused = Node::open_with(dir.path(), options_with_lock_timeout(Duration::ZERO)).await.unwrap_err();
    assert!(matches!(refused, StartError::Storage(OpenError::InUse { .. })), "{refused}");
    let mut patient = Box::pin(Node::open_with(dir.path(), options_with_lock_timeout(Duration::MAX)));
    assert_stays_pending(Duration::from_millis(500), &mut patient).await;
    drop(holder);
    patient.await.unwrap();
}

/// It would keep the lock after this process is killed.
#[cfg(target_os = "linux")]
#[test]
fn a_child_process_inherits_no_file_descriptor_of_the_map() {
    let dir = tempfile::tempdir().unwrap();
    let _map = raftmap::blocking::Map::open(dir.path()).unwrap();
    let listed = std::process::Command::new("ls").args(["-l", "/proc/self/fd"]).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout);
    assert!(listed.contains("->") && !listed.contains(dir.path().to_str().unwrap()), "{listed}");
}
