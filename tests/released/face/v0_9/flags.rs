//! Every subcommand, flag and variable that the help texts show is still there.

use support::raftmap_command;

/// What `CLIENT` stands for in [`SUBCOMMANDS`].
const CLIENT: &str =
    "--servers --identity --cluster-id --timeout RAFTMAP_SERVERS RAFTMAP_IDENTITY RAFTMAP_CLUSTER_ID";

/// All have `--json` too, and each flag of `serve` has a variable.
const SUBCOMMANDS: &[(&str, &str)] = &[
    ("add", "CLIENT --dir"),
    ("append", "CLIENT --value --dir"),
    ("backup", "CLIENT --out --check --dir"),
    (
        "bench",
        "CLIENT --op --clients --clerks --seconds --value-bytes --keys --order --seed --warm-up --prefix \
         --read-ratio --embedded --nodes --dir",
    ),
    ("cas", "CLIENT --value --dir"),
    ("cert new-cluster", "--name --for-dir --out"),
    ("cert node", "--cluster --id --out"),
    ("cert client", "--cluster --name --read --write --out"),
    ("cert new-authority", "--cluster"),
    ("cert drop-authority", "--cluster"),
    ("cert revoke", "CLIENT"),
    ("cert show", ""),
    ("check", ""),
    ("completions", ""),
    ("delete", "CLIENT --prefix --all --dir"),
    ("demo", "--nodes --seconds --clients --kill-every --dir --seed --history"),
    ("export", "CLIENT --from --skip-damaged --prefix --dir"),
    ("get", "CLIENT --stale --reads --seen --dir"),
    (
        "import",
        "CLIENT --format --key-column --value-column --no-header --delimiter --lossy --empty-values \
         --json-values --if-absent --overwrite --partial --max-advance --dir",
    ),
    ("init", "--peers --identity --timeout RAFTMAP_IDENTITY"),
    ("lock", "CLIENT --try --wait --ttl --at-least --dir"),
    ("log verify", "--dir"),
    ("log dump", "--dir"),
    ("man", "--out"),
    (
        "mapreduce run",
        "--map --reduce --reducers --out --job --split --task-timeout --workers --memory --servers \
         --identity --cluster-id RAFTMAP_SERVERS RAFTMAP_IDENTITY RAFTMAP_CLUSTER_ID",
    ),
    (
        "mapreduce work",
        "--job --map --reduce --workers --memory --servers --identity --cluster-id RAFTMAP_SERVERS \
         RAFTMAP_IDENTITY RAFTMAP_CLUSTER_ID",
    ),
    (
        "mapreduce status",
        "--job --servers --identity --cluster-id RAFTMAP_SERVERS RAFTMAP_IDENTITY RAFTMAP_CLUSTER_ID",
    ),
    ("member list", "CLIENT"),
    ("member remove", "CLIENT"),
    ("member allow", "CLIENT"),
    ("member lead", "CLIENT"),
    ("put", "CLIENT --value --for --dir"),
    ("quota", "CLIENT --dir"),
    ("restore", "--from --dir --id --listen --advertise --accept-lost-writes"),
    ("scan", "CLIENT --limit --after --json-lines --dir"),
    (
        "serve",
        "--id --dir --listen --identity --peers --join --advertise --replace --learner --no-lead --memory \
         --disk-quota --max-raft-state --http --log-format --redis --redis-tls --redis-password-file \
         --redis-prefix --redis-advertise --redis-no-scripts --heartbeat --election-min --election-max \
         --startup-wait --limit-key --limit-value --session-ttl --no-repair --scrub-period --allow-ephemeral-storage",
    ),
    ("status", "CLIENT --ready --dir"),
    (
        "torture",
        "--nodes --minutes --clients --faults --large --shared --disk-quota --history --tally --seed --dir \
         --keep",
    ),
    ("touch", "CLIENT --for --dir"),
    ("transact", "CLIENT --dir"),
    ("watch", "CLIENT --after --limit --dir"),
];

/// The start of a command line, and each value that may follow it.
const CHOICES: &[(&str, &str)] = &[
    ("bench --op", "put put-for append get add transfer follow lock"),
    ("bench --order", "uniform zipfian sequential"),
    ("get --reads", "newest own any within=1s"),
    ("completions", "bash elvish fish powershell zsh"),
    ("torture --faults", "kill,stop,partition,disk,wipe,replace,operator,damage"),
    ("serve --max-raft-state", "never 64MiB 512Mi 2GB 1.5GiB"),
    ("serve --startup-wait", "250ms 1h30m 7d"),
    ("serve --listen", ":7001 127.0.0.1:7001"),
];

#[test]
fn each_subcommand_has_its_flags_and_variables() {
    for (subcommand, flags) in SUBCOMMANDS {
        let help = help_after(subcommand).expect(subcommand);
        let words = Vec::from_iter(help.split([' ', '\n', ']', '=']));
        for flag in flags.replace("CLIENT", CLIENT).split_whitespace().chain(["--json"]) {
            assert!(words.contains(&flag), "{subcommand} {flag}:\n{help}");
        }

        if *subcommand == "serve" {
            for flag in flags.split_whitespace() {
                let variable = format!("RAFTMAP_{}", flag[2..].to_uppercase().replace('-', "_"));
                assert!(words.contains(&variable.as_str()), "{variable}:\n{help}");
            }
        }
    }
}

#[test]
fn each_value_is_accepted() {
    for (start, values) in CHOICES {
        for value in values.split(' ') {
            assert!(help_after(&format!("{start} {value}")).is_some(), "{start} {value}");
        }
    }
    assert_eq!(help_after("bench --op nonsense"), None);
}

/// A final `--help` stops the command once it has parsed the rest. `None`: it has refused `args`.
fn help_after(args: &str) -> Option<String> {
    let ended = raftmap_command(&[]).args(args.split(' ')).arg("--help").output().unwrap();
    ended.status.success().then(|| String::from_utf8(ended.stdout).unwrap())
}
