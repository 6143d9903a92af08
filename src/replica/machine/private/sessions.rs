//! Keeps the sessions of a [private map](super) from expiring.
//!
//! Every release must compute the same map from a log, so no session can be exempt from its TTL. The replica *renews* the sessions
//! instead, by writes without effect. It does so only when it is about to append an entry whose
//! [log time](crate::replica::machine::time) could expire them.

use std::time::Duration;

use bytes::Bytes;

use super::{PrivateRun, RunKind};
use crate::kv::{Command, LogTime, Proposal, Request, RequestId, StateMachine, Write};
use crate::replica::machine::Replica;
use crate::wire::client::Refusal;

/// The most renewals in a row, which cover nearly two years with the default session TTL. After a longer sleep or jump
/// of the wall clock, the sessions expire, and their client opens a new one.
const RENEWALS_IN_A_ROW_MAX: u64 = 32_768;

impl PrivateRun {
    /// Returns the log time at which the sessions must next be renewed, so that an entry at `latest` does not expire them.
    ///
    /// After a long sleep one renewal is not enough, because the renewing entry would itself expire the sessions. So
    /// they are renewed repeatedly, in steps of half their TTL. With a TTL of 60 minutes and a sleep of 100, the
    /// renewals carry the log times 30, 60 and 90 minutes.
    fn next_renewal(&mut self, map: &StateMachine, latest: LogTime) -> Option<LogTime> {
        let step_ms = map.limits().session_ttl_ms.div_ceil(2);
        let steps_since = |then: LogTime| latest.0.saturating_sub(then.0) / step_ms.max(1);
        match self.sessions_renewed_at {
            Some(at) if map.sessions_len() > 0 && steps_since(at) <= RENEWALS_IN_A_ROW_MAX => {
                let next = LogTime(at.0.saturating_add(step_ms));
                (at < next && next <= latest).then_some(next)
            }
            // Start afresh if there is nothing to renew, or if renewing would take too many entries.
            _ => {
                self.sessions_renewed_at = Some(latest);
                None
            }
        }
    }

    /// Returns whether the sessions must be kept from expiring. Those of a shared map may expire, and a cleanup that does
    /// not keep their clients is about to close them anyway.
    fn renews_sessions(&self) -> bool {
        !self.is_shared && self.cleanup.is_none_or(|cleanup| cleanup.keeps_clients)
    }
}

impl Replica {
    /// Renews the sessions of a private map, so that an entry with the log time of `now` does not expire them.
    pub(in crate::replica::machine) fn renew_private_map_sessions(
        &mut self,
        now: Duration,
    ) -> Result<(), Refusal> {
        if !self.run.private().is_some_and(PrivateRun::renews_sessions) {
            return Ok(());
        }

        let latest = self.expiry.log_time_at(now);
        while let Some(at) = self.run.private_mut().and_then(|run| run.next_renewal(&self.map, latest)) {
            // Iterate over a clone, which is cheap, because `append_proposal` borrows all of `self`.
            for request in renewals(&self.map.clone()) {
                self.append_proposal(Proposal { at, request })?;
            }
            if let RunKind::Private(run) = &mut self.run {
                run.sessions_renewed_at = Some(at);
            }
        }
        Ok(())
    }
}

/// Returns a request for each session that restarts its TTL.
///
/// The log has no request that only renews a session, but every write counts as a use, even a refused one. So each request
/// is a delete that is sure to be refused.
fn renewals(map: &StateMachine) -> impl Iterator<Item = Request> {
    map.session_owners().map(|(session, owner)| {
        // Valid sequence numbers begin at 1, so a write with the number 0 deletes nothing.
        let id = RequestId { session, sequence: 0, acked_below: 0 };
        Request::Write { owner, write: Write { id, command: Command::Delete { key: Bytes::new() } } }
    })
}
