//! The values that `raftmap bench` writes: text like JSON, which compresses about as well as real documents do.
//!
//! One long text is generated at the start, and each value is a slice of it at a random offset. Drawing a value
//! therefore neither allocates nor copies.

use std::sync::Arc;

use raftmap::storage::random::SplitMix64;

/// The names of the fields in the text, which repeat in this order.
const FIELD_NAMES: [&str; 8] =
    ["identifier", "created_at", "updated_at", "owner", "description", "status", "location", "revision"];
/// The number of offsets at which a value may start. It is so large that two values rarely overlap within one block of
/// an LSM table, where they would compress too well.
const VALUE_COUNT: usize = 1 << 20;

/// A source of values. Clones share the text.
#[derive(Clone)]
pub(super) struct BenchValues {
    text: Arc<[u8]>,
    /// The length of each value.
    value_bytes: usize,
}

impl BenchValues {
    /// Generates the text, as fields like `"owner":"1f3a09bc",` with random digits.
    pub(super) fn new(value_bytes: usize, mut random: SplitMix64) -> Self {
        let mut field = |name| format!("\"{name}\":\"{:08x}\",", random.draw() as u32).into_bytes();
        let text = FIELD_NAMES.iter().cycle().flat_map(&mut field).take(VALUE_COUNT + value_bytes).collect();
        Self { text, value_bytes }
    }

    /// Returns a random value.
    pub(super) fn draw(&self, random: &mut SplitMix64) -> &[u8] {
        let offset = random.scaled_below(VALUE_COUNT as u64) as usize;
        &self.text[offset..offset + self.value_bytes]
    }
}
