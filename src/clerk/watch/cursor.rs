//! The pure logic of watches and mirrors: which request comes next, and how a response updates them. It uses no sockets
//! or clocks, so the simulator runs it too.
//!
//! A request asks a member for the changes of some keys after a log index. Members keep only a short history of
//! changes. If a response starts at another index than the requested one, changes may have been missed, which is a
//! *gap*.
//!
//! A *watch* passes the changes and gaps on to its reader. Its whole state is a [`WatchCursor`].
//!
//! A *mirror* keeps a local copy of the keys, in a [`MirrorState`]:
//!
//! 1. It loads the keys page by page. Each response also has the changes to the keys loaded so far, so the partial copy
//!    always matches one log index.
//! 2. The complete copy becomes the [`View`] that the reader sees.
//! 3. Each later change is applied to the view. It is also recorded as *undelivered*, until the reader takes all such
//!    changes as one [`Update`].
//! 4. After a gap, the mirror loads a new copy while the reader still sees the old view. The difference between the two
//!    becomes undelivered changes.
//!
//! Undelivered changes are combined by key. If `a` goes from 1 to 2 and then to 3 before the reader asks, the update
//! has one change from 1 to 3. If `b` is created and removed again, the update does not mention `b`.
//!
//! A request's `through` field says how far the copy is loaded: no key, all keys up to a given one, or all keys. The
//! member sends the changes of the loaded keys, and the next page of the others. A watch loads nothing, and so always
//! asks as if all keys were loaded.

use std::collections::BTreeMap;

use bytes::Bytes;
use imbl::OrdMap;

use crate::kv::{KeyChange, Keys, MirrorLoadProgress, Versioned, WatchRequest, WatchResponse};

/// A consistent snapshot of some keys at one log index. A view is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct View {
    index: u64,
    /// The pairs, in a persistent map whose clones share their unchanged parts.
    pairs: OrdMap<Bytes, Versioned>,
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The previous value. Always `None` from a [`Watch`](crate::Watch), which keeps no copy.
    pub before: Option<Versioned>,
    /// The new value, or `None` if the key was removed.
    pub now: Option<Versioned>,
    /// Whether the key was removed because its TTL ran out.
    pub expired: bool,
}

/// The difference between two views of a [`Mirror`](crate::Mirror).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The index of the later view.
    pub index: u64,
    /// One change for each key that differs, in ascending key order. The list may be empty, if a key was created and
    /// removed again and a view was taken in between.
    pub changes: Vec<Change>,
    /// Whether the update combines, or may combine, several log entries.
    pub merged: bool,
}

/// An event of a [`Watch`](crate::Watch).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// One log entry has changed watched keys.
    Changes {
        /// The entry's log index.
        index: u64,
        /// The keys that expired, followed by the keys that the write or transaction changed.
        changes: Vec<Change>,
    },
    /// Changes may have been missed: read the keys again. The watch continues after `until`.
    ///
    /// A watch gets a gap in these cases:
    ///
    /// - It has fallen behind the short change history that members keep in memory.
    /// - It was idle and lost its member while the whole map changed by more than 0.8 MiB/s. An idle watch learns the current
    ///   index only every 5 s, so this gap may hide no change.
    /// - It starts beyond the end of the log. The gap's `until` is then lower than the requested index.
    /// - It resumes from an index from before the map was closed or the cluster was restarted, which empties the
    ///   history.
    /// - The client switched clusters.
    Gap {
        /// All changes up to this index were delivered.
        after: u64,
        /// The index after which the watch continues. Below `after` if the cluster was restored and its log
        /// is shorter.
        until: u64,
    },
}

impl View {
    /// Returns the log index of the view, which reflects the log up to this index and nothing later.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the value of `key` and its version, or `None` if the key is absent.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Versioned> {
        self.pairs.get(key.as_ref())
    }

    /// Returns all pairs, in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Versioned)> {
        self.pairs.iter()
    }

    /// Returns the pairs of a range, in ascending key order.
    pub fn range(&self, keys: Keys) -> impl Iterator<Item = (&Bytes, &Versioned)> {
        let (Keys::Prefix(first) | Keys::Range { start: first, .. }) = keys.clone();
        self.pairs.range(first..).take_while(move |(key, _)| keys.contains(key))
    }

    /// Returns the number of pairs.
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns whether the view has no pairs.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Applies a change from a server, and returns it together with the key's previous value.
    fn apply(&mut self, changed: KeyChange) -> Change {
        let change = Change::from(changed);
        let before = match &change.now {
            Some(now) => self.pairs.insert(change.key.clone(), now.clone()),
            None => self.pairs.remove(&change.key),
        };
        Change { before, ..change }
    }
}

impl From<KeyChange> for Change {
    fn from(KeyChange { index, key, value, expired }: KeyChange) -> Self {
        Self { key, before: None, now: value.map(|value| Versioned { value, version: index }), expired }
    }
}

/// The position of a watch in the log.
#[derive(Clone, Debug)]
pub struct WatchCursor {
    /// The watched keys.
    pub keys: Keys,
    /// All changes up to this index were delivered.
    pub after: u64,
}

impl WatchCursor {
    /// Returns the request for the changes after the cursor. The member may wait up to `wait_ms` milliseconds for a
    /// change.
    pub fn next_request(&self, wait_ms: u32) -> WatchRequest {
        WatchRequest {
            keys: self.keys.clone(),
            after: self.after,
            through: MirrorLoadProgress::All,
            wait_ms,
            awaits_job: false,
        }
    }

    /// Moves the cursor to the index `until` in the log of a restored or new cluster, and returns the gap to report.
    pub fn restart_in_new_cluster(&mut self, until: u64) -> Event {
        Event::Gap { after: std::mem::replace(&mut self.after, until), until }
    }

    /// Advances the cursor past `response`, and returns the response's events.
    pub fn apply_response(&mut self, response: WatchResponse) -> Vec<Event> {
        let mut events = Vec::new();
        if response.after != self.after {
            events.push(Event::Gap { after: self.after, until: response.after });
        }

        // The changes are in log order. Those of one log entry form one event.
        for changed in response.changes {
            match events.last_mut() {
                Some(Event::Changes { index, changes }) if *index == changed.index => {
                    changes.push(changed.into())
                }
                Some(_) | None => {
                    events.push(Event::Changes { index: changed.index, changes: vec![changed.into()] })
                }
            }
        }

        self.after = response.index;
        events
    }
}

/// A mirror's copy of some keys, and the changes since the last update that its reader took.
#[derive(Debug)]
pub struct MirrorState {
    /// The mirrored keys.
    keys: Keys,
    /// The latest complete copy, which the reader sees.
    shown: View,
    /// Whether the first load has completed.
    was_loaded: bool,
    /// A copy that replaces `shown` once it is complete, and how far it is loaded.
    loading: Option<(View, MirrorLoadProgress)>,
    /// The number of times that loading has restarted since the copy was last complete.
    load_restarts: u32,
    /// The net change of each key since the last update. However slow the reader is, there are no more changes than
    /// keys in the two views.
    undelivered: BTreeMap<Bytes, Change>,
    /// The log index of the first undelivered change.
    first_undelivered: Option<u64>,
    /// Whether the undelivered changes come from several log entries, or from a reload.
    merged: bool,
    /// Whether the reader has taken a view that includes undelivered changes. The reader must then get an update even
    /// if later changes cancel them out. For example, it has seen a new key in a view, and the key is then removed
    /// again.
    has_viewed_undelivered: bool,
}

impl MirrorState {
    /// Creates an empty copy of `keys` that is yet to be loaded.
    pub fn new(keys: Keys) -> Self {
        let shown = View::default();
        let loading = Some((View::default(), MirrorLoadProgress::Nothing));
        Self {
            keys,
            shown,
            loading,
            was_loaded: false,
            load_restarts: 0,
            undelivered: BTreeMap::new(),
            first_undelivered: None,
            merged: false,
            has_viewed_undelivered: false,
        }
    }

    /// Returns the latest complete copy.
    pub fn view(&self) -> &View {
        &self.shown
    }

    /// Returns the latest complete copy, and records that the reader has seen it. Unlike after `view`, the reader is
    /// sure to get an update once that copy is out of date.
    pub fn take_baseline(&mut self) -> View {
        self.has_viewed_undelivered |= !self.undelivered.is_empty();
        self.shown.clone()
    }

    /// Returns whether a new copy is being loaded.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Starts loading a new copy, after a gap or a change of cluster. The old copy is shown until the new one is
    /// complete.
    pub fn reload(&mut self) {
        self.loading = Some((View::default(), MirrorLoadProgress::Nothing));
    }

    /// Returns how often the current load has restarted, because the map changed faster than the copy was loaded.
    pub fn load_restarts(&self) -> u32 {
        self.load_restarts
    }

    /// Returns the next request. The member may wait up to `wait_ms` milliseconds for a change, unless a page is to be
    /// loaded.
    pub fn next_request(&self, wait_ms: u32) -> WatchRequest {
        let keys = self.keys.clone();
        match &self.loading {
            Some((view, through)) => WatchRequest {
                keys,
                after: view.index,
                through: through.clone(),
                wait_ms: 0,
                awaits_job: false,
            },
            None => WatchRequest {
                keys,
                after: self.shown.index,
                through: MirrorLoadProgress::All,
                wait_ms,
                awaits_job: false,
            },
        }
    }

    /// Applies the `response` to `request`.
    pub fn apply_response(&mut self, request: &WatchRequest, response: WatchResponse) {
        // Two tasks may have sent the same request. Only the first response fits the current state.
        if *request != self.next_request(request.wait_ms) {
            return;
        }

        // A gap invalidates the copy, unless nothing is loaded yet.
        let has_gap = response.after != request.after;
        if has_gap && request.through != MirrorLoadProgress::Nothing {
            sometimes!("a mirror restarted loading its keys");
            if self.is_loading() {
                self.load_restarts += 1;
            }
            self.reload();
            return;
        }

        match self.loading.take() {
            Some((view, through)) => self.apply_loaded_page(view, through, response),
            None => self.apply_changes(response),
        }
    }

    /// Applies a response to the complete copy, and records its changes as undelivered.
    fn apply_changes(&mut self, response: WatchResponse) {
        self.shown.index = response.index;
        for changed in response.changes {
            match self.first_undelivered {
                None => self.first_undelivered = Some(changed.index),
                Some(first) => self.merged |= first != changed.index,
            }

            let change = self.shown.apply(changed);
            self.record_undelivered(change);
        }
    }

    /// Applies a response to the partial copy `view`, which is loaded as far as `through` says. Shows the copy if it is
    /// complete.
    fn apply_loaded_page(
        &mut self,
        mut view: View,
        mut through: MirrorLoadProgress,
        response: WatchResponse,
    ) {
        // Bring the keys loaded so far up to the response's index.
        view.index = response.index;
        for changed in response.changes {
            _ = view.apply(changed);
        }

        // A response has no page if its changes did not reach the member's current state.
        if let Some(page) = response.page {
            through = match page.pairs.last() {
                Some(last) if page.more => MirrorLoadProgress::Key(last.key.clone()),
                Some(_) | None => MirrorLoadProgress::All,
            };
            for pair in page.pairs {
                view.pairs.insert(pair.key, Versioned { value: pair.value, version: pair.version });
            }
        }

        match through {
            MirrorLoadProgress::All => self.replace_view(view),
            MirrorLoadProgress::Nothing | MirrorLoadProgress::Key(_) => self.loading = Some((view, through)),
        }
    }

    /// Shows a newly loaded copy, and records its differences from the old copy as undelivered changes.
    fn replace_view(&mut self, new: View) {
        let old = std::mem::replace(&mut self.shown, new.clone());
        self.load_restarts = 0;

        // The initial load is not reported as an update.
        if !self.was_loaded {
            self.was_loaded = true;
            return;
        }

        // Compare the keys of the old copy, and then the keys that only the new copy has.
        let added = new.pairs.keys().filter(|key| old.get(key).is_none());
        for key in old.pairs.keys().chain(added).filter(|key| old.get(key) != new.get(key)) {
            let before = old.get(key).cloned();
            let now = new.get(key).cloned();
            self.record_undelivered(Change { key: key.clone(), before, now, expired: false });
        }
        self.merged = true;
    }

    /// Combines `change` with the undelivered change of the same key, if any. A change that restores the value and
    /// version that the reader last got leaves nothing to deliver.
    fn record_undelivered(&mut self, mut change: Change) {
        if let Some(earlier) = self.undelivered.remove(&change.key) {
            change.before = earlier.before;
        }
        if change.before != change.now {
            self.undelivered.insert(change.key.clone(), change);
        }
    }

    /// Returns the changes since the previous call, or `None` if the reader needs no update.
    pub fn take_update(&mut self) -> Option<Update> {
        if self.undelivered.is_empty() && !self.has_viewed_undelivered {
            return None;
        }

        self.has_viewed_undelivered = false;
        self.first_undelivered = None;
        let changes = std::mem::take(&mut self.undelivered).into_values().collect();
        Some(Update { index: self.shown.index, changes, merged: std::mem::take(&mut self.merged) })
    }
}
