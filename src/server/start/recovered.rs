//! Reads from a log that storage has just recovered, and from the small *state files* beside that log.
//!
//! The field `log` of a [`RecoveredLog`] has the term and the payload length of every entry above its snapshot. Only
//! the newest entries, its `tail`, are in memory with their payloads. The older entries are in *sealed segments*, the
//! log files that are no longer written to.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftmap_storage::RecoveredLog;
use raftmap_storage::boots::Boot;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Entry, Index, Position};

use super::repair;
use crate::raft::membership::configuration::Configuration;
use crate::raft::{Leadership, entry};
use crate::replica::membership::RecoveredMembership;
use crate::replica::stop::chain;
use crate::server::StartError;
use crate::server::io::state_files::{StateFiles, read_stored_leaderships};
use crate::wire::cluster::CommittedEntryFingerprint;

/// Gathers what the membership logic needs at a start, mostly from the state files. The caller fills in `restored`.
pub(super) fn read_membership_files<F: Fs>(
    fs: &F,
    dir: &Path,
    files: &StateFiles<F>,
    log: &RecoveredLog,
    boot: Boot,
) -> io::Result<RecoveredMembership> {
    // The file `CLUSTER` records the cluster's id, and the log entry that carried that id.
    let cluster_record = files.read_cluster_record()?;

    // A commit mark is the fingerprint of an entry that is known to be committed. The candidates are the marks in
    // the file `COMMIT`, and else the entry that carried the cluster id. A mark counts only if the log has that very
    // entry.
    let id_entry = cluster_record.as_ref().and_then(|cluster_record| cluster_record.id_entry);
    let mut marks = files.read_commit_marks()?.into_iter().chain(id_entry);
    let is_in_log = |mark: &CommittedEntryFingerprint| {
        read_entry(log, mark.position.index).is_ok_and(|entry| CommittedEntryFingerprint::of(&entry) == *mark)
    };

    Ok(RecoveredMembership {
        cluster_record,
        boot,
        witnessed: files.read_witnessed()?,
        leaderships: read_stored_leaderships(fs, dir, files.disk_id())?,
        commit_mark: marks.find(is_in_log),
        // How often each peer had been started when this node last met it.
        last_starts: files.read_peer_start_records()?,
        // The files that an earlier repair has moved aside.
        quarantine: repair::read_quarantine(fs, dir)?,
        restored: None,
    })
}

/// Returns the indexes of the no-ops that have an id. Every leader begins its term with a no-op, so the lengths suffice.
fn named_no_ops(log: &RecoveredLog) -> impl Iterator<Item = Index> {
    let mut previous = log.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position);
    log.log.iter().filter_map(move |meta| {
        let begins_term = meta.term != previous.term;
        previous = Position { index: previous.index.next(), term: meta.term };
        (begins_term && meta.payload_len as usize == entry::NAMED_NO_OP_BYTES).then_some(previous.index)
    })
}

/// Reads the leaderships that the no-ops of `log` begin.
pub(super) fn read_leaderships(log: &RecoveredLog) -> Result<Vec<Leadership>, StartError> {
    let mut leaderships = Vec::new();
    for index in named_no_ops(log) {
        let entry =
            read_entry(log, index).map_err(|why| StartError::Core(format!("entry {index}: {why}")))?;
        leaderships.extend(Leadership::of_no_op(&entry));
    }
    Ok(leaderships)
}

/// Decodes configuration entries, and returns each configuration with its log index.
pub(super) fn decode_configurations(
    entries: &[Entry],
) -> Result<Vec<(Index, Arc<Configuration>)>, StartError> {
    let mut configurations = Vec::new();
    for entry in entries {
        let configuration = Configuration::decode(&entry.payload).map_err(|error| {
            StartError::Core(format!("the configuration in entry {}: {error}", entry.position))
        })?;
        configurations.push((entry.position.index, Arc::new(configuration)));
    }
    Ok(configurations)
}

/// Returns the entry at `index`, from memory or from a sealed segment. Fails with a description of the cause if the
/// entry is not above the log's snapshot, is beyond its end, or cannot be read.
pub(super) fn read_entry(recovered: &RecoveredLog, index: Index) -> Result<Entry, String> {
    if let Some(entry) = recovered.tail.iter().find(|entry| entry.position.index == index) {
        return Ok(entry.clone());
    }

    // A sealed segment may still hold entries that were compacted or overwritten, so check the range of the index, and
    // prefer the newest segment.
    let snapshot_index = recovered.snapshot.map_or(Index(0), |snapshot| snapshot.position.index);
    let is_live = snapshot_index < index && index <= last_sealed_index(recovered);
    let segment = recovered.sealed.iter().rev().find(|segment| is_live && segment.holds(index));
    segment
        .ok_or("the log has neither that entry nor a snapshot")?
        .entry(index)
        .map_err(|error| chain(&error))
}

/// Returns the index just before the log's in-memory tail. Entries up to this index are only in sealed segments.
pub(super) fn last_sealed_index(recovered: &RecoveredLog) -> Index {
    recovered.tail.first().map_or(recovered.last.index, |first| entry::first_index(first).prev())
}
