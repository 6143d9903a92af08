//! The JSON that `raftmap torture`, `raftmap demo` and `raftmap check` print and write. The shortest torture takes twelve seconds.

use std::fs;

use support::raftmap_command;
use tempfile::TempDir;

use super::json::{assert_exit_code_and_fields, assert_json_fields};

const REPORT_FIELDS: &str = "\
    passed complete=true says_nothing seed=7 nodes=3 clients=2 faults=[\"kill\"] seconds# cycles# \
    idle_cycles# history$ dir tally.runs=1 faults_begun# never_fired kills processes_killed# restarts# \
    pauses pause_max_ms partitions disk_full wiped replaced refused_starts# datagrams.sent# datagrams.cut# \
    datagrams.lost# datagrams.doubled# datagrams.delayed# datagrams.held_back# datagrams.overflowed# \
    operations# ops_per_s# acknowledged# reads# reads_unanswered# unknown# refused# unresolved# failovers# \
    failover_max_ms converged_max_ms log_bytes_max# log_bytes_bound# disk_bytes_max# disk_bytes_bound# \
    memory_bytes_max# memory_bytes_bound# lost=0 doubled=0 stale=0 findings recipes checks# checks_unknown# \
    read_again# changed_later# audited# ledger_operations# directories_verified# problems bootstrap$ \
    cluster_id$ slips write_batches_min";

const TALLY_FIELDS: &str = "next_seed=8 runs=1 passed# seconds# cycles# processes_killed# faults operations# acknowledged# \
    reads# unknown# unresolved# checks# checks_unknown# lost=0 doubled=0 stale=0 others# changed_later# problems# \
    not_passed";

const HISTORY_FIELDS: &str = "client# operation$ key$ value invoked_ns# returned_ns result index";

const TABLE_FIELDS: &str = "\
    faults=[\"damage\"] span_transactions_min turn_commits_min tables.mixed_cycles# tables.bulk_reads# \
    tables.bulk_writes# tables.damaged# tables.damage_found# tables.damage_repaired# tables.written_min# \
    tables.merges_min# tables.cold_reads_min# tables.transfers_of_changes_min# tables.whole_transfers_min# \
    lost=0 doubled=0 stale=0 tables.ttl_reads#";

/// A report names a kind of fault only if it has happened, and a short run on a busy machine may have none.
const SHARED_FIELDS: &str = "passed=true seed=7 problems=[] kept counts.acknowledged_writes# counts.holds_of_the_lock# \
    counts.unshared_opens_refused# counts.cycles#";

const DEMO_FIELDS: &str = "\
    acked clients digests_equal dir doubled examples failover_max_ms failover_p50_ms failovers kills \
    leader_kills lost=0 never_sent nodes not_done ops_per_s passed problems reads reordered restarts \
    says_nothing seconds seed stale_reads torn_reads unknown";

#[test]
fn torture_keeps_its_report_its_tally_and_its_history() {
    let args = "torture --minutes 0.2 --clients 2 --faults kill --history history --tally tally --dir run";
    let folder = run(args, REPORT_FIELDS);
    let read = |name| fs::read_to_string(folder.path().join(name)).unwrap();
    assert_json_fields("tally", &read("tally"), TALLY_FIELDS);
    assert_json_fields("history", read("history").lines().next().unwrap(), HISTORY_FIELDS);
}

#[test]
fn torture_with_tables_on_small_disks_keeps_its_report() {
    run(
        "torture --minutes 0.2 --clients 2 --large --disk-quota 128MiB --faults damage --dir run",
        TABLE_FIELDS,
    );
}

#[test]
fn torture_of_a_shared_map_keeps_its_report() {
    run("torture --shared --minutes 0.2 --clients 2 --dir run", SHARED_FIELDS);
}

#[test]
fn demo_keeps_its_report_and_check_reads_its_history() {
    let folder = run("demo --nodes 3 --seconds 4 --clients 2 --kill-every 2s --history history", DEMO_FIELDS);
    let checked = raftmap_command(&["check", "--json", "history"]).current_dir(&folder).output().unwrap();
    assert_exit_code_and_fields("check", &checked, 0, "checks examples found keys operations passed unknown");
}

/// Runs the command in a new folder, checks its report, and returns the folder.
#[track_caller]
fn run(args: &str, fields: &str) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut command = raftmap_command(&[]);
    command.current_dir(&folder).env("RAFTMAP_DEV_DIR", folder.path().join("development"));
    let ended = command.args(args.split(' ')).args(["--json", "--seed", "7"]).output().unwrap();

    // On a busy machine so short a run may prove too little, and then ends with 1.
    let passed = String::from_utf8_lossy(&ended.stdout).contains("\"passed\":true");
    assert_exit_code_and_fields(args, &ended, i32::from(!passed), fields);
    folder
}
