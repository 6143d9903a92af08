//! Runs the scripts of one thread. Their Lua state has a limit on memory and a hook that spends the budget. `prelude.lua`
//! decides what a script can call.
//!
//! A new state costs many times what a short script does, so the sandbox keeps one. Two rules make a run in it equal to a run in a
//! new state:
//!
//! - **Every table that a script can reach is made for its run.** Runs share only strings and functions, which a script can
//!   neither change nor look into.
//! - **No script in the kept state meets the collector or the limit on memory,** which both depend on earlier garbage. Garbage is
//!   collected between runs. A script that fills the state to `KEPT_STATE_BYTES_MAX` starts again in a state of its own.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaOptions, LuaResult, LuaString, LuaTable, LuaValue};
use mlua::{ChunkMode, FromLuaMulti, HookTriggers, IntoLuaMulti, StdLib, VmState};

use super::budget::{
    BYTES_PER_SCRIPT_STEP, SCRIPT_STEPS_PER_CLOCK_CHECK, ScriptBudget, ScriptBudgetExceeded,
};
use super::cache::sha1;
use super::pattern::{LuaPatternCapture, LuaPatternFailure, LuaPatternMatcher};
use super::values::{self, LuaValueReader};
use super::{json, random};
use crate::redis::commands::{RedisCommand, RedisCommandKind};
use crate::redis::draft::TransactionDraft;
use crate::redis::reply::{CommandResult, ErrorReply, RespReply, err_reply};

/// The memory of one state, including garbage that has not been collected yet.
pub(super) const LUA_MEMORY_BYTES_MAX: usize = 32 << 20;
/// The kept state is dropped beyond this size. An overflow of Lua's call stack, which raises the depth that later calls may
/// reach, takes more.
const KEPT_STATE_BYTES_MAX: usize = 1 << 20;
/// A state of one script begins to collect at this size, and so never in a run that the kept state could have held.
const FIRST_COLLECTION_BYTES: usize = 2 * KEPT_STATE_BYTES_MAX;
/// Lua's default: a collection begins when the memory has doubled since the last one.
const COLLECTOR_PAUSE_PERCENT: i32 = 200;
/// The kept state is collected after a run if it has grown by this much.
const GARBAGE_BYTES_MAX: usize = 128 << 10;
/// A state forgets its compiled scripts when it has this many, or when their sources exceed `COMPILED_SOURCE_BYTES_MAX`.
const COMPILED_SCRIPTS_MAX: usize = 128;
const COMPILED_SOURCE_BYTES_MAX: usize = 128 << 10;

static PRELUDE: BundledLuaModule = BundledLuaModule::new("=prelude", include_str!("prelude.lua"));

pub(super) struct ScriptCall<'a> {
    pub(super) body: &'a [u8],
    pub(super) keys: &'a [Bytes],
    pub(super) args: &'a [Bytes],
    pub(super) is_read_only: bool,
}

#[derive(Default)]
pub(super) struct LuaSandbox {
    budget: Arc<ScriptBudget>,
    kept: Option<LuaInterpreter>,
}

/// A state in which the prelude has run, and the two functions that it has returned.
struct LuaInterpreter {
    prepare: LuaFunction,
    run: LuaFunction,
    /// By source, because two scripts can have one SHA-1.
    compiled: BTreeMap<Vec<u8>, LuaFunction>,
    /// A script is stopped as outgrown beyond this size.
    bytes_max: usize,
    /// The size after the latest collection between runs.
    live_bytes: usize,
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
    /// `time` is the processor time of all scripts until the next grant.
    pub(super) fn grant_time(&self, time: Duration) {
        self.budget.grant_time(time);
    }

    pub(super) fn is_out_of_time(&self) -> bool {
        self.budget.is_out_of_time()
    }

    /// Fails if the script raises an error or reaches a limit. The draft then has none of its writes.
    pub(super) fn run(&mut self, call: &ScriptCall<'_>, draft: &mut TransactionDraft) -> CommandResult {
        let before = draft.savepoint();
        let outcome = self.run_in_kept_state(call, draft).unwrap_or_else(|| {
            draft.rewind(&before);
            LuaInterpreter::for_one_run(&self.budget)?.evaluate(call, draft, &self.budget)
        });
        let stopped = self.budget.spend_steps(0).map_err(err_reply);
        let result = stopped.and_then(|()| outcome.map_err(lua_error_reply)?);
        result.inspect_err(|_| draft.roll_back(before))
    }

    /// `None`: the script has outgrown the state.
    fn run_in_kept_state(
        &mut self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
    ) -> Option<LuaResult<CommandResult>> {
        let mut interpreter =
            self.kept.take().or_else(|| LuaInterpreter::for_many_runs(&self.budget).ok())?;
        let outcome = interpreter.evaluate(call, draft, &self.budget);
        let stopped = self.budget.spend_steps(0);
        if matches!(stopped, Err(ScriptBudgetExceeded::Outgrown))
            || interpreter.lua.used_memory() > interpreter.bytes_max
        {
            return None;
        }
        if outcome.is_ok() && stopped.is_ok() && interpreter.collect_garbage().is_ok() {
            self.kept = Some(interpreter);
        }
        Some(outcome)
    }

    #[cfg(test)]
    pub(super) fn kept_bytes(&self) -> Option<usize> {
        Some(self.kept.as_ref()?.lua.used_memory())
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
    fn for_many_runs(budget: &Arc<ScriptBudget>) -> LuaResult<Self> {
        let interpreter = Self::new(budget, KEPT_STATE_BYTES_MAX)?;
        // An allocation that fails in spite of this margin would also fail in a new state.
        interpreter.lua.set_memory_limit(LUA_MEMORY_BYTES_MAX + KEPT_STATE_BYTES_MAX)?;
        interpreter.lua.gc_stop();
        Ok(interpreter)
    }

    fn for_one_run(budget: &Arc<ScriptBudget>) -> LuaResult<Self> {
        let interpreter = Self::new(budget, usize::MAX)?;
        let lua = &interpreter.lua;
        // The end of a collection sets the start of the next, as a percentage of what is left.
        lua.gc_collect()?;
        lua.gc_set_pause((100 * FIRST_COLLECTION_BYTES / lua.used_memory().max(100)) as i32);
        lua.gc_collect()?;
        lua.gc_set_pause(COLLECTOR_PAUSE_PERCENT);
        Ok(interpreter)
    }

    fn new(budget: &Arc<ScriptBudget>, bytes_max: usize) -> LuaResult<Self> {
        let lua = new_lua_state(StdLib::STRING | StdLib::TABLE | StdLib::MATH)?;
        let search = metered_function(&lua, budget, string_find)?;
        let spend =
            metered_function(&lua, budget, |_, budget, steps: f64| Ok(budget.spend_steps(steps as u64)?))?;
        let sha1hex = metered_function(&lua, budget, |_, budget, text: LuaString| {
            budget.spend_steps(text.as_bytes().len() as u64 / 4)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        let new_cjson = json::load_cjson(&lua, budget)?;
        let seeded_state = lua.create_function(random::seeded_state)?;
        let draw = lua.create_function(random::draw)?;
        let natives = (search, spend, sha1hex, new_cjson, seeded_state, draw, BYTES_PER_SCRIPT_STEP);
        let (prepare, run) = PRELUDE.load(&lua)?.call(natives)?;
        Ok(Self { prepare, run, compiled: BTreeMap::new(), bytes_max, live_bytes: lua.used_memory(), lua })
    }

    /// Does nothing while there is little of it.
    fn collect_garbage(&mut self) -> LuaResult<()> {
        if self.lua.used_memory() > self.live_bytes + GARBAGE_BYTES_MAX {
            self.lua.gc_collect()?;
            // A collection also restarts the collector.
            self.lua.gc_stop();
            self.live_bytes = self.lua.used_memory();
        }
        Ok(())
    }

    fn compiled(&mut self, body: &[u8]) -> LuaResult<LuaFunction> {
        if let Some(script) = self.compiled.get(body) {
            return Ok(script.clone());
        }
        let source_bytes = body.len() + self.compiled.keys().map(Vec::len).sum::<usize>();
        if self.compiled.len() == COMPILED_SCRIPTS_MAX || source_bytes > COMPILED_SOURCE_BYTES_MAX {
            self.compiled.clear();
        }
        let script = compile(&self.lua, body)?;
        self.compiled.insert(body.to_vec(), script.clone());
        Ok(script)
    }

    /// Also restarts the hook's count of instructions.
    fn set_hook(&self, budget: &Arc<ScriptBudget>) -> LuaResult<()> {
        let budget = budget.clone();
        let bytes_max = self.bytes_max;
        let triggers = HookTriggers::new().every_nth_instruction(SCRIPT_STEPS_PER_CLOCK_CHECK);
        self.lua.set_global_hook(triggers, move |lua, _| {
            if lua.used_memory() > bytes_max {
                budget.record_first_stop_reason(ScriptBudgetExceeded::Outgrown);
            }
            budget.spend_steps(SCRIPT_STEPS_PER_CLOCK_CHECK.into())?;
            Ok(VmState::Continue)
        })
    }

    fn evaluate(
        &mut self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
        budget: &Arc<ScriptBudget>,
    ) -> LuaResult<CommandResult> {
        budget.reset_steps();
        self.lua.remove_hook();
        let script = self.compiled(call.body)?;
        let lua = &self.lua;
        let keys = values::to_lua_string_table(lua, call.keys)?;
        let args = values::to_lua_string_table(lua, call.args)?;
        let string_metatable: LuaTable = self.prepare.call((&script, keys, args))?;
        lua.set_type_metatable::<LuaString>(Some(string_metatable));
        self.set_hook(budget)?;

        let mut reader = LuaValueReader { draft, budget };
        let (has_returned, value): (bool, LuaValue) = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args: LuaTable| {
                let args = reader.read_args(&args)?;
                let reply = execute_redis_call(reader.draft, args, call.is_read_only)
                    .map_err(|_| budget.record_first_stop_reason(ScriptBudgetExceeded::Size))?;
                values::to_lua(lua, &reply)
            })?;
            self.run.call((script, execute))
        })?;

        Ok(match (has_returned, value) {
            (true, value) => Ok(reader.read_reply(&value, 0)?),
            (false, LuaValue::String(why)) => match reader.read_text(&why)? {
                why if why.contains("not enough memory") => Err(out_of_memory_error()),
                why => Err(ErrorReply::new(why)),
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
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let init = init.trunc();
    let length = text.len() as f64;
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
