//! `raftmap check`: its verdict on histories that are true, doctored and none at all, by exit code and in
//! words.

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};

use support::{CommandOutput, raftmap_command, run};

/// A linearizable history of two clients.
fn linearizable_history() -> Vec<Value> {
    let line = |client: u32, operation: &str, value: Value, invoked: u64, result: Value, index: u64| {
        let returned = invoked + 5;
        json!({
            "client": client, "operation": operation, "key": "color", "value": value,
            "invoked_ns": invoked, "returned_ns": returned, "result": result, "index": index,
        })
    };
    vec![
        line(1, "append", json!("a;"), 10, json!({ "version": 3 }), 3),
        line(2, "append", json!("b;"), 20, json!({ "version": 4 }), 4),
        line(1, "get", Value::Null, 30, json!({ "version": 4, "value": "a;b;" }), 4),
        line(2, "append", json!("c;"), 40, json!({ "version": 5 }), 5),
        line(2, "get", Value::Null, 50, json!({ "version": 5, "value": "a;b;c;" }), 5),
    ]
}

/// Runs `check` on these lines with text and with JSON output. Both must exit with `code`.
#[track_caller]
fn run_check_as_text_and_json(lines: &str, code: i32) -> (CommandOutput, CommandOutput) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("history.jsonl");
    fs::write(&file, lines).unwrap();
    let file = file.display().to_string();
    (run(&["check", &file]).expect_code(code), run(&["check", &file, "--json"]).expect_code(code))
}

fn to_json_lines(lines: &[Value]) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

#[test]
fn check_accepts_a_linearizable_history() {
    let (message, json) = run_check_as_text_and_json(&to_json_lines(&linearizable_history()), 0);
    let json = json.json();
    assert_eq!((&json["passed"], &json["operations"], &json["keys"]), (&true.into(), &5.into(), &1.into()));
    assert_eq!((&json["unknown"], &json["examples"]), (&0.into(), &json!([])));
    assert!(message.stdout_text().contains('5') && message.stderr.is_empty(), "{message:?}");
}

#[test]
fn check_rejects_a_falsified_history_and_shows_the_violation() {
    let doctored = |change: fn(&mut Vec<Value>)| {
        let mut lines = linearizable_history();
        change(&mut lines);
        to_json_lines(&lines)
    };
    let cases = [
        ("lost", doctored(|lines| lines[4]["result"]["value"] = "a;b;".into())),
        ("stale", doctored(|lines| lines[2]["result"] = json!({ "version": 3, "value": "a;" }))),
        ("doubled", doctored(|lines| lines[4]["result"]["value"] = "a;b;b;c;".into())),
        ("swapped", doctored(|lines| lines[4]["result"]["value"] = "b;a;c;".into())),
    ];
    for (what, lines) in cases {
        let (message, json) = run_check_as_text_and_json(&lines, 1);
        let json = json.json();
        let examples = json["examples"].as_array().unwrap();
        assert!(json["passed"] == false && !examples.is_empty(), "{what}: {json}");
        let shown = examples[0].as_str().unwrap();
        assert!(message.stdout_text().contains(shown), "{what}: {shown:?} is not in {message:?}");
    }
}

#[test]
fn check_rejects_a_malformed_history_file_with_its_line_number() {
    let sound = to_json_lines(&linearizable_history());
    let third = |line: &str| {
        let mut lines: Vec<&str> = sound.lines().collect();
        lines[2] = line;
        lines.join("\n")
    };
    let torn = &sound[..sound.len() - 20];
    for (lines, expected) in [
        (third("no JSON"), "line 3: "),
        (third("{}"), "line 3: "),
        (third(&sound.lines().next().unwrap().replace("append", "sing")), "line 3: "),
        (torn.to_owned(), "line 5: "),
        (String::new(), "no operation"),
    ] {
        let (reported, json) = run_check_as_text_and_json(&lines, 2);
        assert!(
            reported.stderr.contains(expected) && reported.stderr.contains("history.jsonl"),
            "{expected}: {reported:?}"
        );
        assert!(reported.stdout.is_empty(), "{expected}: {reported:?}");
        let json = json.json();
        assert!(
            json["exit_code"] == 2 && json["error"].as_str().unwrap().contains(expected),
            "{expected}: {json}"
        );
    }
}

#[test]
fn check_names_a_missing_file_and_can_read_standard_input() {
    let missing = run(&["check", "/nonexistent/history.jsonl"]).expect_code(2);
    assert!(missing.stderr.contains("/nonexistent/history.jsonl"), "{missing:?}");
    run(&["check"]).expect_code(2);
    for (change, code) in [("a;b;c;", 0), ("a;c;", 1)] {
        let mut piped = raftmap_command(&["check", "-"]);
        let mut piped =
            piped.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = to_json_lines(&linearizable_history()).replace("a;b;c;", change);
        std::io::Write::write_all(&mut piped.stdin.take().unwrap(), lines.as_bytes()).unwrap();
        CommandOutput::from_output(piped.wait_with_output().unwrap()).expect_code(code);
    }
}
