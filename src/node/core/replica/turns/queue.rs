//! The order of turns and of the writes that they hold back.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::Index;

use crate::kv::{Keys, SelectedKey, SessionOwner};
use crate::node::core::effects::{ClientId, Requester};
use crate::wire::client::{Refusal, Request};
use crate::wire::turn::{
    TRANSACTION_TURN_POLL_TIMEOUT, TURN_DURATION_MAX, TURN_DURATION_MIN, TransactionTurnId,
    TransactionTurnKeys,
};

/// The most turns, waiting ones included. Each event looks at them all.
const TURNS_MAX: usize = 1_024;
/// The most bytes of their keys.
const TURN_KEY_BYTES_MAX: usize = 1 << 20;
/// The most ranges of all turns. Each write during a turn is compared with them.
const TURN_RANGES_MAX: usize = 256;
/// The most writes that are held back.
const HELD_WRITES_MAX: usize = 8_192;
const HELD_BYTES_MAX: usize = 32 << 20;
/// How long a client keeps its place without asking again. Meanwhile it is passed over.
const TRANSACTION_TURN_POLL_GAP_MAX: Duration = Duration::from_secs(1);
/// How long a turn waits for the writes before it. On a full disk they might never be applied.
const TRANSACTION_TURN_WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Keys and ranges of keys.
#[derive(Clone, Debug, Default)]
pub(super) struct KeySet {
    keys: BTreeSet<Bytes>,
    ranges: Vec<Keys>,
}

impl KeySet {
    pub(super) fn add_key(&mut self, key: Bytes) {
        self.keys.insert(key);
    }

    pub(super) fn add_range(&mut self, range: Keys) {
        self.ranges.push(range);
    }

    fn add(&mut self, other: &Self) {
        self.keys.extend(other.keys.iter().cloned());
        // Many writes may push under one prefix. Beyond the limit, only fairness suffers.
        for range in &other.ranges {
            if self.ranges.len() < 2 * TURN_RANGES_MAX && !self.ranges.contains(range) {
                self.ranges.push(range.clone());
            }
        }
    }

    fn has_key_in(&self, range: &Keys) -> bool {
        let mut from_first =
            self.keys.range::<[u8], _>((Bound::Included(range.start_key()), Bound::Unbounded));
        from_first.next().is_some_and(|key| range.contains(key))
    }

    fn overlaps(&self, other: &Self) -> bool {
        let overlap = |ours: &Keys, theirs: &Keys| {
            ours.contains(theirs.start_key()) || theirs.contains(ours.start_key())
        };
        other.keys.iter().any(|key| self.keys.contains(key))
            || self.ranges.iter().any(|ours| other.has_key_in(ours))
            || other
                .ranges
                .iter()
                .any(|theirs| self.has_key_in(theirs) || self.ranges.iter().any(|ours| overlap(ours, theirs)))
    }
}

/// A write that waits for the end of a turn.
#[derive(Debug)]
pub(super) struct HeldWrite {
    pub(super) client: ClientId,
    pub(super) owner: SessionOwner,
    pub(super) request: Request,
    pub(super) keys: KeySet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionTurnState {
    /// It waits for earlier turns or writes.
    Queued,
    /// Its keys are its own, and the writes that were proposed before are not all applied: those up to this index, once it is known.
    Draining { through: Option<Index>, until: Duration },
    /// Its client has been told.
    Active { until: Duration },
}

#[derive(Debug)]
struct QueuedTransactionTurn {
    id: (SessionOwner, TransactionTurnId),
    /// Its place in the order of arrival.
    arrival: u64,
    keys: KeySet,
    /// The keys whose values its client gets, in the client's order.
    keys_to_read: Vec<SelectedKey>,
    bytes: usize,
    duration: Duration,
    state: TransactionTurnState,
    /// The request that waits for a response.
    waiting_request: Option<Requester>,
    polled_at: Duration,
}

/// All turns of a leader.
#[derive(Debug, Default)]
pub(in crate::node::core::replica) struct TransactionTurnQueue {
    /// In order of arrival.
    turns: Vec<QueuedTransactionTurn>,
    /// The same, each with its place.
    writes: Vec<(u64, HeldWrite)>,
    write_bytes: usize,
    arrivals: u64,
    /// The keys of the turns that are not queued.
    locked_keys: KeySet,
    /// A turn has ended since the writes were last looked at.
    may_release: bool,
    /// Something has changed since the queued turns were last looked at.
    may_claim: bool,
}

impl TransactionTurnQueue {
    /// The number of turns and of writes that are held back.
    pub(in crate::node::core::replica) fn entry_count(&self) -> usize {
        self.turns.len() + self.writes.len()
    }

    pub(super) fn has_no_locked_keys(&self) -> bool {
        self.locked_keys.keys.is_empty() && self.locked_keys.ranges.is_empty()
    }

    pub(super) fn locks_any_of(&self, keys: &KeySet) -> bool {
        self.locked_keys.overlaps(keys)
    }

    /// Queues a turn, or renews the request for one. Returns the request that this one replaces.
    pub(super) fn enqueue(
        &mut self,
        now: Duration,
        requester: Requester,
        id: (SessionOwner, TransactionTurnId),
        cover: TransactionTurnKeys,
        length: Duration,
    ) -> Result<Option<Requester>, Refusal> {
        self.may_claim = true;
        if let Some(turn) = self.turns.iter_mut().find(|turn| turn.id == id) {
            turn.polled_at = now;
            return Ok(turn.waiting_request.replace(requester));
        }
        let bytes = cover.memory_bytes();
        let (all_bytes, ranges) = (self.turns.iter())
            .fold((bytes, cover.ranges.len()), |(bytes, ranges), turn| {
                (bytes + turn.bytes, ranges + turn.keys.ranges.len())
            });
        if self.turns.len() >= TURNS_MAX || all_bytes > TURN_KEY_BYTES_MAX || ranges > TURN_RANGES_MAX {
            return Err(Refusal::Busy);
        }
        self.arrivals += 1;
        self.turns.push(QueuedTransactionTurn {
            id,
            arrival: self.arrivals,
            keys: KeySet { keys: cover.keys.iter().map(|key| key.0.clone()).collect(), ranges: cover.ranges },
            keys_to_read: cover.keys,
            bytes,
            duration: length.clamp(TURN_DURATION_MIN, TURN_DURATION_MAX),
            state: TransactionTurnState::Queued,
            waiting_request: Some(requester),
            polled_at: now,
        });
        Ok(None)
    }

    /// Removes a turn. Returns whether it had begun, and its waiting request.
    pub(super) fn end(&mut self, name: (SessionOwner, TransactionTurnId)) -> (bool, Option<Requester>) {
        let Some(at) = self.turns.iter().position(|turn| turn.id == name) else { return (false, None) };
        let turn = self.turns.remove(at);
        self.recompute_locked_keys();
        (matches!(turn.state, TransactionTurnState::Active { .. }), turn.waiting_request)
    }

    fn recompute_locked_keys(&mut self) {
        self.locked_keys = KeySet::default();
        self.may_release = true;
        self.may_claim = true;
        for turn in self.turns.iter().filter(|turn| turn.state != TransactionTurnState::Queued) {
            self.locked_keys.add(&turn.keys);
        }
    }

    pub(super) fn hold_write(&mut self, write: HeldWrite) -> Result<(), Refusal> {
        let bytes = self.write_bytes + write.request.approximate_len();
        if self.writes.len() >= HELD_WRITES_MAX || bytes > HELD_BYTES_MAX {
            return Err(Refusal::Busy);
        }
        self.arrivals += 1;
        self.write_bytes = bytes;
        self.writes.push((self.arrivals, write));
        Ok(())
    }

    /// Removes the turns whose time is over or whose client is gone. Returns the requests that have waited long enough.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<Requester> {
        let mut waited = Vec::new();
        let before = self.turns.len();
        self.turns.retain_mut(|turn| {
            let is_over = match turn.state {
                TransactionTurnState::Active { until } => until <= now,
                TransactionTurnState::Queued | TransactionTurnState::Draining { .. } => {
                    turn.polled_at + TRANSACTION_TURN_POLL_TIMEOUT + TRANSACTION_TURN_POLL_GAP_MAX <= now
                }
            };
            if is_over && turn.state != TransactionTurnState::Queued {
                sometimes!("a transaction's turn expired");
            }
            if let Some(requester) = turn
                .waiting_request
                .take_if(|_| is_over || turn.polled_at + TRANSACTION_TURN_POLL_TIMEOUT <= now)
            {
                waited.push(requester);
                // The turns behind it no longer wait for it.
                self.may_claim = true;
            }
            !is_over
        });
        if self.turns.len() < before {
            self.recompute_locked_keys();
        }
        waited
    }

    /// Takes the writes that no turn holds back any more.
    pub(super) fn release_unblocked_writes(&mut self) -> Vec<HeldWrite> {
        if !std::mem::take(&mut self.may_release) {
            return Vec::new();
        }
        let covered = std::mem::take(&mut self.locked_keys);
        let free = self.take_writes(|write| !covered.overlaps(&write.keys));
        self.locked_keys = covered;
        free
    }

    /// Takes the held writes that are `wanted`.
    pub(super) fn take_writes(&mut self, wanted: impl Fn(&HeldWrite) -> bool) -> Vec<HeldWrite> {
        let taken: Vec<HeldWrite> =
            self.writes.extract_if(.., |(_, write)| wanted(write)).map(|(_, write)| write).collect();
        self.write_bytes -= taken.iter().map(|write| write.request.approximate_len()).sum::<usize>();
        self.may_claim |= !taken.is_empty();
        taken
    }

    /// Gives their keys to the turns that wait for nothing earlier. Returns whether there were any: [`Self::set_drain_index`] must follow.
    pub(super) fn lock_next_keys(&mut self, now: Duration) -> bool {
        if !std::mem::take(&mut self.may_claim) {
            return false;
        }
        let mut taken = self.locked_keys.clone();
        let mut writes = self.writes.iter().peekable();
        let mut has_claimed = false;
        for turn in self
            .turns
            .iter_mut()
            .filter(|turn| turn.state == TransactionTurnState::Queued && turn.waiting_request.is_some())
        {
            while let Some((_, write)) = writes.next_if(|(arrival, _)| *arrival < turn.arrival) {
                taken.add(&write.keys);
            }
            if !taken.overlaps(&turn.keys) {
                turn.state = TransactionTurnState::Draining {
                    through: None,
                    until: now + TRANSACTION_TURN_WRITE_DRAIN_TIMEOUT,
                };
                has_claimed = true;
                self.locked_keys.add(&turn.keys);
            }
            taken.add(&turn.keys);
        }
        has_claimed
    }

    /// The writes that were admitted before the latest claim end at this index.
    pub(super) fn set_drain_index(&mut self, last: Index) {
        for turn in &mut self.turns {
            if let TransactionTurnState::Draining { through, .. } = &mut turn.state {
                through.get_or_insert(last);
            }
        }
    }

    /// Begins the turns whose earlier writes are applied. Returns the requests to answer, each with the keys that it wants.
    pub(super) fn activate_drained_turns(
        &mut self,
        now: Duration,
        applied: Index,
    ) -> Vec<(Requester, Vec<SelectedKey>)> {
        let mut granted = Vec::new();
        for turn in &mut self.turns {
            if matches!(turn.state, TransactionTurnState::Draining { through, until } if through <= Some(applied) || until <= now)
            {
                turn.state = TransactionTurnState::Active { until: now + turn.duration };
            }
            let poll =
                turn.waiting_request.take_if(|_| matches!(turn.state, TransactionTurnState::Active { .. }));
            granted.extend(poll.map(|requester| (requester, turn.keys_to_read.clone())));
        }
        granted
    }

    /// Forgets everything, and returns the requests that wait.
    pub(super) fn clear(&mut self) -> Vec<Requester> {
        let Self { turns, writes, .. } = std::mem::take(self);
        let writes =
            writes.into_iter().map(|(_, write)| Requester { client: write.client, id: write.request.id });
        turns.into_iter().filter_map(|turn| turn.waiting_request).chain(writes).collect()
    }
}
