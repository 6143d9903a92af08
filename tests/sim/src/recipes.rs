//! Watches, mirrors, transactions and locks, run through the same client as its plain calls. Each response is checked against
//! the model at the response's index.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::clerk::lease::queue::{LeasedKey, QueueState, WaitQueue, lease_valid_until};
use raftmap::clerk::machine::{CallId, CallOutcome};
use raftmap::clerk::watch::cursor::{Cursor, MirrorState};
use raftmap::kv::{Outcome, Select, Selected, Wanted, WantedKey, WatchRequest};
use raftmap::wire::client::{Answer, Query};
use raftmap::{Condition, Keys, Reads, Transacted, Transaction, Versioned};

use crate::dice::Dice;
use crate::hot_key::{HotKey, TASKS};
use crate::model::Model;
use crate::snapshot_reader::SnapshotReader;
use crate::world::{Event, World};

const ACCOUNTS: [&str; 3] = ["r/bank/a", "r/bank/b", "r/bank/c"];
const TTL: Duration = Duration::from_millis(600);
const WITHIN: Duration = Duration::from_millis(300);
const WAIT_MS: u32 = 250;

/// One activity of a client, with one call in flight at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipe {
    Follow,
    Watch,
    Transfer,
    Cache,
    Lock,
    Read,
    Snapshot,
    /// One of the tasks on a hot key.
    HotKey(u8),
}

impl Recipe {
    const USUAL: [Self; 7] =
        [Self::Follow, Self::Watch, Self::Transfer, Self::Cache, Self::Lock, Self::Read, Self::Snapshot];

    /// For the trace. The tasks on a hot key share the last number.
    pub fn number(self) -> usize {
        Self::USUAL.iter().take_while(|other| **other != self).count()
    }
}

#[derive(Clone, Debug)]
enum Asked {
    Read(Query, Reads),
    Commit(Transaction),
}

/// A call under way.
#[derive(Debug)]
struct Open {
    recipe: Recipe,
    asked: Asked,
    sent: Duration,
    /// The highest index that the client had seen by then.
    seen: u64,
}

/// A client's entry in the lock's queue.
#[derive(Debug)]
struct Standing {
    place: LeasedKey,
    sure_until: Duration,
    holds: bool,
}

/// The state of one client's recipes.
#[derive(Debug)]
pub struct Recipes {
    open: BTreeMap<CallId, Open>,
    mirror: MirrorState,
    /// The map that results from replaying the updates of `mirror`.
    told: Option<BTreeMap<Bytes, Versioned>>,
    cursor: Cursor,
    /// The next transaction to commit, based on the last read.
    transfer: Option<Transaction>,
    standing: Option<Standing>,
    reader: SnapshotReader,
    pub hot_key: HotKey,
    /// Kept apart from what the clerk remembers.
    pub seen: u64,
}

/// The recipes' keys, and the registers of plain calls.
fn followed() -> Keys {
    Keys::prefix("r")
}

/// Joins the line only as a holder.
fn take_free(permits: u32) -> Transaction {
    line().join_transaction(b"", TTL).when(line().free_permit_condition(permits))
}

fn line() -> WaitQueue {
    WaitQueue::for_lock(b"r/lock")
}

impl Default for Recipes {
    fn default() -> Self {
        let (mirror, cursor) = (MirrorState::new(followed()), Cursor { keys: Keys::prefix("r/"), after: 0 });
        Self {
            open: BTreeMap::new(),
            mirror,
            told: None,
            cursor,
            transfer: None,
            standing: None,
            reader: SnapshotReader::default(),
            hot_key: HotKey::default(),
            seen: 0,
        }
    }
}

impl Recipes {
    pub fn is_quiet(&self) -> bool {
        self.open.is_empty() && self.hot_key.is_quiet()
    }

    fn next(&mut self, recipe: Recipe, permits: u32, dice: &mut Dice) -> Asked {
        let reads = dice.pick(&[Reads::Newest, Reads::Own]);
        let follow = |follow: WatchRequest| Asked::Read(Query::WatchRequest(follow.into()), reads);
        match recipe {
            Recipe::Follow => follow(self.mirror.next_request(WAIT_MS)),
            Recipe::Watch => follow(self.cursor.next_request(WAIT_MS)),
            Recipe::Transfer => self.transfer.take().map(Asked::Commit).unwrap_or_else(|| {
                let wanted = Wanted::Keys(ACCOUNTS.map(|key| WantedKey(key.into())).into());
                Asked::Read(Query::Select(Select { conditions: Vec::new(), wanted }), reads)
            }),
            Recipe::Cache => {
                Asked::Commit((0..dice.between(1, 3)).fold(Transaction::new(), |all, _| cache(all, dice)))
            }
            Recipe::Lock => match (&self.standing, dice.below(8)) {
                (None, 0..3) => Asked::Commit(take_free(permits)),
                (None, _) => Asked::Commit(line().join_transaction(b"", TTL)),
                (Some(Standing { place, holds: true, .. }), 0) => {
                    let leave = place.removal_transaction();
                    self.standing = None;
                    Asked::Commit(leave)
                }
                (Some(Standing { place, holds: false, .. }), 0..4) => {
                    Asked::Read(Query::Scan(line().scan_up_to(place)), Reads::Newest)
                }
                (Some(Standing { place, .. }), _) => {
                    Asked::Commit(place.add_renewal(Transaction::new(), TTL))
                }
            },
            Recipe::HotKey(_) => unreachable!("it makes its own calls"),
            Recipe::Snapshot => Asked::Read(Query::Snapshot(self.reader.next(dice).into()), reads),
            Recipe::Read => Asked::Read(
                Query::Get { key: "reg-0".into() },
                dice.pick(&[Reads::Own, Reads::Within(WITHIN)]),
            ),
        }
    }

    /// The copy is the map at its index, and so is the sum of its updates.
    fn check_mirror(&mut self, model: &Model) {
        let view = self.mirror.view().clone();
        assert!(
            view.iter().eq(model.pairs(&followed(), view.index())),
            "a copy is not the map at {}",
            view.index()
        );
        let told = self
            .told
            .get_or_insert_with(|| view.iter().map(|(key, found)| (key.clone(), found.clone())).collect());
        for change in self.mirror.take_update().into_iter().flat_map(|update| update.changes) {
            let before = match change.now {
                Some(now) => told.insert(change.key, now),
                None => told.remove(&change.key),
            };
            assert_eq!(before, change.before, "an update does not go on from the one before");
        }
        assert!(view.iter().eq(told.iter()), "updates do not add up to the copy at {}", view.index());
    }

    /// Money only moves.
    fn plan_transfer(&mut self, found: &[Option<Versioned>], dice: &mut Dice) {
        let number = |at: usize| {
            found[at].as_ref().map_or(0, |found| String::from_utf8_lossy(&found.value).parse().unwrap())
        };
        assert_eq!((0..ACCOUNTS.len()).map(number).sum::<i64>(), 0, "money came or went: {found:?}");
        let order = dice.shuffled(ACCOUNTS.len());
        let (from, version) = (ACCOUNTS[order[0]], found[order[0]].as_ref().map_or(0, |found| found.version));
        let take = Transaction::new()
            .when(Condition::at(from, version))
            .put(from, (number(order[0]) - 7).to_string());
        self.transfer = Some(take.add(ACCOUNTS[order[1]], 7));
    }
}

fn cache(transaction: Transaction, dice: &mut Dice) -> Transaction {
    let (key, life) = (format!("r/cache/{}", dice.below(4)), dice.time(Duration::from_millis(10), TTL));
    match dice.below(8) {
        0 => transaction.clear(Keys::prefix("r/cache/")),
        1 => transaction.replace(key, "no number"),
        2 | 3 => transaction.touch(key, life),
        4 | 5 => transaction.add_for(key, 1, life),
        _ => transaction.put_for(key, "0", life),
    }
}

/// Enough adjacent keys that scans skip them in a table once the cache keys are cleared.
fn fill_cache() -> Transaction {
    (0..20).fold(Transaction::new(), |all, number| all.put(format!("r/cache/many/{number}"), "0"))
}

/// The events equal the log's changes between two indexes, except for a reported gap.
fn check_events(model: &Model, before: &Cursor, until: u64, events: Vec<raftmap::Event>) {
    let (mut after, mut told) = (before.after, Vec::new());
    for event in events {
        match event {
            raftmap::Event::Gap { until, .. } => {
                assert!(after < until, "a gap goes back");
                after = until;
            }
            raftmap::Event::Changes { index, changes } => {
                told.push((index, changes.into_iter().map(|change| (change.key, change.now)).collect()));
            }
        }
    }
    let logged = (after + 1..=until).filter_map(|index| {
        let mut changes = model.entry(index).changes.clone();
        changes.retain(|key, _| before.keys.contains(key));
        (!changes.is_empty()).then_some((index, changes))
    });
    assert_eq!(told, logged.collect::<Vec<_>>(), "a watch differs from the log behind {after}");
}

impl World {
    pub fn begin_recipes(&mut self, at: usize) {
        self.clients[at].recipes = Recipes::default();
        if self.model.is_some() {
            let tasks =
                (0..TASKS).filter(|_| self.setup.hot_key.is_some()).map(Recipe::HotKey).collect::<Vec<_>>();
            Recipe::USUAL.into_iter().chain(tasks).for_each(|recipe| self.cook_later(at, recipe));
        }
    }

    fn cook_later(&mut self, at: usize, recipe: Recipe) {
        let pause = self.clients[at].dice.time(Duration::from_millis(20), Duration::from_millis(900));
        self.after(pause, Event::Recipe(at, self.clients[at].lives, recipe));
    }

    /// Issues the next call of a recipe. At the end, watches and mirrors continue until they have reached the index at which
    /// the faults ended.
    pub fn cook(&mut self, at: usize, life: u64, recipe: Recipe) {
        if let Recipe::HotKey(task) = recipe {
            if self.clients[at].lives == life && self.model.is_some() {
                self.increment(at, task);
            }
            return;
        }
        let goes_on =
            !self.clients[at].stopped || matches!(recipe, Recipe::Follow | Recipe::Watch) && self.lags(at);
        if self.clients[at].lives != life || self.model.is_none() || !goes_on {
            return;
        }
        self.check_holders();
        let permits = self.holders_max();
        let (client, sent) = (&mut self.clients[at], self.now);
        let deadline = sent + self.setup.load.deadline + Duration::from_millis(WAIT_MS.into());
        let fills = recipe == Recipe::Cache && self.setup.tables.is_some() && client.dice.below(8) == 0;
        let asked = if fills {
            Asked::Commit(fill_cache())
        } else {
            client.recipes.next(recipe, permits, &mut client.dice)
        };
        let call = match asked.clone() {
            Asked::Read(query, reads) => client.machine.start_read(sent, deadline, query, reads),
            Asked::Commit(transaction) => client.machine.start_transaction(sent, deadline, transaction),
        };
        client.recipes.open.insert(call, Open { recipe, asked, sent, seen: client.recipes.seen });
        self.client_acts(at);
    }

    pub fn cooked(&mut self, at: usize, call: CallId, ending: CallOutcome) {
        if self.incremented(at, call, &ending) {
            return;
        }
        let Some(open) = self.clients[at].recipes.open.remove(&call) else { return };
        self.cook_later(at, open.recipe);
        let CallOutcome::Done(answer) = ending else {
            return self.clients[at].machine.forget_call(self.now, call);
        };
        self.check_age(&open, answer.index().expect("all of these tell of a state").0);
        *self.checked.entry("answers by model").or_default() += 1;
        self.take_answer(at, open, answer);
        self.check_holders();
    }

    /// A read is as new as it was asked to be.
    fn check_age(&self, open: &Open, index: u64) {
        let reads = match &open.asked {
            Asked::Read(Query::Get { .. } | Query::Select(_) | Query::Scan(_), reads) => reads,
            Asked::Read(Query::Snapshot(request), reads) if request.id().is_none() => reads,
            _ => return,
        };
        assert!(index >= open.seen, "{open:?} is answered from {index}");
        let age = match *reads {
            Reads::Newest => Duration::ZERO,
            Reads::Within(age) => age,
            _ => return,
        };
        let due = self.model().index_at(open.sent.saturating_sub(age));
        assert!(index >= due, "{open:?} is answered from {index}, and {due} was committed in time");
    }

    fn take_answer(&mut self, at: usize, open: Open, answer: Answer) {
        let (sure, permits) = (self.sure_until(open.sent), self.holders_max());
        let (Some(model), client) = (&self.model, &mut self.clients[at]) else { return };
        let own = &mut client.recipes;
        match (answer, open.asked) {
            (Answer::WatchResponse(followed), Asked::Read(Query::WatchRequest(asked), _))
                if open.recipe == Recipe::Follow =>
            {
                own.mirror.apply_response(&asked, *followed);
                if own.told.is_none() || client.dice.below(2) == 0 {
                    own.check_mirror(model);
                }
            }
            (Answer::WatchResponse(followed), _) => {
                let (before, until) = (own.cursor.clone(), followed.index);
                check_events(model, &before, until, own.cursor.apply_response(*followed));
            }
            (Answer::Selected { index, selected: Selected::Values(found) }, _) => {
                assert_eq!(found, ACCOUNTS.map(|key| model.get(key.as_bytes(), index.0).cloned()));
                own.plan_transfer(&found, &mut client.dice);
            }
            (Answer::Snapshot { index, response }, Asked::Read(Query::Snapshot(request), _)) => {
                let reached = own.reader.take(model, &request, index, response);
                reached.into_iter().for_each(|mark| self.trace.sometimes(mark));
            }
            (Answer::Got { index, found }, _) => assert_eq!(found.as_ref(), model.get(b"reg-0", index.0)),
            (Answer::Page { page, .. }, _) => {
                own.standing = own.standing.take().and_then(|standing| {
                    match standing.place.queue_state(&page, permits) {
                        QueueState::Gone => None,
                        turn => Some(Standing { holds: turn == QueueState::Holds, ..standing }),
                    }
                });
            }
            (Answer::Transacted { index, result }, Asked::Commit(asked)) => {
                assert_eq!(model.entry(index.0).outcome, Some(Outcome::Transacted { at: index, result }));
                match result {
                    _ if open.recipe != Recipe::Lock => {}
                    Ok(Transacted::Done { version, .. }) if asked == line().join_transaction(b"", TTL) => {
                        own.standing = Some(Standing {
                            place: line().entry_at_version(version),
                            sure_until: sure,
                            holds: false,
                        });
                    }
                    Ok(Transacted::Done { version, .. }) if asked == take_free(permits) => {
                        own.standing = Some(Standing {
                            place: line().entry_at_version(version),
                            sure_until: sure,
                            holds: true,
                        });
                    }
                    Ok(Transacted::Done { .. }) => {
                        own.standing.iter_mut().for_each(|standing| standing.sure_until = sure)
                    }
                    Ok(Transacted::Unmet { .. }) | Err(_) => own.standing = None,
                }
            }
            other => panic!("an answer to another question: {other:?}"),
        }
    }

    /// In the world's time, for a holder whose clock is 5 % slower than the fastest node's. If clocks jump, only the fencing
    /// token is reliable.
    fn sure_until(&self, sent: Duration) -> Duration {
        let fastest = self.setup.clocks.iter().max().copied().unwrap_or(1_000) as u32;
        let own =
            if self.setup.faults.leap { Duration::ZERO } else { lease_valid_until(Duration::ZERO, TTL) };
        sent + own * 1_000 / (fastest * 95 / 100)
    }

    /// How many may hold at once: in most worlds the line is a lock's.
    fn holders_max(&self) -> u32 {
        if self.setup.seed.is_multiple_of(5) { 2 } else { 1 }
    }

    /// No key expires while its holder relies on it, and every holder is within the first `permits` of the queue.
    fn check_holders(&mut self) {
        let Some(model) = &self.model else { return };
        let standings = self.clients.iter().filter_map(|client| client.recipes.standing.as_ref());
        for standing in standings.filter(|standing| self.now < standing.sure_until) {
            let key = &standing.place.key;
            assert!(model.get(key, model.index()).is_some(), "{standing:?} has gone at {:?}", self.now);
            if standing.holds {
                let ahead = model.pairs(&line().keys(), model.index()).partition_point(|pair| pair.0 < key);
                assert!(ahead < self.holders_max() as usize, "{standing:?} holds behind {ahead} others");
                if ahead > 0 {
                    self.trace.sometimes("a client was sure of a second permit");
                }
                self.trace.sometimes("a client was sure of the lock");
            }
        }
    }

    fn model(&self) -> &Model {
        self.model.as_ref().expect("clients build with the map")
    }

    fn lags(&self, at: usize) -> bool {
        let (Some(model), Some(calm), own) = (&self.model, self.calm, &self.clients[at].recipes) else {
            return false;
        };
        own.mirror.view().index().min(own.cursor.after) < model.index_at(calm)
    }

    /// At the end no watch or mirror lags, and no key outlives its TTL.
    pub fn followers_have_all(&self) -> Result<(), String> {
        match (0..self.clients.len()).find(|at| self.lags(*at)) {
            Some(at) => Err(format!("client {at} follows, and lags")),
            None if self.model.as_ref().is_some_and(Model::has_lives) => {
                Err("keys outlive their time".into())
            }
            None => Ok(()),
        }
    }
}
