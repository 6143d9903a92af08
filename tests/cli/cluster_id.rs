//! Commands that meet two clusters.

use std::io::Write;
use std::process::Stdio;

use support::{CommandOutput, RunningProcess, SingleNode, TIMEOUT, raftmap_command, run};

fn cluster_id(map: &SingleNode) -> String {
    map.call(&["put", "color", "green"]).expect_code(0);
    map.call(&["status", "--json"]).expect_code(0).json()["cluster_id"].as_str().unwrap().into()
}

/// The node loses its volume and bootstraps again, which looks like a first start to all but a running client.
#[test]
fn a_new_cluster_at_the_same_address_fails_an_import_and_a_watch() {
    let SingleNode { node, address, dir } = SingleNode::start(&[]);
    let call = |args: &[&str]| run(&[args, &["--servers", &address, "--timeout", TIMEOUT]].concat());
    let mut import =
        raftmap_command(&["import", "-", "--partial", "--servers", &address, "--timeout", TIMEOUT]);
    let mut import =
        import.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let watch = RunningProcess::start(&mut raftmap_command(&[
        "watch",
        "",
        "--after",
        "0",
        "--servers",
        &address,
        "--timeout",
        TIMEOUT,
    ]));
    // The import reads more than a pipe holds only once it knows its cluster.
    let line = |at| format!("{{\"key\":\"{at}\",\"value\":\"{}\"}}\n", "v".repeat(20_000));
    input.write_all((0..100).map(line).collect::<String>().as_bytes()).unwrap();
    call(&["put", "old", "v"]).expect_code(0);
    watch.wait_for_line("old");
    drop(node);
    let mut serve = raftmap_command(&["serve", "--listen", &address]);
    let _node = RunningProcess::start(serve.arg("--dir").arg(dir.path().join("empty")));
    let refusal = "which is not a restore of cluster";
    let watched = watch.wait_output().expect_code(4);
    assert!(watched.stderr.contains(refusal), "{watched:?}");
    drop(input);
    let ended = CommandOutput::from_output(import.wait_with_output().unwrap());
    let message = ended.expect_code(4).stderr;
    assert!(message.contains(refusal), "{message}");
    assert_eq!(call(&["scan", ""]).expect_code(0).stdout_text(), "");
    call(&["put", "later", "v"]).expect_code(0);
}

#[test]
fn a_command_pinned_to_a_cluster_id_refuses_another_cluster_and_status_shows_both_ids() {
    let (ours, other) = (SingleNode::start(&[]), SingleNode::start(&[]));
    let (id, other_id) = (cluster_id(&ours), cluster_id(&other));
    let backup = ours.dir.path().join("map.backup");
    for args in [
        &["put", "color", "red"][..],
        &["status"],
        &["member", "list"],
        &["backup", "--out", backup.to_str().unwrap()],
    ] {
        let mut command = raftmap_command(args);
        command.args(["--servers", &other.address, "--timeout", TIMEOUT]).env("RAFTMAP_CLUSTER_ID", &id);
        let refused = CommandOutput::from_output(command.output().unwrap()).expect_code(4);
        assert!(refused.stderr.contains(&format!("belongs to cluster {other_id}")), "{refused:?}");
    }
    let both = format!("{},{}", other.address, ours.address);
    run(&["put", "color", "blue", "--servers", &both, "--timeout", TIMEOUT, "--cluster-id", &id])
        .expect_code(0);
    assert_eq!(
        [&ours, &other].map(|map| map.call(&["get", "color"]).expect_code(0).stdout),
        [&b"blue"[..], b"green"]
    );
    assert_eq!(ours.call(&["member", "list", "--json"]).expect_code(0).json()["cluster_id"], id);
    let status = run(&["status", "--servers", &both, "--timeout", TIMEOUT]).expect_code(1);
    assert!(
        [&id, &other_id, "different clusters"].iter().all(|part| status.stdout_text().contains(part)),
        "{status:?}"
    );
}
