//! Logs errors about peers, and limits how often the same error is repeated.
//!
//! A refused peer keeps dialling, and each handshake would log the same error again. So each peer has a record of its
//! [`RecentErrors`], and an error is logged at most once a minute.
//!
//! The record holds two errors, because two processes may run under one node id, and cause two errors in turn. With
//! only one error remembered, each of the two would always look new.

use super::Membership;
use super::peers::PeerHandshake;

/// The ticks before the same error about one peer is logged again (1 min).
const PEER_ERROR_LOG_INTERVAL_TICKS: u64 = 6_000;

/// An error that has been logged.
#[derive(Clone, Debug)]
pub(super) struct LoggedError {
    pub(super) message: String,
    /// The tick at which the message was last written to the log.
    pub(super) tick: u64,
}

/// The last two different errors that one peer has caused.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentErrors {
    latest: Option<LoggedError>,
    previous: Option<LoggedError>,
}

impl RecentErrors {
    /// Returns the error that the peer has caused last, if any.
    pub(super) fn latest(&self) -> Option<&LoggedError> {
        self.latest.as_ref()
    }

    /// Returns the tick at which `message` was last logged, or `None` if the message is not remembered.
    fn logged_at(&self, message: &str) -> Option<u64> {
        let mut errors = self.latest.iter().chain(&self.previous);
        errors.find(|error| error.message == message).map(|error| error.tick)
    }

    /// Makes `error` the latest error. A different error that was the latest becomes the previous one.
    fn set_latest(&mut self, error: LoggedError) {
        if let Some(latest) = &self.latest
            && latest.message != error.message
        {
            self.previous = self.latest.take();
        }
        self.latest = Some(error);
    }
}

impl Membership {
    /// Logs an error about the peer that has sent the handshake `contact`, unless the same error was logged recently.
    pub(super) fn log_peer_error(&mut self, contact: &PeerHandshake, message: String) {
        let now = self.now_tick;
        let errors = &mut self.admission.peer_mut(contact.id).errors;

        let tick = match errors.logged_at(&message) {
            Some(tick) if now < tick + PEER_ERROR_LOG_INTERVAL_TICKS => tick,
            Some(_) | None => {
                tracing::error!(
                    peer = %contact.id,
                    disk = %contact.hello().disk,
                    "{message}"
                );
                now
            }
        };
        errors.set_latest(LoggedError { message, tick });
    }
}
