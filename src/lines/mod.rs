//! Files of JSON lines, one object a line, also as editors and other systems save them.
//!
//! Bytes that are not UTF-8 stand as base64 under a name with `_base64` behind it.

mod history;
pub mod pairs;
pub mod parts;

use std::fmt;
use std::io::BufRead;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

pub use self::history::{line, read, read_parts};

/// Bytes of the longest line: a largest value, each byte escaped as six, and some.
const LINE_MAX: usize = 8 * 1024 * 1024;

/// Bytes as a member of a JSON object, under `name` or `name_base64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), Value::from(text)),
        Err(_) => object.insert(format!("{name}_base64"), Value::from(STANDARD.encode(bytes))),
    };
}

/// Why a file is refused.
#[derive(Debug)]
pub struct LineError {
    line: usize,
    what: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.what)
    }
}

/// `false`: there is none.
fn next_line(input: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<bool, String> {
    bytes.clear();
    let mut limited = std::io::Read::take(input, LINE_MAX as u64 + 1);
    limited.read_until(b'\n', bytes).map_err(|error| format!("cannot be read: {error}"))?;
    if bytes.len() > LINE_MAX {
        return Err(format!("is longer than {LINE_MAX} bytes"));
    }
    Ok(!bytes.is_empty())
}

/// Some editors begin a file with a mark that says which Unicode it is.
fn text(line: usize, bytes: &[u8]) -> &[u8] {
    let marked = if line == 1 { bytes.strip_prefix("\u{feff}".as_bytes()) } else { None };
    marked.unwrap_or(bytes)
}

fn text_or_base64(name: &str, text: Option<&str>, base64: Option<&str>) -> Result<Vec<u8>, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => {
            STANDARD.decode(base64).map_err(|error| format!("`{name}_base64` is no base64: {error}"))
        }
        (None, None) => Err(format!("has no `{name}`")),
        (Some(_), Some(_)) => Err(format!("has both `{name}` and `{name}_base64`")),
    }
}
