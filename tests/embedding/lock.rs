//! The lock on the data directory: who is waited for, and what the error says.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::{Node, NodeConfig, OpenOptions};
use support::{finishes, free_address, stays_pending};

fn waiting(timeout: Duration) -> OpenOptions {
    OpenOptions::new().lock_timeout(timeout)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_open_in_one_process_says_so_without_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig::new(1, dir.path(), free_address());
    let _first = Node::start(config.clone()).await.unwrap();
    let open = finishes(Node::open_with(dir.path().join("."), waiting(Duration::MAX))).await;
    for refused in [open.unwrap_err(), Node::start(config).await.unwrap_err()] {
        let words = refused.to_string();
        assert!(words.contains("in use by this process") && !words.contains("stop"), "{words}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_dropped_or_whose_open_was_is_waited_for() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..3 {
        drop(Node::open(dir.path()).await.unwrap());
        tokio::select! {
            biased;
            opened = Node::open(dir.path()) => drop(opened.unwrap()),
            () = std::future::ready(()) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_holder_is_waited_for_as_long_as_the_option_says() {
    use raftmap::storage::fs::{Claim, Fs};
    let dir = tempfile::tempdir().unwrap();
    let holder = raftmap::storage::os::OsFs.claim(dir.path(), Claim::Write).unwrap();
    let refused = Node::open_with(dir.path(), waiting(Duration::ZERO)).await.unwrap_err();
    assert!(matches!(refused, StartError::Storage(OpenError::InUse { .. })), "{refused}");
    let mut patient = Box::pin(Node::open_with(dir.path(), waiting(Duration::MAX)));
    stays_pending(Duration::from_millis(500), &mut patient).await;
    drop(holder);
    patient.await.unwrap();
}

/// It would keep the lock after this process is killed.
#[cfg(target_os = "linux")]
#[test]
fn a_program_that_the_application_runs_inherits_no_file_of_the_map() {
    let dir = tempfile::tempdir().unwrap();
    let _map = Map::open(dir.path()).unwrap();
    let listed = std::process::Command::new("ls").args(["-l", "/proc/self/fd"]).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout);
    assert!(listed.contains("->") && !listed.contains(dir.path().to_str().unwrap()), "{listed}");
}
