//! A node with a low limit on open files refuses to start with a message, serves, or stops as for any disk failure. Its
//! acknowledged writes survive in every case.

use std::process::{Command, Stdio};

use super::process::after_shell_command;
use support::{Cluster, RunningProcess, eventually};

const SUFFICIENT_DESCRIPTORS: u64 = 64;

/// The outcome of a start under a limit on open files.
enum StartOutcome {
    /// It acknowledged this, and was killed.
    Served(String),
    /// It exited by itself, with this code and message.
    Stopped(Option<i32>, String),
}

async fn start_with_descriptor_limit(cluster: &Cluster, files: u64) -> StartOutcome {
    let mut node = RunningProcess::start(
        after_shell_command(&format!("ulimit -n {files}"), &cluster.serve_command(1)).stdin(Stdio::piped()),
    );
    let (clerk, token) = (cluster.clerk(), format!("{files}."));
    tokio::select! {
        Ok(_) = clerk.append("log", token.as_str()) => return StartOutcome::Served(token),
        () = eventually("the node to serve or to end", async || node.has_ended()) => {}
    }
    let ended = node.wait_output();
    StartOutcome::Stopped(ended.code, ended.stderr)
}

/// The state of the node's segment maintenance thread: `S` while it waits, `R` or `D` while it works.
fn maintenance_thread_state(pid: u32) -> Option<char> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let stats =
        tasks.map(|task| std::fs::read_to_string(task.unwrap().path().join("stat")).unwrap_or_default());
    stats.into_iter().find_map(|stat| stat.split_once("(raftmap-segment) ")?.1.chars().next())
}

/// Waits until the segment after the first one is ready. A log that cannot make it when it wants it fails, as
/// it does for any failure of its disk; once it is there, nothing needs to be opened until it is in use.
async fn wait_for_the_next_segment(cluster: &Cluster) {
    let segments = || {
        let names = std::fs::read_dir(cluster.node_dir(1)).unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().ends_with(".wal")).count()
    };
    // Having a name is not the last step: the directory is opened after it, for its sync.
    eventually("the next segment", async || {
        segments() >= 2 && maintenance_thread_state(cluster.pid(1)) == Some('S')
    })
    .await;
}

/// Case P13. The log's files are open by then: nothing more may be opened, and writes go on.
#[tokio::test(flavor = "multi_thread")]
async fn an_open_log_still_writes_when_file_descriptors_run_out() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    wait_for_the_next_segment(&cluster).await;
    let clerk = cluster.clerk();
    clerk.put("log", "").await.unwrap();
    let limited = Command::new("prlimit").args(["--nofile=3", "--pid", &cluster.pid(1).to_string()]).status();
    assert!(limited.expect("prlimit, of util-linux").success());
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.pid(1))).unwrap();
    assert!(limits.lines().any(|line| line.starts_with("Max open files            3 ")), "{limits}");
    let tokens: Vec<String> = (0..100).map(|number| format!("{number};")).collect();
    for token in &tokens {
        clerk.append("log", token).await.unwrap();
    }
    cluster.kill(1);
    cluster.spawn_all().await;
    let found = cluster.clerk().get("log").await.unwrap().expect("it was written").value;
    assert_eq!(found, tokens.concat(), "everything acknowledged, once");
}

/// The same from the start on.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_low_file_descriptor_limit_either_serves_or_stops_with_a_message() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    cluster.clerk().put("log", "").await.unwrap();
    cluster.kill(1);
    let (mut stopped, mut served) = (0, Vec::new());
    for files in [10, 14, 18, 22, 26, SUFFICIENT_DESCRIPTORS] {
        match start_with_descriptor_limit(&cluster, files).await {
            StartOutcome::Served(token) => served.push(token),
            // Here not even the system's libraries could be opened: no code of ours ran.
            StartOutcome::Stopped(_, message) if message.contains("error while loading shared libraries") => {
            }
            StartOutcome::Stopped(code, message) => {
                assert!(
                    message.contains("Too many open files") && !message.contains("panicked"),
                    "{files}: {message}"
                );
                assert!(matches!(code, Some(2..=5)), "{files}: {code:?}, {message}");
                stopped += 1;
            }
        }
    }
    assert!(
        stopped > 0
            && served.last().is_some_and(|token| token.starts_with(&format!("{SUFFICIENT_DESCRIPTORS}."))),
        "{stopped} stopped, {served:?} served"
    );
    cluster.spawn_all().await;
    let found = cluster.clerk().get("log").await.unwrap().expect("it was written").value;
    let found = String::from_utf8(found.to_vec()).unwrap();
    for token in served {
        assert_eq!(found.matches(&token).count(), 1, "{token} in {found}");
    }
}
