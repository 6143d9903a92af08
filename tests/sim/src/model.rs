//! A simple model of the map that replays the committed log and keeps every state. Responses about transactions, TTLs and
//! changes are checked against it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap::kv::*;
use raftmap::storage::types::{Entry, Index};

use crate::shadow::{EntryFingerprint, fingerprints, proposals};

#[path = "../../../src/kv/tests/naive/mod.rs"]
#[expect(dead_code, reason = "this model is never restored from a snapshot")]
mod naive;

/// The result of applying one entry.
#[derive(Debug)]
pub struct AppliedEntry {
    pub outcome: Option<ApplyOutcome>,
    /// The keys that the entry changed, with their new values.
    pub changes: BTreeMap<Bytes, Option<Versioned>>,
    /// The log time at which each TTL ends after the entry.
    pub ttl_ends: Arc<BTreeMap<Vec<u8>, u64>>,
}

/// The reference model: the map's state at every committed index.
pub struct Model {
    naive: naive::Model,
    limits: Limits,
    /// Proposals that may still be committed.
    uncommitted: BTreeMap<(u64, EntryFingerprint), Proposal>,
    /// The result of each committed entry, from index 1.
    log: Vec<AppliedEntry>,
    /// For each entry from index 1: the time since which a linearizable read must see it.
    visible_since: Vec<Duration>,
    /// The indexes of the entries that changed each key.
    change_indexes: BTreeMap<Bytes, Vec<u64>>,
    present_keys: Vec<Bytes>,
    /// The highest log time in an entry, or that a leader has taken for the present.
    pub highest_present: u64,
}

impl Model {
    pub fn new(limits: Limits) -> Self {
        let (written, changed) = (BTreeMap::new(), BTreeMap::new());
        Self {
            naive: naive::Model::default(),
            limits,
            uncommitted: written,
            log: Vec::new(),
            visible_since: Vec::new(),
            change_indexes: changed,
            present_keys: Vec::new(),
            highest_present: 0,
        }
    }

    pub fn record_written(&mut self, entries: &[Entry]) {
        for entry in entries {
            let places = fingerprints(entry).map(|(index, mark)| (index.0, mark));
            self.uncommitted.extend(places.zip(proposals(entry, &self.limits)));
        }
    }

    pub fn apply_committed(&mut self, committed: &[EntryFingerprint]) {
        for mark in &committed[self.log.len()..] {
            let index = self.last_index() + 1;
            let outcome = self
                .uncommitted
                .remove(&(index, *mark))
                .map(|proposal| self.naive.apply(&self.limits, &proposal));
            self.naive.index = index;
            let changes = self.diff_changes(index);
            changes.keys().for_each(|key| self.change_indexes.entry(key.clone()).or_default().push(index));
            let unchanged =
                self.log.last().map(|last| &last.ttl_ends).filter(|ends| ***ends == self.naive.expiries);
            let ttl_ends = unchanged.cloned().unwrap_or_else(|| Arc::new(self.naive.expiries.clone()));
            self.highest_present = self.highest_present.max(self.naive.time);
            self.log.push(AppliedEntry { outcome, changes, ttl_ends });
        }
    }

    /// The changes of the entry at `index`. States are compared, so that no code is shared with the map's change tracking.
    fn diff_changes(&mut self, index: u64) -> BTreeMap<Bytes, Option<Versioned>> {
        let mut pairs = self.naive.pairs.clone();
        let contenders = self.naive.property.contenders.iter();
        pairs.extend(contenders.map(|(key, place)| (key.to_vec(), (place.value(), place.version))));
        let gone = self.present_keys.extract_if(.., |key| !pairs.contains_key(&key[..]));
        let mut changes: BTreeMap<_, _> = gone.map(|key| (key, None)).collect();
        for (key, (value, version)) in pairs.iter().filter(|(_, (_, version))| *version == index) {
            let key = Bytes::from(key.clone());
            if !self.present_keys.contains(&key) {
                self.present_keys.push(key.clone());
            }
            changes.insert(key, Some(Versioned { value: value.clone().into(), version: *version }));
        }
        changes
    }

    /// The index of the last committed entry.
    pub fn last_index(&self) -> u64 {
        self.log.len() as u64
    }

    pub fn applied_entry(&self, index: u64) -> &AppliedEntry {
        self.log
            .get(index as usize - 1)
            .unwrap_or_else(|| panic!("entry {index} is in a response, and is not committed"))
    }

    pub fn value_at(&self, key: &[u8], index: u64) -> Option<&Versioned> {
        let changed = self.change_indexes.get(key)?;
        let latest = changed[..changed.partition_point(|at| *at <= index)].last()?;
        self.applied_entry(*latest).changes[key].as_ref()
    }

    pub fn pairs_at(&self, keys: &Keys, index: u64) -> Vec<(&Bytes, &Versioned)> {
        let within = self.change_indexes.keys().filter(|key| keys.reaches(key));
        within.filter_map(|key| Some((key, self.value_at(key, index)?))).collect()
    }

    /// Records that from `now` on, a linearizable read must see the entries up to `index`.
    pub fn mark_visible_through(&mut self, now: Duration, index: u64) {
        self.visible_since.resize(self.visible_since.len().max(index as usize), now);
    }

    /// The last index that a linearizable read had to see before `time`.
    pub fn visible_index_at(&self, time: Duration) -> u64 {
        self.visible_since.partition_point(|since| *since < time) as u64
    }

    pub fn assert_equals_map(&self, map: &StateMachine) {
        let found = map.scan(&Scan::prefix("")).unwrap().pairs;
        let found = found.iter().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.version)));
        assert!(found.eq(self.naive.pairs.clone()), "the map differs from its model");
        self.naive.property.assert_equals(map);
    }

    /// Returns whether `lease` is alive after the last committed entry, and has the contender or the job `key` since `token`.
    pub fn is_owner(&self, lease: u64, key: &[u8], token: u64) -> bool {
        let all = &self.naive.property;
        let has_place =
            all.contenders.get(key).is_some_and(|place| (place.lease, place.token) == (lease, token));
        let has_job = all
            .jobs
            .get(key)
            .is_some_and(|job| (job.state, job.holder, job.version) == (JobState::Running, lease, token));
        all.leases.get(&lease).is_some_and(|lease| lease.end > self.naive.time) && (has_place || has_job)
    }

    pub fn has_ttls(&self) -> bool {
        !self.naive.expiries.is_empty() || !self.naive.property.expiries().is_empty()
    }
}

fn refused(reason: SessionError) -> ApplyOutcome {
    ApplyOutcome::Refused { reason }
}

fn executed(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Executed { at: Index(at), reply }
}

fn duplicate(at: u64, reply: Reply) -> ApplyOutcome {
    ApplyOutcome::Duplicate { at: Index(at), reply }
}
