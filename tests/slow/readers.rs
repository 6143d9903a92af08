//! Readers of the command's output: a pipe that is full, closed, or shared with a non-blocking process.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use tokio::task::JoinSet;

use super::process::{after_shell_command, signal};
use support::{
    Cluster, CommandOutput, Program, TIMEOUT, eventually_blocking, pause, raftmap_command,
    with_environment_of,
};

/// A full pipe: its write end, and its read end, which is not read yet.
fn full_pipe() -> (OwnedFd, UnixStream) {
    let (mut write, read) = UnixStream::pair().unwrap();
    write.set_nonblocking(true).unwrap();
    let refused = loop {
        if let Err(error) = write.write(&[b'.'; 512]) {
            break error;
        }
    };
    assert_eq!(refused.kind(), ErrorKind::WouldBlock);
    write.set_nonblocking(false).unwrap();
    (write.into(), read)
}

#[track_caller]
fn exit_code(mut child: Child) -> Option<i32> {
    eventually_blocking("the process to end", || child.try_wait().unwrap()).code()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_stderr_is_not_read_still_serves_and_stops() {
    let cluster = Cluster::prepare(1, &[]);
    let (stderr, unread) = full_pipe();
    let mut serve = cluster.serve_command(1);
    let node = serve.env("RAFTMAP_LOG", "trace").stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
    cluster.bootstrap();
    cluster.clerk().put("color", "green").await.unwrap();
    signal(node.id(), "TERM");
    assert_eq!(exit_code(node), Some(0));
    drop(unread);
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_signals_do_not_stop_a_node() {
    let cluster = Cluster::prepare(1, &[]);
    // As `nohup` does it, for this test may have a terminal.
    let mut shell = after_shell_command("trap '' HUP", &cluster.serve_command(1));
    let node = shell.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    cluster.bootstrap();
    let clerk = cluster.clerk();
    clerk.put("color", "green").await.unwrap();
    ["HUP", "USR1", "USR2"].iter().for_each(|name| signal(node.id(), name));
    clerk.put("color", "red").await.unwrap();
    signal(node.id(), "TERM");
    assert_eq!(exit_code(node), Some(0));
}

/// `script` gives it a terminal, which ends with `script`.
#[cfg(target_os = "linux")]
#[test]
fn a_node_shuts_down_cleanly_when_its_terminal_hangs_up() {
    let cluster = Cluster::prepare(1, &[]);
    let serve = cluster.serve_command(1);
    // Its standard input is the terminal, too, whose end is another matter.
    let expected = std::iter::once(serve.get_program()).chain(serve.get_args());
    let expected = expected.filter(|word| *word != "--exit-with-stdin");
    let expected: Vec<String> = expected.map(|word| format!("'{}'", word.display())).collect();
    let log = cluster.dir.path().join("node-1.log");
    // This test may run under `nohup`, which a node would heed.
    let line = format!("exec env --default-signal=HUP {} 2> '{}'", expected.join(" "), log.display());
    let wait_for = |expected: &str| eventually_blocking(expected, || cluster.logs().contains(expected));
    let mut terminal = with_environment_of("script", &serve);
    terminal.args(["-qc", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut terminal = terminal.spawn().unwrap();
    cluster.bootstrap();
    wait_for("is ready");
    terminal.kill().unwrap();
    terminal.wait().unwrap();
    wait_for("stops at SIGHUP");
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_lists_every_pair_for_fast_slow_and_closing_readers() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    let clerk = cluster.clerk();
    let mut puts = JoinSet::new();
    for number in 0..1_200 {
        let clerk = clerk.clone();
        puts.spawn(async move { clerk.put(format!("{number:04}"), [b'v'; 512]).await.unwrap() });
    }
    puts.join_all().await;
    let scan = || {
        let mut scan = raftmap_command(&["scan", "", "--timeout", TIMEOUT]);
        scan.args(cluster.connection_args()).stderr(Stdio::piped());
        scan
    };

    let all = cluster.call(&["scan", ""]).expect_code(0);
    assert_eq!(all.stdout_text().lines().count(), 1_200);
    let json = cluster.call(&["scan", "", "--json"]).expect_code(0).json();
    assert_eq!((json["pairs"].as_array().unwrap().len(), &json["more"]), (1_200, &false.into()));

    // The command waits for room in a non-blocking pipe. The pause lets the pipe fill.
    let (write, mut read) = UnixStream::pair().unwrap();
    write.set_nonblocking(true).unwrap();
    let slow = scan().stdout(OwnedFd::from(write)).spawn().unwrap();
    pause(Duration::from_secs(1)).await;
    let mut text = String::new();
    read.read_to_string(&mut text).unwrap();
    assert_eq!(CommandOutput::from_output(slow.wait_with_output().unwrap()).expect_code(0).stderr, "");
    assert!(text == all.stdout_text(), "{} bytes", text.len());

    // A reader that closes the pipe early.
    let mut child = scan().stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.take().unwrap().read_exact(&mut [0; 4]).unwrap();
    let ended = CommandOutput::from_output(child.wait_with_output().unwrap()).expect_code(0);
    assert_eq!(ended.stderr, "", "silence");
    let (write, read) = UnixStream::pair().unwrap();
    drop(read);
    let mut get = raftmap_command(&["get", "nothing", "--json", "--timeout", TIMEOUT]);
    let get = get.args(cluster.connection_args()).stdout(OwnedFd::from(write)).spawn().unwrap();
    assert_eq!(exit_code(get), Some(1), "as if it had been read");
}

/// Whatever a key and a value hold, a script can store them and get them back.
#[tokio::test(flavor = "multi_thread")]
async fn any_value_can_be_passed_and_read_back() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    let [_, servers, _, identity] = cluster.connection_args();
    let call = |args: &[&str]| {
        let mut command = raftmap_command(&[args[0], "--timeout", TIMEOUT]);
        command.args(&args[1..]).env("RAFTMAP_SERVERS", &servers).env("RAFTMAP_IDENTITY", &identity);
        CommandOutput::from_output(command.output().unwrap()).expect_code(0)
    };
    let strange = ["-", "--", "--json", "-5", "a\\tb\\\\", "tab\tline\nreturn\r\u{1b}[1m", "\u{85}grün", " "];
    for text in strange {
        call(&["put", "--value", text, "--", text]);
        assert_eq!(call(&["get", "--", text]).stdout_text(), text);
    }
    let lines = call(&["scan", "", "--json-lines"]);
    let mut listed: Vec<serde_json::Value> =
        lines.stdout_text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(listed.iter().all(|pair| pair["key"] == pair["value"] && pair["version"].is_u64()), "{lines:?}");
    listed.retain(|pair| !strange.contains(&pair["key"].as_str().unwrap()));
    assert!(listed.is_empty() && lines.stdout_text().lines().count() == strange.len(), "{lines:?}");

    call(&["append", "--value", "-", "--", "--"]);
    call(&["cas", "--value=-", "cas", "0"]);
    assert_eq!((call(&["get", "--", "--"]).stdout_text(), call(&["get", "cas"]).stdout_text()), ("---", "-"));
    // As the help of `scan` says.
    let mut shell = with_environment_of("bash", &raftmap_command(&[]));
    let script =
        "set -o pipefail; \"$0\" scan '' --timeout $1 | while IFS=$'\\t' read -r key version value; do
        printf %b \"$value\" | cmp - <(\"$0\" get --timeout $1 -- \"$(printf %b \"$key\")\") || exit 1; done";
    shell.args(["-c", script]).arg(Program::current().path()).arg(TIMEOUT);
    CommandOutput::from_output(
        shell.env("RAFTMAP_SERVERS", servers).env("RAFTMAP_IDENTITY", identity).output().unwrap(),
    )
    .expect_code(0);
}
