//! Collects what one source of a restore shows about the cluster that it belongs to.
//!
//! A *source* is a backup or a data directory. Before sources are combined, [`lineage`](super::lineage) compares the
//! facts collected here to make sure that they hold one history. Damage may have destroyed any of these facts.
//!
//! The main fact is the *cluster id*, which is random for each cluster. It is taken from the first of these places that
//! the source has:
//!
//! | place                                            | is the id known to be committed?                         |
//! |--------------------------------------------------|----------------------------------------------------------|
//! | a snapshot's header, even that of a corrupt file | always                                                   |
//! | the newest configuration in the log              | if `CLUSTER` or an earlier configuration has the same id |
//! | the state file `CLUSTER`                         | always                                                   |
//! | the *id entry*, the first command at version 1   | never                                                    |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raftmap_storage::SalvagedLog;
use raftmap_storage::fs::{File, Fs, read_exact_at};
use raftmap_storage::names::COMMIT;
use raftmap_storage::types::{ClusterId, DiskId, Entry, Index, Position, Term};

use super::RestoreError;
use super::source::OpenedSource;
use crate::kv::{Limits, Proposal, Request, StateMachine};
use crate::node::core::membership::files::{STATE_FILE_BYTES_MAX, decode_commit_file};
use crate::node::core::membership::id_entry;
use crate::node::io::state_files::read_cluster_id;
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{
    ClusterUuid, Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, WILDCARD_DISK_ID,
};

/// What one source shows about its cluster.
pub(super) struct RestoreSourceFacts {
    pub(super) path: PathBuf,
    /// The last entry that the source has, or had before it was damaged.
    pub(super) last: Position,
    /// The cluster name, which comes from the certificate authority.
    pub(super) authority: Option<ClusterId>,
    /// The cluster id that the source shows, if any.
    pub(super) claim: Option<SourceClusterId>,
    /// The id that the cluster had at cluster version 1, if it differs from that of `claim`.
    pub(super) earlier_id: Option<ClusterUuid>,
    /// Whether any configuration can be read, of any cluster version.
    pub(super) has_configuration: bool,
    /// Whether a snapshot or a client's write can be read.
    pub(super) has_data: bool,
    /// The id of the source's own data directory, and the ids of all data directories in its configurations.
    pub(super) disks: BTreeSet<DiskId>,
    /// The entries that can be read. An entry with several writes spans several indexes, and is listed under each of
    /// them.
    pub(super) entries: BTreeMap<Index, EntryFingerprint>,
    /// The positions of entries that the source knows to be committed.
    pub(super) committed: Vec<Position>,
}

/// The cluster id of a source.
#[derive(Clone, Copy)]
pub(super) struct SourceClusterId {
    pub(super) id: ClusterUuid,
    /// The term of the entry that carries the id, or `None` if that entry is known to be committed.
    pub(super) pending: Option<Term>,
    /// Whether the id comes from a configuration, as it does from cluster version 2 on.
    pub(super) configured: bool,
    /// Whether the configuration's leader drew a new id, unaware of the id used at cluster version 1. See
    /// [`Configuration::origin_ignores_v1_id`].
    pub(super) replaces: bool,
}

/// Enough of an entry to compare it with another source's.
#[derive(Clone, Copy)]
pub(super) struct EntryFingerprint {
    pub(super) term: Term,
    /// The checksum of the entry's payload.
    pub(super) checksum: u32,
    /// Whether the entry holds random numbers, so that no other cluster has an equal entry. No-ops, the bootstrap entry
    /// and the opening of a session may be equal in every cluster.
    pub(super) is_unique: bool,
}

impl RestoreSourceFacts {
    /// Collects the facts about a source.
    ///
    /// # Errors
    /// Returns [`RestoreError::OtherCluster`] if a snapshot file of another cluster was put into the data directory.
    pub(super) fn of<F: Fs>(fs: &F, source: &mut OpenedSource<F>) -> Result<Self, RestoreError> {
        let bootstrap = source.initial_state().map(|(bootstrap, _)| bootstrap.cluster);
        let named = source.log.as_ref().and_then(SalvagedLog::identity).map(|identity| identity.cluster);

        let kept = source.log.iter().flat_map(SalvagedLog::kept);
        let logged: Vec<(Position, Configuration)> = kept
            .filter_map(|entry| Some((entry.position, Configuration::decode(&entry.payload).ok()?)))
            .collect();
        let configurations =
            || source.headers.iter().map(|it| &it.configuration).chain(logged.iter().map(|(_, it)| it));
        let disks = configurations()
            .flat_map(Configuration::members_and_leaving_voters)
            .map(|(_, member)| member.disk);
        let disks = disks.chain(source.log.as_ref().and_then(SalvagedLog::disk));

        let mut evidence = Self {
            path: source.path.clone(),
            last: source.last_entry_position(),
            authority: named.or(source.headers.first().map(|header| header.authority)).or(bootstrap),
            claim: None,
            earlier_id: None,
            has_configuration: bootstrap.is_some() || configurations().next().is_some(),
            has_data: source.snapshot.is_some(),
            disks: disks
                .filter(|disk| ![WILDCARD_DISK_ID, LOST_MEMBER_PLACEHOLDER_DISK_ID].contains(disk))
                .collect(),
            entries: BTreeMap::new(),
            committed: source.headers.iter().map(|header| header.position).collect(),
        };

        // Only a data directory has a log and state files.
        let mut recorded = None;
        let mut in_entry = None;
        if let Some(log) = &mut source.log {
            recorded = read_cluster_id(fs, &source.path);
            in_entry = cluster_id_in_log(log);
            evidence.fingerprint_log_entries(log);
            evidence.read_commit_mark(fs, &source.path);
        }

        check_snapshot_cluster_ids(source, &logged, recorded)?;
        evidence.find_cluster_id_claim(source, &logged, recorded, in_entry);
        Ok(evidence)
    }

    /// Records a fingerprint of every readable entry, and notes whether any entry is a client's write.
    fn fingerprint_log_entries<F: Fs>(&mut self, log: &mut SalvagedLog<F>) {
        let mut read = Index(0);
        for index in log.indexes() {
            let Some(entry) = (index > read).then(|| log.entry(index)).flatten() else { continue };

            let is_write = is_write(&entry);
            let is_unique = is_write || entry::entry_kind(&entry.payload) == Ok(EntryKind::Configuration);
            let fingerprint =
                EntryFingerprint { term: entry.position.term, checksum: entry.payload_crc, is_unique };

            self.entries
                .extend(entry::spanned_positions(&entry).map(|position| (position.index, fingerprint)));
            read = entry.position.index;
            self.has_data |= is_write;
        }
    }

    /// Adds the committed entry that the file `COMMIT` names to `committed`, provided that the log has exactly that
    /// entry.
    fn read_commit_mark(&mut self, fs: &impl Fs, dir: &Path) {
        let read = || {
            let file = fs.open(&dir.join(COMMIT), false).ok()?;
            let mut bytes = vec![0; file.len().ok()?.min(STATE_FILE_BYTES_MAX as u64) as usize];
            read_exact_at(&file, &mut bytes, 0).ok()?;
            let (_, mark) = decode_commit_file(&bytes)?;
            let found = self.entries.get(&mark.position.index)?;
            (found.term == mark.position.term && found.checksum == mark.checksum).then_some(mark.position)
        };

        let mark = read();
        self.committed.extend(mark);
    }

    /// Determines the source's cluster id by the table in the module documentation, and notes which entries are thereby
    /// known to be committed.
    ///
    /// `logged` holds the configurations in the log, oldest first. `recorded` is the id in `CLUSTER`, and `in_entry` is
    /// the id entry's position and id.
    fn find_cluster_id_claim<F: Fs>(
        &mut self,
        source: &OpenedSource<F>,
        logged: &[(Position, Configuration)],
        recorded: Option<ClusterUuid>,
        in_entry: Option<(Position, ClusterUuid)>,
    ) {
        let configured = |configuration: &Configuration, pending| {
            let id = configuration.cluster_id()?;
            let replaces = configuration.origin_ignores_v1_id();
            Some(SourceClusterId { id, pending, configured: true, replaces })
        };
        let plain = |id, pending| SourceClusterId { id, pending, configured: false, replaces: false };

        let in_header = source.headers.iter().find_map(|header| configured(&header.configuration, None));
        let in_log = logged.split_last().and_then(|((position, newest), before)| {
            // A leader appends a configuration only after the one before it is committed.
            let first = before.iter().find(|(_, it)| it.origin == newest.origin).map(|(first, _)| *first);
            let committed =
                first.or(recorded.filter(|id| newest.cluster_id() == Some(*id)).map(|_| *position));
            self.committed.extend(committed);
            configured(newest, committed.is_none().then_some(position.term))
        });

        self.committed.extend(in_entry.filter(|(_, id)| Some(*id) == recorded).map(|(position, _)| position));
        self.claim = in_header
            .or(in_log)
            .or(recorded.map(|id| plain(id, None)))
            .or(in_entry.map(|(position, id)| plain(id, Some(position.term))));

        let mut ids = recorded.into_iter().chain(in_entry.map(|(_, id)| id));
        self.earlier_id = ids.find(|id| self.claim.is_some_and(|claim| claim.id != *id));
    }

    /// Returns every id that the source's cluster has or had.
    pub(super) fn known_cluster_ids(&self) -> impl Iterator<Item = ClusterUuid> {
        self.claim.map(|claim| claim.id).into_iter().chain(self.earlier_id)
    }
}

/// Fails if a snapshot in a data directory belongs to another cluster than the rest of the directory. A snapshot's
/// cluster id is committed, so the other snapshots, any later configuration and `CLUSTER` must have the same id.
fn check_snapshot_cluster_ids<F: Fs>(
    source: &OpenedSource<F>,
    logged: &[(Position, Configuration)],
    recorded: Option<ClusterUuid>,
) -> Result<(), RestoreError> {
    for header in &source.headers {
        let Some(id) = header.configuration.cluster_id() else { continue };

        let newest = logged.last().filter(|(position, _)| position.index > header.position.index);
        let others = source.headers.iter().map(|it| &it.configuration).chain(newest.map(|(_, it)| it));
        // `CLUSTER` may rightly still hold an id of cluster version 1 that the snapshot's id has replaced.
        let recorded = if header.configuration.origin_ignores_v1_id() { None } else { recorded };

        if others.filter_map(Configuration::cluster_id).chain(recorded).any(|other| other != id) {
            return Err(RestoreError::OtherCluster { one: source.path.clone(), other: header.path.clone() });
        }
    }
    Ok(())
}

/// Returns the position of the log's id entry, and the id in it. An id entry counts only as the log's first command, so
/// all entries before it must be readable.
fn cluster_id_in_log<F: Fs>(log: &mut SalvagedLog<F>) -> Option<(Position, ClusterUuid)> {
    let mut entries = (1..).map_while(|index| log.entry(Index(index)));
    let (position, body) = entries.find_map(|it| Some((it.position, entry::command_body(&it.payload)?)))?;
    Some((position, id_entry::cluster_id_in_command(&StateMachine::new(Limits::default()), &body)?))
}

/// Returns whether an entry holds a client's write, or a span of several writes. A write has a random sequence number,
/// which makes the entry unique.
fn is_write(entry: &Entry) -> bool {
    let proposal =
        entry::command_body(&entry.payload).and_then(|it| Proposal::decode(&it, &Limits::WIDEST).ok());
    entry::entry_kind(&entry.payload) == Ok(EntryKind::Span)
        || proposal.is_some_and(|it| matches!(it.request, Request::Write { .. } | Request::Transact { .. }))
}
