//! Keys, values, paths and arguments are text on a terminal, and unchanged in a pipe.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::process::like;
use support::{Alone, Ended, Running, raftmap};

/// A control sequence in its two forms, and an override of the direction.
const TEXT: &str = "a\u{1b}[1m\u{9b}1m\u{202e}z";

/// All that the command writes to a terminal, which `script` gives it.
#[track_caller]
fn shown(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = Vec::from_iter(words.map(|word| format!("'{}'", word.display()))).join(" ");
    let mut terminal = like("script", command);
    terminal.args(["-qc", &line, "/dev/null"]).env("NO_COLOR", "1").stdin(Stdio::piped());
    // The progress line is erased with an escape code of the command's own.
    let text = Ended::run(&mut terminal).text().replace("\r\u{1b}[K", "");
    assert!(!text.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{line:?}: {text:?}");
    text
}

#[test]
fn keys_and_values_are_escaped_on_a_terminal_and_exact_in_a_pipe() {
    let node = Alone::start(&[]);
    let version = node.call(&["put", TEXT, TEXT, "--json"]).code(0).json()["version"].as_u64().unwrap();
    let (before, on_terminal) =
        ((version - 1).to_string(), |args: &[&str]| shown(&raftmap(&[args, &node.reach()].concat())));
    let watch = ["watch", "", "--after", &before, "--limit", "1"];
    for args in [&["get", TEXT][..], &["scan", ""], &watch] {
        assert!(on_terminal(args).contains("\\u202ez"), "{args:?}");
        assert!(node.call(args).code(0).text().contains("\u{202e}z"), "{args:?}");
    }
    assert_eq!(node.call(&["get", TEXT]).text(), TEXT);
    let json_watch = [&watch[..], &["--json"]].concat();
    for args in [&["get", TEXT, "--json"][..], &["scan", "", "--json-lines"], &["export"], &json_watch] {
        let text = on_terminal(args);
        let pair: Value =
            serde_json::from_str(text.lines().find(|line| line.starts_with('{')).unwrap()).unwrap();
        assert_eq!([&pair["key"], &pair["value"]], [TEXT; 2], "{args:?}");
    }
    assert!(node.call(&["export"]).code(0).text().contains("\u{9b}1m\u{202e}z"));
}

#[test]
fn paths_arguments_and_variables_are_escaped_in_messages() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(TEXT).display().to_string();
    for args in [&["log", "dump", "--dir", &path][..], &["log", "verify", "--json", "--dir", &path], &[TEXT]]
    {
        assert!(shown(&raftmap(args)).contains("\\u202ez"), "{args:?}");
    }
    assert!(shown(raftmap(&["serve", "--help"]).env("RAFTMAP_DIR", TEXT)).contains("RAFTMAP_DIR"));
}

#[test]
fn a_log_line_is_escaped_in_both_formats() {
    for format in ["text", "json"] {
        let dir = tempfile::tempdir().unwrap();
        let mut serve = raftmap(&["serve", "--id", "1", "--listen", &support::free_address().to_string()]);
        serve.args(["--log-format", format, "--dir"]).arg(dir.path()).env("RAFTMAP_LOG", TEXT);
        let node = Running::start(&mut serve);
        node.says("listens on");
        let log = node.stderr();
        assert!(log.contains("\\u202ez") && !log.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{log:?}");
    }
}
