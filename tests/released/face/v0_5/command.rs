//! The flags, exit codes, JSON fields and input formats that 0.5.0's command has beyond those of 0.4.0. Text for people may change.

use std::fs;
use std::path::Path;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::{TIMEOUT, raftmap_command};

use super::commands::{ExpectedCall, run_in_folder, start_node_and_run_calls};
use super::fixtures::v0_5::{self, SHARED_CLOSED, SHARED_KILLED};
use super::json::assert_exit_code_and_fields;

/// Files that the calls read.
const FILES: &[(&str, &str)] = &[
    ("steps.jsonl", "{\"do\":\"put\",\"key\":\"transacted\",\"value\":\"yes\"}\n"),
    ("escapes.properties", "i/escaped=Gr\\u00FC\\u00DFe\ni/continued=a,\\\n  b\n"),
    ("guessed", "a=1\nurl=db\\://x\n"),
];

/// These get `--dir`, and work both beside a host and without one.
const CALLS_ON_A_DIRECTORY: &[ExpectedCall] = &[
    ("put fresh one", 0, "version#"),
    ("append fresh ,two", 0, "version#"),
    ("get fresh", 0, "found=true key=fresh value=one,two version#"),
    ("get absent", 1, "found=false"),
    ("cas fresh 0 three", 1, "swapped=false"),
    ("add sum 2", 0, "sum=2"),
    ("touch fresh --for 2h", 0, "existed=true"),
    ("delete fresh", 0, "existed=true"),
    ("transact steps.jsonl", 0, "done=true version#"),
    ("import escapes.properties", 0, "put=2"),
    ("import guessed", 2, "error$ exit_code=2"),
    ("scan i/", 0, "pairs.0.value=a,b pairs.1.value=Grüße"),
    ("export --prefix i/", 0, "pairs=2"),
    ("backup --out map.backup", 0, "pairs# index#"),
    ("quota", 0, "used_bytes#"),
    ("get color --servers 127.0.0.1:1", 2, ""),
];

const CALLS_BESIDE_A_HOST: &[ExpectedCall] = &[
    ("status --ready", 0, "hosted=true host_pid# nodes.0.pairs#"),
    ("watch transacted --after 0 --limit 1", 0, "index# event$"),
    ("lock job -- true", 0, ""),
];

const CALLS_WITHOUT_A_HOST: &[ExpectedCall] = &[
    ("status", 0, "hosted=false host_pid=null nodes.0.pairs#"),
    ("status --ready", 1, "hosted=false"),
    ("watch transacted --timeout 2s", 4, "error$ exit_code=4"),
    ("lock job --timeout 2s -- true", 4, ""),
];

#[test]
fn calls_on_a_directory_keep_their_exit_codes_and_output_beside_a_host() {
    let folder = v0_5::unpack();
    let _host = Map::open_with(folder.path().join(SHARED_CLOSED), OpenOptions::new().shared()).unwrap();
    check_calls_on(folder.path(), SHARED_CLOSED, &[CALLS_ON_A_DIRECTORY, CALLS_BESIDE_A_HOST].concat());
}

#[test]
fn calls_on_a_directory_keep_their_exit_codes_and_output_after_its_host_was_killed() {
    let folder = v0_5::unpack();
    check_calls_on(folder.path(), SHARED_KILLED, &[CALLS_ON_A_DIRECTORY, CALLS_WITHOUT_A_HOST].concat());
}

#[test]
fn a_call_creates_no_map_and_is_refused_by_an_unshared_one() {
    let folder = v0_5::unpack();
    check_calls_on(folder.path(), "typo", &[("put a b --timeout 2s", 2, "error$ exit_code=2")]);
    assert!(!folder.path().join("typo").exists());

    let _unshared = Map::open(folder.path().join(SHARED_CLOSED)).unwrap();
    check_calls_on(folder.path(), SHARED_CLOSED, &[("get color --timeout 2s", 5, "error$ exit_code=5")]);
}

/// The node and the operator of `start_node_and_run_calls` both have the secret.
#[tokio::test(flavor = "multi_thread")]
async fn the_secret_is_an_identity_for_a_node_and_for_an_operator() {
    let folder = v0_5::unpack();
    start_node_and_run_calls(folder.path(), &[], &[("backup --out map.backup", 0, "pairs=0")]).await;

    check_offline_call(folder.path(), "cert show secrets/cluster", 0, "is_secret=true cluster$ fingerprint$");
    check_offline_call(folder.path(), "cert show secrets/node-3", 0, "is_secret=false");
}

#[test]
fn export_skips_a_missing_table_only_when_told_to() {
    let temp = v0_5::unpack();
    let folder = temp.path();
    fs::remove_file(v0_5::oldest_table(&folder.join(SHARED_KILLED))).unwrap();

    check_offline_call(folder, "export --from shared-killed", 1, "error$ exit_code=1");
    let args = "export --from shared-killed --skip-damaged --prefix expiring/snapshot";
    let ended = run_in_folder(raftmap_command(&[]), folder, args);
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert!(String::from_utf8_lossy(&ended.stdout).contains(r#""value":"short""#), "{ended:?}");
}

/// Writes [`FILES`] to `folder`, and makes the calls there with `--dir`.
fn check_calls_on(folder: &Path, dir: &str, calls: &[ExpectedCall]) {
    for (name, text) in FILES {
        fs::write(folder.join(name), text).unwrap();
    }

    for (args, code, fields) in calls {
        // After `--`, a flag would belong to the locked command.
        let (own, rest) = args.split_at(args.find(" -- ").unwrap_or(args.len()));
        let timeout = if own.contains("--timeout") { String::new() } else { format!(" --timeout {TIMEOUT}") };
        check_offline_call(folder, &format!("{own} --dir {dir}{timeout}{rest}"), *code, fields);
    }
}

#[track_caller]
fn check_offline_call(folder: &Path, args: &str, code: i32, fields: &str) {
    let ended = run_in_folder(raftmap_command(&["--json"]), folder, args);
    assert_exit_code_and_fields(args, &ended, code, fields);
}
