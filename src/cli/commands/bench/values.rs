//! The values of a benchmark: text like JSON, which compresses about as well as real documents do.

use std::sync::Arc;

use raftmap::storage::random::SplitMix64;

const FIELD_NAMES: [&str; 8] =
    ["identifier", "created_at", "updated_at", "owner", "description", "status", "location", "revision"];
/// The number of different values. Two in one block of a table rarely overlap.
const VALUE_COUNT: usize = 1 << 20;

/// One long text, of which each value is a slice.
#[derive(Clone)]
pub(super) struct BenchValues {
    text: Arc<[u8]>,
    value_bytes: usize,
}

impl BenchValues {
    pub(super) fn new(value_bytes: usize, mut random: SplitMix64) -> Self {
        let mut field = |name| format!("\"{name}\":\"{:08x}\",", random.draw() as u32).into_bytes();
        let text = FIELD_NAMES.iter().cycle().flat_map(&mut field).take(VALUE_COUNT + value_bytes).collect();
        Self { text, value_bytes }
    }

    pub(super) fn draw(&self, random: &mut SplitMix64) -> &[u8] {
        &self.text[random.scaled_below(VALUE_COUNT as u64) as usize..][..self.value_bytes]
    }
}
