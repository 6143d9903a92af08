//! The pure logic of watches and mirrors: how responses update them. No sockets or clocks, so the simulator runs it too.

use std::collections::BTreeMap;

use bytes::Bytes;
use imbl::OrdMap;

use crate::kv::{KeyChange, Keys, MirrorLoadProgress, Versioned, WatchRequest, WatchResponse};

/// A consistent snapshot of some keys at one log index. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct View {
    index: u64,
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
    /// The new value; `None`: the key was removed.
    pub now: Option<Versioned>,
    /// The key was removed because its TTL ran out.
    pub expired: bool,
}

/// The difference between two views of a [`Mirror`](crate::Mirror).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The index of the later view.
    pub index: u64,
    /// One change for each key that differs, in ascending key order. May be empty, if a key was created and removed again and a
    /// view was taken in between.
    pub changes: Vec<Change>,
    /// The update combines, or may combine, several log entries.
    pub merged: bool,
}

/// An event of a [`Watch`](crate::Watch).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// One log entry has changed watched keys.
    Changes {
        /// The entry's log index.
        index: u64,
        /// The keys that expired, then those changed by the write or transaction.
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
    /// - The client switched clusters.
    Gap {
        /// All changes up to this index were delivered.
        after: u64,
        /// The index after which the watch continues. Below `after` if the cluster was bootstrapped again and its log is shorter.
        until: u64,
    },
}

impl View {
    /// The view reflects the log up to this index, and nothing later.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The value of `key` and its version.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Versioned> {
        self.pairs.get(key.as_ref())
    }

    /// All pairs, in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Versioned)> {
        self.pairs.iter()
    }

    /// The pairs of a range, in ascending key order.
    pub fn range(&self, keys: Keys) -> impl Iterator<Item = (&Bytes, &Versioned)> {
        let (Keys::Prefix(first) | Keys::Range { start: first, .. }) = keys.clone();
        self.pairs.range(first..).take_while(move |(key, _)| keys.contains(key))
    }

    /// The number of pairs.
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Whether there is no pair.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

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

/// The position of a watch.
#[derive(Clone, Debug)]
pub struct WatchCursor {
    /// The watched keys.
    pub keys: Keys,
    /// All changes up to this index were delivered.
    pub after: u64,
}

impl WatchCursor {
    /// The next request.
    pub fn next_request(&self, wait_ms: u32) -> WatchRequest {
        WatchRequest { keys: self.keys.clone(), after: self.after, through: MirrorLoadProgress::All, wait_ms }
    }

    /// Continues after the index `until` of another cluster's log, and returns the gap.
    pub fn restart_in_new_cluster(&mut self, until: u64) -> Event {
        Event::Gap { after: std::mem::replace(&mut self.after, until), until }
    }

    /// Advances the cursor by a response, and returns its events.
    pub fn apply_response(&mut self, response: WatchResponse) -> Vec<Event> {
        let mut events = Vec::new();
        if response.after != self.after {
            events.push(Event::Gap { after: self.after, until: response.after });
        }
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

/// A copy of some keys, and its changes since the last update that its reader got.
#[derive(Debug)]
pub struct MirrorState {
    keys: Keys,
    shown: View,
    was_loaded: bool,
    /// A copy that replaces `shown` once it is complete, and how far it is loaded.
    loading: Option<(View, MirrorLoadProgress)>,
    /// How often loading has restarted since the copy was last complete.
    load_restarts: u32,
    /// The undelivered changes. Bounded by the keys of the two views, however slow the reader is.
    undelivered: BTreeMap<Bytes, Change>,
    /// The log index of the first undelivered change. `merged` is set if later entries added more.
    first_undelivered: Option<u64>,
    merged: bool,
    /// The reader has taken a view with undelivered changes, and must get an update even if they are reverted.
    has_viewed_undelivered: bool,
}

impl MirrorState {
    /// An empty copy that is yet to be loaded.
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

    /// The latest complete copy.
    pub fn view(&self) -> &View {
        &self.shown
    }

    /// As `view`, for a reader that relies on the copy until the next update.
    pub fn take_baseline(&mut self) -> View {
        self.has_viewed_undelivered |= !self.undelivered.is_empty();
        self.shown.clone()
    }

    /// Whether a newer copy is being loaded.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Starts loading a new copy, from another cluster. The old copy is shown until the new one is complete.
    pub fn reload(&mut self) {
        self.loading = Some((View::default(), MirrorLoadProgress::Nothing));
    }

    /// How often the map has changed faster than the copy was loaded.
    pub fn load_restarts(&self) -> u32 {
        self.load_restarts
    }

    /// The next request.
    pub fn next_request(&self, wait_ms: u32) -> WatchRequest {
        let keys = self.keys.clone();
        match &self.loading {
            Some((view, through)) => {
                WatchRequest { keys, after: view.index, through: through.clone(), wait_ms: 0 }
            }
            None => WatchRequest { keys, after: self.shown.index, through: MirrorLoadProgress::All, wait_ms },
        }
    }

    /// Applies a response, unless another response to the same request came first.
    pub fn apply_response(&mut self, request: &WatchRequest, response: WatchResponse) {
        if *request != self.next_request(request.wait_ms) {
            return;
        }
        if request.through != MirrorLoadProgress::Nothing && response.after != request.after {
            sometimes!("a mirror restarted loading its keys");
            self.load_restarts += u32::from(self.is_loading());
            self.loading = Some((View::default(), MirrorLoadProgress::Nothing));
        } else if let Some((view, through)) = self.loading.take() {
            self.apply_loaded_page(view, through, response);
        } else {
            self.shown.index = response.index;
            for changed in response.changes {
                self.merged |= *self.first_undelivered.get_or_insert(changed.index) != changed.index;
                let change = self.shown.apply(changed);
                self.record_undelivered(change);
            }
        }
    }

    fn apply_loaded_page(
        &mut self,
        mut view: View,
        mut through: MirrorLoadProgress,
        response: WatchResponse,
    ) {
        view.index = response.index;
        for changed in response.changes {
            _ = view.apply(changed);
        }
        if let Some(page) = response.page {
            let last = if page.more { page.pairs.last() } else { None };
            through = last.map_or(MirrorLoadProgress::All, |pair| MirrorLoadProgress::Key(pair.key.clone()));
            for pair in page.pairs {
                view.pairs.insert(pair.key, Versioned { value: pair.value, version: pair.version });
            }
        }
        match through {
            MirrorLoadProgress::All => self.replace_view(view),
            MirrorLoadProgress::Nothing | MirrorLoadProgress::Key(_) => self.loading = Some((view, through)),
        }
    }

    fn replace_view(&mut self, new: View) {
        let old = std::mem::replace(&mut self.shown, new.clone());
        self.load_restarts = 0;
        // The initial load is not reported as an update.
        if !std::mem::replace(&mut self.was_loaded, true) {
            return;
        }
        let came = new.pairs.keys().filter(|key| old.get(key).is_none());
        for key in old.pairs.keys().chain(came).filter(|key| old.get(key) != new.get(key)) {
            let before = old.get(key).cloned();
            let now = new.get(key).cloned();
            self.record_undelivered(Change { key: key.clone(), before, now, expired: false });
        }
        self.merged = true;
    }

    fn record_undelivered(&mut self, mut change: Change) {
        if let Some(earlier) = self.undelivered.remove(&change.key) {
            change.before = earlier.before;
        }
        if change.before != change.now {
            self.undelivered.insert(change.key.clone(), change);
        }
    }

    /// The changes since the previous call, if there are any.
    pub fn take_update(&mut self) -> Option<Update> {
        if !std::mem::take(&mut self.has_viewed_undelivered) && self.undelivered.is_empty() {
            return None;
        }
        self.first_undelivered = None;
        let changes = std::mem::take(&mut self.undelivered).into_values().collect();
        Some(Update { index: self.shown.index, changes, merged: std::mem::take(&mut self.merged) })
    }
}
