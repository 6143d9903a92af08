//! Wrapping a command in another one, and a process's state.

use std::process::Command;

use support::{eventually_blocking, with_environment_of};

/// `wrapper`, followed by the words of `command`, with the variables and the directory of `command`.
pub(crate) fn wrapped(wrapper: &[&str], command: &Command) -> Command {
    let mut outer = with_environment_of(wrapper[0], command);
    outer.args(&wrapper[1..]).arg(command.get_program()).args(command.get_args());
    outer
}

/// `command`, after a shell has run `first`.
pub(crate) fn after_shell_command(first: &str, command: &Command) -> Command {
    wrapped(&["sh", "-c", &format!("{first}; exec \"$@\""), "sh"], command)
}

pub(crate) fn signal(pid: u32, name: &str) {
    assert!(Command::new("kill").args([format!("-{name}"), pid.to_string()]).status().unwrap().success());
}

/// The state as `ps` shows it. `None`: the process is gone.
pub(crate) fn process_state(pid: u32) -> Option<char> {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?.rsplit_once(") ")?.1.chars().next()
}

/// Sends SIGSTOP, and waits until it has taken effect.
pub(crate) fn suspend(pid: u32) {
    signal(pid, "STOP");
    eventually_blocking("the process to stop", || matches!(process_state(pid), Some('T' | 'Z')));
}
