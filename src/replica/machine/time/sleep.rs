//! Says how long a leader may leave its clocks unread.
//!
//! A leader without peers sleeps while nothing is due, and may wake up late if its process was stopped or suspended. Only an
//! entry removes a key, so the map then holds keys that have long expired, and no request may see them. The
//! [lent map](crate::kv::LentMap) therefore has a deadline. After it, readers ask the replica.

use std::time::Duration;

use super::log_clock::LOG_CLOCK_STEP_MAX;
use crate::kv::{LentClock, LogTime};
use crate::replica::machine::Replica;

/// The longest sleep of a private map while a TTL runs. A timer does not notice that the clock is set, or that the machine is
/// suspended.
const PRIVATE_SLEEP_MAX: Duration = Duration::from_secs(60);

/// Any other sleep takes at most this many tenths of `LOG_CLOCK_STEP_MAX`, which leaves time to wake up.
const SLEEP_TENTHS: u32 = 9;

/// How long after the end of a TTL the replica may wake up and still serve requests while it removes the key. If it is
/// later than that, requests wait for the removal.
const EXPIRY_DELAY_MAX: Duration = Duration::from_millis(250);

impl Replica {
    /// Returns how long this node may sleep before a key or a session needs a tick to expire. `None` means for ever.
    pub(crate) fn time_until_expiry_check(&self) -> Option<Duration> {
        let sleep = self.expiry.time_until_entry(&self.map)?;
        let own = self.lead().and_then(|lead| lead.anchors.own());
        let awaits_time_server = own.is_some_and(|own| own.is_boot_young() && own.baselines.has_open_gap());

        // The leader of a cluster would take a longer sleep for a pause of its process.
        let may_sleep_long = self.run.private().is_some() && !awaits_time_server;
        Some(sleep.min(if may_sleep_long {
            PRIVATE_SLEEP_MAX
        } else {
            LOG_CLOCK_STEP_MAX * SLEEP_TENTHS / 10
        }))
    }

    /// Returns the clock by which the readers of a leader's lent map compute remaining TTLs.
    pub(in crate::replica::machine) fn clock_for_loan(&self) -> LentClock {
        // A private map may sleep until the next key expires, and does not renew the loan meanwhile.
        let sleep = self.run.private().and_then(|_| self.time_until_expiry_check()).unwrap_or_default();
        let log_time = self.present_log_time();
        LentClock { log_time, runs_for: sleep + LOG_CLOCK_STEP_MAX, deadline: self.loan_deadline(log_time) }
    }

    /// Returns the machine's uptime until which a lent map may be read. By then the replica has removed the next key that
    /// expires, unless it was kept from running. Returns `None` if no key has a TTL.
    fn loan_deadline(&self, present: LogTime) -> Option<Duration> {
        let end_ms = self.map.next_key_expiry()?.0.saturating_add(EXPIRY_DELAY_MAX.as_millis() as u64);
        let uptime_ms = self.time.as_ref()?.lead.as_ref().map_or(0, |lead| lead.reading.uptime_ms);
        Some(Duration::from_millis(uptime_ms.saturating_add(end_ms).saturating_sub(present.0)))
    }

    /// Makes the requests to a private map wait for a [cleanup](crate::replica::machine::private::cleanup), if log time has just
    /// jumped from `before` to well after the end of a TTL.
    pub(super) fn clean_up_after_jump(&mut self, before: LogTime) {
        let time_since = |then: LogTime| Duration::from_millis(self.expiry.latest().0.saturating_sub(then.0));
        let jump = time_since(before);
        if jump <= EXPIRY_DELAY_MAX
            || self.map.next_key_expiry().is_none_or(|end| time_since(end) <= EXPIRY_DELAY_MAX)
        {
            return;
        }

        // Each entry removes only so many keys, so the removal of many takes a while, and the first expiry is overdue
        // all that time. A jump of a few hundred milliseconds must not make requests wait for the whole removal. So
        // during a removal, only a long jump counts. `has_expired_keys` tells whether a removal is under way.
        if (jump >= LOG_CLOCK_STEP_MAX || !self.map.has_expired_keys())
            && let Some(run) = self.run.private_mut()
        {
            run.begin_cleanup_of_expired_keys();
        }
    }
}
