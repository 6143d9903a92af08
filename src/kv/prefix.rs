//! Adds a key prefix to requests, so that one map can hold several namespaces.
//!
//! A client can be confined to a prefix. Before it sends a request, it calls [`PrefixableKeys::prepend_prefix`], which
//! rewrites every key and range in the request. With the prefix `app/`, a put of `a` becomes a put of `app/a`, and a
//! scan of all keys becomes a scan of the keys that start with `app/`. The map itself only ever sees whole keys.

use std::sync::Arc;

use bytes::Bytes;

use super::PartsOwner;
use super::command::Command;
use super::internal::{InternalSpace, is_internal};
use super::query::read_snapshot::{ReadSnapshotRequest, ReadSnapshotSelection};
use super::query::scan::{Keys, Scan};
use super::query::select::{ConditionalSelect, SelectTarget};
use super::query::watch::{MirrorLoadProgress, WatchRequest};
use super::transaction::{Condition, Transaction, TransactionWriteStep};

/// A request, or a part of a request, that contains keys.
pub trait PrefixableKeys {
    /// Prepends `prefix` to each key.
    fn prepend_prefix(&mut self, prefix: &[u8]);
}

impl PrefixableKeys for Bytes {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        if !prefix.is_empty() {
            *self = [prefix, self].concat().into();
        }
    }
}

impl PrefixableKeys for Keys {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        match self {
            Self::Prefix(own) => own.prepend_prefix(prefix),
            Self::Range { start, end } => {
                start.prepend_prefix(prefix);
                match end {
                    Some(end) => end.prepend_prefix(prefix),
                    // An unbounded range must stop at the end of the namespace.
                    None => *end = first_key_after_prefix(prefix),
                }
            }
        }
    }
}

/// Returns the first key after all keys that start with `prefix`: for example, `b` for `a\xff`. Returns `None` if there
/// is no such key, because the prefix is empty or has only the byte 0xFF.
pub(super) fn first_key_after_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat().into())
}

impl Keys {
    /// Returns whether every key that can be in this range starts with `prefix`.
    pub(crate) fn is_within_prefix(&self, prefix: &[u8]) -> bool {
        if !self.start_key().starts_with(prefix) {
            return false;
        }

        // A range with explicit bounds must also end within the prefix, unless no key sorts after those with the prefix.
        let Self::Range { end, .. } = self else { return true };
        let Some(limit) = first_key_after_prefix(prefix) else { return true };
        end.as_ref().is_some_and(|end| *end <= limit)
    }
}

impl PrefixableKeys for Command {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        let (Self::Put { key, .. }
        | Self::Append { key, .. }
        | Self::Delete { key }
        | Self::CompareAndPut { key, .. }) = self;
        key.prepend_prefix(prefix);
    }
}

impl PrefixableKeys for Condition {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        match self {
            // The condition of a held lock has its whole key already.
            Self::At { key, .. } if InternalSpace::HeldLocks.name_in(key).is_some() => {}
            Self::At { key, .. } | Self::Present { key } | Self::Holds { key, .. } => {
                key.prepend_prefix(prefix)
            }
            Self::Count { keys, .. } => keys.prepend_prefix(prefix),
        }
    }
}

impl PrefixableKeys for Transaction {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        // Absolute parts already include their prefix, and are skipped.
        let absolute = self.absolute.as_deref();
        for condition in except(&mut self.conditions, absolute.map_or(&[], |parts| &parts.conditions)) {
            condition.prepend_prefix(prefix);
        }

        for step in except(&mut self.steps, absolute.map_or(&[], |parts| &parts.steps)) {
            match step {
                TransactionWriteStep::Put { key, .. }
                | TransactionWriteStep::Append { key, .. }
                | TransactionWriteStep::Delete { key }
                | TransactionWriteStep::Add { key, .. }
                | TransactionWriteStep::Insert { prefix: key, .. }
                | TransactionWriteStep::Touch { key, .. }
                | TransactionWriteStep::Perform { key, .. }
                | TransactionWriteStep::Replace { key, .. } => key.prepend_prefix(prefix),
                TransactionWriteStep::Clear { keys } => keys.prepend_prefix(prefix),
            }
        }
    }
}

/// Iterates over the parts of a transaction, except those at the ascending `positions`.
fn except<'a, T>(parts: &'a mut [T], positions: &'a [usize]) -> impl Iterator<Item = &'a mut T> {
    parts.iter_mut().enumerate().filter(|(at, _)| positions.binary_search(at).is_err()).map(|(_, part)| part)
}

impl Transaction {
    /// Records that some parts were made for the map of `owner`.
    pub(crate) fn owned_by(mut self, owner: PartsOwner) -> Self {
        let owners = &mut self.absolute.get_or_insert_default().owners;
        if !owners.iter().any(|known| Arc::ptr_eq(&known.0, &owner.0)) {
            owners.push(owner);
        }
        self
    }

    /// Removes and returns the clients that [`Self::owned_by`] has recorded.
    pub(crate) fn take_owners(&mut self) -> Vec<PartsOwner> {
        match &mut self.absolute {
            Some(absolute) => std::mem::take(&mut absolute.owners),
            None => Vec::new(),
        }
    }

    /// Appends the conditions and steps of `parts` with their keys under `prefix`. No later prefix applies to these keys.
    pub(crate) fn with_absolute_parts(mut self, prefix: &[u8], mut parts: Self) -> Self {
        parts.prepend_prefix(prefix);

        // Record the positions that the new parts are about to get.
        let absolute = self.absolute.get_or_insert_default();
        absolute.conditions.extend((self.conditions.len()..).take(parts.conditions.len()));
        absolute.steps.extend((self.steps.len()..).take(parts.steps.len()));

        self.conditions.append(&mut parts.conditions);
        self.steps.append(&mut parts.steps);
        parts.take_owners().into_iter().fold(self, Self::owned_by)
    }

    /// Appends the conditions and steps of `parts` with their keys in `space`, under `prefix`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_internal_parts(self, space: InternalSpace, prefix: &[u8], mut parts: Self) -> Self {
        parts.prepend_prefix(&space.key(prefix));
        self.with_whole_parts(parts)
    }

    /// Appends the conditions and steps of `parts`, whose keys are whole, and may be internal.
    pub(crate) fn with_whole_parts(mut self, parts: Self) -> Self {
        let positions = (self.steps.len()..).take(parts.steps.len());
        self.absolute.get_or_insert_default().internal_steps.extend(positions);
        self.with_absolute_parts(b"", parts)
    }

    /// Returns whether a step that the user has made writes to the internal key space.
    pub(crate) fn writes_reserved_key(&self) -> bool {
        let is_allowed =
            |at| self.absolute.as_ref().is_some_and(|parts| parts.internal_steps.binary_search(&at).is_ok());
        self.steps.iter().enumerate().any(|(at, step)| is_internal(step.key()) && !is_allowed(at))
    }
}

impl PrefixableKeys for Scan {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        self.keys.prepend_prefix(prefix);
        if let Some(key) = &mut self.after {
            key.prepend_prefix(prefix);
        }
    }
}

impl PrefixableKeys for ConditionalSelect {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        for condition in self.conditions.iter_mut() {
            condition.prepend_prefix(prefix);
        }

        match &mut self.wanted {
            SelectTarget::Keys(keys) | SelectTarget::Ttls(keys) => {
                for key in keys.iter_mut() {
                    key.0.prepend_prefix(prefix);
                }
            }
            SelectTarget::Page(scan)
            | SelectTarget::PageBack(scan)
            | SelectTarget::KeyPage(scan)
            | SelectTarget::Outlines(scan) => scan.prepend_prefix(prefix),
        }
    }
}

impl PrefixableKeys for ReadSnapshotRequest {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        match self {
            Self::Open { .. } | Self::Close(_) => {}
            Self::Read(_, read) => read.prepend_prefix(prefix),
        }
    }
}

impl PrefixableKeys for ReadSnapshotSelection {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        match self {
            Self::Keys(keys) | Self::Ttls(keys) => {
                for key in keys.iter_mut() {
                    key.0.prepend_prefix(prefix);
                }
            }
            Self::Page(scan)
            | Self::PageBack(scan)
            | Self::Count(scan)
            | Self::KeyPage(scan)
            | Self::PageWithTtls(scan) => scan.prepend_prefix(prefix),
        }
    }
}

impl PrefixableKeys for WatchRequest {
    fn prepend_prefix(&mut self, prefix: &[u8]) {
        self.keys.prepend_prefix(prefix);
        if let MirrorLoadProgress::Key(key) = &mut self.through {
            key.prepend_prefix(prefix);
        }
    }
}
