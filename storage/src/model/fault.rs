//! Fault injection: which call fails, and how.

use std::io;

/// The kinds of calls that reach the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "each is the method of the same name")]
pub enum FsOperation {
    Len,
    ReadAt,
    WriteAt,
    SyncData,
    Map,
    CreateDirAll,
    List,
    Open,
    Temp,
    Persist,
    Link,
    Remove,
    RemoveDir,
    SyncDir,
    Lock,
    AvailableSpace,
    Entropy,
}

impl FsOperation {
    /// Whether the call changes what a power cut would leave.
    pub fn affects_crash_state(self) -> bool {
        match self {
            Self::WriteAt | Self::SyncData | Self::Temp | Self::Persist | Self::Remove | Self::SyncDir => {
                true
            }
            Self::Link | Self::RemoveDir | Self::CreateDirAll | Self::Lock => true,
            Self::Len | Self::ReadAt | Self::Map | Self::List | Self::Open => false,
            Self::AvailableSpace | Self::Entropy => false,
        }
    }
}

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultEffect {
    /// An I/O error. A write may have partly succeeded; a sync has dropped everything, as with [`FaultEffect::SyncDropped`]; a
    /// rename may have happened.
    Eio,
    /// No space left. As `Eio`, except that a rename has not happened.
    Enospc,
    /// A short read or write. Other calls are unaffected.
    Short,
    /// A sync fails and its pages are marked clean without being written: readers see the new bytes, the disk keeps the old ones,
    /// later syncs succeed. Other calls are unaffected.
    SyncDropped,
    /// As `SyncDropped`, but some sectors, chosen by this seed, reached the disk.
    SyncDroppedSome(u64),
    /// A sync fails although everything reached the disk. Other calls are unaffected.
    SyncKept,
    /// A sync reports success, but some sectors, chosen by this seed, never reach the disk: they are silently lost as after
    /// [`FaultEffect::SyncDropped`]. Other calls are unaffected.
    SyncLied(u64),
    /// A sync reports success, but one sector, chosen by this seed, is misdirected within this file or into another, and its own
    /// offset keeps the old bytes. The cache still shows what was written. Other calls are unaffected.
    SyncStrayed(u64),
    /// A map shows one flipped bit, chosen by this seed; the disk is intact. Other calls are unaffected.
    Misread(u64),
}

impl FaultEffect {
    pub(super) fn error(self) -> io::Error {
        match self {
            Self::Enospc => io::Error::new(io::ErrorKind::StorageFull, "no space left on the model disk"),
            Self::Eio | Self::Short | Self::SyncDropped | Self::SyncDroppedSome(_) | Self::SyncKept => {
                io::Error::other("input/output error of the model disk")
            }
            Self::SyncLied(_) | Self::SyncStrayed(_) | Self::Misread(_) => {
                io::Error::other("this effect reports no error")
            }
        }
    }
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledFsFault {
    /// Only calls of this kind count; `None` counts all.
    pub on: Option<FsOperation>,
    /// The number of calls that succeed before the fault fires.
    pub after: u64,
    /// What happens then.
    pub effect: FaultEffect,
    /// Whether the fault keeps firing on every later call.
    pub lasting: bool,
}

/// The scheduled faults, counted down as calls come in.
#[derive(Clone, Debug, Default)]
pub(super) struct ScheduledFsFaults(Vec<ScheduledFsFault>);

impl ScheduledFsFaults {
    pub(super) fn add(&mut self, fault: ScheduledFsFault) {
        self.0.push(fault);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Counts one call, and returns the fault to inject into it, if any.
    pub(super) fn next_effect(&mut self, op: FsOperation) -> Option<FaultEffect> {
        let mut injected = None;
        self.0.retain_mut(|fault| {
            if fault.on.is_some_and(|on| on != op) {
                return true;
            }
            if let Some(left) = fault.after.checked_sub(1) {
                fault.after = left;
                return true;
            }
            injected = Some(fault.effect);
            fault.lasting
        });
        injected
    }
}
