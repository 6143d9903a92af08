//! The programs of `examples/`, and the commands that follow, beside a node alone.

use serde_json::json;
use support::{
    Program, RunningProcess, SingleNode, TIMEOUT, eventually_blocking, free_address, raftmap_command,
};

/// A program of `examples/` that uses this node.
fn start_example(map: &SingleNode, name: &str) -> RunningProcess {
    // Wait until the node serves, so that its start uses up none of an example's TTLs.
    map.call(&["scan", "none"]).expect_code(0);
    RunningProcess::start(Program::example(name).command().arg(&map.address))
}

#[test]
fn each_example_program_prints_its_expected_output() {
    let map = SingleNode::start(&[]);
    map.call(&["put", "alice", "15"]).expect_code(0);
    start_example(&map, "transfer").wait_for_line("alice has 5 left");
    start_example(&map, "transfer").wait_for_line("alice has too little");
    assert_eq!(map.call(&["get", "bob"]).stdout_text(), "10");

    start_example(&map, "lock").wait_for_line("Done");
    assert!(map.call(&["get", "report"]).stdout_text().starts_with("written under token"));

    start_example(&map, "cache").wait_for_line("<h1>/home</h1>");
    map.call(&["append", "pages/home", " from the cache"]).expect_code(0);
    start_example(&map, "cache").wait_for_line("</h1> from the cache");

    let config = start_example(&map, "config");
    config.wait_for_line("log level None, 0 settings");
    map.call(&["put", "config/log-level", "debug"]).expect_code(0);
    config.wait_for_line("log level Some(b\"debug\"), 1 settings");

    let discovery = start_example(&map, "discovery");
    discovery.wait_for_line("web/a at b\"10.0.0.7:80\"");
    map.call(&["put", "web/b", "10.0.0.8:80"]).expect_code(0);
    discovery.wait_for_line("web/b at");
}

#[test]
fn the_deployment_files_listen_on_both_address_families() {
    let files = [
        include_str!("../../examples/deploy/docker/Dockerfile"),
        include_str!("../../examples/deploy/kubernetes/raftmap.yaml"),
        include_str!("../../examples/deploy/systemd/raftmap.env"),
    ];
    for file in files {
        let listen = file.lines().find(|line| line.contains("RAFTMAP_LISTEN")).unwrap();
        assert!(listen.contains("=:7001") || listen.contains("\":7001\""), "{listen}");
        assert!(!file.contains("0.0.0.0"), "{file}");
    }
}

#[test]
fn the_job_of_a_killed_worker_is_reassigned_to_another_worker() {
    let map = SingleNode::start(&[]);
    let first = start_example(&map, "queue");
    first.wait_for_line("working on wash");
    drop(first);
    let _others = [start_example(&map, "queue"), start_example(&map, "queue")];

    // Each of the three processes has pushed four jobs: one that is delayed, and one that always fails.
    let map = map.connect();
    let ended = eventually_blocking("all jobs have ended", || {
        let counts = map.queue("chores").counts().unwrap();
        (counts.failed + map.len().unwrap() == 12).then_some(counts)
    });
    assert_eq!((ended.waiting, ended.running), (0, 0), "a job is left");

    // On an overloaded machine, any job may outlast all its holds.
    assert!((3..12).contains(&ended.failed));
    for pair in map.range(raftmap::Keys::all()) {
        let pair = pair.unwrap();
        assert!(pair.key.ends_with(&pair.value.to_ascii_lowercase()) && pair.value != "IRON", "{pair:?}");
    }
}

#[test]
fn the_user_store_keeps_addresses_unique_and_pages_consistent() {
    let map = SingleNode::start(&[]);
    let users = start_example(&map, "users");
    users.wait_for_line("Adam saved: false");
    let page = users.wait_for_line("second page:");
    assert!(page.contains("Cy") && !page.contains("Di"), "{page}");
    users.wait_for_line("3 users");
    users.wait_for_line(r#"in York: ["Bob", "Cy"], in Bath: []"#);
}

#[test]
fn watch_prints_changes_and_get_accepts_every_read_consistency_level() {
    let map = SingleNode::start(&[]);
    let version = map.call(&["put", "w/a", "one\ttwo", "--json"]).expect_code(0).json()["version"].clone();
    for reads in ["newest", "own", "within=1s", "any"] {
        assert_eq!(
            map.call(&["get", "w/a", "--reads", reads, "--seen", &version.to_string()])
                .expect_code(0)
                .stdout_text(),
            "one\ttwo"
        );
    }
    assert!(map.call(&["get", "w/a", "--reads", "old"]).expect_code(2).stderr.contains("within=1s"));
    map.call(&["delete", "w/a"]).expect_code(0);
    map.call(&["put", "w/b", "", "--for", "200ms"]).expect_code(0);
    let reported = map.call(&["watch", "w/", "--after", "0", "--limit", "4"]).expect_code(0);
    let reported: Vec<_> =
        reported.stdout_text().lines().map(|line| line.split_once('\t').unwrap().1).collect();
    assert_eq!(reported, ["put\tw/a\tone\\ttwo", "delete\tw/a", "put\tw/b\t", "expire\tw/b"]);
    let first = map.call(&["watch", "w/", "--after", "0", "--limit", "1", "--json"]).expect_code(0).json();
    assert_eq!(first, json!({ "index": version, "event": "put", "key": "w/a", "value": "one\ttwo" }));
    assert!(map.call(&["status"]).stdout_text().contains("cluster version 8; the only voter may not fail"));
    map.call(&["bench", "--order", "sequential", "--keys", "1", "--seconds", "600", "--clients", "1"])
        .expect_code(0);
    map.call(&["get", "bench/key-000000000000"]).expect_code(0);
    map.call(&["get", "key-000000000000"]).expect_code(1);
    for op in ["add", "transfer", "follow", "lock", "put-for"] {
        let measured = map
            .call(&["bench", "--op", op, "--clients", "2", "--seconds", "1", "--json"])
            .expect_code(0)
            .json();
        assert_eq!((&measured["op"], &measured["errors"]), (&json!(op), &json!(0)), "{measured}");
    }
    let load = ["bench", "--order", "sequential", "--keys", "20", "--clients", "3", "--prefix", "l/"];
    let loaded = map.call(&[&load[..], &["--seconds", "600", "--json"]].concat()).expect_code(0).json();
    assert_eq!(loaded["operations"], 20);
    assert_eq!(map.call(&["scan", "l/"]).expect_code(0).stdout_text().lines().count(), 20);
    let digests = map.call(&["status", "--digests"]).expect_code(0).json();
    assert_eq!(digests["nodes"][0]["digest"].as_str().map(str::len), Some(64), "{digests}");
}

#[test]
fn a_slow_membership_change_prints_the_reason_for_its_wait() {
    let mut remove = raftmap_command(&["member", "remove", "2", "--timeout", TIMEOUT, "--servers"]);
    RunningProcess::start(remove.arg(free_address().to_string()))
        .wait_for_line("waiting for a majority to answer");
}
