//! `raftmap lock` around commands that have descendants, take their time to stop, or wait.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use support::Alone;
use support::{DEADLINE, raftmap};

/// Runs `script` under the lock `job` in the node's directory, and returns once it has made the file `up`.
fn hold(node: &Alone, script: &str) -> Child {
    hold_for(node, "10m", script)
}

fn hold_for(node: &Alone, ttl: &str, script: &str) -> Child {
    let mut lock = raftmap(&["lock", "job", "--servers", &node.address, "--timeout", "30s", "--ttl", ttl]);
    lock.args(["--", "sh", "-c", script]).current_dir(node.dir.path()).stdout(Stdio::null());
    let holder = lock.spawn().unwrap();
    wait_for(node, "up");
    holder
}

fn wait_for(node: &Alone, file: &str) {
    let begun = Instant::now();
    while !node.dir.path().join(file).exists() {
        assert!(begun.elapsed() < DEADLINE, "no file {file}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn signal(holder: &Child, name: &str) {
    assert!(Command::new("kill").args([name, &holder.id().to_string()]).status().unwrap().success());
}

/// A step in a process group of its own.
const STEP: &str = "timeout 100 sh -c 'echo $$ > pid; touch up; exec sleep 100'; true";

/// The state of the process of [`STEP`], as `ps` shows it. `None`: it has ended.
fn state_of_step(node: &Alone) -> Option<char> {
    let pid = fs::read_to_string(node.dir.path().join("pid")).unwrap();
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

#[test]
fn a_lost_lock_ends_every_descendant() {
    let node = Alone::start(&[]);
    let mut holder = hold(&node, STEP);
    node.call(&["delete", "--prefix", "job/"]).code(0);
    assert_eq!((holder.wait().unwrap().code(), state_of_step(&node)), (Some(3), None));
}

#[test]
fn a_suspended_job_does_not_run_beside_the_next_holder() {
    let node = Alone::start(&[]);
    let mut holder = hold_for(&node, "5s", STEP);
    signal(&holder, "-TSTP");
    let next = raftmap(&["lock", "job", "--servers", &node.address, "--wait", "60s", "--", "true"]).status();
    let suspended = state_of_step(&node);
    signal(&holder, "-CONT");
    assert_eq!((next.unwrap().code(), suspended), (Some(0), Some('T')));
    assert_eq!((holder.wait().unwrap().code(), state_of_step(&node)), (Some(3), None));
}

#[test]
fn a_child_from_before_the_command_is_not_waited_for() {
    let node = Alone::start(&[]);
    let lock = raftmap(&["lock", "job", "--servers", &node.address, "--timeout", "30s", "--", "true"]);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "(sleep 60; touch slept) & exec \"$@\"", "sh"])
        .arg(lock.get_program())
        .args(lock.get_args());
    shell.envs(lock.get_envs().filter_map(|(name, value)| Some((name, value?)))).current_dir(node.dir.path());
    let mut shell = shell.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().unwrap();
    assert!(shell.wait().unwrap().success() && !node.dir.path().join("slept").exists());
    assert!(Command::new("kill").args(["--", &format!("-{}", shell.id())]).status().unwrap().success());
}

#[test]
fn a_descendant_in_another_process_group_ends_before_the_lock_is_free() {
    let node = Alone::start(&[]);
    let mut holder = hold(&node, STEP);
    signal(&holder, "-TERM");
    holder.wait().unwrap();
    assert_eq!(state_of_step(&node), None);
    assert_eq!(node.call(&["scan", "job/"]).text(), "");
}

#[test]
fn signals_are_passed_on_and_a_safe_lock_leaves_the_command_its_time() {
    let node = Alone::start(&[]);
    let script = "trap 'touch reloaded' HUP; trap 'sleep 6; exit 7' TERM; touch up; \
                  i=0; while [ $i != 600 ]; do sleep 0.1; i=$((i+1)); done";
    let mut holder = hold(&node, script);
    signal(&holder, "-HUP");
    wait_for(&node, "reloaded");
    signal(&holder, "-TERM");
    assert_eq!(holder.wait().unwrap().code(), Some(7));
}

#[test]
fn a_wait_for_the_lock_is_told_and_has_a_bound() {
    let node = Alone::start(&[]);
    let mut holder = hold(&node, "touch up; exec sleep 100");
    let waiter = raftmap(&["lock", "job", "--servers", &node.address, "--wait", "3s", "--", "true"]).output();
    let waited = support::Ended::of(waiter.unwrap()).code(1);
    assert!(waited.stderr.contains("waiting"), "{waited:?}");
    assert_eq!(node.call(&["scan", "job/"]).text().lines().count(), 1, "the waiter has left the queue");
    signal(&holder, "-TERM");
    holder.wait().unwrap();
}
