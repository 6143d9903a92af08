//! Commands that read a pipe, are interrupted, or fail on a user's text.

use std::io::Write;
use std::process::Stdio;

use support::{CommandOutput, RunningProcess, SingleNode, free_address, raftmap_command};

fn lines(count: u32, more_fields: &str) -> String {
    (0..count).map(|key| format!("{{\"key\":\"{key:05}\",\"value\":\"v\"{more_fields}}}\n")).collect()
}

fn has_key(node: &SingleNode, key: &str) -> bool {
    node.call(&["get", key]).code == Some(0)
}

/// Starts `args` with `input` on a pipe that stays open.
fn start_reading(node: &SingleNode, args: &[&str], input: &str) -> (RunningProcess, std::io::PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let process =
        RunningProcess::start(raftmap_command(&[args, &node.connection_args()].concat()).stdin(reader));
    writer.write_all(input.as_bytes()).unwrap();
    (process, writer)
}

fn run_reading(node: &SingleNode, args: &[&str], input: &str) -> CommandOutput {
    let (process, pipe) = start_reading(node, args, input);
    drop(pipe);
    process.wait_output()
}

#[test]
fn piped_json_lines_without_a_count_are_refused_before_any_is_put() {
    let node = SingleNode::start(&[]);
    let refused = run_reading(&node, &["import", "-"], &lines(600, "")).expect_code(2);
    assert!(refused.stderr.contains("--partial") && !has_key(&node, "00000"), "{refused:?}");
}

#[test]
fn an_import_that_cannot_keep_fencing_tokens_rising_fails() {
    let node = SingleNode::start(&[]);
    let pair = lines(1, ",\"version\":5000000000");
    let refused = run_reading(
        &node,
        &["import", "-"],
        &format!("{}{{\"pairs\":1,\"index\":5000000000}}\n", lines(1, "")),
    );
    assert!(refused.stderr.contains("tokens may repeat"), "{refused:?}");
    assert_eq!((refused.code, has_key(&node, "00000")), (Some(4), false));

    // A file without a last line is checked by its pairs' versions.
    let partial = run_reading(&node, &["import", "-", "--partial"], &pair).expect_code(4);
    assert!(partial.stderr.contains("tokens may repeat"), "{partial:?}");
    run_reading(&node, &["import", "-", "--partial", "--max-advance", "0"], &pair).expect_code(0);
}

#[test]
fn an_export_that_is_cut_off_in_a_pipe_changes_nothing() {
    let node = SingleNode::start(&[]);
    run_reading(&node, &["import", "-"], &lines(600, ",\"version\":1")).expect_code(2);
    assert!(!has_key(&node, "00000"));
}

#[test]
fn a_line_feed_in_a_users_text_starts_no_line_of_a_message() {
    let node = SingleNode::start(&[]);
    for (command, input) in
        [("import", r#"{"a\nraftmap: done":null}"#), ("transact", r#"{"do":"a\nb","key":"k"}"#)]
    {
        let refused = run_reading(&node, &[command, "-"], input).expect_code(2);
        assert_eq!(refused.stderr.lines().count(), 1, "{refused:?}");
    }
}

#[test]
fn a_backup_for_standard_output_has_no_name_in_the_temporary_directory() {
    let node = SingleNode::start(&[]);
    // The benchmark waits only ten seconds for a leader, which the node's start could use up.
    node.call(&["scan", "none"]).expect_code(0);
    node.call(&["bench", "--order", "sequential", "--keys", "100", "--value-bytes", "100000"]).expect_code(0);
    let scratch = tempfile::tempdir().unwrap();
    let mut backup = raftmap_command(&[&["backup", "--out", "-"][..], &node.connection_args()].concat());
    let mut backup =
        backup.env("TMPDIR", scratch.path()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    while backup.try_wait().unwrap().is_none() {
        for named in std::fs::read_dir(&scratch).unwrap().filter_map(|file| file.ok()?.metadata().ok()) {
            assert!(named.is_file() && named.len() == 0, "{named:?}");
        }
    }
    assert!(backup.wait().unwrap().success());
}

#[test]
fn the_redis_password_may_come_from_a_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"correct horse\n").unwrap();
    let [listen, redis] = [(); 2].map(|()| free_address().to_string());
    let mut serve = raftmap_command(&[
        "serve",
        "--listen",
        &listen,
        "--redis",
        &redis,
        "--redis-password-file",
        "/dev/stdin",
    ]);
    let node = RunningProcess::start(serve.arg("--dir").arg(dir.path()).stdin(reader));
    node.wait_for_line("speaks the Redis protocol");
}

#[cfg(target_os = "linux")]
#[test]
fn a_command_that_has_had_its_effect_succeeds_even_if_its_result_cannot_be_printed() {
    let node = SingleNode::start(&[]);
    let pairs = node.dir.path().join("pairs.jsonl");
    std::fs::write(&pairs, lines(1, "")).unwrap();

    let commands: [&[&str]; 4] = [
        &["put", "k", "v"],
        &["import", "--partial", pairs.to_str().unwrap()],
        &["quota", "64MiB"],
        &["member", "allow", "7"],
    ];
    for args in commands {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut command = raftmap_command(&[args, &node.connection_args()].concat());
        let ended = CommandOutput::from_output(command.stdout(full).output().unwrap()).expect_code(0);
        assert!(ended.stderr.contains("done, but the result cannot be printed"), "{ended:?}");
    }
}
