//! Runs the command of `raftmap lock`, and keeps track of all its descendants.
//!
//! The lock must stay held while any process of the command runs, and all of them must end if the lock is lost. A
//! process group of their own would not achieve that, since a process can leave its group. So the command stays in this
//! process's group and session, where terminals and job control treat it as they would without the wrapper, and its
//! descendants are found in `/proc`:
//!
//! - On Linux this process becomes a *subreaper*. A descendant whose parent exits, an *orphan*, then becomes a child of
//!   this process instead of init's. Every descendant thus stays below this process, whatever group or session it
//!   makes.
//! - If this process gets SIGKILL, it can no longer stop the command. A *watchdog*, a small shell script, does that
//!   instead.
//!
//! Without `/proc`, only the command itself is tracked.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::cli::terminal::signals::{self, Signal};

/// The shortest interval at which the remaining descendants are polled. Polling is needed because only direct children
/// raise SIGCHLD.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest polling interval. The interval doubles up to this, since a descendant may run for hours.
const PROCESS_POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The time that the command gets to handle Ctrl-Z before it is stopped. An editor, for example, first restores the
/// terminal.
const PROCESS_SUSPEND_DELAY: Duration = Duration::from_millis(100);

/// The watchdog's script. It waits for EOF on stdin, which means that this process has died without stopping the
/// watchdog. It then kills the command (`$0`), and every process that inherited the environment variable `$1`. It
/// searches several times, because a process may fork meanwhile.
///
/// The variables end with NULs. Some builds of busybox's grep read past those only with `-z`, and others lack that flag.
const WATCHDOG_SHELL_SCRIPT: &str = r#"read -r _; kill -s KILL "$0"
nul=; echo a | grep -qz a && nul=-z
for round in 1 2 3 4 5; do
    for file in $(grep -lF $nul "$1" /proc/[0-9]*/environ); do id=${file#/proc/}; kill -s KILL "${id%/*}"; done
done"#;

/// The running command with all its descendants.
pub(super) struct ChildProcessTree {
    command: Child,
    /// The shell that runs [`WATCHDOG_SHELL_SCRIPT`]. This process holds the other end of its stdin.
    watchdog: Child,
    /// Receives SIGCHLD.
    child_ended: unix::Signal,
    /// The ids of this process and of the descendants that it had before the command started, such as the `tee` of
    /// `> >(tee log)`. They are no part of the command.
    inherited: Vec<u32>,
}

impl ChildProcessTree {
    /// Starts the command, with the lock's fencing token in `RAFTMAP_TOKEN`, and then its watchdog.
    pub(super) fn start(command_line: &[OsString], token: u64) -> io::Result<Self> {
        let (program, arguments) = command_line.split_first().ok_or(io::ErrorKind::InvalidInput)?;

        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let child_ended = unix::signal(SignalKind::child())?;
        let inherited = with_descendant_pids(vec![std::process::id()], &mut child_pids_by_parent());

        // The watchdog recognizes the command's descendants by this environment variable. Its name is unique, so that a
        // nested `raftmap lock` does not overwrite it.
        let mark = format!("RAFTMAP_LOCK_{:016x}", crate::cli::random::random_seed());
        let mut command = Command::new(program);
        command.args(arguments).env("RAFTMAP_TOKEN", token.to_string()).env(&mark, "held");
        let command = command.kill_on_drop(true).spawn()?;
        let id = command.id().ok_or(io::ErrorKind::NotFound)?;

        // The watchdog gets a process group of its own, so that a signal to this process's group does not end it.
        let mut watchdog = Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG_SHELL_SCRIPT, &id.to_string(), &mark]).process_group(0);
        let watchdog = watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let watchdog = watchdog
            .map_err(|error| io::Error::other(format!("cannot start /bin/sh as its watchdog: {error}")))?;

        Ok(Self { command, watchdog, child_ended, inherited })
    }

    /// Waits for the command itself to exit, and reaps the orphans that exit meanwhile.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                status = self.command.wait() => return status,
                _ = self.child_ended.recv() => {}
            }

            // Some other child has exited. Listing the running processes reaps it.
            self.running_pids();
        }
    }

    /// Waits until the command and all its descendants have exited, and stops the watchdog. Returns the command's
    /// status.
    pub(super) async fn wait_for_all(&mut self) -> io::Result<ExitStatus> {
        let status = self.wait().await?;

        let mut pause = PROCESS_POLL_INTERVAL;
        while !self.running_pids().is_empty() {
            let _or_a_child_ended = tokio::time::timeout(pause, self.child_ended.recv()).await;
            pause = (pause * 2).min(PROCESS_POLL_INTERVAL_MAX);
        }

        self.watchdog.start_kill()?;
        Ok(status)
    }

    /// Kills the command and all its descendants, and returns once none is left. A process of another user cannot be
    /// killed, and is waited for.
    pub(super) async fn kill(&mut self) -> io::Result<ExitStatus> {
        // Repeat the signal, because a process may fork just before it is killed.
        loop {
            self.signal_all(Signal::KILL);
            if let Ok(status) = tokio::time::timeout(PROCESS_POLL_INTERVAL, self.wait_for_all()).await {
                return status;
            }
        }
    }

    /// Stops the command and all its descendants, then stops this process, and returns after SIGCONT.
    ///
    /// The lock is not renewed while this process is stopped, so no descendant may keep running. Job control alone
    /// would not ensure that, because it reaches only one process group.
    pub(super) async fn suspend_tree_and_self(&self) {
        tokio::time::sleep(PROCESS_SUSPEND_DELAY).await;

        // The second round catches processes forked during the first.
        for _ in 0..2 {
            self.signal_all(Signal::STOP);
        }

        let _is_there = signals::send_signal(std::process::id(), Signal::STOP);
    }

    /// Sends `signal` to the command itself, unless it has exited.
    pub(super) fn signal_command(&self, signal: Signal) {
        if let Some(id) = self.command.id() {
            _ = signals::send_signal(id, signal);
        }
    }

    /// Sends `signal` to the command and all its descendants.
    pub(super) fn signal_all(&self, signal: Signal) {
        for id in self.running_pids() {
            _ = signals::send_signal(id, signal);
        }
    }

    /// Returns the ids of the running processes among the command and its descendants, parents first. Also reaps the
    /// orphans that have exited.
    pub(super) fn running_pids(&self) -> Vec<u32> {
        let mut children = child_pids_by_parent();
        let own_children = children.remove(&std::process::id()).unwrap_or_default();
        let orphans: Vec<u32> = own_children.into_iter().filter(|id| self.is_orphan(*id)).collect();

        let mut running = Vec::from_iter(self.command.id());
        for &orphan in &orphans {
            if try_reap(orphan) == Reaping::StillRunning {
                running.push(orphan);
            }
        }

        // An orphan may have forked after `/proc` was read, and exited since. Its children show only when `/proc` is
        // read again.
        if running.is_empty() && !orphans.is_empty() {
            return self.running_pids();
        }

        with_descendant_pids(running, &mut children)
    }

    /// Returns whether `child`, a child of this process, is a descendant of the command that this process has adopted.
    fn is_orphan(&self, child: u32) -> bool {
        let was_started_here = [self.command.id(), self.watchdog.id()].contains(&Some(child));
        !was_started_here && !self.inherited.contains(&child)
    }
}

/// The outcome of [`try_reap`].
#[derive(PartialEq)]
enum Reaping {
    StillRunning,
    Gone,
}

/// Reaps the child process `id` if it has exited, without waiting for it.
fn try_reap(id: u32) -> Reaping {
    let Some(pid) = Pid::from_raw(id.cast_signed()) else { return Reaping::Gone };
    match waitpid(Some(pid), WaitOptions::NOHANG) {
        Ok(None) => Reaping::StillRunning,
        Ok(Some(_)) | Err(_) => Reaping::Gone,
    }
}

/// Returns the process ids in `found`, followed by those of all their descendants. Removes the visited parents from
/// `children`.
fn with_descendant_pids(mut found: Vec<u32>, children: &mut BTreeMap<u32, Vec<u32>>) -> Vec<u32> {
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(parent).unwrap_or_default());
        next += 1;
    }
    found
}

/// Returns the ids of all processes of the machine, grouped by the id of their parent. The map is empty where there is
/// no `/proc`.
fn child_pids_by_parent() -> BTreeMap<u32, Vec<u32>> {
    let mut children = BTreeMap::<u32, Vec<u32>>::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let stat = std::fs::read(entry.path().join("stat")).unwrap_or_default();
        if let Some(parent) = parent_pid_in_stat(&String::from_utf8_lossy(&stat)) {
            children.entry(parent).or_default().push(id);
        }
    }
    children
}

/// Parses the parent's id from `/proc/ID/stat`, which reads `ID (NAME) STATE PARENT …`. The name may contain spaces and
/// parentheses, so the fields are counted from the last parenthesis.
fn parent_pid_in_stat(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_pid_is_parsed_correctly_if_the_process_name_has_parentheses() {
        assert_eq!(parent_pid_in_stat("7 (sh) S 5 7 7 0"), Some(5));
        assert_eq!(parent_pid_in_stat("7 (a) S 1 (b) R 6 7"), Some(6));
        assert_eq!(parent_pid_in_stat(""), None);
    }
}
