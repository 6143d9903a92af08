//! The sequential model of one key: what each operation does to the key, and which responses it may get.
//!
//! The witness and search checkers test an order of operations by feeding them to [`ModelKeyState::step`] one by one.
//! The order explains the responses if no step fails.
//!
//! A key's *version* is the log index of its last change, so versions rise but skip numbers. The model learns a version
//! only when a response reports it, and otherwise keeps a lower bound. For example:
//!
//! | operation | response | state afterwards |
//! |---|---|---|
//! | put `a` | stored as version 5 | `a`, at `Known(5)` |
//! | put `b` | none | `b`, at `Above(5)` |
//! | get | `b` at version 9 | `b`, at `Known(9)` |
//! | get | `a` at version 5 | impossible |

use super::content::ValueFingerprint;
use super::history::{Call, Operation, Reply};

/// What is known about a key at one point in an order of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModelKeyState {
    /// Nothing is known until a response reveals the state. A checker resumes from here after it has lost track of the
    /// key.
    Any,
    /// The key is absent. The number is a lower bound on the version of its last change.
    Absent(u64),
    /// The key exists.
    Present {
        /// The fingerprint of the value.
        value: ValueFingerprint,
        /// What is known about the version.
        version: ModelKeyVersion,
    },
}

/// What is known about a key's version. Every change raises the version, including a write without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModelKeyVersion {
    /// Exactly this version.
    Known(u64),
    /// Some version above this one.
    Above(u64),
}

impl ModelKeyVersion {
    /// Returns a number that the version has certainly reached.
    fn lower_bound(self) -> u64 {
        match self {
            Self::Known(version) | Self::Above(version) => version,
        }
    }

    /// Returns whether the version may equal `reported`. A `reported` of 0 means that no version was reported, and fits
    /// any version.
    fn may_be(self, reported: u64) -> bool {
        if reported == 0 {
            return true;
        }
        match self {
            Self::Known(version) => version == reported,
            Self::Above(version) => reported > version,
        }
    }

    /// Returns what is known once a response has reported the version `reported`, where 0 means not reported.
    fn narrowed_to(self, reported: u64) -> Self {
        if reported == 0 { self } else { Self::Known(reported) }
    }
}

impl ModelKeyState {
    /// The state of a key at the start of a history: absent, and never changed.
    pub(super) const INITIAL: Self = Self::Absent(0);

    /// Returns the key's state after `operation`, or `None` if this state contradicts the operation's response.
    ///
    /// An operation without a response is assumed to take effect here. For such an operation, `None` means that it
    /// would change nothing.
    pub(super) fn step(self, operation: &Operation) -> Option<Self> {
        match operation.reply() {
            None => self.step_without_response(operation.call),
            Some(Reply::Stored { version }) => self.step_acknowledged_store(operation.call, version),
            // A failed compare reports the key's version, which must differ from the version that it expected.
            Some(Reply::Mismatch { current }) => match operation.call {
                Call::Compare { version, .. } if version != current => self.narrowed_to_version(current),
                Call::Compare { .. } | Call::Put(_) | Call::Append(_) | Call::Delete | Call::Get => None,
            },
            Some(Reply::Deleted { existed }) => match (operation.call, existed) {
                (Call::Delete, true) => self.after_delete(),
                // To `narrowed_to_version`, 0 means that the key is absent.
                (Call::Delete, false) => self.narrowed_to_version(0),
                (Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Get, _) => None,
            },
            Some(Reply::Absent) if operation.call == Call::Get => self.narrowed_to_version(0),
            Some(Reply::Found { version, value }) if operation.call == Call::Get => {
                self.narrowed_to_read(version, value)
            }
            // Only a get can have these responses.
            Some(Reply::Absent | Reply::Found { .. }) => None,
        }
    }

    /// Returns the highest version that the key is known to have reached.
    pub(super) fn least_version(self) -> u64 {
        match self {
            Self::Any => 0,
            Self::Absent(version) => version,
            Self::Present { version, .. } => version.lower_bound(),
        }
    }

    /// Returns this state with the lower bound of its version relaxed to 0.
    ///
    /// Every state that sorts between the result and `self` has the same content, and allows every response that `self`
    /// allows. For `Above(5)`, those are `Above(0)` to `Above(4)`. The search uses this range to skip redundant states.
    pub(super) fn with_version_bound_zeroed(self) -> Self {
        match self {
            Self::Present { value, version: ModelKeyVersion::Above(_) } => {
                Self::Present { value, version: ModelKeyVersion::Above(0) }
            }
            Self::Absent(_) => Self::Absent(0),
            Self::Any | Self::Present { version: ModelKeyVersion::Known(_), .. } => self,
        }
    }

    /// Returns the state after a write that was acknowledged as stored with the version `reported`, where 0 means not
    /// reported. Returns `None` if that cannot have happened in this state.
    fn step_acknowledged_store(self, call: Call, reported: u64) -> Option<Self> {
        let before = match call {
            Call::Put(_) | Call::Append(_) => self,
            Call::Compare { version, .. } => self.narrowed_to_version(version)?,
            Call::Delete | Call::Get => return None,
        };

        // A write must raise the version.
        let least = before.least_version();
        if reported != 0 && reported <= least {
            return None;
        }

        let version = ModelKeyVersion::Above(least).narrowed_to(reported);
        Some(before.after_store(call, version))
    }

    /// Returns the state after `call` takes effect with an unknown version, or `None` if it would change nothing.
    fn step_without_response(self, call: Call) -> Option<Self> {
        match call {
            Call::Put(_) | Call::Append(_) => {
                Some(self.after_store(call, ModelKeyVersion::Above(self.least_version())))
            }
            Call::Compare { version, .. } => {
                let matched = self.narrowed_to_version(version)?;
                Some(matched.after_store(call, ModelKeyVersion::Above(matched.least_version())))
            }
            Call::Delete => self.after_delete(),
            Call::Get => None,
        }
    }

    /// Returns the state after `call` has stored its value at `version`.
    fn after_store(self, call: Call, version: ModelKeyVersion) -> Self {
        let value = match (call, self) {
            (Call::Put(value) | Call::Compare { value, .. }, _) => value,
            (Call::Append(_), Self::Any) => return Self::Any,
            (Call::Append(more), Self::Absent(_)) => more,
            (Call::Append(more), Self::Present { value, .. }) => value.followed_by(more),
            (Call::Delete | Call::Get, _) => return self,
        };
        Self::Present { value, version }
    }

    /// Returns the state after a delete that found the key, or `None` if the key is absent.
    fn after_delete(self) -> Option<Self> {
        match self {
            Self::Any => Some(Self::Absent(0)),
            Self::Absent(_) => None,
            Self::Present { version, .. } => Some(Self::Absent(version.lower_bound())),
        }
    }

    /// Returns this state, refined by the knowledge that the key has the version `reported`. Here 0 means that the key
    /// is absent. Returns `None` if the state contradicts that knowledge.
    fn narrowed_to_version(self, reported: u64) -> Option<Self> {
        match self {
            Self::Any if reported == 0 => Some(Self::Absent(0)),
            Self::Any => Some(Self::Any),
            Self::Absent(_) if reported == 0 => Some(self),
            Self::Present { value, version } if reported != 0 && version.may_be(reported) => {
                Some(Self::Present { value, version: version.narrowed_to(reported) })
            }
            Self::Absent(_) | Self::Present { .. } => None,
        }
    }

    /// Returns this state, refined by a get that read the value `found` at the version `reported`. Here 0 means that no
    /// version was reported. Returns `None` if the state contradicts the get.
    fn narrowed_to_read(self, reported: u64, found: ValueFingerprint) -> Option<Self> {
        match self {
            Self::Any => {
                Some(Self::Present { value: found, version: ModelKeyVersion::Above(0).narrowed_to(reported) })
            }
            Self::Present { value, version } if value == found && version.may_be(reported) => {
                Some(Self::Present { value, version: version.narrowed_to(reported) })
            }
            Self::Absent(_) | Self::Present { .. } => None,
        }
    }
}
