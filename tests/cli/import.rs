//! An import of an old export brings back no expired key, and replaces no newer value.

use std::fs;

use serde_json::{Value, json};

use support::{CommandOutput, SingleNode, raftmap_command};

/// Imports `lines` from a file, or as a stream from standard input.
fn import(node: &SingleNode, lines: &[u8], is_streamed: bool, flags: &[&str]) -> CommandOutput {
    let file = node.dir.path().join("lines");
    fs::write(&file, lines).unwrap();
    let name = if is_streamed { "-" } else { file.to_str().unwrap() };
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

    for (is_streamed, flags) in [(false, &[][..]), (true, &["--if-absent"]), (false, &["--overwrite"])] {
        node.call(&["delete", "--all"]).expect_code(0);
        let counts = import(&node, lines.as_bytes(), is_streamed, flags).expect_code(0).json();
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
    let export = node.call(&["export"]).expect_code(0).stdout;
    assert_eq!(import(&node, &export, false, &[]).expect_code(0).json(), json!({ "put": 0, "kept": 3 }));

    for key in ["lasting", "timed"] {
        node.call(&["delete", "deleted"]).expect_code(0);
        node.call(&["put", key, "newer"]).expect_code(0);
        let refused = import(&node, &export, false, &[]).expect_code(4);
        assert!(refused.stdout_text().contains(&format!("`{key}` has another value")), "{refused:?}");
        assert_eq!(value("deleted"), "", "a refused file changes nothing");

        import(&node, &export, true, &[]).expect_code(3);
        import(&node, &export, false, &["--if-absent"]).expect_code(0);
        assert_eq!(value(key), "newer");
        import(&node, &export, false, &["--overwrite"]).expect_code(0);
        assert_eq!(value(key), "old");
    }

    import(&node, b"lasting=set\n", false, &[]).expect_code(0);
    assert_eq!(value("lasting"), "set");
}
