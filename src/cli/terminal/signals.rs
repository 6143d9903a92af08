//! Signal handling.
//!
//! | signal | default action | here |
//! |---|---|---|
//! | SIGTERM, SIGINT | terminate | graceful shutdown |
//! | SIGHUP with a terminal | terminate | graceful shutdown; ignored under `nohup` |
//! | SIGHUP without a terminal, SIGUSR1, SIGUSR2 | terminate | ignored: tools send them to reload settings or reopen logs |
//! | SIGXFSZ | core dump | the write that exceeds the file size limit fails |

use std::fs::{self, File};
use std::io::{self, Read};
use std::task::Poll;

use rustix::io::Errno;
pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// By shell convention, a process killed by a signal exits with this plus the signal's number.
const SIGNAL_EXIT_CODE_BASE: i32 = 128;

/// Makes a write beyond the file size limit return an error. Once Tokio has registered a signal, it no longer kills the process.
pub(crate) fn ignore_sigxfsz() -> io::Result<()> {
    signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map(drop)
}

/// Ignores the signals that other services take as a request to reload.
pub(crate) fn ignore_reload_signals() -> io::Result<()> {
    signal(SignalKind::user_defined1()).map(drop)?;
    signal(SignalKind::user_defined2()).map(drop)?;
    if has_terminal() { Ok(()) } else { signal(SignalKind::hangup()).map(drop) }
}

/// Resolves on SIGTERM, SIGINT, or when the terminal closes. After this call, those signals no longer kill the process.
pub(crate) fn stop_signal_future() -> io::Result<impl Future<Output = &'static str>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let closes = has_terminal() && !ignores_hangup();
    let mut hangup = closes.then(|| signal(SignalKind::hangup())).transpose()?;
    let hangup = async move {
        match &mut hangup {
            Some(hangup) => hangup.recv().await,
            None => std::future::pending().await,
        }
    };
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            _ = hangup => "SIGHUP, the end of its terminal",
        }
    })
}

/// The signals that ask a command to end.
pub(crate) const STOP_SIGNALS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];

/// The signals of job control that suspend a process.
pub(crate) const SUSPEND_SIGNALS: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// Catches the signals that a wrapper forwards to its child command, so that they do not kill the wrapper.
pub(crate) struct ForwardedSignalListener(Vec<(Signal, tokio::signal::unix::Signal)>);

impl ForwardedSignalListener {
    pub(crate) fn new() -> io::Result<Self> {
        Self::of(STOP_SIGNALS.into_iter().chain([Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM]))
    }

    /// A signal that this process ignores stays ignored, so that the command inherits that.
    pub(crate) fn of(all: impl Iterator<Item = Signal>) -> io::Result<Self> {
        let ignored = fs::read_to_string("/proc/self/status")
            .ok()
            .and_then(|status| ignored_signal_mask(&status))
            .unwrap_or(0);
        let caught = all.filter(|one| ignored & 1 << (one.as_raw() - 1) == 0);
        caught
            .map(|one| Ok((one, signal(SignalKind::from_raw(one.as_raw()))?)))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let came = self
                .0
                .iter_mut()
                .find_map(|(one, stream)| stream.poll_recv(context).is_ready().then_some(*one));
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a signal that should stop the wrapper while it has no child command.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            let one = self.next().await;
            if STOP_SIGNALS.contains(&one) || one == Signal::HUP {
                return one;
            }
        }
    }
}

/// Whether the signal probably came from the keyboard. The terminal sends those to the whole foreground process group.
pub(crate) fn came_from_keyboard(signal: Signal) -> bool {
    let foreground = || tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    [Signal::INT, Signal::QUIT].contains(&signal) && foreground() == Some(getpgrp())
}

pub(crate) fn signal_name(signal: Signal) -> &'static str {
    let names = [
        (Signal::TERM, "SIGTERM"),
        (Signal::INT, "SIGINT"),
        (Signal::QUIT, "SIGQUIT"),
        (Signal::HUP, "SIGHUP"),
    ];
    names.into_iter().find(|(one, _)| *one == signal).map_or("a signal", |(_, name)| name)
}

/// Makes a stop signal exit the process immediately again. Call it when only printing remains, which may block on the reader.
pub(crate) fn exit_on_stop_signal() {
    if let Ok(stop_signal) = stop_signal_future() {
        tokio::spawn(async {
            stop_signal.await;
            std::process::exit(SIGNAL_EXIT_CODE_BASE + Signal::TERM.as_raw());
        });
    }
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Whether SIGHUP is ignored, as under `nohup`. Returns true if `/proc` does not say, which leaves SIGHUP handling unchanged.
fn ignores_hangup() -> bool {
    let Ok(status) = fs::read_to_string("/proc/self/status") else { return true };
    ignored_signal_mask(&status).is_none_or(|signals| signals & 1 << (Signal::HUP.as_raw() - 1) != 0)
}

/// The bit mask of ignored signals, parsed from `/proc/PID/status`.
fn ignored_signal_mask(status: &str) -> Option<u64> {
    let signals = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(signals.trim(), 16).ok()
}

/// Sends a signal to a process. Returns `false` if the process does not exist.
pub(crate) fn send_signal(process: u32, signal: Signal) -> io::Result<bool> {
    match Pid::from_raw(process.cast_signed()).map(|process| kill_process(process, signal)) {
        Some(Ok(())) => Ok(true),
        None | Some(Err(Errno::SRCH)) => Ok(false),
        Some(Err(error)) => Err(error.into()),
    }
}

/// Resolves at EOF on stdin: the parent that held the other end of the pipe has exited or was killed.
pub(crate) async fn wait_for_stdin_eof() {
    let (ended, wait) = oneshot::channel::<()>();
    // A detached thread: on shutdown the runtime would wait for a blocking read that may never return.
    // If the thread cannot start, `ended` is dropped: the process must not outlive its parent unnoticed.
    let _detached = std::thread::Builder::new().name("raftmap-stdin".into()).spawn(move || {
        let mut buffer = [0; 64];
        let mut stdin = io::stdin().lock();
        while matches!(stdin.read(&mut buffer), Ok(1..)) {}
        drop(ended);
    });
    let _dropped = wait.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mask_of_ignored_signals_is_parsed_from_proc_status() {
        assert_eq!(
            ignored_signal_mask("Name:\tx\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"),
            Some(0x1001)
        );
        assert_eq!(ignored_signal_mask("Name:\tx\n"), None);
    }
}
