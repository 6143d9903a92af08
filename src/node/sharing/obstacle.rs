//! What a process says when it finds no host: who has the directory instead, and what would help.

use std::path::Path;

use raftmap_storage::fs::LOCK;
use raftmap_storage::os::socket::SOCKET;
use raftmap_storage::os::{Occupant, SharedDir};
use raftmap_storage::{OpenError, has_log};

use super::guest::JoinError;
use super::succession::Role;
use crate::node::StartError;

/// A directory in which the search for a host has ended with `error`.
pub(super) struct Obstacle<'a> {
    pub(super) dir: &'a SharedDir,
    pub(super) path: &'a Path,
    pub(super) role: Role,
    pub(super) error: JoinError,
}

impl Obstacle<'_> {
    /// The error of an open.
    pub(super) fn into_open_error(self) -> StartError {
        let dir = self.path.to_path_buf();
        if !self.error.is_absence() {
            return StartError::NotShared { dir, why: self.error.to_string() };
        }
        if !self.role.may_write_files() && self.lacks_log() {
            return StartError::NoMap { dir };
        }

        let occupant = self.dir.occupant();
        if let Some(why) = self.describe_unreachable_host(occupant) {
            return StartError::NotShared { dir, why };
        }
        match (occupant, self.role) {
            (Occupant::UnsharedWriter | Occupant::Readers, Role::Heir | Role::StandIn) => {
                let in_use = raftmap_storage::in_use(self.dir.fs(), &dir);
                in_use.unwrap_or(OpenError::InUse { path: dir, pid: None }).into()
            }
            _ => StartError::NoHost { dir },
        }
    }

    /// Why calls fail. `failed_takeover` is the error of this process's own latest attempt.
    pub(super) fn explain_failed_calls(&self, failed_takeover: Option<&str>) -> String {
        let occupant = self.dir.occupant();
        let why = if self.lacks_log() {
            "its directory was deleted or emptied while it was open: close this map, and open what is at that path now".into()
        } else if let Some(failure) = failed_takeover {
            format!("{}; this process cannot take over: {failure}", self.error)
        } else if !self.error.is_absence() {
            self.error.to_string()
        } else if let Some(why) = self.describe_unreachable_host(occupant) {
            why
        } else {
            format!("{}; {}", JoinError::NoHost, self.advice_without_host(occupant))
        };
        format!("the map in {} cannot be used: {why}", self.path.display())
    }

    fn lacks_log(&self) -> bool {
        has_log(self.dir.fs(), self.path).is_ok_and(|has_log| !has_log)
    }

    /// Describes a host that this process cannot join. `None`: there is none.
    fn describe_unreachable_host(&self, occupant: Occupant) -> Option<String> {
        const OTHER_PATH: &str = "through another path to the same files, such as a second mount of the volume, or a copy that is \
                                  made of hard links: open it by that path on that machine, or stop that process";
        let host = self.writer();

        match (occupant, &self.error) {
            (Occupant::Guests, _) if self.dir.may_have_old_host_by_other_path() => Some(format!(
                "{host} of release 0.5.0 may host it {OTHER_PATH}; if it has ended, delete its `{SOCKET}`"
            )),
            (Occupant::HostByOtherPath, _) => Some(format!("{host} hosts it {OTHER_PATH}")),
            (Occupant::Host, JoinError::NoHost) => {
                Some(match [SOCKET, LOCK].into_iter().find(|name| !self.path.join(name).exists()) {
                    Some(name) => format!("{host} hosts it, but `{name}` was deleted: restart that process"),
                    None => format!("{host} is taking it over, or hosts it {OTHER_PATH}"),
                })
            }
            (_, JoinError::HostLeft) => Some(format!(
                "{host} has taken it, but has served no guest: it is a `raftmap` command that writes, or its takeover fails, \
                 and its log says why"
            )),
            _ => None,
        }
    }

    fn advice_without_host(&self, occupant: Occupant) -> String {
        match occupant {
            Occupant::UnsharedWriter => {
                format!("{} has it open unshared, and calls work again after it", self.writer())
            }
            Occupant::Readers => {
                "a takeover waits until the read-only opens of other processes are closed".into()
            }
            _ if !self.role.may_write_files() => {
                "calls work again once a process of the files' owner opens it with `OpenOptions::shared`"
                    .into()
            }
            _ => "only a process of the files' owner with write access can take over".into(),
        }
    }

    /// The process that writes to the directory, or has done so last.
    fn writer(&self) -> String {
        self.dir.latest_writer_pid().map_or("another process".into(), |pid| format!("process {pid}"))
    }
}
