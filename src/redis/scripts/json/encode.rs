//! `cjson.encode`: writes a Lua value as JSON text.
//!
//! Lua has only tables, where JSON has arrays and objects. A table becomes an array if it has keys and they are all
//! positive integers. Any other table becomes an object, including the empty table.
//!
//! Instead of recursing, the encoder keeps a stack of the tables that are still open, and always writes the next value
//! of the innermost one. The error messages are those of Lua CJSON.

use mlua::prelude::{Lua, LuaFunction, LuaTable, LuaValue};

use super::{JSON_DEPTH_MAX, LuaCjsonError, SCRIPT_STEPS_PER_JSON_VALUE, number};
use crate::redis::scripts::budget::{BYTES_PER_SCRIPT_STEP, ScriptBudget};
use crate::redis::scripts::sandbox::LUA_MEMORY_BYTES_MAX;

/// A table whose closing bracket has not been written yet.
enum TableBeingEncoded {
    /// An array of `length` items, of which `written` have been begun.
    Array { table: LuaTable, written: usize, length: usize },
    /// An object. `key` is the latest key that was written, or nil before the first.
    Object { table: LuaTable, key: LuaValue },
}

/// The state of one call of `cjson.encode`.
struct LuaJsonEncoder<'a> {
    budget: &'a ScriptBudget,
    settings: &'a LuaTable,
    /// Lua's function `next`, which gives the keys of an object their order.
    next: &'a LuaFunction,
    /// The number of significant digits in a number.
    digits: usize,
    /// The output so far.
    text: Vec<u8>,
}

/// Encodes `value`, and returns the text as a Lua string. `settings` has the script's settings for `cjson`.
pub(super) fn encode_lua_as_json(
    lua: &Lua,
    budget: &ScriptBudget,
    value: LuaValue,
    settings: &LuaTable,
    next: &LuaFunction,
) -> Result<LuaValue, LuaCjsonError> {
    let depth_max = JSON_DEPTH_MAX.min(settings.raw_get("encode_max_depth")?);
    let digits = settings.raw_get("encode_number_precision")?;
    let mut encoder = LuaJsonEncoder { budget, settings, next, digits, text: Vec::new() };

    let mut open = Vec::new();
    // The value to write next, or `None` if the innermost table has just ended.
    let mut next_value = Some(value);
    loop {
        match next_value {
            Some(LuaValue::Table(_)) if open.len() == depth_max => {
                return Err(LuaCjsonError::Invalid(format!(
                    "Cannot serialise, excessive nesting ({})",
                    depth_max + 1
                )));
            }
            Some(value) => open.extend(encoder.begin_value(value)?),
            None => drop(open.pop()),
        }

        let Some(innermost) = open.last_mut() else {
            return Ok(LuaValue::String(lua.create_string(encoder.text)?));
        };
        next_value = encoder.next_table_value(innermost)?;
    }
}

impl LuaJsonEncoder<'_> {
    /// Writes a value. Of a table, this writes only the opening bracket, and returns the table for the caller to go
    /// through.
    fn begin_value(&mut self, value: LuaValue) -> Result<Option<TableBeingEncoded>, LuaCjsonError> {
        self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE)?;
        match value {
            LuaValue::Table(table) => {
                let length = self.array_length(&table)?;
                self.write(if length > 0 { b"[" } else { b"{" })?;
                return Ok(Some(match length {
                    0 => TableBeingEncoded::Object { table, key: LuaValue::Nil },
                    _ => TableBeingEncoded::Array { table, written: 0, length },
                }));
            }
            LuaValue::String(text) => self.write_string(&text.as_bytes())?,
            LuaValue::Boolean(truth) => self.write(if truth { b"true" } else { b"false" })?,
            value if value.is_nil() || value.is_null() => self.write(b"null")?,
            value => {
                let number =
                    as_number(&value).ok_or_else(|| cannot_serialise_error(&value, "type not supported"))?;
                self.write_number(number)?;
            }
        }
        Ok(None)
    }

    /// Returns the next value of an open table, after writing the comma and the key that precede it. If there is no
    /// further value, writes the closing bracket and returns `None`.
    fn next_table_value(&mut self, open: &mut TableBeingEncoded) -> Result<Option<LuaValue>, LuaCjsonError> {
        match open {
            TableBeingEncoded::Array { written, length, .. } if written == length => {
                self.write(b"]").map(|()| None)
            }
            TableBeingEncoded::Array { table, written, .. } => {
                self.write(if *written > 0 { b"," } else { b"" })?;
                *written += 1;
                Ok(Some(table.raw_get(*written)?))
            }
            TableBeingEncoded::Object { table, key } => {
                let is_first = key.is_nil();
                let (next_key, value) = self.next.call::<(LuaValue, LuaValue)>((&*table, &*key))?;
                *key = next_key;
                if key.is_nil() {
                    return self.write(b"}").map(|()| None);
                }

                self.write(if is_first { b"" } else { b"," })?;
                self.write_key(key)?;
                Ok(Some(value))
            }
        }
    }

    /// Returns the length of the array that `table` becomes, which is its highest key, or 0 if it becomes an object.
    /// Fails for an array with too many gaps, unless the settings turn such arrays into objects.
    fn array_length(&self, table: &LuaTable) -> Result<usize, LuaCjsonError> {
        let mut length = 0;
        let mut items = 0_usize;
        for pair in table.pairs::<LuaValue, LuaValue>() {
            self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE / 2)?;
            let (key, _) = pair?;
            match as_number(&key) {
                Some(key) if key.fract() == 0.0 && (1.0..=f64::from(i32::MAX)).contains(&key) => {
                    length = length.max(key as usize);
                    items += 1;
                }
                Some(_) | None => return Ok(0),
            }
        }

        if length == items {
            return Ok(length);
        }

        // The array has gaps, each of which would be written as `null`.
        let ratio: usize = self.settings.raw_get("sparse_ratio")?;
        let safe_length: usize = self.settings.raw_get("sparse_safe")?;
        let is_too_sparse = ratio > 0 && length > items.saturating_mul(ratio) && length > safe_length;
        if !is_too_sparse {
            return Ok(length);
        }

        let converts_to_object: bool = self.settings.raw_get("sparse_convert")?;
        if converts_to_object {
            return Ok(0);
        }
        Err(LuaCjsonError::Invalid("Cannot serialise table: excessively sparse array".into()))
    }

    /// Writes an object's key and the colon. A number is put in quotes, because JSON's keys are strings.
    fn write_key(&mut self, key: &LuaValue) -> Result<(), LuaCjsonError> {
        self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE)?;
        if let LuaValue::String(text) = key {
            self.write_string(&text.as_bytes())?;
            return self.write(b":");
        }

        let number = as_number(key)
            .ok_or_else(|| cannot_serialise_error(key, "table key must be a number or string"))?;
        self.write(b"\"")?;
        self.write_number(number)?;
        self.write(b"\":")
    }

    /// Writes a number. For NaN and infinity, the settings choose between an error, their names and `null`.
    fn write_number(&mut self, number: f64) -> Result<(), LuaCjsonError> {
        if number.is_finite() {
            self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE)?;
            return self.write(number::format_like_printf_g(number, self.digits).as_bytes());
        }

        match self.settings.raw_get("encode_invalid_numbers")? {
            LuaValue::Boolean(false) => {
                Err(cannot_serialise_error(&LuaValue::Number(number), "must not be NaN or Inf"))
            }
            LuaValue::Boolean(true) => self.write(number.to_string().to_ascii_lowercase().as_bytes()),
            _ => self.write(b"null"),
        }
    }

    /// Writes a string in quotes, with escapes. Bytes above 127 are copied, whether or not they are UTF-8.
    fn write_string(&mut self, mut rest: &[u8]) -> Result<(), LuaCjsonError> {
        self.budget.spend_steps(rest.len() as u64 / BYTES_PER_SCRIPT_STEP)?;
        self.write(b"\"")?;

        while let Some(at) = rest.iter().position(|byte| matches!(byte, ..b' ' | b'"' | b'/' | b'\\' | 0x7f))
        {
            self.budget.spend_steps(1)?;
            self.write(&rest[..at])?;
            match rest[at] {
                0x08 => self.write(b"\\b")?,
                0x0c => self.write(b"\\f")?,
                b'\t' => self.write(b"\\t")?,
                b'\n' => self.write(b"\\n")?,
                b'\r' => self.write(b"\\r")?,
                byte @ (b'"' | b'/' | b'\\') => self.write(&[b'\\', byte])?,
                byte => self.write(format!("\\u{byte:04x}").as_bytes())?,
            }
            rest = &rest[at + 1..];
        }

        self.write(rest)?;
        self.write(b"\"")
    }

    /// Appends to the output, which is limited to the memory of a Lua state. A table can hold one string many times, so
    /// the text could otherwise grow far larger than the state.
    fn write(&mut self, bytes: &[u8]) -> Result<(), LuaCjsonError> {
        if self.text.len() + bytes.len() > LUA_MEMORY_BYTES_MAX {
            return Err(LuaCjsonError::Invalid("not enough memory".into()));
        }
        self.text.extend_from_slice(bytes);
        Ok(())
    }
}

/// Returns the value as a float if it is a number of either kind. A string is not converted.
fn as_number(value: &LuaValue) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

fn cannot_serialise_error(value: &LuaValue, why: &str) -> LuaCjsonError {
    let kind = if value.is_null() { "userdata" } else { value.type_name() };
    LuaCjsonError::Invalid(format!("Cannot serialise {kind}: {why}"))
}
