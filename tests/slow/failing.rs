//! A disk that fails under a running node: it stops by itself, says what failed and where, and ends with the
//! exit code of the storage, while the others go on.

use std::fs;
use std::process::Command;

use support::{Cluster, CommandOutput, raftmap_command};

/// Without privileges a disk fails in one way only: a file reads as garbage. One that is gone would be written again.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_fails_stops_and_the_others_go_on() {
    let mut cluster = Cluster::start(&["--max-raft-state", "256KiB", "--limit-value", "8KiB"]).await;
    let clerk = cluster.clerk();
    let dir = cluster.node_dir(3);
    let kept = cluster.dir.path().join("kept");
    fs::create_dir(&kept).unwrap();
    fs::copy(dir.join("NODE"), kept.join("NODE")).unwrap();
    fs::write(dir.join("NODE"), "garbage").unwrap();
    for number in 0..75 {
        clerk.put(format!("key-{number}"), [b'v'; 8_192]).await.unwrap();
    }
    cluster.wait_exit(3).await;
    let log = cluster.log(3);
    let (_, reason) = log.split_once("the node stopped").expect("it says that it has stopped");
    assert!(reason.contains(dir.to_str().unwrap()), "{reason}");
    clerk.put("still", "here").await.unwrap();

    // On a disk that works, it is one of them again.
    fs::rename(kept.join("NODE"), dir.join("NODE")).unwrap();
    cluster.spawn(3);
    cluster.wait_all_applied().await;
    cluster.wait_equal_digests().await;
}

/// As for a service with `LimitFSIZE`: without us the write beyond the limit is a signal that ends the
/// process.
#[test]
fn exceeding_the_file_size_limit_gives_an_error_and_no_fatal_signal() {
    let dir = tempfile::tempdir().unwrap();
    let long = raftmap_command(&["completions", "bash"]);
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -f 1; exec \"$@\" > out", "sh"]).arg(long.get_program()).args(long.get_args());
    let ended = CommandOutput::from_output(shell.current_dir(dir.path()).output().unwrap()).expect_code(4);
    assert!(ended.stderr.contains("File too large"), "{ended:?}");
}
