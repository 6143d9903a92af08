//! Subcommands on a cluster: their output and exit codes.

use std::io::Write;
use std::net::SocketAddr;
use std::process::Stdio;

use serde_json::json;
use tokio::net::UdpSocket;

use super::process::suspend;
use support::{Cluster, Ended, TIMEOUT, eventually, eventually_blocking, free_address, raftmap, run};

fn run_with_stdin(args: &[&str], reach: &[String], stdin: &[u8]) -> Ended {
    let mut command = raftmap(args);
    command.args(reach).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    Ended::of(child.wait_with_output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn subcommands_print_their_results() {
    let cluster = Cluster::start(&[]).await;
    values(&cluster).await;
    versions(&cluster);
    pages(&cluster);
    looks(&cluster);
    load(&cluster);
}

async fn values(cluster: &Cluster) {
    let put = cluster.call(&["put", "color", "green"]).code(0);
    assert!(put.text().starts_with("version "), "{put:?}");
    let get = cluster.call(&["get", "color"]).code(0);
    assert_eq!((get.text(), get.stderr.as_str()), ("green", ""), "the value alone");
    cluster.call(&["append", "color", "ish"]).code(0);
    assert_eq!(cluster.call(&["get", "color"]).code(0).text(), "greenish");
    cluster.wait_all_applied().await;
    assert_eq!(cluster.call(&["get", "color", "--stale"]).code(0).text(), "greenish");

    let bytes = b"\x00\xff\n line\r\n\n";
    run_with_stdin(&["put", "raw", "-", "--timeout", TIMEOUT], &cluster.reach(), bytes).code(0);
    assert_eq!(cluster.call(&["get", "raw"]).code(0).stdout, bytes);
    let json = cluster.call(&["get", "raw", "--json"]).code(0).json();
    assert_eq!((&json["found"], &json["value_base64"]), (&json!(true), &json!("AP8KIGxpbmUNCgo=")));
    cluster.call(&["put", "empty", ""]).code(0);
    assert_eq!(cluster.call(&["get", "empty"]).code(0).text(), "", "there, and empty");

    let absent = cluster.call(&["get", "nowhere"]).code(1);
    assert!(absent.stdout.is_empty() && absent.stderr.contains("absent"), "{absent:?}");
    let json = cluster.call(&["get", "nowhere", "--json"]).code(1).json();
    assert_eq!(json, json!({ "key": "nowhere", "found": false, "version": 0 }));

    let large = "x".repeat(5_000);
    let refused = cluster.call(&["put", &large, "v"]).code(4);
    assert!(refused.stderr.contains("5000") && refused.stderr.contains("4096"), "both numbers: {refused:?}");
    let refused = cluster.call(&["put", "", "v", "--json"]).code(4);
    assert_eq!(refused.json()["exit_code"], 4, "{refused:?}");
}

fn versions(cluster: &Cluster) {
    let version = cluster.call(&["put", "lock", "a", "--json"]).code(0).json()["version"].as_u64().unwrap();
    assert_eq!(cluster.call(&["get", "lock", "--json"]).code(0).json()["version"], version);
    let mismatch = cluster.call(&["cas", "lock", "0", "b"]).code(1);
    assert_eq!(mismatch.text(), format!("not stored: the version is {version}, not 0\n"));
    let json = cluster.call(&["cas", "lock", "7777777", "b", "--json"]).code(1).json();
    assert_eq!(json, json!({ "swapped": false, "current": version }));
    let json = cluster.call(&["cas", "lock", &version.to_string(), "b", "--json"]).code(0).json();
    assert!(json["swapped"] == true && json["version"].as_u64().unwrap() > version, "{json}");
    assert_eq!(cluster.call(&["get", "lock"]).code(0).text(), "b");
    cluster.call(&["cas", "fresh", "0", "mine"]).code(0);
    cluster.call(&["cas", "fresh", "0", "mine too"]).code(1);
    assert_eq!(cluster.call(&["delete", "fresh"]).code(0).text(), "deleted\n");
    assert_eq!(cluster.call(&["delete", "fresh", "--json"]).code(1).json(), json!({ "existed": false }));
}

fn pages(cluster: &Cluster) {
    for key in ["p/a", "p/b", "p/c", "q"] {
        cluster.call(&["put", key, &format!("value of\t{key}")]).code(0);
    }
    let all = cluster.call(&["scan", "p/"]).code(0);
    let keys: Vec<_> = all.text().lines().map(|line| line.split('\t').next().unwrap()).collect();
    assert_eq!(keys, ["p/a", "p/b", "p/c"]);
    assert!(all.text().contains("value of\\tp/a") && all.stderr.is_empty(), "{all:?}");
    let some = cluster.call(&["scan", "p/", "--limit", "1", "--after", "p/a"]).code(0);
    assert!(some.text().starts_with("p/b\t") && some.stderr.contains("--after"), "{some:?}");
    let json = cluster.call(&["scan", "p/", "--limit", "2", "--json"]).code(0).json();
    assert_eq!((&json["more"], &json["pairs"][1]["key"]), (&json!(true), &json!("p/b")));
    let json = cluster.call(&["scan", "nothing", "--json"]).code(0).json();
    assert_eq!(json, json!({ "pairs": [], "more": false }));
}

fn looks(cluster: &Cluster) {
    let table = eventually_blocking("a table of one leader and two followers", || {
        let table = cluster.call(&["status"]).code(0);
        let text = table.text();
        let is_settled = text.contains("leader") && text.matches("follower").count() == 2;
        if is_settled && text.lines().count() == 7 { Ok(table) } else { Err(table) }
    });
    for title in ["id", "address", "role", "term", "last", "committed", "applied", "fsync p99", "lag"] {
        assert!(table.text().lines().next().unwrap().contains(title), "{table:?}");
    }
    let json = cluster.call(&["status", "--json"]).code(0).json();
    assert_eq!(json["nodes"].as_array().unwrap().len(), 3);
    for name in ["raft_state_bytes", "disk_bytes", "snapshot", "fsync_p50_us", "fsync_p99_us", "lag"] {
        assert!(json["nodes"][0][name].is_u64(), "{name}: {json}");
    }

    let mut with_stranger = cluster.reach();
    with_stranger[1] = format!("{},{}", with_stranger[1], free_address());
    // The command waits out its timeout for the stranger.
    let some = eventually_blocking("a member to answer within the timeout", || {
        let mut command = raftmap(&["status", "--json", "--timeout", "2s"]);
        let some = Ended::of(command.args(&with_stranger).output().unwrap());
        if some.json()["nodes"][0]["reachable"] == true { Ok(some) } else { Err(some) }
    });
    assert_eq!(some.code(0).json()["nodes"][3]["reachable"], false);
    let mut command = raftmap(&["get", "color", "--timeout", TIMEOUT]);
    command.env("RAFTMAP_SERVERS", &with_stranger[1]).env("RAFTMAP_IDENTITY", &with_stranger[3]);
    assert_eq!(Ended::of(command.output().unwrap()).code(0).text(), "greenish");
}

/// A slow machine may finish no operation within the second, which is exit code 4.
fn load(cluster: &Cluster) {
    let ended = cluster.call(&["bench", "--op", "append", "--clients", "9", "--seconds", "1", "--json"]);
    let json = ended.json();
    assert!(json["op"] == "append" && json["clients"] == 9 && json["errors"] == 0, "{json}");
    if json["ops_per_s"] == 0 {
        ended.code(4);
    } else {
        let times = ["p50_us", "p99_us", "max_us"].map(|name| json[name].as_u64().unwrap());
        assert!(times.is_sorted() && ended.code == Some(0), "{ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_a_response_ends_at_its_timeout() {
    let cluster = Cluster::start(&[]).await;
    cluster.call(&["put", "k", "v"]).code(0);
    cluster.wait_all_applied().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    others.iter().for_each(|id| suspend(cluster.pid(*id)));
    // Not even a session was to be had, so it was not done.
    let refused = cluster.call(&["put", "k", "w", "--timeout", "1s", "--json"]).code(4);
    assert_eq!(refused.json()["exit_code"], 4, "{refused:?}");
    let unread = cluster.call(&["get", "k", "--timeout", "1s"]).code(4);
    assert!(unread.stdout.is_empty(), "{unread:?}");
    assert_eq!(cluster.call(&["get", "k", "--stale"]).code(0).text(), "v");
    others.iter().for_each(|id| cluster.signal(*id, "CONT"));
    assert_eq!(cluster.call(&["get", "k"]).code(0).text(), "v");

    let unused = free_address().to_string();
    run(&["put", "k", "v", "--servers", &unused, "--timeout", "700ms"]).code(4);
    let silent = run(&["status", "--servers", &unused, "--timeout", "700ms"]).code(4);
    assert!(silent.text().contains("unreachable"), "{silent:?}");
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
        let (socket, mut reach) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), cluster.reach());
        reach[1] = socket.local_addr().unwrap().to_string();
        tokio::spawn(relay_without_late_answers(socket, cluster.addresses[&1], value.len()));
        seconds *= 2;
        let put =
            run_with_stdin(&["put", "k", "-", "--json", "--timeout", &format!("{seconds}s")], &reach, &value);
        if put.code == Some(3) {
            return Ok(put);
        }
        cluster.call(&["get", "k"]).code(1);
        Err(put.code(4))
    })
    .await;
    assert!(unknown.stderr.contains("unknown") && unknown.json()["exit_code"] == 3, "{unknown:?}");
}

#[test]
fn invalid_arguments_are_refused_with_an_explanation() {
    for (args, words) in [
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
        let refused = run(args).code(2);
        assert!(refused.stderr.contains(words) && refused.stdout.is_empty(), "{args:?}: {refused:?}");
    }
    // An empty variable is none.
    let mut alone = raftmap(&["get", "k", "--servers", "192.0.2.1:7001"]);
    let refused = Ended::of(alone.env("RAFTMAP_IDENTITY", "").output().unwrap()).code(2);
    assert!(refused.stderr.contains("raftmap cert client"), "{refused:?}");
    let help = run(&["help"]).code(0);
    assert!(help.text().contains("Exit codes:") && help.text().contains("raftmap demo"), "{help:?}");
    assert_eq!(run(&["--version"]).code(0).text(), concat!("raftmap ", env!("CARGO_PKG_VERSION"), "\n"));
}
