//! The JSON that 0.2.0's `raftmap torture` prints and writes. Its shortest run takes twelve seconds.

use std::fs;

use support::raftmap_command;

use super::json::{assert_exit_code_and_fields, assert_json_fields};

const REPORT_FIELDS: &str = "passed complete=true says_nothing seed=7 nodes=3 clients=2 faults=[\"kill\"] seconds# cycles# \
    idle_cycles# history$ dir tally.runs=1 faults_begun# never_fired kills processes_killed# restarts# pauses \
    pause_max_ms partitions disk_full wiped replaced refused_starts# datagrams.sent# datagrams.cut# datagrams.lost# \
    datagrams.doubled# datagrams.delayed# datagrams.held_back# datagrams.overflowed# operations# ops_per_s# \
    acknowledged# reads# reads_unanswered# unknown# refused# unresolved# failovers# failover_max_ms converged_max_ms \
    log_bytes_max# log_bytes_bound# disk_bytes_max# disk_bytes_bound# memory_bytes_max# memory_bytes_bound# lost=0 \
    doubled=0 stale=0 findings recipes checks# checks_unknown# read_again# changed_later# audited# ledger_operations# \
    directories_verified# problems";

/// The fields that 0.3.0 added.
const REPORT_0_3: &str = "bootstrap=peers cluster_id$ slips write_batches_min";

const TALLY_FIELDS: &str = "next_seed=8 runs=1 passed# seconds# cycles# processes_killed# faults operations# acknowledged# \
    reads# unknown# unresolved# checks# checks_unknown# lost=0 doubled=0 stale=0 others# changed_later# problems# \
    not_passed";

const HISTORY_FIELDS: &str = "client# operation$ key$ value invoked_ns# returned_ns result index";

#[test]
fn torture_keeps_its_released_report_format() {
    let folder = tempfile::tempdir().unwrap();
    let args = "torture --json --minutes 0.2 --clients 2 --faults kill --seed 7 --history history --tally tally --dir run";
    let mut command = raftmap_command(&[]);
    command.current_dir(&folder).env("RAFTMAP_DEV_DIR", folder.path().join("development"));
    let ended = command.args(args.split(' ')).output().unwrap();
    // On a busy machine so short a run may prove too little, and then ends with 1.
    let passed = String::from_utf8_lossy(&ended.stdout).contains("\"passed\":true");
    assert_exit_code_and_fields(args, &ended, i32::from(!passed), &format!("{REPORT_FIELDS} {REPORT_0_3}"));
    let read = |name| fs::read_to_string(folder.path().join(name)).unwrap();
    assert_json_fields("tally", &read("tally"), TALLY_FIELDS);
    assert_json_fields("history", read("history").lines().next().unwrap(), HISTORY_FIELDS);
}
