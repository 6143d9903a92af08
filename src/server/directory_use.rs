//! Finds out what runs in a data directory, and what to advise a process that cannot have the directory.
//!
//! Advice that suits one occupant misleads beside another. A private map can be shared, but a member cannot be opened
//! as one. So every message about an occupied directory takes its advice from [`DirectoryUse::of`], which combines the
//! directory's locks with its small files:
//!
//! | the locks show | the files show | so the directory has |
//! |---|---|---|
//! | a host | | a shared map |
//! | another writer | a [note](super::member_note), an id other than 1, or peers | a running member |
//! | another writer | none of these | an unshared map, or a restore |
//! | no writer | a note of other members, or an id other than 1 | a member that is stopped |
//!
//! The answer can be out of date at once. It chooses messages and refusals, and never lets a process write.

use std::path::Path;

use raftmap_storage::fs::{File, Fs};
use raftmap_storage::names::{CLUSTER, MEMBER_NOTE_FILE, PEERS};
use raftmap_storage::os::{Occupant, SharedDir};

use super::member_note::{MEMBER_NOTE_BYTES_MAX, MemberNote};

/// The node id of every private map.
pub(crate) const PRIVATE_NODE_ID: u64 = 1;

/// What runs in a data directory.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DirectoryUse {
    /// Who holds the directory's locks.
    pub occupant: Occupant,
    /// The member whose directory this is, running or not. `None` for a private map, and for a stopped member that
    /// can be opened as one.
    pub member: Option<MemberUse>,
    /// The process that writes to the directory, or that has written to it last.
    writer_pid: Option<u32>,
    /// Whether the occupant has opened another directory, which shares its files with this one by links.
    is_held_through_link: bool,
}

/// What a directory shows of its member.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberUse {
    /// The member's node id.
    pub id: u64,
    /// The way to its cluster. A member of a release up to 0.7.0 leaves none.
    pub note: Option<MemberNote>,
    /// Whether it is certain that the directory cannot be opened as a private map once the member has stopped.
    needs_network: bool,
    /// Whether the member has ever met a peer, or belonged to a cluster.
    has_met_cluster: bool,
}

impl DirectoryUse {
    /// Finds out what runs in the directory at `path`. Changes no file, and waits for no lock.
    pub fn of(path: &Path) -> Self {
        Self::of_open(&SharedDir::new(path), path)
    }

    /// Does the same for `dir`, which was opened by `path` and may have been moved since.
    pub(crate) fn of_open(dir: &SharedDir, path: &Path) -> Self {
        let occupant = dir.occupant();
        let is_held_through_link = dir.is_held_through_link();
        let member = match occupant {
            // The running member has other data by now, so no client should be sent there.
            _ if is_held_through_link => None,
            Occupant::UnsharedWriter => MemberUse::of(dir.fs(), path, true),
            Occupant::Nobody => MemberUse::of(dir.fs(), path, false),
            _ => None,
        };
        Self { occupant, member, writer_pid: dir.latest_writer_pid(), is_held_through_link }
    }

    /// Returns whether any process has the directory open, other than one that may not write.
    pub fn is_occupied(&self) -> bool {
        self.occupant != Occupant::Nobody
    }

    /// Returns whether a member runs in the directory, and no private map could be opened there after it. Waiting for
    /// the directory is then pointless.
    pub fn runs_member_of_others(&self) -> bool {
        self.is_occupied() && self.member.as_ref().is_some_and(|member| member.needs_network)
    }

    /// Names the process that writes to the directory, or that has written to it last.
    pub(crate) fn writer(&self) -> String {
        self.writer_pid.map_or("another process".into(), |pid| format!("process {pid}"))
    }

    /// Says what runs in the directory, as a clause in which *it* is the directory.
    pub fn describe(&self) -> String {
        let writer = self.writer();
        match (&self.member, self.occupant) {
            (_, Occupant::UnsharedWriter | Occupant::HostByOtherPath) if self.is_held_through_link => {
                format!(
                    "{writer} has another directory open, with which it shares its files by links (a copy made with `cp -aL` does not)"
                )
            }
            (Some(MemberUse { id, .. }), Occupant::Nobody) => {
                format!("it belongs to member {id} of a cluster, which does not run here")
            }
            (Some(MemberUse { id, .. }), _) => format!("{writer} runs member {id} of a cluster in it"),
            (None, Occupant::Host | Occupant::HostByOtherPath) => format!("{writer} hosts it"),
            (None, Occupant::UnsharedWriter) => format!("{writer} has it open unshared"),
            (None, Occupant::Guests) => "the guests of a shared map wait for a host in it".into(),
            (None, _) => "no process has it open".into(),
        }
    }

    /// Says how a program reaches the map of the directory's member, or returns `None` if the directory has no member.
    pub(crate) fn advice_for_client(&self) -> Option<String> {
        let way = match &self.member.as_ref()?.note {
            None => "at the members' addresses".into(),
            Some(note @ MemberNote { identity: None, .. }) => format!("at {}", note.server_list()),
            Some(note @ MemberNote { identity: Some(identity), .. }) => {
                format!("at {} with the identity in {}", note.server_list(), identity.display())
            }
        };
        let first = if self.is_occupied() { "" } else { "start it with its id and address, and " };
        Some(format!("{}: {first}connect to the cluster as a client, {way}", self.describe()))
    }

    /// Says what keeps a shared map from getting a host, and what to do. Returns `None` if any process of the files'
    /// owner could become the host.
    pub fn obstacle_to_host(&self) -> Option<String> {
        if let Some(advice) = self.advice_for_client() {
            return Some(advice);
        }

        (self.occupant == Occupant::UnsharedWriter)
            .then(|| format!("{}: let that program open it with `OpenOptions::shared`", self.describe()))
    }

    /// Advises a process whose identity is of another cluster than the directory. Returns `None` unless the directory's
    /// own identity is in doubt, because its running member has met no peer with it.
    pub(super) fn advice_for_rival_identity(&self) -> Option<String> {
        let member = self.member.as_ref()?;
        if !self.runs_member_of_others() || member.has_met_cluster {
            return None;
        }

        let with = match &member.note {
            Some(MemberNote { identity: Some(identity), .. }) => {
                format!(" with the identity in {}", identity.display())
            }
            Some(_) | None => String::new(),
        };
        Some(format!(
            "{}{with}, and has met no other member, so either secret may be the wrong one: stop every process whose secret \
             differs from that of the other members; the directory then takes the secret of the next start",
            self.describe()
        ))
    }
}

impl MemberUse {
    /// Returns what the files in `path` show of a member, or `None` if they may be those of a private map.
    fn of(fs: &impl Fs, path: &Path, is_running: bool) -> Option<Self> {
        let id = raftmap_storage::read_data_dir_identity(fs, path).ok()?.node.0;
        let names = fs.list(path).ok()?;
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        let note = read_member_note(fs, path);

        // `PEERS` alone is no proof: it stays when a cluster has shrunk to node 1, and has become a private map.
        let has_noted_peers = note.as_ref().is_some_and(|note| note.servers.len() > 1 || has(PEERS));
        let needs_network = id != PRIVATE_NODE_ID || has_noted_peers;
        let has_network_now = is_running && (has(MEMBER_NOTE_FILE) || has(PEERS));
        if !needs_network && !has_network_now {
            return None;
        }
        Some(Self { id, note, needs_network, has_met_cluster: has(PEERS) || has(CLUSTER) })
    }
}

/// Returns the note in the data directory `dir`, or `None` if it is missing or cannot be read.
pub(super) fn read_member_note(fs: &impl Fs, dir: &Path) -> Option<MemberNote> {
    let file = fs.open(&dir.join(MEMBER_NOTE_FILE), false).ok()?;
    let length = usize::try_from(file.len().ok()?).ok().filter(|length| *length <= MEMBER_NOTE_BYTES_MAX)?;
    let mut bytes = vec![0; length];
    raftmap_storage::fs::read_exact_at(&file, &mut bytes, 0).ok()?;
    MemberNote::decode(&bytes)
}
