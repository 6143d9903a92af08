//! A first minute: a node that is started without a word, and commands that find it. Each test has a state
//! directory and an address of its own.

use std::fs::{self, File};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::{
    CommandOutput, RunningProcess, SingleNode, TIMEOUT, eventually_blocking, free_address, pause_blocking,
    raftmap_command,
};
use tempfile::TempDir;

/// One user's state directory and default address.
struct UserEnvironment {
    state_dir: TempDir,
    address: SocketAddr,
}

/// A node that runs until it is dropped.
struct ServeProcess {
    process: Child,
    /// The file that receives its stderr.
    log: PathBuf,
}

impl UserEnvironment {
    fn new() -> Self {
        Self { state_dir: tempfile::tempdir().unwrap(), address: free_address() }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = raftmap_command(args);
        command.env("XDG_STATE_HOME", self.state_dir.path()).env("RAFTMAP_ADDRESS", self.address.to_string());
        command
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        CommandOutput::from_output(self.command(args).output().unwrap())
    }

    /// A client's command that must reach its node.
    fn call(&self, args: &[&str]) -> CommandOutput {
        self.run(&[args, &["--timeout", TIMEOUT]].concat())
    }

    fn serve(&self, args: &[&str]) -> ServeProcess {
        let log = self.state_dir.path().join(format!("log-{}", free_address().port()));
        let mut command = self.command(&["serve", "--exit-with-stdin"]);
        command.args(args).stdin(Stdio::piped()).stderr(File::create(&log).unwrap());
        ServeProcess { process: command.spawn().unwrap(), log }
    }
}

impl ServeProcess {
    /// Waits until the log contains `expected`, and returns the log.
    #[track_caller]
    fn wait_for_log(&self, expected: &str) -> String {
        eventually_blocking(expected, || {
            let output = fs::read_to_string(&self.log).unwrap();
            if output.contains(expected) { Ok(output) } else { Err(output) }
        })
    }

    /// The command that it tells to try, word by word.
    fn suggested_command(&self) -> Vec<String> {
        let output = self.wait_for_log("is ready");
        let line = output.lines().find_map(|line| line.split_once("in another terminal: raftmap ")).unwrap();
        line.1.split(' ').map(str::to_owned).collect()
    }
}

impl Drop for ServeProcess {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn commands_without_flags_reach_a_node_that_was_started_without_flags() {
    let user = UserEnvironment::new();
    let data = user.state_dir.path().join("raftmap/data").display().to_string();
    let node = user.serve(&[]);
    let output = node.wait_for_log("is ready");
    assert!(output.contains(&data) && output.contains(&user.address.to_string()), "{output}");
    user.call(&["put", "first", "1"]).expect_code(0);
    let advice = node.suggested_command();
    user.call(&advice.iter().map(String::as_str).collect::<Vec<_>>()).expect_code(0);
    assert_eq!(user.call(&["get", "color"]).expect_code(0).stdout_text(), "green");
    assert_eq!(user.call(&["scan", ""]).expect_code(0).stdout_text().lines().count(), 2);
    assert_eq!(user.call(&["status", "--json"]).expect_code(0).json()["leader"], 1);
    assert_eq!(user.call(&["bench", "--clients", "1", "--seconds", "1", "--json"]).json()["errors"], 0);
    user.run(&["mapreduce", "status"]).expect_code(0);

    drop(node);
    let again = user.serve(&[]);
    again.wait_for_log("is ready");
    assert_eq!(user.call(&["get", "color"]).expect_code(0).stdout_text(), "green", "the same directory");
}

#[test]
fn a_second_serve_names_the_running_node_and_works_with_another_directory_and_address() {
    let user = UserEnvironment::new();
    let node = user.serve(&[]);
    node.wait_for_log("is ready");
    let second = user.run(&["serve"]).expect_code(5);
    let data = user.state_dir.path().join("raftmap/data").display().to_string();
    for expected in [&data, &node.process.id().to_string()] {
        assert!(second.stderr.contains(expected), "{expected}: {second:?}");
    }
    let elsewhere = user.state_dir.path().join("elsewhere").display().to_string();
    let taken = user.run(&["serve", "--dir", &elsewhere]).expect_code(4);
    // The node at that address is named only if it responds within a second: see tests/timed.
    assert!(taken.stderr.contains("has the address") && taken.stderr.contains("--listen"), "{taken:?}");

    let other = user.serve(&["--dir", &elsewhere, "--listen", &free_address().to_string()]);
    let advice = other.suggested_command();
    user.call(&advice.iter().map(String::as_str).collect::<Vec<_>>()).expect_code(0);
    user.call(&["get", "color"]).expect_code(1);
}

#[test]
fn serve_on_an_address_in_use_fails_and_suggests_listen() {
    // Not a `free_address`: a process that another test is starting may still hold the socket that probed it.
    let other = UdpSocket::bind("127.0.0.1:0").unwrap();
    let user = UserEnvironment { address: other.local_addr().unwrap(), ..UserEnvironment::new() };
    let refused = user.run(&["serve"]).expect_code(4);
    for expected in ["another program", &user.address.to_string(), "--listen", "RAFTMAP_ADDRESS"] {
        assert!(refused.stderr.contains(expected), "{expected}: {refused:?}");
    }
    assert!(!user.state_dir.path().join("raftmap/data").exists(), "nothing was made");
}

#[test]
fn a_command_that_finds_no_node_explains_how_to_start_a_node() {
    let user = UserEnvironment::new();
    for args in [&["get", "k"][..], &["put", "k", "v"], &["status"], &["bench", "--seconds", "1"]] {
        let refused = user.run(args).expect_code(4);
        for expected in [&user.address.to_string(), "`raftmap serve`", "--servers", "RAFTMAP_SERVERS"] {
            assert!(refused.stderr.contains(expected), "{expected}: {refused:?}");
        }
    }
    let mut wrong = user.command(&["get", "k"]);
    let refused =
        CommandOutput::from_output(wrong.env("RAFTMAP_ADDRESS", "7001").output().unwrap()).expect_code(2);
    assert!(refused.stderr.contains("RAFTMAP_ADDRESS: `7001` is not an address"), "{refused:?}");
}

#[test]
fn serve_without_a_home_directory_fails_and_asks_for_dir() {
    let mut homeless = UserEnvironment::new().command(&["serve"]);
    let refused = CommandOutput::from_output(
        homeless.env("XDG_STATE_HOME", "").env("HOME", "/nonexistent").output().unwrap(),
    )
    .expect_code(2);
    assert!(refused.stderr.contains("no home directory") && refused.stderr.contains("--dir"), "{refused:?}");
}

#[test]
fn a_shell_completion_script_completes_a_partly_typed_command() {
    if support::skips_without("bash") {
        return;
    }

    // The bash 3.2 of macOS cannot `source` a pipe.
    let complete = r#"
        eval "$("$0" completions bash)"
        COMP_WORDS=(raftmap "$@") COMP_CWORD=$#
        _raftmap raftmap "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        echo "${COMPREPLY[@]}""#;
    for (typed, completed) in
        [(&["com"][..], "completions"), (&["serve", "--li"], "--limit-key --limit-value --listen")]
    {
        let mut bash = Command::new("bash");
        bash.args(["-c", complete]).arg(support::Program::current().path()).args(typed);
        let ended = CommandOutput::from_output(bash.output().unwrap()).expect_code(0);
        let mut expected: Vec<&str> = ended.stdout_text().split_whitespace().collect();
        expected.sort_unstable();
        assert_eq!(expected.join(" "), completed, "{ended:?}");
    }
}

#[test]
fn zsh_and_fish_get_completion_scripts_of_their_own() {
    for (shell, expected) in [("zsh", "#compdef raftmap"), ("fish", "complete -c raftmap")] {
        let script = raftmap_command(&["completions", shell]).output().unwrap();
        assert!(
            CommandOutput::from_output(script).expect_code(0).stdout_text().contains(expected),
            "{shell}"
        );
    }
}

#[test]
fn a_bench_that_stalls_through_its_measurement_reports_its_late_operations() {
    let node = SingleNode::start(&[]);
    // The benchmark waits only ten seconds for a leader, which the node's start could use up.
    node.call(&["scan", "none"]).expect_code(0);
    let mut command =
        raftmap_command(&["bench", "--clients", "2", "--warm-up", "2s", "--seconds", "1", "--json"]);
    let bench = RunningProcess::start(command.args(node.connection_args()));
    eventually_blocking("the warm-up", || !node.call(&["scan", "", "--limit", "1"]).stdout_text().is_empty());

    bench.signal("STOP");
    pause_blocking(Duration::from_secs(3));
    bench.signal("CONT");

    let report = bench.wait_output().expect_code(0).json();
    assert!(report["operations"].as_u64() > Some(0) && report["ops_per_s"].as_u64() > Some(0), "{report}");
}

#[tokio::test]
async fn the_concurrent_gets_of_a_bench_share_requests() {
    let node = SingleNode::start(&[]);
    // The benchmark waits only ten seconds for a leader, which the node's start could use up.
    node.call(&["scan", "none"]).expect_code(0);

    let bench = ["bench", "--op", "get", "--clients", "64", "--clerks", "1", "--keys", "10"];
    let report = node.call(&[&bench[..], &["--warm-up", "0s", "--seconds", "1", "--json"]].concat()).json();
    let identity = support::Program::target_dir().join("tmp/development/node-1");
    let options = raftmap::ConnectOptions { identity: Some(identity) };
    let metrics = raftmap::admin::metrics(node.address.parse().unwrap(), &options, support::DEADLINE).await;
    let requests = metrics.unwrap().counters["node_requests"];
    assert!(requests < report["operations"].as_u64().unwrap(), "{requests} requests: {report}");
}
