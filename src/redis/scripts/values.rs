//! Converts between Lua values and Redis commands or replies, by Redis's rules for RESP2.
//!
//! A Lua value can refer to one string or table many times, so a copy of it can be far larger than the script's memory.
//! Each part is therefore charged before it is copied out of Lua: its bytes to the *draft*, the transaction that the
//! script is building, and its steps to the script's budget.

use bytes::Bytes;
use mlua::prelude::{Lua, LuaResult, LuaString, LuaTable, LuaValue};

use super::budget::{BYTES_PER_SCRIPT_STEP, ScriptBudget, ScriptBudgetExceeded};
use crate::redis::draft::TransactionDraft;
use crate::redis::reply::{ErrorReply, RespReply};
use crate::redis::resp::ARG_OVERHEAD_BYTES;

/// The deepest nesting of tables in a script's reply.
const LUA_REPLY_DEPTH_MAX: usize = 32;
/// The fields by which Redis marks a table as a type of RESP3.
const RESP3_TYPES: [&str; 5] = ["double", "map", "set", "big_number", "verbatim_string"];

/// Copies values out of Lua, and charges for each copy.
pub(super) struct LuaValueReader<'a> {
    pub(super) draft: &'a mut TransactionDraft,
    pub(super) budget: &'a ScriptBudget,
}

impl LuaValueReader<'_> {
    /// Returns the words of the command that a script has passed to `redis.call`.
    pub(super) fn read_args(&mut self, args: &LuaTable) -> LuaResult<Vec<Bytes>> {
        args.sequence_values::<LuaString>().map(|arg| self.read_bytes(&arg?)).collect()
    }

    /// Converts a script's result into a reply. `depth` is the number of tables that enclose `value`.
    ///
    /// As in Redis, a number loses its fraction, `true` becomes 1, and `false` becomes nil.
    pub(super) fn read_reply(&mut self, value: &LuaValue, depth: usize) -> LuaResult<RespReply> {
        // Every value costs a fixed overhead, whatever its type.
        self.charge_bytes(0)?;
        Ok(match value {
            LuaValue::Boolean(true) => RespReply::Integer(1),
            LuaValue::Integer(number) => RespReply::saturating_integer(*number),
            LuaValue::Number(number) => RespReply::Integer(*number as i64),
            LuaValue::String(text) => RespReply::Bulk(self.read_bytes(text)?),
            LuaValue::Table(table) => self.read_table(table, depth)?,
            _ => RespReply::Nil,
        })
    }

    /// Converts a table into a reply: an error if it has the field `err`, a status if it has the field `ok`, and
    /// otherwise an array.
    fn read_table(&mut self, table: &LuaTable, depth: usize) -> LuaResult<RespReply> {
        if depth == LUA_REPLY_DEPTH_MAX {
            return Err(mlua::Error::runtime(format!(
                "a script's reply nests {LUA_REPLY_DEPTH_MAX} tables at most"
            )));
        }

        if let LuaValue::String(text) = table.raw_get("err")? {
            return Ok(RespReply::Error(ErrorReply::new(self.read_text(&text)?)));
        }
        if let LuaValue::String(text) = table.raw_get("ok")? {
            return Ok(RespReply::ScriptStatus(self.read_text(&text)?));
        }

        for name in RESP3_TYPES {
            if !table.raw_get::<LuaValue>(name)?.is_nil() {
                return Err(mlua::Error::runtime(format!("a script cannot return RESP3's type '{name}'")));
            }
        }

        // The array ends at the first nil.
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                LuaValue::Nil => return Ok(RespReply::Array(items)),
                item => items.push(self.read_reply(&item, depth + 1)?),
            }
        }
    }

    /// Copies a Lua string as text, and replaces what is not UTF-8.
    pub(super) fn read_text(&mut self, text: &LuaString) -> LuaResult<String> {
        Ok(String::from_utf8_lossy(&self.read_bytes(text)?).into())
    }

    fn read_bytes(&mut self, text: &LuaString) -> LuaResult<Bytes> {
        let bytes = text.as_bytes();
        self.charge_bytes(bytes.len())?;
        Ok(Bytes::copy_from_slice(&bytes))
    }

    /// Charges for one value of `bytes` bytes. Stops the script if the draft or the budget is exhausted.
    fn charge_bytes(&mut self, bytes: usize) -> Result<(), ScriptBudgetExceeded> {
        let charged = self.draft.charge_bytes(ARG_OVERHEAD_BYTES + bytes);
        if charged.is_err() {
            return Err(self.budget.record_first_stop_reason(ScriptBudgetExceeded::Size));
        }
        self.budget.spend_steps(1 + bytes as u64 / BYTES_PER_SCRIPT_STEP)
    }
}

/// Converts a command's reply into the value that `redis.pcall` returns. This is the inverse of
/// [`LuaValueReader::read_reply`].
pub(super) fn to_lua(lua: &Lua, reply: &RespReply) -> LuaResult<LuaValue> {
    let field = |name: &str, text: &str| lua.create_table_from([(name, text)]).map(LuaValue::Table);
    match reply {
        RespReply::Status(text) => field("ok", text),
        RespReply::ScriptStatus(text) => field("ok", text),
        RespReply::Error(error) => field("err", &error.text),
        RespReply::Integer(number) => Ok(LuaValue::Number(*number as f64)),
        RespReply::Bulk(bytes) => lua.create_string(bytes).map(LuaValue::String),
        RespReply::Nil | RespReply::NilArray => Ok(LuaValue::Boolean(false)),
        RespReply::Array(items) | RespReply::Map(items) | RespReply::Push(items) => {
            let table = lua.create_table()?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            Ok(LuaValue::Table(table))
        }
    }
}

/// Returns a Lua array of strings, for the globals `KEYS` and `ARGV`.
pub(super) fn to_lua_string_table(lua: &Lua, args: &[Bytes]) -> LuaResult<LuaTable> {
    let table = lua.create_table()?;
    for arg in args {
        table.raw_push(lua.create_string(arg)?)?;
    }
    Ok(table)
}
