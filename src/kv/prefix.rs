//! Adds a key prefix to requests, so that one map can hold several namespaces.

use bytes::Bytes;

use super::command::Command;
use super::query::read_snapshot::{SnapshotRead, SnapshotRequest};
use super::query::scan::{Keys, Scan};
use super::query::select::{Select, Wanted};
use super::query::watch::{Through, WatchRequest};
use super::transaction::{Condition, Step, Transaction};

/// A type that contains keys.
pub trait Prefixed {
    /// Prepends `prefix` to each key.
    fn put_behind(&mut self, prefix: &[u8]);
}

impl Prefixed for Bytes {
    fn put_behind(&mut self, prefix: &[u8]) {
        if !prefix.is_empty() {
            *self = [prefix, self].concat().into();
        }
    }
}

impl Prefixed for Keys {
    fn put_behind(&mut self, prefix: &[u8]) {
        match self {
            Self::Prefix(own) => own.put_behind(prefix),
            Self::Range { start, end } => {
                start.put_behind(prefix);
                match end {
                    Some(end) => end.put_behind(prefix),
                    None => *end = end_of(prefix),
                }
            }
        }
    }
}

/// The first key after all keys that start with `prefix`; `None` if there is none.
pub(super) fn end_of(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat().into())
}

impl Keys {
    /// Whether every key that can be in this range starts with `prefix`.
    pub(crate) fn is_within(&self, prefix: &[u8]) -> bool {
        self.first().starts_with(prefix)
            && match self {
                Self::Prefix(_) => true,
                Self::Range { end, .. } => {
                    end_of(prefix).is_none_or(|limit| end.as_ref().is_some_and(|end| *end <= limit))
                }
            }
    }
}

impl Prefixed for Command {
    fn put_behind(&mut self, prefix: &[u8]) {
        let (Self::Put { key, .. }
        | Self::Append { key, .. }
        | Self::Delete { key }
        | Self::CompareAndPut { key, .. }) = self;
        key.put_behind(prefix);
    }
}

impl Prefixed for Condition {
    fn put_behind(&mut self, prefix: &[u8]) {
        match self {
            Self::At { key, .. } | Self::Present { key } | Self::Holds { key, .. } => key.put_behind(prefix),
            Self::Count { keys, .. } => keys.put_behind(prefix),
        }
    }
}

impl Prefixed for Transaction {
    fn put_behind(&mut self, prefix: &[u8]) {
        self.conditions.iter_mut().for_each(|condition| condition.put_behind(prefix));
        for step in &mut self.steps {
            match step {
                Step::Put { key, .. }
                | Step::Append { key, .. }
                | Step::Delete { key }
                | Step::Add { key, .. }
                | Step::Insert { prefix: key, .. }
                | Step::Touch { key, .. }
                | Step::Replace { key, .. } => key.put_behind(prefix),
                Step::Clear { keys } => keys.put_behind(prefix),
            }
        }
    }
}

impl Prefixed for Scan {
    fn put_behind(&mut self, prefix: &[u8]) {
        self.keys.put_behind(prefix);
        self.after.iter_mut().for_each(|key| key.put_behind(prefix));
    }
}

impl Prefixed for Select {
    fn put_behind(&mut self, prefix: &[u8]) {
        self.conditions.iter_mut().for_each(|condition| condition.put_behind(prefix));
        match &mut self.wanted {
            Wanted::Keys(keys) | Wanted::Ttls(keys) => {
                keys.iter_mut().for_each(|key| key.0.put_behind(prefix))
            }
            Wanted::Page(scan) => scan.put_behind(prefix),
        }
    }
}

impl Prefixed for SnapshotRequest {
    fn put_behind(&mut self, prefix: &[u8]) {
        match self {
            Self::Open { .. } | Self::Close(_) => {}
            Self::Read(_, SnapshotRead::Keys(keys)) => {
                keys.iter_mut().for_each(|key| key.0.put_behind(prefix))
            }
            Self::Read(
                _,
                SnapshotRead::Page(scan) | SnapshotRead::PageBack(scan) | SnapshotRead::Count(scan),
            ) => scan.put_behind(prefix),
        }
    }
}

impl Prefixed for WatchRequest {
    fn put_behind(&mut self, prefix: &[u8]) {
        self.keys.put_behind(prefix);
        if let Through::Key(key) = &mut self.through {
            key.put_behind(prefix);
        }
    }
}
