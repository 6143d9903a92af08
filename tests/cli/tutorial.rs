//! The commands of `docs/learn/tutorial.md`, run as one script with loopback addresses in place of its machines.

use std::os::unix::process::CommandExt;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use rustix::process::{Pid, Signal, kill_process_group};
use support::{
    Program, RunningProcess, SHORT_WAITS, TIMEOUT, TIMING, free_address, raftmap_command, with_environment_of,
};

const PAGE: &str = include_str!("../../docs/learn/tutorial.md");

/// The script's `raftmap`: the command `$0` with the timeouts of all tests. A status may show an election, so it is polled.
fn shell_prelude() -> String {
    let (min, max, waits) =
        (TIMING.election_min.as_millis(), TIMING.election_max.as_millis(), SHORT_WAITS.join(" "));
    format!(
        r#"trap 'kill -9 $node1 $node2 $node3 || true' EXIT
        raftmap() {{
            case $* in
                serve*) exec "$0" "$@" --election-min {min}ms --election-max {max}ms {waits} ;;
                cert*) "$0" "$@" ;;
                status) until "$0" status --timeout {TIMEOUT} | grep -E ' leader +[0-9]'; do sleep 0.1; done ;;
                *) "$0" "$@" --timeout {TIMEOUT} ;;
            esac
        }}
        "#
    )
}

/// Servers run in the background, `# Stop node N` kills one, and a command's output must have the text after `# prints …:`.
fn tutorial_script() -> String {
    let blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut text = blocks.collect::<String>().replace("\\\n", " ");
    for address in ["10.0.0.1:7001", "10.0.0.2:7001", "10.0.0.3:7001"] {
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
            format!("output=$({command}); echo \"$output\"; echo \"$output\" | grep -qF -- '{expected}'\n")
        } else {
            format!("{command}\n")
        }
    };
    shell_prelude() + &text.lines().map(line).collect::<String>()
}

/// The process group of the script and its servers, which is killed if the test fails, as it does on a hang.
struct ScriptGroup(Pid);

impl Drop for ScriptGroup {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ended_already = kill_process_group(self.0, Signal::KILL);
        }
    }
}

#[test]
fn the_commands_of_the_tutorial_give_the_documented_output() {
    let (dir, script) = (tempfile::tempdir().unwrap(), tutorial_script());
    assert!(script.contains("\nkill -9 $node") && script.matches("grep -qF").count() >= 2, "{script}");
    // The tutorial's programs have stored this, and still run beside its first commands.
    let map = Map::open_with(dir.path().join("data/map"), OpenOptions::new().shared()).unwrap();
    map.put("color", "green").unwrap();

    let mut shell = with_environment_of("sh", &raftmap_command(&[]));
    shell.args(["-exc", &script]).arg(Program::current().path()).current_dir(&dir).process_group(0);
    let running = RunningProcess::start(&mut shell);
    let _group = ScriptGroup(Pid::from_raw(running.pid().cast_signed()).unwrap());
    running.wait_output().expect_code(0);
}
