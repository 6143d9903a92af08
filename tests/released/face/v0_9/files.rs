//! The exit codes and JSON fields of the subcommands that use files and directories. Text for people may change.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use raftmap::cluster::authority_for;
use support::{TIMEOUT, raftmap_command};

use super::commands::{ExpectedCall, run_in_folder};
use super::fixtures::v0_5::{BACKUP_OF_MEMORY, SHARED_CLOSED, SHARED_KILLED, oldest_table};
use super::fixtures::{v0_4, v0_9};
use super::json::{assert_exit_code_and_fields, assert_json_fields};

const OFFLINE_CALLS: &[ExpectedCall] = &[
    (
        "restore --from memory.backup --dir new --id 1 --listen 127.0.0.1:7001",
        2,
        "error$ exit_code=2 index# pairs# missing=null sources.0.path=memory.backup sources.0.index# sources.0.term# \
         sources.0.damage=null",
    ),
    (
        "restore --from memory.backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "id=1 era=1 index# pairs# missing=null sources.0.path=memory.backup",
    ),
    (
        "restore --from memory.backup --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        5,
        "exit_code=5",
    ),
    ("restore --from shared-killed shared.backup --dir saved", 2, "error$ exit_code=2 index# pairs#"),
    ("restore --from shared.backup --dir saved --accept-lost-writes", 0, "index# pairs#"),
    ("export --from shared-killed shared.backup --prefix color", 0, "pairs=1"),
    ("export --from memory.backup", 0, "pairs# index#"),
    (
        "log dump --dir members-memory/node-1",
        0,
        "lines.0.capacity# lines.0.path$ lines.0.segment# lines.1.at$ lines.1.kind$ lines.1.index# lines.1.term# lines.1.payload_bytes# lines.1.durable$",
    ),
    (
        "log verify --dir members-memory/node-2",
        1,
        "sound=false path$ offset# index term what$ error$ exit_code=1",
    ),
    (
        "cert show secrets/node-3",
        0,
        "is_secret=false role=node/3 cluster$ fingerprint$ authorities=1 signed_by=1",
    ),
    ("cert new-cluster --out ca", 0, ""),
    ("cert drop-authority --cluster ca", 1, "error$ exit_code=1"),
    ("cert new-authority --cluster ca", 0, "made$ dir=ca next$"),
    ("cert drop-authority --cluster ca", 0, "made$ dir=ca next$"),
    ("completions bash", 0, "completions$"),
    (
        "restore --from memory.backup --dir new-2 --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "cluster_id$ source_cluster_id$ ends_below=[] unlisted_damaged=[] sources.0.cluster_id$ sources.0.ignored",
    ),
    ("backup --check memory.backup", 0, "cluster_id$"),
    ("cert new-cluster --name 000102030405060708090a0b0c0d0e0f --out named", 0, "dir=named"),
    ("cert client --cluster named --name app --read a/ --write b/ --out app", 0, "dir=app"),
    ("cert show app", 0, "cluster=000102030405060708090a0b0c0d0e0f"),
    ("man --out pages", 0, "dir=pages"),
    ("backup --check memory.backup.gz", 0, "pairs# index#"),
    ("export --from memory.backup.gz --prefix ttl/", 0, "pairs=2"),
    ("export --from members-tables/node-1 --prefix ttl/", 0, "pairs=4"),
    (
        "restore --from memory.backup.gz --dir new-3 --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "era=1",
    ),
    ("backup --check encrypted", 5, "error$ exit_code=5"),
    ("export --from encrypted", 5, "error$ exit_code=5"),
    ("log verify --dir private-tables", 0, ""),
    (
        "log verify --dir members-memory/node-1",
        0,
        "sound=true cluster$ files.0.path$ files.0.what$ frames# last_index# last_term# node=1 snapshot_index# \
         tail_bytes# term# vote",
    ),
    ("log verify --dir secrets", 5, "error$ exit_code=5"),
    ("cert show secrets/cluster", 0, "is_secret=true cluster$ fingerprint$"),
    ("cert new-cluster --out ca", 4, "error$ exit_code=4"),
    ("cert new-cluster --for-dir shared-closed --out own", 0, "made$ dir=own"),
    ("cert node --cluster own --id 1 --out node", 0, "made$ dir=node"),
    ("check secrets", 2, ""),
];

/// Files that the calls with `--dir` read.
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
fn file_subcommands_keep_their_exit_codes_and_output() {
    let temp = v0_9::unpack();
    let folder = temp.path();
    let backup = fs::File::open(folder.join(BACKUP_OF_MEMORY)).unwrap();
    fs::write(folder.join("memory.backup.gz"), Command::new("gzip").stdin(backup).output().unwrap().stdout)
        .unwrap();
    fs::write(folder.join("encrypted"), "age-encryption.org/v1\n-> X25519 recipient\n").unwrap();
    for file in fs::read_dir(folder.join("members-memory/node-2")).unwrap().map(Result::unwrap) {
        if file.path().extension() == Some("snap".as_ref()) {
            damage(&file.path(), 10_000);
        }
    }

    for (args, code, fields) in OFFLINE_CALLS {
        check_offline_call(folder, args, *code, fields);
    }
    let name = authority_for(folder.join(SHARED_CLOSED)).unwrap().cluster();
    check_offline_call(folder, "cert show node", 0, &format!("cluster={name}"));
    assert!(folder.join("pages/raftmap-serve.1").exists());

    let print = |args| String::from_utf8(run_in_folder(raftmap_command(&[]), folder, args).stdout).unwrap();
    assert!(print("log dump --json --dir members-memory/node-1").contains(r#""kind":"SPAN""#));
    let export = print("export --from memory.backup --prefix ttl/");
    assert_json_fields("export", export.lines().next().unwrap(), "key=ttl/snapshot for_ms# until_ms#");
}

#[test]
fn calls_on_a_directory_keep_their_exit_codes_and_output_beside_a_host() {
    let folder = v0_9::unpack();
    let _host = Map::open_with(folder.path().join(SHARED_CLOSED), OpenOptions::new().shared()).unwrap();
    check_calls_on(folder.path(), SHARED_CLOSED, &[CALLS_ON_A_DIRECTORY, CALLS_BESIDE_A_HOST].concat());
}

#[test]
fn calls_on_a_directory_keep_their_exit_codes_and_output_after_its_host_was_killed() {
    let folder = v0_9::unpack();
    check_calls_on(folder.path(), SHARED_KILLED, &[CALLS_ON_A_DIRECTORY, CALLS_WITHOUT_A_HOST].concat());
}

#[test]
fn a_call_creates_no_map_and_is_refused_by_an_unshared_one() {
    let folder = v0_9::unpack();
    check_calls_on(folder.path(), "typo", &[("put a b --timeout 2s", 2, "error$ exit_code=2")]);
    assert!(!folder.path().join("typo").exists());

    let _unshared = Map::open(folder.path().join(SHARED_CLOSED)).unwrap();
    check_calls_on(folder.path(), SHARED_CLOSED, &[("get color --timeout 2s", 5, "error$ exit_code=5")]);
}

#[test]
fn export_skips_a_missing_table_only_when_told_to() {
    let temp = v0_9::unpack();
    let folder = temp.path();
    fs::remove_file(oldest_table(&folder.join(SHARED_KILLED))).unwrap();

    check_offline_call(folder, "export --from shared-killed", 1, "error$ exit_code=1");
    let args = "export --from shared-killed --skip-damaged --prefix ttl/tail";
    let ended = run_in_folder(raftmap_command(&[]), folder, args);
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert!(String::from_utf8_lossy(&ended.stdout).contains(r#""value":"long""#), "{ended:?}");
}

/// The tables of 0.4.0 are not compressed, so the place of a value is known.
#[test]
fn export_skips_the_pairs_of_a_damaged_table_only_when_told_to() {
    let temp = v0_4::unpack();
    let folder = temp.path();
    // In the value of `ballast/01`.
    damage(&oldest_table(&folder.join(v0_4::PRIVATE_IN_TABLES)), 100_000);

    let refused = run_in_folder(raftmap_command(&[]), folder, "export --from private-tables --prefix color");
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
    check_offline_call(folder, "export --from private-tables --skip-damaged --prefix color", 0, "pairs=1");
    check_offline_call(folder, "export --from private-tables --skip-damaged --prefix ballast/01", 1, "");
}

/// Overwrites a byte that is zero.
fn damage(file: &Path, offset: u64) {
    fs::OpenOptions::new().write(true).open(file).unwrap().write_all_at(b"?", offset).unwrap();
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
    let mut command = raftmap_command(&["--json"]);
    if args.starts_with("restore") {
        command.env("RAFTMAP_IDENTITY", "secrets/node-1");
    }
    let ended = run_in_folder(command, folder, args);
    assert_exit_code_and_fields(args, &ended, code, fields);
}
