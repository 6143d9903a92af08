//! Tagged fields: the encoding of a struct that a later release may extend.
//!
//! Bincode knows a field only by its position, so a plain struct can never gain one. A struct that is declared with
//! [`tagged_fields!`] is encoded as a list of (tag, bytes) instead, in the order of the tags. The bytes are the field's own
//! encoding. A reader skips the tags that it does not know, and takes a default for those that the writer left out.
//!
//! ```text
//! tagged_fields!(Greeting {
//!     1 => node: u64,                  required
//!     #[serde(with = "text")]          any helper of the codec
//!     2 => name: String,
//!     3 => port: Option<u16> = None,   left out while it equals this default
//! });
//!
//! Greeting { node: 7, name: "ab", port: None }   is   2  1 1 7  2 3 2 'a' 'b'
//!                                                     │  │ │ └ the value
//!                                                     │  │ └ its length
//!                                                     │  └ the tag
//!                                                     └ the number of fields
//! ```
//!
//! # Rules
//!
//! - A tag keeps its type, its meaning and its default for ever. The tag of a deleted field is not used again.
//! - A new field has a default, and a reader that ignores the field must still act correctly. If it cannot, raise the version
//!   of the format around the fields.
//! - Use [`encode`] and [`decode`], or the module `wire::tagged` for a struct inside another message. Decode such a message
//!   with [`decode_without_canonical_check`], because a skipped field cannot be encoded again.
//! - So two readers may see different values in the same bytes. Never use tagged fields in a log entry.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::{CodecError, MESSAGE_BYTES_MAX, decode_without_canonical_check, deserialize_at_most, octets};

/// The most fields in one list, known or not.
const FIELDS_MAX: usize = 256;

/// A struct that is encoded as tagged fields. [`tagged_fields!`] implements this trait.
pub(crate) trait Tagged: Sized {
    /// Encodes each field that differs from its default.
    fn to_fields(&self) -> Result<Fields, CodecError>;

    /// Builds the struct from the fields that it knows.
    fn from_fields(fields: &Fields) -> Result<Self, CodecError>;
}

/// Gives each field of a struct its tag, as the [module](self) shows. The tags must ascend from 1.
///
/// Fields that are not encoded may follow the list, with the values that a reader gives them: `unsent { cache: None }`.
macro_rules! tagged_fields {
    (
        $name:ty { $($(#[$helper:meta])* $tag:literal => $field:ident: $type:ty $(= $default:expr)?),+ $(,)? }
        $(unsent { $($unsent:ident: $value:expr),+ })?
    ) => {
        const _: () = {
            use $crate::codec::CodecError;
            use $crate::codec::fields::{Fields, Tagged, tags_ascend};

            assert!(tags_ascend(&[$($tag),+]), "the tags must ascend from 1");

            impl Tagged for $name {
                fn to_fields(&self) -> Result<Fields, CodecError> {
                    let mut fields = Fields::default();
                    $({
                        #[derive(serde::Serialize)]
                        struct Value($(#[$helper])* $type);

                        let default: Option<$type> = None $(.or(Some($default)))?;
                        if default.as_ref() != Some(&self.$field) {
                            fields.set($tag, &Value(Clone::clone(&self.$field)))?;
                        }
                    })+
                    Ok(fields)
                }

                fn from_fields(fields: &Fields) -> Result<Self, CodecError> {
                    Ok(Self {
                        $($field: {
                            #[derive(serde::Deserialize)]
                            struct Value($(#[$helper])* $type);

                            let found = fields.get::<Value>($tag, stringify!($field))?.map(|value| value.0);
                            found $(.or(Some($default)))?.ok_or_else(|| fields.missing($tag, stringify!($field)))?
                        },)+
                        $($($unsent: $value,)+)?
                    })
                }
            }
        };
    };
}
pub(crate) use tagged_fields;

/// Returns whether `tags` ascend strictly, from 1 or more.
pub(crate) const fn tags_ascend(mut tags: &[u32]) -> bool {
    let mut previous = 0;
    while let [tag, rest @ ..] = tags {
        if *tag <= previous {
            return false;
        }
        previous = *tag;
        tags = rest;
    }
    true
}

impl<T: Tagged> Tagged for Box<T> {
    fn to_fields(&self) -> Result<Fields, CodecError> {
        T::to_fields(self)
    }

    fn from_fields(fields: &Fields) -> Result<Self, CodecError> {
        T::from_fields(fields).map(Box::new)
    }
}

/// One encoded field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Field {
    tag: u32,
    #[serde(with = "octets")]
    value: Bytes,
}

/// The encoded fields of one struct. Their tags ascend strictly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Fields(Vec<Field>);

impl Fields {
    /// Adds or replaces the field `tag`.
    pub(crate) fn set<T: Serialize>(&mut self, tag: u32, value: &T) -> Result<(), CodecError> {
        let field = Field { tag, value: super::encode(value, MESSAGE_BYTES_MAX)?.into() };
        match self.0.binary_search_by_key(&tag, |field| field.tag) {
            Ok(position) => self.0[position] = field,
            Err(position) => self.0.insert(position, field),
        }
        Ok(())
    }

    /// Decodes the field `tag`, or returns `None` if it is absent. `name` names the field in an error.
    pub(crate) fn get<T: DeserializeOwned>(&self, tag: u32, name: &str) -> Result<Option<T>, CodecError> {
        let Some(field) = self.0.iter().find(|field| field.tag == tag) else { return Ok(None) };

        match decode_without_canonical_check(&field.value, MESSAGE_BYTES_MAX) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(self.malformed(format!("field {tag} ({name}): {error}"))),
        }
    }

    /// Returns the error for the absence of the required field `tag`.
    pub(crate) fn missing(&self, tag: u32, name: &str) -> CodecError {
        self.malformed(format!("field {tag} ({name}) is missing"))
    }

    fn malformed(&self, detail: String) -> CodecError {
        CodecError::Malformed { length: super::encoded_length(self), detail }
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields: Vec<Field> = deserialize_at_most::<FIELDS_MAX, _, _>(deserializer)?;
        if !fields.is_sorted_by(|earlier, later| earlier.tag < later.tag) {
            return Err(serde::de::Error::custom("a field's tag is repeated or out of order"));
        }
        Ok(Self(fields))
    }
}

/// Encodes `value` as tagged fields, in at most `limit` bytes.
#[cfg(test)]
pub(crate) fn encode<T: Tagged>(value: &T, limit: usize) -> Result<Vec<u8>, CodecError> {
    super::encode(&value.to_fields()?, limit)
}

/// Decodes the tagged fields in all of `bytes`, which may be at most `limit` long.
pub(crate) fn decode<T: Tagged>(bytes: &[u8], limit: usize) -> Result<T, CodecError> {
    T::from_fields(&super::decode(bytes, limit)?)
}

/// Decodes tagged fields inside another message.
pub(crate) fn deserialize<'de, T: Tagged, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_fields(&Fields::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::text;

    #[derive(Clone, Debug, PartialEq)]
    struct Greeting {
        node: u64,
        name: String,
        port: Option<u16>,
    }

    tagged_fields!(Greeting {
        1 => node: u64,
        #[serde(with = "text")]
        2 => name: String,
        300 => port: Option<u16> = None,
    });

    #[derive(Debug, PartialEq)]
    struct Envelope {
        greeting: Greeting,
        hops: u8,
    }

    tagged_fields!(Envelope {
        #[serde(serialize_with = "serialize", deserialize_with = "deserialize")]
        1 => greeting: Greeting,
        2 => hops: u8 = 9,
    });

    fn serialize<T: Tagged, S: serde::Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        value.to_fields().map_err(serde::ser::Error::custom)?.serialize(serializer)
    }

    fn greeting(port: Option<u16>) -> Greeting {
        Greeting { node: 7, name: "ab".into(), port }
    }

    #[track_caller]
    fn check_refused(bytes: &[u8], reason: &str) {
        let refusal = decode::<Greeting>(bytes, 10_000).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }

    #[test]
    fn tagged_fields_have_their_golden_bytes_and_leave_out_a_default() {
        let cases: [(_, &[u8]); 2] = [
            (None, b"\x02\x01\x01\x07\x02\x03\x02ab"),
            (Some(80), b"\x03\x01\x01\x07\x02\x03\x02ab\xfb\x2c\x01\x02\x01\x50"),
        ];
        for (port, golden) in cases {
            assert_eq!(encode(&greeting(port), 100).unwrap(), golden);
            assert_eq!(decode(golden, 100), Ok(greeting(port)));
        }
    }

    #[test]
    fn unknown_fields_are_skipped_wherever_they_stand_and_also_in_a_nested_struct() {
        let mut inner = greeting(Some(80)).to_fields().unwrap();
        for tag in [0, 3, u32::MAX] {
            inner.set(tag, &"from a later release").unwrap();
        }
        let mut outer = Fields::default();
        outer.set(1, &inner).unwrap();
        outer.set(5, &()).unwrap();

        let bytes = crate::codec::encode(&outer, 1000).unwrap();
        assert_eq!(decode(&bytes, 1000), Ok(Envelope { greeting: greeting(Some(80)), hops: 9 }));
    }

    #[test]
    fn a_repeated_tag_or_tags_out_of_order_are_refused() {
        check_refused(b"\x03\x01\x01\x07\x01\x01\x08\x02\x01\x00", "repeated or out of order");
        check_refused(b"\x02\x02\x01\x00\x01\x01\x07", "repeated or out of order");
        check_refused(b"\x04\x01\x01\x07\x02\x01\x00\x09\x00\x09\x00", "repeated or out of order");
    }

    #[test]
    fn a_missing_or_malformed_field_is_refused_by_its_name() {
        check_refused(b"\x01\x01\x01\x07", "field 2 (name) is missing");
        check_refused(b"\x02\x01\x02\x07\x07\x02\x01\x00", "field 1 (node): message has 1 trailing");
        check_refused(b"\x02\x01\x01\x07\x02\x02\x05a", "field 2 (name): ");
        // A default does not stand in for a field that is there and cannot be read.
        check_refused(b"\x03\x01\x01\x07\x02\x01\x00\xfb\x2c\x01\x01\x02", "field 300 (port): ");
    }

    #[test]
    fn false_lengths_and_too_many_fields_are_refused() {
        let bytes = encode(&greeting(Some(80)), 100).unwrap();
        for cut in 0..bytes.len() {
            check_refused(&bytes[..cut], "malformed");
        }
        check_refused(&[&bytes[..], &[0]].concat(), "trailing");
        // A field of 2^62 bytes, and then 2^62 fields.
        check_refused(b"\x01\x01\xfd\0\0\0\0\0\0\0\x40x", "malformed");
        check_refused(b"\xfd\0\0\0\0\0\0\0\x40\x01\x01\x07", "malformed");

        let mut fields = greeting(None).to_fields().unwrap();
        for tag in 3..=FIELDS_MAX as u32 {
            fields.set(tag, &()).unwrap();
        }
        assert_eq!(decode(&crate::codec::encode(&fields, 10_000).unwrap(), 10_000), Ok(greeting(None)));
        fields.set(1000, &()).unwrap();
        check_refused(&crate::codec::encode(&fields, 10_000).unwrap(), "at most 256");
    }

    #[test]
    fn only_tags_that_ascend_from_one_may_be_declared() {
        assert!(tags_ascend(&[1, 2, 9]));
        assert!(![&[0][..], &[1, 1], &[2, 1]].into_iter().any(tags_ascend));
    }
}
