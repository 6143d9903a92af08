//! Whether the sources of a restore hold one history, and which of them may contribute to it. All pairs are compared.
//!
//! | the sources                                                                    | result         |
//! |--------------------------------------------------------------------------------|----------------|
//! | two have different certificate authorities or cluster ids                      | `OtherCluster` |
//! | two differ at one index and term, in an entry or in the map                    | `Diverged`     |
//! | the newest lacks an entry that another one knew to be committed                | `Diverged`     |
//! | one has no id and no link to the others, and goes beyond what they restore     | `Unidentified` |
//! | one has no id and no link to the others, and does not go beyond it             | it is ignored  |
//!
//! Two sources are *linked* if they share something random: a cluster id, the id of a data directory that one of them is or
//! that a configuration names, a client's write, or a map that was written to. Links are transitive.
//!
//! One cluster can show two ids: a leader may have died before its id was committed, and a leader of release 0.2.0 generates a
//! new id when it raises the cluster version to 2. Logs that released versions bootstrapped at cluster version 1 have no id at
//! all. If no source has an id, a damaged source counts as linked to every source with a configuration.

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Index, Position};

use super::evidence::{RestoreSourceFacts, SourceClusterId};
use super::snapshot::{SourceSnapshot, table_read_error};
use super::source::{OpenedSource, up_to_date_rank};
use super::{RestoreError, Source};
use crate::kv::StateMachine;
use crate::node::core::membership::id_entry::has_applied_client_command;
use crate::raft::membership::configuration::ClusterUuid;

/// The verdict on the sources. All lists are in the order of the sources.
pub(super) struct RestoreSourceComparison<'a> {
    sources: &'a [RestoreSourceFacts],
    /// Equal for linked sources.
    groups: Vec<usize>,
    /// The cluster ids, without those that a later leader has replaced before their commit.
    claims: Vec<Option<SourceClusterId>>,
    /// The newest source with an id, or else with a configuration: its group is restored.
    anchor: usize,
}

impl<'a> RestoreSourceComparison<'a> {
    /// Compares the sources, of which there is at least one.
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

    /// Whether the source may contribute to the result.
    pub(super) fn is_source_used(&self, source: usize) -> bool {
        self.groups[source] == self.groups[self.anchor]
    }

    /// The id of the cluster that is restored.
    pub(super) fn cluster_id(&self) -> Option<ClusterUuid> {
        self.claims[self.anchor].map(|claim| claim.id)
    }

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

    /// Refuses a result that ends at `end` if an ignored source goes further: that source may be from the intended cluster.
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

    fn source_index_pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let count = self.sources.len();
        (0..count).flat_map(move |one| (one + 1..count).map(move |other| (one, other)))
    }

    fn merge_source_groups(&mut self, one: usize, other: usize) {
        let kept = self.groups[one];
        let merged = self.groups[other];
        for group in self.groups.iter_mut().filter(|group| **group == merged) {
            *group = kept;
        }
    }

    /// An id not known to be committed is void if a log of a later term continued without it. The two logs must be linked, unless
    /// the first holds only an id entry: at cluster version 1, logs have no link before their first write.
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

    /// Whether the id of `raised` replaced the id that `behind` still has at cluster version 1.
    fn has_replaced_cluster_id(&self, raised: usize, behind: usize) -> bool {
        let (Some(new), Some(old)) = (self.claims[raised], self.claims[behind]) else { return false };
        let is_linked = self.groups[raised] == self.groups[behind];
        !old.configured && (new.replaces && is_linked || self.sources[raised].earlier_id == Some(old.id))
    }

    /// One leader writes one entry at an index (the Log Matching property, Raft paper 5.3).
    fn check_log_matching(&self) -> Result<(), RestoreError> {
        for (one, other) in self.source_index_pairs() {
            let mut common = common_entries(&self.sources[one], &self.sources[other]);
            if let Some(entry) = common.find(|entry| !entry.is_equal) {
                return Err(self.diverged_error(one, other, entry.index));
            }
        }
        Ok(())
    }

    /// A snapshot has no entries to compare. Another source that reaches its position must compute the same map there.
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

    /// The newest log decides the result, so it must have all that is committed (Leader Completeness, Raft paper 5.4).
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

    fn diverged_error(&self, one: usize, other: usize, index: Index) -> RestoreError {
        let one = self.sources[one].path.clone();
        let other = self.sources[other].path.clone();
        RestoreError::Diverged { one, other, index: index.0 }
    }
}

fn share_history(one: &RestoreSourceFacts, other: &RestoreSourceFacts) -> bool {
    one.known_cluster_ids().any(|id| other.known_cluster_ids().any(|other| other == id))
        || !one.disks.is_disjoint(&other.disks)
        || common_entries(one, other).any(|entry| entry.is_unique && entry.is_equal)
}

/// An index at which two sources have entries of one term.
struct CommonEntry {
    index: Index,
    is_equal: bool,
    is_unique: bool,
}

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
