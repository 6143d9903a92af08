//! Numbers that are added to, several keys at once, and TTLs.

use serde_json::json;

use support::{SingleNode, eventually_blocking};

#[test]
fn a_transaction_changes_several_keys_atomically() {
    let node = SingleNode::start(&[]);
    assert_eq!(node.call(&["add", "visits"]).expect_code(0).stdout_text(), "1\n");
    assert_eq!(node.call(&["add", "visits", "-3"]).expect_code(0).stdout_text(), "-2\n");
    assert_eq!(node.call(&["add", "visits", "2", "--json"]).expect_code(0).json(), json!({ "sum": 0 }));
    node.call(&["put", "word", "x"]).expect_code(0);
    let refused = node.call(&["add", "word"]).expect_code(4);
    assert!(refused.stderr.contains("not a 64-bit integer"), "{refused:?}");

    let file = node.dir.path().join("order.jsonl");
    let path = file.to_str().unwrap();
    let order = r#"{"when":"absent","key":"order/1"}
        {"do":"put","key":"order/1","value":"tea"}

        {"do":"add","key":"orders","by":1}"#;
    std::fs::write(&file, order).unwrap();
    let done = node.call(&["transact", path]).expect_code(0);
    assert!(
        done.stdout_text().starts_with("version ") && done.stdout_text().ends_with(", number 1\n"),
        "{done:?}"
    );
    let again = node.call(&["transact", path]).expect_code(1);
    assert!(again.stdout_text().starts_with("not done: line 1 is not met"), "{again:?}");
    let json = node.call(&["transact", path, "--json"]).expect_code(1).json();
    assert_eq!((&json["done"], &json["line"]), (&json!(false), &json!(1)));
    assert_eq!(node.call(&["get", "orders"]).expect_code(0).stdout_text(), "1");

    std::fs::write(
        &file,
        "{\"do\":\"delete\",\"key\":\"order/1\"}\n\n{\"do\":\"add\",\"key\":\"word\",\"by\":1}",
    )
    .unwrap();
    let undone = node.call(&["transact", path]).expect_code(4);
    assert!(undone.stderr.contains("line 3 cannot be done"), "{undone:?}");
    assert_eq!(node.call(&["get", "order/1"]).expect_code(0).stdout_text(), "tea");
    std::fs::write(&file, "{\"do\":\"delete\"}").unwrap();
    let mistaken = node.call(&["transact", path]).expect_code(2);
    assert!(mistaken.stderr.contains("order.jsonl: line 1: has no `key`"), "{mistaken:?}");

    let brief = r#"{"do":"put","key":"order/2","value":"","for_ms":1}
        {"do":"add","key":"order/3","by":1,"for_ms":1}
        {"do":"insert","key":"order/","value":"","for_ms":1}
        {"do":"touch","key":"order/1","for_ms":1}"#;
    std::fs::write(&file, brief).unwrap();
    node.call(&["transact", path]).expect_code(0);
    eventually_blocking("all four to expire", || {
        node.call(&["scan", "order/"]).expect_code(0).stdout.is_empty()
    });
}

#[test]
fn a_ttl_is_set_and_extended_until_the_key_expires() {
    let node = SingleNode::start(&[]);
    node.call(&["put", "short", "x", "--for", "300ms"]).expect_code(0);
    node.call(&["put", "long", "x", "--for", "1h"]).expect_code(0);
    node.call(&["touch", "long", "--for", "10h"]).expect_code(0);
    eventually_blocking("the key to expire", || node.call(&["get", "short"]).code == Some(1));
    node.call(&["touch", "short", "--for", "1s"]).expect_code(1);
    let exported = node.call(&["export"]).expect_code(0);
    let long: serde_json::Value =
        serde_json::from_str(exported.stdout_text().lines().next().unwrap()).unwrap();
    assert!(long["for_ms"].as_u64() > Some(2 * 3_600_000), "{long}");
}
