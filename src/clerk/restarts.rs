//! Calls of a shared map that begin again when its host changes.
//!
//! When the host of a [shared map](crate::hosting::sharing) exits, another process takes over.
//!
//! The client resends each single request to the next host. That is not enough for a call whose requests build on each
//! other through something that only the old host had: the read snapshot of a count, the image of a backup, or the
//! history of changes while a mirror loads. Such a call runs in a loop, and asks [`Restarts`] after each failed attempt
//! whether to begin again.
//!
//! For example, a count opens a read snapshot on the first host, which exits. The next request reaches the second host,
//! which reports the snapshot as expired. The host has changed, so the count starts again with a new snapshot. With the
//! same host, the caller would get the error.
//!
//! A host that closes in order gives a count some time to finish, so that call also ends if every host is
//! short-lived. If each attempt is lost nevertheless, only a deadline ends the call, as it does any other wait for a
//! host.
//!
//! A shared member also passes from process to process. Its client cannot count those changes, because it may be
//! connected to another member at the time. A call that has lost its member therefore begins again a few times.
//! So does any call to a cluster that has lost its read snapshot.

use super::Clerk;
use super::deadline::DeadlineCountdown;
use super::error::{Error, Result};
use crate::wire::client::RequestBody;

/// The number of attempts that a call makes even if they outlast its deadline. The deadline applies to each of the
/// call's requests, so a single attempt may take far longer.
const ATTEMPTS_MIN: u32 = 16;

/// How often a call to a cluster begins again.
const MEMBER_RESTARTS_MAX: u32 = 3;

/// Decides whether a call of several requests begins again after a failure.
pub(crate) struct Restarts<'a> {
    clerk: &'a Clerk,
    /// The number of hosts that the client had had when the current attempt began. A higher count means that the host
    /// has changed.
    host_count: u64,
    /// The number of attempts that a change of host has ended.
    lost_attempts: u32,
    /// The handle's deadline, counted from the start of the first attempt.
    deadline: DeadlineCountdown,
}

impl<'a> Restarts<'a> {
    /// Marks the start of a call's first attempt.
    pub(crate) fn new(clerk: &'a Clerk) -> Self {
        let deadline = DeadlineCountdown::start(clerk.deadline);
        Self { clerk, host_count: clerk.host_count(), lost_attempts: 0, deadline }
    }

    /// Takes the `error` that has ended an attempt, and returns once the next attempt may begin.
    ///
    /// # Errors
    /// The error with which the call ends: `error` itself if the host is still the same, or the reason why no host
    /// answers.
    pub(crate) async fn after_failure(&mut self, error: Error) -> Result<()> {
        if self.clerk.shares_member || !self.clerk.is_shared() {
            let has_lost_member = match error {
                Error::SnapshotExpired => true,
                Error::Stopped | Error::Unreachable { .. } => self.clerk.shares_member,
                _ => false,
            };
            self.lost_attempts += 1;
            let begins_again = has_lost_member && self.lost_attempts <= MEMBER_RESTARTS_MAX;
            return if begins_again { self.clerk.check_usable() } else { Err(error) };
        }

        // A request that has timed out has waited for the next host already.
        if matches!(error, Error::NoAnswer { .. }) {
            return Err(error);
        }

        // The attempt may have noticed the end of the host before the client has. So send a cheap request that only a
        // running node answers, and ignore its result. If the old host is on its way out, the response comes from the
        // next host, and the count below is up to date.
        self.clerk.ask_host(RequestBody::Quota).await?;
        let host_count = self.clerk.host_count();
        if host_count == self.host_count {
            return Err(error);
        }
        self.host_count = host_count;

        self.lost_attempts = self.lost_attempts.saturating_add(1);
        if self.lost_attempts >= ATTEMPTS_MIN && self.deadline.remaining().is_zero() {
            return Err(Error::Busy(
                "host after host of the shared map has ended before this call could finish: let a long-lived process host it",
            ));
        }
        Ok(())
    }
}
