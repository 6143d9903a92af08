//! The history of a log: every state that it went through, frame by frame, and which of them were acknowledged.

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{Batch, Entry, HardState, Index, Position, SnapshotId, SnapshotMark, Term};

/// One entry. The `serial` in its payload makes it unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(crate) term: Term,
    pub(crate) serial: u64,
    pub(crate) size: usize,
    /// The indexes that it spans before its own: the payload's eighth byte.
    pub(crate) earlier: u8,
}

impl Item {
    pub(crate) fn payload(&self) -> Bytes {
        let mut bytes = self.serial.to_le_bytes().to_vec();
        bytes[7] = self.earlier;
        bytes.resize(self.size.max(8), self.serial as u8);
        bytes.into()
    }
}

/// One complete state of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Option<SnapshotId>,
    /// The entry at each index above the snapshot.
    pub(crate) items: Vec<Item>,
}

impl State {
    pub(crate) fn base(&self) -> Position {
        self.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position)
    }

    pub(crate) fn last(&self) -> Position {
        let base = self.base();
        let index = Index(base.index.0 + self.items.len() as u64);
        Position { index, term: self.items.last().map_or(base.term, |item| item.term) }
    }

    /// The entry's id at `index`, which lies between the snapshot and the last entry.
    pub(crate) fn position(&self, index: u64) -> Position {
        match index.checked_sub(self.base().index.0 + 1) {
            None => self.base(),
            Some(at) => Position { index: Index(index), term: self.items[at as usize].term },
        }
    }

    /// The end of the entry that lies `back` entries before the last one, or the snapshot.
    pub(crate) fn back(&self, back: usize) -> Position {
        let indexes: usize = self.items.chunk_by(Item::eq).rev().take(back).map(<[Item]>::len).sum();
        self.position(self.last().index.0 - indexes as u64)
    }

    fn truncate(&mut self, to: Position) {
        self.items.truncate((to.index.0 - self.base().index.0) as usize);
    }

    fn mark(&mut self, mark: &SnapshotMark) {
        let position = mark.snapshot.position;
        let covered = (position.index.0.saturating_sub(self.base().index.0) as usize).min(self.items.len());
        self.items.drain(..if mark.reset { self.items.len() } else { covered });
        self.snapshot = Some(mark.snapshot);
    }
}

/// The state after each queued frame, and the last acknowledged one.
#[derive(Clone, Debug)]
pub(crate) struct StateHistory {
    pub(crate) states: Arc<Vec<State>>,
    /// Index of the last acknowledged state.
    pub(crate) acked: usize,
    /// For each unacknowledged batch: its number, and the state after it.
    waiting: Vec<(u64, usize)>,
    serial: u64,
}

impl Default for StateHistory {
    fn default() -> Self {
        Self { states: Arc::new(vec![State::default()]), acked: 0, waiting: Vec::new(), serial: 0 }
    }
}

impl StateHistory {
    /// A history that begins with an acknowledged state. New entries get serials that the state does not have.
    pub(crate) fn beginning_with(state: State) -> Self {
        let serial = state.items.iter().map(|item| item.serial).max().unwrap_or(0);
        Self { states: Arc::new(vec![state]), serial, ..Self::default() }
    }

    /// The state that the log will be in when everything queued is durable.
    pub(crate) fn now(&self) -> &State {
        self.states.last().expect("a history has at least one state")
    }

    /// A new entry after the last one.
    pub(crate) fn propose(&mut self, last: Position, term: Term, size: usize, earlier: u8) -> (Entry, Item) {
        self.serial += 1;
        let item = Item { term, serial: self.serial, size: size.max(8), earlier };
        let index = Index(last.index.0 + 1 + u64::from(earlier));
        (Entry::new(Position { index, term }, item.payload()), item)
    }

    /// Notes a batch, frame by frame in the order in which it is written.
    pub(crate) fn push(&mut self, number: u64, batch: &Batch, items: &[Item]) {
        let mut state = self.now().clone();
        let states = Arc::make_mut(&mut self.states);
        if let Some(hard_state) = batch.hard_state {
            state.hard_state = hard_state;
            states.push(state.clone());
        }
        if let Some(to) = batch.truncate {
            state.truncate(to);
            states.push(state.clone());
        }
        for item in items {
            state.items.extend(std::iter::repeat_n(*item, 1 + usize::from(item.earlier)));
            states.push(state.clone());
        }
        if let Some(mark) = &batch.snapshot {
            state.mark(mark);
            states.push(state);
        }
        self.waiting.push((number, self.states.len() - 1));
    }

    /// Notes that every batch up to `number` is durable.
    pub(crate) fn acknowledge(&mut self, number: u64) {
        while let Some((_, state)) = self.waiting.first().filter(|(batch, _)| *batch <= number) {
            self.acked = *state;
            self.waiting.remove(0);
        }
    }

    /// Continues from state `at`: the later states are lost, and must not reappear.
    pub(crate) fn continue_from(&mut self, at: usize) {
        Arc::make_mut(&mut self.states).truncate(at + 1);
        self.acked = at;
        self.waiting.clear();
    }

    /// The latest state that equals `found`, among those that recovery may find.
    pub(crate) fn find_state(&self, found: &State) -> Result<usize, String> {
        find_state(&self.states, self.acked, found)
    }
}

/// Which of the states from `acked` on is `found`.
pub(crate) fn find_state(states: &[State], acked: usize, found: &State) -> Result<usize, String> {
    if let Some(at) = (acked..states.len()).rev().find(|at| &states[*at] == found) {
        return Ok(at);
    }
    let what = match states.iter().position(|state| state == found) {
        Some(old) => format!("state {old} is older than the acknowledged one, {acked}"),
        None => "a state that the log was never in".to_owned(),
    };
    Err(format!(
        "{what}\nfound: {found:?}\nacknowledged: {:?}\nlast queued: {:?}",
        states[acked],
        states.last()
    ))
}
