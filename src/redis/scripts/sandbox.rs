//! Runs the scripts of one transaction. Their Lua state has a limit on memory and a hook that spends the budget. `prelude.lua`
//! decides what a script can call.
//!
//! A new state costs many times what a short script does. So a script inherits the state of the one before, unless that one has
//! failed, or has left anything behind that a script could see.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaOptions, LuaResult, LuaString, LuaTable, LuaValue};
use mlua::{ChunkMode, FromLuaMulti, HookTriggers, IntoLuaMulti, StdLib, VmState};

use super::budget::{
    BYTES_PER_SCRIPT_STEP, SCRIPT_STEPS_PER_CLOCK_CHECK, ScriptBudget, ScriptBudgetExceeded,
};
use super::cache::sha1;
use super::json;
use super::pattern::{LuaPatternCapture, LuaPatternFailure, LuaPatternMatcher};
use super::values::{self, LuaValueReader};
use crate::redis::commands::{RedisCommand, RedisCommandKind};
use crate::redis::draft::TransactionDraft;
use crate::redis::reply::{CommandResult, ErrorReply, RespReply, err_reply};

/// The memory of one state, including garbage that has not been collected yet.
pub(super) const LUA_MEMORY_BYTES_MAX: usize = 32 << 20;
/// A state with more memory in use is not inherited.
const REUSED_LUA_STATE_BYTES_MAX: usize = 512 << 10;

static PRELUDE: BundledLuaModule = BundledLuaModule::new("=prelude", include_str!("prelude.lua"));

pub(super) struct ScriptCall<'a> {
    pub(super) sha: &'a str,
    pub(super) body: &'a [u8],
    pub(super) keys: &'a [Bytes],
    pub(super) args: &'a [Bytes],
    pub(super) is_read_only: bool,
}

pub(super) struct LuaSandbox {
    budget: Arc<ScriptBudget>,
    /// That of the latest script, if it has returned.
    used: Option<LuaInterpreter>,
}

/// A state in which the prelude has run, and the two functions that it has returned.
struct LuaInterpreter {
    run: LuaFunction,
    is_unchanged: LuaFunction,
    /// The latest script, and its SHA-1.
    compiled: Option<(String, LuaFunction)>,
    lua: Lua,
}

/// Lua code of our own, which a process compiles once.
pub(super) struct BundledLuaModule {
    name: &'static str,
    source: &'static str,
    bytecode: OnceLock<Vec<u8>>,
}

impl BundledLuaModule {
    pub(super) const fn new(name: &'static str, source: &'static str) -> Self {
        Self { name, source, bytecode: OnceLock::new() }
    }

    pub(super) fn load(&self, lua: &Lua) -> LuaResult<LuaFunction> {
        if let Some(bytecode) = self.bytecode.get() {
            return lua.load(&bytecode[..]).set_name(self.name).set_mode(ChunkMode::Binary).into_function();
        }
        let function = lua.load(self.source).set_name(self.name).into_function()?;
        self.bytecode.get_or_init(|| function.dump(false));
        Ok(function)
    }
}

/// Compiles a script without running it.
pub(super) fn check_lua_compiles(body: &[u8]) -> Result<(), ErrorReply> {
    new_lua_state(StdLib::NONE).and_then(|lua| compile(&lua, body).map(drop)).map_err(lua_error_reply)
}

impl LuaSandbox {
    /// `time` is the processor time of all its scripts.
    pub(super) fn new(time: Duration) -> Self {
        Self { budget: ScriptBudget::new(time).into(), used: None }
    }

    pub(super) fn is_out_of_time(&self) -> bool {
        self.budget.is_out_of_time()
    }

    /// Fails if the script raises an error or reaches a limit. The draft may then have some of its writes.
    pub(super) fn run(&mut self, call: &ScriptCall<'_>, draft: &mut TransactionDraft) -> CommandResult {
        self.budget.reset_steps();
        let inherited = self.used.take().filter(LuaInterpreter::is_reusable);
        let mut interpreter =
            inherited.map_or_else(|| LuaInterpreter::new(&self.budget), Ok).map_err(lua_error_reply)?;
        self.budget.reset_steps();
        let outcome = interpreter.evaluate(call, draft, &self.budget);
        self.budget.spend_steps(0).map_err(err_reply)?;
        outcome.map_err(lua_error_reply)?.inspect(|_| self.used = Some(interpreter))
    }
}

fn new_lua_state(libraries: StdLib) -> LuaResult<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::default())?;
    lua.set_memory_limit(LUA_MEMORY_BYTES_MAX)?;
    Ok(lua)
}

/// Accepts only source text: Lua does not verify bytecode.
fn compile(lua: &Lua, body: &[u8]) -> LuaResult<LuaFunction> {
    lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text).into_function()
}

impl LuaInterpreter {
    fn new(budget: &Arc<ScriptBudget>) -> LuaResult<Self> {
        let lua = new_lua_state(StdLib::STRING | StdLib::TABLE | StdLib::MATH)?;
        let search = metered_function(&lua, budget, string_find)?;
        let spend =
            metered_function(&lua, budget, |_, budget, steps: f64| Ok(budget.spend_steps(steps as u64)?))?;
        let sha1hex = metered_function(&lua, budget, |_, budget, text: LuaString| {
            budget.spend_steps(text.as_bytes().len() as u64 / 4)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        let budget = budget.clone();
        let load_json = lua.create_function(move |lua, basics| json::load_cjson(lua, &budget, basics))?;
        let (run, is_unchanged) =
            PRELUDE.load(&lua)?.call((search, spend, sha1hex, load_json, BYTES_PER_SCRIPT_STEP))?;
        Ok(Self { run, is_unchanged, compiled: None, lua })
    }

    fn is_reusable(&self) -> bool {
        self.lua.used_memory() <= REUSED_LUA_STATE_BYTES_MAX && self.is_unchanged.call(()).unwrap_or(false)
    }

    fn evaluate(
        &mut self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
        budget: &Arc<ScriptBudget>,
    ) -> LuaResult<CommandResult> {
        let lua = &self.lua;
        let script = match &self.compiled {
            Some((sha, script)) if sha == call.sha => script,
            Some(_) | None => &self.compiled.insert((call.sha.into(), compile(lua, call.body)?)).1,
        };
        let (keys, args) =
            (values::to_lua_string_table(lua, call.keys)?, values::to_lua_string_table(lua, call.args)?);
        // Set for each run, which restarts its count.
        let hooked = budget.clone();
        lua.set_hook(
            HookTriggers::new().every_nth_instruction(SCRIPT_STEPS_PER_CLOCK_CHECK),
            move |_, _| {
                hooked.spend_steps(SCRIPT_STEPS_PER_CLOCK_CHECK.into())?;
                Ok(VmState::Continue)
            },
        )?;

        let mut reader = LuaValueReader { draft, budget };
        let (has_returned, value): (bool, LuaValue) = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args: LuaTable| {
                let args = reader.read_args(&args)?;
                let reply = execute_redis_call(reader.draft, args, call.is_read_only)
                    .map_err(|_| budget.record_first_stop_reason(ScriptBudgetExceeded::Size))?;
                values::to_lua(lua, &reply)
            })?;
            self.run.call((script, execute, keys, args))
        })?;

        Ok(match (has_returned, value) {
            (true, value) => Ok(reader.read_reply(&value, 0)?),
            (false, LuaValue::String(why)) => match reader.read_text(&why)? {
                why if why.contains("not enough memory") => Err(out_of_memory_error()),
                why => Err(ErrorReply(why)),
            },
            (false, _) => Err(err_reply("unknown error")),
        })
    }
}

/// A function for Lua that spends the budget.
pub(super) fn metered_function<A: FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
    lua: &Lua,
    budget: &Arc<ScriptBudget>,
    function: fn(&Lua, &ScriptBudget, A) -> LuaResult<R>,
) -> LuaResult<LuaFunction> {
    let budget = budget.clone();
    lua.create_function(move |lua, args| function(lua, &budget, args))
}

/// A command of `redis.call`. Fails if the draft has become too large.
fn execute_redis_call(
    draft: &mut TransactionDraft,
    args: Vec<Bytes>,
    is_read_only: bool,
) -> crate::Result<RespReply> {
    let command = match RedisCommand::parse(args) {
        Ok(command) => command,
        Err(refusal) => return Ok(RespReply::Error(refusal)),
    };
    match command.kind {
        RedisCommandKind::Write(_) if is_read_only => {
            Ok(RespReply::Error(err_reply("Write commands are not allowed from read-only scripts.")))
        }
        RedisCommandKind::Read(_)
        | RedisCommandKind::Write(_)
        | RedisCommandKind::Local(_)
        | RedisCommandKind::Ping => draft.evaluate(&command),
        _ => {
            Ok(RespReply::Error(err_reply(format!("raftmap cannot run '{}' inside a script", command.name))))
        }
    }
}

/// Returns what `string.find` does, or `false` and the message for a malformed pattern.
fn string_find(
    lua: &Lua,
    budget: &ScriptBudget,
    (text, pattern, init, is_plain): (LuaString, LuaString, f64, bool),
) -> LuaResult<LuaMultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let (init, length) = (init.trunc(), text.len() as f64);
    let from = (if init < 0.0 { length + init } else { init - 1.0 }).clamp(0.0, length) as usize;
    let mut matcher = LuaPatternMatcher::new(&text, budget);
    let found = if is_plain { matcher.find_plain(&pattern, from) } else { matcher.find(&pattern, from) };
    let range = match found {
        Ok(Some(range)) => range,
        Ok(None) => return LuaValue::Nil.into_lua_multi(lua),
        Err(LuaPatternFailure::Malformed(why)) => return (false, why).into_lua_multi(lua),
        Err(LuaPatternFailure::Stopped(why)) => return Err(why.into()),
    };
    let mut results = (range.start + 1, range.end).into_lua_multi(lua)?;
    for capture in matcher.captures {
        results.push_back(match capture {
            LuaPatternCapture::Text(range) => LuaValue::String(lua.create_string(&text[range])?),
            LuaPatternCapture::Position(at) => LuaValue::Number((at + 1) as f64),
            LuaPatternCapture::Open(_) => return (false, "unfinished capture").into_lua_multi(lua),
        });
    }
    Ok(results)
}

fn lua_error_reply(error: mlua::Error) -> ErrorReply {
    match error {
        mlua::Error::SyntaxError { message, .. } => {
            err_reply(format!("Error compiling script (new function): {message}"))
        }
        mlua::Error::MemoryError(_) => out_of_memory_error(),
        mlua::Error::RuntimeError(message) => err_reply(message),
        other => err_reply(other),
    }
}

fn out_of_memory_error() -> ErrorReply {
    err_reply(format!(
        "the script needs more than {} MiB of memory, and changed nothing",
        LUA_MEMORY_BYTES_MAX >> 20
    ))
}
