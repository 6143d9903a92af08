//! The sequential model of one key: the effect of each operation, and the responses that it may get.

use super::content::ValueFingerprint;
use super::history::{Call, Operation, Reply};

/// A key at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModelKeyState {
    /// Unknown, until a response reveals the state.
    Any,
    /// The key is absent; its last change had at least this version.
    Absent(u64),
    Present {
        value: ValueFingerprint,
        version: ModelKeyVersion,
    },
}

/// What is known of a version. Every change raises it, including a write without a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ModelKeyVersion {
    /// Exactly this version.
    Known(u64),
    /// Some version above this one.
    Above(u64),
}

impl ModelKeyVersion {
    fn lower_bound(self) -> u64 {
        match self {
            Self::Known(version) | Self::Above(version) => version,
        }
    }

    /// Whether the version can be `reported`; 0 means not reported.
    fn may_be(self, reported: u64) -> bool {
        match self {
            _ if reported == 0 => true,
            Self::Known(version) => version == reported,
            Self::Above(version) => reported > version,
        }
    }

    fn narrowed_to(self, reported: u64) -> Self {
        if reported == 0 { self } else { Self::Known(reported) }
    }
}

impl ModelKeyState {
    /// The initial state of a key.
    pub(super) const INITIAL: Self = Self::Absent(0);

    /// The key's state after `operation`; `None` if this state contradicts the response. For an operation without a response,
    /// `None` means that it would change nothing.
    pub(super) fn step(self, operation: &Operation) -> Option<Self> {
        match operation.reply() {
            None => self.step_without_response(operation.call),
            Some(Reply::Stored { version }) => self.step_acknowledged_store(operation.call, version),
            Some(Reply::Mismatch { current }) => match operation.call {
                Call::Compare { version, .. } if version != current => self.narrowed_to_version(current),
                Call::Compare { .. } | Call::Put(_) | Call::Append(_) | Call::Delete | Call::Get => None,
            },
            Some(Reply::Deleted { existed }) => match (operation.call, existed) {
                (Call::Delete, true) => self.after_delete(),
                (Call::Delete, false) => self.narrowed_to_version(0),
                (Call::Put(_) | Call::Append(_) | Call::Compare { .. } | Call::Get, _) => None,
            },
            Some(Reply::Absent) if operation.call == Call::Get => self.narrowed_to_version(0),
            Some(Reply::Found { version, value }) if operation.call == Call::Get => {
                self.narrowed_to_read(version, value)
            }
            Some(Reply::Absent | Reply::Found { .. }) => None,
        }
    }

    /// The highest version that the key is known to have reached.
    pub(super) fn least_version(self) -> u64 {
        match self {
            Self::Any => 0,
            Self::Absent(version) => version,
            Self::Present { version, .. } => version.lower_bound(),
        }
    }

    /// This state with the lower bound of its version relaxed to 0. Every state that sorts between the result and `self` has the
    /// same content, and allows every response that `self` allows.
    pub(super) fn with_version_bound_zeroed(self) -> Self {
        match self {
            Self::Present { value, version: ModelKeyVersion::Above(_) } => {
                Self::Present { value, version: ModelKeyVersion::Above(0) }
            }
            Self::Absent(_) => Self::Absent(0),
            Self::Any | Self::Present { version: ModelKeyVersion::Known(_), .. } => self,
        }
    }

    fn step_acknowledged_store(self, call: Call, reported: u64) -> Option<Self> {
        let before = match call {
            Call::Put(_) | Call::Append(_) => self,
            Call::Compare { version, .. } => self.narrowed_to_version(version)?,
            Call::Delete | Call::Get => return None,
        };
        let least = before.least_version();
        (reported == 0 || reported > least)
            .then(|| before.after_store(call, ModelKeyVersion::Above(least).narrowed_to(reported)))
    }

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

    /// The state after a write that stores something.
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

    fn after_delete(self) -> Option<Self> {
        match self {
            Self::Any => Some(Self::Absent(0)),
            Self::Absent(_) => None,
            Self::Present { version, .. } => Some(Self::Absent(version.lower_bound())),
        }
    }

    /// This state with its version narrowed to `reported`, if possible; 0: the key is absent.
    fn narrowed_to_version(self, reported: u64) -> Option<Self> {
        match self {
            Self::Any if reported == 0 => Some(Self::Absent(0)),
            Self::Any => Some(Self::Any),
            Self::Absent(_) => (reported == 0).then_some(self),
            Self::Present { value, version } => (reported != 0 && version.may_be(reported))
                .then(|| Self::Present { value, version: version.narrowed_to(reported) }),
        }
    }

    /// This state narrowed to the result of a get, if possible; version 0 means not reported.
    fn narrowed_to_read(self, reported: u64, found: ValueFingerprint) -> Option<Self> {
        match self {
            Self::Any => {
                Some(Self::Present { value: found, version: ModelKeyVersion::Above(0).narrowed_to(reported) })
            }
            Self::Absent(_) => None,
            Self::Present { value, version } => (value == found && version.may_be(reported))
                .then(|| Self::Present { value, version: version.narrowed_to(reported) }),
        }
    }
}
