//! The trace of a world: a hash of every event and of the bytes of every message, the latest events as text, and the counts of
//! the coverage marks.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::time::Duration;

use crate::marks;

/// The number of recent events that are kept as text.
const RECENT_EVENTS_KEPT: usize = 400;

/// The record of one world's events.
#[derive(Debug, Default)]
pub struct Trace {
    hash: TraceHash,
    lines: VecDeque<TraceLine>,
    pub events: u64,
    /// How often each coverage mark was hit.
    pub marks: MarkCounts,
    /// The total of the counts in `marks`.
    pub marks_hit: u64,
}

/// Hit counts by coverage mark.
pub type MarkCounts = BTreeMap<&'static str, u64>;

#[derive(Debug)]
struct TraceLine {
    at: Duration,
    node: usize,
    label: &'static str,
    a: u64,
    b: u64,
}

impl Trace {
    /// Records an event at a node or client, with two numbers that distinguish it from similar events.
    pub fn record_event(&mut self, at: Duration, node: usize, description: &'static str, a: u64, b: u64) {
        self.hash_event(at, [node as u64, a, b]);
        self.hash.hash_bytes(description.as_bytes());
        self.events += 1;
        if self.lines.len() == RECENT_EVENTS_KEPT {
            self.lines.pop_front();
        }
        self.lines.push_back(TraceLine { at, node, label: description, a, b });
    }

    /// Adds an event to the hash only.
    pub fn hash_event(&mut self, at: Duration, numbers: [u64; 3]) {
        self.hash.hash_word(at.as_nanos() as u64);
        numbers.into_iter().for_each(|number| self.hash.hash_word(number));
    }

    /// Adds a message's bytes to the hash only.
    pub fn hash_bytes(&mut self, bytes: &[u8]) {
        self.hash.hash_bytes(bytes);
    }

    /// Counts a hit of a coverage mark. The tally of many seeds shows which marks were never hit.
    ///
    /// # Panics
    /// When the lists in [`marks`] lack `name`.
    pub fn sometimes(&mut self, name: &'static str) {
        self.marks_hit += 1;
        if let Some(count) = self.marks.get_mut(name) {
            *count += 1;
            return;
        }
        assert!(marks::all().any(|listed| listed == name), "{name:?} is not in the list of marks");
        self.marks.insert(name, 1);
    }

    /// The hash of all events and messages so far. Equal runs have equal hashes.
    pub fn hash(&self) -> u64 {
        self.hash.0
    }

    pub fn recent_events_text(&self) -> String {
        let mut story = String::new();
        for TraceLine { at, node, label: what, a, b } in &self.lines {
            let _written = writeln!(story, "{:>12.6} {:>3} {what} {a} {b}", at.as_secs_f64(), node + 1);
        }
        story
    }
}

/// A fast, non-cryptographic hash of eight bytes at a time, because it covers every message.
#[derive(Clone, Copy, Debug, Default)]
struct TraceHash(u64);

impl TraceHash {
    fn hash_word(&mut self, word: u64) {
        let mixed = (self.0.rotate_left(26) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn hash_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.hash_word(u64::from_le_bytes(*word)));
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.hash_word(u64::from_le_bytes(last));
        self.hash_word(bytes.len() as u64);
    }
}
