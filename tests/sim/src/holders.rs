//! The recipes that hold something under a lease: a contender for a lock, and a worker of a queue.
//!
//! Their pauses often outlast the TTL, so leases expire. What a holder relies on must still be its own in the model.

use std::time::Duration;

use bytes::Bytes;
use raftmap::clerk::watch::cursor::WatchCursor;
use raftmap::kv::{
    Acquired, Action, Contender, DEFAULT_PRIORITY, Ending, IfTaken, LeaseTerms, LockKeys, MirrorLoadProgress,
    QueueKeys, Renewal, Took, TransactionWriteStep, WatchRequest, lease_key,
};
use raftmap::results::Event;
use raftmap::{Condition, Keys, Transacted, Transaction};

use crate::model::Model;
use crate::recipes::{TTL, WATCH_WAIT_MS};
use crate::rng::SimRng;

/// A contender or a job.
#[derive(Debug)]
struct Holding {
    lease: LeaseTerms,
    key: Bytes,
    token: u64,
    /// The id of a job.
    job: u64,
    valid_until: Duration,
    /// A contender's watch of its own key, until it is granted the lock.
    waiting: Option<WatchCursor>,
}

/// What a holder does next.
pub enum HolderRequest {
    Commit(Transaction),
    Watch(WatchRequest),
}

/// One lease of a client, which has one thing at a time.
#[derive(Debug, Default)]
pub struct Holder(Option<Holding>);

fn lock() -> LockKeys {
    LockKeys::of(b"r/lock")
}

fn queue() -> QueueKeys {
    QueueKeys::of(b"r/jobs")
}

fn new_lease(rng: &mut SimRng) -> LeaseTerms {
    LeaseTerms { id: rng.below(u64::MAX), ttl_ms: TTL.as_millis() as u32, is_private: false }
}

fn step(action: Action, key: Bytes) -> Transaction {
    Transaction::new().perform(action, key, Bytes::new())
}

impl Holder {
    pub fn draw_lock_request(&mut self, permits: u16, rng: &mut SimRng) -> HolderRequest {
        HolderRequest::Commit(match (&self.0, rng.below(8)) {
            (None, draw) => {
                let if_taken = if draw < 3 { IfTaken::Leave } else { IfTaken::Wait };
                step(Action::Acquire { lease: new_lease(rng), permits, if_taken }, lock().prefix)
            }
            (Some(Holding { lease, token, key, waiting: None, .. }), 0) => {
                let release = step(Action::Release { lease: lease.id, token: *token }, key.clone());
                self.0 = None;
                release
            }
            (Some(Holding { waiting: Some(cursor), .. }), 0..4) => {
                return HolderRequest::Watch(cursor.next_request(WATCH_WAIT_MS));
            }
            (Some(Holding { lease, .. }), _) => step(Action::Renew(*lease), lease_key(lease.id)),
        })
    }

    /// `seen` is the highest index that the client has seen.
    pub fn draw_worker_request(&mut self, seen: u64, rng: &mut SimRng) -> HolderRequest {
        let take = |lease| Action::Take { lease, attempts_max: 4, unix_ms: 0 };
        let delay_ms = rng.pick(&[0, 0, 300]);
        HolderRequest::Commit(match (&self.0, rng.below(8)) {
            (None, 0 | 1) => {
                let push = Action::Push { delay_ms, priority: DEFAULT_PRIORITY, unix_ms: 0 };
                Transaction::new().perform(push, queue().head, "job".into())
            }
            (None, 2 | 3) => {
                let (keys, through) = (Keys::Prefix(queue().head), MirrorLoadProgress::All);
                return HolderRequest::Watch(WatchRequest {
                    keys,
                    after: seen,
                    through,
                    wait_ms: WATCH_WAIT_MS,
                    awaits_job: true,
                });
            }
            (None, _) => step(take(new_lease(rng)), queue().head),
            (Some(Holding { lease, .. }), 0..3) => step(Action::Renew(*lease), lease_key(lease.id)),
            (Some(Holding { lease, key, token, job, .. }), draw) => {
                let ending = rng.pick(&[
                    Ending::Done,
                    Ending::Done,
                    Ending::Retry(Some(delay_ms)),
                    Ending::Release,
                    Ending::Fail,
                    Ending::Undo,
                ]);
                let mut end = step(Action::End { job: *job, ending, unix_ms: 0 }, queue().head)
                    .when(Condition::at(key, *token));
                if draw < 5 {
                    end = end.perform(take(*lease), queue().head, Bytes::new());
                }
                self.0 = None;
                end
            }
        })
    }

    /// Notes the `result` of `asked`, which keeps its lease alive until `valid_until`.
    pub fn on_committed(&mut self, asked: &Transaction, result: Option<Transacted>, valid_until: Duration) {
        let (
            Some(Transacted::Done { version: token, number }),
            Some(TransactionWriteStep::Perform { action, .. }),
        ) = (result, asked.parts().1.last())
        else {
            return self.0 = None;
        };
        match (**action, Acquired::from(number), Took::from(number)) {
            (Action::Acquire { lease, .. }, acquired @ (Acquired::Holds | Acquired::Waits), _) => {
                let key = lock().contender(token);
                let waiting = (acquired == Acquired::Waits)
                    .then(|| WatchCursor { keys: Keys::range(&key[..]..=&key[..]), after: token });
                self.0 = Some(Holding { lease, key, token, job: 0, valid_until, waiting });
            }
            (Action::Take { lease, .. }, _, Took::Job(job)) => {
                self.0 =
                    Some(Holding { lease, key: queue().record(job), token, job, valid_until, waiting: None });
            }
            (Action::Renew(_), ..) => {
                let kept = self.0.take().filter(|holding| holding.token >= Renewal::from(number).since);
                self.0 = kept.map(|holding| Holding { valid_until, ..holding });
            }
            _ => {}
        }
    }

    /// Returns the watch of a contender that waits.
    pub fn cursor(&mut self) -> Option<&mut WatchCursor> {
        self.0.as_mut()?.waiting.as_mut()
    }

    /// Notes the events of that watch. Returns whether they grant the lock.
    pub fn on_events(&mut self, events: &[Event]) -> bool {
        let Some(last) = events.last() else { return false };
        let Event::Changes { changes, .. } = last else {
            self.0 = None;
            return false;
        };
        let is_granted = changes[0].now.as_ref().is_some_and(|found| !Contender::decode(&found.value).waits);
        self.0 = self.0.take().filter(|_| is_granted).map(|holding| Holding { waiting: None, ..holding });
        is_granted
    }

    /// Checks that the holder has what it relies on at `now`. Returns whether that is a lock or a job, and not a waiter's place.
    pub fn check(&self, model: &Model, now: Duration) -> bool {
        let Some(holding) = self.0.as_ref().filter(|holding| now < holding.valid_until) else { return false };
        assert!(
            model.is_owner(holding.lease.id, &holding.key, holding.token),
            "{holding:?} has gone at {now:?}"
        );
        holding.waiting.is_none()
    }
}
