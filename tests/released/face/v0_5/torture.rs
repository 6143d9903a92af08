//! The flags and the JSON that `raftmap torture` gained in 0.5.0.

use support::raftmap_command;

use super::json::assert_exit_code_and_fields;

/// A report names a kind of fault only if it has happened, and a short run on a busy machine may have none.
const SHARED_FIELDS: &str = "passed=true seed=7 problems=[] kept counts.acknowledged_writes# counts.holds_of_the_lock# \
    counts.unshared_opens_refused# counts.cycles#";

#[test]
fn torture_of_a_shared_map_keeps_its_released_report_format() {
    let folder = tempfile::tempdir().unwrap();
    let args = "torture --json --shared --minutes 0.2 --clients 2 --seed 7 --dir run";
    let ended = raftmap_command(&[]).current_dir(&folder).args(args.split(' ')).output().unwrap();
    assert_exit_code_and_fields(args, &ended, 0, SHARED_FIELDS);
}

#[test]
fn torture_on_small_disks_keeps_its_released_report_format() {
    let folder = tempfile::tempdir().unwrap();
    let args = "torture --json --minutes 0.2 --clients 2 --large --disk-quota 128MiB --faults kill --seed 7 --dir run";
    let mut command = raftmap_command(&[]);
    command.current_dir(&folder).env("RAFTMAP_DEV_DIR", folder.path().join("development"));
    let ended = command.args(args.split(' ')).output().unwrap();

    // On a busy machine so short a run may prove too little, and then ends with 1.
    let passed = String::from_utf8_lossy(&ended.stdout).contains("\"passed\":true");
    assert_exit_code_and_fields(
        args,
        &ended,
        i32::from(!passed),
        "tables.ttl_reads# lost=0 doubled=0 stale=0",
    );
}
