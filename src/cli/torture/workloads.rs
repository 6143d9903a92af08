//! Clients that use the map as applications do, under the same faults as the plain clients that only put and get. The
//! report calls these workloads *recipes*.
//!
//! A run consists of *cycles*: faults are injected and then *healed* (undone), and the clients are told to stop. For
//! each cycle, [`CoordinationWorkloads::work`] runs all of these workloads concurrently, on keys under a prefix of that
//! cycle:
//!
//! | workload | what must hold |
//! |---|---|
//! | transfers between bank accounts, and reads of all balances | each read matches the transfers up to its log index |
//! | a *mirror* (a client's local copy) and a watch of the accounts | the same, and the watch misses no transfer |
//! | a counter that is read and written under a lock | no increment is lost |
//! | a *hot key* that several transactions increment at once | no two transactions reach the same value |
//! | a semaphore with two permits and three contenders | no third permit is granted |
//! | a *registration*, a key that its client keeps alive | the key returns after it is deleted |
//! | jobs in a work queue | each takes effect exactly once, and none is lost or stuck |
//! | a key with a TTL | the key expires, neither early nor a second late |
//!
//! The first three workloads record what they see in [`WorkloadObservations`], which are checked after the cycle. The
//! others check their own results at once. A failed call is normal under faults, and is usually followed by another
//! attempt.
//!
//! The workloads use these parts of the raftmap API:
//!
//! - A `Clerk` is a client of the cluster.
//! - The *version* of a write is its index in the Raft log. A read reports the *index* whose state it shows.
//! - A *lease* is a TTL that its client keeps renewing. Locks and permits are held under a lease, so that they are
//!   released if their client is cut off.
//! - The *token* of a lock or a permit is a fencing token, a number that is higher for each new holder.

mod queue;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftmap::results::{Event, Scan};
use raftmap::settings::Reads;
use raftmap::storage::random::SplitMix64;
use raftmap::{Attempt, Clerk, Error, InternalSpace, Keys, LockKeys, Transacted, Transaction, Versioned};
use tokio::time::{sleep, timeout};

use super::clients::TortureSharedState;
use super::invariants::{
    BANK_ACCOUNT_COUNT, Balances, BankTransfer, IncrementUnderLock, ObservedBalances, WorkloadObservations,
};
use super::stats::Problem;
use crate::cli::random::random_stream;

/// The keys of the bank accounts, below the cycle's prefix.
const BANK_ACCOUNT_KEYS: [&str; BANK_ACCOUNT_COUNT] = ["account/0", "account/1", "account/2", "account/3"];
/// The usual pause between two steps of a workload. The other pauses are multiples of this one.
const WORKLOAD_STEP_PAUSE: Duration = Duration::from_millis(25);
/// How long after its TTL a read may find a key.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// How early a key may expire, because the members' clocks count whole milliseconds.
const CLOCK_ROUNDING: Duration = Duration::from_millis(10);
/// The deadline of a call, and the TTL of a lease or a key.
const WORKLOAD_DEADLINE_AND_TTL: Duration = Duration::from_secs(1);

/// The bound on the amount that one transfer adds to an account.
const TRANSFER_AMOUNT_BOUND: u64 = 1_000;
/// The consistency levels at which balances are read: linearizable, read-your-writes and bounded staleness.
const READ_LEVELS: [Reads; 3] =
    [Reads::Newest, Reads::Own, Reads::Within(WORKLOAD_STEP_PAUSE.saturating_mul(4))];
/// The number of transactions that a task runs on the hot key between two pauses.
const HOT_KEY_BURST: usize = 4;

/// The application workloads of one cycle.
pub(super) struct CoordinationWorkloads {
    /// Two separate clients, between which the workloads are divided. Both are confined to the cycle's key prefix.
    clerks: [Clerk; 2],
    /// The run's clock, and the flags that stop the clients or slow them down.
    shared: Arc<TortureSharedState>,
    /// The time that the workloads get to finish after the clients are told to stop.
    finish_timeout: Duration,
    /// What the workloads have seen so far in this cycle.
    observations: Mutex<WorkloadObservations>,
}

impl CoordinationWorkloads {
    /// Prepares the workloads of the cycle with the number `cycle`.
    pub(super) fn new(
        clerks: &[Clerk; 2],
        cycle: u64,
        shared: Arc<TortureSharedState>,
        finish_timeout: Duration,
    ) -> Self {
        let clerks = clerks
            .each_ref()
            .map(|clerk| clerk.within(format!("recipes/{cycle}/")).with_deadline(WORKLOAD_DEADLINE_AND_TTL));
        Self { clerks, shared, finish_timeout, observations: Mutex::default() }
    }

    /// Runs all workloads until the clients are told to stop and every workload has finished its last step. Then
    /// deletes the cycle's keys and returns the observations. Fails if a workload finds a violation, or does not finish
    /// in time.
    pub(super) async fn work(self, seed: u64) -> Result<WorkloadObservations, Problem> {
        let [clerk_a, clerk_b] = &self.clerks;
        let workloads = async {
            // A workload that is about contention runs several times, on both clients.
            tokio::try_join!(
                self.run_transfers(clerk_a, random_stream(seed, 0)),
                self.run_transfers(clerk_b, random_stream(seed, 1)),
                self.count_under_lock(clerk_a),
                self.count_under_lock(clerk_b),
                self.check_key_expiry(clerk_a),
                self.contend_for_permits(clerk_a),
                self.contend_for_permits(clerk_a),
                self.contend_for_permits(clerk_b),
                self.check_deleted_registration_returns(clerk_b),
                self.increment_hot_key(clerk_a),
                self.increment_hot_key(clerk_a),
                self.increment_hot_key(clerk_b),
                self.run_queue(seed),
                self.run_mirror(clerk_a),
                self.run_watch(clerk_b)
            )?;

            // A final read shows whether any transfer was lost. Retry until it succeeds, and then delete the cycle's
            // keys.
            while !self.read_balances(clerk_a, Reads::Newest).await {}
            self.commit(clerk_a, Transaction::new().clear(Keys::prefix(""))).await?;
            Ok::<_, Problem>(())
        };

        // Most workloads retry without a limit, so one timeout covers them all. It starts when the clients are told to
        // stop.
        let late = async {
            while self.pause_and_is_running().await {}
            sleep(self.finish_timeout).await;
        };

        tokio::select! {
            ended = workloads => ended?,
            () = late => return Err("a transaction, mirror, watch, registration, job or key expiry did not complete after healing".into()),
        }
        Ok(std::mem::take(&mut *self.observations()))
    }

    /// Alternates between a transfer of random amounts and a read of all balances at a random consistency level.
    async fn run_transfers(&self, clerk: &Clerk, mut random: SplitMix64) -> Result<(), Problem> {
        while self.pause_and_is_running().await {
            // The first account pays for the others, so that the amounts sum to 0.
            let mut moved: Balances =
                std::array::from_fn(|_| random.scaled_below(TRANSFER_AMOUNT_BOUND) as i64);
            moved[0] -= moved.iter().sum::<i64>();
            let transfer = BANK_ACCOUNT_KEYS
                .iter()
                .zip(moved)
                .fold(Transaction::new(), |transaction, (key, amount)| transaction.add(key, amount));

            let called = self.shared.elapsed_ns();
            if let Some(version) = self.commit(clerk, transfer).await? {
                self.observations().transfers.push(BankTransfer {
                    version,
                    moved,
                    time: called..self.shared.elapsed_ns(),
                });
            }

            let reads = READ_LEVELS[random.scaled_below(READ_LEVELS.len() as u64) as usize];
            self.read_balances(clerk, reads).await;
        }
        Ok(())
    }

    /// Reads all accounts at the consistency level `reads`, and records the result. Returns whether the read succeeded.
    async fn read_balances(&self, clerk: &Clerk, reads: Reads) -> bool {
        // Note how recent the result must be. It must reach `at_least`, the highest index that this client has seen. It
        // must also include every transfer that was acknowledged before the time `as_of`, where 0 demands nothing.
        let now = self.shared.elapsed_ns();
        let at_least = clerk.seen();
        let (by, as_of) = match reads {
            Reads::Newest => ("a linearizable read", now),
            Reads::Within(age) => ("a bounded-staleness read", now.saturating_sub(age.as_nanos() as u64)),
            _ => ("a read-your-writes read", 0),
        };

        let Ok((index, found)) = clerk.with_reads(reads).get_many(BANK_ACCOUNT_KEYS).await else {
            sleep(WORKLOAD_STEP_PAUSE).await;
            return false;
        };

        let balances =
            std::array::from_fn(|account| parse_number(found.get(account).and_then(Option::as_ref)));
        self.observations().views.push(ObservedBalances { by, index, balances, as_of, at_least });
        true
    }

    /// Mirrors the accounts from the nearest member, and records each new state of the mirror. After the clients are
    /// told to stop, the mirror must still reach the last transfer.
    async fn run_mirror(&self, clerk: &Clerk) -> Result<(), Problem> {
        let nearby = clerk.with_reads(Reads::Own);
        let Some(mirror) = self.retry_until_ok(|| nearby.mirror(Keys::prefix("account/"))).await else {
            return Ok(());
        };

        // The index of the previous view. A mirror must never go backwards.
        let mut at_least = 0;
        while self.pause_and_is_running().await || at_least < self.last_transfer_version() {
            let view = mirror.view().map_err(|error| format!("a mirror has ended: {error}"))?;
            if view.index() != at_least {
                let index = view.index();
                let balances = BANK_ACCOUNT_KEYS.map(|key| parse_number(view.get(key)));
                self.observations().views.push(ObservedBalances {
                    by: "a mirror",
                    index,
                    balances,
                    as_of: 0,
                    at_least,
                });
                at_least = index;
            }
        }
        Ok(())
    }

    /// Watches the accounts, and records each event. After the clients are told to stop, the watch must still reach the
    /// last transfer.
    async fn run_watch(&self, clerk: &Clerk) -> Result<(), Problem> {
        // The log index up to which the watch has reported.
        let mut after = clerk.seen();
        let Some(mut watch) =
            self.retry_until_ok(|| clerk.watch(Keys::prefix("account/"), Some(after))).await
        else {
            return Ok(());
        };

        while !self.shared.is_stopped() || after < self.last_transfer_version() {
            let Ok(event) = timeout(WORKLOAD_STEP_PAUSE, watch.next()).await else { continue };
            after = match event.map_err(|error| format!("a watch has ended: {error}"))? {
                // The watch admits that it may have missed changes, so there is nothing to check.
                Event::Gap { until, .. } => until,
                Event::Changes { index, changes } => {
                    // Every transfer changes all accounts, so one event shows all balances.
                    let balances = std::array::from_fn(|account| {
                        parse_number(changes.get(account).and_then(|change| change.now.as_ref()))
                    });
                    self.observations().views.push(ObservedBalances {
                        by: "a watch",
                        index,
                        balances,
                        as_of: 0,
                        at_least: after,
                    });
                    self.observations().events.push(after..index);
                    index
                }
            };
        }
        Ok(())
    }

    /// Increments a counter by a separate read and write, so that only the lock prevents lost updates.
    async fn count_under_lock(&self, clerk: &Clerk) -> Result<(), Problem> {
        let Some(lease) = self.retry_until_ok(|| clerk.lease(WORKLOAD_DEADLINE_AND_TTL)).await else {
            return Ok(());
        };

        while self.pause_and_is_running().await {
            let Ok(lock) = lease.lock("lock").await else { continue };
            // Pause between the read and the write, so that a second holder of the lock would interfere.
            let Ok(found) = clerk.get("counter").await else { continue };
            sleep(WORKLOAD_STEP_PAUSE * 2).await;

            // The write applies only if the lock is still held.
            let written = parse_number(found.as_ref()) + 1;
            let store = Transaction::new().when(lock.held()).put("counter", written.to_string());
            if let Some(version) = self.commit(clerk, store).await? {
                self.observations().locked_increments.push(IncrementUnderLock {
                    version,
                    token: lock.token(),
                    written,
                });
            }

            // A lock that cannot be released expires by its TTL.
            let _expires = lock.release().await;
        }
        Ok(())
    }

    /// Increments the hot key in short bursts of read-modify-write transactions. Other tasks do the same, so the
    /// transactions conflict.
    async fn increment_hot_key(&self, clerk: &Clerk) -> Result<(), Problem> {
        while self.pause_and_is_running().await {
            for _ in 0..HOT_KEY_BURST {
                let increment = |attempt: Attempt| async move {
                    let sum = parse_number(attempt.get("hot").await?.as_ref()) + 1;
                    attempt.put("hot", sum.to_string());
                    Ok::<_, Error>(sum)
                };
                let Ok(sum) = clerk.transact(increment).await else { break };

                let is_new_sum = self.observations().hot_key_sums.insert(sum);
                if !is_new_sum {
                    return Err(format!("two transactions have incremented a hot key to {sum}"));
                }
            }
        }
        Ok(())
    }

    /// Repeatedly takes and releases a permit of a semaphore with two permits. Three tasks run this function.
    async fn contend_for_permits(&self, clerk: &Clerk) -> Result<(), Problem> {
        let Some(lease) = self.retry_until_ok(|| clerk.lease(WORKLOAD_DEADLINE_AND_TTL)).await else {
            return Ok(());
        };

        while self.pause_and_is_running().await {
            let Ok(permit) = lease.permit("permits", 2).await else { continue };

            // Each contender has a key with its token in the semaphore's queue. For example, if the queue has the
            // tokens 4, 7 and 9, only 4 and 7 may hold a permit.
            let Ok(queue) = clerk.internal(InternalSpace::Locks).scan(Scan::prefix("permits/")).await else {
                continue;
            };
            let own_key = LockKeys { prefix: "permits/".into() }.contender(permit.token());
            if queue.pairs.get(1).is_some_and(|second| second.key < own_key) {
                return Err(format!(
                    "a semaphore with two permits granted a third, with token {}",
                    permit.token()
                ));
            }

            sleep(WORKLOAD_STEP_PAUSE * 8).await;
            let _expires = permit.release().await;
        }
        Ok(())
    }

    /// Repeatedly deletes the key of a registration, and waits until the registration has created the key again.
    async fn check_deleted_registration_returns(&self, clerk: &Clerk) -> Result<(), Problem> {
        let Some(registration) =
            self.retry_until_ok(|| clerk.register("here", "", WORKLOAD_DEADLINE_AND_TTL)).await
        else {
            return Ok(());
        };

        while self.pause_and_is_running().await {
            self.commit(clerk, Transaction::new().delete("here")).await?;
            while !matches!(clerk.get("here").await, Ok(Some(_))) {
                sleep(WORKLOAD_STEP_PAUSE * 4).await;
            }
        }

        let _expires = registration.end().await;
        Ok(())
    }

    /// Repeatedly stores a key with a TTL and waits until it is gone. Fails if the key expires early or late.
    async fn check_key_expiry(&self, clerk: &Clerk) -> Result<(), Problem> {
        while self.pause_and_is_running().await {
            let called = Instant::now();
            let put = Transaction::new().put_for("brief", "", WORKLOAD_DEADLINE_AND_TTL);
            let version = self.commit(clerk, put).await?;
            if version.is_none() {
                continue;
            }

            let stored = Instant::now();
            loop {
                let age = stored.elapsed();
                match clerk.get("brief").await {
                    Ok(None) => break,
                    Ok(Some(_)) if age > WORKLOAD_DEADLINE_AND_TTL + EXPIRY_DELAY_MAX => {
                        return Err(format!(
                            "a key with a TTL of {WORKLOAD_DEADLINE_AND_TTL:?} was read after {age:?}"
                        ));
                    }
                    Ok(Some(_)) | Err(_) => sleep(WORKLOAD_STEP_PAUSE * 2).await,
                }
            }

            if called.elapsed() + CLOCK_ROUNDING < WORKLOAD_DEADLINE_AND_TTL {
                return Err(format!(
                    "a key with a TTL of {WORKLOAD_DEADLINE_AND_TTL:?} expired after {:?}",
                    called.elapsed()
                ));
            }
            self.observations().expiries += 1;
        }
        Ok(())
    }

    /// Commits `transaction`, and retries until the outcome is known. Returns the transaction's version (its log
    /// index), or `None` if it definitely was not applied. Fails if the outcome can no longer be learned.
    async fn commit(&self, clerk: &Clerk, transaction: Transaction) -> Result<Option<u64>, Problem> {
        let mut result = clerk.commit(transaction).await;
        loop {
            result = match result {
                // The transaction was applied.
                Ok(Transacted::Done { version, .. }) => return Ok(Some(version)),
                // The reply is missing, so ask for the outcome again.
                Err(Error::Unknown(pending)) => pending.transacted(WORKLOAD_DEADLINE_AND_TTL).await,
                Err(error @ (Error::SessionExpired | Error::Undone(_))) => {
                    return Err(format!("a transaction: {error}"));
                }
                // A condition was not met, or the error guarantees that the transaction was not applied.
                Ok(Transacted::Unmet { .. }) | Err(_) => return Ok(None),
            };
        }
    }

    /// Retries `begin` until it succeeds, and returns its result. Returns `None` if the clients are told to stop first.
    async fn retry_until_ok<T, F: Future<Output = raftmap::Result<T>>>(
        &self,
        begin: impl Fn() -> F,
    ) -> Option<T> {
        while self.pause_and_is_running().await {
            if let Ok(begun) = begin().await {
                return Some(begun);
            }
        }
        None
    }

    /// Pauses between two steps, for longer while the clients are slowed down. Then returns whether the clients are
    /// still meant to run.
    async fn pause_and_is_running(&self) -> bool {
        sleep(if self.shared.is_slow() { WORKLOAD_STEP_PAUSE * 16 } else { WORKLOAD_STEP_PAUSE }).await;
        !self.shared.is_stopped()
    }

    /// Returns the highest version of any acknowledged transfer, or 0 if there is none.
    fn last_transfer_version(&self) -> u64 {
        self.observations().transfers.iter().map(|transfer| transfer.version).max().unwrap_or(0)
    }

    fn observations(&self) -> MutexGuard<'_, WorkloadObservations> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Parses a value as a decimal number. An absent key counts as 0. A value that is not a number counts as `i64::MIN`,
/// which no sum reaches, so that a check fails.
fn parse_number(found: Option<&Versioned>) -> i64 {
    found.map_or(0, |found| String::from_utf8_lossy(&found.value).parse().unwrap_or(i64::MIN))
}
