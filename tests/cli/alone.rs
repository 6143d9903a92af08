//! A first minute: a node that is started without a word, and commands that find it. Each test has a state
//! directory and an address of its own.

use std::fs::{self, File};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use support::{Ended, TIMEOUT, eventually_blocking, free_address, raftmap};
use tempfile::TempDir;

/// One user's state directory and default address.
struct User {
    state: TempDir,
    address: SocketAddr,
}

/// A node that runs until it is dropped.
struct Serving {
    process: Child,
    /// The file that receives its stderr.
    log: PathBuf,
}

impl User {
    fn new() -> Self {
        Self { state: tempfile::tempdir().unwrap(), address: free_address() }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = raftmap(args);
        command.env("XDG_STATE_HOME", self.state.path()).env("RAFTMAP_ADDRESS", self.address.to_string());
        command
    }

    fn run(&self, args: &[&str]) -> Ended {
        Ended::of(self.command(args).output().unwrap())
    }

    /// A client's command that must reach its node.
    fn call(&self, args: &[&str]) -> Ended {
        self.run(&[args, &["--timeout", TIMEOUT]].concat())
    }

    fn serve(&self, args: &[&str]) -> Serving {
        let log = self.state.path().join(format!("log-{}", free_address().port()));
        let mut command = self.command(&["serve", "--exit-with-stdin"]);
        command.args(args).stdin(Stdio::piped()).stderr(File::create(&log).unwrap());
        Serving { process: command.spawn().unwrap(), log }
    }
}

impl Serving {
    /// Waits until the log contains `text`, and returns the log.
    #[track_caller]
    fn says(&self, words: &str) -> String {
        eventually_blocking(words, || {
            let said = fs::read_to_string(&self.log).unwrap();
            if said.contains(words) { Ok(said) } else { Err(said) }
        })
    }

    /// The command that it tells to try, word by word.
    fn advice(&self) -> Vec<String> {
        let said = self.says("is ready");
        let line = said.lines().find_map(|line| line.split_once("in another terminal: raftmap ")).unwrap();
        line.1.split(' ').map(str::to_owned).collect()
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn commands_without_flags_reach_a_node_that_was_started_without_flags() {
    let user = User::new();
    let data = user.state.path().join("raftmap/data").display().to_string();
    let node = user.serve(&[]);
    let said = node.says("is ready");
    assert!(said.contains(&data) && said.contains(&user.address.to_string()), "{said}");
    user.call(&["put", "first", "1"]).code(0);
    let advice = node.advice();
    user.call(&advice.iter().map(String::as_str).collect::<Vec<_>>()).code(0);
    assert_eq!(user.call(&["get", "color"]).code(0).text(), "green");
    assert_eq!(user.call(&["scan", ""]).code(0).text().lines().count(), 2);
    assert_eq!(user.call(&["status", "--json"]).code(0).json()["leader"], 1);
    assert_eq!(user.call(&["bench", "--clients", "1", "--seconds", "1", "--json"]).json()["errors"], 0);
    user.run(&["mapreduce", "status"]).code(0);

    drop(node);
    let again = user.serve(&[]);
    again.says("is ready");
    assert_eq!(user.call(&["get", "color"]).code(0).text(), "green", "the same directory");
}

#[test]
fn a_second_serve_names_the_running_node_and_works_with_another_directory_and_address() {
    let user = User::new();
    let node = user.serve(&[]);
    node.says("is ready");
    let second = user.run(&["serve"]).code(5);
    let data = user.state.path().join("raftmap/data").display().to_string();
    for words in [&data, &node.process.id().to_string()] {
        assert!(second.stderr.contains(words), "{words}: {second:?}");
    }
    let elsewhere = user.state.path().join("elsewhere").display().to_string();
    let taken = user.run(&["serve", "--dir", &elsewhere]).code(4);
    // The node at that address is named only if it responds within a second: see tests/timed.
    assert!(taken.stderr.contains("has the address") && taken.stderr.contains("--listen"), "{taken:?}");

    let other = user.serve(&["--dir", &elsewhere, "--listen", &free_address().to_string()]);
    let advice = other.advice();
    user.call(&advice.iter().map(String::as_str).collect::<Vec<_>>()).code(0);
    user.call(&["get", "color"]).code(1);
}

#[test]
fn serve_on_an_address_in_use_fails_and_suggests_listen() {
    // Not a `free_address`: a process that another test is starting may still hold the socket that probed it.
    let other = UdpSocket::bind("127.0.0.1:0").unwrap();
    let user = User { address: other.local_addr().unwrap(), ..User::new() };
    let refused = user.run(&["serve"]).code(4);
    for words in ["another program", &user.address.to_string(), "--listen", "RAFTMAP_ADDRESS"] {
        assert!(refused.stderr.contains(words), "{words}: {refused:?}");
    }
    assert!(!user.state.path().join("raftmap/data").exists(), "nothing was made");
}

#[test]
fn a_command_that_finds_no_node_explains_how_to_start_a_node() {
    let user = User::new();
    for args in [&["get", "k"][..], &["put", "k", "v"], &["status"], &["bench", "--seconds", "1"]] {
        let refused = user.run(args).code(4);
        for words in [&user.address.to_string(), "`raftmap serve`", "--servers", "RAFTMAP_SERVERS"] {
            assert!(refused.stderr.contains(words), "{words}: {refused:?}");
        }
    }
    let mut wrong = user.command(&["get", "k"]);
    let refused = Ended::of(wrong.env("RAFTMAP_ADDRESS", "7001").output().unwrap()).code(2);
    assert!(refused.stderr.contains("RAFTMAP_ADDRESS: `7001` is not an address"), "{refused:?}");
}

#[test]
fn serve_without_a_home_directory_fails_and_asks_for_dir() {
    let mut homeless = User::new().command(&["serve"]);
    let refused =
        Ended::of(homeless.env("XDG_STATE_HOME", "").env("HOME", "/nonexistent").output().unwrap()).code(2);
    assert!(refused.stderr.contains("no home directory") && refused.stderr.contains("--dir"), "{refused:?}");
}

#[test]
fn a_shell_completion_script_completes_a_partly_typed_command() {
    let complete = r#"
        source <("$0" completions bash)
        COMP_WORDS=(raftmap "$@") COMP_CWORD=$#
        _raftmap raftmap "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        echo "${COMPREPLY[@]}""#;
    for (typed, completed) in
        [(&["com"][..], "completions"), (&["serve", "--li"], "--limit-key --limit-value --listen")]
    {
        let mut bash = Command::new("bash");
        bash.args(["-c", complete]).arg(support::Program::current().path()).args(typed);
        let ended = Ended::of(bash.output().unwrap()).code(0);
        let mut words: Vec<&str> = ended.text().split_whitespace().collect();
        words.sort_unstable();
        assert_eq!(words.join(" "), completed, "{ended:?}");
    }
    for (shell, words) in [("zsh", "#compdef raftmap"), ("fish", "complete -c raftmap")] {
        let script = raftmap(&["completions", shell]).output().unwrap();
        assert!(Ended::of(script).code(0).text().contains(words), "{shell}");
    }
}
