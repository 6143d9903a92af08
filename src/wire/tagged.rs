//! [Tagged fields](crate::codec::fields) on the wire. Use this module as `#[serde(with = "tagged")]`.
//!
//! Every struct is sent with one more field, whose tag no release knows. So each connection of each test shows that unknown
//! fields are skipped, long before a later release depends on that. QUIC does the same (RFC 9000, 18.1).

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(super) use crate::codec::fields::deserialize;
use crate::codec::fields::{Fields, Tagged};
use crate::codec::{CodecError, deserialize_at_most};

/// The tag that no struct can declare.
const UNKNOWN_TAG: u32 = 0;

/// Returns the fields that are sent for `value`.
pub(super) fn fields_of<T: Tagged>(value: &T) -> Result<Fields, CodecError> {
    let mut fields = value.to_fields()?;
    fields.set(UNKNOWN_TAG, &())?;
    Ok(fields)
}

pub(super) fn serialize<T: Tagged, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    fields_of(value).map_err(serde::ser::Error::custom)?.serialize(serializer)
}

/// A struct inside an `Option` or a list, as it is sent.
struct Sent<'a, T>(&'a T);

impl<T: Tagged> Serialize for Sent<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize(self.0, serializer)
    }
}

/// A struct inside an `Option` or a list, as it is received.
struct Received<T>(T);

impl<'de, T: Tagged> Deserialize<'de> for Received<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize(deserializer).map(Self)
    }
}

/// Encodes an `Option` of a struct. Use it as `#[serde(with = "tagged::optional")]`.
pub(super) mod optional {
    use super::*;

    pub(in crate::wire) fn serialize<T: Tagged, S: Serializer>(
        value: &Option<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_ref().map(Sent).serialize(serializer)
    }

    pub(in crate::wire) fn deserialize<'de, T: Tagged, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<T>, D::Error> {
        Ok(Option::<Received<T>>::deserialize(deserializer)?.map(|received| received.0))
    }
}

/// Encodes a list with at most one struct for each member. Use it as `#[serde(with = "tagged::per_member")]`.
pub(super) mod per_member {
    use super::*;
    use crate::raft::membership::configuration::MEMBERS_MAX;

    pub(in crate::wire) fn serialize<T: Tagged, S: Serializer>(
        values: &[T],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(values.iter().map(Sent))
    }

    pub(in crate::wire) fn deserialize<'de, T: Tagged, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<T>, D::Error> {
        let list = deserialize_at_most::<MEMBERS_MAX, Received<T>, _>(deserializer)?;
        Ok(list.into_iter().map(|received| received.0).collect())
    }
}
