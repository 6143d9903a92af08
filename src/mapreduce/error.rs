//! The error with which a MapReduce job, or one process's work on it, ends.

use std::io;
use std::path::{Path, PathBuf};

use raftmap_process::error::{apply, debug_with_message};

/// Why a job did not complete in this process. Each variant calls for a different reaction.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The job cannot be created or resumed with these parameters. Nothing was started: change the request.
    #[error("{0}")]
    Refused(String),
    /// The replicated map has no job of this name.
    #[error("there is no job `{0}`")]
    NoJob(String),
    /// A program failed three times at one task, or a file of the job has changed, and the job has stopped. Fix the cause,
    /// and [resume](super::Job::resume) the job or start over.
    #[error("{what}, and the job stops. Its last error output:\n{said}")]
    Failed {
        /// The task that failed, as in `map 3 (books/emma.txt) failed 3 times`.
        what: String,
        /// The tail of the program's standard error, and its exit status.
        said: String,
    },
    /// This machine cannot read or write a file of the job. Other workers continue, and this process can join again
    /// once the cause is fixed.
    #[error("cannot {what} {}", path.display())]
    File {
        /// The operation that failed.
        what: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Data that the job wrote earlier is missing or corrupt.
    #[error("the job is damaged: {0}")]
    Damaged(String),
    /// [`Workers::stop`](super::Workers::stop) was called. The job is intact, and this process's running tasks were released.
    #[error("the workers were stopped: the job is intact, and `Job::resume` continues it")]
    Stopped,
    /// The replicated map did not respond for a minute, or refused a request. The job is intact, and can be resumed.
    #[error("the job cannot use the replicated map, and `Job::resume` continues it")]
    Map(#[from] crate::Error),
}

impl Error {
    /// Returns a function for `map_err` that turns an I/O error into `Error::File`. `what` is the verb in the message
    /// "cannot … PATH", such as `read`.
    pub(super) fn io_error_mapper(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { what, path: path.into(), source }
    }
}
