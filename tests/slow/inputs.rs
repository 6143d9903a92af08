//! The command reads its arguments and input files as intended, or refuses them and stores nothing.

use std::fs;
use std::io::{self, Read};
use std::process::Stdio;

use serde_json::{Value, json};

use support::{CommandOutput, RunningProcess, SingleNode, TIMEOUT, raftmap_command, run};

fn write_input_file(node: &SingleNode, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = node.dir.path().join(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}

#[test]
fn other_formats_are_imported_whole_or_not_at_all() {
    let node = SingleNode::start(&[]);
    node.call(&["import", &write_input_file(&node, "a.csv", "\u{feff}key;value\r\ncsv;\"a;b\"\r\n")])
        .expect_code(0);
    node.call(&["import", &write_input_file(&node, ".env", "# note\nexport ENV='x y'\n")]).expect_code(0);
    node.call(&["import", &write_input_file(&node, "a.json", "{\n  \"object\": \"v\"\n}\n")]).expect_code(0);
    let etcd = json!({ "header": { "revision": 2 }, "kvs": [{ "key": "ZXRjZA==", "value": "dg==", "mod_revision": 2 }], "count": 1 });
    node.call(&["import", &write_input_file(&node, "etcd", etcd.to_string())]).expect_code(0);
    for (key, value) in [("csv", "a;b"), ("ENV", "x y"), ("object", "v"), ("etcd", "v")] {
        assert_eq!(node.call(&["get", key]).expect_code(0).stdout_text(), value);
    }
    node.call(&["import", &write_input_file(&node, "b.csv", "key,value\nfirst,1\nsecond,2,3\n")])
        .expect_code(2);
    let twice = node
        .call(&["import", &write_input_file(&node, "d.csv", "key,value\nfirst,1\nfirst,2\n")])
        .expect_code(2);
    assert!(twice.stderr.contains("line 3: `first` has another value in line 2"), "{twice:?}");
    let unknown = write_input_file(&node, "c.jsonl", "{\"key\":\"first\",\"value\":\"1\",\"lease\":7}\n");
    assert!(node.call(&["import", &unknown, "--partial"]).expect_code(2).stderr.contains("lease"));
    node.call(&["get", "first"]).expect_code(1);
}

#[test]
fn a_refused_import_from_a_pipe_writes_nothing() {
    let node = SingleNode::start(&[]);
    let piped = |text: String, flags: &[&str]| {
        let mut import = raftmap_command(&[&["import", "-"], flags].concat());
        import
            .args(node.connection_args())
            .stdin(fs::File::open(write_input_file(&node, "piped", text)).unwrap());
        CommandOutput::from_output(import.output().unwrap())
    };
    // More than a batch.
    let keys = (1000..1300).map(|key| format!("{}\n", json!({ "key": key.to_string(), "mod_revision": 2 })));
    assert!(piped(keys.collect(), &["--partial"]).expect_code(2).stderr.contains("--keys-only"));
    assert_eq!(node.call(&["export"]).expect_code(0).stdout_text().lines().count(), 1);

    assert!(piped("A=1\nA=2\n".into(), &["--if-absent"]).expect_code(0).stderr.contains("replaces line 1"));
    piped("role;name\nadmin;ann\n".into(), &["--key-column", "name", "--value-column", "role"])
        .expect_code(0);
    for (key, value) in [("A", "2"), ("ann", "admin")] {
        assert_eq!(node.call(&["get", key]).expect_code(0).stdout_text(), value);
    }
}

#[test]
fn an_endless_line_in_a_pipe_is_refused_before_the_pipe_ends() {
    let node = SingleNode::start(&[]);
    for (format, start) in [
        ("json", "{\"a\":\""),
        ("jsonl", "{\"key\":\""),
        ("csv", "key,value\na,"),
        ("env", "A="),
        ("properties", "a="),
    ] {
        let mut import = raftmap_command(&["import", "-", "--format", format]);
        import.args(node.connection_args()).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut import = import.spawn().unwrap();

        let mut line = start.as_bytes().chain(io::repeat(b'x')).take(16 << 20);
        let sent = io::copy(&mut line, &mut import.stdin.take().unwrap());
        let refused = CommandOutput::from_output(import.wait_with_output().unwrap()).expect_code(2);
        assert!(sent.is_err() && refused.stderr.contains("longer than"), "{format}: {sent:?}, {refused:?}");
    }
}

#[test]
fn a_ttl_survives_export_and_import() {
    let (from, to) = (SingleNode::start(&[]), SingleNode::start(&[]));
    from.call(&["put", "brief", "v", "--for", "1h30m"]).expect_code(0);
    from.call(&["put", "lasting", "v"]).expect_code(0);
    to.call(&["import", &write_input_file(&to, "map", from.call(&["export"]).expect_code(0).stdout)])
        .expect_code(0);
    let ttl = |line| serde_json::from_str::<Value>(line).unwrap()["for_ms"].as_u64();
    let exported = to.call(&["export"]).expect_code(0);
    let ttls: Vec<_> = exported.stdout_text().lines().take(2).map(ttl).collect();
    assert!(matches!(ttls[..], [Some(5_000_000..=5_410_000), None]), "{exported:?}");
}

#[test]
fn deleting_the_whole_map_requires_the_all_flag() {
    let node = SingleNode::start(&[]);
    ["a/1", "a/2", "b"].iter().for_each(|key| _ = node.call(&["put", key, "v"]).expect_code(0));
    node.call(&["transact", &write_input_file(&node, "empty", r#"{"do":"clear","key":""}"#)]).expect_code(2);
    node.call(&["delete", "--prefix", ""]).expect_code(2);
    assert_eq!(node.call(&["delete", "--prefix", "a/", "--json"]).expect_code(0).json()["deleted"], 2);
    assert_eq!(node.call(&["delete", "--all", "--json"]).expect_code(0).json()["deleted"], 1);
}

#[test]
fn an_oversized_transaction_file_is_refused_at_the_line_that_exceeds_the_limit() {
    let node = SingleNode::start(&[]);
    let line = format!("{}\n", json!({ "do": "put", "key": "k", "value": "v".repeat(400_000) }));
    let refused = node
        .call(&["transact", &write_input_file(&node, "large", line.repeat(9) + "no JSON\n")])
        .expect_code(2);
    assert!(refused.stderr.contains("line 3"), "{refused:?}");
}

#[test]
fn escape_codes_of_a_user_do_not_reach_the_terminal() {
    let node = SingleNode::start(&[]);
    let (input, out) =
        (write_input_file(&node, "in\x1b[31m", "a\n"), node.dir.path().join("out").display().to_string());
    let job = ["mapreduce", "run", "--map", "exit 1", "--reduce", "cat", "--out", &out, &input];
    let ended = [
        run(&[&job[..], &["--servers", &node.address]].concat()).expect_code(1),
        run(&["mapreduce", "status", "--job", "out", "--servers", &node.address]).expect_code(0),
        node.call(&["transact", &write_input_file(&node, "t", r#"{"when":"\u001b[31m","key":"a"}"#)])
            .expect_code(2),
    ];
    for ended in ended {
        let output = format!("{ended:?}");
        assert!(output.contains("[31m") && !output.contains('\x1b'), "{output:?}");
    }
    let other =
        ["mapreduce", "work", "--job", "out", "--map", "cat", "--reduce", "cat", "--servers", &node.address];
    assert!(run(&other).expect_code(2).stderr.contains("another program"));
}

#[test]
fn a_list_flag_may_end_with_a_comma_and_a_log_level_may_be_a_plain_word() {
    let node = SingleNode::start(&[]);
    let get = |servers: &str, level: &str| {
        let mut get = raftmap_command(&["get", "k", "--timeout", TIMEOUT, "--servers", servers]);
        CommandOutput::from_output(get.env("RAFTMAP_LOG", level).output().unwrap())
    };
    let named = node.address.replace("127.0.0.1", "localhost");
    assert!(!get(&format!("{named},"), "warning").expect_code(1).stderr.contains("RAFTMAP_LOG"));
    assert!(get(&node.address, "loud").expect_code(1).stderr.contains("RAFTMAP_LOG"));
    get(&format!("{0},,{0}", node.address), "").expect_code(2);
    get(",", "").expect_code(2);

    let mut serve = raftmap_command(&["serve", "--listen", "localhost:0", "--dir"]);
    RunningProcess::start(serve.arg(node.dir.path().join("second"))).wait_for_line("127.0.0.1:");
}
