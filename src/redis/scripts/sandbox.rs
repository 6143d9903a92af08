//! Runs Lua scripts on one thread, isolated from each other and within their limits.
//!
//! A script runs in a Lua *state*, an instance of the interpreter. The state has a limit on memory, and a hook that
//! charges instructions to the script's [`ScriptBudget`]. The *prelude*, `prelude.lua`, runs once in each state and
//! decides what a script can call. A script's commands act on a *draft*, the transaction that is being prepared.
//!
//! Creating a state costs many times more than running a short script, so the sandbox reuses one state, the *kept
//! state*. Two rules make a run in the kept state behave exactly like a run in a new state:
//!
//! - **Every table that a script can reach is made for its run.** Runs share only strings and functions, which a script
//!   can neither change nor look into.
//! - **No script in the kept state can observe the garbage collector or the limit on memory,** because both depend on
//!   the garbage of earlier scripts. The collector runs only between scripts.
//!
//! A script that fills the kept state has *outgrown* it. Its writes are undone, and it starts again in a new state of
//! its *own*. The sizes are chosen so that a script cannot tell which kind of state it is in:
//!
//! | memory in use | kept state                | own state                  |
//! |---------------|---------------------------|----------------------------|
//! | up to 1 MiB   | runs without a collection | runs without a collection  |
//! | above 1 MiB   | is outgrown               | goes on                    |
//! | from 2 MiB    |                           | collects garbage           |
//! | above 32 MiB  |                           | fails for a lack of memory |
//!
//! # One run
//!
//! 1. [`LuaSandbox::run`] tries the kept state, and falls back to a state of the script's own.
//! 2. [`LuaInterpreter::evaluate`] compiles the script, has the prelude give it fresh globals, and calls it.
//! 3. Each `redis.call` comes back to [`execute_redis_call`], which evaluates the command on the draft.
//! 4. If the script has failed, its writes are removed from the draft.
//!
//! The budget counts *steps*, which are instructions or comparable work. When a limit is reached, the budget *stops*
//! the run, and remembers why. `spend_steps(0)` charges nothing, and only asks for that reason.
//!
//! A `LuaResult<CommandResult>` has two layers. The outer error is a failure of the interpreter, after which the state
//! is not reused. The inner error is one that the script has raised.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::prelude::{Lua, LuaFunction, LuaMultiValue, LuaOptions, LuaResult, LuaString, LuaTable, LuaValue};
use mlua::state::{GcIncParams, GcMode};
use mlua::{FromLuaMulti, HookTriggers, IntoLuaMulti, StdLib, VmState};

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

/// The most memory that one state may use, including garbage that has not been collected yet.
pub(super) const LUA_MEMORY_BYTES_MAX: usize = 32 << 20;
/// The size beyond which the kept state is dropped. An overflow of Lua's call stack raises the depth that later calls
/// may reach. Such an overflow takes more memory than this, so it never affects a later script.
const KEPT_STATE_BYTES_MAX: usize = 1 << 20;
/// The size at which a state for a single run first collects garbage. This is above the size of the kept state, so a
/// script that fits into the kept state sees no collection in either kind of state.
const FIRST_COLLECTION_BYTES: usize = 2 * KEPT_STATE_BYTES_MAX;
/// Lua's default: a collection begins when the memory has doubled since the last one.
const COLLECTOR_PAUSE_PERCENT: i32 = 200;
/// How much the kept state may grow before its garbage is collected after a run.
const GARBAGE_BYTES_MAX: usize = 128 << 10;
/// A state forgets all its compiled scripts when it has this many, and another is compiled.
const COMPILED_SCRIPTS_MAX: usize = 128;
/// A state also forgets its compiled scripts when their sources would exceed this size.
const COMPILED_SOURCE_BYTES_MAX: usize = 128 << 10;
/// How many bytes `redis.sha1hex` hashes for the cost of one step of the budget.
const SHA1_BYTES_PER_STEP: u64 = 4;

static PRELUDE: BundledLuaModule = BundledLuaModule::new("=prelude", include_str!("prelude.lua"));

/// A script to run, with its arguments.
pub(super) struct ScriptCall<'a> {
    /// The source, without a `#!lua` line.
    pub(super) body: &'a [u8],
    /// The script's `KEYS`.
    pub(super) keys: &'a [Bytes],
    /// The script's `ARGV`.
    pub(super) args: &'a [Bytes],
    /// Whether the script is forbidden to call commands that write.
    pub(super) is_read_only: bool,
}

/// The place in which one thread runs its scripts.
#[derive(Default)]
pub(super) struct LuaSandbox {
    budget: Arc<ScriptBudget>,
    /// The kept state. `None` before the first run, and after a run that has left the state unfit for reuse.
    kept: Option<LuaInterpreter>,
}

/// A Lua state in which the prelude has run.
struct LuaInterpreter {
    /// The prelude's function that gives a script fresh globals, and returns the metatable for its strings.
    prepare: LuaFunction,
    /// The prelude's function that calls a script. It returns `true` and the result, or `false` and an error message.
    run: LuaFunction,
    /// The compiled scripts. They are looked up by source, because two different scripts can have the same SHA-1.
    compiled: BTreeMap<Vec<u8>, LuaFunction>,
    /// The memory beyond which a script has outgrown this state.
    bytes_max: usize,
    /// The state's memory after the latest collection between runs, or else after its creation.
    live_bytes: usize,
    lua: Lua,
}

/// Lua code that is a part of raftmap. A process compiles it once, and further states load the bytecode.
pub(super) struct BundledLuaModule {
    name: &'static str,
    source: &'static str,
    bytecode: OnceLock<Vec<u8>>,
}

impl BundledLuaModule {
    pub(super) const fn new(name: &'static str, source: &'static str) -> Self {
        Self { name, source, bytecode: OnceLock::new() }
    }

    /// Loads the code into `lua` as a function, without running it.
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
    /// Grants `time` of processor time, which all scripts share until the next grant.
    pub(super) fn grant_time(&self, time: Duration) {
        self.budget.grant_time(time);
    }

    pub(super) fn is_out_of_time(&self) -> bool {
        self.budget.is_out_of_time()
    }

    /// Runs a script on `draft`, and returns its reply. If the script raises an error or reaches a limit, the result is
    /// an error, and the script's writes are removed from the draft.
    pub(super) fn run(&mut self, call: &ScriptCall<'_>, draft: &mut TransactionDraft) -> CommandResult {
        let before = draft.savepoint();
        let outcome = match self.run_in_kept_state(call, draft) {
            Some(outcome) => outcome,
            None => {
                // `rewind` undoes the writes like `roll_back`, and also refunds their bytes to the draft's size limit,
                // so that the second attempt is not charged twice.
                draft.rewind(&before);
                self.run_in_own_state(call, draft)
            }
        };

        // A script can catch the error with which the budget stops it. So ask the budget first, and let its reason
        // override the script's outcome.
        let result = match (self.budget.spend_steps(0), outcome) {
            (Err(stop_reason), _) => Err(err_reply(stop_reason)),
            (Ok(()), Err(error)) => Err(lua_error_reply(error)),
            (Ok(()), Ok(script_result)) => script_result,
        };

        if result.is_err() {
            draft.roll_back(before);
        }
        result
    }

    /// Runs a script in a new state, which is dropped afterwards.
    fn run_in_own_state(
        &self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
    ) -> LuaResult<CommandResult> {
        let mut interpreter = LuaInterpreter::for_one_run(&self.budget)?;
        interpreter.evaluate(call, draft, &self.budget)
    }

    /// Runs a script in the kept state, which is created if necessary. Returns:
    ///
    /// - `None` if the script must run in a state of its own, because it has outgrown the kept state or none could be
    ///   created;
    /// - `Some(Err(_))` if the interpreter has failed;
    /// - `Some(Ok(result))` with the script's reply, or with the error that the script has raised.
    fn run_in_kept_state(
        &mut self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
    ) -> Option<LuaResult<CommandResult>> {
        let mut interpreter = match self.kept.take() {
            Some(kept) => kept,
            None => LuaInterpreter::for_many_runs(&self.budget).ok()?,
        };
        let outcome = interpreter.evaluate(call, draft, &self.budget);

        // Ask the budget whether it has stopped the run. The hook looks at the memory only now and then, so check that
        // too.
        let stopped = self.budget.spend_steps(0);
        if matches!(stopped, Err(ScriptBudgetExceeded::Outgrown))
            || interpreter.lua.used_memory() > interpreter.bytes_max
        {
            return None;
        }

        // Keep the state only after an orderly run. An error that the script itself has raised counts as orderly.
        if outcome.is_ok() && stopped.is_ok() {
            let collected = interpreter.collect_garbage();
            if collected.is_ok() {
                self.kept = Some(interpreter);
            }
        }
        Some(outcome)
    }

    #[cfg(test)]
    pub(super) fn kept_bytes(&self) -> Option<usize> {
        Some(self.kept.as_ref()?.lua.used_memory())
    }
}

/// Returns a Lua state with the given standard libraries and the limit on memory.
fn new_lua_state(libraries: StdLib) -> LuaResult<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::default())?;
    lua.set_memory_limit(LUA_MEMORY_BYTES_MAX)?;
    Ok(lua)
}

/// Compiles a script. Only source text is accepted, because Lua does not verify bytecode.
fn compile(lua: &Lua, body: &[u8]) -> LuaResult<LuaFunction> {
    lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text).into_function()
}

impl LuaInterpreter {
    /// Returns a state to keep, whose collector does not run by itself.
    fn for_many_runs(budget: &Arc<ScriptBudget>) -> LuaResult<Self> {
        let interpreter = Self::new(budget, KEPT_STATE_BYTES_MAX)?;
        // Raise the limit by the most that earlier scripts can have left. An allocation that fails in spite of this
        // margin would also fail in a new state.
        interpreter.lua.set_memory_limit(LUA_MEMORY_BYTES_MAX + KEPT_STATE_BYTES_MAX)?;
        interpreter.lua.gc_stop();
        Ok(interpreter)
    }

    /// Returns a state for a single run, which may use the whole limit on memory.
    fn for_one_run(budget: &Arc<ScriptBudget>) -> LuaResult<Self> {
        let interpreter = Self::new(budget, usize::MAX)?;
        let lua = &interpreter.lua;

        // Delay the first collection until `FIRST_COLLECTION_BYTES`. Lua has no setting in bytes, only the *pause*:
        // each collection schedules the next one at that percentage of the live memory.
        //
        // 1. Collect, to measure the live memory.
        // 2. Collect again with the pause that gives the wanted size: 2,048% if 100 KiB are live.
        // 3. Restore the default pause for the later collections.
        let set_pause = |percent| lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().pause(percent)));
        lua.gc_collect()?;
        let pause_percent = 100 * FIRST_COLLECTION_BYTES / lua.used_memory().max(100);
        set_pause(pause_percent as i32);
        lua.gc_collect()?;
        set_pause(COLLECTOR_PAUSE_PERCENT);

        Ok(interpreter)
    }

    /// Creates a state and runs the prelude in it. A script outgrows the state beyond `bytes_max` bytes.
    fn new(budget: &Arc<ScriptBudget>, bytes_max: usize) -> LuaResult<Self> {
        let lua = new_lua_state(StdLib::STRING | StdLib::TABLE | StdLib::MATH)?;

        // These are the functions that the prelude needs from Rust: `string.find`, a way to charge the budget, SHA-1, a
        // constructor for the `cjson` table, and the two halves of the random generator.
        let search = metered_function(&lua, budget, string_find)?;
        let spend =
            metered_function(&lua, budget, |_, budget, steps: f64| Ok(budget.spend_steps(steps as u64)?))?;
        let sha1hex = metered_function(&lua, budget, |_, budget, text: LuaString| {
            budget.spend_steps(text.as_bytes().len() as u64 / SHA1_BYTES_PER_STEP)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        let new_cjson = json::load_cjson(&lua, budget)?;
        let seeded_state = lua.create_function(random::seeded_state)?;
        let draw = lua.create_function(random::draw)?;

        // The order must match the first `local` statement of `prelude.lua`, which receives these values.
        let natives = (search, spend, sha1hex, new_cjson, seeded_state, draw, BYTES_PER_SCRIPT_STEP);
        let (prepare, run) = PRELUDE.load(&lua)?.call(natives)?;
        Ok(Self { prepare, run, compiled: BTreeMap::new(), bytes_max, live_bytes: lua.used_memory(), lua })
    }

    /// Collects the garbage of earlier runs, if enough has accumulated.
    fn collect_garbage(&mut self) -> LuaResult<()> {
        if self.lua.used_memory() > self.live_bytes + GARBAGE_BYTES_MAX {
            self.lua.gc_collect()?;
            // A collection also restarts the automatic collector, which must stay off.
            self.lua.gc_stop();
            self.live_bytes = self.lua.used_memory();
        }
        Ok(())
    }

    /// Returns the compiled function for a script's source, from the cache if possible.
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

    /// Installs the *hook*, a callback that Lua makes after every so many instructions. The hook charges them to the
    /// budget, and stops the script by returning an error if the budget is used up or the state is outgrown.
    ///
    /// Installing the hook also restarts its count, so that no run inherits instructions from the run before.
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

    /// Runs a script in this state. The inner result is the script's reply, or the error that it has raised. The outer
    /// error is a failure around the script, as in compiling it or in copying its result.
    fn evaluate(
        &mut self,
        call: &ScriptCall<'_>,
        draft: &mut TransactionDraft,
        budget: &Arc<ScriptBudget>,
    ) -> LuaResult<CommandResult> {
        // The preparation runs without the hook, so that the script is not charged for it.
        budget.reset_steps();
        self.lua.remove_hook();
        let script = self.compiled(call.body)?;
        let lua = &self.lua;
        let keys = values::to_lua_string_table(lua, call.keys)?;
        let args = values::to_lua_string_table(lua, call.args)?;
        let string_metatable: LuaTable = self.prepare.call((&script, keys, args))?;
        lua.set_type_metatable::<LuaString>(Some(string_metatable));
        self.set_hook(budget)?;

        // Run the script. Its `redis.call` and `redis.pcall` come back here through `execute`. `lua.scope` lets that
        // function borrow the draft, and invalidates the function when the scope ends.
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

/// Wraps a Rust function as a Lua function, and passes it the budget so that it can charge for its work.
pub(super) fn metered_function<A: FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
    lua: &Lua,
    budget: &Arc<ScriptBudget>,
    function: fn(&Lua, &ScriptBudget, A) -> LuaResult<R>,
) -> LuaResult<LuaFunction> {
    let budget = budget.clone();
    lua.create_function(move |lua, args| function(lua, &budget, args))
}

/// Executes a command that a script has passed to `redis.call` or `redis.pcall`. The command's own error is returned as
/// a reply. `Err` means that the draft has become too large.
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

/// Implements `string.find`, on which the prelude builds the other pattern functions. `init` is the position to start
/// at, and `is_plain` turns the pattern's special characters off.
///
/// Returns the first and last position of the match and its captures, or nil without a match. For a malformed pattern,
/// returns `false` and a message.
fn string_find(
    lua: &Lua,
    budget: &ScriptBudget,
    (text, pattern, init, is_plain): (LuaString, LuaString, f64, bool),
) -> LuaResult<LuaMultiValue> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();

    // Lua's positions begin at 1, and negative ones count from the end.
    let init = init.trunc();
    let length = text.len() as f64;
    let offset = if init < 0.0 { length + init } else { init - 1.0 };
    let from = offset.clamp(0.0, length) as usize;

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

/// Converts an error of the interpreter into the reply for the client.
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
