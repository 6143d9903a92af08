//! The generator behind `math.random`: POSIX's `lrand48`. Lua's own is C's `rand`, whose seed all scripts and the application share.
//!
//! The state has 48 bits, so a number of Lua holds it. `prelude.lua` keeps it for one run.

use mlua::prelude::{Lua, LuaResult};

const STATE_MASK: u64 = (1 << 48) - 1;

/// The state after `math.randomseed`, which uses the low 32 bits of its argument.
pub(super) fn seeded_state(_: &Lua, seed: f64) -> LuaResult<f64> {
    Ok((u64::from(seed as i64 as u32) << 16 | 0x330e) as f64)
}

/// The next state, and a number in `0.0..1.0`. A run without a state gets an unpredictable one.
pub(super) fn draw(_: &Lua, state: Option<f64>) -> LuaResult<(f64, f64)> {
    let state = match state {
        Some(state) => state as u64,
        None => getrandom::u64().map_err(mlua::Error::runtime)?,
    };
    let next = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & STATE_MASK;
    let drawn = (next >> 17) as i32 % i32::MAX;
    Ok((next as f64, f64::from(drawn) / f64::from(i32::MAX)))
}
