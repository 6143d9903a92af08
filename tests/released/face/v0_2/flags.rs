//! Every subcommand and flag of 0.2.0 is still accepted, with such values. A final `--help` stops the command once it has parsed
//! the rest, so a flag that became a hidden alias passes.

use super::commands::exit_code;

/// These also take the flags of `CLIENT_FLAGS`.
const CLIENT_COMMANDS: &[&str] = &[
    "put --for 30m key value",
    "put --value value key",
    "append --value value key",
    "add key -7",
    "get --stale key",
    "get --reads within=1s --seen 7 key",
    "delete key",
    "cas --value value key 7",
    "transact -",
    "touch --for 500ms key",
    "lock --try --ttl 10s --at-least 1m name",
    "scan --limit 1 --after key --json-lines prefix",
    "watch --after 7 --limit 1 prefix",
    "export --from file",
    "import --if-absent --partial --from-line 2 file",
    "backup --out file",
    "backup --check file",
    "status",
    "member list",
    "member remove 3",
    "member allow 3",
    "member lead 3",
    "cert revoke path",
    "bench --clients 1 --seconds 1 --value-bytes 1 --keys 1 --read-ratio 50 --embedded --dir dir",
];

const CLIENT_FLAGS: &str = "--servers 127.0.0.1:7001,localhost:7002 --identity dir --timeout 5s";

const OTHER_COMMANDS: &[&str] = &[
    "serve --id 1 --dir dir --listen 127.0.0.1:7001 --peers 1=127.0.0.1:7001,2=localhost:7002 --identity dir",
    "serve --join 127.0.0.1:7001,localhost:7002 --advertise localhost:7004 --instead-of 3",
    "serve --learner --no-repair --roll-call 2m --speak 1 --max-raft-state never --disk-quota 1GiB",
    "serve --heartbeat 50ms --election-min 250ms --election-max 1s --max-raft-state 64MiB",
    "serve --limit-key 100 --limit-value 4KiB --session-ttl 1h",
    "serve --redis 127.0.0.1:7005 --redis-tls dir --redis-password-file file",
    "restore --from dir file --dir dir --id 1 --listen 127.0.0.1:7001 --advertise localhost:7001 --accept-lost-writes",
    "log verify --dir dir",
    "log dump --dir dir",
    "cert new-cluster --out dir",
    "cert node --cluster dir --id 1 --out dir",
    "cert client --cluster dir --name name --out dir",
    "cert new-authority --cluster dir",
    "cert drop-authority --cluster dir",
    "cert show path",
    "demo --nodes 3 --seconds 20 --clients 8 --kill-every 2s --dir dir --seed 7 --history file",
    "torture --nodes 5 --minutes 0.5 --clients 8 --faults kill,stop,partition,disk,wipe,replace",
    "torture --history file --tally file --seed 7 --dir dir --keep",
    "mapreduce run --map cat --reduce cat --reducers 2 --out dir --job name --split 1MiB --patience 10s file",
    "mapreduce run --workers 2 --memory 1MiB --servers 127.0.0.1:7001,127.0.0.1:7002 --identity dir",
    "mapreduce work --job name --workers 2 --memory 1MiB --servers 127.0.0.1:7001 --identity dir",
    "mapreduce status --job name --servers 127.0.0.1:7001 --identity dir",
    "check -",
];

/// A command, and each value that may follow it.
const CHOICES: &[(&str, &str)] = &[
    ("bench --op", "put append get add transfer follow lock"),
    ("get --reads", "newest own any"),
    ("completions", "bash elvish fish powershell zsh"),
];

#[test]
fn every_subcommand_and_flag_is_accepted() {
    let clients = CLIENT_COMMANDS.iter().map(|args| format!("{args} {CLIENT_FLAGS}"));
    let others = OTHER_COMMANDS.iter().map(|args| (*args).to_owned());
    let choices =
        CHOICES.iter().flat_map(|(args, values)| values.split(' ').map(move |one| format!("{args} {one}")));
    for args in clients.chain(others).chain(choices) {
        assert_eq!(exit_code(&format!("{args} --json --help")), Some(0), "{args}");
    }
    for args in ["-h", "-V", "--version", "help put", "--json status -h"] {
        assert_eq!(exit_code(args), Some(0), "{args}");
    }
}

#[test]
fn the_help_flag_does_not_mask_a_wrong_subcommand_flag_or_value() {
    for args in ["member nonsense", "serve --nonsense", "serve --roll-call nonsense", "completions nonsense"]
    {
        assert_eq!(exit_code(&format!("{args} --json --help")), Some(2), "{args}");
    }
}
