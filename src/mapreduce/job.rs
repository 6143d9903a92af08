//! [`Job`], the caller's description of a MapReduce job, and the checks of that description.
//!
//! `Job::to_parameters` turns the description into the `JobParameters` that are stored in the replicated map. A later
//! call resumes the job only if it arrives at the same parameters.

use std::fs;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::digest::digest_of_list;
use super::error::Error;
use super::input::open_input_file;
use super::layout::foreign_output_file;
use super::program::Program;
use super::record::JobParameters;
use super::sorter::REDUCERS_MAX;

/// The maximum length of a job's name in bytes. The name is part of every key of the job.
const JOB_NAME_BYTES_MAX: usize = 200;
/// The shortest task timeout allowed. With a shorter timeout, a worker that merely waits for CPU time on a busy machine
/// would lose its tasks.
const TASK_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// A job: its input files, its output folder, and how the work is split.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job {
    /// The name by which other processes join the job. Defaults to the name of the output folder.
    pub name: String,
    /// The input files, named as they are passed to the program. Relative paths start at the current directory.
    pub files: Vec<PathBuf>,
    /// The output folder, for `mr-out-0` and so on. It must be empty, and is created if missing.
    pub out: PathBuf,
    /// The number of reduce tasks, from 1 to 65,535. Each writes one result file. Default 10.
    pub reducers: u32,
    /// The split size in bytes. Larger text files are split at line ends, with one map task per part; compressed files
    /// and other files that are not plain text stay whole. Set it only if the program treats each line on its own. The
    /// default, `u64::MAX`, splits no file.
    pub split: u64,
    /// The task timeout: a task whose worker sends no heartbeat for this long is reassigned. At least 500 ms; default 10 s.
    #[doc(alias("task_timeout"))]
    pub patience: Duration,
    /// Whether to continue the job if it exists, with the same parameters. Otherwise such a job is refused. Default false.
    ///
    /// The finished tasks keep their results. So set this only if nothing that the program depends on has changed in a
    /// way that would give them other results.
    pub resume: bool,
}

impl Job {
    /// Returns a job that reads `files` and writes its results to the folder `out`, with defaults for all other
    /// settings.
    pub fn new(files: impl IntoIterator<Item = impl Into<PathBuf>>, out: impl Into<PathBuf>) -> Self {
        let out = out.into();
        Self {
            name: out.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            files: files.into_iter().map(Into::into).collect(),
            out,
            reducers: 10,
            split: u64::MAX,
            patience: Duration::from_secs(10),
            resume: false,
        }
    }

    /// Checks that the job can start: every input file is readable, and the output folder is free. Creates nothing.
    ///
    /// # Errors
    /// The first problem found.
    pub fn check(&self) -> Result<(), Error> {
        let parameters = self.to_parameters(&Program::commands("", ""))?;
        for name in self.input_names()? {
            open_input_file(&Path::new(&parameters.dir).join(name))?;
        }
        self.check_output_folder(Path::new(&parameters.out))
    }

    /// Fails if `out`, the absolute path of the output folder, holds anything that does not belong to this job.
    pub(super) fn check_output_folder(&self, out: &Path) -> Result<(), Error> {
        let Some(other) = foreign_output_file(out, &self.name)? else { return Ok(()) };
        Err(Error::Refused(format!(
            "{} exists and has `{other}` in it: name a new folder, or empty this one",
            self.out.display()
        )))
    }

    /// Returns the names of the input files, in order. Fails if a name is not UTF-8.
    pub(super) fn input_names(&self) -> Result<Vec<String>, Error> {
        self.inputs_except_output_folder().map(path_as_utf8).collect()
    }

    /// Returns the input files without the output folder. In a command line such as `--out results *`, the wildcard
    /// also matches the output folder from the second run on.
    fn inputs_except_output_folder(&self) -> impl Iterator<Item = &Path> {
        let name = self.out.file_name();
        let out = canonical_or_same(&self.out);
        let is_out = move |file: &Path| file.file_name() == name && canonical_or_same(file) == out;
        self.files.iter().map(PathBuf::as_path).filter(move |file| !is_out(file))
    }

    /// Validates the job's settings, and returns them in the form that is stored in the replicated map.
    pub(super) fn to_parameters(&self, program: &Program) -> Result<JobParameters, Error> {
        self.check_settings()?;

        let (map, reduce) = program.shell_commands();
        let dir = std::env::current_dir().map_err(Error::io_error_mapper("use", Path::new(".")))?;
        let files = self.input_names()?;
        if files.is_empty() {
            return Err(Error::Refused("there are no files to map: name at least one".into()));
        }

        // Make the output path absolute, and normalize it as far as is possible without the file system.
        let out: PathBuf = dir.join(&self.out).components().collect();

        Ok(JobParameters {
            map,
            reduce,
            reducers: self.reducers,
            out: path_as_utf8(&out)?,
            dir: path_as_utf8(&dir)?,
            split: self.split,
            files: files.len().try_into().unwrap_or(u32::MAX),
            names: digest_of_list(&files),
            rust_type: program.rust_type(),
        })
    }

    /// Checks the job's name, and that its numeric settings are within their limits.
    fn check_settings(&self) -> Result<(), Error> {
        let refuse = |message: String| Err(Error::Refused(message));

        if self.name.is_empty() {
            let out = self.out.display();
            return refuse(format!("the folder `{out}` gives the job no name: add --job NAME"));
        }

        // The name becomes one segment of the job's keys, and part of a folder's name.
        let is_forbidden = |character: char| character == '/' || character.is_control();
        if self.name.len() > JOB_NAME_BYTES_MAX || self.name.contains(is_forbidden) {
            return refuse(format!(
                "`{}` is not a valid job name: use 1 to {JOB_NAME_BYTES_MAX} bytes without `/`",
                self.name.escape_debug()
            ));
        }

        if !(1..=REDUCERS_MAX).contains(&self.reducers) {
            return refuse(format!("{} reducers: 1 to {REDUCERS_MAX} are possible", self.reducers));
        }
        if self.split == 0 {
            return refuse("a split of 0 bytes: at least 1 is needed".into());
        }
        if self.patience < TASK_TIMEOUT_MIN {
            return refuse(format!("task timeout {:?} is below {TASK_TIMEOUT_MIN:?}", self.patience));
        }
        Ok(())
    }

    /// Returns the task timeout in milliseconds, as the job's record stores it.
    pub(super) fn task_timeout_ms(&self) -> u64 {
        self.patience.as_millis().try_into().unwrap_or(u64::MAX)
    }
}

/// Returns a random number for use as a unique id. The standard library seeds each `RandomState` differently.
pub(super) fn random_id() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// Returns the canonical form of `path`, or `path` itself if it cannot be resolved.
pub(super) fn canonical_or_same(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.into())
}

/// Converts a path to a string, because paths are stored in JSON. Fails if the path is not UTF-8.
fn path_as_utf8(path: &Path) -> Result<String, Error> {
    let refuse = || Error::Refused(format!("{} is not UTF-8: give it another name", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(refuse)
}
