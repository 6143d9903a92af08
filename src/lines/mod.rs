//! Reads and writes the JSON Lines files of the `raftmap` command, which have one JSON object per line.
//!
//! There are three formats:
//!
//! - `pairs`: an export of a map's keys and values.
//! - `parts`: the conditions and steps of one transaction.
//! - `history`: the operations that clients have performed, for the linearizability checker.
//!
//! This module has what they share. The readers take UTF-8 without a byte order mark, and tolerate CRLF and empty
//! lines. Keys and values are arbitrary bytes, but JSON strings are Unicode. Bytes that are not UTF-8 are therefore
//! written as base64, under a field name with the suffix `_base64`.

#[cfg(feature = "checker")]
mod history;
pub mod pairs;
pub mod parts;

use std::fmt;
use std::io::BufRead;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

#[cfg(feature = "checker")]
pub use self::history::{operation_to_json_line, read_history, read_partitioned_history};

/// The longest line. It holds the largest value, 1 MiB, even if each byte is escaped as `\u00XX`, plus a margin.
const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Inserts `bytes` into a JSON object: as text under `name` if they are UTF-8, or else as base64 under `name_base64`.
pub fn insert_bytes_field(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), Value::from(text)),
        Err(_) => object.insert(format!("{name}_base64"), Value::from(STANDARD.encode(bytes))),
    };
}

/// Why a file is refused, and at which line.
#[derive(Debug)]
pub struct LineError {
    /// The line number, from 1.
    line: usize,
    /// What is wrong, worded to follow the line number, as in "has no `key`".
    reason: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

/// Replaces `bytes` with the next line, including its line break. Returns `false` at the end of the input.
fn next_line(input: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<bool, String> {
    bytes.clear();
    let mut limited = std::io::Read::take(input, LINE_BYTES_MAX as u64 + 1);
    limited.read_until(b'\n', bytes).map_err(|error| format!("cannot be read: {error}"))?;

    if bytes.len() > LINE_BYTES_MAX {
        return Err(format!("is longer than {LINE_BYTES_MAX} bytes"));
    }
    Ok(!bytes.is_empty())
}

/// Returns the bytes of the field `name`. A line must give exactly one of the field's two forms: `text` is the value of
/// `name`, and `base64` the value of `name_base64`.
fn decode_bytes_field(name: &str, text: Option<&str>, base64: Option<&str>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => {
            STANDARD.decode(base64).map_err(|error| format!("`{name}_base64` is not base64: {error}"))
        }
        (None, None) => Err(format!("has no `{name}`")),
        (Some(_), Some(_)) => Err(format!("has both `{name}` and `{name}_base64`")),
    }
}
