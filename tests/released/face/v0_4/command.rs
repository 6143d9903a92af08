//! The flags, exit codes, JSON fields and input formats that 0.4.0's command has beyond those of 0.3.0. Text for people may change.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use raftmap::cluster::authority_for;
use support::raftmap_command;

use super::commands::{ExpectedCall, check_bench_report, exit_code, run_in_folder, start_node_and_run_calls};
use super::fixtures::v0_4::{self, BACKUP_OF_MEMORY, PRIVATE_IN_MEMORY, PRIVATE_IN_TABLES};
use super::json::assert_exit_code_and_fields;

/// The flags and values that no other test of this program uses.
const PARSED_ONLY: &[&str] = &[
    "serve --scrub-period 7d --max-protocol 4",
    "bench --order uniform",
    "bench --order zipfian",
    "torture --large --faults operator,damage",
];

/// Files that the calls read.
const FILES: &[(&str, &str)] = &[
    ("users.csv", "name|email|role\nAda|i/named|1\n"),
    ("rows.tsv", "2\tignored\ti/numbered\n"),
    ("settings.properties", "# a comment\ni/properties : 3\n"),
    ("etcd.json", r#"{"header":{"revision":2},"kvs":[{"key":"aS9ldGNk","mod_revision":2}],"count":1}"#),
    (
        "consul.json",
        r#"[{"key":"i/consul","flags":0,"value":"NA==","namespace":"default","partition":"default"}]"#,
    ),
];

const CALLS: &[ExpectedCall] = &[
    ("import users.csv --key-column email --value-column role", 0, "put=1"),
    ("import rows.tsv --format csv --no-header --delimiter tab --key-column 3 --value-column 1", 0, "put=1"),
    ("import --format properties settings.properties", 0, "put=1"),
    ("import --format etcd --empty-values etcd.json", 0, "put=1"),
    ("import --format consul consul.json", 0, "put=1"),
    (
        "scan i/",
        0,
        r#"pairs.0.value="4" pairs.1.value="" pairs.2.key=i/named pairs.2.value="1" pairs.3.key=i/numbered pairs.3.value="2"
           pairs.4.key=i/properties pairs.4.value="3""#,
    ),
    ("quota 1GiB", 0, "set_by$"),
    ("status", 0, "quota_set_by$ usage_from=1 revoked=[] wrong_addresses=[] nodes.0.tables=null"),
];

/// These need no running node.
const OFFLINE_CALLS: &[ExpectedCall] = &[
    ("backup --check memory.backup.gz", 0, "pairs# index#"),
    ("export --from memory.backup.gz --prefix ttl/", 0, "pairs=2"),
    ("export --from members-tables/node-1 --prefix ttl/", 0, "pairs=2"),
    (
        "restore --from memory.backup.gz --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes",
        0,
        "era=1",
    ),
    ("backup --check encrypted", 5, "error$ exit_code=5"),
    ("export --from encrypted", 5, "error$ exit_code=5"),
    ("log verify --dir private-tables", 0, ""),
];

/// A final `--help` stops the command once it has parsed the rest.
#[test]
fn every_flag_and_value_is_accepted() {
    for args in PARSED_ONLY {
        assert_eq!(exit_code(&format!("{args} --json --help")), Some(0), "{args}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subcommands_keep_their_exit_codes_and_output() {
    let folder = v0_4::unpack();
    let cluster = start_node_and_run_calls(folder.path(), FILES, CALLS).await;
    let flags = "--op put-for --order sequential --keys 3 --clients 1 --seed 7 --warm-up 0s --prefix b/";
    check_bench_report(&cluster, folder.path(), flags, "op=put-for operations#");
    let first = cluster.clerk().get_with_ttl(["b/key-000000000000"]).await.unwrap().remove(0);
    assert!(first.unwrap().left.is_some());
}

#[test]
fn file_subcommands_keep_their_exit_codes_and_output() {
    let temp = v0_4::unpack();
    let folder = temp.path();
    assert!(Command::new("gzip").arg(folder.join(BACKUP_OF_MEMORY)).status().unwrap().success());
    fs::write(folder.join("encrypted"), "age-encryption.org/v1\n-> X25519 recipient\n").unwrap();
    for (args, code, fields) in OFFLINE_CALLS {
        check_offline_call(folder, args, *code, fields);
    }

    check_offline_call(folder, "cert new-cluster --for-dir private-memory --out ca", 0, "dir=ca");
    let name = authority_for(folder.join(PRIVATE_IN_MEMORY)).unwrap().cluster();
    check_offline_call(folder, "cert node --cluster ca --id 1 --out node", 0, "");
    check_offline_call(folder, "cert show node", 0, &format!("cluster={name}"));
}

#[test]
fn export_skips_the_pairs_of_a_damaged_table_only_when_told_to() {
    let temp = v0_4::unpack();
    let folder = temp.path();
    let files = fs::read_dir(folder.join(PRIVATE_IN_TABLES)).unwrap().map(|file| file.unwrap());
    let oldest = files
        .filter(|file| file.file_name().to_string_lossy().starts_with("table-"))
        .map(|file| file.path())
        .min();
    // In the value of `ballast/01`.
    OpenOptions::new().write(true).open(oldest.unwrap()).unwrap().write_all_at(b"?", 100_000).unwrap();

    let refused = run_in_folder(raftmap_command(&[]), folder, "export --from private-tables --prefix color");
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
    check_offline_call(folder, "export --from private-tables --skip-damaged --prefix color", 0, "pairs=1");
    check_offline_call(folder, "export --from private-tables --skip-damaged --prefix ballast/01", 1, "");
}

#[track_caller]
fn check_offline_call(folder: &Path, args: &str, code: i32, fields: &str) {
    let mut command = raftmap_command(&["--json"]);
    command.env("RAFTMAP_IDENTITY", "secrets/node-1");
    assert_exit_code_and_fields(args, &run_in_folder(command, folder, args), code, fields);
}
