//! The library `cjson` for scripts, with the results and error messages of Lua CJSON 2.1.0, which Redis includes.
//!
//! The dialect is not quite JSON: strings are arbitrary bytes, and numbers are whatever C's `strtod` reads.
//! `library.lua` checks the arguments and keeps the settings. It calls `encode` and `decode`, which charge their work
//! to the script's budget of steps. Neither of them recurses, so no nesting can overflow the thread's stack.

mod decode;
mod encode;
mod number;

use std::sync::Arc;

use mlua::IntoLuaMulti;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaResult, LuaTable, LuaValue};

use super::budget::{ScriptBudget, ScriptBudgetExceeded};
use super::sandbox::{BundledLuaModule, metered_function};

/// The deepest nesting, whatever limit a script sets. Each open level holds two references into the Lua state, and Rust
/// can have only 8,000 of those.
const JSON_DEPTH_MAX: usize = 2_000;
/// The steps that encoding or decoding one value costs, in addition to the steps for its bytes.
const SCRIPT_STEPS_PER_JSON_VALUE: u64 = 8;

static LIBRARY: BundledLuaModule = BundledLuaModule::new("=cjson", include_str!("library.lua"));

/// Why encoding or decoding has failed.
enum LuaCjsonError {
    /// The input is invalid. The message is raised in the script, which may catch it.
    Invalid(String),
    /// The interpreter has failed, or the script's budget has run out.
    Lua(mlua::Error),
}

impl From<mlua::Error> for LuaCjsonError {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(error)
    }
}

impl From<ScriptBudgetExceeded> for LuaCjsonError {
    fn from(why: ScriptBudgetExceeded) -> Self {
        Self::Lua(why.into())
    }
}

/// Loads the library into `lua`. Returns a Lua function that makes a new table `cjson` with the default settings.
pub(super) fn load_cjson(lua: &Lua, budget: &Arc<ScriptBudget>) -> LuaResult<LuaFunction> {
    let encode = metered_function(
        lua,
        budget,
        |lua, budget, (value, settings, next): (LuaValue, LuaTable, LuaFunction)| {
            to_pcall_results(lua, encode::encode_lua_as_json(lua, budget, value, &settings, &next))
        },
    )?;
    let decode =
        metered_function(lua, budget, |lua, budget, (text, settings): (mlua::LuaString, LuaTable)| {
            to_pcall_results(lua, decode::decode_json_to_lua(lua, budget, &text.as_bytes(), &settings))
        })?;

    LIBRARY.load(lua)?.call((encode, decode, LuaValue::NULL))
}

/// Converts an outcome into results like those of `pcall`: `true` and the value, or `false` and a message.
fn to_pcall_results(lua: &Lua, outcome: Result<LuaValue, LuaCjsonError>) -> LuaResult<LuaMultiValue> {
    match outcome {
        Ok(value) => (true, value).into_lua_multi(lua),
        Err(LuaCjsonError::Invalid(why)) => (false, why).into_lua_multi(lua),
        Err(LuaCjsonError::Lua(error)) => Err(error),
    }
}
