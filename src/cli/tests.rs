//! Parsing of the command line: the help, valid and invalid arguments, and the examples in the manual.

use clap::Parser;

use super::*;

/// The pages whose examples are typed into a shell.
const PAGES: &[&str] = &[
    include_str!("../../README.md"),
    include_str!("../../docs/learn/benchmarks.md"),
    include_str!("../../docs/operations/certificates.md"),
    include_str!("../../docs/tools/command.md"),
    include_str!("../../docs/use/django.md"),
    include_str!("../../docs/use/django-cluster.md"),
    include_str!("../../docs/tools/import.md"),
    include_str!("../../docs/use/python.md"),
    include_str!("../../docs/use/python-cluster.md"),
    include_str!("../../docs/tools/mapreduce.md"),
    include_str!("../../docs/operations/bootstrap.md"),
    include_str!("../../docs/operations/replace-a-member.md"),
    include_str!("../../docs/operations/change-members.md"),
    include_str!("../../docs/operations/backups.md"),
    include_str!("../../docs/operations/restore.md"),
    include_str!("../../docs/operations/corruption.md"),
    include_str!("../../docs/operations/salvage.md"),
    include_str!("../../docs/operations/upgrade.md"),
    include_str!("../../docs/operations/quota.md"),
    include_str!("../../docs/operations/monitoring.md"),
    include_str!("../../docs/operations/readiness.md"),
    include_str!("../../docs/operations/storage.md"),
    include_str!("../../examples/deploy/systemd/README.md"),
    include_str!("../../docs/operations/rotate-certificates.md"),
    include_str!("../../docs/operations/rotate-secret.md"),
    include_str!("../../docs/learn/tutorial.md"),
    include_str!("../../docs/use/growing.md"),
    include_str!("../../docs/use/ttls.md"),
    include_str!("../../docs/operations/fenced-node.md"),
    include_str!("../../docs/operations/full-disk.md"),
    include_str!("../../docs/use/redis.md"),
    include_str!("../../docs/use/redis-setup.md"),
    include_str!("../../docs/use/sharing.md"),
    include_str!("../../docs/tools/torture.md"),
    include_str!("../../docs/internals/torture.md"),
    include_str!("../../examples/deploy/kubernetes/README.md"),
];

#[track_caller]
fn usage_error(line: &str) -> String {
    let error = Cli::try_parse_from(line.split(' ')).expect_err(line);
    assert_eq!(error.exit_code(), 2, "{line}");
    error.to_string()
}

/// Compares a text with its file in `tests/expected`. `UPDATE_EXPECT=1` rewrites the file instead.
pub(crate) fn assert_snapshot(name: &str, text: &str) {
    expect_test::expect_file![format!("{}/tests/expected/{name}.txt", env!("CARGO_MANIFEST_DIR"))]
        .assert_eq(text);
}

#[test]
fn the_help_of_every_subcommand_matches_its_snapshot_file() {
    fn help(command: &mut clap::Command) -> String {
        let own = command.render_long_help().to_string();
        let below = command.get_subcommands_mut().filter(|command| command.get_name() != "help");
        below.fold(own, |all, command| format!("{all}\n{}\n{}", "=".repeat(100), help(command)))
    }
    let mut root = help::with_command_groups(Cli::command());
    root.build();
    assert_snapshot("help/raftmap", &root.render_long_help().to_string());
    for command in root.get_subcommands_mut().filter(|command| command.get_name() != "help") {
        let name = format!("help/{}", command.get_name());
        // The help shows the values of environment variables, which differ between machines.
        let lines = help(command)
            .lines()
            .map(|line| match line.split_once("[env: ") {
                Some((before, rest)) => {
                    format!("{before}[env: {}]\n", rest.split(['=', ']']).next().unwrap_or_default())
                }
                None => format!("{}\n", line.trim_end()),
            })
            .collect::<String>();
        assert_snapshot(&name, &lines);
    }
}

#[test]
fn every_subcommand_is_in_exactly_one_group() {
    let mut root = Cli::command();
    root.build();
    let mut defined = Vec::from_iter(root.get_subcommands().map(clap::Command::get_name));
    let mut grouped = Vec::from_iter(help::COMMAND_GROUPS.iter().flat_map(|group| group.names).copied());
    defined.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, defined, "COMMAND_GROUPS must name each subcommand once");
}

#[test]
fn every_flag_of_serve_has_a_heading() {
    let root = Cli::command();
    let serve = root.find_subcommand("serve").expect("a subcommand");
    for flag in serve.get_arguments().filter(|flag| !flag.is_hide_set()) {
        assert!(flag.get_help_heading().is_some(), "give `{}` a help_heading", flag.get_id());
    }
}

#[test]
fn every_way_to_ask_for_help_shows_the_groups() {
    for (line, exit_code, title) in [
        ("raftmap", 2, "Get started:"),
        ("raftmap -h", 0, "Get started:"),
        ("raftmap --help", 0, "Get started:"),
        ("raftmap help", 0, "Get started:"),
        ("raftmap serve -h", 0, "This node:"),
        ("raftmap help serve", 0, "This node:"),
    ] {
        let help = match_arguments(&Vec::from_iter(line.split(' ').map(OsString::from))).expect_err(line);
        assert_eq!(help.exit_code(), exit_code, "{line}");
        assert!(help.to_string().contains(title), "{line}: {help}");
    }
}

/// A shell would take the halves of a wrapped example for two commands.
#[test]
fn no_example_in_the_help_is_wrapped() {
    fn check(command: &mut clap::Command) {
        let rendered = command.render_long_help().to_string();
        let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        for example in text.lines().filter(|line| line.starts_with("  raftmap ")) {
            assert!(rendered.contains(example), "end the line with a backslash: {example}");
        }
        command.get_subcommands_mut().for_each(check);
    }
    check(&mut Cli::command());
}

#[test]
fn the_command_line_definition_passes_claps_consistency_checks() {
    Cli::command().debug_assert();
}

#[test]
fn sample_command_lines_of_every_subcommand_parse() {
    for line in [
        "raftmap serve --id 1 --dir d --listen 127.0.0.1:7001 --peers 1=127.0.0.1:7001,2=127.0.0.1:7002",
        "raftmap serve --id 1 --dir d --listen 127.0.0.1:7001 --max-raft-state never",
        "raftmap serve",
        "raftmap serve --dir d",
        "raftmap serve --dir d --listen 127.0.0.1:7001",
        "raftmap completions bash",
        "raftmap completions zsh",
        "raftmap completions fish",
        "raftmap put k v --servers 127.0.0.1:1,127.0.0.1:2 --timeout 5s --json",
        "raftmap --json append k -- -v",
        "raftmap put k - --servers 127.0.0.1:1",
        "raftmap get k --stale --servers 127.0.0.1:1",
        "raftmap delete k --servers 127.0.0.1:1",
        "raftmap cas k 0 v --servers 127.0.0.1:1",
        "raftmap scan p --limit 10 --after p5 --servers 127.0.0.1:1",
        "raftmap put k v --for 30m",
        "raftmap touch k --for 500ms",
        "raftmap lock jobs/report -- ./report.sh --all",
        "raftmap lock --try --ttl 5s cron --servers 127.0.0.1:1 -- true",
        "raftmap add k",
        "raftmap add k -3 --servers 127.0.0.1:1",
        "raftmap transact move.jsonl --json",
        "raftmap status --servers 127.0.0.1:1",
        "raftmap member list --servers node-1.example:7001 --json",
        "raftmap member remove 3 --servers 127.0.0.1:1",
        "raftmap member allow 3",
        "raftmap member lead",
        "raftmap member lead 2 --timeout 30s",
        "raftmap serve --id 4 --dir d --listen 127.0.0.1:7004 --join node-1.example:7001 --advertise node-4.example:7004",
        "raftmap serve --id 4 --dir d --listen 127.0.0.1:7004 --join 127.0.0.1:7001 --replace 3",
        "raftmap serve --id 4 --dir d --listen 127.0.0.1:7004 --join 127.0.0.1:7001 --learner --no-repair",
        "raftmap serve --id 4 --dir d --listen 127.0.0.1:7004 --peers 1=127.0.0.1:7001,4=127.0.0.1:7004 --replace 3",
        "raftmap export --servers 127.0.0.1:1",
        "raftmap import map.jsonl --if-absent --partial --servers 127.0.0.1:1",
        "raftmap backup --out map.backup --servers 127.0.0.1:1",
        "raftmap backup --check map.backup",
        "raftmap log verify --dir d",
        "raftmap log dump --dir d",
        "raftmap cert new-cluster --out d",
        "raftmap cert node --cluster d --id 1 --out e",
        "raftmap cert client --cluster d --name alice --out e",
        "raftmap bench --servers 127.0.0.1:1 --op append --clients 256 --seconds 10 --value-bytes 256",
        "raftmap demo --nodes 3 --seconds 20 --clients 8 --kill-every 2s --dir d --seed 7 --json",
        "raftmap demo",
        "raftmap torture --nodes 5 --minutes 30 --clients 16 --history h.jsonl --json",
        "raftmap torture --faults kill,stop,partition,disk --seed 7 --dir d --keep",
        "raftmap demo --history h.jsonl",
        "raftmap check h.jsonl --json",
    ] {
        assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
    }
}

#[test]
fn a_usage_error_names_the_invalid_argument_and_the_valid_form() {
    let mut all = String::new();
    for (line, expected) in [
        ("raftmap put k --servers 127.0.0.1:1", "<VALUE>"),
        ("raftmap get k --servers localhost", "`localhost` is not an address"),
        ("raftmap get k --servers 127.0.0.1:1 --timeout 5", "`5` has no unit"),
        ("raftmap get k --servers 127.0.0.1:1 --timeout 0s", "at least 1ms"),
        ("raftmap cas k x v --servers 127.0.0.1:1", "invalid digit"),
        ("raftmap add k 1.5", "invalid digit"),
        ("raftmap touch k", "--for <DURATION>"),
        ("raftmap lock k", "<COMMAND>"),
        ("raftmap scan p --servers 127.0.0.1:1 --limit 0", "0 is not in 1.."),
        ("raftmap serve --id 0 --dir d --listen 127.0.0.1:1", "0 is not in 1.."),
        ("raftmap serve --id 1 --dir d --listen 127.0.0.1:1 --peers 1:7", "`1:7` is not a valid member"),
        ("raftmap serve --id 1", "--dir <DIR>\n  --listen <IP:PORT>"),
        ("raftmap serve --id 1 --dir d", "--listen <IP:PORT>"),
        ("raftmap serve --peers 1=127.0.0.1:1 --dir d --listen 127.0.0.1:1", "--id <ID>"),
        ("raftmap serve --id 1 --dir d --listen 127.0.0.1:1 --max-raft-state 1XB", "`1XB` is not a size"),
        (
            "raftmap bench --servers 127.0.0.1:1 --op scan",
            "[possible values: put, append, get, add, transfer, follow, lock, put-for]",
        ),
        ("raftmap demo --nodes 0", "0 is not in 1..=9"),
        ("raftmap demo --clients 257", "257 is not in 1..=256"),
        (
            "raftmap serve --id 4 --dir d --listen 127.0.0.1:4 --join a:1 --learner --replace 3",
            "cannot be used with",
        ),
        ("raftmap serve --join 127.0.0.1:1", "--id <ID>"),
        ("raftmap member", "remove"),
        ("raftmap member remove 0", "0 is not in 1.."),
        ("raftmap log", "verify"),
        ("raftmap nonsense", "nonsense"),
    ] {
        let message = usage_error(line);
        assert!(message.contains(expected), "{line}: {message}");
        all += &format!("$ {line}\n{}\n\n", message.split("\n\n").next().unwrap_or_default());
    }
    assert_snapshot("usage_errors", &all);
}

/// The arguments of every call of `raftmap` in the shell examples of a page.
fn raftmap_invocations(page: &str) -> Vec<Vec<String>> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let lines =
        blocks.flat_map(|block| block.replace("\\\n", " ").lines().map(str::to_owned).collect::<Vec<_>>());
    let commands = lines.flat_map(|line| split_shell_line(&line));
    // For these, `raftmap` is a user or a unit.
    let is_admin = |word: &String| ["install", "systemctl", "useradd"].contains(&word.as_str());
    commands
        .filter(|args| !args.first().is_some_and(is_admin))
        .filter_map(|args| Some(args[args.iter().position(|word| word == "raftmap")?..].to_vec()))
        .collect()
}

/// Splits a shell line into the commands between `;`, `&&`, `|` and brackets, without redirections and
/// comments.
fn split_shell_line(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut word, mut quote, mut redirected) = (vec![Vec::new()], None::<String>, None, false);
    for char in line.chars().chain([' ']) {
        match char {
            _ if quote == Some(char) => quote = None,
            _ if quote.is_some() => word.get_or_insert_default().push(char),
            '\'' | '"' => {
                quote = Some(char);
                word.get_or_insert_default();
            }
            '#' if word.is_none() => break,
            ' ' | ';' | '|' | '&' | '(' | ')' | '>' | '<' => {
                if let Some(word) = word.take().filter(|_| !std::mem::take(&mut redirected)) {
                    commands.last_mut().expect("one at least").push(word.replace("$id", "1"));
                }
                redirected |= matches!(char, '>' | '<');
                if matches!(char, ';' | '|' | '&' | '(' | ')') {
                    commands.push(Vec::new());
                }
            }
            _ => word.get_or_insert_default().push(char),
        }
    }
    commands
}

#[test]
fn every_command_line_in_the_manual_parses() {
    let calls: Vec<_> = PAGES.iter().flat_map(|page| raftmap_invocations(page)).collect();
    assert!(calls.len() > 15, "{calls:?}");
    for call in calls {
        if let Err(error) = Cli::try_parse_from(&call) {
            panic!("{call:?}: {error}");
        }
    }
}
