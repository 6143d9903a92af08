//! A simple model of the map that replays the committed log and keeps every state. Responses about transactions, TTLs and
//! changes are checked against it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::kv::{
    AbortReason, Aborted, Command, Condition, Keys, LimitError, Limits, LogTime, Outcome, Owner, PAGE_PAIRS,
    Proposal, Reply, Request, RequestId, Scan, SessionError, SessionId, StateMachine, Step, Transact,
    Transacted, Transaction, Versioned, Write,
};
use raftmap::storage::types::{Entry, Index};

use crate::shadow::{Mark, marks, proposals};

#[path = "../../../src/kv/tests/naive.rs"]
#[expect(dead_code, reason = "this model is never restored from a snapshot")]
mod naive;

/// The result of applying one entry.
#[derive(Debug)]
pub struct Applied {
    pub outcome: Option<Outcome>,
    /// The keys that it changed, with their new values.
    pub changes: BTreeMap<Bytes, Option<Versioned>>,
}

/// See the module's description.
pub struct Model {
    naive: naive::Model,
    limits: Limits,
    /// Proposals that may still be committed.
    written: BTreeMap<(u64, Mark), Proposal>,
    /// From index 1 on.
    log: Vec<Applied>,
    /// From index 1 on: since when a linearizable read must see each entry.
    due: Vec<Duration>,
    /// The entries that changed each key.
    changed: BTreeMap<Bytes, Vec<u64>>,
    /// The keys that exist.
    present: Vec<Bytes>,
}

impl Model {
    pub fn new(limits: Limits) -> Self {
        let (written, changed) = (BTreeMap::new(), BTreeMap::new());
        Self {
            naive: naive::Model::default(),
            limits,
            written,
            log: Vec::new(),
            due: Vec::new(),
            changed,
            present: Vec::new(),
        }
    }

    pub fn written(&mut self, entries: &[Entry]) {
        for entry in entries {
            let places = marks(entry).map(|(index, mark)| (index.0, mark));
            self.written.extend(places.zip(proposals(entry, &self.limits)));
        }
    }

    pub fn catch_up(&mut self, committed: &[Mark]) {
        for mark in &committed[self.log.len()..] {
            let index = self.index() + 1;
            let outcome = self
                .written
                .remove(&(index, *mark))
                .map(|proposal| self.naive.apply(&self.limits, &proposal));
            self.naive.index = index;
            let changes = self.changes(index);
            changes.keys().for_each(|key| self.changed.entry(key.clone()).or_default().push(index));
            self.log.push(Applied { outcome, changes });
        }
    }

    /// Computed by comparing states, so that no code is shared with the map's change tracking.
    fn changes(&mut self, index: u64) -> BTreeMap<Bytes, Option<Versioned>> {
        let pairs = &self.naive.pairs;
        let gone = self.present.extract_if(.., |key| !pairs.contains_key(&key[..]));
        let mut changes: BTreeMap<_, _> = gone.map(|key| (key, None)).collect();
        for (key, (value, version)) in pairs.iter().filter(|(_, (_, version))| *version == index) {
            let key = Bytes::from(key.clone());
            if !self.present.contains(&key) {
                self.present.push(key.clone());
            }
            changes.insert(key, Some(Versioned { value: value.clone().into(), version: *version }));
        }
        changes
    }

    /// The last entry that is committed.
    pub fn index(&self) -> u64 {
        self.log.len() as u64
    }

    pub fn entry(&self, index: u64) -> &Applied {
        self.log
            .get(index as usize - 1)
            .unwrap_or_else(|| panic!("entry {index} is in a response, and is not committed"))
    }

    pub fn get(&self, key: &[u8], index: u64) -> Option<&Versioned> {
        let changed = self.changed.get(key)?;
        let latest = changed[..changed.partition_point(|at| *at <= index)].last()?;
        self.entry(*latest).changes[key].as_ref()
    }

    pub fn pairs(&self, keys: &Keys, index: u64) -> Vec<(&Bytes, &Versioned)> {
        let within = self.changed.keys().filter(|key| keys.contains(key));
        within.filter_map(|key| Some((key, self.get(key, index)?))).collect()
    }

    /// From now on, a linearizable read must see the entries up to `index`.
    pub fn make_due(&mut self, now: Duration, index: u64) {
        self.due.resize(self.due.len().max(index as usize), now);
    }

    /// The last entry that was due before then.
    pub fn index_at(&self, time: Duration) -> u64 {
        self.due.partition_point(|since| *since < time) as u64
    }

    /// The map holds what the model does.
    pub fn check(&self, map: &StateMachine) {
        let found = map.scan(&Scan::prefix("")).unwrap().pairs;
        let found = found.iter().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.version)));
        assert!(found.eq(self.naive.pairs.clone()), "the map differs from its model");
    }

    /// Whether there are keys that go by themselves.
    pub fn has_lives(&self) -> bool {
        !self.naive.expiries.is_empty()
    }
}

fn refused(reason: SessionError) -> Outcome {
    Outcome::Refused { reason }
}

fn executed(at: u64, reply: Reply) -> Outcome {
    Outcome::Executed { at: Index(at), reply }
}

fn duplicate(at: u64, reply: Reply) -> Outcome {
    Outcome::Duplicate { at: Index(at), reply }
}
