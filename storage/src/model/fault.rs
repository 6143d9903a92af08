//! Describes the faults that a test can inject into the model disk: which call fails, and how.
//!
//! A test schedules a [`ScheduledFsFault`], such as "the third sync from now fails". The model disk reports each of its
//! calls to [`ScheduledFsFaults`], which counts down and returns the [`FaultEffect`] when a fault is due. The `calls`
//! module carries out that effect.

use std::io;

/// The kinds of file system calls that the model disk counts and can fail.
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
    /// Returns whether a call of this kind may change the state that a crash would leave.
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
    /// The call fails with an I/O error. A write may have partly succeeded, and a rename may have happened. A sync has
    /// dropped everything, as with [`FaultEffect::SyncDropped`].
    Eio,
    /// The call fails for lack of space. The effects are those of `Eio`, except that a rename has not happened.
    Enospc,
    /// A read or a write transfers only some of its bytes. Other calls are unaffected.
    Short,
    /// A sync fails, and its pages are marked clean without being written. Readers see the new bytes, the disk keeps
    /// the old bytes, and later syncs succeed. Other calls are unaffected.
    SyncDropped,
    /// Like `SyncDropped`, but some sectors, chosen by this seed, have reached the disk.
    SyncDroppedSome(u64),
    /// A sync fails although everything has reached the disk. Other calls are unaffected.
    SyncKept,
    /// A sync reports success, but some sectors, chosen by this seed, never reach the disk. They are lost as after
    /// [`FaultEffect::SyncDropped`]. Other calls are unaffected.
    SyncLied(u64),
    /// A sync reports success, but one sector, chosen by this seed, is written to the wrong place in this file or
    /// another. The sector's own place keeps the old bytes, while the cache still shows what was written. Other calls
    /// are unaffected.
    SyncStrayed(u64),
    /// A memory map of a file shows one flipped bit, chosen by this seed, although the disk is intact. Other calls are
    /// unaffected.
    Misread(u64),
}

impl FaultEffect {
    /// Returns the error that a call with this fault reports.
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

/// A fault that fires after a given number of calls.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledFsFault {
    /// The kind of call that counts and fails, or `None` for calls of every kind.
    pub on: Option<FsOperation>,
    /// The number of such calls that pass before the fault fires.
    pub after: u64,
    /// The effect on the call for which the fault fires.
    pub effect: FaultEffect,
    /// Whether the fault also fires on every later such call, instead of only once.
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

    /// Counts one call of kind `op`, and returns the fault to inject into it, if any. If several faults are due, all of
    /// them fire, but only the effect of the last one scheduled is returned.
    pub(super) fn next_effect(&mut self, op: FsOperation) -> Option<FaultEffect> {
        let mut injected = None;
        self.0.retain_mut(|fault| {
            let is_for_another_kind = fault.on.is_some_and(|on| on != op);
            if is_for_another_kind {
                return true;
            }

            if fault.after > 0 {
                fault.after -= 1;
                return true;
            }

            // The fault is due. It stays scheduled only if it is lasting.
            injected = Some(fault.effect);
            fault.lasting
        });
        injected
    }
}
