//! Checks that the sources of a restore hold one history, and decides which of them may contribute to the result.
//!
//! A restore combines the snapshot and the log entries of several *sources*, which are backups and data directories.
//! Combining sources of different clusters would produce a map that never existed. So every pair of sources is
//! compared, using the facts that [`evidence`](super::evidence) has collected.
//!
//! # Terms
//!
//! - A source's *claim* is the [cluster id](crate::replica::membership::cluster_id) that it shows.
//! - Two sources are *linked* if they share something random, which two clusters cannot have in common by chance: a
//!   cluster id, the id of a data directory, a client's write, or a map that was written to.
//! - Links are transitive, so they divide the sources into *groups*.
//! - The *anchor* is the newest source with a cluster id. Only its group is restored. "Newest" compares the last
//!   entries as an election does: by term, and then by index.
//!
//! For example, directory A has the cluster id X, and directory B has lost its id to damage. If both have the same
//! client's write at index 40, they are linked, and B can supply the entries that A has lost. If they share nothing, B
//! is ignored, or the restore is refused if B goes further than A.
//!
//! # Rules
//!
//! | finding                                                                          | result         |
//! |----------------------------------------------------------------------------------|----------------|
//! | two sources have different certificate authorities or cluster ids                | `OtherCluster` |
//! | two sources differ at the same index and term, in an entry or in the map         | `Diverged`     |
//! | two sources have committed entries of different leaderships at one index         | `Diverged`     |
//! | the newest source lacks an entry that another source knew to be committed        | `Diverged`     |
//! | a snapshot replaces a source's writes, and nothing shows that it contains them   | `Incomparable` |
//! | a log continues another source's snapshot, and only their terms connect them     | `Incomparable` |
//! | a source has no id and no link to the others, and goes beyond what they restore  | `Unidentified` |
//! | a source has no id and no link to the others, and stays within what they restore | it is ignored  |
//!
//! # Missing and replaced ids
//!
//! From cluster version 2 on, the id is part of the Raft configuration. At version
//! 1 it is in the log's first command, and a log that an old release bootstrapped has no id at all. If no source has an
//! id, a damaged source counts as linked to every source with a configuration.
//!
//! One cluster can also show two ids. A leader may have died before its id was committed. And a leader of release 0.2.0
//! draws a new id when it raises the version to 2.

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Index, Position};

use super::evidence::{RestoreSourceFacts, SourceClusterId};
use super::snapshot::{SourceSnapshot, table_read_error};
use super::source::{OpenedSource, up_to_date_rank};
use super::{RestoreError, Source};
use crate::raft::Leadership;
use crate::raft::membership::configuration::ClusterUuid;
use crate::replica::membership::id_entry::has_applied_client_command;

/// The result of comparing the sources.
///
/// A source is identified by its number, so `sources[n]`, `groups[n]`, `claims[n]` and the caller's `opened[n]` all
/// describe the same source. `sources` has the collected facts, and `opened` has the files from which a map can be
/// loaded.
pub(super) struct RestoreSourceComparison<'a> {
    /// The facts about each source.
    sources: &'a [RestoreSourceFacts],
    /// The group number of each source. Linked sources have the same number.
    groups: Vec<usize>,
    /// The claim of each source that still counts. `sources[n].claim` is what the source shows, and never changes.
    /// `claims[n]` starts as a copy, and becomes `None` if another source proves that the id never committed.
    claims: Vec<Option<SourceClusterId>>,
    /// The source whose group is restored: the newest source with a cluster id, or else the newest with a
    /// configuration.
    anchor: usize,
    /// What the checks have proven equal.
    agreements: Vec<Agreement>,
}

/// Proof that two sources have the same history up to an index.
struct Agreement {
    sources: [usize; 2],
    through: Index,
}

/// The best evidence of its cluster that a source has, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Identification {
    Nothing,
    Configuration,
    ClusterId,
}

impl<'a> RestoreSourceComparison<'a> {
    /// Compares the sources, and fails if they do not hold one history. `sources` must not be empty, and `opened` holds
    /// the same sources in the same order.
    pub(super) fn of<F: Fs>(
        sources: &'a [RestoreSourceFacts],
        opened: &mut [OpenedSource<F>],
    ) -> Result<Self, RestoreError> {
        // Each source starts in a group of its own.
        let groups = (0..sources.len()).collect();
        let claims = sources.iter().map(|source| source.claim).collect();
        let mut comparison = Self { sources, groups, claims, anchor: 0, agreements: Vec::new() };

        // Link the sources that share an id or an entry. Two later steps add links: `check_snapshot_states` for equal
        // maps, and `choose_anchor` by assumption. They come after the checks of the ids, which therefore rely only on
        // the links made here.
        for (one, other) in comparison.source_index_pairs() {
            if share_history(&sources[one], &sources[other]) {
                comparison.merge_source_groups(one, other);
            }
        }

        // Look for contradictions between any two sources.
        comparison.drop_superseded_cluster_ids();
        comparison.check_cluster_ids_match()?;
        comparison.check_log_matching()?;
        comparison.check_leaderships()?;
        comparison.check_snapshot_states(opened)?;
        comparison.note_common_entries_and_leaderships();

        // Choose the group to restore, and check that its newest log has all that was committed.
        comparison.choose_anchor(opened);
        comparison.check_newest_log(opened)?;
        Ok(comparison)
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
        for (at, source) in self.sources.iter().enumerate() {
            if self.is_source_used(at) {
                continue;
            }

            // The source goes further if its log would win an election against the result, or if it has data beyond it.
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

    /// Refuses a replay from the snapshot at `start` of the source `owner` if a source ends before it, and is not proven to
    /// lead up to it. That source's writes would be dropped unseen if they were of another history.
    pub(super) fn check_replaced_sources(
        &self,
        start: Position,
        owner: Option<&Path>,
    ) -> Result<(), RestoreError> {
        let Some(owner) = self.index_of(owner) else { return Ok(()) };
        let mut unproven = self.unproven_sources(start, owner);
        match unproven.find(|at| !self.continues(*at, start)) {
            Some(older) => Err(self.incomparable_error(older, owner)),
            None => Ok(()),
        }
    }

    /// Refuses such a replay if another source goes on from `start`, and is not proven to have that snapshot's history. Equal
    /// terms are no proof, because copies of one directory count their terms alike.
    pub(super) fn check_continuing_sources(
        &self,
        start: Position,
        owner: Option<&Path>,
    ) -> Result<(), RestoreError> {
        let Some(owner) = self.index_of(owner) else { return Ok(()) };
        let mut unproven = self.unproven_sources(start, owner);
        match unproven.find(|at| self.continues(*at, start)) {
            Some(newer) => Err(self.incomparable_error(owner, newer)),
            None => Ok(()),
        }
    }

    fn index_of(&self, path: Option<&Path>) -> Option<usize> {
        self.sources.iter().position(|source| Some(source.path.as_path()) == path)
    }

    /// Returns whether source number `at` has entries that may follow the one at `start`.
    fn continues(&self, at: usize, start: Position) -> bool {
        let last = self.sources[at].last;
        last.index > start.index && last.term >= start.term
    }

    /// Returns the used sources whose writes up to `start` are not proven to be those of source number `owner`.
    fn unproven_sources(&self, start: Position, owner: usize) -> impl Iterator<Item = usize> {
        // For each source, the index up to which it is known to have the restored history.
        let mut proven = vec![Index(0); self.sources.len()];
        proven[owner] = start.index;

        // A proof may lead through other sources.
        for _ in self.source_indexes() {
            for Agreement { sources: [one, other], through } in &self.agreements {
                let shared = proven[*one].max(proven[*other]).min(*through);
                proven[*one] = proven[*one].max(shared);
                proven[*other] = proven[*other].max(shared);
            }
        }

        // The last entry of a read-only map's backup is in no log, and does not count as acknowledged.
        let shared = start.index.min(self.sources[owner].acknowledged);
        self.source_indexes().filter(move |at| {
            let RestoreSourceFacts { has_data, acknowledged, last, .. } = self.sources[*at];
            // Entries of an older term at or beyond `start` were never committed.
            let is_deposed = acknowledged >= start.index && last.term < start.term;
            let has_start =
                self.sources[*at].entries.get(&start.index).is_some_and(|entry| entry.term == start.term);
            let needed = if has_start { shared } else { acknowledged.min(shared) };
            self.is_source_used(*at) && has_data && !is_deposed && proven[*at] < needed
        })
    }

    fn incomparable_error(&self, older: usize, newer: usize) -> RestoreError {
        RestoreError::Incomparable {
            older: self.sources[older].path.clone(),
            newer: self.sources[newer].path.clone(),
        }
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

    /// Discards each claim whose id was never committed, so that the id does not count as a second cluster.
    fn drop_superseded_cluster_ids(&mut self) {
        for at in self.source_indexes() {
            if self.source_indexes().any(|other| self.supersedes_cluster_id(other, at)) {
                self.claims[at] = None;
            }
        }
    }

    /// Returns whether the log of source `later_at` shows that the cluster id of source `earlier_at` never committed.
    ///
    /// For example, the leader of term 2 appends id X to its own log, and dies. The leader of term 3 never received X,
    /// and appends id Y. The two directories show different ids, but belong to one cluster, and X must be disregarded.
    fn supersedes_cluster_id(&self, later_at: usize, earlier_at: usize) -> bool {
        let later = &self.sources[later_at];
        let earlier = &self.sources[earlier_at];
        // Only an id that may be uncommitted can be superseded. `term` is the term of the entry that carries it.
        let Some(SourceClusterId { id, uncommitted_term: Some(term), is_in_configuration, .. }) =
            earlier.claim
        else {
            return false;
        };

        // The later log must have gone on in a term after that of the id.
        let is_later = later.last.term > term && up_to_date_rank(later.last) >= up_to_date_rank(earlier.last);

        // The two logs must belong to one cluster, which a link proves. No link is demanded of a log that holds nothing
        // but its id entry, because logs of cluster version 1 have no link before their first write.
        let holds_only_id = !is_in_configuration && !earlier.has_data;
        let is_linked = self.groups[earlier_at] == self.groups[later_at];

        // The later log must lack the id.
        let lacks_id = match later.claim {
            Some(_) => later.known_cluster_ids().all(|known| known != id),
            // The later log may have had this very id, and lost it to damage or compaction. Disregard the id only if
            // the earlier log holds nothing else.
            None => holds_only_id,
        };

        is_later && lacks_id && (holds_only_id || is_linked)
    }

    /// Fails if two sources have different certificate authorities, or different cluster ids of which neither replaced
    /// the other.
    fn check_cluster_ids_match(&self) -> Result<(), RestoreError> {
        for (one, other) in self.source_index_pairs() {
            let authorities_differ = match (self.sources[one].authority, self.sources[other].authority) {
                (Some(first), Some(second)) => first != second,
                (None, _) | (_, None) => false,
            };

            if authorities_differ || self.have_conflicting_cluster_ids(one, other) {
                let one = self.sources[one].path.clone();
                let other = self.sources[other].path.clone();
                return Err(RestoreError::OtherCluster { one, other });
            }
        }
        Ok(())
    }

    /// Returns whether two sources have different cluster ids, of which neither has replaced the other.
    fn have_conflicting_cluster_ids(&self, one: usize, other: usize) -> bool {
        let (Some(first), Some(second)) = (self.claims[one], self.claims[other]) else { return false };
        first.id != second.id
            && !self.has_replaced_cluster_id(one, other)
            && !self.has_replaced_cluster_id(other, one)
    }

    /// Returns whether source `raised` has reached cluster version 2 with a new id, in place of the id that source
    /// `behind` still has at version 1.
    ///
    /// For example, a cluster has id X at version 1, and member B stops. A leader of release 0.2.0 then raises the
    /// version, and draws id Y. Member A shows Y, and B still shows X. Either of two findings proves that they are one
    /// cluster:
    ///
    /// - A still has X in an older place, as its `earlier_id`.
    /// - A's configuration shows that it was made by such a leader (`replaces_v1_id`), and A and B are linked.
    fn has_replaced_cluster_id(&self, raised: usize, behind: usize) -> bool {
        let (Some(new), Some(old)) = (self.claims[raised], self.claims[behind]) else { return false };
        let is_linked = self.groups[raised] == self.groups[behind];
        let remembers_old_id = self.sources[raised].earlier_id == Some(old.id);
        // An id outside a configuration is an id of version 1.
        !old.is_in_configuration && (remembers_old_id || (new.replaces_v1_id && is_linked))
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

    /// Fails if the ids of the leaderships show two histories. This needs no entry in common, so it also finds the sources
    /// that have compacted their logs, and a snapshot that a leader of another history has left in a directory.
    fn check_leaderships(&self) -> Result<(), RestoreError> {
        let histories = || self.sources.iter().flat_map(|source| &source.histories);
        for (at, one) in histories().enumerate() {
            for other in histories().skip(at + 1) {
                let index = one.through.min(other.through);
                if one.leaderships.differs_at(&other.leaderships, index) {
                    let (one, other) = (one.path.clone(), other.path.clone());
                    return Err(RestoreError::Diverged { one, other, index: index.0 });
                }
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

            // The snapshot's own map is loaded at most once, and only if another source can be compared with it. The
            // outer `None` means "not loaded yet", and the inner `None` means "cannot be loaded".
            let mut own_summary = None;
            for other in self.source_indexes().filter(|other| *other != one) {
                // Loading a map is slow, and a later entry in common settles the question.
                let mut common = common_entries(&self.sources[one], &self.sources[other]);
                if common.any(|entry| entry.is_unique && entry.index >= position.index) {
                    continue;
                }

                let Some(theirs) = summarize_map_at(&mut opened[other], position)? else { continue };
                if own_summary.is_none() {
                    own_summary = Some(summarize_map_at(&mut opened[one], position)?);
                }
                let Some(Some(ours)) = &own_summary else { continue };

                if ours.digest != theirs.digest {
                    return Err(self.diverged_error(one, other, position.index));
                }
                self.agreements.push(Agreement { sources: [one, other], through: position.index });
                if theirs.has_writes {
                    self.merge_source_groups(one, other);
                }
            }
        }
        Ok(())
    }

    /// Notes for each pair of sources the last index at which both have the same random entry, or the same leadership.
    fn note_common_entries_and_leaderships(&mut self) {
        for (one, other) in self.source_index_pairs() {
            let (ours, theirs) = (&self.sources[one], &self.sources[other]);
            let entries = common_entries(ours, theirs).filter(|entry| entry.is_unique && entry.is_equal);
            let through = entries.map(|entry| entry.index).max().max(last_common_leadership(ours, theirs));
            self.agreements.extend(through.map(|through| Agreement { sources: [one, other], through }));
        }
    }

    /// Chooses the anchor, and links it to the sources that are assumed to belong to its cluster.
    fn choose_anchor<F: Fs>(&mut self, opened: &[OpenedSource<F>]) {
        let anchor = self
            .source_indexes()
            .max_by_key(|at| (self.identification_of(*at), up_to_date_rank(self.sources[*at].last)))
            .unwrap_or_default();
        self.anchor = anchor;

        for at in self.source_indexes() {
            if self.identification_of(at) != self.identification_of(anchor) {
                continue;
            }

            // All remaining cluster ids are known to match. Sources without an id are assumed to be linked only if
            // one of them is damaged, because an undamaged source needs no other.
            let is_either_damaged = opened[at].damage.is_some() || opened[anchor].damage.is_some();
            if self.claims[at].is_some() || is_either_damaged {
                self.merge_source_groups(anchor, at);
            }
        }
    }

    /// Returns how well source number `at` identifies its cluster.
    fn identification_of(&self, at: usize) -> Identification {
        if self.claims[at].is_some() {
            Identification::ClusterId
        } else if self.sources[at].has_configuration {
            Identification::Configuration
        } else {
            Identification::Nothing
        }
    }

    /// Fails if the newest log lacks an entry that another source knew to be committed. The newest log decides the
    /// result, and in one history it has every committed entry (Leader Completeness, Raft paper 5.4).
    fn check_newest_log<F: Fs>(&self, opened: &[OpenedSource<F>]) -> Result<(), RestoreError> {
        let used = || self.source_indexes().filter(|source| self.is_source_used(*source));
        let newest =
            used().max_by_key(|source| up_to_date_rank(self.sources[*source].last)).unwrap_or(self.anchor);

        for other in used().filter(|other| *other != newest) {
            let committed = &self.sources[other].committed;
            if let Some(entry) = committed.iter().find(|entry| opened[newest].contradicts(**entry)) {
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

/// What is compared of the maps of two sources.
struct MapSummary {
    /// A hash of the map's content.
    digest: [u8; 32],
    /// Whether a client has written to the map. Maps without writes are equal in every cluster.
    has_writes: bool,
}

/// Summarizes the map of `source` as it was at `position`. Returns `None` if the source cannot compute that map.
fn summarize_map_at<F: Fs>(
    source: &mut OpenedSource<F>,
    position: Position,
) -> Result<Option<MapSummary>, RestoreError> {
    let Some(map) = source.map_at(position)? else { return Ok(None) };
    let has_writes = has_applied_client_command(&map);
    let digest = map.digest().map_err(table_read_error)?;
    Ok(Some(MapSummary { digest, has_writes }))
}

/// Returns whether two sources are linked by a cluster id, by the id of a data directory, or by an entry with random
/// content.
fn share_history(one: &RestoreSourceFacts, other: &RestoreSourceFacts) -> bool {
    one.known_cluster_ids().any(|id| other.known_cluster_ids().any(|other| other == id))
        || !one.disks.is_disjoint(&other.disks)
        || common_entries(one, other).any(|entry| entry.is_unique && entry.is_equal)
}

/// Returns the highest index that one leadership is known to have written in both sources.
fn last_common_leadership(one: &RestoreSourceFacts, other: &RestoreSourceFacts) -> Option<Index> {
    let mut last = None;
    for ours in one.histories.iter().chain(&one.last_history) {
        for theirs in other.histories.iter().chain(&other.last_history) {
            let index = ours.through.min(theirs.through);
            let named = ours.leaderships.at(index).filter(|leadership| *leadership != Leadership::UNNAMED);
            if named.is_some() && named == theirs.leaderships.at(index) {
                last = last.max(Some(index));
            }
        }
    }
    last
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
