//! Every subcommand, flag and variable that 0.3.0 added is still accepted. A final `--help` stops the command once it has
//! parsed the rest, so a flag that became a hidden alias passes.

use support::raftmap_command;

use super::commands::exit_code;

const CLUSTER_ID: &str = "--cluster-id 0f0e0d0c0b0a09080706050403020100";

/// These take `--cluster-id`.
const CLIENT_COMMANDS: &[&str] = &[
    "put key value",
    "append key value",
    "add key",
    "get key",
    "delete --prefix prefix",
    "delete --all",
    "cas key 7 value",
    "transact -",
    "touch --for 1s key",
    "lock --wait 10m name",
    "scan prefix",
    "watch prefix",
    "export --prefix prefix",
    "export --from -",
    "import --lossy --max-advance 1000 file",
    "backup --out -",
    "backup --check -",
    "status --ready",
    "quota 2GiB --servers 127.0.0.1:7001 --identity dir --timeout 5s",
    "quota auto",
    "member list",
    "member remove 3",
    "member allow 3",
    "member lead 3",
    "cert revoke path",
    "bench --clerks 2 --embedded --nodes 1",
    "mapreduce run --task-timeout 10s",
    "mapreduce work --job name --map cat --reduce cat",
    "mapreduce status",
];

const OTHER_COMMANDS: &[&str] = &[
    "serve --join localhost:7001 --replace 3 --no-lead --startup-wait 1h30m --max-protocol 3 --memory 1.5GiB",
    "serve --listen :7001 --http 127.0.0.1:7080 --session-ttl 7d --disk-quota 2GB --max-raft-state 512Mi",
    "serve --redis 127.0.0.1:7005 --redis-prefix a/ --redis-prefix b/,c/ --redis-advertise localhost:7005 --redis-no-scripts",
    "serve --log-format text",
    "serve --log-format json",
    "init --peers 1=127.0.0.1:7001,2=localhost:7002 --identity dir --timeout 30s",
    "restore --from - --dir dir --id 1 --listen 127.0.0.1:7001",
    "cert new-cluster --name 000102030405060708090a0b0c0d0e0f --out dir",
    "cert client --cluster dir --name name --read a/ --read b/ --write c/ --out dir",
    "torture --faults slip",
    "man --out dir",
];

/// Each of these flags of `serve` has a variable of its name. `http.rs` runs a node on variables alone.
const SERVE_VARIABLES: &str = "ID DIR LISTEN PEERS JOIN ADVERTISE REPLACE LEARNER NO_LEAD NO_REPAIR STARTUP_WAIT MAX_PROTOCOL \
    MAX_RAFT_STATE IDENTITY HEARTBEAT ELECTION_MIN ELECTION_MAX LIMIT_KEY LIMIT_VALUE SESSION_TTL DISK_QUOTA MEMORY HTTP REDIS \
    REDIS_TLS REDIS_PASSWORD_FILE REDIS_PREFIX REDIS_ADVERTISE REDIS_NO_SCRIPTS LOG_FORMAT";

#[test]
fn every_subcommand_and_flag_is_accepted() {
    let clients = CLIENT_COMMANDS.iter().map(|args| format!("{args} {CLUSTER_ID}"));
    let others = OTHER_COMMANDS.iter().map(|args| (*args).to_owned());
    let formats =
        ["jsonl", "csv", "env", "json", "etcd", "consul"].map(|format| format!("import --format {format}"));
    for args in clients.chain(others).chain(formats) {
        assert_eq!(exit_code(&format!("{args} --json --help")), Some(0), "{args}");
    }
}

/// The help shows `NAME=` for a variable that is unset, and only `NAME` once the command has read a value, which may be a password.
#[test]
fn serve_reads_every_released_environment_variable() {
    let variables =
        Vec::from_iter(SERVE_VARIABLES.split(' ').map(|name| (format!("RAFTMAP_{name}"), "mark")));
    let help = raftmap_command(&["serve", "--help"]).envs(variables.clone()).output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    for (name, _) in variables {
        assert!(help.contains(&format!("{name}]")), "{name}:\n{help}");
    }
}
