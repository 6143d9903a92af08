//! Notifications for a service manager (`sd_notify`). Without its socket nothing is sent, and nothing is checked.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use raftmap::Monitor;

/// The variable that names the manager's socket.
pub(crate) const SYSTEMD_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// Between two readiness checks.
const READINESS_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a notification waits for room in the manager's queue.
const SYSTEMD_NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports that the node has started, then its readiness whenever that changes. The start does not wait for a quorum: the other
/// members may be started only after this one.
pub(crate) async fn report_status_to_systemd(monitor: Monitor) -> Infallible {
    if std::env::var_os(SYSTEMD_SOCKET_VARIABLE).is_none() {
        return std::future::pending().await;
    }
    notify_systemd("READY=1");
    tokio::select! {
        never = report_readiness_to_systemd(&monitor) => never,
        never = feed_systemd_watchdog(&monitor) => never,
    }
}

async fn report_readiness_to_systemd(monitor: &Monitor) -> Infallible {
    let mut reported = String::new();
    loop {
        let status =
            monitor.readiness().await.map_or_else(|error| error.to_string(), |verdict| verdict.to_string());
        if status != reported {
            // A line break would begin another assignment, and `systemctl status` prints the text.
            notify_systemd(&format!("STATUS={}", raftmap::printable::escape_to_one_line(&status)));
            reported = status;
        }
        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
}

/// If the manager expects signs of life (`WatchdogSec=`), sends them while the replica responds, with or without a quorum.
async fn feed_systemd_watchdog(monitor: &Monitor) -> Infallible {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    let Some(timeout) = number("WATCHDOG_USEC").filter(|timeout| is_ours && *timeout > 0) else {
        return std::future::pending().await;
    };
    loop {
        if monitor.report().await.is_ok() {
            notify_systemd("WATCHDOG=1");
        }
        tokio::time::sleep(Duration::from_micros(timeout / 4)).await;
    }
}

pub(crate) fn notify_systemd_of_stopping() {
    notify_systemd("STOPPING=1");
}

fn notify_systemd(assignment: &str) {
    let Some(socket) = std::env::var_os(SYSTEMD_SOCKET_VARIABLE) else { return };
    if let Err(error) = send_systemd_notification(&socket, assignment) {
        tracing::warn!(%error, "cannot notify the service manager at {SYSTEMD_SOCKET_VARIABLE}");
    }
}

fn send_systemd_notification(socket: &OsStr, assignment: &str) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    // A manager that does not read must not hold up this process.
    sender.set_write_timeout(Some(SYSTEMD_NOTIFY_TIMEOUT))?;
    sender.send_to_addr(format!("{assignment}\n").as_bytes(), &systemd_socket_address(socket)?).map(drop)
}

/// A path, or on Linux an abstract name after `@`.
fn systemd_socket_address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
