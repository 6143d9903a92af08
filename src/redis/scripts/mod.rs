//! Lua scripts: `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! A script runs only at the listener that has received it, and never reaches the log. Like any other command on keys,
//! it is evaluated on a *draft* ([`TransactionDraft`]), which holds the keys that were read and collects the writes.
//! The draft is then committed as a transaction, on the condition that those keys have not changed. A script runs again
//! after a conflict, and also if it has used a key that was not read yet.
//!
//! [`LuaScriptEngine::with_interpreter`] is the entry point. It moves the evaluation to a thread for scripts, so that a
//! slow script cannot block the runtime.
//!
//! | file          | purpose                                                       |
//! |---------------|---------------------------------------------------------------|
//! | `cache`       | the scripts that `EVALSHA` can find                           |
//! | `threads`     | the threads on which scripts run                              |
//! | `sandbox`     | a reusable Lua state that isolates scripts from each other    |
//! | `prelude.lua` | the globals that a script sees                                |
//! | `budget`      | the limits on a script's instructions and processor time      |
//! | `json`        | the library `cjson`                                           |
//! | `pattern`     | Lua's string patterns, charged to the budget                  |
//! | `random`      | the generator behind `math.random`                            |
//! | `values`      | conversions between Lua values and commands or replies        |

mod budget;
mod cache;
mod json;
mod pattern;
mod random;
mod sandbox;
#[cfg(test)]
mod tests;
mod threads;
mod values;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use self::cache::{ScriptCache, sha1};
use self::sandbox::{LuaSandbox, ScriptCall};
use self::threads::ScriptThreads;
use super::Options;
use super::commands::{RedisCommand, RedisCommandKind};
use super::draft::{EvaluateFn, TransactionDraft};
use super::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply};
use super::resp::upper_case_arg;
use crate::Error;

/// The longest script. Compilation cannot be interrupted, and its time can grow with the square of the length.
const SCRIPT_SOURCE_BYTES_MAX: usize = 64 << 10;
/// The scripts of a command get its deadline divided by this number as processor time.
const DEADLINE_PER_SCRIPT_TIME: u32 = 3;
/// The most processor time, however long the deadline is.
const SCRIPT_TIME_MAX: Duration = Duration::from_secs(2);

/// Runs and caches the scripts of one listener.
pub(super) struct LuaScriptEngine {
    threads: ScriptThreads,
    evaluator: Arc<Evaluator>,
}

/// The part of the engine that a job on a script thread needs. A job must not hold the whole engine: the engine owns
/// the queue that holds the job, so neither would ever be dropped.
struct Evaluator {
    cache: ScriptCache,
    /// The processor time that all scripts of a transaction get together, for one evaluation. This is a third of a
    /// command's deadline, and so 500 ms. A test with a longer deadline gets up to 2 s.
    time_max: Duration,
}

impl LuaScriptEngine {
    /// Returns an engine, or `None` if the options turn scripts off.
    pub(super) fn new(options: &Options) -> Option<Self> {
        let time_max = (options.deadline / DEADLINE_PER_SCRIPT_TIME).min(SCRIPT_TIME_MAX);
        options.scripts.then(|| Self {
            threads: ScriptThreads::default(),
            evaluator: Arc::new(Evaluator { cache: ScriptCache::default(), time_max }),
        })
    }

    /// Runs `work` on a thread for scripts, and returns its result. `work` is given a function that evaluates any
    /// command on a draft, including scripts. Fails if there is no result by `reply_by`.
    pub(super) async fn with_interpreter<T: Send + 'static>(
        self: Arc<Self>,
        reply_by: Instant,
        work: impl FnOnce(&mut EvaluateFn<'_>) -> T + Send + 'static,
    ) -> crate::Result<T> {
        let evaluator = self.evaluator.clone();
        let evaluated = self.threads.run(move |sandbox| {
            sandbox.grant_time(evaluator.time_max);
            work(&mut |draft, command| evaluator.evaluate_command(draft, command, sandbox))
        });

        match timeout_at(reply_by, evaluated).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(Error::Protocol("the script's interpreter failed".into())),
            Err(_) => Err(Error::Busy("no time was left for the script")),
        }
    }
}

impl Evaluator {
    /// Evaluates one command on a draft. The command's own error is returned as a reply. `Err` means that the limit on
    /// processor time or on bytes is reached, which fails the whole transaction, because its commands share those
    /// limits.
    fn evaluate_command(
        &self,
        draft: &mut TransactionDraft,
        command: &RedisCommand,
        sandbox: &mut LuaSandbox,
    ) -> crate::Result<RespReply> {
        let outcome = match command.kind {
            RedisCommandKind::Eval => self.eval(draft, command, sandbox),
            RedisCommandKind::Script => self.script_subcommand(command),
            _ => return draft.evaluate(command),
        };

        if sandbox.is_out_of_time() {
            return Err(Error::TooLarge(format!(
                "a script was stopped after {:?} of processor time, and changed nothing",
                self.time_max
            )));
        }

        // Charging nothing still fails if the script has taken the draft over its limit.
        draft.charge_bytes(0).map(|()| outcome.into())
    }

    /// Executes `EVAL script count key... arg...`, or one of its variants.
    fn eval(
        &self,
        draft: &mut TransactionDraft,
        command: &RedisCommand,
        sandbox: &mut LuaSandbox,
    ) -> CommandResult {
        let ([script, _], rest) = command.split_args()?;
        let keys = command.keys()?;

        let (sha, source) = if command.name.starts_with("EVALSHA") {
            let sha = normalize_sha(script);
            let Some(source) = self.cache.find(&sha) else {
                return Err(ErrorReply::new("NOSCRIPT No matching script. Please use EVAL."));
            };
            (sha, source)
        } else {
            (self.compile_and_cache(script)?, script.clone())
        };

        // Touch the declared keys, so that the draft records all that were not read yet. If there are any, the caller
        // discards this reply, reads them, and calls again. An undeclared key costs the script one more run.
        for key in keys.iter().filter(|key| !key.is_empty()) {
            _ = draft.version(key);
        }
        if keys.iter().any(|key| draft.missing_keys.contains(key)) {
            return Ok(RespReply::Nil);
        }

        let (flags, body) = split_shebang(&source)?;
        let is_read_only =
            command.name.ends_with("_RO") || flags.split([' ', '=', ',']).any(|flag| flag == "no-writes");

        let call = ScriptCall { body, keys: &keys, args: &rest[keys.len()..], is_read_only };
        sandbox.run(&call, draft).map_err(|error| ErrorReply::new(format!("{} script: {sha}", error.text)))
    }

    /// Executes `SCRIPT LOAD`, `EXISTS`, `FLUSH` or `KILL`. `KILL` never finds a script to stop.
    fn script_subcommand(&self, command: &RedisCommand) -> CommandResult {
        let ([verb], args) = command.split_args()?;
        match (upper_case_arg(verb).as_str(), args) {
            ("LOAD", [source]) => self.compile_and_cache(source).map(RespReply::bulk_string),
            ("EXISTS", [_, ..]) => {
                let are_cached = args.iter().map(|sha| self.cache.find(&normalize_sha(sha)).is_some());
                Ok(RespReply::Array(are_cached.map(RespReply::saturating_integer).collect()))
            }
            ("FLUSH", [] | [_])
                if args.iter().all(|mode| ["SYNC", "ASYNC"].contains(&upper_case_arg(mode).as_str())) =>
            {
                self.cache.clear();
                Ok(OK_REPLY)
            }
            ("KILL", []) => Err(ErrorReply::new("NOTBUSY No scripts in execution right now.")),
            (verb, _) => Err(err_reply(format!(
                "unknown subcommand or wrong arguments for '{verb}': raftmap knows SCRIPT LOAD, EXISTS, FLUSH, KILL"
            ))),
        }
    }

    /// Caches a script if it compiles, and returns its SHA-1.
    fn compile_and_cache(&self, source: &Bytes) -> Result<String, ErrorReply> {
        if source.len() > SCRIPT_SOURCE_BYTES_MAX {
            return Err(err_reply("a script has 64 KiB at most"));
        }

        let sha = sha1(source);
        if self.cache.find(&sha).is_none() {
            let (_, body) = split_shebang(source)?;
            sandbox::check_lua_compiles(body)?;
            self.cache.add(sha.clone(), source.clone());
        }
        Ok(sha)
    }
}

/// Returns a SHA-1 that a client has given in the form that the cache uses, which is lower case.
fn normalize_sha(arg: &[u8]) -> String {
    upper_case_arg(arg).to_ascii_lowercase()
}

/// Splits off a first line such as `#!lua flags=no-writes`. Returns that line without the `#!`, or an empty text if
/// there is none, and the script's body. The body keeps the line break, so that errors have the right line numbers.
fn split_shebang(source: &[u8]) -> Result<(&str, &[u8]), ErrorReply> {
    let Some(rest) = source.strip_prefix(b"#!") else { return Ok(("", source)) };
    let (line, body) = rest.split_at(rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len()));

    let line = str::from_utf8(line).unwrap_or_default().trim_end();
    match line.split(' ').next() {
        Some("lua") => Ok((line, body)),
        Some(_) | None => Err(err_reply("Unexpected engine in script shebang")),
    }
}
