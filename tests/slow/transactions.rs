//! Numbers that are added to, and several keys at once.

use std::time::{Duration, Instant};

use serde_json::json;

use support::{Cluster, DEADLINE, Ended, raftmap};

#[tokio::test(flavor = "multi_thread")]
async fn several_keys_are_changed_together_or_not_at_all() {
    let cluster = Cluster::start(&[]).await;
    assert_eq!(cluster.call(&["add", "visits"]).code(0).text(), "1\n");
    assert_eq!(cluster.call(&["add", "visits", "-3"]).code(0).text(), "-2\n");
    assert_eq!(cluster.call(&["add", "visits", "2", "--json"]).code(0).json(), json!({ "sum": 0 }));
    cluster.call(&["put", "word", "x"]).code(0);
    let refused = cluster.call(&["add", "word"]).code(4);
    assert!(refused.stderr.contains("not a 64-bit integer"), "{refused:?}");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("order.jsonl");
    let path = file.to_str().unwrap();
    let order = r#"{"when":"absent","key":"order/1"}
        {"do":"put","key":"order/1","value":"tea"}

        {"do":"add","key":"orders","by":1}"#;
    std::fs::write(&file, order).unwrap();
    let done = cluster.call(&["transact", path]).code(0);
    assert!(done.text().starts_with("version ") && done.text().ends_with(", number 1\n"), "{done:?}");
    let again = cluster.call(&["transact", path]).code(1);
    assert!(again.text().starts_with("not done: line 1 is not met"), "{again:?}");
    let json = cluster.call(&["transact", path, "--json"]).code(1).json();
    assert_eq!((&json["done"], &json["line"]), (&json!(false), &json!(1)));
    assert_eq!(cluster.call(&["get", "orders"]).code(0).text(), "1");

    std::fs::write(
        &file,
        "{\"do\":\"delete\",\"key\":\"order/1\"}\n\n{\"do\":\"add\",\"key\":\"word\",\"by\":1}",
    )
    .unwrap();
    let undone = cluster.call(&["transact", path]).code(4);
    assert!(undone.stderr.contains("line 3 cannot be done"), "{undone:?}");
    assert_eq!(cluster.call(&["get", "order/1"]).code(0).text(), "tea");
    std::fs::write(&file, "{\"do\":\"delete\"}").unwrap();
    let mistaken = cluster.call(&["transact", path]).code(2);
    assert!(mistaken.stderr.contains("order.jsonl: line 1: has no `key`"), "{mistaken:?}");

    let brief = r#"{"do":"put","key":"order/2","value":"","for_ms":1}
        {"do":"add","key":"order/3","by":1,"for_ms":1}
        {"do":"insert","key":"order/","value":"","for_ms":1}
        {"do":"touch","key":"order/1","for_ms":1}"#;
    std::fs::write(&file, brief).unwrap();
    cluster.call(&["transact", path]).code(0);
    let begun = Instant::now();
    while !cluster.clerk().scan(raftmap::Scan::prefix("order/")).await.unwrap().pairs.is_empty() {
        assert!(begun.elapsed() < DEADLINE, "a key outlives its time");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_while_its_lock_is_held() {
    let cluster = Cluster::start(&[]).await;
    cluster.call(&["put", "short", "x", "--for", "300ms"]).code(0);
    cluster.call(&["put", "long", "x", "--for", "1m"]).code(0);
    cluster.call(&["touch", "long", "--for", "1h"]).code(0);
    let reach = cluster.reach();
    let lock = |more: &[&str], script: &str| {
        let mut command = raftmap(&["lock", "job"]);
        command.args(more).args(&reach).args(["--", "sh", "-c", script]);
        Ended::of(command.output().unwrap())
    };
    let first = lock(&[], "echo $RAFTMAP_TOKEN; exit 7").code(7);
    let second = lock(&["--try"], "echo $RAFTMAP_TOKEN").code(0);
    let token = |ended: &Ended| ended.text().trim().parse::<u64>().unwrap();
    assert!(token(&first) < token(&second), "{first:?} {second:?}");
    let mut holder = raftmap(&["lock", "job"]);
    let mut holder = holder.args(&reach).args(["--", "sleep", "30"]).spawn().unwrap();
    let clerk = cluster.clerk();
    while clerk.holder("job").await.unwrap().is_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let refused = lock(&["--try"], "echo never").code(1);
    assert!(
        refused.stdout.is_empty() && refused.stderr.contains("another client holds `job`"),
        "{refused:?}"
    );
    // Whoever asks it to stop ends its command, and the lock is free at once.
    std::process::Command::new("kill").args(["-TERM", &holder.id().to_string()]).status().unwrap();
    assert!(!holder.wait().unwrap().success());
    lock(&["--try"], "true").code(0);
    let begun = Instant::now();
    while cluster.call(&["get", "short"]).code != Some(1) {
        assert!(begun.elapsed() < DEADLINE, "a key outlives its time");
    }
    cluster.call(&["touch", "short", "--for", "1s"]).code(1);
    let long = clerk.get_with_ttl(["long"]).await.unwrap().remove(0).unwrap();
    assert!(long.left > Some(Duration::from_secs(60)), "{long:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_speak_protocol_1_refuse_them_and_say_so() {
    let cluster = Cluster::start(&["--max-protocol", "1"]).await;
    let refused = cluster.call(&["add", "visits"]).code(4);
    assert!(
        refused.stderr.contains("protocol version 1") && refused.stderr.contains("upgrade"),
        "{refused:?}"
    );
    cluster.call(&["get", "visits"]).code(1);
}

#[test]
fn neither_the_lock_nor_its_command_outlives_the_other() {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    let alone = support::Alone::start(&[]);
    let lock = |words: &[&str]| {
        let mut command = raftmap(&["lock", "--servers", &alone.address]);
        command.args(words).stdin(Stdio::null()).stdout(Stdio::piped());
        command
    };
    let ended = |words: &[&str]| Ended::of(lock(words).output().unwrap());
    ended(&["", "--", "true"]).code(2);
    ended(&["job", "--ttl", "10ms", "--", "true"]).code(2);
    ended(&["job", "--ttl", "1h", "--", "/no/such/program"]).code(4);
    let begun = std::time::Instant::now();
    ended(&["job", "--try", "--at-least", "1s", "--", "true"]).code(0);
    assert!(begun.elapsed() >= Duration::from_secs(1));

    let mut holder =
        lock(&["job/000017", "--", "sh", "-c", "echo runs; sleep 20; echo still"]).spawn().unwrap();
    let mut said = BufReader::new(holder.stdout.take().unwrap()).lines();
    assert_eq!(said.next().unwrap().unwrap(), "runs");
    ended(&["job", "--try", "--", "true"]).code(0);
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert!(said.next().is_none());
}
