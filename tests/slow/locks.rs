//! `raftmap lock` around commands that have descendants, take their time to stop, or wait.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use super::process::{after_shell_command, process_state, wrapped};
use support::{CommandOutput, RunningProcess, SingleNode, eventually_blocking, raftmap_command};

/// `raftmap lock` in the node's directory, with a lease that does not expire.
fn lock_command(node: &SingleNode, args: &[&str]) -> Command {
    let mut lock = raftmap_command(&["lock", "--ttl", "1h"]);
    lock.args(node.connection_args()).args(args).current_dir(&node.dir);
    lock
}

fn run_lock(node: &SingleNode, args: &[&str]) -> CommandOutput {
    RunningProcess::start(&mut lock_command(node, args)).wait_output()
}

/// Runs `script` under the lock `job`, and returns once it has printed `up`.
fn start_lock_holder(node: &SingleNode, script: &str) -> RunningProcess {
    let holder = RunningProcess::start(&mut lock_command(node, &["job", "--", "sh", "-c", script]));
    holder.wait_for_line("up");
    holder
}

/// Waits until the lock `job` has so many holders and waiters.
#[track_caller]
fn wait_queue(node: &SingleNode, length: u64) {
    eventually_blocking("the queue", || node.contenders() == length);
}

/// A step in a process group of its own.
const OWN_PROCESS_GROUP_SCRIPT: &str = "timeout 1000 sh -c 'echo $$ > pid; echo up; exec sleep 1000'; true";

/// The state of the process of [`OWN_PROCESS_GROUP_SCRIPT`]. `None`: it has ended.
fn state_of_step(node: &SingleNode) -> Option<char> {
    process_state(fs::read_to_string(node.dir.path().join("pid")).unwrap().trim().parse().unwrap())
}

/// The holder's exit code, and the state of its step at that moment.
fn exit_code_and_child_state(node: &SingleNode, mut holder: RunningProcess) -> (Option<i32>, Option<char>) {
    eventually_blocking("the holder to end", || holder.has_ended());
    let step = state_of_step(node);
    (holder.wait_output().code, step)
}

#[test]
fn a_command_runs_while_its_lock_is_held() {
    let node = SingleNode::start(&[]);
    let first = run_lock(&node, &["job", "--", "sh", "-c", "echo $RAFTMAP_TOKEN; exit 7"]).expect_code(7);
    wait_queue(&node, 0);
    let second = run_lock(&node, &["job", "--try", "--", "sh", "-c", "echo $RAFTMAP_TOKEN"]).expect_code(0);
    let token = |ended: &CommandOutput| ended.stdout_text().trim().parse::<u64>().unwrap();
    assert!(token(&first) < token(&second), "{first:?} {second:?}");

    let holder =
        RunningProcess::start(&mut lock_command(&node, &["job", "--at-least", "1h", "--", "echo", "up"]));
    holder.wait_for_line("up");
    let refused = run_lock(&node, &["job", "--try", "--", "echo", "never"]).expect_code(1);
    assert!(
        refused.stdout.is_empty() && refused.stderr.contains("another client holds `job`"),
        "{refused:?}"
    );
}

#[test]
fn neither_the_lock_nor_its_command_outlives_the_other() {
    let node = SingleNode::start(&[]);
    run_lock(&node, &["", "--", "true"]).expect_code(2);
    support::run(&["lock", "job", "--servers", &node.address, "--ttl", "10ms", "--", "true"]).expect_code(2);
    run_lock(&node, &["job", "--", "/no/such/program"]).expect_code(4);
    wait_queue(&node, 0);

    let script = "echo runs; sleep 1000; echo still";
    let mut holder =
        RunningProcess::start(&mut lock_command(&node, &["job/000017", "--", "sh", "-c", script]));
    holder.wait_for_line("runs");
    run_lock(&node, &["job", "--try", "--", "true"]).expect_code(0);
    holder.kill();
    assert_eq!(holder.wait_output().stdout_text(), "runs\n");
}

#[test]
fn a_lost_lock_kills_every_descendant_of_its_command() {
    let node = SingleNode::start(&[]);
    let holder = start_lock_holder(&node, OWN_PROCESS_GROUP_SCRIPT);
    assert_eq!(node.expire_locks(), 1);
    assert_eq!(exit_code_and_child_state(&node, holder), (Some(3), None));
}

#[test]
fn a_killed_lock_kills_its_descendants_with_busybox_as_grep() {
    let node = SingleNode::start(&[]);
    let path = std::env::var("PATH").unwrap();
    let busybox = std::env::split_paths(&path).map(|dir| dir.join("busybox")).find(|file| file.exists());
    let tools = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(busybox.expect("busybox is installed"), tools.path().join("grep")).unwrap();

    let mut lock = lock_command(&node, &["job", "--", "sh", "-c", OWN_PROCESS_GROUP_SCRIPT]);
    let holder = RunningProcess::start(lock.env("PATH", format!("{}:{path}", tools.path().display())));
    holder.wait_for_line("up");
    holder.signal("KILL");
    eventually_blocking("the step to end", || matches!(state_of_step(&node), None | Some('Z')));
}

/// Deleting the holder's key stands for the expiry of its lease.
#[test]
fn a_suspended_job_does_not_run_beside_the_next_holder() {
    let node = SingleNode::start(&[]);
    let holder = start_lock_holder(&node, OWN_PROCESS_GROUP_SCRIPT);
    holder.signal("TSTP");
    eventually_blocking("both to stop", || {
        [process_state(holder.pid()), state_of_step(&node)] == [Some('T'); 2]
    });
    assert_eq!(node.expire_locks(), 1);
    run_lock(&node, &["job", "--", "true"]).expect_code(0);
    assert_eq!(state_of_step(&node), Some('T'));
    holder.signal("CONT");
    assert_eq!(exit_code_and_child_state(&node, holder), (Some(3), None));
}

#[test]
fn lock_does_not_wait_for_a_child_process_that_predates_its_command() {
    let node = SingleNode::start(&[]);
    let mut shell = after_shell_command("sleep 1000 & true", &lock_command(&node, &["job", "--", "true"]));
    let mut shell = shell.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().unwrap();
    assert!(eventually_blocking("its end", || shell.try_wait().unwrap()).success());
    assert!(Command::new("kill").args(["--", &format!("-{}", shell.id())]).status().unwrap().success());
}

#[test]
fn a_descendant_in_another_process_group_ends_before_the_lock_is_free() {
    let node = SingleNode::start(&[]);
    let holder = start_lock_holder(&node, OWN_PROCESS_GROUP_SCRIPT);
    holder.signal("TERM");
    let (code, step) = exit_code_and_child_state(&node, holder);
    assert!(code != Some(0) && step.is_none(), "{code:?} {step:?}");
    wait_queue(&node, 0);
}

/// The command takes longer to stop than it would get if the lock were lost.
#[test]
fn lock_forwards_signals_and_lets_the_command_finish_while_the_lock_is_held() {
    let node = SingleNode::start(&[]);
    let script =
        "trap 'echo reloaded' HUP; trap 'sleep 6; exit 7' TERM; echo up; while true; do sleep 0.1; done";
    // If the tests run under `nohup`, the signal would stay ignored.
    let lock = lock_command(&node, &["job", "--", "sh", "-c", script]);
    let holder = RunningProcess::start(&mut wrapped(&["env", "--default-signal=HUP"], &lock));
    holder.wait_for_line("up");
    holder.signal("HUP");
    holder.wait_for_line("reloaded");
    holder.signal("TERM");
    holder.wait_output().expect_code(7);
}

#[test]
fn a_wait_for_the_lock_is_reported_and_has_a_timeout() {
    let node = SingleNode::start(&[]);
    let _holder = start_lock_holder(&node, "echo up; exec sleep 1000");
    let waiter = RunningProcess::start(&mut lock_command(&node, &["job", "--", "true"]));
    waiter.wait_for_line("waiting");
    wait_queue(&node, 2);
    waiter.signal("TERM");
    waiter.wait_output().expect_code(4);
    wait_queue(&node, 1);
    run_lock(&node, &["job", "--wait", "200ms", "--", "true"]).expect_code(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_that_begins_in_an_outage_outlasts_the_timeout_of_a_call() {
    let mut cluster = support::Cluster::start(&[]).await;
    cluster.kill_all();

    let mut lock = raftmap_command(&["lock", "job", "--timeout", "300ms", "--wait", "10m"]);
    let waiter = RunningProcess::start(lock.args(cluster.connection_args()).args(["--", "true"]));
    let mut ended = std::pin::pin!(tokio::task::spawn_blocking(|| waiter.wait_output()));
    support::assert_stays_pending(std::time::Duration::from_secs(2), &mut ended).await;
    cluster.spawn_all().await;
    ended.await.unwrap().expect_code(0);
}
