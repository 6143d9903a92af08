//! The version of the protocol that members speak.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol version that a member supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u32);

impl Version {
    /// The protocol version that this build speaks.
    pub const PROTOCOL: Self = Self(8);
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
