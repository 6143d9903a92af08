//! The command of `raftmap lock` with all its descendants.
//!
//! The command stays in this process's group and session, so terminals and job control treat it as they would without the wrapper.
//! On Linux this process is a subreaper: every descendant stays below it, whatever group or session it makes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::cli::terminal::signals::{self, Signal};

/// Polling interval for the remaining descendants. Only direct children raise SIGCHLD.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

const PROCESS_SUSPEND_DELAY: Duration = Duration::from_millis(100);

/// A watchdog script that waits for EOF on stdin, which happens only if this process gets SIGKILL. It then kills the command
/// (`$0`) and every process that inherited the environment variable `$1`.
const WATCHDOG_SHELL_SCRIPT: &str = r#"read -r _; kill -s KILL "$0"
for round in 1 2 3 4 5; do
    for file in $(grep -lF "$1" /proc/[0-9]*/environ); do id=${file#/proc/}; kill -s KILL "${id%/*}"; done
done"#;

pub(super) struct ChildProcessTree {
    command: Child,
    watchdog: Child,
    child_ended: unix::Signal,
    /// The descendants that this process had before the command, such as the `tee` of `> >(tee log)`.
    inherited: Vec<u32>,
}

impl ChildProcessTree {
    pub(super) fn start(command_line: &[OsString], token: u64) -> io::Result<Self> {
        let (program, arguments) = command_line.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let child_ended = unix::signal(SignalKind::child())?;
        let inherited = with_descendant_pids(vec![std::process::id()], &mut child_pids_by_parent());
        // A unique name, so that a nested `raftmap lock` does not overwrite the variable.
        let mark = format!("RAFTMAP_LOCK_{:016x}", crate::cli::random::random_seed());
        let mut command = Command::new(program);
        command.args(arguments).env("RAFTMAP_TOKEN", token.to_string()).env(&mark, "held");
        let command = command.kill_on_drop(true).spawn()?;
        let id = command.id().ok_or(io::ErrorKind::NotFound)?;
        let mut watchdog = Command::new("/bin/sh");
        watchdog.args(["-c", WATCHDOG_SHELL_SCRIPT, &id.to_string(), &mark]).process_group(0);
        let watchdog = watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let watchdog = watchdog
            .map_err(|error| io::Error::other(format!("cannot start /bin/sh as its watchdog: {error}")))?;
        Ok(Self { command, watchdog, child_ended, inherited })
    }

    /// Waits for the command itself to exit.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                status = self.command.wait() => return status,
                _ = self.child_ended.recv() => {}
            }
            // Reaps the orphans.
            self.running_pids();
        }
    }

    /// Waits until the command and all its descendants have ended.
    pub(super) async fn wait_for_all(&mut self) -> io::Result<ExitStatus> {
        let status = self.wait().await?;
        let mut pause = PROCESS_POLL_INTERVAL;
        while !self.running_pids().is_empty() {
            let _or_a_child_ended = tokio::time::timeout(pause, self.child_ended.recv()).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        }
        self.watchdog.start_kill()?;
        Ok(status)
    }

    /// Kills all processes, and returns once none is left. A process of another user cannot be killed, and is waited for.
    pub(super) async fn kill(&mut self) -> io::Result<ExitStatus> {
        loop {
            self.signal_all(Signal::KILL);
            if let Ok(status) = tokio::time::timeout(PROCESS_POLL_INTERVAL, self.wait_for_all()).await {
                return status;
            }
        }
    }

    /// Stops all processes, then this one, and returns after SIGCONT. Job control reaches only one process group, and the lock is
    /// not renewed while this process is stopped.
    pub(super) async fn suspend_tree_and_self(&self) {
        // An editor restores the terminal before it suspends itself.
        tokio::time::sleep(PROCESS_SUSPEND_DELAY).await;
        // The second round catches processes forked during the first.
        for _ in 0..2 {
            self.signal_all(Signal::STOP);
        }
        let _is_there = signals::send_signal(std::process::id(), Signal::STOP);
    }

    pub(super) fn signal_command(&self, signal: Signal) {
        if let Some(id) = self.command.id() {
            _ = signals::send_signal(id, signal);
        }
    }

    pub(super) fn signal_all(&self, signal: Signal) {
        for id in self.running_pids() {
            _ = signals::send_signal(id, signal);
        }
    }

    /// The running processes among the command and its descendants, parents first. Reaps the orphans that have exited.
    pub(super) fn running_pids(&self) -> Vec<u32> {
        let mut children = child_pids_by_parent();
        let own = std::process::id();
        let is_orphan = |id: &u32| {
            ![self.command.id(), self.watchdog.id()].contains(&Some(*id)) && !self.inherited.contains(id)
        };
        let runs = |id: &u32| {
            let reaped = Pid::from_raw(id.cast_signed()).map(|id| waitpid(Some(id), WaitOptions::NOHANG));
            matches!(reaped, Some(Ok(None)))
        };
        let orphans: Vec<u32> =
            children.remove(&own).unwrap_or_default().into_iter().filter(is_orphan).collect();
        let found: Vec<u32> =
            self.command.id().into_iter().chain(orphans.iter().copied().filter(runs)).collect();
        // An orphan may have forked after the table was read, and ended since. Its children are in the next one.
        if found.is_empty() && !orphans.is_empty() {
            return self.running_pids();
        }
        with_descendant_pids(found, &mut children)
    }
}

fn with_descendant_pids(mut found: Vec<u32>, children: &mut BTreeMap<u32, Vec<u32>>) -> Vec<u32> {
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(parent).unwrap_or_default());
        next += 1;
    }
    found
}

/// All processes, by their parents. Empty where there is no `/proc`.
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

/// The name in `ID (NAME) STATE PARENT …` may hold anything.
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
