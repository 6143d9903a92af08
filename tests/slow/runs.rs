//! Runs of `raftmap demo` and `raftmap torture`, and their reports. The suites `stress` and `timed` share this.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use support::{CommandOutput, raftmap_command};

/// A unit test of the plan pins these seeds. With this one the leader is stopped, and later killed.
pub(crate) const SEED_OF_LEADERS: &str = "9623";

/// The command with `--json` and the arguments in `line`. Its temporary directories are in `temp`.
pub(crate) fn command(temp: &TempDir, line: &str) -> Command {
    let mut command = raftmap_command(&Vec::from_iter(line.split(' ')));
    command.arg("--json").env("TMPDIR", temp.path()).current_dir(temp);
    command
}

/// The processes that serve from a directory below `temp`.
pub(crate) fn node_pids_in(temp: &TempDir) -> Vec<u32> {
    let processes = fs::read_dir("/proc").unwrap().filter_map(|process| {
        let process = process.ok()?;
        let line = String::from_utf8_lossy(&fs::read(process.path().join("cmdline")).ok()?).into_owned();
        let serves = line.contains("\0serve\0") && line.contains(temp.path().to_str()?);
        process.file_name().to_str()?.parse().ok().filter(|_| serves)
    });
    processes.collect()
}

/// The checks of `demo` have run, and found nothing.
#[track_caller]
pub(crate) fn assert_demo_is_clean(ended: &CommandOutput) {
    let json = ended.json();
    assert!(json["problems"] == json!([]) && json["digests_equal"] == true, "{ended:?}");
    let is_idle = json["acked"] == 0 && json["reads"] == 0;
    for name in ["lost", "doubled", "reordered", "never_sent", "stale_reads", "torn_reads"] {
        assert!(json[name] == 0 || is_idle && json[name].is_null(), "{name}: {ended:?}");
    }
}

/// The checks of `torture` have found nothing, and each node stayed within bounds that fit its settings.
#[track_caller]
pub(crate) fn assert_torture_is_clean(ended: &CommandOutput, nodes: u64) {
    let json = ended.json();
    for name in ["lost", "doubled", "stale", "changed_later", "unresolved"] {
        assert_eq!(json[name], 0, "{name}: {ended:?}");
    }
    assert!(json["findings"] == json!({}) && json["directories_verified"] == nodes, "{ended:?}");
    let disk_max = if json["tables"].is_null() { 4 << 20 } else { 84 << 20 };
    for (name, bound_max) in [("log", 600 << 10), ("disk", disk_max), ("memory", 128 << 20)] {
        let of = |what: &str| json[format!("{name}_bytes_{what}")].as_u64().unwrap();
        assert!(of("max") > 0 && of("max") <= of("bound") && of("bound") <= bound_max, "{name}: {json}");
    }
}

/// Runs `torture` to its end. It must pass, and leave no file or process.
#[track_caller]
pub(crate) fn run_passing_torture(nodes: u64, flags: &str) -> Value {
    let temp = tempfile::tempdir().unwrap();
    let line = format!("torture --minutes 0.2 --nodes {nodes} {flags}");
    let ended = CommandOutput::from_output(command(&temp, &line).output().unwrap()).expect_code(0);
    assert_torture_is_clean(&ended, nodes);
    let json = ended.json();
    assert!(json["passed"] == true && json["complete"] == true && json["problems"] == json!([]), "{json}");
    assert!(json["dir"].is_null() && json["history"].is_null(), "{json}");
    assert_eq!(fs::read_dir(&temp).unwrap().count(), 0);
    json
}
