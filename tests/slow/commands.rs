//! Subcommands on a cluster: their output and exit codes.

use std::io::Write;
use std::net::SocketAddr;
use std::process::Stdio;

use serde_json::json;
use tokio::net::UdpSocket;

use super::process::suspend;
use support::{
    Cluster, CommandOutput, TIMEOUT, eventually, eventually_blocking, free_address, raftmap_command, run,
};

fn run_with_stdin(args: &[&str], reach: &[String], stdin: &[u8]) -> CommandOutput {
    let mut command = raftmap_command(args);
    command.args(reach).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    CommandOutput::from_output(child.wait_with_output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn subcommands_print_their_results() {
    let cluster = Cluster::start(&[]).await;
    check_value_commands(&cluster).await;
    check_version_commands(&cluster);
    check_scan_pages(&cluster);
    check_status_commands(&cluster);
    check_bench_command(&cluster);
}

async fn check_value_commands(cluster: &Cluster) {
    let put = cluster.call(&["put", "color", "green"]).expect_code(0);
    assert!(put.stdout_text().starts_with("version "), "{put:?}");
    let get = cluster.call(&["get", "color"]).expect_code(0);
    assert_eq!((get.stdout_text(), get.stderr.as_str()), ("green", ""), "the value alone");
    cluster.call(&["append", "color", "ish"]).expect_code(0);
    assert_eq!(cluster.call(&["get", "color"]).expect_code(0).stdout_text(), "greenish");
    cluster.wait_all_applied().await;
    assert_eq!(cluster.call(&["get", "color", "--stale"]).expect_code(0).stdout_text(), "greenish");

    let bytes = b"\x00\xff\n line\r\n\n";
    run_with_stdin(&["put", "raw", "-", "--timeout", TIMEOUT], &cluster.connection_args(), bytes)
        .expect_code(0);
    assert_eq!(cluster.call(&["get", "raw"]).expect_code(0).stdout, bytes);
    let json = cluster.call(&["get", "raw", "--json"]).expect_code(0).json();
    assert_eq!((&json["found"], &json["value_base64"]), (&json!(true), &json!("AP8KIGxpbmUNCgo=")));
    cluster.call(&["put", "empty", ""]).expect_code(0);
    assert_eq!(cluster.call(&["get", "empty"]).expect_code(0).stdout_text(), "", "there, and empty");

    let absent = cluster.call(&["get", "nowhere"]).expect_code(1);
    assert!(absent.stdout.is_empty() && absent.stderr.contains("absent"), "{absent:?}");
    let json = cluster.call(&["get", "nowhere", "--json"]).expect_code(1).json();
    assert_eq!(json, json!({ "key": "nowhere", "found": false, "version": 0 }));

    let large = "x".repeat(5_000);
    let refused = cluster.call(&["put", &large, "v"]).expect_code(4);
    assert!(refused.stderr.contains("5000") && refused.stderr.contains("4096"), "both numbers: {refused:?}");
    let refused = cluster.call(&["put", "", "v", "--json"]).expect_code(4);
    assert_eq!(refused.json()["exit_code"], 4, "{refused:?}");
}

fn check_version_commands(cluster: &Cluster) {
    let version =
        cluster.call(&["put", "lock", "a", "--json"]).expect_code(0).json()["version"].as_u64().unwrap();
    assert_eq!(cluster.call(&["get", "lock", "--json"]).expect_code(0).json()["version"], version);
    let mismatch = cluster.call(&["cas", "lock", "0", "b"]).expect_code(1);
    assert_eq!(mismatch.stdout_text(), format!("not stored: the version is {version}, not 0\n"));
    let json = cluster.call(&["cas", "lock", "7777777", "b", "--json"]).expect_code(1).json();
    assert_eq!(json, json!({ "swapped": false, "current": version }));
    let json = cluster.call(&["cas", "lock", &version.to_string(), "b", "--json"]).expect_code(0).json();
    assert!(json["swapped"] == true && json["version"].as_u64().unwrap() > version, "{json}");
    assert_eq!(cluster.call(&["get", "lock"]).expect_code(0).stdout_text(), "b");
    cluster.call(&["cas", "fresh", "0", "mine"]).expect_code(0);
    cluster.call(&["cas", "fresh", "0", "mine too"]).expect_code(1);
    assert_eq!(cluster.call(&["delete", "fresh"]).expect_code(0).stdout_text(), "deleted\n");
    assert_eq!(
        cluster.call(&["delete", "fresh", "--json"]).expect_code(1).json(),
        json!({ "existed": false })
    );
}

fn check_scan_pages(cluster: &Cluster) {
    for key in ["p/a", "p/b", "p/c", "q"] {
        cluster.call(&["put", key, &format!("value of\t{key}")]).expect_code(0);
    }
    let all = cluster.call(&["scan", "p/"]).expect_code(0);
    let keys: Vec<_> = all.stdout_text().lines().map(|line| line.split('\t').next().unwrap()).collect();
    assert_eq!(keys, ["p/a", "p/b", "p/c"]);
    assert!(all.stdout_text().contains("value of\\tp/a") && all.stderr.is_empty(), "{all:?}");
    let some = cluster.call(&["scan", "p/", "--limit", "1", "--after", "p/a"]).expect_code(0);
    assert!(some.stdout_text().starts_with("p/b\t") && some.stderr.contains("--after"), "{some:?}");
    let json = cluster.call(&["scan", "p/", "--limit", "2", "--json"]).expect_code(0).json();
    assert_eq!((&json["more"], &json["pairs"][1]["key"]), (&json!(true), &json!("p/b")));
    let json = cluster.call(&["scan", "nothing", "--json"]).expect_code(0).json();
    assert_eq!(json, json!({ "pairs": [], "more": false }));
}

fn check_status_commands(cluster: &Cluster) {
    let table = eventually_blocking("a table of one leader and two followers", || {
        let table = cluster.call(&["status"]).expect_code(0);
        let text = table.stdout_text();
        let is_settled = text.contains("leader") && text.matches("follower").count() == 2;
        if is_settled && text.contains("release ") && text.lines().count() == 8 {
            Ok(table)
        } else {
            Err(table)
        }
    });
    for title in ["id", "address", "role", "term", "last", "committed", "applied", "fsync p99", "lag"] {
        assert!(table.stdout_text().lines().next().unwrap().contains(title), "{table:?}");
    }
    let json = cluster.call(&["status", "--json"]).expect_code(0).json();
    assert_eq!(json["nodes"].as_array().unwrap().len(), 3);
    for name in ["raft_state_bytes", "disk_bytes", "snapshot", "fsync_p50_us", "fsync_p99_us", "lag"] {
        assert!(json["nodes"][0][name].is_u64(), "{name}: {json}");
    }

    let mut with_stranger = cluster.connection_args();
    with_stranger[1] = format!("{},{}", with_stranger[1], free_address());
    // The command waits out its timeout for the stranger.
    let some = eventually_blocking("a member to answer within the timeout", || {
        let mut command = raftmap_command(&["status", "--json", "--timeout", "2s"]);
        let some = CommandOutput::from_output(command.args(&with_stranger).output().unwrap());
        if some.json()["nodes"][0]["reachable"] == true { Ok(some) } else { Err(some) }
    });
    assert_eq!(some.expect_code(0).json()["nodes"][3]["reachable"], false);
    let mut command = raftmap_command(&["get", "color", "--timeout", TIMEOUT]);
    command.env("RAFTMAP_SERVERS", &with_stranger[1]).env("RAFTMAP_IDENTITY", &with_stranger[3]);
    assert_eq!(
        CommandOutput::from_output(command.output().unwrap()).expect_code(0).stdout_text(),
        "greenish"
    );
}

/// A slow machine may finish no operation within the second, which is exit code 4.
fn check_bench_command(cluster: &Cluster) {
    let ended = cluster.call(&["bench", "--op", "append", "--clients", "9", "--seconds", "1", "--json"]);
    let json = ended.json();
    assert!(json["op"] == "append" && json["clients"] == 9 && json["errors"] == 0, "{json}");
    if json["ops_per_s"] == 0 {
        ended.expect_code(4);
    } else {
        let times = ["p50_us", "p99_us", "max_us"].map(|name| json[name].as_u64().unwrap());
        assert!(times.is_sorted() && ended.code == Some(0), "{ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_a_response_ends_at_its_timeout() {
    let cluster = Cluster::start(&[]).await;
    cluster.call(&["put", "k", "v"]).expect_code(0);
    cluster.wait_all_applied().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    others.iter().for_each(|id| suspend(cluster.pid(*id)));
    // Not even a session was to be had, so it was not done.
    let refused = cluster.call(&["put", "k", "w", "--timeout", "1s", "--json"]).expect_code(4);
    assert_eq!(refused.json()["exit_code"], 4, "{refused:?}");
    let unread = cluster.call(&["get", "k", "--timeout", "1s"]).expect_code(4);
    assert!(unread.stdout.is_empty(), "{unread:?}");
    assert_eq!(cluster.call(&["get", "k", "--stale"]).expect_code(0).stdout_text(), "v");
    others.iter().for_each(|id| cluster.signal(*id, "CONT"));
    assert_eq!(cluster.call(&["get", "k"]).expect_code(0).stdout_text(), "v");

    let unused = free_address().to_string();
    run(&["put", "k", "v", "--servers", &unused, "--timeout", "700ms"]).expect_code(4);
    let silent = run(&["status", "--servers", &unused, "--timeout", "700ms"]).expect_code(4);
    assert!(silent.stdout_text().contains("unreachable"), "{silent:?}");
    assert_eq!(silent.stderr.matches(&unused).count(), 1, "{silent:?}");
}

/// Relays one client's datagrams to `node`, and the answers until the client has sent `bytes`.
async fn relay_without_late_answers(socket: UdpSocket, node: SocketAddr, bytes: usize) {
    let (mut client, mut sent, mut buffer) = (node, 0, vec![0; 1 << 16]);
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        if from != node {
            (client, sent) = (from, sent + length);
            let _lost = socket.send_to(&buffer[..length], node).await;
        } else if sent < bytes {
            let _lost = socket.send_to(&buffer[..length], client).await;
        }
    }
}

/// The timeout must run out, but only after the write was sent. It doubles until this machine gets that far.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_sent_and_not_answered_exits_as_unknown() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    let (value, mut seconds) = (vec![b'v'; 200_000], 1);
    let unknown = eventually("a write that is sent within its timeout", async || {
        let (socket, mut reach) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), cluster.connection_args());
        reach[1] = socket.local_addr().unwrap().to_string();
        tokio::spawn(relay_without_late_answers(socket, cluster.addresses[&1], value.len()));
        seconds *= 2;
        let put =
            run_with_stdin(&["put", "k", "-", "--json", "--timeout", &format!("{seconds}s")], &reach, &value);
        if put.code == Some(3) {
            return Ok(put);
        }
        cluster.call(&["get", "k"]).expect_code(1);
        Err(put.expect_code(4))
    })
    .await;
    assert!(unknown.stderr.contains("unknown") && unknown.json()["exit_code"] == 3, "{unknown:?}");
}

#[test]
fn invalid_arguments_are_refused_with_an_explanation() {
    for (args, expected) in [
        (&["put", "k"][..], "<VALUE>"),
        (&["get", "k", "--servers", "127.0.0.1:1", "--timeout", "5"], "no unit"),
        (&["get", "k", "--servers", "192.0.2.1:7001"], "raftmap cert client"),
        (&["demo", "--seconds", "2", "--kill-every", "2s"], "--seconds 2"),
        (
            &["serve", "--id", "1", "--dir", "/nonexistent/d", "--listen", "192.0.2.1:7001"],
            "raftmap cert node",
        ),
        (&["serve", "--id", "1", "--dir", "d", "--listen", "127.0.0.1:1", "--max-raft-state", "10"], "1000"),
    ] {
        let refused = run(args).expect_code(2);
        assert!(refused.stderr.contains(expected) && refused.stdout.is_empty(), "{args:?}: {refused:?}");
    }
    // An empty variable is none.
    let mut alone = raftmap_command(&["get", "k", "--servers", "192.0.2.1:7001"]);
    let refused =
        CommandOutput::from_output(alone.env("RAFTMAP_IDENTITY", "").output().unwrap()).expect_code(2);
    assert!(refused.stderr.contains("raftmap cert client"), "{refused:?}");
    let help = run(&["help"]).expect_code(0);
    assert!(
        help.stdout_text().contains("Exit codes:") && help.stdout_text().contains("raftmap demo"),
        "{help:?}"
    );
    assert_eq!(
        run(&["--version"]).expect_code(0).stdout_text(),
        concat!("raftmap ", env!("CARGO_PKG_VERSION"), "\n")
    );
}
