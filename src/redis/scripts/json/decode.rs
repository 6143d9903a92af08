//! `cjson.decode`: parses JSON text into Lua values.
//!
//! Arrays and objects both become Lua tables. Instead of recursing, the decoder keeps a stack of the tables that are
//! still open. For `[1, {"a": 2}]`:
//!
//! 1. `[` pushes an array, and `1` is stored in it.
//! 2. `{` pushes an object, and `2` is stored in it under `"a"`.
//! 3. `}` pops the object, which is now a complete value, and is stored in the array.
//! 4. `]` pops the array. The stack is empty, so the array is the result.
//!
//! The error messages are those of Lua CJSON. As in that C library, a zero byte ends the text.
//!
//! The work is charged to the script's *budget* of steps, and fails when that is used up.

use mlua::prelude::{Lua, LuaTable, LuaValue};

use super::{JSON_DEPTH_MAX, LuaCjsonError, SCRIPT_STEPS_PER_JSON_VALUE, number};
use crate::redis::scripts::budget::{BYTES_PER_SCRIPT_STEP, ScriptBudget};

/// The length of an escape `\uXXXX`.
const UNICODE_ESCAPE_BYTES: usize = 6;

/// The smallest unit of JSON text.
enum JsonToken {
    /// A punctuation mark: one of `{}[]:,`.
    Mark(u8),
    /// A string, a number, a boolean or null.
    Value(LuaValue),
    /// The end of the text.
    End,
    /// Text that is no token. Holds its description for the error message.
    Invalid(&'static str),
}

/// A table whose closing bracket has not been read yet, with the index or key under which its next value is stored.
enum TableBeingDecoded {
    Array(LuaTable, usize),
    Object(LuaTable, LuaValue),
}

/// The state of one call of `cjson.decode`.
struct LuaJsonDecoder<'a> {
    lua: &'a Lua,
    budget: &'a ScriptBudget,
    text: &'a [u8],
    /// Whether numbers that JSON forbids are accepted, such as `0x10` and `inf`.
    takes_any_number: bool,
    /// The offset that an error message reports: where the latest token began, or where it became invalid.
    start: usize,
    /// The offset of the next byte to read. Always `start <= at <= text.len()`.
    at: usize,
}

/// Decodes `text`, which must hold exactly one JSON value. `settings` has the script's settings for `cjson`.
pub(super) fn decode_json_to_lua(
    lua: &Lua,
    budget: &ScriptBudget,
    text: &[u8],
    settings: &LuaTable,
) -> Result<LuaValue, LuaCjsonError> {
    // In UTF-16 and UTF-32, one of the first two bytes is zero.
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
    /// Reads one complete value, in which tables may nest `depth_max` deep.
    fn read_value(&mut self, depth_max: usize) -> Result<LuaValue, LuaCjsonError> {
        let mut open = Vec::new();
        let mut token = self.next_token()?;
        loop {
            // Read a value. A table with contents is opened instead, and the loop goes on with its first value.
            let mut value = match token {
                JsonToken::Value(value) => value,
                JsonToken::Mark(b'[' | b'{') if open.len() == depth_max => {
                    let depth = depth_max + 1;
                    let at = self.at;
                    let why = format!("Found too many nested data structures ({depth}) at character {at}");
                    return Err(LuaCjsonError::Invalid(why));
                }
                JsonToken::Mark(bracket @ (b'[' | b'{')) => {
                    // The token after the bracket shows whether the table is empty, and so already a complete value.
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

            // Store the value in the innermost table. If that ends the table, the table is the next value to store.
            while let Some(mut innermost) = open.pop() {
                let finished = self.store_and_read_separator(&mut innermost, std::mem::take(&mut value))?;
                let Some(finished) = finished else {
                    open.push(innermost);
                    break;
                };
                value = LuaValue::Table(finished);
            }

            if open.is_empty() {
                return Ok(value);
            }
            token = self.next_token()?;
        }
    }

    /// Stores `value` in an open table, and reads what follows it. After a closing bracket, returns the finished table.
    /// After a comma, advances to the next index or reads the next key, and returns `None`.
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
                        let token = self.next_token()?;
                        *key = self.read_object_key(token)?;
                    }
                    other => return Err(self.unexpected_token_error("comma or object end", &other)),
                }
            }
        }
        Ok(None)
    }

    /// Checks that `token` is an object's key, and reads the colon after it. Returns the key.
    fn read_object_key(&mut self, token: JsonToken) -> Result<LuaValue, LuaCjsonError> {
        let JsonToken::Value(key @ LuaValue::String(_)) = token else {
            return Err(self.unexpected_token_error("object key string", &token));
        };
        match self.next_token()? {
            JsonToken::Mark(b':') => Ok(key),
            other => Err(self.unexpected_token_error("colon", &other)),
        }
    }

    /// Skips whitespace, and reads one token. Invalid text is returned as a token too, so that the caller can say what
    /// it expected.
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
            _ => self.number_token(rest),
        };

        self.at += length;
        Ok(token)
    }

    /// Returns the number at the start of `text` and its length in bytes, or else an invalid token of length 0.
    fn number_token(&self, text: &[u8]) -> (JsonToken, usize) {
        let starts_like_json = matches!(text, [b'-' | b'0'..=b'9', ..]);
        let is_allowed =
            if number::is_non_json_number(text) { self.takes_any_number } else { starts_like_json };

        match number::strtod(text) {
            Some((number, length)) if is_allowed => (JsonToken::Value(LuaValue::Number(number)), length),
            _ if is_allowed || starts_like_json => (JsonToken::Invalid("invalid number"), 0),
            _ => (JsonToken::Invalid("invalid token"), 0),
        }
    }

    /// Reads a string, whose opening quote is at `self.at`.
    fn read_string(&mut self) -> Result<JsonToken, LuaCjsonError> {
        let mut bytes = Vec::new();
        self.at += 1;

        let why = loop {
            // Copy the bytes up to the next quote, escape or zero byte.
            let rest = &self.text[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, 0 | b'"' | b'\\')).unwrap_or(rest.len());
            bytes.extend_from_slice(&rest[..plain]);
            self.at += plain;
            self.budget.spend_steps(1)?;

            // End the string, or decode one escape into its character and its length in the text.
            let (character, length) = match &rest[plain..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Ok(JsonToken::Value(LuaValue::String(self.lua.create_string(bytes)?)));
                }
                [b'\\', escaped @ (b'"' | b'/' | b'\\'), ..] => (char::from(*escaped), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                escape @ [b'\\', b'u', ..] => match decode_unicode_escape(escape) {
                    Some(character) => (character, UNICODE_ESCAPE_BYTES * character.len_utf16()),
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

    /// Returns the error for finding the token `found` where `what` was expected.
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

/// Decodes the escape `\uXXXX` at the start of `text`, or two such escapes if they are a surrogate pair. Returns `None`
/// if they are invalid.
fn decode_unicode_escape(text: &[u8]) -> Option<char> {
    // Each escape is one UTF-16 code unit, in four hexadecimal digits.
    let unit = |escape: &[u8; UNICODE_ESCAPE_BYTES]| {
        let digits = escape.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    char::decode_utf16(text.as_chunks().0.iter().map_while(unit)).next()?.ok()
}
