//! `--redis-prefix`, and commands over many keys.

use support::run;

use super::{connect, start};

#[test]
fn each_redis_database_stays_within_its_prefix() {
    let (alone, port) = start(&["--redis-prefix", "zero/", "--redis-prefix", "one/"]);
    alone.call(&["put", "other", "mine"]).expect_code(0);
    let (mut client, mut subscriber) = (connect(&port), connect(&port));
    subscriber.assert_replies_start_with("SUBSCRIBE news", "*3");
    client.assert_replies_start_with(
        "SET k 0\nSELECT 1\nGET k\nINCR k\nAPPEND k 1\nKEYS *",
        "+OK +OK $-1 :1 :2 *1 $1 k",
    );
    assert_eq!(
        ["zero/k", "one/k"].map(|key| alone.call(&["get", key]).stdout_text().to_string()),
        ["0", "11"]
    );
    client.assert_replies_start_with(
        "WATCH k\nMULTI\nINCR k\nPUBLISH news x\nEXEC",
        "+OK +OK +QUEUED +QUEUED *2 :12 :1",
    );
    assert_eq!(subscriber.reply(), "*3 $7 message $4 news $1 x");

    for refused in ["SELECT 2", "COPY k j DB 0", "SET \"\" 1", "INCR \"\"", "MSET j 1 \"\" 1"] {
        client.assert_replies_start_with(refused, "-ERR");
    }
    client.assert_replies_start_with("WATCH k\nSELECT 0", "+OK -ERR");
    assert!(client.pipeline("MULTI\nSELECT 0\nSET k 5\nEXEC").contains("EXECABORT"));
    assert!(client.pipeline("INFO keyspace").contains("db1:keys=1"));
    client.assert_replies_start_with("CONFIG GET databases\nFLUSHDB\nDBSIZE", "*2 $9 databases $1 2 +OK :0");
    client.assert_replies_start_with(
        "SET k 1\nSELECT 0\nGET k\nFLUSHALL\nGET k\nSELECT 1\nGET k",
        "+OK +OK $1 0 +OK $-1 +OK $-1",
    );
    assert_eq!(alone.call(&["get", "other"]).stdout_text(), "mine");
}

#[test]
fn without_a_prefix_no_form_of_flush_deletes_a_key() {
    let (alone, port) = start(&[]);
    alone.call(&["put", "other", "mine"]).expect_code(0);
    let mut client = connect(&port);
    for flush in ["FLUSHDB", "FLUSHALL", "flushdb async"] {
        assert!(client.pipeline(flush).contains("--redis-prefix"), "{flush}");
    }
    assert!(client.pipeline("MULTI\nFLUSHALL\nEXEC").contains("EXECABORT"));
    client.assert_replies_start_with("EVAL return(redis.call('flushdb')) 0", "-ERR");
    assert_eq!(alone.call(&["get", "other"]).stdout_text(), "mine");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_on_a_handle_with_a_prefix_flushes_that_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let map = support::Member::open(dir.path().join("map")).await;
    map.put_many([("cache/page", ""), ("other", "")]).await.unwrap();
    let mut options = raftmap::redis::Options::new(([127, 0, 0, 1], 0).into());
    options.deadline = support::DEADLINE;
    for (prefix, reply, left) in [("", "-ERR FLUSHDB would", 2), ("cache/", "+OK", 1)] {
        let listener = raftmap::redis::listen(&map.within(prefix), &options).await.unwrap();
        connect(&listener.address().port().to_string()).assert_replies_start_with("FLUSHDB", reply);
        assert_eq!(map.len().await.unwrap(), left);
    }
}

#[test]
fn overlapping_database_prefixes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data").display().to_string();
    for prefixes in ["a/,a/b/", "a/b/,a/", "a/,a/", "a/,"] {
        let ended = run(&[
            "serve",
            "--exit-with-stdin",
            "--dir",
            &data,
            "--redis",
            "127.0.0.1:0",
            "--redis-prefix",
            prefixes,
        ]);
        assert!(ended.expect_code(2).stderr.contains("invalid prefixes"), "{prefixes}");
    }
}

#[test]
fn del_and_exists_take_thousands_of_keys_and_large_values() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    let keys = Vec::from_iter((0..3_000).map(|n| format!("k{n}")));
    client.pipeline(&Vec::from_iter(keys.iter().map(|key| format!("SET {key} v"))).join("\n"));
    ["a", "b", "c"]
        .into_iter()
        .for_each(|key| assert_eq!(client.call(&["SET", key, &"x".repeat(800_000)]), "+OK"));
    let keys = keys.join(" ");
    client.assert_replies_start_with(
        &format!("EXISTS a b c none {keys}\nDEL a b c none {keys} k0\nDBSIZE"),
        ":3003 :3003 :0",
    );
}

#[test]
fn a_long_scan_evicts_no_other_scans_cursor() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    client.pipeline(&Vec::from_iter((10_000..14_200).map(|key| format!("SET {key} v"))).join("\n"));
    let mut next = |cursor: &str| {
        client.pipeline(&format!("SCAN {cursor} COUNT 1")).split(' ').nth(2).unwrap().to_owned()
    };
    let waiting = next("0");
    let pages =
        std::iter::successors(Some(next("0")), |cursor| (cursor != "0").then(|| next(cursor))).count();
    assert!(pages >= 4_200, "{pages}");
    for _again in 0..2 {
        assert!(client.pipeline(&format!("SCAN {waiting} COUNT 1")).ends_with("*1 $5 10001"));
    }
}
