//! Finds a NaN or an infinity in a value before a typed map stores the value as JSON.
//!
//! JSON has neither, and `serde_json` silently writes `null` for them, so the value would not be read back as it was
//! written. [`FiniteFloatCheck`] is a serde serializer that walks through the whole value and looks only at its floats.
//! Serde's traits have a method for every kind of data, so two macros generate the uninteresting ones.

use serde::ser::{self, Error as _};
use serde::{Serialize, Serializer};
use serde_json::Error;

/// A serializer that writes nothing, and fails at the first float that is not finite.
#[derive(Clone, Copy)]
pub(super) struct FiniteFloatCheck;

/// The result of checking a value: an error if it contains a float that is not finite.
type Checked = Result<(), Error>;

/// Defines serializer methods that ignore their arguments and return `Ok($result)`, whose type is `$ok`.
///
/// For example, `accept! { () = (); serialize_bool(bool) }` defines:
///
/// ```text
/// fn serialize_bool(self, _: bool) -> Result<(), Error> { Ok(()) }
/// ```
macro_rules! accept {
    ($ok:ty = $result:expr; $($method:ident($($argument:ty),*))*) => {
        $(fn $method(self $(, _: $argument)*) -> Result<$ok, Error> {
            Ok($result)
        })*
    };
}

/// Implements serde's traits for sequences, maps, structs and the like, by checking each part in turn.
///
/// Each line of the input names a trait and its methods, with the types of the arguments that come before the part. For
/// example, `SerializeStruct { serialize_field(&'static str) }` defines a method that ignores the field's name and
/// checks its value.
macro_rules! compound {
    ($($kind:ident { $($method:ident($($argument:ty),*))* })*) => {
        $(impl ser::$kind for FiniteFloatCheck {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self $(, _: $argument)*, part: &T) -> Checked {
                part.serialize(Self)
            })*

            fn end(self) -> Checked {
                Ok(())
            }
        })*
    };
}

compound! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key() serialize_value() }
    SerializeStruct { serialize_field(&'static str) }
    SerializeStructVariant { serialize_field(&'static str) }
}

impl Serializer for FiniteFloatCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f64(self, number: f64) -> Checked {
        if number.is_finite() {
            Ok(())
        } else {
            Err(Error::custom(format!("JSON cannot represent {number}")))
        }
    }

    fn serialize_f32(self, number: f32) -> Checked {
        self.serialize_f64(number.into())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Checked {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Checked {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Checked {
        value.serialize(self)
    }

    // These values cannot contain a float.
    accept! {
        () = ();
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    // These methods begin a compound value, whose parts then go to the traits that `compound!` implements.
    accept! {
        Self = FiniteFloatCheck;
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&'static str, usize) serialize_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }
}
