//! Explains why a process has found no [host](crate::hosting::sharing).
//!
//! A failed connection says little, so this module asks [`DirectoryUse`] who holds the directory instead, and what
//! would help. The result is either the error of an open, or the message with which the calls of an open map fail.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raftmap_storage::OpenError;
use raftmap_storage::fs::LOCK;
use raftmap_storage::os::socket::SOCKET;
use raftmap_storage::os::{Occupant, SharedDir};

use super::guest::JoinError;
use super::succession::Role;
use crate::server::start::state::{self, DirectoryState};
use crate::server::{DirectoryUse, StartError};

/// A failed search for a host, with what is needed to explain it.
pub(super) struct Obstacle<'a> {
    /// The map's directory, through which its locks are probed.
    pub(super) dir: &'a SharedDir,
    /// The path of that directory.
    pub(super) path: &'a Path,
    /// What this process does when the map has no host, which decides what advice applies.
    pub(super) role: Role,
    /// Why the last attempt to connect has failed.
    pub(super) error: JoinError,
}

impl Obstacle<'_> {
    /// Returns the most specific error for an open that has found no host.
    pub(super) fn into_open_error(self) -> StartError {
        let dir = self.path.to_path_buf();

        // Without a map there is no host. A process that may create the map was kept from doing so by something else.
        let checked = match self.state() {
            Some(DirectoryState::NoMap) if self.role.may_write_files() => Ok(()),
            Some(DirectoryState::NoMap | DirectoryState::UnfinishedRestore) => {
                state::check_has_map(self.dir.fs(), self.path)
            }
            Some(DirectoryState::Map) | None => Ok(()),
        };
        if let Err(error) = checked {
            return error;
        }

        // A host has answered, or the connection has failed for a reason of its own.
        if !self.error.is_absence() {
            return StartError::NotShared { dir, why: self.error.to_string() };
        }

        // A host exists, but cannot be reached.
        let found = DirectoryUse::of_open(self.dir, self.path);
        if let Some(why) = self.describe_unreachable_host(&found) {
            return StartError::NotShared { dir, why };
        }

        // A process in the role `Heir` or `StandIn` would have run the map itself, so report who has kept it from doing
        // so.
        match (found.occupant, self.role) {
            (Occupant::UnsharedWriter, Role::Heir | Role::StandIn) => {
                let in_use = raftmap_storage::in_use(self.dir.fs(), &dir);
                in_use.unwrap_or(OpenError::InUse { path: dir, pid: None }).into()
            }
            _ => StartError::NoHost { dir, obstacle: found.obstacle_to_host() },
        }
    }

    /// Returns the message with which calls fail while there is no host. `failed_takeover` is why this process's own
    /// latest attempt to become the host has failed, if it has tried.
    pub(super) fn explain_failed_calls(&self, failed_takeover: Option<&str>) -> String {
        let found = DirectoryUse::of_open(self.dir, self.path);

        // Take the first cause that applies, beginning with the most specific.
        let why = if let Some(why) = self.describe_lost_directory() {
            why
        } else if let Some(failure) = failed_takeover {
            format!("{}; this process cannot take over: {failure}", self.error)
        } else if !self.error.is_absence() {
            self.error.to_string()
        } else if let Some(why) = self.describe_unreachable_host(&found) {
            why
        } else {
            format!("{}; {}", JoinError::NoHost, self.advice_without_host(&found))
        };

        format!("the map in {} cannot be used: {why}", self.path.display())
    }

    /// Returns the state of the directory that this process holds, or `None` if it cannot be listed.
    fn state(&self) -> Option<DirectoryState> {
        DirectoryState::of(self.dir.fs(), self.path).ok()
    }

    /// Describes what has become of the directory, if the path no longer leads to the map that was opened.
    fn describe_lost_directory(&self) -> Option<String> {
        let fate = match self.state() {
            Some(DirectoryState::NoMap) => "deleted or emptied",
            Some(DirectoryState::UnfinishedRestore) => "emptied for a restore, which has not finished,",
            _ if has_left_path(self.dir, self.path) => "moved or replaced",
            Some(DirectoryState::Map) | None => return None,
        };

        let at_path = DirectoryUse::of(self.path);
        let is_hosted = has_left_path(self.dir, self.path) && at_path.occupant == Occupant::Host;
        let host = if is_hosted {
            format!(", and {} hosts another in its place", at_path.writer())
        } else {
            String::new()
        };
        Some(format!(
            "its directory was {fate} while it was open{host}: close this map, and open what is at that path now"
        ))
    }

    /// Describes a host that exists, or may exist, but that this process cannot join. Returns `None` if there is no
    /// sign of such a host.
    fn describe_unreachable_host(&self, found: &DirectoryUse) -> Option<String> {
        const OTHER_PATH: &str = "through another path to the same files, such as a second mount of the volume, or a copy that is \
                                  made of hard links: open it by that path on that machine, or stop that process";
        let host = found.writer();

        match (found.occupant, &self.error) {
            // A host that started on a full disk takes fewer locks, so through another path it looks like a guest.
            (Occupant::Guests, _) if self.dir.may_have_unmarked_host_by_other_path() => {
                Some(format!("{host} may host it {OTHER_PATH}; if it has ended, delete its `{SOCKET}`"))
            }
            (Occupant::HostByOtherPath, _) => Some(format!("{host} hosts it {OTHER_PATH}")),
            // A host holds the locks, but nothing listens on the socket.
            (Occupant::Host, JoinError::NoHost) => {
                let deleted_file = [SOCKET, LOCK].into_iter().find(|name| !self.path.join(name).exists());
                Some(match deleted_file {
                    Some(SOCKET) => format!(
                        "{host} hosts it, but `{SOCKET}` was deleted or could not be made: restart that process, and if this \
                         file system takes no sockets, move the map to a local disk or a container's volume"
                    ),
                    Some(name) => format!("{host} hosts it, but `{name}` was deleted: restart that process"),
                    None => format!("{host} is taking it over, or hosts it {OTHER_PATH}"),
                })
            }
            // A process has accepted the connection, and has ended it without an answer.
            (_, JoinError::HostLeft) => Some(format!(
                "{host} has taken it, but has served no guest: it is a `raftmap` command that writes, or its takeover fails, \
                 and its log says why"
            )),
            _ => None,
        }
    }

    /// Returns what must happen for calls to work again, when the directory is used as `found` says and has no host.
    fn advice_without_host(&self, found: &DirectoryUse) -> String {
        if let Some(advice) = found.advice_for_client() {
            return advice;
        }

        match found.occupant {
            Occupant::UnsharedWriter => format!("{}, and calls work again after it", found.describe()),
            _ if !self.role.may_write_files() => {
                "calls work again once a process of the files' owner opens it with `OpenOptions::shared`"
                    .into()
            }
            _ => "only a process of the files' owner with write access can take over".into(),
        }
    }
}

/// Returns whether `path`, by which `dir` was opened, now leads to another directory or to none.
pub(super) fn has_left_path(dir: &SharedDir, path: &Path) -> bool {
    let Some(held) = dir.device_and_inode() else { return false };
    match path.metadata() {
        Ok(found) => [found.dev(), found.ino()] != held,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
