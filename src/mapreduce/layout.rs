//! The names of a job's files, and the operations on them. All workers must see the same folders.
//!
//! Results go to the job's *output folder* (`OUT`). All other files are in its *work folder*, which is removed when the
//! job is done. An *attempt* is one execution of a task, and has a number that is unique within the job.
//!
//! | path                        | holds                                                                       |
//! |-----------------------------|-----------------------------------------------------------------------------|
//! | `OUT/mr-out-Y`              | a result                                                                    |
//! | `OUT/.raftmap/RUN-NAME/`    | the job's work folder; RUN is the id in its task keys                       |
//! | `…/inputs`                  | the digest of the list of input files in the replicated map                 |
//! | `…/mr-X-Y`                  | the output of map task X for reduce task Y                                  |
//! | `…/mr-….A`                  | map output or a result of attempt A: may be partial or uncommitted          |
//!
//! An attempt writes and fsyncs files under temporary names, which end in its number. One `compare_and_put` on the
//! task's key then *commits* the attempt, and only after that are its files renamed. A crash in between leaves a
//! committed attempt whose complete files still have their temporary names. Readers therefore try both names, and the
//! worker that finishes the job renames any remaining results.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::digest::{digest_of_file, digest_of_list};
use super::error::Error;
use super::input::InputFile;
use super::record::{JobRecord, TaskId, TaskKind, job_key};

/// The subfolder of the output folder that holds everything except the results.
pub const FOLDER: &str = ".raftmap";
/// The data directory of a job's embedded node, if it has one, inside [`FOLDER`].
pub const NODE: &str = "node";
/// The file in the work folder that holds the digest of the list of input files.
const INPUT_LIST_SEAL: &str = "inputs";

/// The folders of one job.
#[derive(Clone, Debug)]
pub(super) struct JobPaths {
    /// The job's name.
    name: String,
    /// The working directory of commands, and the base of relative paths.
    pub(super) dir: PathBuf,
    /// The output folder, which receives the results.
    pub(super) out: PathBuf,
    /// The work folder, for intermediate files. A machine that sees this folder shares the job's file system.
    pub(super) work: PathBuf,
}

impl JobPaths {
    /// Returns the folders of the job `name`, as its record in the replicated map gives them.
    pub(super) fn for_job(name: &str, job: &JobRecord) -> Self {
        let out = PathBuf::from(&job.parameters.out);
        let work = out.join(FOLDER).join(format!("{}-{name}", job.run));
        Self { name: name.into(), dir: PathBuf::from(&job.parameters.dir), work, out }
    }

    /// Returns the instructions, for a message to the user, on how to restart the job from scratch.
    pub(super) fn restart_instructions(&self) -> String {
        job_restart_instructions(&self.name, &self.out)
    }

    /// Adds the remedies to the description of a file's `change`.
    pub(super) fn with_remedy(&self, change: &str) -> String {
        format!("{change}. Put it back, or, {}", self.restart_instructions())
    }

    /// Creates the work folder for a job that reads `files`.
    pub(super) fn create_work_folder(&self, files: &[InputFile]) -> Result<(), Error> {
        fs::create_dir_all(&self.work).map_err(Error::io_error_mapper("make", &self.work))?;
        close_to_mere_readers(&self.work).map_err(Error::io_error_mapper("protect", &self.work))?;

        let path = self.work.join(INPUT_LIST_SEAL);
        let write = |mut file: File| file.write_all(seal_of(files).as_bytes()).and_then(|()| file.sync_all());
        File::create(&path).and_then(write).map_err(Error::io_error_mapper("write", &path))?;
        sync_folder(&self.work)
    }

    /// Checks that the job was created for `files`. Otherwise anybody who can write to the replicated map could choose
    /// what a worker reads.
    pub(super) fn check_input_list(&self, files: &[InputFile]) -> Result<(), Error> {
        let path = self.work.join(INPUT_LIST_SEAL);
        match fs::read(&path) {
            Ok(seal) if seal == seal_of(files).as_bytes() => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Error::io_error_mapper("read", &path)(error))
            }
            _ => Err(Error::Damaged(format!(
                "the map lists other input files than {}: {}",
                path.display(),
                self.restart_instructions()
            ))),
        }
    }

    /// Returns the digest of each result. Refuses a missing result, and any other file that is named like a result.
    pub(super) fn result_digests(&self, reducers: u32) -> Result<Vec<String>, Error> {
        let is_foreign = |name: &String| {
            let is_own =
                |number: &str| number.parse().is_ok_and(|it: u32| it < reducers && it.to_string() == number);
            name.strip_prefix("mr-out-").is_some_and(|number| !is_own(number))
        };
        if let Some(name) = directory_entry_names(&self.out)?.into_iter().find(is_foreign) {
            let path = self.out.join(name);
            return Err(Error::Refused(format!("{} is no result of this job: move it away", path.display())));
        }

        let digest = |path: PathBuf| match digest_of_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Error::Refused(self.with_remedy(&format!("{} is gone", path.display()))))
            }
            digest => digest.map_err(Error::io_error_mapper("read", &path)),
        };
        (0..reducers).map(|reduce| digest(self.result_file(reduce))).collect()
    }

    /// Checks that this machine sees the job's work folder and the working directory of its commands.
    pub(super) fn check_job_folders(&self) -> Result<(), Error> {
        if self.work.is_dir() && self.dir.is_dir() {
            return Ok(());
        }

        let missing = if self.dir.is_dir() { &self.work } else { &self.dir };
        Err(Error::Refused(format!(
            "{} is not on this machine: workers must see the job's files under the same names. If it was removed: {}",
            missing.display(),
            self.restart_instructions()
        )))
    }

    /// Returns the final path of the output of map task `map` for reduce task `reduce`.
    fn map_output(&self, map: u32, reduce: u32) -> PathBuf {
        self.work.join(format!("mr-{map}-{reduce}"))
    }

    /// Returns the final path of the result of reduce task `reduce`.
    pub(super) fn result_file(&self, reduce: u32) -> PathBuf {
        self.out.join(format!("mr-out-{reduce}"))
    }

    /// Returns the temporary path to which `attempt` writes the output of map task `map` for reduce task `reduce`.
    pub(super) fn attempt_map_output(&self, map: u32, reduce: u32, attempt: u64) -> PathBuf {
        path_with_attempt_suffix(&self.map_output(map, reduce), attempt)
    }

    /// Returns the temporary path to which `attempt` writes the result of reduce task `reduce`.
    pub(super) fn attempt_result_file(&self, reduce: u32, attempt: u64) -> PathBuf {
        path_with_attempt_suffix(&self.work.join(format!("mr-out-{reduce}")), attempt)
    }

    /// Opens the output of the finished map task `map` for reduce task `reduce`, under its final or its temporary name.
    /// `attempt` is the map task's committed attempt. Returns the file and the path at which it was found.
    pub(super) fn open_map_output(
        &self,
        map: u32,
        reduce: u32,
        attempt: u64,
    ) -> Result<(File, PathBuf), Error> {
        let final_path = self.map_output(map, reduce);
        let temporary_path = self.attempt_map_output(map, reduce, attempt);

        let open = |path: &PathBuf| Ok((File::open(path)?, path.clone()));
        // Another worker may rename the file between the first two tries. A file is renamed only once, so a third try
        // is enough.
        let opened = open(&final_path).or_else(|_| open(&temporary_path)).or_else(|_| open(&final_path));
        opened.map_err(Error::io_error_mapper("read", &final_path))
    }

    /// Renames the files of a committed attempt to their final names. Several workers may do this for the same attempt.
    /// `reducers` is the job's number of reduce tasks, and matters only for a map task.
    pub(super) fn rename_committed_files(
        &self,
        task: TaskId,
        attempt: u64,
        reducers: u32,
    ) -> Result<(), Error> {
        match task.kind {
            TaskKind::Map => (0..reducers).try_for_each(|reduce| {
                rename_idempotent(
                    &self.attempt_map_output(task.number, reduce, attempt),
                    &self.map_output(task.number, reduce),
                )
            }),
            TaskKind::Reduce => rename_idempotent(
                &self.attempt_result_file(task.number, attempt),
                &self.result_file(task.number),
            ),
        }
    }

    /// Removes whatever files an uncommitted attempt has written.
    pub(super) fn remove_attempt_files(&self, attempt: u64) {
        self.remove_files_if(|name| attempt_in_file_name(name) == Some(attempt));
    }

    /// Removes each file in the work folder for whose name `unwanted` returns `true`.
    pub(super) fn remove_files_if(&self, unwanted: impl Fn(&str) -> bool) {
        // A file that cannot be removed only wastes space until the job is done.
        for entry in fs::read_dir(&self.work).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(&unwanted) {
                let _ignored = fs::remove_file(entry.path());
            }
        }
    }

    /// Removes all files of the job except its results.
    pub(super) fn remove_work_folder(&self) {
        let _ignored = fs::remove_dir_all(&self.work);

        // Removing the parent succeeds only if it is empty. It may still hold a node's data or another job.
        if let Some(folder) = self.work.parent() {
            let _ignored = fs::remove_dir(folder);
        }
    }
}

/// Returns the instructions, for a message to the user, on how to restart the job `name` from scratch. `out` is the
/// job's output folder.
pub(super) fn job_restart_instructions(name: &str, out: &Path) -> String {
    let out = out.display();
    let key = job_key(name);
    format!("to start over, remove {out} and, in a cluster, call `raftmap delete {key}`")
}

/// Takes all access to `folder` from the group and from others, unless they may write there, as workers of several
/// users must. Map output can be a copy of private input.
fn close_to_mere_readers(folder: &Path) -> io::Result<()> {
    let mut mode = folder.metadata()?.permissions().mode();
    for (write, all) in [(0o020, 0o070), (0o002, 0o007)] {
        if mode & write == 0 {
            mode &= !all;
        }
    }

    match fs::set_permissions(folder, fs::Permissions::from_mode(mode)) {
        // On some file systems, such as FAT, the mount decides the modes.
        Err(error)
            if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) =>
        {
            Ok(())
        }
        result => result,
    }
}

fn seal_of(files: &[InputFile]) -> String {
    digest_of_list(files.iter().map(|file| {
        serde_json::json!([file.name, file.size, file.whole, file.digest, file.stamp]).to_string()
    }))
}

fn path_with_attempt_suffix(path: &Path, attempt: u64) -> PathBuf {
    path.with_extension(attempt.to_string())
}

/// Returns the attempt number in a file's name, such as 17 for `mr-3-0.17`. Returns `None` for a final name.
pub(super) fn attempt_in_file_name(name: &str) -> Option<u64> {
    name.split('.').nth(1)?.parse().ok()
}

/// Renames a file, and also succeeds if the file already has its new name.
fn rename_idempotent(from: &Path, to: &Path) -> Result<(), Error> {
    match fs::rename(from, to) {
        // Another worker has already renamed it.
        Err(error) if error.kind() == io::ErrorKind::NotFound && to.exists() => Ok(()),
        result => result.map_err(Error::io_error_mapper("rename", from)),
    }
}

/// Fsyncs a folder, which makes the names of its files durable.
pub(super) fn sync_folder(folder: &Path) -> Result<(), Error> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(Error::io_error_mapper("sync", folder))
}

/// Returns the name of an entry that prevents the job `name` from using `out` as its output folder, or `None` if the
/// folder is free. The only entries allowed are the job's own work folders and an embedded node's data.
pub(super) fn foreign_output_file(out: &Path, name: &str) -> Result<Option<String>, Error> {
    if let Some(entry) = directory_entry_names(out)?.into_iter().find(|entry| entry != FOLDER) {
        return Ok(Some(entry));
    }

    let is_foreign = |entry: &String| entry != NODE && job_name_of(entry) != Some(name);
    Ok(directory_entry_names(&out.join(FOLDER))?.into_iter().find(is_foreign))
}

/// Removes all work folders for the job `name` except the one in `paths`. Processes that lost the race to create the
/// job, or crashed while creating it, leave such folders behind.
pub(super) fn remove_stale_work_folders(name: &str, paths: &JobPaths) {
    let folder = paths.out.join(FOLDER);
    for entry in directory_entry_names(&folder).unwrap_or_default() {
        let path = folder.join(&entry);
        if job_name_of(&entry) == Some(name) && path != paths.work {
            let _ignored = fs::remove_dir_all(path);
        }
    }
}

/// Returns the job's name from the name of a work folder, which has the form `RUN-NAME`.
fn job_name_of(folder: &str) -> Option<&str> {
    folder.split_once('-').map(|(_, name)| name)
}

/// Returns the names of the entries in a folder. A folder that does not exist counts as empty.
fn directory_entry_names(folder: &Path) -> Result<Vec<String>, Error> {
    let names = fs::read_dir(folder).and_then(|entries| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    });
    match names {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(Error::io_error_mapper("use", folder)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_may_write_to_the_work_folder_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let paths = create_test_paths(dir.path());
        for (given, expected) in [(0o755, 0o700), (0o775, 0o770), (0o777, 0o777)] {
            fs::set_permissions(&paths.work, fs::Permissions::from_mode(given)).unwrap();
            paths.create_work_folder(&[]).unwrap();
            assert_eq!(paths.work.metadata().unwrap().permissions().mode() & 0o777, expected);
        }
    }

    fn create_test_paths(dir: &Path) -> JobPaths {
        let paths = JobPaths {
            name: "job".into(),
            dir: dir.into(),
            out: dir.join("out"),
            work: dir.join("out").join(FOLDER).join("ab-job"),
        };
        paths.create_work_folder(&[]).unwrap();
        paths
    }

    #[test]
    fn committed_map_output_is_readable_before_its_rename_and_the_rename_is_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let paths = create_test_paths(dir.path());
        let map = TaskId { kind: TaskKind::Map, number: 3 };
        for reduce in 0..2 {
            fs::write(paths.attempt_map_output(3, reduce, 17), "counts").unwrap();
            fs::write(paths.attempt_map_output(3, reduce, 18), "does not").unwrap();
        }
        let read = |reduce| io::read_to_string(paths.open_map_output(3, reduce, 17).unwrap().0).unwrap();
        assert_eq!(read(1), "counts");
        fs::rename(paths.attempt_map_output(3, 0, 17), paths.map_output(3, 0)).unwrap();
        paths.rename_committed_files(map, 17, 2).unwrap();
        paths.rename_committed_files(map, 17, 2).unwrap();
        paths.remove_attempt_files(18);
        assert_eq!((read(0), read(1)), ("counts".into(), "counts".into()));
        assert_eq!(fs::read_dir(&paths.work).unwrap().count(), 3, "two outputs and the seal");
        assert!(paths.open_map_output(4, 0, 17).is_err());
        paths.remove_work_folder();
        assert!(!paths.out.join(FOLDER).exists() && paths.out.exists());
    }

    #[test]
    fn an_output_folder_is_usable_only_if_empty_apart_from_the_jobs_own_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(foreign_output_file(&dir.path().join("new"), "job").unwrap(), None);
        let paths = create_test_paths(dir.path());
        assert_eq!(foreign_output_file(&paths.out, "job").unwrap(), None, "the job's own leftovers");
        assert_eq!(foreign_output_file(&paths.out, "other").unwrap().as_deref(), Some("ab-job"));
        fs::write(paths.result_file(0), "").unwrap();
        assert_eq!(foreign_output_file(&paths.out, "job").unwrap().as_deref(), Some("mr-out-0"));
        assert!(foreign_output_file(&paths.result_file(0), "job").is_err(), "it is a file");
    }
}
