//! The keys that some entries will look up, so that their blocks can be read at once and not in turn.

use bytes::Bytes;

use super::command::{LogTime, Proposal};
use super::machine::StateMachine;
use super::operation::{WriteOperation, WriteRef};
use super::span::MultiWriteSpan;
use super::store::ttl::max_keys_expired_by;

/// Collects the keys of consecutive entries that `map` is about to apply.
pub(crate) struct ReadAheadKeys<'a> {
    map: &'a StateMachine,
    keys: Vec<Bytes>,
    /// The highest log time of the entries, and the most expired keys that they remove.
    log_time: LogTime,
    expired_max: usize,
}

impl<'a> ReadAheadKeys<'a> {
    pub(crate) fn new(map: &'a StateMachine) -> Self {
        Self { map, keys: Vec::new(), log_time: map.log_time, expired_max: 0 }
    }

    /// The most keys that there are so far.
    pub(crate) fn count(&self) -> usize {
        let may_expire = self.map.next_key_expiry().is_some_and(|end| end <= self.log_time);
        self.keys.len() + if may_expire { self.expired_max } else { 0 }
    }

    /// Takes an encoded [`Proposal`].
    pub(crate) fn add_proposal(&mut self, bytes: &[u8]) {
        if let Some((at, write)) = WriteRef::read_proposal(bytes, &self.map.limits) {
            self.add_write(at, write.operation);
        } else if let Ok(Proposal { at, request }) = Proposal::decode(bytes, &self.map.limits) {
            self.add_expiry(at, max_keys_expired_by(&request));
        }
    }

    pub(crate) fn add_span(&mut self, span: &MultiWriteSpan<'_>) {
        for write in span.writes.iter() {
            self.add_write(span.at, write.operation);
        }
    }

    fn add_write(&mut self, at: LogTime, operation: WriteOperation<'_>) {
        self.keys.extend(operation.keys_read());
        self.add_expiry(at, operation.keys_expired_max());
    }

    fn add_expiry(&mut self, at: LogTime, most: usize) {
        self.log_time = self.log_time.max(at);
        self.expired_max += most;
    }

    /// May wait for the disk. An error is found again when the entries are applied.
    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.keys.extend(self.map.pairs.expired_keys(self.log_time, self.expired_max).unwrap_or_default());
        self.keys
    }
}
