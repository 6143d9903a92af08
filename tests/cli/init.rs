//! `raftmap init` without certificates. Races, kills and refusals are in `tests/slow/init.rs`.

use support::{RunningProcess, TIMEOUT, free_address, raftmap_command, run};

#[test]
fn a_single_node_waits_for_init_and_a_second_init_changes_nothing() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address().to_string());
    let mut serve = raftmap_command(&["serve", "--id", "7", "--listen", &address, "--join", &address]);
    let node = RunningProcess::start(serve.arg("--dir").arg(dir.path().join("data")));
    node.wait_for_line("to bootstrap a new cluster, run raftmap init");
    let call =
        |args: &[&str]| run(&[args, &["--servers", &address, "--timeout", TIMEOUT]].concat()).expect_code(0);
    let status = call(&["status"]);
    assert!(status.stdout_text().contains("waits for raftmap init"), "{status:?}");

    let init = ["init", "--peers", &format!("7={address}"), "--timeout", TIMEOUT];
    let first = run(&init).expect_code(0);
    call(&["put", "color", "green"]);
    let before = call(&["status", "--json"]).json();
    let id = before["cluster_id"].as_str().unwrap();
    assert_eq!(first.stdout_text(), format!("cluster {id} is bootstrapped, and serves\n"));
    assert_eq!(before["nodes"][0]["advises_join"], false);
    assert_eq!(run(&init).expect_code(0).stdout_text(), format!("cluster {id} exists, and serves\n"));
    let again = run(&[&init[..], &["--json"]].concat()).expect_code(0).json();
    assert_eq!(again, serde_json::json!({ "cluster_id": id, "created": false }));
    assert_eq!(call(&["get", "color"]).stdout_text(), "green");
}

#[test]
fn init_reports_invalid_arguments_by_name() {
    let check = |args: &[&str], expected: &str| {
        let output = run(&[&["init"], args].concat()).expect_code(2).stderr;
        assert!(output.contains(expected), "{output}");
    };
    let (one, other) = (free_address(), free_address());
    check(&[], "--peers");
    check(&["--peers", &one.to_string()], "write ID=HOST:PORT");
    check(&["--peers", "1=localhost"], "write ID=HOST:PORT");
    check(&["--peers", &format!("0={one}")], "node ids begin at 1");
    check(&["--peers", &format!("1={one},1={other}")], "node 1 is listed twice");
    check(&["--peers", &format!("1={one},2={one}")], "nodes 1 and 2 have the same address");
    check(&["--peers", &format!("1={one}"), "--timeout", "0s"], "--timeout");
    check(&["--peers", &format!("1={one}"), "--identity", "no-such-identity"], "no-such-identity");
}
