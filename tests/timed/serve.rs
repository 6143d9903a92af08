//! How soon `raftmap serve` stops, refuses to start, or serves.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use support::{
    AppendLoad, Cluster, CommandOutput, RunningProcess, SingleNode, eventually, free_address,
    raftmap_command, run,
};

/// SIGTERM promises this.
const STOP_MAX: Duration = Duration::from_secs(2);
/// Less than a start waits for an address that is being given back.
const REFUSAL_MAX: Duration = Duration::from_secs(8);

async fn assert_stops_in_time(cluster: &mut Cluster, id: u64) {
    let begun = Instant::now();
    assert!(cluster.terminate(id).await.success());
    assert!(begun.elapsed() < STOP_MAX, "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_under_load_and_a_node_without_a_quorum_stop_in_time() {
    let mut cluster = Cluster::start(&[]).await;
    let load = AppendLoad::start(&cluster.clerk(), 16);
    load.wait_for_more_writes(200).await;
    let leader = cluster.leader().await;
    for id in [leader, leader % 3 + 1, (leader + 1) % 3 + 1] {
        assert_stops_in_time(&mut cluster, id).await;
    }
}

/// A pipe without a writer, in a file's place, is a disk that takes for ever to read.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_stops_in_time_during_recovery() {
    let mut cluster = Cluster::prepare(1, &[]);
    let dir = cluster.node_dir(1);
    cluster.spawn_all().await;
    cluster.clerk().put("key", "value").await.unwrap();
    cluster.kill(1);
    fs::remove_file(dir.join("BOOT")).unwrap();
    assert!(Command::new("mkfifo").arg(dir.join("BOOT")).status().unwrap().success());
    cluster.spawn(1);
    let is_locked = async || raftmap::storage::os::lock_holder(&dir) == Some(cluster.pid(1));
    eventually("the node to read its directory", is_locked).await;
    assert_stops_in_time(&mut cluster, 1).await;
}

#[test]
fn a_taken_address_is_refused_at_once_and_its_holder_is_named() {
    let (first, program) = (SingleNode::start(&[]), UdpSocket::bind("127.0.0.1:0").unwrap());
    first.call(&["put", "k", "v"]).expect_code(0);
    for (dir, address, code, holder) in [
        ("data", first.address.clone(), 5, "a node runs already"),
        ("other", first.address.clone(), 4, "another node"),
        ("other", program.local_addr().unwrap().to_string(), 4, "another program"),
    ] {
        let (dir, begun) = (first.dir.path().join(dir), Instant::now());
        let refused = run(&["serve", "--listen", &address, "--dir", dir.to_str().unwrap()]).expect_code(code);
        assert!(refused.stderr.contains(holder) && refused.stderr.contains(&address), "{refused:?}");
        assert!(begun.elapsed() < REFUSAL_MAX, "{:?}", begun.elapsed());
    }
}

/// A command without `--servers` gives a starting node a second to bind its address.
#[test]
fn a_command_that_is_typed_right_after_serve_finds_the_node() {
    let (state, address) = (tempfile::tempdir().unwrap(), free_address().to_string());
    let command = |args: &[&str]| {
        let mut command = raftmap_command(args);
        command.env("XDG_STATE_HOME", state.path()).env("RAFTMAP_ADDRESS", &address);
        command
    };
    let _node = RunningProcess::start(&mut command(&["serve"]));
    CommandOutput::from_output(command(&["put", "first", "1"]).output().unwrap()).expect_code(0);
}

#[test]
fn a_benchmark_of_one_second_completes_operations_of_each_kind() {
    let map = SingleNode::start(&[]);
    for op in ["put", "add", "transfer", "follow", "lock"] {
        map.call(&["bench", "--op", op, "--clients", "2", "--seconds", "1"]).expect_code(0);
    }
}
