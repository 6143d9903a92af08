//! `raftmap demo`: its verdict, and that its nodes do not outlive it.

use std::path::Path;

use super::process::signal;
use super::runs::{assert_demo_is_clean, command, node_pids_in};
use support::{RunningProcess, eventually_blocking, run};

/// A slow machine may do too little in a short run, which then says so. A run that finds a problem is never repeated.
#[test]
fn a_short_demo_passes() {
    let run_demo = |seconds| {
        let temp = tempfile::tempdir().unwrap();
        let line = format!(
            "demo --seconds {seconds} --kill-every 1500ms --clients 4 --seed 3 --history history.jsonl"
        );
        let ended = RunningProcess::start(&mut command(&temp, &line)).wait_output();
        assert_demo_is_clean(&ended);
        let is_conclusive = ended.json()["says_nothing"].is_null();
        if is_conclusive { Ok((ended, temp)) } else { Err(ended) }
    };
    let (ended, temp) = run_demo(4).or_else(|_| run_demo(60)).expect("a minute's run is inconclusive");
    let json = ended.expect_code(0).json();
    assert!(json["passed"] == true && json["dir"].is_null() && json["seed"] == 3, "{json}");
    assert!(json["acked"].as_u64() > Some(0) && json["leader_kills"].as_u64() > Some(0), "{json}");
    let history = temp.path().join("history.jsonl");
    let checked = run(&["check", history.to_str().unwrap(), "--json"]).expect_code(0).json();
    assert!(
        checked["passed"] == true && checked["operations"].as_u64() >= json["acked"].as_u64(),
        "{checked}"
    );
}

/// A demo whose three nodes have a leader, and which kills none of them for a long time.
fn start_long_demo(temp: &tempfile::TempDir) -> RunningProcess {
    let mut demo = command(temp, "demo --seconds 3600 --kill-every 3000s --clients 1");
    // The variables of a real node must not reach the demo's.
    let demo =
        RunningProcess::start(demo.envs([("RAFTMAP_LEARNER", "true"), ("RAFTMAP_MEMORY", "nonsense")]));
    demo.wait_for_line(" leads; ");
    assert_eq!(node_pids_in(temp).len(), 3);
    demo
}

#[test]
fn the_nodes_of_the_demo_exit_when_the_demo_is_killed() {
    let temp = tempfile::tempdir().unwrap();
    start_long_demo(&temp).kill();
    eventually_blocking("the nodes to end", || node_pids_in(&temp).is_empty());
}

#[test]
fn a_node_killed_from_outside_fails_the_demo_and_its_data_is_kept() {
    let temp = tempfile::tempdir().unwrap();
    let demo = start_long_demo(&temp);
    signal(node_pids_in(&temp)[0], "KILL");
    let json = demo.wait_output().expect_code(1).json();
    assert!(
        json["passed"] == false && json["problems"][0].as_str().unwrap().contains("exited unexpectedly"),
        "{json}"
    );
    assert!(Path::new(json["dir"].as_str().unwrap()).join("node-1.log").exists(), "kept: {json}");
}
