//! Runs of `raftmap torture` and `raftmap demo` that mostly wait.

use std::time::Duration;

use super::process::{process_state, signal, suspend};
use super::runs::{assert_demo_is_clean, command, node_pids_in, run_passing_torture};
use support::{RunningProcess, eventually_blocking, pause_blocking};

#[test]
fn torture_injects_every_operator_mistake_and_no_write_is_lost() {
    let json = run_passing_torture(3, "--clients 1 --faults operator --seed 3");
    let mistakes = json["slips"].as_object().unwrap();
    assert!(mistakes.len() == 10 && mistakes.values().all(|count| *count == 1), "{json}");
    assert!(json["peer_flag"] == "peers" && json["cluster_id"].is_string(), "{json}");
}

#[test]
fn damaged_tables_are_repaired_under_kills_and_lose_nothing() {
    let json = run_passing_torture(3, "--clients 2 --faults kill,damage --seed 1");
    for name in ["written_min", "merges_min", "cold_reads_min", "bulk_reads", "damage_repaired"] {
        assert!(json["tables"][name].as_u64() > Some(0), "{name}: {json}");
    }
}

#[test]
fn a_large_map_loses_nothing_while_another_program_takes_the_free_space() {
    let json = run_passing_torture(3, "--clients 2 --large --faults kill,disk --seed 1");
    assert!(json["tables"]["disks_crowded"].as_u64() > Some(0), "{json}");
}

#[test]
fn the_demo_passes_despite_a_stall_of_all_nodes() {
    let temp = tempfile::tempdir().unwrap();
    let demo = RunningProcess::start(&mut command(&temp, "demo --seconds 10 --kill-every 9s"));
    demo.wait_for_line(" leads; ");
    let nodes = node_pids_in(&temp);
    nodes.iter().for_each(|node| suspend(*node));
    // Without a leader it kills no node. It resumes them all before its checks.
    eventually_blocking("the checks to begin", || nodes.iter().all(|node| process_state(*node) != Some('T')));
    nodes.iter().for_each(|node| suspend(*node));
    pause_blocking(Duration::from_secs(25));
    nodes.iter().for_each(|node| signal(*node, "CONT"));
    assert_demo_is_clean(&demo.wait_output());
}
