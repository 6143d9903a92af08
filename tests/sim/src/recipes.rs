//! Recipes: watches, mirrors, transactions, locks and jobs, which a client runs beside its plain calls. Each response is checked
//! against the model at the response's index.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::clerk::lease::lease_valid_until;
use raftmap::clerk::machine::{CallId, CallOutcome};
use raftmap::clerk::watch::cursor::{MirrorState, WatchCursor};
use raftmap::kv::{ApplyOutcome, ConditionalSelect, SelectResult, SelectTarget, SelectedKey, WatchRequest};
use raftmap::settings::Reads;
use raftmap::wire::client::{Query, ResponseBody};
use raftmap::{Condition, Keys, Transaction, Versioned};

use crate::features::Feature;
use crate::holders::{Holder, HolderRequest};
use crate::hot_key::{HotKeyTasks, TASKS_PER_CLIENT};
use crate::model::Model;
use crate::rng::SimRng;
use crate::snapshot_reader::SnapshotReader;
use crate::world::{Event, World};

const ACCOUNTS: [&str; 3] = ["r/bank/a", "r/bank/b", "r/bank/c"];
pub const TTL: Duration = Duration::from_millis(600);
const STALENESS_BOUND: Duration = Duration::from_millis(300);
pub const WATCH_WAIT_MS: u32 = 250;

/// One activity of a client, with one call in flight at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipe {
    Mirror,
    Watch,
    Transfer,
    Cache,
    Lock,
    Read,
    Snapshot,
    Worker,
    /// One of the tasks on a hot key.
    HotKey(u8),
}

impl Recipe {
    const STANDARD: [Self; 7] =
        [Self::Mirror, Self::Watch, Self::Transfer, Self::Cache, Self::Lock, Self::Read, Self::Snapshot];

    /// The recipe's number in the trace. Workers and the tasks on a hot key share the last number.
    pub fn trace_number(self) -> usize {
        Self::STANDARD.iter().take_while(|other| **other != self).count()
    }
}

#[derive(Clone, Debug)]
enum RecipeRequest {
    Read(Query, Reads),
    Commit(Transaction),
}

/// A recipe's call in flight.
#[derive(Debug)]
struct RecipeCall {
    recipe: Recipe,
    request: RecipeRequest,
    sent_at: Duration,
    /// The highest index that the client had seen when it sent the call.
    seen_index: u64,
}

/// The state of one client's recipes.
#[derive(Debug)]
pub struct RecipeState {
    calls_in_flight: BTreeMap<CallId, RecipeCall>,
    mirror: MirrorState,
    /// The map that results from replaying the updates of `mirror`.
    replayed_updates: Option<BTreeMap<Bytes, Versioned>>,
    cursor: WatchCursor,
    /// The next transaction to commit, based on the last read.
    transfer: Option<Transaction>,
    contender: Holder,
    worker: Holder,
    reader: SnapshotReader,
    pub hot_key: HotKeyTasks,
    /// The highest index in any response, tracked independently of the client's state machine.
    pub seen_index: u64,
}

/// The recipes' keys, and the registers of plain calls.
fn mirrored_keys() -> Keys {
    Keys::prefix("r")
}

impl Default for RecipeState {
    fn default() -> Self {
        let (mirror, cursor) =
            (MirrorState::new(mirrored_keys()), WatchCursor { keys: Keys::prefix("r/"), after: 0 });
        Self {
            calls_in_flight: BTreeMap::new(),
            mirror,
            replayed_updates: None,
            cursor,
            transfer: None,
            contender: Holder::default(),
            worker: Holder::default(),
            reader: SnapshotReader::default(),
            hot_key: HotKeyTasks::default(),
            seen_index: 0,
        }
    }
}

impl RecipeState {
    pub fn is_idle(&self) -> bool {
        self.calls_in_flight.is_empty() && self.hot_key.is_idle()
    }

    fn draw_next_request(&mut self, recipe: Recipe, permits: u16, rng: &mut SimRng) -> RecipeRequest {
        let reads = rng.pick(&[Reads::Newest, Reads::Own]);
        let follow = |follow: WatchRequest| RecipeRequest::Read(Query::WatchRequest(follow.into()), reads);
        let of_holder = |request| match request {
            HolderRequest::Commit(transaction) => RecipeRequest::Commit(transaction),
            HolderRequest::Watch(watch) => follow(watch),
        };
        match recipe {
            Recipe::Mirror => follow(self.mirror.next_request(WATCH_WAIT_MS)),
            Recipe::Watch => follow(self.cursor.next_request(WATCH_WAIT_MS)),
            Recipe::Transfer => self.transfer.take().map(RecipeRequest::Commit).unwrap_or_else(|| {
                let wanted = SelectTarget::Keys(ACCOUNTS.map(|key| SelectedKey(key.into())).into());
                RecipeRequest::Read(
                    Query::Select(ConditionalSelect { conditions: Vec::new(), wanted }),
                    reads,
                )
            }),
            Recipe::Cache => RecipeRequest::Commit(
                (0..rng.between(1, 3)).fold(Transaction::new(), |all, _| add_random_cache_step(all, rng)),
            ),
            Recipe::Lock => of_holder(self.contender.draw_lock_request(permits, rng)),
            Recipe::Worker => of_holder(self.worker.draw_worker_request(self.seen_index, rng)),
            Recipe::HotKey(_) => unreachable!("it makes its own calls"),
            Recipe::Snapshot => {
                RecipeRequest::Read(Query::Snapshot(self.reader.draw_next_request(rng).into()), reads)
            }
            Recipe::Read => RecipeRequest::Read(
                Query::Get { key: "reg-0".into() },
                rng.pick(&[Reads::Own, Reads::Within(STALENESS_BOUND)]),
            ),
        }
    }

    /// Checks that the mirror equals the model at its index, and that replaying its updates gives the same map.
    fn check_mirror(&mut self, model: &Model) {
        let view = self.mirror.view().clone();
        assert!(
            view.iter().eq(model.pairs_at(&mirrored_keys(), view.index())),
            "a copy is not the map at {}",
            view.index()
        );
        let reported = self
            .replayed_updates
            .get_or_insert_with(|| view.iter().map(|(key, found)| (key.clone(), found.clone())).collect());
        for change in self.mirror.take_update().into_iter().flat_map(|update| update.changes) {
            let before = match change.now {
                Some(now) => reported.insert(change.key, now),
                None => reported.remove(&change.key),
            };
            assert_eq!(before, change.before, "an update does not go on from the one before");
        }
        assert!(view.iter().eq(reported.iter()), "updates do not add up to the copy at {}", view.index());
    }

    /// Checks that the balances add up to zero, and prepares a transfer between two accounts.
    fn plan_bank_transfer(&mut self, found: &[Option<Versioned>], rng: &mut SimRng) {
        let number = |at: usize| {
            found[at].as_ref().map_or(0, |found| String::from_utf8_lossy(&found.value).parse().unwrap())
        };
        assert_eq!((0..ACCOUNTS.len()).map(number).sum::<i64>(), 0, "money came or went: {found:?}");
        let order = rng.permutation(ACCOUNTS.len());
        let (from, version) = (ACCOUNTS[order[0]], found[order[0]].as_ref().map_or(0, |found| found.version));
        let take = Transaction::new()
            .when(Condition::at(from, version))
            .put(from, (number(order[0]) - 7).to_string());
        self.transfer = Some(take.add(ACCOUNTS[order[1]], 7));
    }
}

fn add_random_cache_step(transaction: Transaction, rng: &mut SimRng) -> Transaction {
    let (key, ttl) =
        (format!("r/cache/{}", rng.below(4)), rng.duration_between(Duration::from_millis(10), TTL));
    match rng.below(8) {
        0 => transaction.clear(Keys::prefix("r/cache/")),
        1 => transaction.replace(key, "no number"),
        2 | 3 => transaction.touch(key, ttl),
        4 | 5 => transaction.add_for(key, 1, ttl),
        _ => transaction.put_for(key, "0", ttl),
    }
}

/// Writes enough adjacent keys that scans skip them as a range in a table, once the cache keys are cleared. With
/// `expires` they live long enough to reach a table, and then expire in a burst.
fn fill_cache_transaction(expires: bool) -> Transaction {
    let keys = (0..20).map(|number| format!("r/cache/many/{number}"));
    keys.fold(
        Transaction::new(),
        |all, key| if expires { all.put_for(key, "0", 3 * TTL) } else { all.put(key, "0") },
    )
}

/// Checks that the events equal the log's changes between two indexes, except for a reported gap.
fn check_watch_events(model: &Model, before: &WatchCursor, until: u64, events: Vec<raftmap::results::Event>) {
    let (mut after, mut reported) = (before.after, Vec::new());
    for event in events {
        match event {
            raftmap::results::Event::Gap { until, .. } => {
                assert!(after < until, "a gap goes back");
                after = until;
            }
            raftmap::results::Event::Changes { index, changes } => {
                reported.push((index, changes.into_iter().map(|change| (change.key, change.now)).collect()));
            }
        }
    }
    let logged = (after + 1..=until).filter_map(|index| {
        let mut changes = model.applied_entry(index).changes.clone();
        changes.retain(|key, _| before.keys.contains(key));
        (!changes.is_empty()).then_some((index, changes))
    });
    assert_eq!(reported, logged.collect::<Vec<_>>(), "a watch differs from the log behind {after}");
}

impl World {
    pub fn start_recipes(&mut self, client_index: usize) {
        self.clients[client_index].recipes = RecipeState::default();
        if self.model.is_some() {
            let tasks = (0..TASKS_PER_CLIENT)
                .filter(|_| self.setup.hot_key.is_some())
                .map(Recipe::HotKey)
                .collect::<Vec<_>>();
            Recipe::STANDARD
                .into_iter()
                .chain(tasks)
                .chain(Feature::Workers.is_in(self.setup.seed).then_some(Recipe::Worker))
                .for_each(|recipe| self.schedule_recipe_call(client_index, recipe));
        }
    }

    fn schedule_recipe_call(&mut self, client_index: usize, recipe: Recipe) {
        let pause = self.clients[client_index]
            .rng
            .duration_between(Duration::from_millis(20), Duration::from_millis(900));
        self.schedule_after(
            pause,
            Event::Recipe(client_index, self.clients[client_index].process_number, recipe),
        );
    }

    /// Issues the next call of a recipe. At the end, watches and mirrors continue until they have reached the index at which
    /// the faults ended.
    pub fn issue_recipe_call(&mut self, client_index: usize, process_number: u64, recipe: Recipe) {
        if let Recipe::HotKey(task) = recipe {
            if self.clients[client_index].process_number == process_number && self.model.is_some() {
                self.issue_increment_step(client_index, task);
            }
            return;
        }
        let goes_on = !self.clients[client_index].stopped
            || matches!(recipe, Recipe::Mirror | Recipe::Watch) && self.does_watcher_lag(client_index);
        if self.clients[client_index].process_number != process_number || self.model.is_none() || !goes_on {
            return;
        }
        self.check_holders();
        let permits = self.lock_permits();
        let stamp = self.read_stamp_for(client_index);
        let (client, sent) = (&mut self.clients[client_index], self.now);
        let deadline = sent + self.setup.load.deadline + Duration::from_millis(WATCH_WAIT_MS.into());
        let fills = recipe == Recipe::Cache && self.setup.tables.is_some() && client.rng.below(8) == 0;
        let asked = if fills {
            RecipeRequest::Commit(fill_cache_transaction(
                Feature::TtlsInTables.is_in(self.setup.seed) && client.rng.below(2) == 0,
            ))
        } else {
            client.recipes.draw_next_request(recipe, permits, &mut client.rng)
        };
        let call = match asked.clone() {
            RecipeRequest::Read(query, reads) => {
                client.machine.start_stamped_read(sent, deadline, query, reads, stamp)
            }
            RecipeRequest::Commit(transaction) => {
                client.machine.start_transaction(sent, deadline, transaction)
            }
        };
        client.recipes.calls_in_flight.insert(
            call,
            RecipeCall { recipe, request: asked, sent_at: sent, seen_index: client.recipes.seen_index },
        );
        self.run_client_outputs(client_index);
    }

    pub fn on_recipe_call_finished(&mut self, client_index: usize, call: CallId, ending: CallOutcome) {
        if self.on_increment_step_finished(client_index, call, &ending) {
            return;
        }
        let Some(open) = self.clients[client_index].recipes.calls_in_flight.remove(&call) else { return };
        self.schedule_recipe_call(client_index, open.recipe);
        let CallOutcome::Done(answer) = ending else {
            return self.clients[client_index].machine.forget_call(self.now, call);
        };
        self.check_read_freshness(&open, answer.index().expect("all of these tell of a state").0);
        *self.checked.entry("answers by model").or_default() += 1;
        self.check_recipe_response(client_index, open, answer);
        self.check_holders();
    }

    /// Checks that a read is as fresh as requested, and no older than what its client had seen.
    fn check_read_freshness(&self, open: &RecipeCall, index: u64) {
        let reads = match &open.request {
            RecipeRequest::Read(Query::Get { .. } | Query::Select(_) | Query::Scan(_), reads) => reads,
            RecipeRequest::Read(Query::Snapshot(request), reads) if request.id().is_none() => reads,
            _ => return,
        };
        assert!(index >= open.seen_index, "{open:?} is answered from {index}");
        let age = match *reads {
            Reads::Newest => Duration::ZERO,
            Reads::Within(age) => age,
            _ => return,
        };
        let due = self.model().visible_index_at(open.sent_at.saturating_sub(age));
        assert!(index >= due, "{open:?} is answered from {index}, and {due} was committed in time");
    }

    fn check_recipe_response(&mut self, client_index: usize, open: RecipeCall, answer: ResponseBody) {
        let sure = self.lease_valid_until(open.sent_at);
        let (Some(model), client) = (&self.model, &mut self.clients[client_index]) else { return };
        let own = &mut client.recipes;
        match (answer, open.request) {
            (ResponseBody::WatchResponse(followed), RecipeRequest::Read(Query::WatchRequest(asked), _))
                if open.recipe == Recipe::Mirror =>
            {
                own.mirror.apply_response(&asked, *followed);
                if own.replayed_updates.is_none() || client.rng.below(2) == 0 {
                    own.check_mirror(model);
                }
            }
            (ResponseBody::WatchResponse(followed), _) if open.recipe == Recipe::Worker => {
                assert!(followed.changes.is_empty(), "a worker was told of {followed:?}");
                if self.now < open.sent_at + Duration::from_millis(WATCH_WAIT_MS.into()) / 2 {
                    self.trace.sometimes("an idle worker was woken for a job");
                }
            }
            (ResponseBody::WatchResponse(followed), _) if open.recipe == Recipe::Lock => {
                let cursor = own.contender.cursor().expect("only a waiter watches");
                let (before, until) = (cursor.clone(), followed.index);
                let events = cursor.apply_response(*followed);
                if own.contender.on_events(&events) {
                    self.trace.sometimes("a waiter was granted its lock");
                }
                check_watch_events(model, &before, until, events);
            }
            (ResponseBody::WatchResponse(followed), _) => {
                let (before, until) = (own.cursor.clone(), followed.index);
                check_watch_events(model, &before, until, own.cursor.apply_response(*followed));
            }
            (ResponseBody::Selected { index, selected: SelectResult::Values(found) }, _) => {
                assert_eq!(found, ACCOUNTS.map(|key| model.value_at(key.as_bytes(), index.0).cloned()));
                own.plan_bank_transfer(&found, &mut client.rng);
            }
            (
                ResponseBody::Snapshot { index, response },
                RecipeRequest::Read(Query::Snapshot(request), _),
            ) => {
                let reached = own.reader.check_response(model, &request, index, response);
                reached.into_iter().for_each(|mark| self.trace.sometimes(mark));
            }
            (ResponseBody::Got { index, found }, _) => {
                assert_eq!(found.as_ref(), model.value_at(b"reg-0", index.0))
            }
            (ResponseBody::Transacted { index, result }, RecipeRequest::Commit(asked)) => {
                assert_eq!(
                    model.applied_entry(index.0).outcome,
                    Some(ApplyOutcome::Transacted { at: index, result })
                );
                match open.recipe {
                    Recipe::Lock => own.contender.on_committed(&asked, result.ok(), sure),
                    Recipe::Worker => own.worker.on_committed(&asked, result.ok(), sure),
                    _ => {}
                }
            }
            other => panic!("an answer to another question: {other:?}"),
        }
    }

    /// When a lease renewed at `sent` ends in the world's time, for a holder whose clock is 5 % slower than the fastest node's.
    /// If clocks jump, the lease ends at once, because only the fencing token is reliable.
    fn lease_valid_until(&self, sent: Duration) -> Duration {
        let fastest = self.setup.clock_rates.iter().max().copied().unwrap_or(1_000) as u32;
        let own = if self.setup.faults.clock_jump {
            Duration::ZERO
        } else {
            lease_valid_until(Duration::ZERO, TTL)
        };
        sent + own * 1_000 / (fastest * 95 / 100)
    }

    /// The number of clients that may hold the lock at once: one in most worlds, and two (a semaphore) in the others.
    fn lock_permits(&self) -> u16 {
        if Feature::Semaphore.is_in(self.setup.seed) { 2 } else { 1 }
    }

    /// Checks that no lease ends while its holder relies on it, and that the lock has no more holders than permits.
    fn check_holders(&mut self) {
        let Some(model) = &self.model else { return };
        let holders =
            self.clients.iter().filter(|client| client.recipes.contender.check(model, self.now)).count();
        assert!(holders <= self.lock_permits().into(), "{holders} clients hold the lock at {:?}", self.now);
        let marks =
            ["a client held the lock with a valid lease", "a client held a second permit with a valid lease"];
        marks.into_iter().take(holders).for_each(|mark| self.trace.sometimes(mark));

        if self.clients.iter().filter(|client| client.recipes.worker.check(model, self.now)).count() > 0 {
            self.trace.sometimes("a worker held a job with a valid lease");
        }
    }

    fn model(&self) -> &Model {
        self.model.as_ref().expect("clients build with the map")
    }

    fn does_watcher_lag(&self, client_index: usize) -> bool {
        let (Some(model), Some(calm), own) =
            (&self.model, self.fault_schedule.ended_at, &self.clients[client_index].recipes)
        else {
            return false;
        };
        own.mirror.view().index().min(own.cursor.after) < model.visible_index_at(calm)
    }

    /// Checks at the end that no watch or mirror lags, and that every key with a TTL has expired.
    pub fn check_watchers_caught_up(&self) -> Result<(), String> {
        match (0..self.clients.len()).find(|at| self.does_watcher_lag(*at)) {
            Some(at) => Err(format!("client {at} follows, and lags")),
            None if self.model.as_ref().is_some_and(Model::has_ttls) => Err("keys outlive their time".into()),
            None => Ok(()),
        }
    }
}
