//! The programs of `examples/`, and the commands that follow, beside a node alone.

use serde_json::json;
use support::{Alone, Program, Running, TIMEOUT, free_address, raftmap};

/// A program of `examples/` that uses this node.
fn example(map: &Alone, name: &str) -> Running {
    // The examples have the default deadline, which the node's start could use up.
    map.call(&["scan", "none"]).code(0);
    Running::start(Program::example(name).command().arg(&map.address))
}

#[test]
fn each_example_program_prints_its_expected_output() {
    let map = Alone::start(&[]);
    map.call(&["put", "alice", "15"]).code(0);
    example(&map, "transfer").says("alice has 5 left");
    example(&map, "transfer").says("alice has too little");
    assert_eq!(map.call(&["get", "bob"]).text(), "10");

    example(&map, "lock").says("Done");
    assert!(map.call(&["get", "report"]).text().starts_with("written under token"));

    example(&map, "cache").says("<h1>/home</h1>");
    map.call(&["append", "pages/home", " from the cache"]).code(0);
    example(&map, "cache").says("</h1> from the cache");

    let config = example(&map, "config");
    config.says("log level None, 0 settings");
    map.call(&["put", "config/log-level", "debug"]).code(0);
    config.says("log level Some(b\"debug\"), 1 settings");

    let discovery = example(&map, "discovery");
    discovery.says("web/a at b\"10.0.0.7:80\"");
    map.call(&["put", "web/b", "10.0.0.8:80"]).code(0);
    discovery.says("web/b at");
}

#[test]
fn the_job_of_a_killed_worker_is_reassigned_to_another_worker() {
    let map = Alone::start(&[]);
    let first = example(&map, "queue");
    first.says("working on wash");
    drop(first);
    let (second, _third) = (example(&map, "queue"), example(&map, "queue"));
    second.says("working on");
    let done = map.call(&["watch", "queue/done/", "--after", "0", "--limit", "9"]).code(0);
    let mut results: Vec<_> =
        done.text().lines().map(|line| line.split('\t').skip(2).collect::<Vec<_>>()).collect();
    results.sort();
    results.dedup();
    assert_eq!(results.iter().map(|result| result[1]).filter(|result| *result == "WASH").count(), 3);
    assert_eq!(results.len(), 9, "a job was finished twice");
}

#[test]
fn the_user_store_keeps_addresses_unique_and_pages_consistent() {
    let map = Alone::start(&[]);
    let users = example(&map, "users");
    users.says("Adam saved: false");
    let page = users.says("second page:");
    assert!(page.contains("Cy") && !page.contains("Di"), "{page}");
    users.says("3 users");
}

#[test]
fn watch_prints_changes_and_get_accepts_every_read_consistency_level() {
    let map = Alone::start(&[]);
    let version = map.call(&["put", "w/a", "one\ttwo", "--json"]).code(0).json()["version"].clone();
    for reads in ["newest", "own", "within=1s", "any"] {
        assert_eq!(
            map.call(&["get", "w/a", "--reads", reads, "--seen", &version.to_string()]).code(0).text(),
            "one\ttwo"
        );
    }
    assert!(map.call(&["get", "w/a", "--reads", "old"]).code(2).stderr.contains("within=1s"));
    map.call(&["delete", "w/a"]).code(0);
    map.call(&["put", "w/b", "", "--for", "200ms"]).code(0);
    let told = map.call(&["watch", "w/", "--after", "0", "--limit", "4"]).code(0);
    let told: Vec<_> = told.text().lines().map(|line| line.split_once('\t').unwrap().1).collect();
    assert_eq!(told, ["put\tw/a\tone\\ttwo", "delete\tw/a", "put\tw/b\t", "expire\tw/b"]);
    let first = map.call(&["watch", "w/", "--after", "0", "--limit", "1", "--json"]).code(0).json();
    assert_eq!(first, json!({ "index": version, "event": "put", "key": "w/a", "value": "one\ttwo" }));
    assert!(map.call(&["status"]).text().contains("cluster version 4; the only voter may not fail"));
    for op in ["add", "transfer", "follow", "lock", "put-for"] {
        // The exit code depends on whether an operation ended within that second: see tests/timed.
        let measured = map.call(&["bench", "--op", op, "--clients", "2", "--seconds", "1", "--json"]).json();
        assert_eq!((&measured["op"], &measured["errors"]), (&json!(op), &json!(0)), "{measured}");
    }
    let load = ["bench", "--order", "sequential", "--keys", "20", "--clients", "3", "--prefix", "l/"];
    let loaded = map.call(&[&load[..], &["--seconds", "600", "--json"]].concat()).code(0).json();
    assert_eq!(loaded["operations"], 20);
    assert_eq!(map.call(&["scan", "l/"]).code(0).text().lines().count(), 20);
    let digests = map.call(&["status", "--digests"]).code(0).json();
    assert_eq!(digests["nodes"][0]["digest"].as_str().map(str::len), Some(64), "{digests}");
}

#[test]
fn a_slow_membership_change_prints_the_reason_for_its_wait() {
    let mut remove = raftmap(&["member", "remove", "2", "--timeout", TIMEOUT, "--servers"]);
    Running::start(remove.arg(free_address().to_string())).says("waiting for a majority to answer");
}
