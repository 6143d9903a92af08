//! Runs of `raftmap torture` and `raftmap demo` that mostly wait.

use std::time::Duration;

use super::process::{signal, state, suspend};
use super::runs::{command, demo_is_clean, nodes_in, torture_passes};
use support::{Running, eventually_blocking, pause_blocking};

#[test]
fn torture_injects_every_operator_mistake_and_no_write_is_lost() {
    let json = torture_passes(3, "--clients 1 --faults operator --seed 2");
    let slips = json["slips"].as_object().unwrap();
    assert!(slips.len() == 10 && slips.values().all(|count| *count == 1), "{json}");
    assert!(json["bootstrap"] == "init" && json["cluster_id"].is_string(), "{json}");
}

#[test]
fn damaged_tables_are_repaired_under_kills_and_lose_nothing() {
    let json = torture_passes(3, "--clients 2 --faults kill,damage --seed 1");
    for name in ["written_min", "merges_min", "cold_reads_min", "bulk_reads", "damage_repaired"] {
        assert!(json["tables"][name].as_u64() > Some(0), "{name}: {json}");
    }
}

#[test]
fn the_demo_passes_despite_a_stall_of_all_nodes() {
    let temp = tempfile::tempdir().unwrap();
    let demo = Running::start(&mut command(&temp, "demo --seconds 10 --kill-every 9s"));
    demo.says(" leads; ");
    let nodes = nodes_in(&temp);
    nodes.iter().for_each(|node| suspend(*node));
    // Without a leader it kills no node. It resumes them all before its checks.
    eventually_blocking("the checks to begin", || nodes.iter().all(|node| state(*node) != Some('T')));
    nodes.iter().for_each(|node| suspend(*node));
    pause_blocking(Duration::from_secs(25));
    nodes.iter().for_each(|node| signal(*node, "CONT"));
    demo_is_clean(&demo.ended());
}
