//! A steady load of new keys, overwrites and reads, and the record of how each call has ended.
//!
//! Each write has a number, which is also at the start of its value. Only one writer writes a key, so the numbers of a key rise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use raftmap::clerk::DEFAULT_DEADLINE;
use raftmap::{Clerk, Error};
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::{Result, ScriptError, SetupContext};

pub(super) const VALUE_BYTES: usize = 8_000;
/// The keys that exist before the load begins. They take 12 MB.
const FIRST_KEYS: u64 = 1_500;
const WRITERS: u64 = 4;
const READERS: u64 = 2;
/// The pause after each call. The writers then store up to 1.6 MB a second.
const CALL_PAUSE: Duration = Duration::from_millis(20);
/// A call that has not ended after twice its deadline hangs.
const HANG_TIME: Duration = DEFAULT_DEADLINE.saturating_mul(2);

/// A write that has ended.
#[derive(Clone, Debug)]
pub(super) struct EndedWrite {
    pub(super) began: Instant,
    pub(super) took: Duration,
    pub(super) is_new_key: bool,
    /// The error's message, or `None` if the write was acknowledged.
    pub(super) failure: Option<String>,
}

/// The writes whose value a key may have.
#[derive(Clone, Debug, Default)]
struct KeyHistory {
    /// The latest write that was acknowledged.
    acked: Option<u64>,
    /// The writes that are under way, or whose outcome is unknown.
    in_doubt: BTreeSet<u64>,
}

/// What the clients have seen so far.
#[derive(Debug, Default)]
pub(super) struct CallRecord {
    keys: BTreeMap<u64, KeyHistory>,
    next_number: u64,
    /// In the order of their ends.
    pub(super) writes: Vec<EndedWrite>,
    pub(super) reads: u64,
    /// What no full disk excuses: reads that have failed or were wrong, and calls that have hung.
    pub(super) violations: Vec<String>,
}

/// The clients. They end when this is dropped.
pub(super) struct Load {
    client: Client,
    tasks: JoinSet<()>,
}

#[derive(Clone)]
struct Client {
    clerk: Clerk,
    record: Arc<Mutex<CallRecord>>,
    /// Each call of the load holds this for reading.
    calls: Arc<RwLock<()>>,
}

impl Load {
    /// Stores the first keys, and starts the clients.
    pub(super) async fn start(clerk: &Clerk) -> Result<Self> {
        let mut record = CallRecord { next_number: FIRST_KEYS, ..CallRecord::default() };
        for first in (0..FIRST_KEYS).step_by(50) {
            let pairs = (first..first + 50).map(|number| (key_name(number), value(number)));
            clerk.put_many(pairs).await.or_broken("storing the first keys")?;
        }
        for number in 0..FIRST_KEYS {
            record.keys.entry(number).or_default().acked = Some(number);
        }

        let clerk = clerk.with_deadline(DEFAULT_DEADLINE);
        let client = Client { clerk, record: Arc::new(Mutex::new(record)), calls: Arc::default() };
        let mut tasks = JoinSet::new();
        for writer in 0..WRITERS {
            tasks.spawn(client.clone().keep_writing(writer));
        }
        for reader in 0..READERS {
            tasks.spawn(client.clone().keep_reading(reader));
        }
        Ok(Self { client, tasks })
    }

    pub(super) fn record(&self) -> MutexGuard<'_, CallRecord> {
        self.client.record()
    }

    /// Waits for the calls that are under way. No further call begins until the result is dropped.
    pub(super) async fn pause(&self) -> impl Sized + '_ {
        self.client.calls.write().await
    }

    /// Ends the load, and reads every key that was ever written.
    pub(super) async fn stop_and_read_back(&mut self) -> Result<()> {
        let paused = self.client.calls.write().await;
        self.tasks.shutdown().await;
        drop(paused);

        let keys = Vec::from_iter(self.record().keys.keys().copied());
        for some in keys.chunks(32) {
            for &key in some {
                let client = self.client.clone();
                self.tasks.spawn(async move { client.read(key).await });
            }
            while self.tasks.join_next().await.is_some() {}
            self.check_no_violation()?;
        }
        Ok(())
    }

    pub(super) fn check_no_violation(&self) -> Result<()> {
        match self.record().violations.as_slice() {
            [] => Ok(()),
            all @ [first, ..] => {
                Err(ScriptError::CheckFailed(format!("{first} (the first of {})", all.len())))
            }
        }
    }
}

impl Client {
    fn record(&self) -> MutexGuard<'_, CallRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes a new key and one of the first keys in turn.
    async fn keep_writing(self, writer: u64) {
        for old_key in (writer..FIRST_KEYS).step_by(WRITERS as usize).cycle() {
            for key in [None, Some(old_key)] {
                let call = self.calls.read().await;
                self.write(key).await;
                drop(call);
                sleep(CALL_PAUSE).await;
            }
        }
    }

    async fn keep_reading(self, reader: u64) {
        for round in 0..=u64::MAX {
            let call = self.calls.read().await;
            self.read((reader + round * 37) % FIRST_KEYS).await;
            drop(call);
            sleep(CALL_PAUSE).await;
        }
    }

    /// Overwrites `old_key`, or with `None` writes a new key.
    async fn write(&self, old_key: Option<u64>) {
        let (key, number) = {
            let mut record = self.record();
            let number = record.next_number;
            record.next_number += 1;
            let key = old_key.unwrap_or(number);
            record.keys.entry(key).or_default().in_doubt.insert(number);
            (key, number)
        };

        let began = Instant::now();
        let outcome = timeout(HANG_TIME, self.clerk.put(key_name(key), value(number))).await;

        let mut record = self.record();
        let Ok(outcome) = outcome else { return record.violations.push("a write hangs".into()) };
        let history = record.keys.entry(key).or_default();
        if !matches!(outcome, Err(Error::Unknown(_))) {
            history.in_doubt.remove(&number);
        }
        if outcome.is_ok() {
            history.acked = Some(number);
        }

        let failure = outcome.err().map(|error| raftmap::chain(&error));
        record.writes.push(EndedWrite {
            began,
            took: began.elapsed(),
            is_new_key: old_key.is_none(),
            failure,
        });
    }

    /// Reads `key`, and records a violation unless it has a value that its writes allow.
    async fn read(&self, key: u64) {
        let before = self.record().keys[&key].clone();
        let outcome = timeout(HANG_TIME, self.clerk.get(key_name(key))).await;

        let mut record = self.record();
        record.reads += 1;
        let found = match outcome {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return record.violations.push(format!("a read fails: {error}")),
            Err(_) => return record.violations.push("a read hangs".into()),
        };

        // A writer comes back to a key only after all its other keys, so at most one write of this key has begun meanwhile.
        let may_have_written = |history: &KeyHistory| {
            let mut numbers = history.acked.iter().chain(&history.in_doubt);
            match &found {
                Some(found) => numbers.any(|number| found.value == value(*number)),
                None => history.acked.is_none(),
            }
        };
        if !may_have_written(&before) && !may_have_written(&record.keys[&key]) {
            let start = found.map(|found| found.value.slice(..found.value.len().min(10)));
            record
                .violations
                .push(format!("{} has {start:?}, after these writes: {before:?}", key_name(key)));
        }
    }
}

fn key_name(key: u64) -> String {
    format!("key-{key:06}")
}

fn value(number: u64) -> String {
    format!("{number:010}{}", support::noise(number, VALUE_BYTES - 10))
}
