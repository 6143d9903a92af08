//! JSON Lines files: one object per line, tolerating the variations that editors and other systems introduce.
//!
//! Bytes that are not UTF-8 are written as base64, under a field name with the suffix `_base64`.

mod history;
pub mod pairs;
pub mod parts;

use std::fmt;
use std::io::BufRead;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

pub use self::history::{operation_to_json_line, read_history, read_partitioned_history};

/// The maximum line length: the largest value with every byte escaped as six, plus a margin.
const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Inserts `bytes` into a JSON object, under `name` or `name_base64`.
pub fn insert_bytes_field(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), Value::from(text)),
        Err(_) => object.insert(format!("{name}_base64"), Value::from(STANDARD.encode(bytes))),
    };
}

/// Why a file is refused.
#[derive(Debug)]
pub struct LineError {
    line: usize,
    reason: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

/// Reads one line into `bytes`; `false` at the end of the input.
fn next_line(input: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<bool, String> {
    bytes.clear();
    let mut limited = std::io::Read::take(input, LINE_BYTES_MAX as u64 + 1);
    limited.read_until(b'\n', bytes).map_err(|error| format!("cannot be read: {error}"))?;
    if bytes.len() > LINE_BYTES_MAX {
        return Err(format!("is longer than {LINE_BYTES_MAX} bytes"));
    }
    Ok(!bytes.is_empty())
}

/// Strips the byte order mark that some editors put at the start of a file.
fn strip_byte_order_mark(line: usize, bytes: &[u8]) -> &[u8] {
    let marked = if line == 1 { bytes.strip_prefix("\u{feff}".as_bytes()) } else { None };
    marked.unwrap_or(bytes)
}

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
