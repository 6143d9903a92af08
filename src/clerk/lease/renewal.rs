//! Renews a lease, however busy its program is.
//!
//! One entry renews all that a lease owns, every quarter of the TTL. The task runs on a thread of the library's. A client of a cluster
//! has its connections on the program's runtime, though, and the program may block that. If a renewal outlasts its own deadline, the task
//! therefore goes on through a *stand-in*: a second client of the same cluster, on its own thread.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::runtime::{IoDriver, Runtime, uses_tokio_io_driver};
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;

use super::keeper::LeaseKeeper;
use super::tenure::{Tenure, lease_valid_until};
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, clock, unexpected_response};
use crate::kv::{Action, Ending, Renewal, Transacted, Transaction, lease_key};

/// The number of renewals per TTL. It leaves time for further attempts before a lease expires.
pub(super) const RENEWALS_PER_TTL: u32 = 4;
/// After a failed renewal, the next attempt follows in one part in this many of the TTL.
pub(super) const RETRIES_PER_TTL: u32 = 20;

/// The thread on which the leases of one client are renewed.
pub(in crate::clerk) enum RenewalThread {
    /// The client runs on a thread of the library's anyway.
    OfClient,
    /// The client runs on the program's runtime. The first lease starts a thread, and the client's close ends it.
    Own(Mutex<Option<Runtime>>),
}

impl RenewalThread {
    /// Returns the thread for a client on the current runtime.
    pub(in crate::clerk) fn for_current_runtime() -> Self {
        if uses_tokio_io_driver() { Self::Own(Mutex::default()) } else { Self::OfClient }
    }

    pub(in crate::clerk) fn stop(&self) {
        if let Self::Own(runtime) = self {
            drop(runtime.lock().unwrap_or_else(PoisonError::into_inner).take());
        }
    }
}

impl Clerk {
    /// Returns the runtime for the tasks that renew.
    pub(in crate::clerk) fn renewal_runtime(&self) -> Result<Handle> {
        self.check_usable()?;
        let RenewalThread::Own(runtime) = &self.shared.renewal_thread else {
            return Ok(self.shared.runtime.clone());
        };

        let mut runtime = runtime.lock().unwrap_or_else(PoisonError::into_inner);
        let started = runtime.take().map_or_else(
            || {
                Runtime::start(
                    Builder::new_multi_thread().worker_threads(1).thread_name("raftmap-leases"),
                    IoDriver::Own,
                    || (),
                )
            },
            Ok,
        );
        let failed = |error| Error::Other(format!("cannot renew leases: {error}").into());
        Ok(runtime.insert(started.map_err(failed)?).handle().clone())
    }

    /// Returns another client of this client's cluster, on the current runtime. Returns `None` if this client has such a runtime.
    fn stand_in(&self) -> Option<Self> {
        let RenewalThread::Own(_) = self.shared.renewal_thread else { return None };
        let cluster = self.cluster_id()?;
        let servers = self.shared.apply_input(|state, _| state.machine.known_addresses());
        let stand_in = Self::new(
            Some(servers).filter(|servers| !servers.is_empty())?,
            self.shared.connector.on_current_runtime()?,
        );
        stand_in.shared.apply_input(|state, _| state.machine.pin_cluster(cluster));
        Some(stand_in.with_whole_keys())
    }

    /// Returns whether no call of this client can succeed any more.
    pub(super) fn is_cut_off_for_good(&self) -> bool {
        self.shared.has_no_server_left()
            || self.shared.has_lost_history()
            || self.shared.apply_input(|state, _| state.has_runtime_ended)
    }
}

/// Renews the lease of `keeper` while it owns something. Runs until the lease is dropped, or its client has ended.
pub(super) async fn renew_periodically(keeper: Weak<LeaseKeeper>, ttl: Duration) {
    let interval = ttl / RENEWALS_PER_TTL;
    let (mut pause, mut stand_in) = (interval, None::<(u64, Clerk)>);
    loop {
        tokio::time::sleep(pause).await;
        let Some(keeper) = keeper.upgrade() else { return };
        let tenure = keeper.tenure();
        if keeper.clerk.is_cut_off_for_good() {
            return drop(tenure.abandon());
        }

        stand_in.take_if(|(changes, _)| *changes != tenure.clerk.cluster_changes());
        let clerk =
            stand_in.as_ref().map_or(&tenure.clerk, |(_, stand_in)| stand_in).with_retry_deadline(interval);
        // A private map has no deadline, and answers without the program's runtime.
        let patience = if clerk.has_deadline() { interval + ttl / RETRIES_PER_TTL } else { Duration::MAX };
        let renewed = tokio::time::timeout(patience, tenure.renew(&clerk, ttl)).await;

        pause = match renewed {
            Ok(Ok(())) => interval,
            Ok(Err(error)) if keeper.clerk.must_give_up_after(&error) && stand_in.take().is_none() => {
                tracing::warn!(%error, "a lease cannot be renewed: its locks and jobs are lost");
                drop(tenure.abandon());
                interval
            }
            Ok(Err(error)) => {
                tracing::debug!(%error, "a lease was not renewed");
                ttl / RETRIES_PER_TTL
            }
            Err(_) => {
                stand_in =
                    stand_in.or_else(|| Some((tenure.clerk.cluster_changes(), tenure.clerk.stand_in()?)));
                Duration::ZERO
            }
        };
    }
}

impl Tenure {
    /// Renews the lease through `clerk`, and then repeats the releases that have failed.
    async fn renew(self: &Arc<Self>, clerk: &Clerk, ttl: Duration) -> Result<()> {
        if !self.lock().kept.is_empty() {
            let sent = clock::time_since_boot();
            let renewal =
                Transaction::new().perform(Action::Renew(self.terms), lease_key(self.terms.id), Bytes::new());
            let Renewal { since, has_lost_claim } = match clerk.commit_renewal(renewal).await? {
                Transacted::Done { number, .. } => number.into(),
                unmet @ Transacted::Unmet { .. } => return Err(unexpected_response(&unmet)),
            };
            if has_lost_claim {
                self.find_lost_claims(clerk).await?;
            }
            self.on_renewed(since, lease_valid_until(sent, ttl));
        }

        let unreleased = self.lock().unreleased.clone();
        let mut releases = JoinSet::new();
        for (property, ending, reason) in unreleased {
            let tenure = self.clone();
            let clerk = clerk.clone();
            releases.spawn(async move {
                tenure.release(&clerk, &property, ending, reason).await.map(|_| property.token)
            });
        }
        while let Some(Ok(released)) = releases.join_next().await {
            let token = released?;
            self.lock().unreleased.retain(|(property, ..)| property.token != token);
        }
        Ok(())
    }

    /// Marks the claims as lost whose keys another write has changed, and has them released.
    async fn find_lost_claims(&self, clerk: &Clerk) -> Result<()> {
        let claims =
            Vec::from_iter(self.lock().kept.values().filter(|property| property.is_claim()).cloned());
        let found = clerk.get_all(&Vec::from_iter(claims.iter().map(|claim| claim.key.clone()))).await?;

        let mut state = self.lock();
        for (claim, found) in claims.into_iter().zip(found) {
            if found.is_none_or(|found| found.version != claim.token)
                && state.kept.remove(&claim.token).is_some()
            {
                claim.mark_lost();
                state.unreleased.push((claim, Ending::Undo, Bytes::new()));
            }
        }
        Ok(())
    }
}
