//! Names the key of a value that does not fit its type, as the program wrote that key.
//!
//! The key 300 of a map `users` is stored as `users/` and eight bytes. Only the typed map can tell that those bytes are a
//! number, and [`TypedError::Value`] can get no further field without breaking the programs that match it. So the map
//! puts the name at the start of the JSON error's message, and the display of the typed error takes it from there:
//!
//! ```text
//! the value of `users/300` does not fit this map's type as JSON
//! in `users/300`: missing field `email` at line 1 column 14
//! ```
//!
//! A command line cannot hold the zeros of such a key, so [`stored_key`] turns the name back into the key for the
//! command.

use std::str::FromStr;

use bytes::Bytes;
use serde::de::Error as _;

use super::{MapKey, TypedError, TypedMap, record};
use crate::Clerk;

/// The text before the name, in the message of the JSON error.
const NAME_OPENING: &str = "in `";
/// The text after the name.
const NAME_CLOSING: &str = "`: ";

impl<K: MapKey, V> TypedMap<K, V> {
    /// Returns the error for the value under the stored key `key`, which JSON has refused with `source`.
    #[cold]
    pub(super) fn value_error(&self, key: &[u8], mut source: serde_json::Error) -> TypedError {
        if let Some(typed) = key.strip_prefix(&self.prefix[..]).and_then(K::read_last) {
            // A backtick in the name would end it early.
            let name = format!("{}{}", self.readable_prefix, typed.readable_key()).replace('`', "\\x60");
            if name != key.escape_ascii().to_string() {
                source = serde_json::Error::custom(format!("{NAME_OPENING}{name}{NAME_CLOSING}{source}"));
            }
        }
        TypedError::Value { key: Bytes::copy_from_slice(key), source }
    }
}

/// Returns the name that `source` has for the stored key `key`, or else the key's escaped bytes.
pub(super) fn name_of_key(key: &[u8], source: &serde_json::Error) -> String {
    let message = source.to_string();
    match message.strip_prefix(NAME_OPENING).and_then(|rest| rest.split_once(NAME_CLOSING)) {
        Some((name, _)) => name.to_owned(),
        None => key.escape_ascii().to_string(),
    }
}

/// Returns the key that a typed map stores for the `name` in an error, such as `users/300`. Returns `None` if that is the
/// name itself, or if no typed map with a readable record has such a key.
#[doc(hidden)]
pub async fn stored_key(clerk: &Clerk, name: &str) -> Option<Vec<u8>> {
    let (prefix, shape) = record::find_map_of(clerk, name).await?;
    let key = [prefix.as_bytes(), &encode(&shape, &name[prefix.len()..])?].concat();
    (key != name.as_bytes()).then_some(key)
}

/// Reverses [`MapKey::readable_key`] for a key of integers and strings, whose [shape](MapKey::key_shape) is `shape`.
fn encode(shape: &str, readable: &str) -> Option<Vec<u8>> {
    let count = shape.split(", ").count();
    let mut parts = readable.splitn(count, '/');
    let mut key = Vec::new();

    for (number, kind) in (1..).zip(shape.split(", ")) {
        let write = match kind {
            "u8" => write_part::<u8>,
            "u16" => write_part::<u16>,
            "u32" => write_part::<u32>,
            "u64" => write_part::<u64>,
            "u128" => write_part::<u128>,
            "i8" => write_part::<i8>,
            "i16" => write_part::<i16>,
            "i32" => write_part::<i32>,
            "i64" => write_part::<i64>,
            "i128" => write_part::<i128>,
            "String" => write_part::<String>,
            _ => return None,
        };
        write(parts.next()?, number == count, &mut key)?;
    }
    Some(key)
}

/// Appends the encoding of the `P` that an error shows as `text`. Returns `None` if there is none.
fn write_part<P: MapKey + FromStr>(text: &str, is_last: bool, key: &mut Vec<u8>) -> Option<()> {
    let part: P = text.parse().ok()?;
    if is_last {
        part.write_last(key)
    } else {
        part.write(key)
    }
    Some(())
}
