//! The certificate authorities (CAs) that a node has loaded.
//!
//! An operator must check them on every member before dropping an old CA, which cannot be undone.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::roster::LISTED_NODES_MAX;
use crate::codec::deserialize_at_most;
use crate::codec::fields::tagged_fields;

/// The most trusted CAs in a report. A rotation needs two.
const TRUSTED_MAX: usize = 1024;

/// The first four bytes of the fingerprint of a CA's key. They let a person tell a cluster's CAs apart, but are too
/// short to authenticate anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityId(u32);

impl AuthorityId {
    /// Returns the id of the CA whose key has this fingerprint.
    pub fn of_key([first, second, third, fourth, ..]: [u8; 32]) -> Self {
        Self(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The CAs that a running node currently uses. They may lag behind the certificate files on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoadedAuthorities {
    /// The CA that has issued the node's certificate.
    pub issuer: Option<AuthorityId>,
    /// The CAs that the node trusts, oldest first.
    pub trusted: Vec<AuthorityId>,
    /// The ids of the members that must load their new certificate files before this node can use all of its own.
    pub waits_for: Vec<u64>,
}

tagged_fields!(LoadedAuthorities {
    1 => issuer: Option<AuthorityId> = None,
    #[serde(deserialize_with = "deserialize_at_most::<TRUSTED_MAX, _, _>")]
    2 => trusted: Vec<AuthorityId>,
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    3 => waits_for: Vec<u64> = Vec::new(),
});
