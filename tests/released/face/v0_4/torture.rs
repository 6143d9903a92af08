//! The flags and the JSON that `raftmap torture` and `raftmap demo` gained in 0.4.0.

use support::raftmap_command;

use super::json::assert_exit_code_and_fields;

const REPORT_FIELDS: &str = "faults=[\"damage\"] span_transactions_min turn_commits_min tables.mixed_cycles# \
    tables.bulk_reads# tables.bulk_writes# tables.damaged# tables.damage_found# tables.damage_repaired# tables.written_min# \
    tables.merges_min# tables.cold_reads_min# tables.transfers_of_changes_min# tables.whole_transfers_min# lost=0 doubled=0 \
    stale=0";

#[test]
fn torture_with_tables_keeps_its_released_report_format() {
    let folder = tempfile::tempdir().unwrap();
    let args = "torture --json --minutes 0.2 --clients 2 --large --faults damage --seed 7 --dir run";
    let mut command = raftmap_command(&[]);
    command.current_dir(&folder).env("RAFTMAP_DEV_DIR", folder.path().join("development"));
    let ended = command.args(args.split(' ')).output().unwrap();
    // On a busy machine so short a run may prove too little, and then ends with 1.
    let passed = String::from_utf8_lossy(&ended.stdout).contains("\"passed\":true");
    assert_exit_code_and_fields(args, &ended, i32::from(!passed), REPORT_FIELDS);
}

#[test]
fn demo_keeps_its_released_report_format() {
    let folder = tempfile::tempdir().unwrap();
    let args = "demo --json --nodes 3 --seconds 4 --clients 2 --kill-every 2s --seed 7";
    let mut command = raftmap_command(&[]);
    command.current_dir(&folder).env("RAFTMAP_DEV_DIR", folder.path().join("development"));
    let ended = command.args(args.split(' ')).output().unwrap();
    let passed = String::from_utf8_lossy(&ended.stdout).contains("\"passed\":true");
    assert_exit_code_and_fields(args, &ended, i32::from(!passed), "says_nothing lost=0");
}
