//! The generator behind `math.random` in scripts: POSIX's `lrand48`, a linear congruential generator.
//!
//! Lua's own generator is C's `rand`, whose seed all scripts and the application would share. The functions here keep
//! no state: `prelude.lua` holds the state for one run, and passes it in. The state has 48 bits, so a Lua number, which
//! is an `f64`, holds it exactly.

use mlua::prelude::{Lua, LuaResult};

// POSIX fixes these numbers. A step is `state * MULTIPLIER + INCREMENT`, cut to 48 bits.
const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 0xb;
const STATE_MASK: u64 = (1 << 48) - 1;
/// The low 16 bits of a state that has just been seeded.
const SEEDED_LOW_BITS: u64 = 0x330e;

/// Returns the state after `math.randomseed(seed)`. As in `srand48`, the low 32 bits of the seed become the high bits
/// of the state.
pub(super) fn seeded_state(_: &Lua, seed: f64) -> LuaResult<f64> {
    Ok((u64::from(seed as i64 as u32) << 16 | SEEDED_LOW_BITS) as f64)
}

/// Advances the generator. Returns the next state, and a number in `0.0..1.0`. `state` is `None` at the first draw of a
/// run that has set no seed, which then gets an unpredictable state.
pub(super) fn draw(_: &Lua, state: Option<f64>) -> LuaResult<(f64, f64)> {
    let state = match state {
        Some(state) => state as u64,
        None => getrandom::u64().map_err(mlua::Error::runtime)?,
    };

    // The result of `lrand48` is the high 31 bits of the state. The remainder keeps the fraction below 1.
    let next = state.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK;
    let drawn = (next >> 17) as i32 % i32::MAX;
    Ok((next as f64, f64::from(drawn) / f64::from(i32::MAX)))
}
