//! Reports the progress of a backup, of the check of a backup, or of a restore.
//!
//! These operations can take minutes, so a caller may give them a callback. The operation passes a [`ProgressReporter`]
//! down to its steps, which call the callback with a [`Progress`].

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

/// The progress of one step of a backup, a check or a restore. A step may be repeated, for another file or another
/// pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// What is being done.
    pub step: Step,
    /// The bytes that this step has processed so far.
    pub done_bytes: u64,
    /// The bytes that this step processes in all, or a close estimate. Never less than `done_bytes`. `None` if the
    /// total is not known before the end.
    pub total_bytes: Option<u64>,
}

/// The step of a backup, a check or a restore that a [`Progress`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// A backup arrives from a member, a pipe or a gzipped file.
    Receiving,
    /// The checksums of a backup, a snapshot or the tables of a data directory are verified.
    Verifying,
    /// The pairs of a backup or a snapshot are decoded.
    Reading,
    /// The restored data directory is written.
    Writing,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Receiving => "receiving",
            Self::Verifying => "verifying",
            Self::Reading => "reading",
            Self::Writing => "writing",
        })
    }
}

/// Passes progress to the caller's callback. The default reporter has no callback, and does nothing.
#[derive(Clone, Default)]
pub(crate) struct ProgressReporter(Option<Arc<dyn Fn(Progress) + Send + Sync>>);

// The reporter has no state of its own that a panic could leave inconsistent.
impl UnwindSafe for ProgressReporter {}
impl RefUnwindSafe for ProgressReporter {}

impl ProgressReporter {
    /// Creates a reporter that calls `report`.
    pub(crate) fn from_callback(report: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(report)))
    }

    /// Reports that `step` has processed `done_bytes` so far. A total that was estimated too low is raised to
    /// `done_bytes`.
    pub(crate) fn report(&self, step: Step, done_bytes: u64, total_bytes: Option<u64>) {
        if let Some(report) = &self.0 {
            report(Progress {
                step,
                done_bytes,
                total_bytes: total_bytes.map(|total| total.max(done_bytes)),
            });
        }
    }

    /// Returns a function to call with the length of each piece that `step` has processed. The function reports the
    /// running sum, out of `total_bytes`.
    pub(crate) fn byte_counter(&self, step: Step, total_bytes: u64) -> impl FnMut(usize) + use<'_> {
        let mut done_bytes = 0;
        move |bytes| {
            done_bytes += bytes as u64;
            self.report(step, done_bytes, Some(total_bytes));
        }
    }

    /// Returns a function that reports a verification. Its arguments are the bytes verified so far, and the total
    /// bytes.
    pub(crate) fn verification_callback(&self) -> impl FnMut(u64, u64) + use<'_> {
        |done_bytes, total_bytes| self.report(Step::Verifying, done_bytes, Some(total_bytes))
    }
}

impl fmt::Debug for ProgressReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reporter")
    }
}
