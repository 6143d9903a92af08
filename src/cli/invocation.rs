//! How this run of the command was started: as a program of its own, or by Python, whose package has the same code.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;

/// Set if the process's own command line is not that of the command.
static WITHIN_OTHER_PROGRAM: OnceLock<Invocation> = OnceLock::new();

struct Invocation {
    /// The program and the first arguments that start the command, such as `python -m raftmap`.
    launcher: Vec<OsString>,
    arguments: Vec<OsString>,
}

/// Declares that another program runs the command with `arguments`, and that `launcher` starts it again.
pub(super) fn set(launcher: Vec<OsString>, arguments: Vec<OsString>) {
    WITHIN_OTHER_PROGRAM.get_or_init(|| Invocation { launcher, arguments });
}

/// Returns whether the Python package runs the command.
pub(super) fn is_within_python() -> bool {
    WITHIN_OTHER_PROGRAM.get().is_some()
}

/// Returns the command line, which begins with the command's name.
pub(super) fn command_line() -> Vec<OsString> {
    match WITHIN_OTHER_PROGRAM.get() {
        Some(invocation) => [&["raftmap".into()], &invocation.arguments[..]].concat(),
        None => std::env::args_os().collect(),
    }
}

/// Returns the program and the first arguments by which the user has started the command.
pub(super) fn launcher() -> Vec<OsString> {
    match WITHIN_OTHER_PROGRAM.get() {
        Some(invocation) => invocation.launcher.clone(),
        None => vec![std::env::args_os().next().unwrap_or_else(|| "raftmap".into())],
    }
}

/// Returns a builder, yet without arguments, for another run of the command.
pub(super) fn own_command() -> io::Result<Command> {
    if let Some([program, first @ ..]) = WITHIN_OTHER_PROGRAM.get().map(|invocation| &invocation.launcher[..])
    {
        let mut command = Command::new(program);
        command.args(first);
        return Ok(command);
    }

    let mut command = Command::new(std::env::current_exe()?);
    if let Some(name) = std::env::args_os().next() {
        command.arg0(name);
    }
    Ok(command)
}
