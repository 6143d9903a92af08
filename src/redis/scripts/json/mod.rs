//! The library `cjson`, with the results and messages of Lua CJSON 2.1.0, which Redis has. Its dialect is not quite JSON: strings
//! are bytes, and numbers are whatever C reads. Neither direction recurses, so no nesting can overflow the thread's stack.

mod decode;
mod encode;
mod number;

use std::sync::Arc;

use mlua::IntoLuaMulti;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaResult, LuaTable, LuaValue};

use super::budget::{ScriptBudget, ScriptBudgetExceeded};
use super::sandbox::{BundledLuaModule, metered_function};

/// The deepest nesting, whatever a script sets. Each level holds two of the 8,000 references that Rust can have into a state.
const JSON_DEPTH_MAX: usize = 2_000;
/// What one value costs, besides its bytes.
const SCRIPT_STEPS_PER_JSON_VALUE: u64 = 8;

static LIBRARY: BundledLuaModule = BundledLuaModule::new("=cjson", include_str!("library.lua"));

enum LuaCjsonError {
    /// For the script, which may catch it.
    Invalid(String),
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

/// A function that returns a new table `cjson`, with the default settings.
pub(super) fn load_cjson(lua: &Lua, budget: &Arc<ScriptBudget>) -> LuaResult<LuaFunction> {
    let encode = metered_function(
        lua,
        budget,
        |lua, budget, (value, settings, next): (LuaValue, LuaTable, LuaFunction)| {
            to_pcall_results(lua, encode::encode_lua_as_json(lua, budget, value, &settings, &next))
        },
    )?;
    let decode = metered_function(lua, budget, |lua, budget, (text, settings): (mlua::String, LuaTable)| {
        to_pcall_results(lua, decode::decode_json_to_lua(lua, budget, &text.as_bytes(), &settings))
    })?;
    LIBRARY.load(lua)?.call((encode, decode, LuaValue::NULL))
}

/// As those of `pcall`.
fn to_pcall_results(lua: &Lua, outcome: Result<LuaValue, LuaCjsonError>) -> LuaResult<LuaMultiValue> {
    match outcome {
        Ok(value) => (true, value).into_lua_multi(lua),
        Err(LuaCjsonError::Invalid(why)) => (false, why).into_lua_multi(lua),
        Err(LuaCjsonError::Lua(error)) => Err(error),
    }
}
