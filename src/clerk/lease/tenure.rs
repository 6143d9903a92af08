//! What one lease of the map owns, and until when the client can rely on it.
//!
//! The client cannot see its lease expire, so it keeps a lower bound on that time, the *validity*. For example, a lock with a TTL of
//! 60 s is requested at time 0. It is valid until 54 s, because a tenth of the TTL is a margin for clock drift. A renewal that is sent
//! at 15 s and succeeds extends that to 69 s, for all property at once.
//!
//! **The map renews whatever the lease owns, so the client must never forget a property.** A release that fails is repeated after each
//! renewal. If the client cannot know what the lease owns, it *abandons* the tenure, which then expires.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::fork::ForkGuarded;
use tokio::sync::watch;

use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, clock, random_u64};
use crate::kv::{
    Action, Condition, Ending, LeaseTerms, QueueKeys, Transacted, Transaction, is_internal, lease_key,
};

/// Returns the time until which a lease is sure to live, after an acknowledged renewal that was first sent at `sent`.
///
/// The cluster counts the TTL from the renewal's log entry, which is later than `sent`.
pub fn lease_valid_until(sent: Duration, ttl: Duration) -> Duration {
    sent + ttl * 9 / 10
}

/// One lease of one cluster. A restored cluster has a copy of the lease, which must expire, so the client begins a new tenure there.
#[derive(Debug)]
pub(in crate::clerk) struct Tenure {
    pub(super) terms: LeaseTerms,
    /// A handle that is bound to the tenure's cluster.
    pub(in crate::clerk) clerk: Clerk,
    /// The validity of the last renewal, in milliseconds of [`clock::time_since_boot`].
    renewed_until_ms: AtomicU64,
    state: Mutex<TenureState>,
}

#[derive(Debug, Default)]
pub(super) struct TenureState {
    /// The property that has an owner in this process, by its token.
    pub(super) kept: BTreeMap<u64, Arc<Property>>,
    /// The property whose release has failed, with how a job among it ends, and why.
    pub(super) unreleased: Vec<(Arc<Property>, Ending, Bytes)>,
    /// The highest token of a job that a worker has got.
    begun_through: u64,
    /// Property with a lower token is lost.
    since: u64,
    pub(super) is_abandoned: bool,
}

/// A claim, a place in a lock's queue, or a running job.
#[derive(Debug)]
pub(in crate::clerk) struct Property {
    /// The claimed key, or that of the contender or of the job's record.
    pub(in crate::clerk) key: Bytes,
    /// The log index at which the lease has got it.
    pub(in crate::clerk) token: u64,
    /// The queue and the id of a job.
    pub(in crate::clerk) job: Option<(QueueKeys, u64)>,
    /// A channel that wakes the tasks that wait for the loss.
    pub(super) state: ForkGuarded<watch::Sender<PropertyState>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PropertyState {
    /// The validity of the step that has created the property. Zero once this lease has released it.
    pub(super) until: Duration,
    /// Whether it is gone, changed or released. Unlike a validity that has run out, this is final.
    pub(super) has_ended: bool,
    /// Whether it is a lock whose key no task watches yet.
    pub(super) wants_watch: bool,
}

impl Property {
    pub(super) fn new(key: Bytes, job: Option<(QueueKeys, u64)>, token: u64, until: Duration) -> Self {
        let state = PropertyState { until, has_ended: false, wants_watch: false };
        Self { key, token, job, state: ForkGuarded::new(watch::Sender::new(state)) }
    }

    pub(super) fn is_claim(&self) -> bool {
        !is_internal(&self.key)
    }

    /// Records that the property can no longer be relied on, and wakes the waiting tasks.
    pub(super) fn mark_lost(&self) {
        self.state.send_modify(|state| state.has_ended = true);
    }

    /// Sets whether the key wants a watch, and returns the previous answer.
    pub(super) fn replace_wants_watch(&self, mut wants_watch: bool) -> bool {
        self.state.send_if_modified(|state| {
            std::mem::swap(&mut state.wants_watch, &mut wants_watch);
            false
        });
        wants_watch
    }
}

impl Tenure {
    /// Begins a tenure in the present cluster of `clerk`.
    pub(super) fn new(clerk: &Clerk, ttl: Duration) -> Self {
        let ttl_ms = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX);
        Self {
            terms: LeaseTerms { id: random_u64(), ttl_ms, is_private: clerk.is_private() },
            clerk: clerk.with_one_cluster(),
            renewed_until_ms: AtomicU64::new(0),
            state: Mutex::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, TenureState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the client has left this tenure's cluster.
    pub(super) fn is_in_old_cluster(&self) -> bool {
        self.clerk.cluster_changes() != self.clerk.shared.cluster_changes()
    }

    /// Adds a property that the map has just given to the lease. Returns false if it is lost already, or this tenure is abandoned.
    pub(super) fn keep(&self, property: &Arc<Property>) -> bool {
        let mut state = self.lock();
        let is_kept = property.token >= state.since && !state.is_abandoned;
        if is_kept {
            state.kept.insert(property.token, property.clone());
        }
        is_kept
    }

    /// Records that a worker gets the job with `token`. Returns false if it must not, because this tenure is abandoned.
    pub(in crate::clerk) fn begin(&self, token: u64) -> bool {
        let mut state = self.lock();
        state.begun_through = state.begun_through.max(token);
        !state.is_abandoned
    }

    /// Returns the time before which `property` does not expire, or zero if this lease has released it.
    pub(super) fn valid_until(&self, property: &Property) -> Duration {
        let renewed_until = Duration::from_millis(self.renewed_until_ms.load(Ordering::Acquire));
        Some(property.state.borrow().until)
            .filter(|until| !until.is_zero())
            .map_or(Duration::ZERO, |until| until.max(renewed_until))
    }

    /// Records a renewal that holds `until` then, for the property from the log index `since` on.
    pub(super) fn on_renewed(&self, since: u64, until: Duration) {
        let mut state = self.lock();
        state.since = state.since.max(since);
        while let Some(lost) = state.kept.first_entry().filter(|first| *first.key() < since) {
            lost.remove().state.send_modify(|state| {
                *state = PropertyState { until: Duration::ZERO, has_ended: true, ..*state }
            });
        }
        self.renewed_until_ms.fetch_max(until.as_millis() as u64, Ordering::AcqRel);
    }

    /// Stops the renewals for good, and marks all property as lost. Returns the transaction that would end the lease at once.
    pub(super) fn abandon(&self) -> Transaction {
        let mut state = self.lock();
        state.kept.values().for_each(|property| property.mark_lost());
        *state =
            TenureState { is_abandoned: true, begun_through: state.begun_through, ..TenureState::default() };
        let resign = Action::Resign { lease: self.terms.id, begun_through: state.begun_through };
        Transaction::new().perform(resign, lease_key(self.terms.id), Bytes::new())
    }

    /// Commits the [release](Self::release_of) of `property` through `clerk`, and logs a job that is set aside by it.
    pub(super) async fn release(
        &self,
        clerk: &Clerk,
        property: &Property,
        ending: Ending,
        reason: Bytes,
    ) -> Result<Transacted> {
        let mut kept_reason = reason.clone();
        let transacted = loop {
            match clerk.commit(self.release_of(property, ending, kept_reason.clone())).await {
                // A job must end even if the map has no room for the reason.
                Err(Error::QuotaExceeded { .. } | Error::TooLarge(_)) if !kept_reason.is_empty() => {
                    kept_reason.clear()
                }
                result => break result?,
            }
        };
        if let (Transacted::Done { number: 1.., .. }, Some((queue, _))) = (transacted, &property.job) {
            let queue = queue.name().escape_ascii();
            let reason = String::from_utf8_lossy(&reason);
            tracing::warn!(%queue, ?ending, ?reason, "a job has failed for good, and was set aside");
        }
        Ok(transacted)
    }

    /// Returns the transaction that gives up `property`, which changes nothing if that is gone. `ending` and `reason` are for a job.
    pub(in crate::clerk) fn release_of(
        &self,
        property: &Property,
        ending: Ending,
        reason: Bytes,
    ) -> Transaction {
        let Property { key, token, job, .. } = property;
        match job {
            Some((queue, job)) => {
                let end = Action::End { job: *job, ending, unix_ms: clock::unix_ms() };
                Transaction::new().when(Condition::at(key, *token)).perform(end, queue.head.clone(), reason)
            }
            None => {
                let release = Action::Release { lease: self.terms.id, token: *token };
                Transaction::new().perform(release, key.clone(), Bytes::new())
            }
        }
    }
}
