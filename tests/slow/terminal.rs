//! Keys, values, paths and arguments are text on a terminal, and unchanged in a pipe.

use std::process::{Command, Stdio};

use serde_json::Value;

use support::{CommandOutput, RunningProcess, SingleNode, raftmap_command, with_environment_of};

/// A control sequence in its two forms, and an override of the direction.
const ESCAPE_SEQUENCES: &str = "a\u{1b}[1m\u{9b}1m\u{202e}z";

/// All that the command writes to a terminal, which `script` gives it.
#[track_caller]
fn terminal_output(command: &Command) -> String {
    let message = std::iter::once(command.get_program()).chain(command.get_args());
    let line = Vec::from_iter(message.map(|word| format!("'{}'", word.display()))).join(" ");
    let mut terminal = with_environment_of("script", command);
    terminal.args(["-qc", &line, "/dev/null"]).env("NO_COLOR", "1").stdin(Stdio::piped());
    // The progress line is erased with an escape code of the command's own.
    let text = CommandOutput::run(&mut terminal).stdout_text().replace("\r\u{1b}[K", "");
    assert!(!text.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{line:?}: {text:?}");
    text
}

#[test]
fn keys_and_values_are_escaped_on_a_terminal_and_exact_in_a_pipe() {
    let node = SingleNode::start(&[]);
    let version =
        node.call(&["put", ESCAPE_SEQUENCES, ESCAPE_SEQUENCES, "--json"]).expect_code(0).json()["version"]
            .as_u64()
            .unwrap();
    let (before, on_terminal) = ((version - 1).to_string(), |args: &[&str]| {
        terminal_output(&raftmap_command(&[args, &node.connection_args()].concat()))
    });
    let watch = ["watch", "", "--after", &before, "--limit", "1"];
    for args in [&["get", ESCAPE_SEQUENCES][..], &["scan", ""], &watch] {
        assert!(on_terminal(args).contains("\\u202ez"), "{args:?}");
        assert!(node.call(args).expect_code(0).stdout_text().contains("\u{202e}z"), "{args:?}");
    }
    assert_eq!(node.call(&["get", ESCAPE_SEQUENCES]).stdout_text(), ESCAPE_SEQUENCES);
    let json_watch = [&watch[..], &["--json"]].concat();
    for args in
        [&["get", ESCAPE_SEQUENCES, "--json"][..], &["scan", "", "--json-lines"], &["export"], &json_watch]
    {
        let text = on_terminal(args);
        let pair: Value =
            serde_json::from_str(text.lines().find(|line| line.starts_with('{')).unwrap()).unwrap();
        assert_eq!([&pair["key"], &pair["value"]], [ESCAPE_SEQUENCES; 2], "{args:?}");
    }
    assert!(node.call(&["export"]).expect_code(0).stdout_text().contains("\u{9b}1m\u{202e}z"));
}

#[test]
fn paths_arguments_and_variables_are_escaped_in_messages() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(ESCAPE_SEQUENCES).display().to_string();
    for args in [
        &["log", "dump", "--dir", &path][..],
        &["log", "verify", "--json", "--dir", &path],
        &[ESCAPE_SEQUENCES],
    ] {
        assert!(terminal_output(&raftmap_command(args)).contains("\\u202ez"), "{args:?}");
    }
    assert!(
        terminal_output(raftmap_command(&["serve", "--help"]).env("RAFTMAP_DIR", ESCAPE_SEQUENCES))
            .contains("RAFTMAP_DIR")
    );
}

#[test]
fn a_log_line_is_escaped_in_both_formats() {
    for format in ["text", "json"] {
        let dir = tempfile::tempdir().unwrap();
        let mut serve =
            raftmap_command(&["serve", "--id", "1", "--listen", &support::free_address().to_string()]);
        serve.args(["--log-format", format, "--dir"]).arg(dir.path()).env("RAFTMAP_LOG", ESCAPE_SEQUENCES);
        let node = RunningProcess::start(&mut serve);
        node.wait_for_line("listens on");
        let log = node.stderr();
        assert!(log.contains("\\u202ez") && !log.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{log:?}");
    }
}
