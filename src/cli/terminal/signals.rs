//! What a signal does to the command: the end in good order, an error of the call it stands for, or nothing.
//!
//! | signal                     | without us                | here                                                      |
//! |----------------------------|---------------------------|-----------------------------------------------------------|
//! | SIGTERM, SIGINT            | the end                   | the end in good order                                     |
//! | SIGHUP of a terminal       | the end                   | the same; under `nohup` nothing, as it is meant           |
//! | SIGHUP without a terminal, SIGUSR1, SIGUSR2 | the end  | nothing: tools ask services so to read their settings or open their log anew |
//! | SIGXFSZ                    | the end, with a core dump | the write that met the limit on file sizes fails          |

use std::fs::{self, File};
use std::io::{self, Read};
use std::task::Poll;

use rustix::io::Errno;
pub(crate) use rustix::process::Signal;
use rustix::process::{Pid, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// What a command ends with that a signal ended, as shells count: this, and the signal's number.
const SIGNALLED: i32 = 128;

/// Lets a write beyond the limit on file sizes fail as every other one does. A signal that is once waited for
/// never ends the process any more.
pub(crate) fn fail_large_writes() -> io::Result<()> {
    signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map(drop)
}

/// Lets a node go on at what means something to other services.
pub(crate) fn ignore_reloads() -> io::Result<()> {
    signal(SignalKind::user_defined1()).map(drop)?;
    signal(SignalKind::user_defined2()).map(drop)?;
    if has_terminal() { Ok(()) } else { signal(SignalKind::hangup()).map(drop) }
}

/// Resolves when somebody wants an end: SIGTERM, SIGINT, or a terminal that closes. From its creation on,
/// none of them ends the process any more.
pub(crate) fn asked_to_stop() -> io::Result<impl Future<Output = &'static str>> {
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
pub(crate) const STOPS: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];

/// The signals of job control that suspend a process.
pub(crate) const SUSPENDS: [Signal; 3] = [Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// The signals that a wrapper passes on to its command, and that therefore do not end the wrapper.
pub(crate) struct Relay(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Relay {
    pub(crate) fn new() -> io::Result<Self> {
        Self::of(STOPS.into_iter().chain([Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM]))
    }

    /// A signal that this process ignores stays ignored, so that the command inherits that.
    pub(crate) fn of(all: impl Iterator<Item = Signal>) -> io::Result<Self> {
        let ignored =
            fs::read_to_string("/proc/self/status").ok().and_then(|status| ignored(&status)).unwrap_or(0);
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

    /// The next signal that ends a wrapper which has no command at the moment.
    pub(crate) async fn next_stop(&mut self) -> Signal {
        loop {
            let one = self.next().await;
            if STOPS.contains(&one) || one == Signal::HUP {
                return one;
            }
        }
    }
}

/// Whether this signal comes from the keyboard, as far as can be told. The terminal sends it to the whole foreground group.
pub(crate) fn is_typed(signal: Signal) -> bool {
    let foreground = || tcgetpgrp(File::open("/dev/tty").ok()?).ok();
    [Signal::INT, Signal::QUIT].contains(&signal) && foreground() == Some(getpgrp())
}

pub(crate) fn name(signal: Signal) -> &'static str {
    let names = [
        (Signal::TERM, "SIGTERM"),
        (Signal::INT, "SIGINT"),
        (Signal::QUIT, "SIGQUIT"),
        (Signal::HUP, "SIGHUP"),
    ];
    names.into_iter().find(|(one, _)| *one == signal).map_or("a signal", |(_, name)| name)
}

/// Nothing is left but to print, which may wait for a reader: from here on a signal ends the process at once
/// again.
pub(crate) fn end_at_once() {
    if let Ok(asked) = asked_to_stop() {
        tokio::spawn(async {
            asked.await;
            std::process::exit(SIGNALLED + Signal::TERM.as_raw());
        });
    }
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Whether somebody, as `nohup` does, has said that the end of the terminal is not ours. Where the system
/// does not tell, it is left as it is.
fn ignores_hangup() -> bool {
    let Ok(status) = fs::read_to_string("/proc/self/status") else { return true };
    ignored(&status).is_none_or(|signals| signals & 1 << (Signal::HUP.as_raw() - 1) != 0)
}

/// The signals that a process ignores, a bit each.
fn ignored(status: &str) -> Option<u64> {
    let signals = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(signals.trim(), 16).ok()
}

/// Sends another process a signal; `false`: it is gone.
pub(crate) fn send(process: u32, signal: Signal) -> io::Result<bool> {
    match Pid::from_raw(process.cast_signed()).map(|process| kill_process(process, signal)) {
        Some(Ok(())) => Ok(true),
        None | Some(Err(Errno::SRCH)) => Ok(false),
        Some(Err(error)) => Err(error.into()),
    }
}

/// Resolves when standard input ends: a parent that holds the other end of the pipe is gone, however it went.
pub(crate) async fn stdin_ended() {
    let (ended, wait) = oneshot::channel::<()>();
    // A thread of its own, which nobody joins: a runtime would wait for a read that may never return.
    std::thread::spawn(move || {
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
    fn the_system_tells_what_is_ignored() {
        assert_eq!(ignored("Name:\tx\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"), Some(0x1001));
        assert_eq!(ignored("Name:\tx\n"), None);
    }
}
