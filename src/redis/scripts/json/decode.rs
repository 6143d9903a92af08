//! `cjson.decode`. As in C, a zero byte ends the text.

use mlua::prelude::{Lua, LuaTable, LuaValue};

use super::{JSON_DEPTH_MAX, LuaCjsonError, SCRIPT_STEPS_PER_JSON_VALUE, number};
use crate::redis::scripts::budget::{BYTES_PER_SCRIPT_STEP, ScriptBudget};

enum JsonToken {
    /// One of `{}[]:,`.
    Mark(u8),
    /// Any value but a table.
    Value(LuaValue),
    End,
    /// Says what was found instead of a token.
    Invalid(&'static str),
}

/// A table whose end has not been read yet, and the key of its next value.
enum TableBeingDecoded {
    Array(LuaTable, usize),
    Object(LuaTable, LuaValue),
}

struct LuaJsonDecoder<'a> {
    lua: &'a Lua,
    budget: &'a ScriptBudget,
    text: &'a [u8],
    takes_any_number: bool,
    /// Where the latest token began, or where it went wrong.
    start: usize,
    /// The next byte to read: `start <= at <= text.len()`.
    at: usize,
}

pub(super) fn decode_json_to_lua(
    lua: &Lua,
    budget: &ScriptBudget,
    text: &[u8],
    settings: &LuaTable,
) -> Result<LuaValue, LuaCjsonError> {
    if text.get(..2).is_some_and(|first| first.contains(&0)) {
        return Err(LuaCjsonError::Invalid("JSON parser does not support UTF-16 or UTF-32".into()));
    }
    budget.spend_steps(text.len() as u64 / BYTES_PER_SCRIPT_STEP)?;
    let takes_any_number = settings.raw_get("decode_invalid_numbers")?;
    let mut decoder = LuaJsonDecoder { lua, budget, text, takes_any_number, start: 0, at: 0 };
    let value = decoder.read_value(JSON_DEPTH_MAX.min(settings.raw_get("decode_max_depth")?))?;
    match decoder.next_token()? {
        JsonToken::End => Ok(value),
        other => Err(decoder.unexpected_token_error("the end", &other)),
    }
}

impl LuaJsonDecoder<'_> {
    fn read_value(&mut self, depth_max: usize) -> Result<LuaValue, LuaCjsonError> {
        let mut open = Vec::new();
        let mut token = self.next_token()?;
        loop {
            let mut value = match token {
                JsonToken::Value(value) => value,
                JsonToken::Mark(b'[' | b'{') if open.len() == depth_max => {
                    let depth = depth_max + 1;
                    let at = self.at;
                    let why = format!("Found too many nested data structures ({depth}) at character {at}");
                    return Err(LuaCjsonError::Invalid(why));
                }
                JsonToken::Mark(bracket @ (b'[' | b'{')) => {
                    match (bracket, self.lua.create_table()?, self.next_token()?) {
                        (b'[', table, JsonToken::Mark(b']')) | (b'{', table, JsonToken::Mark(b'}')) => {
                            LuaValue::Table(table)
                        }
                        (b'[', table, first) => {
                            open.push(TableBeingDecoded::Array(table, 1));
                            token = first;
                            continue;
                        }
                        (_, table, first) => {
                            open.push(TableBeingDecoded::Object(table, self.read_object_key(first)?));
                            token = self.next_token()?;
                            continue;
                        }
                    }
                }
                other => return Err(self.unexpected_token_error("value", &other)),
            };
            while let Some(mut innermost) = open.pop() {
                let Some(ended) =
                    self.store_and_read_separator(&mut innermost, std::mem::take(&mut value))?
                else {
                    open.push(innermost);
                    break;
                };
                value = LuaValue::Table(ended);
            }
            if open.is_empty() {
                return Ok(value);
            }
            token = self.next_token()?;
        }
    }

    /// Stores a value, and reads up to the table's next one. Returns the table if it has no more.
    fn store_and_read_separator(
        &mut self,
        open: &mut TableBeingDecoded,
        value: LuaValue,
    ) -> Result<Option<LuaTable>, LuaCjsonError> {
        self.budget.spend_steps(SCRIPT_STEPS_PER_JSON_VALUE)?;
        match open {
            TableBeingDecoded::Array(table, index) => {
                table.raw_set(*index, value)?;
                match self.next_token()? {
                    JsonToken::Mark(b']') => return Ok(Some(table.clone())),
                    JsonToken::Mark(b',') => *index += 1,
                    other => return Err(self.unexpected_token_error("comma or array end", &other)),
                }
            }
            TableBeingDecoded::Object(table, key) => {
                table.raw_set(&*key, value)?;
                match self.next_token()? {
                    JsonToken::Mark(b'}') => return Ok(Some(table.clone())),
                    JsonToken::Mark(b',') => {
                        *key = self.next_token().and_then(|token| self.read_object_key(token))?
                    }
                    other => return Err(self.unexpected_token_error("comma or object end", &other)),
                }
            }
        }
        Ok(None)
    }

    /// Also reads the colon.
    fn read_object_key(&mut self, token: JsonToken) -> Result<LuaValue, LuaCjsonError> {
        let JsonToken::Value(key @ LuaValue::String(_)) = token else {
            return Err(self.unexpected_token_error("object key string", &token));
        };
        match self.next_token()? {
            JsonToken::Mark(b':') => Ok(key),
            other => Err(self.unexpected_token_error("colon", &other)),
        }
    }

    fn next_token(&mut self) -> Result<JsonToken, LuaCjsonError> {
        self.budget.spend_steps(1)?;
        self.at += self.text[self.at..].iter().take_while(|byte| b" \t\n\r".contains(byte)).count();
        self.start = self.at;
        let rest = &self.text[self.at..];
        let (token, length) = match rest {
            [] | [0, ..] => (JsonToken::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (JsonToken::Mark(*mark), 1),
            [b'"', ..] => return self.read_string(),
            _ if rest.starts_with(b"true") => (JsonToken::Value(LuaValue::Boolean(true)), 4),
            _ if rest.starts_with(b"false") => (JsonToken::Value(LuaValue::Boolean(false)), 5),
            _ if rest.starts_with(b"null") => (JsonToken::Value(LuaValue::NULL), 4),
            [first, ..] => {
                let is_usual = matches!(first, b'-' | b'0'..=b'9');
                let is_beyond = number::is_non_json_number(rest);
                match number::strtod(rest)
                    .filter(|_| if is_beyond { self.takes_any_number } else { is_usual })
                {
                    Some((number, length)) => (JsonToken::Value(LuaValue::Number(number)), length),
                    None if is_usual || is_beyond && self.takes_any_number => {
                        (JsonToken::Invalid("invalid number"), 0)
                    }
                    None => (JsonToken::Invalid("invalid token"), 0),
                }
            }
        };
        self.at += length;
        Ok(token)
    }

    fn read_string(&mut self) -> Result<JsonToken, LuaCjsonError> {
        let mut bytes = Vec::new();
        self.at += 1;
        let why = loop {
            let rest = &self.text[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, 0 | b'"' | b'\\')).unwrap_or(rest.len());
            bytes.extend_from_slice(&rest[..plain]);
            self.at += plain;
            self.budget.spend_steps(1)?;
            let (character, length) = match &rest[plain..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(JsonToken::Value(LuaValue::String(self.lua.create_string(bytes)?)));
                }
                [b'\\', own @ (b'"' | b'/' | b'\\'), ..] => (char::from(*own), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                escape @ [b'\\', b'u', ..] => match decode_unicode_escape(escape) {
                    Some(character) => (character, 6 * character.len_utf16()),
                    None => break "invalid unicode escape code",
                },
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        };
        self.start = self.at;
        Ok(JsonToken::Invalid(why))
    }

    fn unexpected_token_error(&self, what: &str, found: &JsonToken) -> LuaCjsonError {
        let found = match found {
            JsonToken::Mark(b'{') => "T_OBJ_BEGIN",
            JsonToken::Mark(b'}') => "T_OBJ_END",
            JsonToken::Mark(b'[') => "T_ARR_BEGIN",
            JsonToken::Mark(b']') => "T_ARR_END",
            JsonToken::Mark(b':') => "T_COLON",
            JsonToken::Mark(_) => "T_COMMA",
            JsonToken::Value(LuaValue::String(_)) => "T_STRING",
            JsonToken::Value(LuaValue::Number(_)) => "T_NUMBER",
            JsonToken::Value(LuaValue::Boolean(_)) => "T_BOOLEAN",
            JsonToken::Value(_) => "T_NULL",
            JsonToken::End => "T_END",
            JsonToken::Invalid(why) => why,
        };
        LuaCjsonError::Invalid(format!("Expected {what} but found {found} at character {}", self.start + 1))
    }
}

/// The character of an escape `\uXXXX`, or of two that are a surrogate pair.
fn decode_unicode_escape(text: &[u8]) -> Option<char> {
    let unit = |escape: &[u8]| {
        let digits = escape.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    char::decode_utf16(text.chunks_exact(6).map_while(unit)).next()?.ok()
}
