//! One run of a script, in a Lua state of its own: no script sees what another has left behind. The state has a limit on memory
//! and a hook that spends the budget. `prelude.lua` decides what the script can call.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaOptions, LuaResult, LuaString, LuaTable, LuaValue};
use mlua::{ChunkMode, HookTriggers, IntoLuaMulti, StdLib, VmState};

use super::budget::{Budget, STRIDE, Stopped};
use super::cache::sha1;
use super::pattern::{Capture, Failure, Matcher};
use super::values::{self, Reader};
use crate::redis::commands::{Command, Kind};
use crate::redis::draft::Draft;
use crate::redis::resp::{Outcome, Refusal, Reply, refusal};

/// The memory of one state, including garbage that has not been collected yet.
const MEMORY_MAX: usize = 32 << 20;
const PRELUDE: &str = include_str!("prelude.lua");

pub(super) struct Call<'a> {
    pub(super) body: &'a [u8],
    pub(super) keys: &'a [Bytes],
    pub(super) args: &'a [Bytes],
    pub(super) is_read_only: bool,
    pub(super) end: Instant,
}

/// Compiles a script without running it.
pub(super) fn check(body: &[u8]) -> Result<(), Refusal> {
    state(StdLib::NONE).and_then(|lua| compile(&lua, body).map(drop)).map_err(refused)
}

/// Fails if the script raises an error or reaches a limit. The draft may then have some of its writes.
pub(super) fn run(call: &Call<'_>, draft: &mut Draft) -> Outcome {
    let budget = Arc::new(Budget::new(call.end));
    let outcome = evaluate(call, draft, &budget);
    budget.spend(0).map_err(refusal)?;
    outcome.map_err(refused)?
}

fn state(libraries: StdLib) -> LuaResult<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::default())?;
    lua.set_memory_limit(MEMORY_MAX)?;
    Ok(lua)
}

/// Accepts only source text: Lua does not verify bytecode.
fn compile(lua: &Lua, body: &[u8]) -> LuaResult<LuaFunction> {
    lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text).into_function()
}

fn evaluate(call: &Call<'_>, draft: &mut Draft, budget: &Arc<Budget>) -> LuaResult<Outcome> {
    let lua = state(StdLib::STRING | StdLib::TABLE | StdLib::MATH)?;
    let script = compile(&lua, call.body)?;
    lua.globals().raw_set("KEYS", values::strings(&lua, call.keys)?)?;
    lua.globals().raw_set("ARGV", values::strings(&lua, call.args)?)?;
    let hooked = budget.clone();
    lua.set_hook(HookTriggers::new().every_nth_instruction(STRIDE), move |_, _| {
        hooked.spend(STRIDE.into())?;
        Ok(VmState::Continue)
    })?;

    let mut reader = Reader { draft, budget };
    let (has_returned, value): (bool, LuaValue) = lua.scope(|scope| {
        let execute = scope.create_function_mut(|lua, words: LuaTable| {
            let words = reader.words(&words)?;
            let reply =
                execute(reader.draft, words, call.is_read_only).map_err(|_| budget.stop(Stopped::Size))?;
            values::to_lua(lua, &reply)
        })?;
        let search = scope.create_function(|lua, args| search(lua, budget, args))?;
        let spend = scope.create_function(|_, steps: f64| Ok(budget.spend(steps as u64)?))?;
        let sha1hex = scope.create_function(|_, text: LuaString| {
            budget.spend(text.as_bytes().len() as u64 / 4)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        lua.load(PRELUDE).set_name("=prelude").call((script, execute, search, spend, sha1hex))
    })?;

    Ok(match (has_returned, value) {
        (true, value) => Ok(reader.reply(&value, 0)?),
        (false, LuaValue::String(why)) => match reader.line(&why)? {
            why if why.contains("not enough memory") => Err(out_of_memory()),
            why => Err(Refusal(why)),
        },
        (false, _) => Err(refusal("unknown error")),
    })
}

/// A command of `redis.call`. Fails if the draft has become too large.
fn execute(draft: &mut Draft, words: Vec<Bytes>, is_read_only: bool) -> crate::Result<Reply> {
    let command = match Command::of(words) {
        Ok(command) => command,
        Err(refusal) => return Ok(Reply::Error(refusal)),
    };
    match command.kind {
        Kind::Write(_) if is_read_only => {
            Ok(Reply::Error(refusal("Write commands are not allowed from read-only scripts.")))
        }
        Kind::Read(_) | Kind::Write(_) | Kind::Local(_) | Kind::Ping => draft.run(&command),
        _ => Ok(Reply::Error(refusal(format!("raftmap cannot run '{}' inside a script", command.name)))),
    }
}

/// Returns what `string.find` does, or `false` and the message for a malformed pattern.
fn search(
    lua: &Lua,
    budget: &Budget,
    (text, pattern, init, is_plain): (LuaString, LuaString, f64, bool),
) -> LuaResult<LuaMultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let (init, length) = (init.trunc(), text.len() as f64);
    let from = (if init < 0.0 { length + init } else { init - 1.0 }).clamp(0.0, length) as usize;
    let mut matcher = Matcher::new(&text, budget);
    let found = if is_plain { matcher.find_plain(&pattern, from) } else { matcher.find(&pattern, from) };
    let range = match found {
        Ok(Some(range)) => range,
        Ok(None) => return LuaValue::Nil.into_lua_multi(lua),
        Err(Failure::Malformed(why)) => return (false, why).into_lua_multi(lua),
        Err(Failure::Stopped(why)) => return Err(why.into()),
    };
    let mut results = (range.start + 1, range.end).into_lua_multi(lua)?;
    for capture in matcher.captures {
        results.push_back(match capture {
            Capture::Text(range) => LuaValue::String(lua.create_string(&text[range])?),
            Capture::Position(at) => LuaValue::Number((at + 1) as f64),
            Capture::Open(_) => return (false, "unfinished capture").into_lua_multi(lua),
        });
    }
    Ok(results)
}

fn refused(error: mlua::Error) -> Refusal {
    match error {
        mlua::Error::SyntaxError { message, .. } => {
            refusal(format!("Error compiling script (new function): {message}"))
        }
        mlua::Error::MemoryError(_) => out_of_memory(),
        mlua::Error::RuntimeError(message) => refusal(message),
        other => refusal(other),
    }
}

fn out_of_memory() -> Refusal {
    refusal(format!("the script needs more than {} MiB of memory, and changed nothing", MEMORY_MAX >> 20))
}
