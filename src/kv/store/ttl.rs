//! Keys that go by themselves. Each has an end in log time, and an entry from then on removes it: so all replicas
//! agree, reads need no clock, and while nobody leads nothing goes.

use imbl::{OrdMap, OrdSet};

use super::key::Key;
use crate::kv::command::{LogTime, Request};

/// Pairs that a write removes because their lives are over, at most. Hundreds of writes are applied together, and
/// each waits for what all of them remove.
pub(in crate::kv) const EXPIRED_PER_ENTRY: usize = 1;
/// The same, of an entry that is there for nothing else.
const ENDED_PER_TICK: usize = 1_024;

/// How many lives an entry ends at most: more than it can begin, so that no load outruns the removals.
pub(in crate::kv) fn ended_by(request: &Request) -> usize {
    match request {
        Request::Tick => ENDED_PER_TICK,
        Request::Transact { transact, .. } => EXPIRED_PER_ENTRY + transact.transaction.steps.len(),
        Request::Open { .. } | Request::Close { .. } | Request::Write { .. } => EXPIRED_PER_ENTRY,
    }
}

/// The ends of those lives that have one.
#[derive(Clone, Debug, Default)]
pub(in crate::kv) struct Ttls {
    pub(in crate::kv) ends: OrdMap<Key, LogTime>,
    queue: OrdSet<(LogTime, Key)>,
    /// Bytes of the keys in `ends`.
    pub(in crate::kv) key_bytes: u64,
}

impl Ttls {
    /// Costs those nothing who do not use it.
    pub(in crate::kv) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The earliest end there is.
    pub(in crate::kv) fn next(&self) -> Option<&(LogTime, Key)> {
        self.queue.get_min()
    }

    /// `key` lives until `end`; `None`: for ever.
    pub(in crate::kv) fn set(&mut self, key: &[u8], end: Option<LogTime>) {
        if let Some(before) = self.ends.remove(key) {
            self.queue.remove(&(before, Key::copy(key)));
            self.key_bytes -= key.len() as u64;
        }
        if let Some(end) = end {
            self.ends.insert(Key::copy(key), end);
            self.queue.insert((end, Key::copy(key)));
            self.key_bytes += key.len() as u64;
        }
    }
}
