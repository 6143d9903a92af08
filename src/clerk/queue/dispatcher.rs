//! Claims jobs for all *takers*, the calls of one client that wait for a job of one queue.
//!
//! One task serves them in *rounds*: it finds as many free jobs as there are takers, claims them at once, and hands them out.
//! If no job is free, it watches the queue. So a client's takers never compete, and a thousand idle ones cost as much as one.
//! The task ends with the last taker.
//!
//! Other clients, the *rivals*, want the same first jobs. Two rules keep that cheap:
//!
//! - After losing claims, a round also claims some further jobs, with a [`Ticket`] that lets only the wanted number succeed.
//!   The claims are applied in order, so the round gets the first jobs that its rivals have left.
//! - A client that is woken in vain again and again rests for a moment, so that a push does not wake all idle clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::runtime::{Boxed, boxed};
use tokio::sync::{Notify, oneshot};

use super::hold::Hold;
use super::keys::{Part, QueueKeys, Ticket, parse_attempts};
use super::lookup::{FreeJob, Lookup};
use crate::clerk::error::{Error, Result};
use crate::clerk::lease::keeper::LeaseKeeper;
use crate::clerk::lease::queue::LeasedKey;
use crate::clerk::lease::timeout::WaitProgress;
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::clerk::{Clerk, DEFAULT_DEADLINE, Reads, random_u64};
use crate::kv::Condition;

/// The most takers that one round serves.
const ROUND_TAKERS_MAX: usize = 256;
/// The most claims that a round makes beyond those that it wants.
const SPARE_CLAIMS_MAX: usize = 256;
/// Every so many rounds, the search begins at the start of the queue, where an import may have put jobs.
const ROUNDS_PER_FULL_SEARCH: u32 = 256;
/// The longest rest of a client that was woken in vain.
const REST_MAX: Duration = Duration::from_millis(100);

/// The dispatchers of one client, by their queue and TTL.
#[derive(Default)]
pub(in crate::clerk) struct Dispatchers(Mutex<BTreeMap<(QueueKeys, Duration), Weak<Dispatcher>>>);

#[derive(Debug)]
pub(super) struct Dispatcher {
    /// A handle that takes whole keys, and reads the newest state.
    clerk: Clerk,
    keys: QueueKeys,
    ttl: Duration,
    state: Mutex<State>,
    /// Notified for a new taker, and when the last one has left.
    takers_changed: Notify,
}

#[derive(Debug)]
struct State {
    /// In the order of their arrival.
    takers: BTreeMap<u64, Taker>,
    next_number: u64,
    /// The takers below this number know that they must wait.
    told_below: u64,
    /// `None` while the task runs, and has it.
    memory: Option<Memory>,
}

#[derive(Debug)]
struct Taker {
    reply: oneshot::Sender<Result<Hold>>,
    progress: Arc<WaitProgress>,
}

/// What one round leaves to the next.
#[derive(Debug, Default)]
struct Memory {
    lease: Option<Arc<LeaseKeeper>>,
    /// The lowest id in the ready lane, as of the last search.
    floor: Option<Bytes>,
    searches: u32,
    spare_claims: usize,
    /// How often in a row the watch has reported jobs that rivals then got.
    vain_wakes: u32,
}

impl Dispatcher {
    /// Returns the dispatcher that the handles of this client share for the queue of `keys`.
    pub(super) fn of(clerk: &Clerk, keys: &QueueKeys, ttl: Duration) -> Arc<Self> {
        let mut all = clerk.shared.dispatchers.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get(&(keys.clone(), ttl)).and_then(Weak::upgrade) {
            return known;
        }

        let state =
            State { takers: BTreeMap::new(), next_number: 0, told_below: 0, memory: Some(Memory::default()) };
        let clerk = Clerk { bound_cluster: None, ..clerk.with_whole_keys() };
        let new = Arc::new(Self {
            clerk: clerk.with_reads(Reads::Newest).with_retry_deadline(DEFAULT_DEADLINE),
            keys: keys.clone(),
            ttl,
            state: state.into(),
            takers_changed: Notify::new(),
        });
        all.retain(|_, known| known.strong_count() > 0);
        all.insert((keys.clone(), ttl), Arc::downgrade(&new));
        new
    }

    /// Waits for a job. Tells `progress` once a search has found none for this call.
    pub(super) async fn take(self: &Arc<Self>, progress: &Arc<WaitProgress>) -> Result<Hold> {
        let (reply, replied) = oneshot::channel();
        let (number, memory) = {
            let mut state = self.lock();
            let number = state.next_number;
            state.next_number += 1;
            state.takers.insert(number, Taker { reply, progress: progress.clone() });
            (number, state.memory.take())
        };
        let _place = TakersPlace { dispatcher: self, number };

        match memory {
            Some(memory) => {
                let task =
                    Task { dispatcher: self.clone(), memory: Some(memory), watch: None, is_tired: false };
                self.clerk.shared.runtime.spawn(boxed(task.run()));
            }
            None => self.takers_changed.notify_one(),
        }
        replied.await.unwrap_or_else(|_| Err(self.clerk.shutdown_error()))
    }

    /// Gives `outcome` to the taker that has waited longest. Without a taker, a hold is dropped, which frees its job.
    fn hand_out(&self, mut outcome: Result<Hold>) {
        while let Some((_, taker)) = { self.lock().takers.pop_first() } {
            match taker.reply.send(outcome) {
                Ok(()) => return,
                Err(unwanted) => outcome = unwanted,
            }
        }
    }

    /// Tells the takers below `number` that no job was free for them.
    fn tell_to_wait(&self, number: u64) {
        let mut state = self.lock();
        state.takers.range(state.told_below..number).for_each(|(_, taker)| taker.progress.on_must_wait());
        state.told_below = number;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes a taker whose call has ended.
struct TakersPlace<'a> {
    dispatcher: &'a Dispatcher,
    number: u64,
}

impl Drop for TakersPlace<'_> {
    fn drop(&mut self) {
        if self.dispatcher.clerk.is_forked() {
            return;
        }
        let mut state = self.dispatcher.lock();
        if state.takers.remove(&self.number).is_some() && state.takers.is_empty() {
            self.dispatcher.takers_changed.notify_one();
        }
    }
}

/// The task that serves a dispatcher's takers.
struct Task {
    dispatcher: Arc<Dispatcher>,
    /// `None` once it has been given back.
    memory: Option<Memory>,
    /// The wait for a job. It outlasts the searches for new takers, each of which would otherwise leave a request at the server.
    watch: Option<Boxed<'static, Result<Vec<FreeJob>>>>,
    /// Whether the next round begins with a rest.
    is_tired: bool,
}

impl Task {
    async fn run(mut self) {
        let dispatcher = self.dispatcher.clone();
        let clerk = &dispatcher.clerk;
        while self.has_takers() {
            let Err(error) = self.round().await else { continue };
            self.watch = None;

            // A client that has never met its cluster may have wrong addresses, which an endless wait would hide.
            let is_outage = clerk.is_outage(&error) && clerk.cluster_id().is_some();
            if is_outage || clerk.survives_cluster_change(&error) {
                tracing::debug!(%error, "cannot take a job");
                drop(error);
                tokio::time::sleep(WATCH_RETRY_PAUSE).await;
            } else {
                dispatcher.hand_out(Err(error));
            }
        }
    }

    /// Returns whether there is a taker. If not, the next one starts a new task.
    fn has_takers(&mut self) -> bool {
        let mut state = self.dispatcher.lock();
        if state.takers.is_empty() {
            state.memory = self.memory.take();
        }
        !state.takers.is_empty()
    }

    fn memory(&mut self) -> &mut Memory {
        self.memory.get_or_insert_default()
    }

    fn wanted(&self) -> usize {
        self.dispatcher.lock().takers.len().min(ROUND_TAKERS_MAX)
    }

    /// Serves some takers, or waits until there is a reason to search again.
    async fn round(&mut self) -> Result<()> {
        let dispatcher = self.dispatcher.clone();
        if std::mem::take(&mut self.is_tired) {
            let longest = REST_MAX.min(Duration::from_millis(1 << self.memory().vain_wakes.min(16)));
            let rest = longest.mul_f64((random_u64() % 1_000) as f64 / 1_000.0);
            let _a_new_taker_ends_it = tokio::time::timeout(rest, dispatcher.takers_changed.notified()).await;
        }

        // The search serves the takers that are there before it begins.
        let searched_below = dispatcher.lock().next_number;
        let lookup = Lookup { clerk: dispatcher.clerk.with_one_cluster(), keys: dispatcher.keys.clone() };
        let wanted = self.wanted().max(1) + self.memory().spare_claims;
        let memory = self.memory();
        memory.searches = memory.searches.wrapping_add(1);
        let floor = memory.floor.take().filter(|_| !memory.searches.is_multiple_of(ROUNDS_PER_FULL_SEARCH));

        let found = lookup.find(wanted, floor.as_ref()).await?;
        self.memory().floor = found.floor;
        if !found.jobs.is_empty() {
            self.watch = None;
            let has_found_all = found.jobs.len() < wanted;
            self.claim(found.jobs).await?;
            if has_found_all {
                dispatcher.tell_to_wait(searched_below);
            }
            return Ok(());
        }

        self.lease().await?;
        dispatcher.tell_to_wait(searched_below);
        let watch = self.watch.get_or_insert_with(|| boxed(lookup.wait_for_jobs(found.index)));
        let pushed = loop {
            let has_changed = |state: &State| state.next_number != searched_below || state.takers.is_empty();
            if has_changed(&dispatcher.lock()) {
                return Ok(());
            }
            tokio::select! {
                pushed = &mut *watch => break pushed?,
                () = dispatcher.takers_changed.notified() => {}
            }
        };

        self.watch = None;
        if !pushed.is_empty() && self.claim(pushed).await? == 0 {
            self.memory().vain_wakes += 1;
            self.is_tired = self.memory().vain_wakes > 1;
        }
        Ok(())
    }

    /// Returns the lease that renews the holds.
    async fn lease(&mut self) -> Result<Arc<LeaseKeeper>> {
        if let Some(lease) = &self.memory().lease {
            return Ok(lease.clone());
        }
        let Dispatcher { clerk, ttl, .. } = &*self.dispatcher;
        let lease = clerk.start_lease(*ttl, clerk.cached_limits().await?).keeper;
        Ok(self.memory().lease.insert(lease).clone())
    }

    /// Claims the first of `jobs` that are still free, one for each taker, and hands them out. Returns their number.
    async fn claim(&mut self, mut jobs: Vec<FreeJob>) -> Result<usize> {
        let lease = self.lease().await?;
        let (dispatcher, wanted) = (self.dispatcher.clone(), self.wanted());
        let Dispatcher { keys, ttl, .. } = &*dispatcher;
        if wanted == 0 {
            return Ok(0);
        }
        jobs.truncate(wanted + self.memory().spare_claims);
        let ticket = (jobs.len() > wanted).then(|| Ticket { round: random_u64(), wanted: wanted as u32 });

        // Send all claims before waiting for one.
        let start = |job: &FreeJob| {
            let (mut claim, ticket) = keys.claim(&job.id, *ttl, ticket);
            if job.pushed_value.is_some() {
                claim = claim.when(Condition::absent(keys.key(Part::Attempts, &job.id)));
            }
            let key = keys.key(Part::Hold, &job.id);
            (lease.start_store(claim, move |version| LeasedKey { key: key.clone(), version }, ()), ticket)
        };
        let started = Vec::from_iter(jobs.iter().map(start));

        let (mut holds, mut failure, mut lost, mut is_known) = (Vec::new(), None, 0, true);
        for (FreeJob { id, pushed_value, .. }, (stored, ticket)) in jobs.into_iter().zip(started) {
            match stored.await {
                Ok(Some(guard)) => {
                    is_known &= pushed_value.is_some();
                    let (keys, value) = (keys.clone(), pushed_value.unwrap_or_default());
                    holds.push(Hold { guard, keys, id, ticket, value, attempts: 1, has_begun: false.into() });
                }
                Ok(None) => lost += usize::from(holds.len() < wanted),
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        let (won, memory) = (holds.len(), self.memory());
        memory.spare_claims = SPARE_CLAIMS_MAX.min((2 * lost).max(memory.spare_claims * 7 / 8));
        if won > 0 {
            memory.vain_wakes = 0;
        }

        if !is_known {
            read_jobs(&mut holds).await?;
        }
        holds.into_iter().filter(|hold| hold.guard.is_valid()).for_each(|hold| dispatcher.hand_out(Ok(hold)));
        // An error that lasts comes again in a round that wins nothing.
        failure.filter(|_| won == 0).map_or(Ok(won), Err)
    }
}

/// Ends the takers' calls if the runtime has dropped the task.
impl Drop for Task {
    fn drop(&mut self) {
        if self.memory.is_some() && !self.dispatcher.clerk.is_forked() {
            let mut state = self.dispatcher.lock();
            state.memory = self.memory.take();
            state.takers.clear();
        }
    }
}

/// Reads the value and the attempts of each of `holds`, and drops those whose job is gone.
async fn read_jobs(holds: &mut Vec<Hold>) -> Result<()> {
    let (mut read, mut at_once) = (Vec::with_capacity(holds.len()), holds.len());
    while let Some(first) = holds.first() {
        at_once = at_once.min(holds.len());
        let keys_of = |hold: &Hold| [Part::Job, Part::Attempts].map(|part| hold.keys.key(part, &hold.id));
        let keys = Vec::from_iter(holds[..at_once].iter().flat_map(keys_of));
        let found = match first.guard.clerk.get_many(keys).await {
            Err(Error::TooLarge(_)) if at_once > 1 => {
                at_once /= 2;
                continue;
            }
            found => found?.1,
        };

        for (mut hold, found) in holds.drain(..at_once).zip(found.chunks(2)) {
            if let [Some(job), Some(attempts)] = found {
                hold.value = job.value.clone();
                hold.attempts = parse_attempts(&attempts.value);
                read.push(hold);
            }
        }
    }
    *holds = read;
    Ok(())
}
