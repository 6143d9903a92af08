//! The command: its flags, its exit codes, and the fields of its JSON. Human-readable text may change.

use std::process::Output;

use serde_json::Value;
use support::{Program, TIMEOUT, raftmap_command};

use super::super::fixtures::FixtureCluster;
use super::super::fixtures::v0_1 as directories;
use super::super::operate::{start_all, stop};

/// Every command with its flags.
const FLAGS: &[(&str, &str)] = &[
    (
        "serve",
        "--id --dir --listen --peers --max-raft-state --identity --heartbeat --election-min --election-max --limit-key \
         --limit-value --session-ttl --disk-quota",
    ),
    ("put", "--json --servers --identity --timeout"),
    ("append", "--json --servers --identity --timeout"),
    ("get", "--json --stale --servers --identity --timeout"),
    ("delete", "--json --servers --identity --timeout"),
    ("cas", "--json --servers --identity --timeout"),
    ("scan", "--json --limit --after --servers --identity --timeout"),
    ("status", "--json --servers --identity --timeout"),
    ("log verify", "--json --dir"),
    ("log dump", "--json --dir"),
    ("cert new-cluster", "--json --out"),
    ("cert node", "--json --cluster --id --out"),
    ("cert client", "--json --cluster --name --out"),
    ("bench", "--json --servers --identity --timeout --op --clients --seconds --value-bytes"),
    ("demo", "--json --nodes --seconds --clients --kill-every --dir --seed --history"),
    ("torture", "--json --nodes --minutes --clients --faults --history --tally --seed --dir --keep"),
    ("check", "--json"),
];

#[test]
fn every_released_flag_is_still_accepted() {
    for (command, flags) in FLAGS {
        let help = raftmap_command(&[]).args(command.split(' ')).arg("--help").output().unwrap();
        let help = String::from_utf8(help.stdout).unwrap();
        for flag in flags.split(' ') {
            assert!(
                help.contains(&format!("{flag} ")) || help.contains(&format!("{flag}\n")),
                "{command} {flag}:\n{help}"
            );
        }
    }
}

/// One node, alone, with limits of its own.
const ALONE: FixtureCluster = FixtureCluster {
    name: "command",
    ids: &[1],
    development: false,
    settings: &[
        "--max-raft-state",
        "1MiB",
        "--disk-quota",
        "1GiB",
        "--heartbeat",
        "50ms",
        "--election-min",
        "1s",
        "--election-max",
        "1500ms",
        "--limit-key",
        "16",
        "--limit-value",
        "1KiB",
        "--session-ttl",
        "1h",
    ],
};

/// A command's arguments, its exit code, and the fields of its JSON object, including those of the first element of each list.
const CALLS: &[(&str, i32, &str)] = &[
    ("put key value", 0, "version"),
    ("append key more", 0, "version"),
    ("get key", 0, "found key value version"),
    ("get key --stale", 0, "found key value version"),
    ("get absent", 1, "found key version"),
    ("cas key 7777 new", 1, "current swapped"),
    ("cas fresh 0 new", 0, "swapped version"),
    ("scan ke --limit 1 --after k", 0, "more pairs pairs.key pairs.value pairs.version"),
    ("delete key", 0, "existed"),
    ("delete key", 1, "existed"),
    ("put a-key-that-is-too-long value", 4, "error exit_code"),
    ("put key", 2, ""),
    (
        "status",
        0,
        "leader nodes nodes.address nodes.applied nodes.committed nodes.disk_bytes nodes.durable nodes.fsync_p50_us \
         nodes.fsync_p99_us nodes.id nodes.lag nodes.last nodes.leader nodes.max_raft_state nodes.no_space nodes.pairs \
         nodes.raft_state_bytes nodes.reachable nodes.role nodes.sessions nodes.snapshot nodes.syncs nodes.term",
    ),
    (
        "bench --op put --clients 2 --seconds 1 --value-bytes 10",
        0,
        "clients errors max_us op ops_per_s p50_us p99_us seconds value_bytes",
    ),
];

/// 0 or 1.
const EXIT_0_OR_1: i32 = -1;

/// Those on a directory whose node does not run, and on what `cert` makes; `DIR` is a folder, `LOG` the log's.
const OFFLINE_CALLS: &[(&str, i32, &str)] = &[
    (
        "log verify --dir LOG",
        0,
        "cluster files files.path files.what frames last_index last_term node snapshot_index sound tail_bytes term vote",
    ),
    ("log dump --dir LOG", 0, "lines lines.capacity lines.path lines.segment"),
    ("log verify --dir DIR", 5, "error exit_code"),
    ("cert new-cluster --out DIR/new", 0, "dir made"),
    ("cert new-cluster --out DIR/new", 4, "error exit_code"),
    ("cert node --cluster DIR/new --id 7 --out DIR/seven", 0, "dir made"),
    ("cert client --cluster DIR/new --name me --out DIR/me", 0, "dir made"),
    // Whether so short a one proves anything depends on the machine.
    (
        "demo --nodes 3 --seconds 4 --clients 2 --kill-every 2s --seed 7 --history DIR/history.jsonl",
        EXIT_0_OR_1,
        "acked clients digests_equal dir doubled examples failover_max_ms failover_p50_ms failovers kills leader_kills lost \
         never_sent nodes not_done ops_per_s passed problems reads reordered restarts seconds seed stale_reads torn_reads \
         unknown",
    ),
    ("check DIR/history.jsonl", 0, "checks examples found keys operations passed unknown"),
    ("check DIR", 2, ""),
];

#[tokio::test(flavor = "multi_thread")]
async fn every_released_command_keeps_its_exit_code_and_output() {
    let folder = directories::unpack();
    let mut cluster = ALONE.cluster(folder.path());
    start_all(&mut cluster, &Program::current(), &[]).await;
    let identity = cluster.options().identity.unwrap().display().to_string();
    let server = cluster.servers();
    for (arguments, code, fields) in CALLS {
        let args = arguments.split(' ').chain([
            "--json",
            "--timeout",
            TIMEOUT,
            "--servers",
            &server,
            "--identity",
            &identity,
        ]);
        assert_exit_code_and_fields(
            arguments,
            &raftmap_command(&[]).args(args).output().unwrap(),
            *code,
            fields,
        );
        let mut by_environment = raftmap_command(&[]);
        by_environment.env("RAFTMAP_SERVERS", &server).env("RAFTMAP_IDENTITY", &identity);
        let reported = by_environment.args(["get", "fresh", "--timeout", TIMEOUT]).output().unwrap();
        assert!([Some(0), Some(1)].contains(&reported.status.code()), "{reported:?}");
    }
    let log = cluster.node_dir(1).display().to_string();
    let in_use = raftmap_command(&["log", "verify", "--json", "--dir", &log]).output().unwrap();
    assert_exit_code_and_fields("in use", &in_use, 5, "error exit_code");
    stop(&mut cluster, 1).await;

    let dir = folder.path().display().to_string();
    for (arguments, code, fields) in OFFLINE_CALLS {
        let arguments = arguments.replace("DIR", &dir).replace("LOG", &log);
        let mut command = raftmap_command(&[]);
        command.env("RAFTMAP_DEV_DIR", folder.path().join("development"));
        assert_exit_code_and_fields(
            &arguments,
            &command.args(arguments.split(' ')).arg("--json").output().unwrap(),
            *code,
            fields,
        );
    }
}

/// The exit code, and one object on the last line with at least these fields.
#[track_caller]
fn assert_exit_code_and_fields(args: &str, ended: &Output, code: i32, fields: &str) {
    let ended_so = |code| ended.status.code() == Some(code);
    assert!(ended_so(code) || code == EXIT_0_OR_1 && (ended_so(0) || ended_so(1)), "{args}: {ended:?}");
    let stdout = String::from_utf8(ended.stdout.clone()).unwrap();
    let last = stdout.lines().last().unwrap_or("null");
    let object: Value = serde_json::from_str(last).unwrap();
    for field in fields.split_whitespace() {
        let found = field.split('.').try_fold(&object, |found, name| match found {
            Value::Array(list) => list.first()?.get(name),
            found => found.get(name),
        });
        assert!(found.is_some(), "{args}: no {field} in {last}");
    }
}
