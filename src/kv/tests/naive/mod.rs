//! A reference model of the map and its sessions: two `BTreeMap`s that follow the rules literally. The fuzz target
//! `session_table` uses it too.

use std::collections::BTreeMap;

use self::property::{Entry, Property};
use super::*;

mod property;

#[derive(Default)]
pub(super) struct Model {
    pub(super) time: u64,
    pub(super) index: u64,
    pub(super) pairs: ModelPairs,
    /// The expiry time of each key with a TTL.
    pub(super) expiries: Expiries,
    pub(super) sessions: BTreeMap<u64, ModelSession>,
    pub(super) property: Property,
}

pub(super) struct ModelSession {
    pub(super) owner: SessionOwner,
    pub(super) last_used: u64,
    pub(super) acked_below: u64,
    pub(super) replies: BTreeMap<u64, ModelReply>,
}

pub(super) struct ModelReply {
    at: u64,
    cached_result: ModelResult,
    /// Forgotten by a restored map.
    requested: Option<ModelWrite>,
}

#[derive(Clone, PartialEq)]
enum ModelWrite {
    Command(Command),
    Transaction(Transaction),
    Cancellation,
}

#[derive(Clone, Copy)]
enum ModelResult {
    Reply(Reply),
    Transacted(Result<Transacted, Aborted>),
    Cancelled,
}

type ModelPairs = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;
type Expiries = BTreeMap<Vec<u8>, u64>;

impl Model {
    pub(super) fn apply(&mut self, limits: &Limits, proposal: &Proposal) -> ApplyOutcome {
        self.index += 1;
        if let Request::Resume { leased } = &proposal.request {
            let outage = proposal.at.0.saturating_sub(self.time);
            self.sessions.values_mut().for_each(|session| session.last_used += outage);
            for key in leased {
                if let Some(end) = self.expiries.get_mut(&key.0[..]).filter(|end| **end > self.time) {
                    *end = end.saturating_add(outage);
                }
            }
            self.entry().postpone(outage);
        }
        self.time = self.time.max(proposal.at.0);
        let (now, ttl) = (self.time, limits.session_ttl_ms);
        self.sessions.retain(|_, session| now < session.last_used.saturating_add(ttl));
        let most = match &proposal.request {
            Request::Tick => 1_024,
            Request::ShortTick { keys_max } => usize::from(*keys_max).min(1_024),
            Request::Resume { .. }
            | Request::EndPrivateLeases { .. }
            | Request::Evict { .. }
            | Request::Anchor { .. }
            | Request::ConvertJobs => 0,
            Request::Transact { transact, .. } => 1 + transact.transaction.parts().1.len(),
            Request::Open { .. } | Request::Close { .. } | Request::Write { .. } | Request::Cancel { .. } => {
                1
            }
        };
        self.entry().expire(most);
        match &proposal.request {
            Request::Evict { .. } => unreachable!("only a leader's search makes this request"),
            Request::Tick
            | Request::ShortTick { .. }
            | Request::Resume { .. }
            | Request::Anchor { .. }
            | Request::ConvertJobs => ApplyOutcome::Ticked,
            Request::EndPrivateLeases { spares } => {
                self.entry().end_private_leases(*spares);
                ApplyOutcome::Ticked
            }
            Request::Cancel { owner, id } => self.execute(
                limits,
                *owner,
                id.session.0,
                (id.sequence, id.acked_below),
                ModelWrite::Cancellation,
            ),
            Request::Open { .. } if self.sessions.len() as u32 == limits.sessions => ApplyOutcome::TableFull,
            Request::Open { owner } => {
                let session =
                    ModelSession { owner: *owner, last_used: now, acked_below: 1, replies: BTreeMap::new() };
                self.sessions.insert(self.index, session);
                ApplyOutcome::Opened { session: SessionId(self.index) }
            }
            Request::Close { owner, session } => match self.sessions.get(&session.0) {
                None => refused(SessionError::SessionExpired),
                Some(found) if found.owner != *owner => refused(SessionError::NotOwner),
                Some(_) => {
                    self.sessions.remove(&session.0);
                    ApplyOutcome::Closed
                }
            },
            Request::Write {
                owner,
                write: Write { id: RequestId { session, sequence, acked_below }, command },
            } => {
                let requested = ModelWrite::Command(command.clone());
                self.execute(limits, *owner, session.0, (*sequence, *acked_below), requested)
            }
            Request::Transact {
                owner,
                transact: Transact { id: RequestId { session, sequence, acked_below }, transaction },
            } => {
                let requested = ModelWrite::Transaction(transaction.clone());
                self.execute(limits, *owner, session.0, (*sequence, *acked_below), requested)
            }
        }
    }

    fn entry(&mut self) -> Entry<'_> {
        let Self { pairs, expiries, property: all, index, time, .. } = self;
        Entry { pairs, expiries, all, version: *index, now: *time }
    }

    fn execute(
        &mut self,
        limits: &Limits,
        owner: SessionOwner,
        session: u64,
        (sequence, acked_below): (u64, u64),
        requested: ModelWrite,
    ) -> ApplyOutcome {
        let Some(found) = self.sessions.get_mut(&session) else {
            return refused(SessionError::SessionExpired);
        };
        if found.owner != owner {
            return refused(SessionError::NotOwner);
        }
        found.last_used = self.time;
        found.acked_below = found.acked_below.max(acked_below);
        let acked_below = found.acked_below;
        found.replies.retain(|kept, _| *kept >= acked_below);
        if sequence < acked_below {
            return refused(SessionError::BelowAcknowledged { acked_below });
        }
        if sequence - acked_below >= u64::from(limits.window) {
            let below = acked_below.saturating_add(u64::from(limits.window));
            return refused(SessionError::WindowExceeded { below });
        }
        if let Some(kept) = found.replies.get(&sequence) {
            let another = kept.requested.as_ref().is_some_and(|kept| *kept != requested);
            return match (kept.cached_result, requested) {
                (ModelResult::Cancelled, _) => ApplyOutcome::Cancelled { at: Index(kept.at) },
                (ModelResult::Reply(reply), ModelWrite::Cancellation) => duplicate(kept.at, reply),
                (ModelResult::Transacted(result), ModelWrite::Cancellation) => {
                    ApplyOutcome::Transacted { at: Index(kept.at), result }
                }
                _ if another => refused(SessionError::NumberTaken),
                (ModelResult::Reply(reply), ModelWrite::Command(_)) => duplicate(kept.at, reply),
                (ModelResult::Transacted(result), ModelWrite::Transaction(_)) => {
                    ApplyOutcome::Transacted { at: Index(kept.at), result }
                }
                (ModelResult::Reply(_), ModelWrite::Transaction(_))
                | (ModelResult::Transacted(_), ModelWrite::Command(_)) => refused(SessionError::NumberTaken),
            };
        }
        let (cached_result, outcome) = match &requested {
            ModelWrite::Cancellation => {
                (ModelResult::Cancelled, ApplyOutcome::Cancelled { at: Index(self.index) })
            }
            ModelWrite::Command(command) => {
                let reply = Self::apply_command(&mut self.pairs, limits, self.index, command);
                if matches!(reply, Reply::Put { .. } | Reply::Delete { .. } | Reply::Swapped { .. }) {
                    self.expiries.remove(&command.key()[..]);
                }
                (ModelResult::Reply(reply), executed(self.index, reply))
            }
            ModelWrite::Transaction(transaction) => {
                let (pairs, expiries, all) = (&mut self.pairs, &mut self.expiries, &mut self.property);
                let entry = Entry { pairs, expiries, all, version: self.index, now: self.time };
                let result = transact(entry, limits, owner, transaction);
                (ModelResult::Transacted(result), ApplyOutcome::Transacted { at: Index(self.index), result })
            }
        };
        found
            .replies
            .insert(sequence, ModelReply { at: self.index, cached_result, requested: Some(requested) });
        outcome
    }

    fn apply_command(pairs: &mut ModelPairs, limits: &Limits, version: u64, command: &Command) -> Reply {
        if let Some(error) = limit_violation(limits, command) {
            return Reply::OutsideLimits(error);
        }
        let key = command.key().to_vec();
        let old = pairs.get(&key).cloned();
        match command {
            Command::Put { value, .. } => {
                pairs.insert(key, (value.to_vec(), version));
                Reply::Put { version }
            }
            Command::Append { value, .. } => {
                let whole = [old.map_or(Vec::new(), |(value, _)| value), value.to_vec()].concat();
                let length = whole.len() as u64;
                if length > u64::from(limits.value_bytes) {
                    let limit = limits.value_bytes;
                    return Reply::OutsideLimits(LimitError::ValueTooLong { length, limit });
                }
                pairs.insert(key, (whole, version));
                Reply::Append { version, length }
            }
            Command::Delete { .. } => Reply::Delete { existed: pairs.remove(&key).is_some() },
            Command::CompareAndPut { value, version: expected, .. } => {
                let current = old.map_or(0, |(_, version)| version);
                if current != *expected {
                    return Reply::Mismatch { current };
                }
                pairs.insert(key, (value.to_vec(), version));
                Reply::Swapped { version }
            }
        }
    }

    /// The map was replaced by one that was restored from its snapshot.
    pub(super) fn forget_fingerprints(&mut self) {
        let replies = self.sessions.values_mut().flat_map(|session| session.replies.values_mut());
        replies.for_each(|kept| kept.requested = None);
    }

    pub(super) fn assert_equals(&self, map: &StateMachine) {
        assert_eq!(map.applied().index.0, self.index);
        assert_eq!(map.log_time().0, self.time);
        assert_eq!(map.len(), self.pairs.len());
        let data: usize = self.pairs.iter().map(|(key, (value, _))| key.len() + value.len()).sum();
        assert!(map.data_bytes() == data as u64 || !self.property.is_untouched(), "the sizes differ");
        self.property.assert_equals(map);
        let page = map
            .scan(&Scan { keys: Keys::Prefix(Bytes::new()), after: None, limit: SCAN_PAGE_PAIRS_MAX })
            .unwrap();
        let found = page.pairs.iter().map(|pair| (pair.key.to_vec(), (pair.value.to_vec(), pair.version)));
        assert!(found.eq(self.pairs.clone()), "pairs differ");
        let expiries = Expiries::from_iter(self.property.expiries().into_iter().chain(self.expiries.clone()));
        assert_eq!(map.keys_with_ttl_count(), expiries.len());
        for (key, end) in &expiries {
            let left = map.remaining_ttl(key).unwrap().map(|left| left.as_millis() as u64);
            assert_eq!(left, Some(end.saturating_sub(self.time)));
        }
        let earliest = expiries.values().min().copied().map(LogTime);
        match map.has_tables() {
            true => assert!(
                map.next_key_expiry() <= earliest && map.next_key_expiry().is_some() == earliest.is_some()
            ),
            false => assert_eq!(map.next_key_expiry(), earliest),
        }
        assert_eq!(map.sessions_len(), self.sessions.len());
        let replies: usize = self.sessions.values().map(|session| session.replies.len()).sum();
        assert_eq!(map.cached_reply_count(), replies);
    }
}

/// Runs the steps on a copy, which replaces the map if all succeed.
fn transact(
    Entry { pairs, expiries, all, version, now }: Entry<'_>,
    limits: &Limits,
    owner: SessionOwner,
    transaction: &Transaction,
) -> Result<Transacted, Aborted> {
    if transaction.check_parts(limits).is_err() {
        return Err(Aborted { step: 0, why: AbortReason::Outside });
    }
    let (conditions, steps) = transaction.parts();
    for (condition, requested) in conditions.iter().enumerate() {
        if let Some(current) = found_if_unmet(pairs, all, requested) {
            return Ok(Transacted::Unmet { condition, current });
        }
    }
    let (mut next, mut next_expiries, mut number) = (pairs.clone(), expiries.clone(), 0);
    let mut next_all = all.clone();
    for (step, requested) in steps.iter().enumerate() {
        let value = |key: &[u8]| next.get(key).map_or(Vec::new(), |(value, _)| value.clone());
        let mut set_ttl = |key: &[u8], ttl: &Option<u64>| match ttl {
            Some(ttl) => _ = next_expiries.insert(key.to_vec(), now.saturating_add(*ttl)),
            None => _ = next_expiries.remove(key),
        };
        let (key, value) = match requested {
            TransactionWriteStep::Put { key, value, ttl_ms } => {
                set_ttl(key, ttl_ms);
                (key.to_vec(), value.to_vec())
            }
            TransactionWriteStep::Replace { key, value } => (key.to_vec(), value.to_vec()),
            TransactionWriteStep::Append { key, value: tail } => {
                (key.to_vec(), [value(key), tail.to_vec()].concat())
            }
            TransactionWriteStep::Insert { prefix, value, ttl_ms } => {
                let key = [&prefix[..], format!("{version:016x}{step:03x}").as_bytes()].concat();
                set_ttl(&key, ttl_ms);
                (key, value.to_vec())
            }
            TransactionWriteStep::Touch { key, ttl_ms } => {
                number = next.contains_key(&key[..]).into();
                if number == 1 {
                    set_ttl(key, ttl_ms);
                }
                continue;
            }
            TransactionWriteStep::Add { key, by, ttl_ms } => {
                if !next.contains_key(&key[..]) {
                    set_ttl(key, ttl_ms);
                }
                let text = if next.contains_key(&key[..]) { value(key) } else { b"0".to_vec() };
                let old = String::from_utf8(text)
                    .ok()
                    .and_then(|text| text.parse::<i64>().ok().filter(|old| old.to_string() == text));
                let old = old.ok_or(Aborted { step, why: AbortReason::NoNumber })?;
                number = old.checked_add(*by).ok_or(Aborted { step, why: AbortReason::Overflow })?;
                (key.to_vec(), number.to_string().into_bytes())
            }
            TransactionWriteStep::Delete { key } => {
                next.remove(&key[..]);
                set_ttl(key, &None);
                continue;
            }
            TransactionWriteStep::Clear { keys } => {
                let before = next.len();
                next.retain(|key, _| !keys.contains(key));
                next_expiries.retain(|key, _| !keys.contains(key));
                number = (before - next.len()) as i64;
                continue;
            }
            TransactionWriteStep::Perform { key, value, action } => {
                let mut entry = Entry {
                    pairs: &mut next,
                    expiries: &mut next_expiries,
                    all: &mut next_all,
                    version,
                    now,
                };
                number = entry
                    .perform((owner, step), **action, key, value)
                    .map_err(|why| Aborted { step, why })?;
                continue;
            }
        };
        if value.len() > limits.value_bytes as usize {
            return Err(Aborted { step, why: AbortReason::TooLong });
        }
        next.insert(key, (value, version));
    }
    (*pairs, *expiries, *all) = (next, next_expiries, next_all);
    Ok(Transacted::Done { version, number })
}

/// The version or count that was found, if the condition is not met.
#[allow(unreachable_patterns, reason = "the fuzz target includes this file, and conditions may become more")]
fn found_if_unmet(pairs: &ModelPairs, property: &Property, condition: &Condition) -> Option<u64> {
    let version =
        |key: &[u8]| pairs.get(key).map(|(_, version)| *version).or(property.version(key)).unwrap_or(0);
    match condition {
        Condition::At { key, version: wanted } => Some(version(key)).filter(|found| found != wanted),
        Condition::Present { key } => Some(version(key)).filter(|found| *found == 0),
        Condition::Holds { key, value } => {
            let holds = pairs.get(&key[..]).is_some_and(|(found, _)| found == value);
            (!holds).then(|| version(key))
        }
        Condition::Count { keys, pairs: wanted, since } => {
            let there = pairs.iter().filter(|(key, _)| keys.contains(key)).map(|(_, (_, version))| *version);
            let there: Vec<u64> = there.take(*wanted.end() as usize + 1).collect();
            let count = there.len() as u64;
            let newer = there.into_iter().find(|version| version > since);
            newer.or(Some(count).filter(|count| !wanted.contains(&(*count as u32))))
        }
        _ => unreachable!(),
    }
}

/// The limit that a command violates whatever the map holds.
fn limit_violation(limits: &Limits, command: &Command) -> Option<LimitError> {
    let value = match command {
        Command::Put { value, .. } | Command::Append { value, .. } | Command::CompareAndPut { value, .. } => {
            value.len() as u64
        }
        Command::Delete { .. } => 0,
    };
    let key = command.key().len() as u64;
    if key == 0 {
        Some(LimitError::KeyEmpty)
    } else if key > u64::from(limits.key_bytes) {
        Some(LimitError::KeyTooLong { length: key, limit: limits.key_bytes })
    } else if value > u64::from(limits.value_bytes) {
        Some(LimitError::ValueTooLong { length: value, limit: limits.value_bytes })
    } else {
        None
    }
}
