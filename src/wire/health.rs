//! What a member tells the others that it cannot do.

use serde::{Deserialize, Serialize};

/// Whether a member can keep up with writes. A member counts as sound until it says otherwise on the same connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberHealth {
    /// The member stores and applies entries.
    #[default]
    Sound,
    /// The member responds, but a quorum that needs it would soon take no writes: it applies no entries, or lacks disk
    /// space or file descriptors.
    Impaired,
    /// The member is impaired, and neither its disk nor its memory can take more changes, not even deletes.
    Full,
}
