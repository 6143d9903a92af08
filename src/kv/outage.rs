//! Applies a [`Request::Resume`](super::Request::Resume), the entry that moves log time over an outage.
//!
//! TTLs run on while a cluster is down. But no client could renew a lease or use its session meanwhile, so those keep the
//! time that they had left. A lock's holder thus never depends on how well the outage was measured.
//!
//! For example, at log time 100 s a token and a lease both have 8 s left. An entry at 160 s leaves the token expired, and the
//! lease with 8 s.

use raftmap_storage::types::Position;

use super::command::LogTime;
use super::layers::ReadResult;
use super::machine::StateMachine;
use super::query::history::KeyChangeObserver;
use super::query::select::SelectedKey;

/// The most keys that one entry lists.
pub(super) const RESUMED_KEYS_MAX: usize = 65_536;

impl StateMachine {
    /// Advances to `position` and to the log time `at`, and postpones the ends of all sessions, of all leases and of `leased` by as much.
    pub(super) fn resume(
        &mut self,
        position: Position,
        at: LogTime,
        leased: &[SelectedKey],
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        self.advance_to_next_entry(position);
        let outage_ms = at.0.saturating_sub(self.log_time.0);

        for SelectedKey(key) in leased {
            if let Some(end) = self.pairs.expiry(key)?.filter(|end| *end > self.log_time) {
                self.pairs.set_expiry(key, true, Some(LogTime(end.0.saturating_add(outage_ms))))?;
            }
        }
        if self.keys_with_ttl_count() > 0 {
            self.change(observer, |overlay| overlay.postpone_leases(outage_ms))?;
        }

        self.sessions.postpone(outage_ms, self.log_time, &self.limits);
        self.log_time = self.log_time.max(at);
        Ok(())
    }
}
