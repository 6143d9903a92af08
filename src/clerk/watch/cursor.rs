//! What answers make of a copy of some keys, and of a stream of their changes: without sockets and clocks, so that
//! simulated worlds run it too.

use std::collections::BTreeMap;

use bytes::Bytes;
use imbl::OrdMap;

use crate::kv::{Changed, Keys, Through, Versioned, WatchRequest, WatchResponse};

/// Some keys of the map, all as they were at one place in the log. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct View {
    index: u64,
    pairs: OrdMap<Bytes, Versioned>,
}

/// What has become of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// What it held. A [`Watch`](crate::Watch) keeps no copy, and always says `None`.
    pub before: Option<Versioned>,
    /// What it holds; `None`: it is gone.
    pub now: Option<Versioned>,
    /// It went because its life was over.
    pub expired: bool,
}

/// The difference between two views of a [`Mirror`](crate::Mirror).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The index of the later view.
    pub index: u64,
    /// One for each key that differs, keys rising. None where a key came and went, and a view was taken between.
    pub changes: Vec<Change>,
    /// It sums up several entries of the log, or may do so.
    pub merged: bool,
}

/// What a [`Watch`](crate::Watch) tells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// One entry of the log has changed watched keys.
    Changes {
        /// The entry.
        index: u64,
        /// Keys whose lives were over, then those of the write or transaction.
        changes: Vec<Change>,
    },
    /// Changes may have been missed: read the keys again. The watch goes on behind `until`.
    Gap {
        /// Everything up to here was told.
        after: u64,
        /// Below `after` where the log does not go that far: the cluster was begun anew.
        until: u64,
    },
}

impl View {
    /// Everything up to this place in the log is in it, and nothing later.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The value of `key` and its version.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&Versioned> {
        self.pairs.get(key.as_ref())
    }

    /// All pairs, keys rising.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Versioned)> {
        self.pairs.iter()
    }

    /// The pairs of a stretch, keys rising.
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

    fn apply(&mut self, changed: Changed) -> Change {
        let change = Change::from(changed);
        let before = match &change.now {
            Some(now) => self.pairs.insert(change.key.clone(), now.clone()),
            None => self.pairs.remove(&change.key),
        };
        Change { before, ..change }
    }
}

impl From<Changed> for Change {
    fn from(Changed { index, key, value, expired }: Changed) -> Self {
        Self { key, before: None, now: value.map(|value| Versioned { value, version: index }), expired }
    }
}

/// Where a watch stands.
#[derive(Clone, Debug)]
pub struct Cursor {
    /// What is watched.
    pub keys: Keys,
    /// Everything up to here was told.
    pub after: u64,
}

impl Cursor {
    /// What to ask next.
    pub fn question(&self, wait_ms: u32) -> WatchRequest {
        WatchRequest { keys: self.keys.clone(), after: self.after, through: Through::All, wait_ms }
    }

    /// Goes on after this index of another cluster's log.
    pub fn restart(&mut self, until: u64) -> Event {
        Event::Gap { after: std::mem::replace(&mut self.after, until), until }
    }

    /// Goes on by the answer to that.
    pub fn take(&mut self, followed: WatchResponse) -> Vec<Event> {
        let mut events = Vec::new();
        if followed.after != self.after {
            events.push(Event::Gap { after: self.after, until: followed.after });
        }
        for changed in followed.changes {
            match events.last_mut() {
                Some(Event::Changes { index, changes }) if *index == changed.index => {
                    changes.push(changed.into())
                }
                Some(_) | None => {
                    events.push(Event::Changes { index: changed.index, changes: vec![changed.into()] })
                }
            }
        }
        self.after = followed.index;
        events
    }
}

/// A copy of some keys, and how it differs from what its reader was told last.
#[derive(Debug)]
pub struct MirrorState {
    keys: Keys,
    shown: View,
    was_whole: bool,
    /// A copy that takes the place of `shown` once it is whole, and how far it goes.
    loading: Option<(View, Through)>,
    /// How often loading began anew since the copy was whole.
    setbacks: u32,
    /// No more keys than the two views have, however long the reader sleeps.
    untold: BTreeMap<Bytes, Change>,
    /// The first entry of those changes, and whether there were others.
    first_untold: Option<u64>,
    merged: bool,
    /// The reader has taken a view with those changes, and must hear if they are undone.
    has_glimpsed: bool,
}

impl MirrorState {
    /// Empty, and to be loaded.
    pub fn new(keys: Keys) -> Self {
        let (shown, loading) = (View::default(), Some((View::default(), Through::Nothing)));
        Self {
            keys,
            shown,
            loading,
            was_whole: false,
            setbacks: 0,
            untold: BTreeMap::new(),
            first_untold: None,
            merged: false,
            has_glimpsed: false,
        }
    }

    /// The latest whole copy.
    pub fn view(&self) -> &View {
        &self.shown
    }

    /// The same, for a reader who goes by it until the next update.
    pub fn take_view(&mut self) -> View {
        self.has_glimpsed |= !self.untold.is_empty();
        self.shown.clone()
    }

    /// Whether a newer copy is being loaded.
    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Loads a new copy, from another cluster. The old one is shown until the new one is whole.
    pub fn reload(&mut self) {
        self.loading = Some((View::default(), Through::Nothing));
    }

    /// How often the map has changed faster than the copy was loaded.
    pub fn setbacks(&self) -> u32 {
        self.setbacks
    }

    /// What to ask next.
    pub fn question(&self, wait_ms: u32) -> WatchRequest {
        let keys = self.keys.clone();
        match &self.loading {
            Some((view, through)) => {
                WatchRequest { keys, after: view.index, through: through.clone(), wait_ms: 0 }
            }
            None => WatchRequest { keys, after: self.shown.index, through: Through::All, wait_ms },
        }
    }

    /// Goes on by an answer, unless another one to the same question was quicker.
    pub fn take(&mut self, asked: &WatchRequest, followed: WatchResponse) {
        if *asked != self.question(asked.wait_ms) {
            return;
        }
        if asked.through != Through::Nothing && followed.after != asked.after {
            sometimes!("a follower loaded its copy again");
            self.setbacks += u32::from(self.is_loading());
            self.loading = Some((View::default(), Through::Nothing));
        } else if let Some((view, through)) = self.loading.take() {
            self.load(view, through, followed);
        } else {
            self.shown.index = followed.index;
            for changed in followed.changes {
                self.merged |= *self.first_untold.get_or_insert(changed.index) != changed.index;
                let change = self.shown.apply(changed);
                self.note(change);
            }
        }
    }

    fn load(&mut self, mut view: View, mut through: Through, followed: WatchResponse) {
        view.index = followed.index;
        followed.changes.into_iter().for_each(|changed| _ = view.apply(changed));
        if let Some(page) = followed.page {
            let last = page.pairs.last().filter(|_| page.more);
            through = last.map_or(Through::All, |pair| Through::Key(pair.key.clone()));
            for pair in page.pairs {
                view.pairs.insert(pair.key, Versioned { value: pair.value, version: pair.version });
            }
        }
        match through {
            Through::All => self.show(view),
            Through::Nothing | Through::Key(_) => self.loading = Some((view, through)),
        }
    }

    fn show(&mut self, new: View) {
        let old = std::mem::replace(&mut self.shown, new.clone());
        self.setbacks = 0;
        // The first copy is no news.
        if !std::mem::replace(&mut self.was_whole, true) {
            return;
        }
        let came = new.pairs.keys().filter(|key| old.get(key).is_none());
        for key in old.pairs.keys().chain(came).filter(|key| old.get(key) != new.get(key)) {
            let (before, now) = (old.get(key).cloned(), new.get(key).cloned());
            self.note(Change { key: key.clone(), before, now, expired: false });
        }
        self.merged = true;
    }

    fn note(&mut self, mut change: Change) {
        if let Some(earlier) = self.untold.remove(&change.key) {
            change.before = earlier.before;
        }
        if change.before != change.now {
            self.untold.insert(change.key.clone(), change);
        }
    }

    /// The difference to the view at the call before, if there is one.
    pub fn update(&mut self) -> Option<Update> {
        if !std::mem::take(&mut self.has_glimpsed) && self.untold.is_empty() {
            return None;
        }
        self.first_untold = None;
        let changes = std::mem::take(&mut self.untold).into_values().collect();
        Some(Update { index: self.shown.index, changes, merged: std::mem::take(&mut self.merged) })
    }
}
