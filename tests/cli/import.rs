//! An import of an old export brings back no expired key, and replaces no newer value. A repeated one goes on.

use std::fs;

use serde_json::{Value, json};

use support::{CommandOutput, SingleNode, raftmap_command};

/// Imports `lines` from a file, or from standard input.
fn import(node: &SingleNode, lines: &[u8], is_piped: bool, flags: &[&str]) -> CommandOutput {
    let file = node.dir.path().join("lines");
    fs::write(&file, lines).unwrap();
    let name = if is_piped { "-" } else { file.to_str().unwrap() };
    let mut import = raftmap_command(&[&["import", name, "--json"], flags, &node.connection_args()].concat());
    CommandOutput::from_output(import.stdin(fs::File::open(&file).unwrap()).output().unwrap())
}

#[test]
fn the_ttls_of_an_export_run_on_until_it_is_imported() {
    const HOUR_MS: u64 = 3_600_000;
    let node = SingleNode::start(&[]);
    let export = || {
        let text = node.call(&["export"]).expect_code(0).stdout;
        Vec::<Value>::from_iter(serde_json::Deserializer::from_slice(&text).into_iter().map(Result::unwrap))
    };
    node.call(&["put", "brief", "v", "--for", "1h"]).expect_code(0);
    node.call(&["put", "long", "v", "--for", "5h"]).expect_code(0);

    // The export as it would be if it had been taken two hours ago.
    let mut lines = export();
    for pair in &mut lines[..2] {
        pair["until_ms"] = (pair["until_ms"].as_u64().unwrap() - 2 * HOUR_MS).into();
    }
    let lines = String::from_iter(lines.iter().map(|line| format!("{line}\n")));

    for (is_piped, flags) in [(false, &[][..]), (true, &["--if-absent"]), (false, &["--overwrite"])] {
        node.call(&["delete", "--all"]).expect_code(0);
        let counts = import(&node, lines.as_bytes(), is_piped, flags).expect_code(0).json();
        assert_eq!(counts, json!({ "put": 1, "kept": 0, "expired": 1 }));
        let left = export().remove(0);
        assert_eq!(left["key"], "long");
        assert!((2 * HOUR_MS..=3 * HOUR_MS + 60_000).contains(&left["for_ms"].as_u64().unwrap()), "{left}");
    }
}

#[test]
fn an_export_replaces_another_value_only_when_told_to() {
    let node = SingleNode::start(&[]);
    let value = |key| node.call(&["get", key]).stdout_text().to_owned();
    node.call(&["put", "deleted", "old"]).expect_code(0);
    node.call(&["put", "lasting", "old"]).expect_code(0);
    node.call(&["put", "timed", "old", "--for", "1h"]).expect_code(0);
    let mut export = node.call(&["export"]).expect_code(0).stdout;

    for key in ["lasting", "timed"] {
        node.call(&["delete", "deleted"]).expect_code(0);
        node.call(&["put", key, "newer"]).expect_code(0);
        for is_piped in [false, true] {
            let refused = import(&node, &export, is_piped, &[]).expect_code(4);
            assert!(refused.stdout_text().contains(&format!("`{key}` has another value")), "{refused:?}");
            assert_eq!(value("deleted"), "", "a refused file changes nothing");
        }

        import(&node, &export, false, &["--if-absent"]).expect_code(0);
        assert_eq!(value(key), "newer");
        import(&node, &export, false, &["--overwrite"]).expect_code(0);
        assert_eq!(value(key), "old");
        export = node.call(&["export"]).expect_code(0).stdout;
    }
    assert_eq!(import(&node, &export, false, &[]).expect_code(0).json(), json!({ "put": 0, "kept": 3 }));

    import(&node, b"lasting=set\n", false, &[]).expect_code(0);
    assert_eq!(value("lasting"), "set");
}

#[test]
fn a_repeated_import_goes_on_and_leaves_later_writes_alone() {
    let value = "v".repeat(1_000);
    let table = String::from_iter((0..1_200).map(|key| format!("{key},{value}\n")));
    let export = (0..1_200)
        .map(|key| format!("{}\n", json!({ "key": key.to_string(), "value": value, "version": 1 })));

    for lines in [format!("key,value\n{table}"), String::from_iter(export) + "{\"pairs\":1200}"] {
        let node = SingleNode::start(&[]);
        let import = |is_piped, flags| import(&node, lines.as_bytes(), is_piped, flags);
        let get = |key| node.call(&["get", key]).stdout_text().to_owned();
        node.call(&["quota", "900KiB"]).expect_code(0);
        import(false, &[]).expect_code(3);
        assert_eq!([get("0"), get("1199")], [&*value, ""]);

        node.call(&["quota", "64MiB"]).expect_code(0);
        node.call(&["put", "0", "newer"]).expect_code(0);
        node.call(&["delete", "1"]).expect_code(0);
        let ended = import(true, &[]).expect_code(1);
        assert!(ended.stdout_text().contains("2 keys that were imported before"), "{ended:?}");
        assert_eq!([get("0"), get("1"), get("1199")], ["newer", "", &*value]);

        assert_eq!(import(false, &["--if-absent"]).expect_code(0).json()["put"], 1);
        assert_eq!(import(false, &["--overwrite"]).expect_code(0).json()["put"], 1_200);
        let counts = import(false, &[]).expect_code(0).json();
        assert_eq!(counts, json!({ "put": 0, "kept": 0, "imported_before": 1_200 }));
    }
}

#[test]
fn a_repeated_import_renews_a_ttl_that_counts_from_the_import() {
    let node = SingleNode::start(&[]);
    for _ in 0..2 {
        assert_eq!(
            import(&node, b"key,value,for_ms\na,1,3600000\n", true, &[]).expect_code(0).json()["put"],
            1
        );
    }
}

#[test]
fn pairs_at_the_limits_of_the_map_are_imported() {
    for key_bytes in [8, 200] {
        let node = SingleNode::start(&["--limit-key", &format!("{key_bytes}B"), "--limit-value", "100B"]);
        let line =
            |key: &str| json!({ "key": key.repeat(key_bytes), "value": "v".repeat(100), "version": 1 });
        let lines = format!("{}\n{}\n", line("a"), line("b"));
        assert_eq!(import(&node, lines.as_bytes(), false, &["--partial"]).expect_code(0).json()["put"], 2);
        assert_eq!(import(&node, lines.as_bytes(), false, &["--partial"]).expect_code(0).json()["put"], 0);
    }
}

#[tokio::test]
async fn exports_and_counts_have_the_internal_keys_but_no_locks() {
    use raftmap::{InternalSpace, Node};

    let home = tempfile::tempdir().unwrap();
    let [old, backup, restored] =
        ["old", "backup", "restored"].map(|name| format!("{}/{name}", home.path().display()));
    let spaces = [InternalSpace::Python, InternalSpace::TypedMaps];
    let map = Node::open_with(&old, raftmap::OpenOptions::new().shared()).await.unwrap();
    for space in spaces {
        map.internal(space).put_many([("app/a", "1"), ("other", "2")]).await.unwrap();
    }
    let lease = map.lease(std::time::Duration::from_secs(3_600)).await.unwrap();
    let _lock = lease.lock("app/lock").await.unwrap();

    // This lock of Django's is a pair, which the import leaves out.
    map.internal(InternalSpace::Python).put("mutex", "l1").await.unwrap();

    assert_eq!(map.node_status().await.unwrap().pairs, 5);
    assert_eq!(map.backup(&backup).await.unwrap().pairs, 5);
    let restore = ["restore", "--json", "--from", &backup, "--dir", &restored, "--accept-lost-writes"];
    assert_eq!(support::run(&restore).expect_code(0).json()["pairs"], 5);

    let node = SingleNode::start(&[]);
    let export = support::run(&["export", "--from", &backup]).expect_code(0).stdout;
    assert_eq!(import(&node, &export, true, &["--max-advance", "0"]).expect_code(0).json()["put"], 4);
    assert_eq!(node.call(&["export"]).expect_code(0).stdout_text().lines().count(), 4 + 1);
    assert_eq!(
        support::run(&["export", "--from", &restored]).expect_code(0).stdout_text().lines().count(),
        5 + 1
    );
    for (prefix, pairs) in [("other", 2), ("app/", 2)] {
        let of_directory = support::run(&["export", "--prefix", prefix, "--from", &restored]);
        let of_backup = support::run(&["export", "--prefix", prefix, "--from", &backup]);
        for export in [of_directory, of_backup, node.call(&["export", "--prefix", prefix])] {
            assert_eq!(export.expect_code(0).stdout_text().lines().count(), pairs + 1, "{prefix}");
        }
    }
}
