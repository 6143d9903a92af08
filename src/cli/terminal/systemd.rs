//! Reports the state of `raftmap serve` to systemd, by the `sd_notify` protocol.
//!
//! The service manager names a Unix socket in the environment, and the service sends datagrams such as `READY=1` to it.
//! A node reports that it has started, its readiness as a line for `systemctl status`, signs of life for the watchdog,
//! and that it is stopping. Without the socket nothing is sent, and the node's state is not polled.
//!
//! The crate `sd-notify` does not serve here: its send has no timeout, and it does not know abstract sockets.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use raftmap::cluster::Monitor;

/// The environment variable that names the service manager's socket.
pub(crate) const SYSTEMD_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// The interval between two checks of the node's readiness.
const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a notification may wait if the queue of the service manager's socket is full.
const SYSTEMD_NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of signs of life per watchdog timeout, so that one late sign does not get the node restarted.
const WATCHDOG_FEEDS_PER_TIMEOUT: u64 = 4;

/// Reports that the node has started, and from then on reports its readiness and feeds the watchdog. Never returns.
///
/// The start is reported without waiting for a quorum, because systemd may start the other members only after this one.
pub(crate) async fn report_status_to_systemd(monitor: Monitor) -> Infallible {
    if std::env::var_os(SYSTEMD_SOCKET_VARIABLE).is_none() {
        std::future::pending::<Infallible>().await;
    }

    notify_systemd("READY=1");
    tokio::select! {
        never = report_readiness_to_systemd(&monitor) => never,
        never = feed_systemd_watchdog(&monitor) => never,
    }
}

/// Polls the check of `raftmap status --ready`, and reports each change as the service's status text.
async fn report_readiness_to_systemd(monitor: &Monitor) -> Infallible {
    let mut reported = String::new();
    loop {
        let status = match monitor.cluster_readiness().await {
            Ok(verdict) => verdict.to_string(),
            Err(error) => error.to_string(),
        };

        if status != reported {
            // Escape the text: a line break would begin another assignment, and `systemctl status` prints the text to a
            // terminal.
            notify_systemd(&format!("STATUS={}", raftmap::admin::printable::escape_to_one_line(&status)));
            reported = status;
        }

        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
}

/// Sends signs of life as long as the node responds, with or without a quorum. Does nothing unless the service manager
/// expects them from this process (`WatchdogSec=`).
async fn feed_systemd_watchdog(monitor: &Monitor) -> Infallible {
    let Some(timeout_micros) = watchdog_timeout_micros() else { std::future::pending::<Infallible>().await };

    loop {
        if monitor.report().await.is_ok() {
            notify_systemd("WATCHDOG=1");
        }
        tokio::time::sleep(Duration::from_micros(timeout_micros / WATCHDOG_FEEDS_PER_TIMEOUT)).await;
    }
}

/// Returns the watchdog's timeout in microseconds, or `None` if no watchdog watches this process.
fn watchdog_timeout_micros() -> Option<u64> {
    // This process may have inherited the variables from the process that the watchdog is meant for.
    if let Some(pid) = number_in_variable("WATCHDOG_PID")
        && pid != u64::from(std::process::id())
    {
        return None;
    }

    number_in_variable("WATCHDOG_USEC").filter(|timeout| *timeout > 0)
}

/// Returns the value of an environment variable, or `None` if it is unset or not a number.
fn number_in_variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Tells the service manager that the node has begun to shut down.
pub(crate) fn notify_systemd_of_stopping() {
    notify_systemd("STOPPING=1");
}

/// Sends an assignment such as `READY=1` to the service manager, if there is one. A failure is only logged.
fn notify_systemd(assignment: &str) {
    let Some(socket) = std::env::var_os(SYSTEMD_SOCKET_VARIABLE) else { return };
    if let Err(error) = send_systemd_notification(&socket, assignment) {
        tracing::warn!(
            %error,
            "cannot notify the service manager at {SYSTEMD_SOCKET_VARIABLE}"
        );
    }
}

/// Sends `assignment` as one datagram to the socket with the name `socket`.
fn send_systemd_notification(socket: &OsStr, assignment: &str) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    // A manager that does not read must not hold up this process.
    sender.set_write_timeout(Some(SYSTEMD_NOTIFY_TIMEOUT))?;
    sender.send_to_addr(format!("{assignment}\n").as_bytes(), &systemd_socket_address(socket)?).map(drop)
}

/// Returns the address for a socket's name, which is a path or, on Linux, an abstract name after `@`.
fn systemd_socket_address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
