//! `raftmap lock` around commands that have descendants, take their time to stop, or wait.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use super::process::{after, state};
use support::{Alone, Ended, Running, eventually_blocking, raftmap};

/// `raftmap lock` in the node's directory, with a lease that does not expire.
fn lock(node: &Alone, words: &[&str]) -> Command {
    let mut lock = raftmap(&["lock", "--ttl", "1h"]);
    lock.args(node.reach()).args(words).current_dir(&node.dir);
    lock
}

fn run_lock(node: &Alone, words: &[&str]) -> Ended {
    Running::start(&mut lock(node, words)).ended()
}

/// Runs `script` under the lock `job`, and returns once it has printed `up`.
fn hold(node: &Alone, script: &str) -> Running {
    let holder = Running::start(&mut lock(node, &["job", "--", "sh", "-c", script]));
    holder.says("up");
    holder
}

/// Waits until the lock `job` has so many holders and waiters.
#[track_caller]
fn wait_queue(node: &Alone, length: usize) {
    eventually_blocking("the queue", || {
        node.call(&["scan", "job/"]).code(0).text().lines().count() == length
    });
}

/// A step in a process group of its own.
const STEP: &str = "timeout 1000 sh -c 'echo $$ > pid; echo up; exec sleep 1000'; true";

/// The state of the process of [`STEP`]. `None`: it has ended.
fn state_of_step(node: &Alone) -> Option<char> {
    state(fs::read_to_string(node.dir.path().join("pid")).unwrap().trim().parse().unwrap())
}

/// The holder's exit code, and the state of its step at that moment.
fn end_of(node: &Alone, mut holder: Running) -> (Option<i32>, Option<char>) {
    eventually_blocking("the holder to end", || holder.has_ended());
    let step = state_of_step(node);
    (holder.ended().code, step)
}

#[test]
fn a_command_runs_while_its_lock_is_held() {
    let node = Alone::start(&[]);
    let first = run_lock(&node, &["job", "--", "sh", "-c", "echo $RAFTMAP_TOKEN; exit 7"]).code(7);
    wait_queue(&node, 0);
    let second = run_lock(&node, &["job", "--try", "--", "sh", "-c", "echo $RAFTMAP_TOKEN"]).code(0);
    let token = |ended: &Ended| ended.text().trim().parse::<u64>().unwrap();
    assert!(token(&first) < token(&second), "{first:?} {second:?}");

    let holder = Running::start(&mut lock(&node, &["job", "--at-least", "1h", "--", "echo", "up"]));
    holder.says("up");
    let refused = run_lock(&node, &["job", "--try", "--", "echo", "never"]).code(1);
    assert!(
        refused.stdout.is_empty() && refused.stderr.contains("another client holds `job`"),
        "{refused:?}"
    );
}

#[test]
fn neither_the_lock_nor_its_command_outlives_the_other() {
    let node = Alone::start(&[]);
    run_lock(&node, &["", "--", "true"]).code(2);
    support::run(&["lock", "job", "--servers", &node.address, "--ttl", "10ms", "--", "true"]).code(2);
    run_lock(&node, &["job", "--", "/no/such/program"]).code(4);
    wait_queue(&node, 0);

    let script = "echo runs; sleep 1000; echo still";
    let mut holder = Running::start(&mut lock(&node, &["job/000017", "--", "sh", "-c", script]));
    holder.says("runs");
    run_lock(&node, &["job", "--try", "--", "true"]).code(0);
    holder.kill();
    assert_eq!(holder.ended().text(), "runs\n");
}

#[test]
fn a_lost_lock_kills_every_descendant_of_its_command() {
    let node = Alone::start(&[]);
    let holder = hold(&node, STEP);
    node.call(&["delete", "--prefix", "job/"]).code(0);
    assert_eq!(end_of(&node, holder), (Some(3), None));
}

/// Deleting the holder's key stands for the expiry of its lease.
#[test]
fn a_suspended_job_does_not_run_beside_the_next_holder() {
    let node = Alone::start(&[]);
    let holder = hold(&node, STEP);
    holder.signal("TSTP");
    eventually_blocking("both to stop", || [state(holder.pid()), state_of_step(&node)] == [Some('T'); 2]);
    node.call(&["delete", "--prefix", "job/"]).code(0);
    run_lock(&node, &["job", "--", "true"]).code(0);
    assert_eq!(state_of_step(&node), Some('T'));
    holder.signal("CONT");
    assert_eq!(end_of(&node, holder), (Some(3), None));
}

#[test]
fn lock_does_not_wait_for_a_child_process_that_predates_its_command() {
    let node = Alone::start(&[]);
    let mut shell = after("sleep 1000 & true", &lock(&node, &["job", "--", "true"]));
    let mut shell = shell.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().unwrap();
    assert!(eventually_blocking("its end", || shell.try_wait().unwrap()).success());
    assert!(Command::new("kill").args(["--", &format!("-{}", shell.id())]).status().unwrap().success());
}

#[test]
fn a_descendant_in_another_process_group_ends_before_the_lock_is_free() {
    let node = Alone::start(&[]);
    let holder = hold(&node, STEP);
    holder.signal("TERM");
    let (code, step) = end_of(&node, holder);
    assert!(code != Some(0) && step.is_none(), "{code:?} {step:?}");
    wait_queue(&node, 0);
}

/// The command takes longer to stop than it would get if the lock were lost.
#[test]
fn lock_forwards_signals_and_lets_the_command_finish_while_the_lock_is_held() {
    let node = Alone::start(&[]);
    let script =
        "trap 'echo reloaded' HUP; trap 'sleep 6; exit 7' TERM; echo up; while true; do sleep 0.1; done";
    let holder = hold(&node, script);
    holder.signal("HUP");
    holder.says("reloaded");
    holder.signal("TERM");
    holder.ended().code(7);
}

#[test]
fn a_wait_for_the_lock_is_reported_and_has_a_timeout() {
    let node = Alone::start(&[]);
    let _holder = hold(&node, "echo up; exec sleep 1000");
    let waiter = Running::start(&mut lock(&node, &["job", "--", "true"]));
    waiter.says("waiting");
    wait_queue(&node, 2);
    waiter.signal("TERM");
    waiter.ended().code(4);
    wait_queue(&node, 1);
    run_lock(&node, &["job", "--wait", "200ms", "--", "true"]).code(1);
}
