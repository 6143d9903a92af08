//! `cjson.encode`. A table is an array if its keys are all positive integers, and so an empty one is an object.

use mlua::prelude::{Lua, LuaFunction, LuaTable, LuaValue};

use super::{JSON_DEPTH_MAX, LuaCjsonError, SCRIPT_STEPS_PER_JSON_VALUE, number};
use crate::redis::scripts::budget::{BYTES_PER_SCRIPT_STEP, ScriptBudget};
use crate::redis::scripts::sandbox::LUA_MEMORY_BYTES_MAX;

/// A table whose end has not been written yet.
enum TableBeingEncoded {
    Array {
        table: LuaTable,
        written: usize,
        length: usize,
    },
    /// `key` is the latest that was written, and nil at first.
    Object {
        table: LuaTable,
        key: LuaValue,
    },
}

struct LuaJsonEncoder<'a> {
    budget: &'a ScriptBudget,
    settings: &'a LuaTable,
    /// Lua's `next`, which gives the keys of an object their order.
    next: &'a LuaFunction,
    digits: usize,
    text: Vec<u8>,
}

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
    let mut due = Some(value);
    loop {
        match due {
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
        due = encoder.next_table_value(innermost)?;
    }
}

impl LuaJsonEncoder<'_> {
    /// Writes a value, but of a table only its bracket.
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
            value => self.write_number(
                as_number(&value).ok_or_else(|| cannot_serialise_error(&value, "type not supported"))?,
            )?,
        }
        Ok(None)
    }

    /// Writes what comes before the table's next value and returns that value, or else writes the table's end.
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
                let value = self.next.call::<(LuaValue, LuaValue)>((&*table, &*key))?;
                *key = value.0;
                if key.is_nil() {
                    return self.write(b"}").map(|()| None);
                }
                self.write(if is_first { b"" } else { b"," })?;
                self.write_key(key).map(|()| Some(value.1))
            }
        }
    }

    /// 0 for an object.
    fn array_length(&self, table: &LuaTable) -> Result<usize, LuaCjsonError> {
        let mut length = 0;
        let mut items = 0_usize;
        for pair in table.pairs::<LuaValue, LuaValue>() {
            self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE / 2)?;
            match as_number(&pair?.0) {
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
        let ratio: usize = self.settings.raw_get("sparse_ratio")?;
        let safe: usize = self.settings.raw_get("sparse_safe")?;
        match ratio > 0 && length > items.saturating_mul(ratio) && length > safe {
            false => Ok(length),
            true if self.settings.raw_get("sparse_convert")? => Ok(0),
            true => Err(LuaCjsonError::Invalid("Cannot serialise table: excessively sparse array".into())),
        }
    }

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

    /// A table can hold one string many times, so the text may be far larger than the state.
    fn write(&mut self, bytes: &[u8]) -> Result<(), LuaCjsonError> {
        if self.text.len() + bytes.len() > LUA_MEMORY_BYTES_MAX {
            return Err(LuaCjsonError::Invalid("not enough memory".into()));
        }
        self.text.extend_from_slice(bytes);
        Ok(())
    }
}

fn as_number(value: &LuaValue) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

fn cannot_serialise_error(value: &LuaValue, why: &str) -> LuaCjsonError {
    let kind = if value.is_null() { "userdata" } else { value.type_name() };
    LuaCjsonError::Invalid(format!("Cannot serialise {kind}: {why}"))
}
