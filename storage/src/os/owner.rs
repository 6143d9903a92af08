//! Helps with data directories that belong to the wrong user.
//!
//! A directory that was created with `sudo` cannot be opened by the user who runs the node. This module explains that
//! mistake, and prevents it:
//!
//! - [`explain_permission_error`] adds the file's owner and mode to a bare "permission denied".
//! - [`represented_user`] names the user to whom root gives each file that it creates in that user's data directory.
//! - [`ChownTargetUser`] hands a data directory over to a user, if root has created it inside that user's directory.

use std::fs;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use raftmap_process::without_forks;
use rustix::fs::{
    Access, AtFlags, CWD, Gid, Mode, OFlags, RenameFlags, Uid, accessat, fstat, mkdirat, renameat_with,
    statat,
};
use rustix::process::geteuid;

use super::base::{BaseDir, unused_temp_path};
use crate::error::AdvisedIoError;
use crate::fs::LOCK;
use crate::node_file::NODE_FILE_NAME;

const ROOT_UID: u32 = 0;
/// The mode bit that marks a directory which all users share, such as `/tmp`.
const STICKY_BIT: u32 = 0o1000;
/// How root opens what it is going to give away: through no symbolic link, and without waiting at a named pipe.
const CHOWN_OPEN_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::NONBLOCK);

/// Adds an explanation and advice to `error` if it is a refused access to `path`, a path relative to `base`. Any other
/// error is returned unchanged.
///
/// The explanation gives the owner and mode of the file, or of the last directory on the path that can be reached.
pub(super) fn explain_permission_error(base: BorrowedFd<'_>, path: &Path, error: io::Error) -> io::Error {
    if error.raw_os_error() != Some(rustix::io::Errno::ACCESS.raw_os_error()) {
        return error;
    }

    let reached = ancestors(path).find_map(|path| Some((path, statat(base, path, AtFlags::empty()).ok()?)));
    let Some((path, found)) = reached else { return error };

    let own_uid = geteuid().as_raw();
    let advice = if found.st_uid == own_uid {
        "correct the mode"
    } else {
        "run as the owner, or make this user the owner of all the files (chown)"
    };

    let name = if path == Path::new(".") { "the directory".into() } else { path.display().to_string() };
    let mode = found.st_mode & 0o7777; // the permissions, without the file type
    let owner = user_name(found.st_uid);
    let own = user_name(own_uid);
    let why = format!(
        "{error}: {name} has the owner {owner} and the mode {mode:04o}, and this process runs as {own}; {advice}"
    );
    io::Error::new(error.kind(), AdvisedIoError(why))
}

/// Gives `new` the owner and the mode of `model`, as far as this process and the file system may.
pub(super) fn copy_ownership(model: &fs::File, new: &fs::File) {
    if let Ok(model) = model.metadata() {
        let _may_be_refused = new.set_permissions(fs::Permissions::from_mode(model.mode() & 0o777));
        let _may_be_refused = fchown(new, Some(model.uid()), Some(model.gid()));
    }
}

/// Returns whether this process is root, and the open directory `dir` is another user's, who can put links there.
pub(super) fn is_root_in_foreign_directory(dir: BorrowedFd<'_>) -> bool {
    geteuid().is_root() && fstat(dir).is_ok_and(|found| found.st_uid != ROOT_UID)
}

/// Returns the user and the group for whom this process acts in the open data directory `dir`. Root acts for the user who
/// owns the directory and any map in it. Every other process acts for itself, and gets `None`.
pub(super) fn represented_user(dir: BorrowedFd<'_>) -> Option<(Uid, Gid)> {
    if !geteuid().is_root() {
        return None;
    }

    let found = fstat(dir).ok().filter(|found| found.st_uid != ROOT_UID)?;
    let node = statat(dir, NODE_FILE_NAME, AtFlags::SYMLINK_NOFOLLOW);
    let has_map_of_another = node.is_ok_and(|node| node.st_uid != found.st_uid);
    let is_shared_by_all = Mode::from_raw_mode(found.st_mode).contains(Mode::SVTX);
    (!has_map_of_another && !is_shared_by_all)
        .then(|| (Uid::from_raw(found.st_uid), Gid::from_raw(found.st_gid)))
}

/// Returns `path` and then each of its parents. A relative path ends with `.`.
fn ancestors(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors().map(|path| if path.as_os_str().is_empty() { Path::new(".") } else { path })
}

/// Describes a user for a message: by name and id, or by the id alone if `/etc/passwd` does not list it.
fn user_name(uid: u32) -> String {
    let users = without_forks(|| fs::read_to_string("/etc/passwd")).unwrap_or_default();

    // Each line has the form `name:password:uid:…`.
    let number = uid.to_string();
    let line = users.lines().find(|line| line.split(':').nth(2) == Some(&number));
    match line.and_then(|line| line.split(':').next()) {
        Some(name) => format!("{name} (uid {uid})"),
        None => format!("uid {uid}"),
    }
}

/// Returns the path and the metadata of `dir` if it exists, or else of its nearest ancestor that exists.
fn nearest_existing(dir: &Path) -> io::Result<(&Path, fs::Metadata)> {
    for path in ancestors(dir) {
        match path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => return Ok((path, found.map_err(|error| explain_permission_error(CWD, path, error))?)),
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Checks that this process could create `dir`, or could create files in it if it exists. Changes nothing.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let (path, _) = nearest_existing(dir)?;
    accessat(CWD, path, Access::WRITE_OK | Access::EXEC_OK, AtFlags::empty())
        .map_err(|error| explain_permission_error(CWD, path, error.into()))
}

/// The user inside whose directory root is about to create a data directory. The new files must be given to this user,
/// who could not open them otherwise.
#[derive(Debug)]
pub struct ChownTargetUser {
    uid: u32,
    gid: u32,
    /// The user's directory: the last directory on the way to the data directory that existed beforehand.
    home: PathBuf,
    /// The path of the data directory relative to `home`.
    below: PathBuf,
}

impl ChownTargetUser {
    /// Returns the owner of `dir`, or of its nearest existing ancestor. Returns `None` unless this process runs as root
    /// and the directory is another user's own. Call this before creating `dir`.
    pub fn of(dir: &Path) -> Option<Self> {
        let (home, found) = nearest_existing(dir).ok()?;
        let below: PathBuf = dir.strip_prefix(home).unwrap_or(dir).into();

        // A `..` could lead out of the user's directory.
        if !below.components().all(|part| matches!(part, Component::Normal(_))) {
            return None;
        }

        let is_owned_by_root = found.uid() == ROOT_UID;
        let is_shared_by_all = found.mode() & STICKY_BIT != 0;
        if !geteuid().is_root() || is_owned_by_root || is_shared_by_all {
            return None;
        }
        Some(Self { uid: found.uid(), gid: found.gid(), home: home.into(), below })
    }

    /// Gives the user the directories that were created since [`Self::of`], and raftmap's files in the data directory.
    ///
    /// The user can rename things meanwhile. No symbolic link is followed, so that root cannot be tricked into giving
    /// away some other file.
    pub fn chown_created_files(&self) -> io::Result<()> {
        let flags = CHOWN_OPEN_FLAGS;

        // Descend one directory at a time, each opened relative to its parent's descriptor.
        let mut base = BaseDir::of(&self.home)?;
        for name in &self.below {
            let dir = base.open_with(name.as_ref(), flags | OFlags::DIRECTORY, Mode::empty())?;
            self.chown(&dir)?;
            base = BaseDir::from(dir);
        }

        let record = Path::new(crate::names::OWNER_RECORD_DIR);
        if let Ok(record) = base.open_with(record, flags | OFlags::DIRECTORY, Mode::empty()) {
            self.chown(&record)?;
        }

        let names = base.list(Path::new("."))?;
        let raftmap_names =
            names.iter().filter(|name| *name == LOCK || crate::names::is_data_dir_file_name(name));
        for name in raftmap_names {
            let file = base.open_with(name.as_ref(), flags, Mode::empty())?;
            // A file with a second hard link could be any file on the system.
            if file.metadata()?.nlink() == 1 {
                self.chown(&file)?;
            }
        }
        Ok(())
    }

    /// Creates the missing directories as the user's. Each gets its name only after its owner, so that neither another
    /// process nor a kill finds one of root's.
    pub(super) fn create_directories(&self) -> io::Result<()> {
        let open = |base: &BaseDir, name: &Path| {
            base.open_with(name, CHOWN_OPEN_FLAGS | OFlags::DIRECTORY, Mode::empty())
        };

        let mut base = BaseDir::of(&self.home)?;
        for name in &self.below {
            let draft = unused_temp_path(Path::new("."))?;
            mkdirat(base.fd(), &draft, Mode::from_raw_mode(0o777))?;
            let named = open(&base, &draft).and_then(|dir| {
                self.chown(&dir)?;
                Ok(renameat_with(base.fd(), &draft, base.fd(), name, RenameFlags::NOREPLACE)?)
            });
            if let Err(error) = named {
                base.remove_dir(&draft)?;
                if error.kind() != io::ErrorKind::AlreadyExists {
                    return Err(error);
                }
            }

            base.sync_dir(Path::new("."))?;
            base = BaseDir::from(open(&base, name.as_ref())?);
        }
        Ok(())
    }

    /// Changes the owner of `file` to the user, and makes the change durable.
    fn chown(&self, file: &fs::File) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))?;
        super::sync::sync_data_and_metadata(file)
    }
}

impl std::fmt::Display for ChownTargetUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&user_name(self.uid))
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::{chown, symlink};

    use rustix::io::Errno;

    use super::*;
    use crate::node_file::NODE_FILE_NAME;

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// A directory of an ordinary user: of this process's user, unless that is root.
    fn home_of_ordinary_user() -> tempfile::TempDir {
        let home = tempfile::tempdir().unwrap();
        chown(home.path(), geteuid().is_root().then_some(12_345), None).unwrap();
        home
    }

    #[test]
    fn a_refused_access_names_the_mode_of_the_last_thing_on_the_path_that_exists() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        set_mode(dir.path(), 0o700);
        set_mode(&dir.path().join("log"), 0o750);
        let base = fs::File::open(dir.path()).unwrap();
        let user = user_name(geteuid().as_raw());
        for (path, name, mode) in
            [("log", "log", "0750"), ("log/a/b", "log", "0750"), ("a", "the directory", "0700")]
        {
            let error = explain_permission_error(base.as_fd(), Path::new(path), Errno::ACCESS.into());
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
            let expected = format!(": {name} has the owner {user} and the mode {mode}, ");
            assert!(error.to_string().contains(&expected), "{error}");
        }
    }

    #[test]
    fn a_refused_access_is_unchanged_if_nothing_on_the_path_exists() {
        let file = tempfile::tempfile().unwrap();
        let error = explain_permission_error(file.as_fd(), Path::new("log"), Errno::ACCESS.into());
        assert_eq!(Errno::from_io_error(&error), Some(Errno::ACCESS));
    }

    #[test]
    fn a_missing_directory_is_writable_below_a_directory_but_not_below_a_file() {
        let dir = tempfile::tempdir().unwrap();
        check_writable(&dir.path().join("a/b")).unwrap();
        assert!(!dir.path().join("a").exists());
        fs::write(dir.path().join("a"), "").unwrap();
        assert_eq!(check_writable(&dir.path().join("a/b")).unwrap_err().kind(), io::ErrorKind::NotADirectory);
    }

    #[test]
    fn only_root_gives_a_directory_away_and_only_within_the_private_directory_of_another_user() {
        let home = home_of_ordinary_user();
        let own = tempfile::tempdir().unwrap();
        let target = |dir: PathBuf| ChownTargetUser::of(&dir).map(|user| (user.uid, user.home, user.below));
        let owner = (home.path().metadata().unwrap().uid(), home.path().into(), "a/log".into());
        assert_eq!(target(home.path().join("a/log")), geteuid().is_root().then_some(owner));
        assert_eq!(target(home.path().join("a/../../log")), None);
        assert_eq!(target(own.path().join("log")), None);
        set_mode(home.path(), STICKY_BIT | 0o700);
        assert_eq!(target(home.path().join("a/log")), None);
    }

    #[test]
    fn a_user_is_given_the_files_of_the_log_but_no_other_file_and_no_link() {
        let home = home_of_ordinary_user();
        let found = home.path().metadata().unwrap();
        let dir = home.path().join("log");
        let user = ChownTargetUser {
            uid: found.uid(),
            gid: found.gid(),
            home: home.path().into(),
            below: "log".into(),
        };
        let linked = "seg-0000000000000001.wal";
        fs::create_dir(&dir).unwrap();
        for name in [LOCK, NODE_FILE_NAME, linked, "notes"] {
            fs::write(dir.join(name), "").unwrap();
        }
        fs::hard_link(dir.join(linked), home.path().join("copy")).unwrap();
        user.chown_created_files().unwrap();
        let owner = |name: &str| dir.join(name).metadata().unwrap().uid();
        assert_eq!([".", LOCK, NODE_FILE_NAME].map(owner), [user.uid; 3]);
        assert_eq!([linked, "notes"].map(owner), [geteuid().as_raw(); 2]);

        fs::remove_file(dir.join(LOCK)).unwrap();
        symlink("notes", dir.join(LOCK)).unwrap();
        assert_eq!(Errno::from_io_error(&user.chown_created_files().unwrap_err()), Some(Errno::LOOP));
        assert_eq!(owner("notes"), geteuid().as_raw());
    }
}
