//! Bounds on time: commands.

mod mapreduce;
mod redis;
#[path = "../slow/runs.rs"]
#[allow(dead_code, reason = "tests/slow uses the rest")]
mod runs;
mod torture;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use support::{
    Cluster, RunningProcess, SingleNode, eventually_blocking, free_address, pause_blocking, raftmap_command,
    run,
};

#[track_caller]
fn assert_finishes_within<T>(seconds: u64, work: impl FnOnce() -> T) -> T {
    let (begun, result) = (Instant::now(), work());
    assert!(begun.elapsed() < Duration::from_secs(seconds), "{:?}", begun.elapsed());
    result
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_a_response_ends_soon_after_its_timeout() {
    let cluster = Cluster::start(&[]).await;
    let leader = cluster.leader().await;
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.signal(id, "STOP"));
    assert_finishes_within(4, || cluster.call(&["put", "k", "w", "--timeout", "1s"]).expect_code(4));
    assert_finishes_within(4, || cluster.call(&["get", "k", "--timeout", "1s"]).expect_code(4));
    cluster.call(&["get", "k", "--stale", "--timeout", "5s"]).expect_code(1);

    let unused = free_address().to_string();
    let call =
        |args: &[&str]| run(&[args, &["--servers", &unused, "--timeout", "700ms"]].concat()).expect_code(4);
    assert_finishes_within(3, || call(&["put", "k", "v"]));
    assert_finishes_within(12, || call(&["bench", "--clients", "1", "--seconds", "1"]));
}

/// A command waits half a second for its session to be closed.
#[test]
fn a_benchmark_of_one_second_measures_and_closes_its_sessions() {
    let node = SingleNode::start(&[]);
    for op in ["put", "append", "get"] {
        let json = node
            .call(&["bench", "--op", op, "--clients", "9", "--seconds", "1", "--json"])
            .expect_code(0)
            .json();
        assert!(json["op"] == op && json["errors"] == 0 && json["ops_per_s"] != 0, "{json}");
        node.call(&["put", "k", "v"]).expect_code(0);
    }
    assert_eq!(node.call(&["status", "--json"]).expect_code(0).json()["nodes"][0]["sessions"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_in_use_is_refused_soon() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    assert_finishes_within(25, || {
        RunningProcess::start(&mut cluster.serve_command(1)).wait_output().expect_code(5)
    });
}

#[test]
fn a_node_stops_in_two_seconds_if_its_stderr_is_blocked_or_closed() {
    for is_closed in [false, true] {
        let (cluster, (mut stderr, reader)) = (Cluster::prepare(1, &[]), UnixStream::pair().unwrap());
        stderr.set_nonblocking(true).unwrap();
        while stderr.write(&[b'.'; 512]).is_ok() {}
        stderr.set_nonblocking(false).unwrap();
        let _unread = (!is_closed).then_some(reader);
        let mut serve = cluster.serve_command(1);
        let mut node = serve.env("RAFTMAP_LOG", "trace").stderr(OwnedFd::from(stderr)).spawn().unwrap();
        cluster.bootstrap();
        cluster.call(&["put", "color", "green"]).expect_code(0);
        assert!(Command::new("kill").arg(node.id().to_string()).status().unwrap().success());
        assert!(
            assert_finishes_within(2, || eventually_blocking("the node to stop", || node
                .try_wait()
                .unwrap()))
            .success()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn time_blocked_on_a_slow_stdout_reader_does_not_count_towards_the_timeout() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    cluster.clerk().put_many((0..1_200).map(|key| (key.to_string(), [b'v'; 512]))).await.unwrap();
    let mut scan = raftmap_command(&["scan", "", "--timeout", "2s"]);
    let scan = scan.args(cluster.connection_args()).stdout(Stdio::piped()).spawn().unwrap();
    pause_blocking(Duration::from_millis(2_500));
    assert_eq!(
        support::CommandOutput::from_output(scan.wait_with_output().unwrap())
            .expect_code(0)
            .stdout_text()
            .lines()
            .count(),
        1_200
    );
}

/// However many clients ask, and hang up without the response.
#[test]
fn the_http_listener_polls_its_node_only_a_few_times_a_second() {
    let node = SingleNode::start(&["--http", "127.0.0.1:0"]);
    let address = node.node.wait_for_line("serves its status at http://");
    node.node.wait_for_line("is ready");
    let send = |path: &str| {
        let mut stream = TcpStream::connect(&address).unwrap();
        let _refused =
            stream.write_all(format!("GET {path} HTTP/1.1\r\nconnection: close\r\n\r\n").as_bytes());
        stream
    };
    let asked = || {
        let text = std::io::read_to_string(send("/metrics")).unwrap();
        let count = text.lines().find_map(|line| line.strip_prefix(r#"raftmap_requests_total{op="other"} "#));
        count.unwrap().parse::<f64>().unwrap()
    };
    let (begun, before) = (Instant::now(), asked());
    drop(Vec::from_iter((0..400).map(|_| send("/status"))));
    send("/status").read_to_end(&mut Vec::new()).unwrap();
    pause_blocking(Duration::from_millis(300));
    let growth = asked() - before;
    assert!(growth < 60.0 * (1.0 + begun.elapsed().as_secs_f64()), "{growth} in {:?}", begun.elapsed());
}

#[test]
fn a_lock_is_held_at_least_as_long_as_asked_and_a_wait_ends_in_time() {
    let node = SingleNode::start(&[]);
    let lock = |args: &[&str]| {
        RunningProcess::start(raftmap_command(&["lock", "job"]).args(node.connection_args()).args(args))
    };
    let begun = Instant::now();
    assert_finishes_within(3, || lock(&["--at-least", "1s", "--", "true"]).wait_output().expect_code(0));
    assert!(begun.elapsed() >= Duration::from_secs(1));

    let holder = lock(&["--", "sh", "-c", "echo up; exec sleep 100"]);
    holder.wait_for_line("up");
    let waited =
        assert_finishes_within(5, || lock(&["--wait", "3s", "--", "true"]).wait_output().expect_code(1));
    assert!(waited.stderr.contains("waiting"), "{waited:?}");
    assert_eq!(node.contenders(), 1, "the waiter has left the queue");
}

#[test]
fn a_job_that_is_suspended_beyond_its_lease_does_not_run_again() {
    let node = SingleNode::start(&[]);
    let lock = |args: &[&str]| {
        RunningProcess::start(raftmap_command(&["lock", "job"]).args(node.connection_args()).args(args))
    };
    let holder =
        lock(&["--ttl", "2s", "--", "sh", "-c", "trap 'echo again' CONT TERM; echo up; sleep 100 & wait"]);
    holder.wait_for_line("up");
    holder.signal("TSTP");
    assert_finishes_within(5, || lock(&["--", "true"]).wait_output().expect_code(0));
    holder.signal("CONT");
    assert_eq!(holder.wait_output().expect_code(3).stdout_text(), "up\n");
}
