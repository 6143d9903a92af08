//! How the command reacts to Unix signals.
//!
//! A long-running command such as `serve` uses the functions here to get this behaviour:
//!
//! | signal | default action | here |
//! |---|---|---|
//! | SIGTERM, SIGINT | terminate | graceful shutdown |
//! | SIGHUP with a terminal | terminate | graceful shutdown; ignored under `nohup` |
//! | SIGHUP without a terminal, SIGUSR1, SIGUSR2 | terminate | ignored: tools send them to reload settings or reopen logs |
//! | SIGXFSZ | core dump | the write that exceeds the file size limit fails |
//!
//! A *wrapper* such as `raftmap lock`, which runs a child command, instead catches signals with a
//! [`ForwardedSignalListener`] and passes them on to the child.
//!
//! Once Tokio has registered a signal, the signal's default action is gone for good, even if the listener is dropped.
//! To ignore a signal, it is therefore enough to register it.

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

/// Makes a write beyond the file size limit return an error, instead of killing the process.
pub(crate) fn ignore_sigxfsz() -> io::Result<()> {
    signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map(drop)
}

/// Ignores the signals that other services take as a request to reload. SIGHUP is among them only if the process has no
/// terminal, because otherwise it means that the terminal has closed.
pub(crate) fn ignore_reload_signals() -> io::Result<()> {
    signal(SignalKind::user_defined1()).map(drop)?;
    signal(SignalKind::user_defined2()).map(drop)?;
    if has_terminal() { Ok(()) } else { signal(SignalKind::hangup()).map(drop) }
}

/// Returns a future that resolves on SIGTERM, on SIGINT, or when the terminal closes, with the signal's name for a
/// message. After this call, those signals no longer kill the process.
pub(crate) fn stop_signal_future() -> io::Result<impl Future<Output = &'static str>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    // Listening for SIGHUP would undo the effect of `nohup`.
    let stops_on_hangup = has_terminal() && !ignores_hangup();
    let mut hangup = if stops_on_hangup { Some(signal(SignalKind::hangup())?) } else { None };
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

/// Catches the signals that a wrapper forwards to its child command, so that they do not kill the wrapper. Holds each
/// signal with the stream of its deliveries.
pub(crate) struct ForwardedSignalListener(Vec<(Signal, tokio::signal::unix::Signal)>);

impl ForwardedSignalListener {
    /// Catches the stop signals, and the other common signals that would terminate the process.
    pub(crate) fn new() -> io::Result<Self> {
        Self::of(STOP_SIGNALS.into_iter().chain([Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM]))
    }

    /// Catches the signals in `all`, except those that this process ignores. An ignored signal must stay ignored, so
    /// that the child command inherits that setting.
    pub(crate) fn of(all: impl Iterator<Item = Signal>) -> io::Result<Self> {
        let ignored = read_ignored_signal_mask().unwrap_or(0);

        let mut streams = Vec::new();
        for wanted in all {
            if !mask_contains(ignored, wanted) {
                streams.push((wanted, signal(SignalKind::from_raw(wanted.as_raw()))?));
            }
        }
        Ok(Self(streams))
    }

    /// Waits for any of the caught signals, and returns it.
    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            for (caught, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*caught);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for a stop signal or SIGHUP, and discards all other signals. A wrapper uses this while it has no child
    /// command to forward signals to.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            let received = self.next().await;
            if STOP_SIGNALS.contains(&received) || received == Signal::HUP {
                return received;
            }
        }
    }
}

/// Returns whether `signal` probably came from the keyboard. The terminal sends such a signal to the whole foreground
/// process group, so a child in this process's group has received it already.
pub(crate) fn came_from_keyboard(signal: Signal) -> bool {
    let foreground_group = || tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    [Signal::INT, Signal::QUIT].contains(&signal) && foreground_group() == Some(getpgrp())
}

/// Returns the name of a stop signal or of SIGHUP for a message, and "a signal" for any other.
pub(crate) fn signal_name(signal: Signal) -> &'static str {
    let names = [
        (Signal::TERM, "SIGTERM"),
        (Signal::INT, "SIGINT"),
        (Signal::QUIT, "SIGQUIT"),
        (Signal::HUP, "SIGHUP"),
    ];
    names.into_iter().find(|(named, _)| *named == signal).map_or("a signal", |(_, name)| name)
}

/// Makes a stop signal end the process immediately, after an earlier [`stop_signal_future`] has disabled the default
/// action. Call this when only printing remains, which may block if the reader is slow.
pub(crate) fn exit_on_stop_signal() {
    if let Ok(stop_signal) = stop_signal_future() {
        tokio::spawn(async {
            stop_signal.await;
            std::process::exit(SIGNAL_EXIT_CODE_BASE + Signal::TERM.as_raw());
        });
    }
}

/// Returns whether the process has a controlling terminal.
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Returns whether SIGHUP is ignored, as under `nohup`. Also returns `true` if `/proc` does not say, so that the caller
/// leaves the handling of SIGHUP unchanged.
fn ignores_hangup() -> bool {
    match read_ignored_signal_mask() {
        Some(ignored) => mask_contains(ignored, Signal::HUP),
        None => true,
    }
}

/// Returns the mask of the signals that this process ignores, or `None` if `/proc` does not say.
fn read_ignored_signal_mask() -> Option<u64> {
    ignored_signal_mask(&fs::read_to_string("/proc/self/status").ok()?)
}

/// Returns whether a mask of signals from `/proc` includes `signal`.
fn mask_contains(mask: u64, signal: Signal) -> bool {
    mask & (1 << (signal.as_raw() - 1)) != 0
}

/// Returns the mask of ignored signals from the text of `/proc/PID/status`, or `None` if the text has no such mask. Bit
/// 0 stands for signal 1.
fn ignored_signal_mask(status: &str) -> Option<u64> {
    let signals = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(signals.trim(), 16).ok()
}

/// Sends a signal to the process with the id `process`. Returns `false` if the process does not exist.
pub(crate) fn send_signal(process: u32, signal: Signal) -> io::Result<bool> {
    let Some(pid) = Pid::from_raw(process.cast_signed()) else { return Ok(false) };
    match kill_process(pid, signal) {
        Ok(()) => Ok(true),
        Err(Errno::SRCH) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Waits for the end of stdin, discarding all input. If the parent process holds the other end of the pipe, the end of
/// stdin shows that the parent has exited or was killed.
pub(crate) async fn wait_for_stdin_eof() {
    let (ended, wait) = oneshot::channel::<()>();
    // Read on a detached thread, because at shutdown the runtime would wait for a blocking read that may never return.
    // If the thread cannot start, `ended` is dropped and this function returns at once: the process must not outlive
    // its parent unnoticed.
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
