//! `raftmap torture`: that it finds nothing where nothing is wrong, and what is wrong where something is.
//! These runs are asked for an hour, and interrupted once the events that a test needs have happened. `tests/timed` has the
//! runs that end by themselves.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::process::{signal, suspend};
use super::runs::{SEED_OF_LEADERS, assert_torture_is_clean, command, node_pids_in};
use support::{RunningProcess, TIMEOUT, eventually_blocking, raftmap_command, run};

/// A unit test of the plan pins this seed: its second fault kills all nodes.
const SEED_OF_ALL: &str = "923";

/// Waits until the ledger has more acknowledged appends than it has now.
#[track_caller]
fn wait_for_appends(ledger: &Path) {
    let count = || {
        let text = fs::read_to_string(ledger).unwrap_or_default();
        let lines = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        lines.filter(is_acknowledged_append).count()
    };
    let before = count();
    eventually_blocking("acknowledged appends", || count() >= before + 3);
}

fn is_acknowledged_append(line: &Value) -> bool {
    line["operation"] == "append" && line["index"].is_u64()
}

/// The run's only problem is its interruption.
#[track_caller]
fn was_only_interrupted(json: &Value) {
    let problems = json["problems"].as_array().unwrap();
    assert!(problems.len() == 1 && problems[0].as_str().unwrap().starts_with("stopped by SIGINT"), "{json}");
}

/// Writes are acknowledged before and after a kill -9, whatever the machine's speed.
#[test]
fn a_short_torture_run_with_every_fault_passes() {
    let temp = tempfile::tempdir().unwrap();
    let history = temp.path().join("history.jsonl");
    let line = "torture --minutes 60 --clients 4 --faults kill,stop,partition,disk --history history.jsonl";
    let torture = RunningProcess::start(command(&temp, line).args(["--seed", SEED_OF_LEADERS]));
    let begun = |kind: &str| torture.stderr().matches(&format!(" s  {kind} ")).count();
    torture.wait_for_line(" leads; ");
    wait_for_appends(&history);
    for (kind, before) in [("disk", 0), ("partition", 0), ("stop", 0), ("kill", begun("kill"))] {
        eventually_blocking(kind, || begun(kind) > before);
    }
    wait_for_appends(&history);
    torture.signal("INT");

    let ended = torture.wait_output().expect_code(1);
    assert_torture_is_clean(&ended, 3);
    let json = ended.json();
    was_only_interrupted(&json);
    assert!(json["processes_killed"] != 0 && json["peer_flag"] == "peers", "{json}");
    assert_eq!(json["history"], "history.jsonl", "{json}");
    assert_ledger_is_complete(&history, &json);
    assert_eq!(run(&["check", history.to_str().unwrap(), "--json"]).expect_code(0).json()["passed"], true);
    assert_falsified_ledger_is_detected(&history);
}

/// An impossible ledger is detected.
fn assert_falsified_ledger_is_detected(path: &Path) {
    let lines = read_json_lines(path);
    let write = lines.iter().rfind(|line| is_acknowledged_append(line)).unwrap();
    let mut more = write.clone();
    (more["client"], more["value"]) = (json!(99), json!("c99-000001;"));
    assert_falsified_history_fails(path, lines.iter().chain([&more]), "lost: c99");
    // Both of its lines.
    assert_falsified_history_fails(
        path,
        lines.iter().filter(|line| line["value"] != write["value"]),
        "never sent: ",
    );
    for index in [&write["index"], &Value::Null] {
        let returned = write["returned_ns"].as_u64().unwrap();
        let read = json!({
            "client": 99, "operation": "get", "key": write["key"], "value": null, "index": index,
            "invoked_ns": returned + 1, "returned_ns": returned + 2, "result": {"version": 0, "value": null},
        });
        assert_falsified_history_fails(path, lines.iter().chain([&read]), "stale read: ");
    }
}

#[track_caller]
fn assert_falsified_history_fails<'a>(path: &Path, lines: impl Iterator<Item = &'a Value>, expected: &str) {
    let text: Vec<String> = lines.map(Value::to_string).collect();
    let path = path.with_extension("doctored");
    fs::write(&path, text.join("\n")).unwrap();
    let ended = run(&["check", &path.display().to_string()]).expect_code(1);
    assert!(ended.stdout_text().contains(expected), "{expected}: {ended:?}");
}

fn read_json_lines(path: &Path) -> Vec<Value> {
    fs::read_to_string(path).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Every operation has its line, a write one more from before it was sent.
fn assert_ledger_is_complete(path: &Path, json: &Value) {
    let lines = read_json_lines(path);
    let operation = |line: &Value| (line["client"].as_u64().unwrap(), line["invoked_ns"].as_u64().unwrap());
    let (mut begun, mut ended) = (BTreeSet::new(), 0);
    for line in &lines {
        if line["returned_ns"].is_null() {
            begun.insert(operation(line));
        } else {
            ended += 1;
            assert!(line["operation"] == "get" || begun.contains(&operation(line)), "sent before: {line}");
        }
    }
    let number = |name: &str| json[name].as_u64().unwrap();
    assert_eq!(number("ledger_operations"), number("operations") + number("audited"), "{json}");
    // All that the auditor does has an outcome.
    let counted = ["acknowledged", "reads", "refused", "audited"].map(number);
    assert_eq!(ended, counted.iter().sum::<u64>(), "lines with an outcome, {counted:?} operations");
}

/// The data directories are deleted while the run has killed all nodes, and `init` bootstraps a second cluster on them.
#[test]
fn torture_detects_a_lost_write() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let mut torture = command(&temp, "torture --minutes 60 --clients 2 --faults kill");
    let torture = RunningProcess::start(torture.args(["--seed", SEED_OF_ALL, "--dir"]).arg(&dir));
    torture.wait_for_line(" leads; ");
    wait_for_appends(&dir.join("history.jsonl"));
    eventually_blocking("the run to be suspended while all nodes are down", || {
        if !node_pids_in(&temp).is_empty() {
            return false;
        }
        suspend(torture.pid());
        let are_down = node_pids_in(&temp).is_empty();
        if are_down {
            (1..=3).for_each(|id| fs::remove_dir_all(dir.join(format!("node-{id}"))).unwrap());
            torture.signal("INT");
        }
        torture.signal("CONT");
        are_down
    });
    let peers = [1, 2, 3].map(|id| {
        let log = fs::read_to_string(dir.join(format!("node-{id}.log"))).unwrap();
        format!("{id}={}", log.split_once(" listens on ").unwrap().1.lines().next().unwrap())
    });
    // The run may end before `init` has seen the new cluster serve.
    let _init = RunningProcess::start(&mut raftmap_command(&[
        "init",
        "--peers",
        &peers.join(","),
        "--timeout",
        TIMEOUT,
    ]));
    let json = torture.wait_output().expect_code(1).json();
    assert!(dir.join("history.jsonl").exists() && dir.join("node-1.log").exists(), "kept");
    assert_eq!(json["history"], dir.join("history.jsonl").display().to_string(), "{json}");
    // The keys of earlier cycles are reported as changed.
    let is_found =
        json["lost"] != 0 && json["problems"].to_string().contains("lost: ") || json["changed_later"] != 0;
    assert!(is_found && json["passed"] == false, "{json}");
    assert!(json["problems"].to_string().contains("a second cluster was bootstrapped"), "{json}");
}

#[test]
fn an_interrupt_ends_torture_with_a_report_and_a_second_interrupt_ends_it_immediately() {
    let temp = tempfile::tempdir().unwrap();
    let torture = || command(&temp, "torture --minutes 60 --clients 1 --faults stop --tally tally.json");
    let report = |torture: RunningProcess| {
        let json = torture.wait_output().expect_code(1).json();
        let dir = json["dir"].as_str().unwrap();
        assert!(Path::new(dir).join("node-1").exists(), "kept: {json}");
        assert_eq!(json["history"], format!("{dir}/history.jsonl"), "{json}");
        eventually_blocking("the nodes to end", || node_pids_in(&temp).is_empty());
        json
    };
    let first = RunningProcess::start(torture().args(["--seed", "40"]));
    first.wait_for_line(" s  stop ");
    first.signal("INT");
    let first = report(first);
    was_only_interrupted(&first);
    assert!(
        first["cycles"] != 0 && first["directories_verified"] == 3 && first["tally"]["passed"] == 0,
        "{first}"
    );

    // Without nodes the checks wait for a minute, so the second signal comes before their end.
    let second = RunningProcess::start(&mut torture());
    second.wait_for_line(" leads; ");
    node_pids_in(&temp).into_iter().for_each(|node| signal(node, "KILL"));
    second.signal("INT");
    second.wait_for_line("a second signal exits");
    second.signal("INT");
    let second = report(second);
    assert!(second["seed"] == 41 && second["tally"]["runs"] == 2, "{second}");
    assert!(second["problems"].to_string().contains("a second SIGINT"), "{second}");
    let sums: Value = serde_json::from_slice(&fs::read(temp.path().join("tally.json")).unwrap()).unwrap();
    assert_eq!(
        (&sums, &sums["operations"]),
        (&second["tally"], &first["operations"]),
        "the second counted none"
    );
}

#[test]
fn torture_refuses_invalid_arguments_with_an_explanation() {
    let dir = tempfile::tempdir().unwrap();
    let (used, ledger) = (dir.path().display().to_string(), dir.path().join("history.jsonl"));
    fs::write(&ledger, b"older\n").unwrap();
    let ledger = ledger.display().to_string();
    for (args, expected) in [
        (&["--nodes", "4"][..], "neither 3 nor 5"),
        (&["--minutes", "0"], "not a number from 0.2"),
        (&["--clients", "0"], "0 is not in 1..=64"),
        (
            &["--faults", "fire"],
            "[possible values: kill, stop, partition, disk, wipe, replace, operator, damage]",
        ),
        (&["--faults", "kill,kill"], "name each once"),
        (&["--history", &ledger], "exists: name a new file"),
        (&["--dir", &used], "is not empty"),
        (&["--tally", &ledger], "is not a tally file"),
    ] {
        let ended = run(&[&["torture"], args].concat()).expect_code(2);
        assert!(ended.stderr.contains(expected), "{args:?}: {ended:?}");
    }
    assert_eq!(fs::read(&ledger).unwrap(), b"older\n");
}
