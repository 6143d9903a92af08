//! Runs of `raftmap demo` and `raftmap torture` that pass only if the machine keeps up with their plan.

use serde_json::{Value, json};

use super::assert_finishes_within;
use super::runs::{SEED_OF_LEADERS, assert_demo_is_clean, command, run_passing_torture};
use support::RunningProcess;

/// A unit test of the plan pins this seed: all nodes are a ring at first, and one is killed.
const SEED_OF_FIVE: &str = "66522";

fn count(json: &Value, kind: &str, name: &str) -> u64 {
    json[kind][name].as_u64().unwrap()
}

#[test]
fn a_short_demo_passes_in_time() {
    for nodes in [1, 3] {
        let temp = tempfile::tempdir().unwrap();
        let line = format!("demo --nodes {nodes} --seconds 4 --kill-every 1500ms --clients 4 --seed 3");
        let ended = assert_finishes_within(34, || {
            RunningProcess::start(&mut command(&temp, &line)).wait_output().expect_code(0)
        });
        assert_demo_is_clean(&ended);
        let json = ended.json();
        for name in ["acked", "kills", "leader_kills", "restarts", "failover_p50_ms", "failover_max_ms"] {
            assert!(json[name].as_u64() > Some(0), "{name}: {json}");
        }
        assert!(json["dir"].is_null() && ended.stderr.contains("(leader)"), "{ended:?}");
    }
}

#[test]
fn every_fault_takes_effect_in_a_short_torture_run() {
    let json = run_passing_torture(3, &format!("--clients 6 --seed {SEED_OF_LEADERS}"));
    assert!(count(&json, "pauses", "leader") > 0 && count(&json, "kills", "leader") > 0, "{json}");
    for kind in ["partitions", "disk_full"] {
        assert!(json[kind].as_object().unwrap().values().any(|count| *count != 0), "{kind}: {json}");
    }
    assert_eq!(json["slips"], json!({}), "too short for slips");
}

#[test]
fn a_short_torture_run_of_five_nodes_passes() {
    let json = run_passing_torture(5, &format!("--clients 8 --faults kill,partition --seed {SEED_OF_FIVE}"));
    assert!(count(&json, "kills", "one") > 0 && count(&json, "partitions", "ring") > 0, "{json}");
}

#[test]
fn torture_replaces_a_permanently_lost_machine_under_load() {
    let json = run_passing_torture(3, "--clients 4 --faults replace");
    assert_eq!(count(&json, "replaced", "one") + count(&json, "replaced", "leader"), 1, "{json}");
}

/// No fault of this run ends a process, which would lose its counter.
#[test]
fn the_torture_workload_includes_write_batches() {
    let json = run_passing_torture(3, "--clients 4 --faults partition");
    assert!(json["write_batches_min"].as_u64() > Some(0), "{json}");
}
