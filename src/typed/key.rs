//! The keys of typed maps, and their encoding as bytes.
//!
//! The map sorts keys by their bytes. For range queries to work, the encoding must sort in the same order as the typed
//! keys. A key may be a tuple, so every part but the last must also show where it ends.
//!
//! | type                | bytes                                                                                   |
//! |---------------------|-----------------------------------------------------------------------------------------|
//! | integers            | big-endian, with the sign bit of a signed integer flipped                               |
//! | `[u8; N]`           | unchanged                                                                               |
//! | `String`, `Vec<u8>` | unchanged at the end of a key; elsewhere a zero becomes `00 FF`, and `00 00` ends them  |
//! | tuples              | their parts, concatenated                                                               |
//!
//! For example, `("a", 258_u16)` is encoded as `61 00 00 01 02`. The terminator `00 00` sorts below every continuation
//! of the string, so all keys that begin with `"a"` come before those that begin with `"ab"`.

/// A type that can be the key of a [`TypedMap`](super::TypedMap). The encoded bytes sort in the same order as the keys.
pub trait MapKey: Sized {
    /// Appends a self-delimiting encoding, which further key parts may follow.
    fn write(&self, out: &mut Vec<u8>);

    /// Decodes the output of [`write`](Self::write) from the start of `bytes`, and advances `bytes` past it. Returns
    /// `None` if `bytes` does not begin with a valid encoding.
    fn read(bytes: &mut &[u8]) -> Option<Self>;

    /// Appends the encoding for the last part of a key, which needs no delimiter.
    fn write_last(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    /// Decodes all of `bytes` as the output of [`write_last`](Self::write_last). Returns `None` if `bytes` is not
    /// exactly one valid encoding.
    fn read_last(mut bytes: &[u8]) -> Option<Self> {
        let key = Self::read(&mut bytes)?;
        bytes.is_empty().then_some(key)
    }

    /// Returns the name of the encoding, which a typed map records to notice a change of its key type. The default is the
    /// type's name without its modules. Override it to keep the old name for a renamed type, or to share another
    /// type's name if the encoding is the same.
    fn key_shape() -> String {
        let parts = std::any::type_name::<Self>()
            .split_inclusive(|it: char| it != ':' && it != '_' && !it.is_alphanumeric());
        parts.map(|path| path.rsplit("::").next().unwrap_or(path)).collect()
    }

    /// Returns the key as an error shows it. The default is the escaped encoding.
    fn readable_key(&self) -> String {
        let mut bytes = Vec::new();
        self.write_last(&mut bytes);
        bytes.escape_ascii().to_string()
    }
}

/// A key of several parts, whose pairs can be selected by the first part: see
/// [`TypedMap::within`](super::TypedMap::within).
///
/// Tuples of two to four parts implement this trait. A type of your own may implement it if its encoding is that of the
/// tuple `(First, Rest)`.
pub trait TupleKey: MapKey {
    /// The first part.
    type First: MapKey;
    /// The only other part, or a tuple of the other parts.
    type Rest: MapKey;
}

impl<A: MapKey, B: MapKey> TupleKey for (A, B) {
    type First = A;
    type Rest = B;
}

impl<A: MapKey, B: MapKey, C: MapKey> TupleKey for (A, B, C) {
    type First = A;
    type Rest = (B, C);
}

impl<A: MapKey, B: MapKey, C: MapKey, D: MapKey> TupleKey for (A, B, C, D) {
    type First = A;
    type Rest = (B, C, D);
}

/// Implements [`MapKey`] for integer types. The XOR with `MIN` flips the sign bit of a signed integer, so that negative
/// numbers sort first. For an unsigned integer `MIN` is 0, and nothing changes.
macro_rules! integers {
    ($($integer:ty)*) => {$(
        impl MapKey for $integer {
            fn write(&self, out: &mut Vec<u8>) {
                out.extend((self ^ Self::MIN).to_be_bytes());
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                MapKey::read(bytes).map(|encoded| Self::from_be_bytes(encoded) ^ Self::MIN)
            }

            fn key_shape() -> String {
                stringify!($integer).into()
            }

            fn readable_key(&self) -> String {
                self.to_string()
            }
        }
    )*};
}

integers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);

impl<const N: usize> MapKey for [u8; N] {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend(self);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        bytes.split_off(..N)?.try_into().ok()
    }

    fn key_shape() -> String {
        format!("[u8; {N}]")
    }
}

/// Appends `bytes` in self-delimiting form: each zero becomes `00 FF`, and `00 00` marks the end.
fn write_escaped_key_part(bytes: &[u8], out: &mut Vec<u8>) {
    for byte in bytes {
        out.push(*byte);
        if *byte == 0 {
            out.push(0xFF);
        }
    }
    out.extend([0, 0]);
}

impl MapKey for Vec<u8> {
    fn write(&self, out: &mut Vec<u8>) {
        write_escaped_key_part(self, out);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let mut decoded = Self::new();
        loop {
            match *bytes.split_off_first()? {
                // A zero begins either the terminator or an escaped zero.
                0 => match bytes.split_off_first()? {
                    0 => return Some(decoded),
                    0xFF => decoded.push(0),
                    _ => return None,
                },
                byte => decoded.push(byte),
            }
        }
    }

    fn write_last(&self, out: &mut Vec<u8>) {
        out.extend(self);
    }

    fn read_last(bytes: &[u8]) -> Option<Self> {
        Some(bytes.to_vec())
    }

    /// Bytes are encoded like a string.
    fn key_shape() -> String {
        String::key_shape()
    }
}

impl MapKey for String {
    fn write(&self, out: &mut Vec<u8>) {
        write_escaped_key_part(self.as_bytes(), out);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Vec::read(bytes)?).ok()
    }

    fn write_last(&self, out: &mut Vec<u8>) {
        out.extend(self.as_bytes());
    }

    fn read_last(bytes: &[u8]) -> Option<Self> {
        Self::from_utf8(bytes.to_vec()).ok()
    }

    fn key_shape() -> String {
        "String".into()
    }

    fn readable_key(&self) -> String {
        self.escape_debug().to_string()
    }
}

/// Implements [`MapKey`] for a tuple. The arguments are the type parameter and the field index of each part but the
/// last, followed by the field index of the last part.
macro_rules! tuple {
    ($($part:ident $at:tt),*; $last:tt) => {
        impl<$($part: MapKey,)* Last: MapKey> MapKey for ($($part,)* Last) {
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$at.write(out);)*
                self.$last.write(out);
            }

            fn read(bytes: &mut &[u8]) -> Option<Self> {
                Some(($($part::read(bytes)?,)* Last::read(bytes)?))
            }

            fn write_last(&self, out: &mut Vec<u8>) {
                $(self.$at.write(out);)*
                self.$last.write_last(out);
            }

            fn read_last(mut bytes: &[u8]) -> Option<Self> {
                Some(($($part::read(&mut bytes)?,)* Last::read_last(bytes)?))
            }

            fn key_shape() -> String {
                [$($part::key_shape(),)* Last::key_shape()].join(", ")
            }

            fn readable_key(&self) -> String {
                [$(self.$at.readable_key(),)* self.$last.readable_key()].join("/")
            }
        }
    };
}

tuple!(A 0; 1);
tuple!(A 0, B 1; 2);
tuple!(A 0, B 1, C 2; 3);

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(key: &impl MapKey) -> Vec<u8> {
        let mut out = Vec::new();
        key.write_last(&mut out);
        out
    }

    #[test]
    fn typed_keys_match_their_golden_bytes() {
        assert_eq!(
            bytes(&("a\0".to_owned(), -2_i16, 258_u32, "z\0".to_owned())),
            b"a\0\xFF\0\0\x7F\xFE\0\0\x01\x02z\0"
        );
    }

    /// All keys of short parts out of the bytes that escapes are made of.
    #[test]
    fn typed_key_encoding_preserves_order_and_round_trips() {
        let letters = [0, 1, 0xFF];
        let longer = letters.into_iter().flat_map(|one| letters.map(|other| vec![one, other]));
        let words: Vec<Vec<u8>> = longer.chain(letters.map(|one| vec![one])).chain([vec![]]).collect();
        let mut keys = Vec::new();
        for (first, last) in words.iter().flat_map(|first| words.iter().map(move |last| (first, last))) {
            keys.extend(
                [i16::MIN, -1, 0, 1, 255, i16::MAX].map(|number| (first.clone(), number, last.clone())),
            );
        }
        keys.sort();
        assert!(keys.iter().map(bytes).is_sorted_by(|one, other| one < other));
        for key in keys.iter() {
            assert_eq!(MapKey::read_last(&bytes(key)).as_ref(), Some(key));
        }
        assert_eq!(
            (u16::read_last(b"a"), u16::read_last(b"abc"), String::read_last(b"\xFF")),
            (None, None, None)
        );
    }
}
