//! Checks that the sources of a restore hold one history, and decides which of them may contribute to the result.
//!
//! A restore combines the snapshot and the log entries of several *sources*, which are backups and data directories.
//! Combining sources of different clusters would produce a map that never existed. So every pair of sources is
//! compared, using the facts that [`evidence`](super::evidence) has collected.
//!
//! Two sources are *linked* if they share something random, which two clusters cannot have in common by chance: a
//! cluster id, the id of a data directory, a client's write, or a map that was written to. Links are transitive, so
//! they divide the sources into *groups*. The newest source with a cluster id is the *anchor*, and only its group is
//! restored.
//!
//! | finding                                                                          | result         |
//! |----------------------------------------------------------------------------------|----------------|
//! | two sources have different certificate authorities or cluster ids                | `OtherCluster` |
//! | two sources differ at the same index and term, in an entry or in the map         | `Diverged`     |
//! | the newest source lacks an entry that another source knew to be committed        | `Diverged`     |
//! | a source has no id and no link to the others, and goes beyond what they restore  | `Unidentified` |
//! | a source has no id and no link to the others, and stays within what they restore | it is ignored  |
//!
//! One cluster can show two ids. A leader may have died before its id was committed, and a leader of release 0.2.0
//! generates a new id when it raises the cluster version to 2. A log that an earlier release bootstrapped at cluster
//! version 1 has no id at all. If no source has an id, a damaged source counts as linked to every source with a
//! configuration.

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Index, Position};

use super::evidence::{RestoreSourceFacts, SourceClusterId};
use super::snapshot::{SourceSnapshot, table_read_error};
use super::source::{OpenedSource, up_to_date_rank};
use super::{RestoreError, Source};
use crate::kv::StateMachine;
use crate::node::core::membership::id_entry::has_applied_client_command;
use crate::raft::membership::configuration::ClusterUuid;

/// The result of comparing the sources. A source is identified by its position in `sources`, and all lists are in that
/// order.
pub(super) struct RestoreSourceComparison<'a> {
    /// The facts about each source.
    sources: &'a [RestoreSourceFacts],
    /// The group number of each source. Linked sources have the same number.
    groups: Vec<usize>,
    /// The cluster id of each source, except for an id that a later leader replaced before it was committed.
    claims: Vec<Option<SourceClusterId>>,
    /// The source whose group is restored: the newest source with a cluster id, or else the newest with a
    /// configuration.
    anchor: usize,
}

impl<'a> RestoreSourceComparison<'a> {
    /// Compares the sources, and fails if they do not hold one history. `sources` must not be empty, and `opened` holds
    /// the same sources in the same order.
    pub(super) fn of<F: Fs>(
        sources: &'a [RestoreSourceFacts],
        opened: &mut [OpenedSource<F>],
    ) -> Result<Self, RestoreError> {
        let claims = sources.iter().map(|source| source.claim).collect();
        let mut lineage = Self { sources, groups: (0..sources.len()).collect(), claims, anchor: 0 };

        for (one, other) in lineage
            .source_index_pairs()
            .filter(|(one, other)| share_history(&sources[*one], &sources[*other]))
        {
            lineage.merge_source_groups(one, other);
        }

        lineage.drop_superseded_cluster_ids();
        lineage.check_cluster_ids_match()?;
        lineage.check_log_matching()?;
        lineage.check_snapshot_states(opened)?;

        lineage.choose_reference_source(opened);
        lineage.check_newest_log(opened)?;
        Ok(lineage)
    }

    /// Returns whether the source may contribute to the result.
    pub(super) fn is_source_used(&self, source: usize) -> bool {
        self.groups[source] == self.groups[self.anchor]
    }

    /// Returns the id of the cluster that is restored, if a source shows it.
    pub(super) fn cluster_id(&self) -> Option<ClusterUuid> {
        self.claims[self.anchor].map(|claim| claim.id)
    }

    /// Describes source number `at` for the caller of the restore.
    pub(super) fn summarize_source<F: Fs>(&self, at: usize, source: &OpenedSource<F>) -> Source {
        let RestoreSourceFacts { path, last, claim, .. } = &self.sources[at];
        Source {
            path: path.clone(),
            index: last.index.0,
            term: last.term.0,
            damage: source.damage.clone().or_else(|| source.outdated.clone()),
            cluster_id: claim.map(|claim| claim.id),
            ignored: !self.is_source_used(at),
        }
    }

    /// Refuses a result that ends at `end` if an ignored source goes further, because that source may belong to the
    /// cluster that the operator meant to restore.
    pub(super) fn check_ignored_sources(&self, end: Position) -> Result<(), RestoreError> {
        for source in self
            .source_indexes()
            .filter(|source| !self.is_source_used(*source))
            .map(|source| &self.sources[source])
        {
            let outranks = !source.entries.is_empty() && up_to_date_rank(source.last) > up_to_date_rank(end);
            let has_more = source.has_data && (source.last.index > end.index || source.last.term > end.term);
            if outranks || has_more {
                let path = source.path.clone();
                let other = self.sources[self.anchor].path.clone();
                return Err(RestoreError::Unidentified { path, other });
            }
        }
        Ok(())
    }

    fn source_indexes(&self) -> impl Iterator<Item = usize> + use<> {
        0..self.sources.len()
    }

    /// Returns every pair of two different sources, once.
    fn source_index_pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let count = self.sources.len();
        (0..count).flat_map(move |one| (one + 1..count).map(move |other| (one, other)))
    }

    /// Links two sources, which joins their groups.
    fn merge_source_groups(&mut self, one: usize, other: usize) {
        let kept = self.groups[one];
        let merged = self.groups[other];
        for group in self.groups.iter_mut().filter(|group| **group == merged) {
            *group = kept;
        }
    }

    /// Discards each cluster id that was never committed, which shows in a log of a later term that has continued
    /// without the id.
    ///
    /// The two logs must be linked, unless the first log holds nothing but its id: at cluster version 1, logs have no
    /// link before their first write.
    fn drop_superseded_cluster_ids(&mut self) {
        for (at, source) in self.sources.iter().enumerate() {
            let Some(SourceClusterId { id, pending: Some(term), configured, .. }) = source.claim else {
                continue;
            };

            let is_blank = !configured && !source.has_data;
            let replaces = |(other_at, other): (usize, &RestoreSourceFacts)| {
                let is_later =
                    other.last.term > term && up_to_date_rank(other.last) >= up_to_date_rank(source.last);
                // A log without an id may have lost this very one to damage or compaction.
                let lacks_id =
                    other.claim.map_or(is_blank, |_| other.known_cluster_ids().all(|other| other != id));
                is_later && lacks_id && (is_blank || self.groups[at] == self.groups[other_at])
            };

            if self.sources.iter().enumerate().any(replaces) {
                self.claims[at] = None;
            }
        }
    }

    /// Fails if two sources have different certificate authorities, or different cluster ids of which neither replaced
    /// the other.
    fn check_cluster_ids_match(&self) -> Result<(), RestoreError> {
        for (one, other) in self.source_index_pairs() {
            let authorities = self.sources[one].authority.zip(self.sources[other].authority);
            let ids_differ = self.claims[one].zip(self.claims[other]).is_some_and(|(a, b)| a.id != b.id)
                && !self.has_replaced_cluster_id(one, other)
                && !self.has_replaced_cluster_id(other, one);
            if ids_differ || authorities.is_some_and(|(one, other)| one != other) {
                let one = self.sources[one].path.clone();
                let other = self.sources[other].path.clone();
                return Err(RestoreError::OtherCluster { one, other });
            }
        }
        Ok(())
    }

    /// Returns whether the id of source `raised` has replaced the id that source `behind` still has at cluster
    /// version 1.
    fn has_replaced_cluster_id(&self, raised: usize, behind: usize) -> bool {
        let (Some(new), Some(old)) = (self.claims[raised], self.claims[behind]) else { return false };
        let is_linked = self.groups[raised] == self.groups[behind];
        !old.configured && (new.replaces && is_linked || self.sources[raised].earlier_id == Some(old.id))
    }

    /// Fails if two sources have different entries at the same index and term. In one cluster that cannot happen (the
    /// Log Matching property, Raft paper 5.3).
    fn check_log_matching(&self) -> Result<(), RestoreError> {
        for (one, other) in self.source_index_pairs() {
            let mut common = common_entries(&self.sources[one], &self.sources[other]);
            if let Some(entry) = common.find(|entry| !entry.is_equal) {
                return Err(self.diverged_error(one, other, entry.index));
            }
        }
        Ok(())
    }

    /// Compares each snapshot with the other sources. A snapshot has no entries to compare, so another source that
    /// reaches its position must compute the same map there. An equal map that clients have written to links the two
    /// sources.
    fn check_snapshot_states<F: Fs>(&mut self, opened: &mut [OpenedSource<F>]) -> Result<(), RestoreError> {
        for one in self.source_indexes() {
            let Some(position) = opened[one].snapshot.as_ref().map(SourceSnapshot::position) else {
                continue;
            };

            let mut digest = None;
            for other in self.source_indexes().filter(|other| *other != one) {
                // Loading a map is slow, and a later entry in common settles the question.
                let mut common = common_entries(&self.sources[one], &self.sources[other]);
                if common.any(|entry| entry.is_unique && entry.index >= position.index) {
                    continue;
                }

                let mut summary_of = |source: usize| -> Result<_, RestoreError> {
                    let summary = |map: StateMachine| {
                        Ok((has_applied_client_command(&map), map.digest().map_err(table_read_error)?))
                    };
                    opened[source].map_at(position)?.map(summary).transpose()
                };
                let Some((is_written, theirs)) = summary_of(other)? else { continue };
                if digest.is_none() {
                    digest = Some(summary_of(one)?.map(|(_, digest)| digest));
                }

                match digest.flatten() {
                    Some(ours) if ours != theirs => {
                        return Err(self.diverged_error(one, other, position.index));
                    }
                    Some(_) if is_written => self.merge_source_groups(one, other),
                    Some(_) | None => {}
                }
            }
        }
        Ok(())
    }

    /// Chooses the anchor, and links it to the sources that are assumed to belong to its cluster.
    fn choose_reference_source<F: Fs>(&mut self, opened: &[OpenedSource<F>]) {
        let standing = |at: usize| {
            (self.claims[at].is_some(), self.claims[at].is_some() || self.sources[at].has_configuration)
        };
        let anchor = self
            .source_indexes()
            .max_by_key(|at| (standing(*at), up_to_date_rank(self.sources[*at].last)))
            .unwrap_or_default();

        // An undamaged source needs no other, so two undamaged sources without an id are not assumed to be linked.
        let is_needed = |at: usize| {
            self.claims[at].is_some() || [at, anchor].iter().any(|at| opened[*at].damage.is_some())
        };
        let peers: Vec<usize> =
            self.source_indexes().filter(|at| standing(*at) == standing(anchor) && is_needed(*at)).collect();
        for peer in peers {
            self.merge_source_groups(anchor, peer);
        }

        self.anchor = anchor;
    }

    /// Fails if the newest log lacks an entry that another source knew to be committed. The newest log decides the
    /// result, and in one history it has every committed entry (Leader Completeness, Raft paper 5.4).
    fn check_newest_log<F: Fs>(&self, opened: &[OpenedSource<F>]) -> Result<(), RestoreError> {
        let used = || self.source_indexes().filter(|source| self.is_source_used(*source));
        let newest =
            used().max_by_key(|source| up_to_date_rank(self.sources[*source].last)).unwrap_or(self.anchor);

        for other in used().filter(|other| *other != newest) {
            if let Some(entry) =
                self.sources[other].committed.iter().find(|it| opened[newest].contradicts(**it))
            {
                return Err(self.diverged_error(other, newest, entry.index));
            }
        }
        Ok(())
    }

    /// Returns the error for two sources whose histories differ at `index`.
    fn diverged_error(&self, one: usize, other: usize, index: Index) -> RestoreError {
        let one = self.sources[one].path.clone();
        let other = self.sources[other].path.clone();
        RestoreError::Diverged { one, other, index: index.0 }
    }
}

/// Returns whether two sources are linked by a cluster id, by the id of a data directory, or by an entry with random
/// content.
fn share_history(one: &RestoreSourceFacts, other: &RestoreSourceFacts) -> bool {
    one.known_cluster_ids().any(|id| other.known_cluster_ids().any(|other| other == id))
        || !one.disks.is_disjoint(&other.disks)
        || common_entries(one, other).any(|entry| entry.is_unique && entry.is_equal)
}

/// An index at which two sources have entries of the same term.
struct CommonEntry {
    index: Index,
    /// Whether the two entries have the same checksum.
    is_equal: bool,
    /// Whether the first source's entry has random content, which no other cluster can have.
    is_unique: bool,
}

/// Returns the indexes at which both sources have a readable entry of the same term, in ascending order.
fn common_entries<'a>(
    one: &'a RestoreSourceFacts,
    other: &'a RestoreSourceFacts,
) -> impl Iterator<Item = CommonEntry> + use<'a> {
    one.entries.iter().filter_map(|(index, ours)| {
        let theirs = other.entries.get(index).filter(|theirs| theirs.term == ours.term)?;
        Some(CommonEntry {
            index: *index,
            is_equal: ours.checksum == theirs.checksum,
            is_unique: ours.is_unique,
        })
    })
}
