//! The commands of `docs/tutorial.md`, run as one script with loopback addresses in place of its machines.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use support::{Ended, free_address, raftmap};

const PAGE: &str = include_str!("../../docs/tutorial.md");

/// Servers run in the background, `# Stop node N` kills one, and a command's output must have the text after `# prints …:`.
fn script() -> String {
    let blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut text = blocks.collect::<String>().replace("\\\n", " ");
    for address in ["127.0.0.1:7001", "10.0.0.1:7001", "10.0.0.2:7001", "10.0.0.3:7001"] {
        text = text.replace(address, &free_address().to_string());
    }
    let line = |line: &str| {
        let (command, comment) = line.split_once("# ").unwrap_or((line, ""));
        if command.starts_with("raftmap serve") {
            let id = command.split_once("--id ").map_or("0", |(_, rest)| &rest[..1]);
            format!("{command} >&2 & node{id}=$!\n")
        } else if let Some(id) = comment.strip_prefix("Stop node ") {
            format!("kill -9 $node{}\n", &id[..1])
        } else if let Some((_, expected)) =
            comment.strip_prefix("prints").and_then(|rest| rest.split_once(": "))
        {
            format!("output=$({command}); echo \"$output\"; grep -qF -- '{expected}' <<<\"$output\"\n")
        } else {
            format!("{command}\n")
        }
    };
    "trap 'kill -9 $(jobs -p) || true' EXIT\n".to_owned() + &text.lines().map(line).collect::<String>()
}

#[test]
fn the_commands_of_the_tutorial_do_what_it_says() {
    let (dir, script, plain) = (tempfile::tempdir().unwrap(), script(), raftmap(&[]));
    assert!(script.contains("kill -9 $node") && script.matches("grep -qF").count() >= 2, "{script}");
    let programs = Path::new(plain.get_program()).parent().unwrap().display().to_string();
    let mut bash = Command::new("bash");
    for (name, value) in plain.get_envs() {
        match value {
            Some(value) => bash.env(name, value),
            None => bash.env_remove(name),
        };
    }
    bash.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap())).process_group(0);
    Ended::of(bash.args(["-exc", &script]).current_dir(&dir).output().unwrap()).code(0);
}
