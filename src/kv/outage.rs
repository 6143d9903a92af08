//! Applies a [`Request::Resume`](super::Request::Resume), the entry that moves log time over an outage.
//!
//! TTLs run on while a cluster is down. But no client could renew a lease or use its session meanwhile, so those keep the
//! time that they had left. A lock's holder thus never depends on how well the outage was measured.
//!
//! For example, at log time 100 s a token and a lock both have 8 s left. An entry at 160 s that lists the lock leaves the
//! token expired, and the lock with 8 s.

use bytes::Bytes;
use raftmap_storage::types::Position;

use super::command::{LogTime, Request};
use super::layers::ReadResult;
use super::leftovers::LeaseKind;
use super::machine::StateMachine;
use super::query::select::SelectedKey;

/// The most keys that one entry lists.
pub(super) const RESUMED_KEYS_MAX: usize = 65_536;
/// The most bytes that encoding adds to a listed key.
const LISTED_KEY_OVERHEAD_BYTES: usize = 3;

impl StateMachine {
    /// Returns the entry that ends an outage, with as many of the leased keys as fit. Any others expire in real time.
    pub(crate) fn resume_request(&self) -> Request {
        let mut room = self.limits.transaction_bytes_max();
        let fitting = self.pairs.ttls.leased.keys().take(RESUMED_KEYS_MAX).map_while(|key| {
            room = room.checked_sub(key.len() + LISTED_KEY_OVERHEAD_BYTES)?;
            Some(SelectedKey(Bytes::copy_from_slice(key)))
        });
        Request::Resume { leased: fitting.collect() }
    }

    /// Advances to `position` and to the log time `at`, and postpones the ends of all sessions and of `leased` by as much.
    pub(super) fn resume(
        &mut self,
        position: Position,
        at: LogTime,
        leased: &[SelectedKey],
    ) -> ReadResult<()> {
        self.advance_to_next_entry(position);
        let outage_ms = at.0.saturating_sub(self.log_time.0);

        for SelectedKey(key) in leased {
            if let Some(end) = self.pairs.expiry(key)?.filter(|end| *end > self.log_time) {
                let end = LogTime(end.0.saturating_add(outage_ms));
                let kind = self.pairs.ttls.leased.get(&key[..]).map_or(LeaseKind::Remote, |(kind, _)| *kind);
                self.pairs.set_expiry(key, true, Some(end))?;
                self.pairs.mark_leased(kind, key, end);
            }
        }

        self.sessions.postpone(outage_ms, self.log_time, &self.limits);
        self.log_time = self.log_time.max(at);
        Ok(())
    }
}
