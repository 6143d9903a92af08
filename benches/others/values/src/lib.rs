//! The values that the other systems get: slices of one text like JSON, as those of `raftmap bench` are.

use std::cell::Cell;
use std::sync::LazyLock;

const FIELD_NAMES: [&str; 8] =
    ["identifier", "created_at", "updated_at", "owner", "description", "status", "location", "revision"];
const TEXT_BYTES: usize = 1 << 20;
/// A prime, so that the slices begin everywhere in turn.
const STRIDE: usize = 7_919;

static TEXT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let field = |(number, name): (u64, &&str)| {
        let digits = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
        format!("\"{name}\":\"{digits:08x}\",").into_bytes()
    };
    (1..).zip(FIELD_NAMES.iter().cycle()).flat_map(field).take(2 * TEXT_BYTES).collect()
});

/// Another value at each call, of up to 1 MiB.
pub fn next_value(length: usize) -> &'static [u8] {
    thread_local!(static START: Cell<usize> = const { Cell::new(0) });
    START.set((START.get() + STRIDE) % TEXT_BYTES);
    &TEXT[START.get()..][..length]
}
