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

use bytes::Bytes;
use serde::de::Error as _;

use super::{MapKey, TypedError, TypedMap};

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
