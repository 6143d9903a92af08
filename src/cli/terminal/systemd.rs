//! Notifications for a service manager (`sd_notify`). Without its socket nothing is sent, and nothing is checked.

use std::convert::Infallible;
use std::time::Duration;

use raftmap::Monitor;
use sd_notify::NotifyState;

/// The variable that names the manager's socket.
pub(crate) const SOCKET: &str = "NOTIFY_SOCKET";
/// Between two readiness checks.
const PAUSE: Duration = Duration::from_secs(3);

/// Reports that the node has started, then its readiness whenever that changes. The start does not wait for a quorum: the other
/// members may be started only after this one.
pub(crate) async fn report(monitor: Monitor) -> Infallible {
    if std::env::var_os(SOCKET).is_none() {
        return std::future::pending().await;
    }
    notify(NotifyState::Ready);
    let mut told = String::new();
    loop {
        let status =
            monitor.readiness().await.map_or_else(|error| error.to_string(), |verdict| verdict.to_string());
        if status != told {
            // A line break would begin another assignment, and `systemctl status` prints the text.
            notify(NotifyState::Status(&raftmap::printable::inline(&status)));
            told = status;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

pub(crate) fn stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager at {SOCKET}");
    }
}
