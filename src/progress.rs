//! How far a backup, its check or a restore has come.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

/// How far one step of a backup, a check or a restore has come. A step may come again, for another file or another pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// What is being done.
    pub step: Step,
    /// The bytes that this step has behind it.
    pub done_bytes: u64,
    /// All its bytes, or a close estimate; never less than `done_bytes`. `None`: not known before the end.
    pub total_bytes: Option<u64>,
}

/// See [`Progress`].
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

/// Passes progress to a caller's function, if there is one.
#[derive(Clone, Default)]
pub(crate) struct ProgressReporter(Option<Arc<dyn Fn(Progress) + Send + Sync>>);

// It has no state of its own.
impl UnwindSafe for ProgressReporter {}
impl RefUnwindSafe for ProgressReporter {}

impl ProgressReporter {
    pub(crate) fn from_callback(report: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(report)))
    }

    pub(crate) fn report(&self, step: Step, done_bytes: u64, total_bytes: Option<u64>) {
        if let Some(report) = &self.0 {
            report(Progress {
                step,
                done_bytes,
                total_bytes: total_bytes.map(|total| total.max(done_bytes)),
            });
        }
    }

    /// For a step of `total_bytes`: a function that takes the length of each further piece.
    pub(crate) fn byte_counter(&self, step: Step, total_bytes: u64) -> impl FnMut(usize) + use<'_> {
        let mut done_bytes = 0;
        move |bytes| {
            done_bytes += bytes as u64;
            self.report(step, done_bytes, Some(total_bytes));
        }
    }

    /// For a verification that knows its done and its total bytes.
    pub(crate) fn verification_callback(&self) -> impl FnMut(u64, u64) + use<'_> {
        |done_bytes, total_bytes| self.report(Step::Verifying, done_bytes, Some(total_bytes))
    }
}

impl fmt::Debug for ProgressReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reporter")
    }
}
