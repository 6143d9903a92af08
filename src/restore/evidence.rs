//! Collects what one source of a restore shows about the cluster that it belongs to.
//!
//! A *source* is a backup or a data directory. Before sources are combined, [`lineage`](super::lineage) compares the
//! facts collected here to make sure that they hold one history. Damage may have destroyed any of these facts.
//!
//! Two things identify a cluster, and their types have similar names:
//!
//! - The *cluster name* (`ClusterId`, in fields named `authority`) comes from the certificate authority.
//! - The [cluster id](crate::replica::membership::cluster_id) (`ClusterUuid`) that a source shows is its *claim*.
//!
//! Where the id is stored depends on the cluster version. From version 2 on, every
//! Raft configuration has the id, as the first half of its field `origin`. At version 1 the id is in the log's first
//! command, the *id entry*. A node also copies a committed id to the small file `CLUSTER` beside its log.
//!
//! The claim is taken from the first of these places that the source has:
//!
//! | place                                            | is the id known to be committed?                         |
//! |--------------------------------------------------|----------------------------------------------------------|
//! | a snapshot's header, even that of a corrupt file | always                                                   |
//! | the newest configuration in the log              | if `CLUSTER` or an earlier configuration has the same id |
//! | the state file `CLUSTER`                         | always                                                   |
//! | the id entry                                     | never                                                    |
//!
//! One cluster can show two ids, in two ways:
//!
//! - A leader appends id X and dies before X commits. The next leader appends id Y. This is why the table's second
//!   column matters.
//! - A cluster has id X at version 1. A leader of release 0.2.0, which does not know id entries, raises the version to
//!   2 and draws id Y. The claim is then Y, and X is the `earlier_id`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raftmap_storage::SalvagedLog;
use raftmap_storage::fs::{File, Fs, read_exact_at};
use raftmap_storage::names::COMMIT;
use raftmap_storage::types::{ClusterId, DiskId, Entry, Index, Position, Term};

use super::RestoreError;
use super::source::{OpenedSource, SnapshotHeader};
use crate::kv::{Limits, Proposal, StateMachine};
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{
    ClusterUuid, Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, WILDCARD_DISK_ID,
};
use crate::raft::{Leadership, Leaderships};
use crate::replica::membership::files::{STATE_FILE_BYTES_MAX, decode_commit_marks};
use crate::replica::membership::id_entry;
use crate::server::io::state_files::read_cluster_id;

/// What one source shows about its cluster.
pub(super) struct RestoreSourceFacts {
    pub(super) path: PathBuf,
    /// The last entry that the source has, or had before it was damaged.
    pub(super) last: Position,
    /// The cluster name, which comes from the certificate authority.
    pub(super) authority: Option<ClusterId>,
    /// The cluster id that the source shows, if any.
    pub(super) claim: Option<SourceClusterId>,
    /// The id that the cluster had at cluster version 1, if a new id has replaced it since.
    pub(super) earlier_id: Option<ClusterUuid>,
    /// Whether any configuration can be read, of any cluster version.
    pub(super) has_configuration: bool,
    /// Whether a snapshot or a client's write can be read.
    pub(super) has_data: bool,
    /// The random id of the source's own data directory, and the ids of all data directories in its configurations. Two
    /// sources that have an id in common belong to one cluster.
    pub(super) disks: BTreeSet<DiskId>,
    /// The entries that can be read. An entry with several writes spans several indexes, and is listed under each of
    /// them.
    pub(super) entries: BTreeMap<Index, EntryFingerprint>,
    /// The positions of entries that the source knows to be committed: those of its snapshots, the entry that the file
    /// `COMMIT` names, and the entries that are proven to carry a committed cluster id.
    pub(super) committed: Vec<Position>,
    /// What the snapshots and the log show of the leaderships that wrote the committed entries.
    pub(super) histories: Vec<LeadershipHistory>,
    /// The leadership that wrote the log's last entry, which may be uncommitted.
    pub(super) last_history: Option<LeadershipHistory>,
    /// The index up to which the source's writes count as acknowledged: as far as it knows them to be committed, or to
    /// its end if the file `COMMIT` does not tell.
    pub(super) acknowledged: Index,
}

/// The leaderships that wrote a log, each with its random id.
pub(super) struct LeadershipHistory {
    /// The snapshot's file, or the log's directory.
    pub(super) path: PathBuf,
    pub(super) leaderships: Leaderships,
    /// The last index for which `leaderships` holds.
    pub(super) through: Index,
}

/// The cluster id of a source.
#[derive(Clone, Copy)]
pub(super) struct SourceClusterId {
    pub(super) id: ClusterUuid,
    /// The term of the entry that carries the id, if that entry may be uncommitted. `None` if it is known to be
    /// committed.
    pub(super) uncommitted_term: Option<Term>,
    /// Whether the id comes from a configuration, as it does from cluster version 2 on.
    pub(super) is_in_configuration: bool,
    /// Whether the configuration's leader drew a new id, unaware of the id used at cluster version 1. See
    /// [`Configuration::origin_ignores_v1_id`].
    pub(super) replaces_v1_id: bool,
}

impl SourceClusterId {
    /// Returns the cluster id in `configuration`, or `None` at cluster version 1, where configurations have no id.
    fn in_configuration(configuration: &Configuration, uncommitted_term: Option<Term>) -> Option<Self> {
        let id = configuration.cluster_id()?;
        Some(Self {
            id,
            uncommitted_term,
            is_in_configuration: true,
            replaces_v1_id: configuration.origin_ignores_v1_id(),
        })
    }

    /// Wraps an id that was found in `CLUSTER` or in the id entry.
    fn outside_configuration(id: ClusterUuid, uncommitted_term: Option<Term>) -> Self {
        Self { id, uncommitted_term, is_in_configuration: false, replaces_v1_id: false }
    }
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
        // The cluster name can be in three places, any of which may be damaged.
        let bootstrap_name = source.initial_state().map(|(bootstrap, _)| bootstrap.cluster);
        let log_name = source.log.as_ref().and_then(SalvagedLog::identity).map(|identity| identity.cluster);
        let snapshot_name = source.headers.first().map(|header| header.authority);
        let logged = logged_configurations(source);

        // Start with what the snapshots and configurations show. The steps below fill in the entries, and then the
        // claim.
        let mut facts = Self {
            path: source.path.clone(),
            last: source.last_entry_position(),
            authority: log_name.or(snapshot_name).or(bootstrap_name),
            claim: None,
            earlier_id: None,
            has_configuration: bootstrap_name.is_some() || !source.headers.is_empty() || !logged.is_empty(),
            has_data: source.snapshot.is_some() || source.damaged.is_some(),
            disks: known_disk_ids(source, &logged),
            entries: BTreeMap::new(),
            histories: snapshot_histories(source),
            last_history: None,
            acknowledged: Index(0),
            committed: source.headers.iter().map(|header| header.position).collect(),
        };
        facts.committed.extend(source.damaged.as_ref().map(|damaged| damaged.position));

        // Only a data directory has a log and state files.
        let mut cluster_file_id = None;
        let mut logged_id_entry = None;
        let mut mark = None;
        if let Some(log) = &mut source.log {
            cluster_file_id = read_cluster_id(fs, &source.path);
            logged_id_entry = cluster_id_in_log(log);
            facts.fingerprint_log_entries(log);

            // A sole voter commits all that it has written.
            let end = log.last(Index(u64::MAX));
            mark = if is_sole_voter(log, &source.headers, &logged) {
                Some(end)
            } else {
                facts.read_commit_mark(fs, &source.path)
            };
            facts.committed.extend(mark);

            let mut history_at = |position| facts.history_at(position, log, &source.headers, &logged);
            let (of_mark, of_end) = (mark.and_then(&mut history_at), history_at(end));
            facts.histories.extend(of_mark);
            facts.last_history = of_end;
        }

        check_snapshot_cluster_ids(source, &logged, cluster_file_id)?;
        facts.find_cluster_id_claim(source, &logged, cluster_file_id, logged_id_entry);

        facts.acknowledged = match (mark, &source.log, facts.histories.first()) {
            (Some(_), _, _) => facts.committed_index(),
            (None, None, Some(of_backup)) => of_backup.through,
            (None, _, _) => facts.last.index,
        };
        Ok(facts)
    }

    /// Records a fingerprint of every readable entry, and notes whether any entry is a client's write.
    fn fingerprint_log_entries<F: Fs>(&mut self, log: &mut SalvagedLog<F>) {
        let mut read_through = Index(0);
        for index in log.indexes() {
            // An entry that spans several indexes is read only once.
            if index <= read_through {
                continue;
            }
            let Some(entry) = log.entry(index) else { continue };

            let is_write = is_write(&entry);
            let is_unique = is_write || entry::entry_kind(&entry.payload) == Ok(EntryKind::Configuration);
            let fingerprint =
                EntryFingerprint { term: entry.position.term, checksum: entry.payload_crc, is_unique };

            self.entries
                .extend(entry::spanned_positions(&entry).map(|position| (position.index, fingerprint)));
            read_through = entry.position.index;
            self.has_data |= is_write;
        }
    }

    /// Returns the leadership that wrote the log's entry at `position`. Its id is in an entry or a snapshot of that term.
    fn history_at<F: Fs>(
        &self,
        position: Position,
        log: &mut SalvagedLog<F>,
        headers: &[SnapshotHeader],
        logged: &[(Position, Configuration)],
    ) -> Option<LeadershipHistory> {
        let first_of_term = self.entries.iter().find(|(_, entry)| entry.term == position.term);
        let in_no_op = first_of_term.and_then(|(index, _)| Leadership::of_no_op(&log.entry(*index)?));
        let mut configurations = logged.iter().filter(|(at, _)| at.term == position.term);
        let in_configuration =
            configurations.find_map(|(at, configuration)| configuration.leadership_begun_at(at.index));
        let mut snapshots = headers.iter().filter(|header| header.position.term == position.term);
        let in_snapshot =
            snapshots.find_map(|header| header.configuration.leaderships.as_ref()?.at(position.index));

        let leadership = in_no_op.or(in_configuration).or(in_snapshot)?;
        Some(LeadershipHistory {
            path: self.path.clone(),
            leaderships: leadership.into(),
            through: position.index,
        })
    }

    /// Returns the position of the latest entry that the file `COMMIT` names, provided that the log has exactly that
    /// entry. A running node regularly writes a recent committed entry to that file.
    fn read_commit_mark(&self, fs: &impl Fs, dir: &Path) -> Option<Position> {
        let file = fs.open(&dir.join(COMMIT), false).ok()?;
        let mut bytes = vec![0; file.len().ok()?.min(STATE_FILE_BYTES_MAX as u64) as usize];
        read_exact_at(&file, &mut bytes, 0).ok()?;

        let marks = decode_commit_marks(&bytes).map(|(_, mark)| mark).filter(|mark| {
            let found = self.entries.get(&mark.position.index);
            found.is_some_and(|found| found.term == mark.position.term && found.checksum == mark.checksum)
        });
        marks.map(|mark| mark.position).max_by_key(|position| position.index)
    }

    /// Determines the source's cluster id by the table in the module documentation, and notes which entries are thereby
    /// known to be committed.
    ///
    /// `logged` holds the configurations in the log, oldest first. `cluster_file_id` is the id in `CLUSTER`, and
    /// `logged_id_entry` is the id entry's position and id.
    fn find_cluster_id_claim<F: Fs>(
        &mut self,
        source: &OpenedSource<F>,
        logged: &[(Position, Configuration)],
        cluster_file_id: Option<ClusterUuid>,
        logged_id_entry: Option<(Position, ClusterUuid)>,
    ) {
        // The first two rows of the table.
        let in_header = source
            .headers
            .iter()
            .find_map(|header| SourceClusterId::in_configuration(&header.configuration, None));
        let in_log = self.claim_in_logged_configurations(logged, cluster_file_id);

        // `CLUSTER` holds only a committed id, so it proves that an id entry with the same id is committed.
        if let Some((position, id)) = logged_id_entry
            && cluster_file_id == Some(id)
        {
            self.committed.push(position);
        }

        // The last two rows. The first row that has an id wins.
        let in_cluster_file = cluster_file_id.map(|id| SourceClusterId::outside_configuration(id, None));
        let in_id_entry = logged_id_entry
            .map(|(position, id)| SourceClusterId::outside_configuration(id, Some(position.term)));
        self.claim = in_header.or(in_log).or(in_cluster_file).or(in_id_entry);

        // A different id in `CLUSTER` or in the id entry dates from cluster version 1.
        if let Some(claim) = self.claim {
            let mut other_ids = cluster_file_id.into_iter().chain(logged_id_entry.map(|(_, id)| id));
            self.earlier_id = other_ids.find(|id| *id != claim.id);
        }
    }

    /// Returns the cluster id in the newest of the `logged` configurations. If that id is known to be committed, adds
    /// the entry that carries it to `committed`. `cluster_file_id` is the id in `CLUSTER`.
    fn claim_in_logged_configurations(
        &mut self,
        logged: &[(Position, Configuration)],
        cluster_file_id: Option<ClusterUuid>,
    ) -> Option<SourceClusterId> {
        let ((position, newest), earlier) = logged.split_last()?;

        // The id is known to be committed in two cases:
        //
        // - An earlier configuration has the same id. A leader appends a configuration only after the previous one is
        //   committed, so that earlier configuration is committed.
        // - `CLUSTER` has the same id.
        let committed_at = match earlier
            .iter()
            .find(|(_, configuration)| configuration.origin == newest.origin)
        {
            Some((first, _)) => Some(*first),
            None if cluster_file_id.is_some() && cluster_file_id == newest.cluster_id() => Some(*position),
            None => None,
        };
        self.committed.extend(committed_at);

        let uncommitted_term = if committed_at.is_some() { None } else { Some(position.term) };
        SourceClusterId::in_configuration(newest, uncommitted_term)
    }

    /// Returns the highest index that the source knows to be committed.
    pub(super) fn committed_index(&self) -> Index {
        self.committed.iter().map(|position| position.index).max().unwrap_or_default()
    }

    /// Returns every id that the source's cluster has or had.
    pub(super) fn known_cluster_ids(&self) -> impl Iterator<Item = ClusterUuid> {
        self.claim.map(|claim| claim.id).into_iter().chain(self.earlier_id)
    }
}

/// Returns the histories in the headers of a source's snapshots. A backup of release 0.8.0 or earlier has none.
fn snapshot_histories<F: Fs>(source: &OpenedSource<F>) -> Vec<LeadershipHistory> {
    let histories = source.headers.iter().filter_map(|header| {
        let leaderships = header.configuration.leaderships.clone()?;

        // A map that is opened read-only begins a leadership in memory, which its directory never has. So a leadership
        // that has written nothing but its id does not count in a backup.
        let index = header.position.index;
        let ends_with_id = source.log.is_none() && leaderships.at(index)?.first == index;
        let through = if ends_with_id { index.prev() } else { index };
        Some(LeadershipHistory { path: header.path.clone(), leaderships, through })
    });
    histories.collect()
}

/// Returns whether `log` is intact, and belongs to the only voter of its newest configuration.
fn is_sole_voter<F: Fs>(
    log: &SalvagedLog<F>,
    headers: &[SnapshotHeader],
    logged: &[(Position, Configuration)],
) -> bool {
    let in_snapshots = headers.iter().map(|header| (header.position, &header.configuration));
    let in_log = logged.iter().map(|(position, configuration)| (*position, configuration));
    let Some((_, newest)) = in_snapshots.chain(in_log).max_by_key(|(position, _)| position.index) else {
        return false;
    };
    log.damage().is_none() && !newest.is_joint() && newest.voters().map(|voter| voter.disk).eq(log.disk())
}

/// Returns the readable configurations in a source's log with their positions, oldest first.
pub(super) fn logged_configurations<F: Fs>(source: &OpenedSource<F>) -> Vec<(Position, Configuration)> {
    // The log was opened so that it keeps its configuration entries in memory.
    let entries = source.log.iter().flat_map(SalvagedLog::kept);
    entries.filter_map(|entry| Some((entry.position, Configuration::decode(&entry.payload).ok()?))).collect()
}

/// Returns the id of a source's own data directory, and the ids of all data directories that its snapshots and its
/// `logged` configurations list.
fn known_disk_ids<F: Fs>(source: &OpenedSource<F>, logged: &[(Position, Configuration)]) -> BTreeSet<DiskId> {
    let in_snapshots = source.headers.iter().map(|header| &header.configuration);
    let in_log = logged.iter().map(|(_, configuration)| configuration);

    let mut disks = BTreeSet::new();
    for configuration in in_snapshots.chain(in_log) {
        disks.extend(configuration.members_and_leaving_voters().map(|(_, member)| member.disk));
    }
    disks.extend(source.log.as_ref().and_then(SalvagedLog::disk));

    // These two ids stand for no particular directory, and occur in any cluster.
    disks.remove(&WILDCARD_DISK_ID);
    disks.remove(&LOST_MEMBER_PLACEHOLDER_DISK_ID);
    disks
}

/// Fails if a snapshot in a data directory belongs to another cluster than the rest of the directory. A snapshot's
/// cluster id is committed, so the other snapshots, any later configuration and `CLUSTER` must have the same id.
fn check_snapshot_cluster_ids<F: Fs>(
    source: &OpenedSource<F>,
    logged: &[(Position, Configuration)],
    cluster_file_id: Option<ClusterUuid>,
) -> Result<(), RestoreError> {
    for header in &source.headers {
        let Some(id) = header.configuration.cluster_id() else { continue };

        // Gather the configurations to compare with: all snapshots', and the log's newest if it follows this snapshot.
        let newest = logged.last().filter(|(position, _)| position.index > header.position.index);
        let in_snapshots = source.headers.iter().map(|other| &other.configuration);
        let others = in_snapshots.chain(newest.map(|(_, configuration)| configuration));

        // `CLUSTER` may rightly still hold an id of cluster version 1 that the snapshot's id has replaced.
        let cluster_file_id =
            if header.configuration.origin_ignores_v1_id() { None } else { cluster_file_id };

        if others.filter_map(Configuration::cluster_id).chain(cluster_file_id).any(|other| other != id) {
            return Err(RestoreError::OtherCluster { one: source.path.clone(), other: header.path.clone() });
        }
    }
    Ok(())
}

/// Returns the position of the log's id entry, and the id in it. An id entry counts only as the log's first command, so
/// all entries before it must be readable.
fn cluster_id_in_log<F: Fs>(log: &mut SalvagedLog<F>) -> Option<(Position, ClusterUuid)> {
    // Find the first command, skipping Raft's own entries.
    let mut readable = (1..).map_while(|index| log.entry(Index(index)));
    let (position, body) =
        readable.find_map(|entry| Some((entry.position, entry::command_body(&entry.payload)?)))?;

    // `cluster_id_in_command` takes the map to which the command would be applied, and accepts an id only if that map
    // has applied no command. An empty map stands for the state before the log's first command.
    let empty_map = StateMachine::new(Limits::default());
    let id = id_entry::cluster_id_in_command(&empty_map, &body)?;
    Some((position, id))
}

/// Returns whether an entry holds a client's write, or a [span](crate::kv::span) of writes. A write has a random
/// sequence number, which makes the entry unique.
fn is_write(entry: &Entry) -> bool {
    if entry::entry_kind(&entry.payload) == Ok(EntryKind::Span) {
        return true;
    }

    let Some(body) = entry::command_body(&entry.payload) else { return false };
    let Ok(proposal) = Proposal::decode(&body, &Limits::WIDEST) else { return false };
    proposal.request.is_client_write()
}
