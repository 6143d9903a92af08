//! The keys of a queue, and the transactions that change them.
//!
//! Each key is in [`InternalSpace::Queues`]. It consists of the queue's name, [`LAYOUT_MARK`], the letter of a [`Part`], and
//! an *id*. A job's id begins with the letter of its *lane*:
//!
//! | lane | rest of the id | so the lane is in the order of |
//! |---|---|---|
//! | `r`, ready | the 19 digits of a push | the log |
//! | `d`, delayed | 12 hex digits of the Unix time in milliseconds at which the job is due, and those 19 digits | that time |
//!
//! A job keeps its key while it runs. So it is back in its old place as soon as its hold has expired, and nobody needs to
//! clean up after a dead worker. The pusher's clock only sorts delayed jobs. Their timers say when they are due.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::kv::{Condition, InternalSpace, Keys, Transaction, TransactionWriteStep};

/// Ends a queue's name. The slash gives a queue the rights of a lock with its name, and the digit is the layout's version.
const LAYOUT_MARK: &[u8] = b"/\xffq1";
/// The digits at the end of a pushed key that number its step in the transaction.
const STEP_DIGITS: usize = 3;
const PUSH_DIGITS: usize = 19;
const DUE_MS_MAX: u128 = (1 << 48) - 1;

pub(super) const READY: &[u8] = b"r";
pub(super) const DELAYED: &[u8] = b"d";

/// What a key of a queue stores. The discriminant is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Part {
    /// The value of a job that waits or runs.
    Job = b'j',
    /// An empty key with a TTL, which the lease of the job's worker renews.
    Hold = b'h',
    /// How often the job was taken, in decimal. Absent before the first take.
    Attempts = b'a',
    /// An empty key that expires when a delayed job is due. Its id may differ from the job's in the step's digits.
    /// It sorts before its job, so that an import stores it first.
    Timer = b'd',
    /// An empty key with a TTL, by which the claims of one round count each other: see [`Ticket`].
    Ticket = b'c',
    /// The value of a job that was set aside. Its id is the job's, a slash, and the number of its attempts.
    Failed = b'f',
}

/// Lets a client claim more jobs than it wants, at once, and yet get no more. The claims of one round each store a key under
/// `round`, on the condition that fewer than `wanted` have done so.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) round: u64,
    pub(super) wanted: u32,
}

/// Makes the whole keys of one queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueKeys {
    head: Bytes,
}

impl QueueKeys {
    pub(super) fn new(prefix: &[u8], name: &[u8]) -> Self {
        Self { head: InternalSpace::Queues.key(&[prefix, name, LAYOUT_MARK].concat()) }
    }

    pub(super) fn key(&self, part: Part, id: &[u8]) -> Bytes {
        [&self.head, &[part as u8][..], id].concat().into()
    }

    /// Returns the id in `key`, or `None` if that is no key of `part`.
    pub(super) fn id_in(&self, part: Part, key: &Bytes) -> Option<Bytes> {
        Some(key.slice_ref(key.strip_prefix(&self.head[..])?.strip_prefix(&[part as u8])?))
    }

    pub(super) fn whole_queue(&self) -> Keys {
        Keys::Prefix(self.head.clone())
    }

    pub(super) fn all(&self, part: Part) -> Keys {
        Keys::Prefix(self.key(part, b""))
    }

    /// Returns the keys of `part` from the id `first` on, up to the last one that begins with `last`.
    pub(super) fn range(&self, part: Part, first: &[u8], last: &[u8]) -> Keys {
        Keys::Range { start: self.key(part, first), end: Keys::Prefix(self.key(part, last)).end_key() }
    }

    /// Returns the steps that add a job.
    pub(super) fn push(&self, value: Bytes, delay: Duration) -> Transaction {
        let lane = if delay.is_zero() { READY.into() } else { delayed_lane(delay) };
        let job = TransactionWriteStep::Insert { prefix: self.key(Part::Job, &lane), value, ttl_ms: None };
        let push = Transaction::new().with_step(job);
        if delay.is_zero() { push } else { push.push_for(self.key(Part::Timer, &lane), "", delay) }
    }

    /// Returns the transaction that takes the job `id` if it is free, and the key of its `ticket`.
    pub(super) fn claim(
        &self,
        id: &[u8],
        ttl: Duration,
        ticket: Option<Ticket>,
    ) -> (Transaction, Option<Bytes>) {
        let hold = self.key(Part::Hold, id);
        let claim = Transaction::new()
            .when(Condition::absent(&hold))
            .when(Condition::present(self.key(Part::Job, id)))
            .put_for(hold, "", ttl)
            .add(self.key(Part::Attempts, id), 1);
        let Some(Ticket { round, wanted }) = ticket else { return (claim, None) };

        let round = self.key(Part::Ticket, format!("{round:016x}").as_bytes());
        let own = Bytes::from([&round, id].concat());
        let has_place =
            Condition::Count { keys: Keys::Prefix(round), pairs: 0..=wanted - 1, since: u64::MAX };
        (claim.when(has_place).put_for(&own, "", ttl), Some(own))
    }

    /// Returns the steps that remove the job `id`, apart from its hold.
    pub(super) fn removal(&self, id: &[u8]) -> Transaction {
        Transaction::new().delete(self.key(Part::Job, id)).delete(self.key(Part::Attempts, id))
    }

    /// Returns the steps that move the job `id` to the delayed lane.
    pub(super) fn postponement(
        &self,
        id: &[u8],
        value: &[u8],
        attempts: u32,
        delay: Duration,
    ) -> Transaction {
        let moved = [&delayed_lane(delay), &id[id.len().saturating_sub(PUSH_DIGITS)..]].concat();
        self.removal(id)
            .put(self.key(Part::Job, &moved), value)
            .put(self.key(Part::Attempts, &moved), attempts.to_string())
            .put_for(self.key(Part::Timer, &moved), "", delay)
    }

    /// Returns the steps that set the job `id` aside.
    pub(super) fn setting_aside(&self, id: &[u8], value: &[u8], attempts: u32) -> Transaction {
        self.removal(id).put(self.key(Part::Failed, &[id, format!("/{attempts}").as_bytes()].concat()), value)
    }
}

/// Returns the start of the id of a job that is due after `delay`.
fn delayed_lane(delay: Duration) -> Vec<u8> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    [DELAYED, format!("{:012x}", now.saturating_add(delay).as_millis().min(DUE_MS_MAX)).as_bytes()].concat()
}

/// Returns what the ids of a delayed job and of its timer have in common.
pub(super) fn without_step(id: &[u8]) -> &[u8] {
    &id[..id.len().saturating_sub(STEP_DIGITS)]
}

/// Parses a number of attempts, which the map has added up.
pub(super) fn parse_attempts(digits: &[u8]) -> u32 {
    str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_queue_match_their_golden_bytes() {
        let (keys, id, far) = (QueueKeys::new(b"app/", b"mail"), b"r0000000000000011000", Duration::MAX);
        let (claim, _) = keys.claim(id, far, Some(Ticket { round: 0xab, wanted: 1 }));
        let transactions = [
            keys.push("x".into(), Duration::ZERO),
            keys.push("x".into(), far),
            claim,
            keys.postponement(id, b"x", 2, far),
            keys.setting_aside(id, b"x", 5),
        ];

        let steps = transactions.iter().flat_map(|transaction| transaction.parts().1);
        let stored = steps.filter_map(|step| match step {
            TransactionWriteStep::Insert { prefix: key, value, .. }
            | TransactionWriteStep::Put { key, value, .. } => {
                Some(format!("{}={}\n", key.escape_ascii(), value.escape_ascii()))
            }
            TransactionWriteStep::Add { key, by, .. } => Some(format!("{}+{by}\n", key.escape_ascii())),
            _ => None,
        });
        expect_test::expect![[r#"
            \xff\xffraftmap\xc1qapp/mail/\xffq1jr=x
            \xff\xffraftmap\xc1qapp/mail/\xffq1jdffffffffffff=x
            \xff\xffraftmap\xc1qapp/mail/\xffq1ddffffffffffff=
            \xff\xffraftmap\xc1qapp/mail/\xffq1hr0000000000000011000=
            \xff\xffraftmap\xc1qapp/mail/\xffq1ar0000000000000011000+1
            \xff\xffraftmap\xc1qapp/mail/\xffq1c00000000000000abr0000000000000011000=
            \xff\xffraftmap\xc1qapp/mail/\xffq1jdffffffffffff0000000000000011000=x
            \xff\xffraftmap\xc1qapp/mail/\xffq1adffffffffffff0000000000000011000=2
            \xff\xffraftmap\xc1qapp/mail/\xffq1ddffffffffffff0000000000000011000=
            \xff\xffraftmap\xc1qapp/mail/\xffq1fr0000000000000011000/5=x
        "#]]
        .assert_eq(&stored.collect::<String>());
    }
}
