//! Reads what recovery has left: single entries, the configurations, and the state files beside the log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raftmap_storage::RecoveredLog;
use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Entry, Index};

use super::repair;
use crate::node::StartError;
use crate::node::core::membership::RecoveredMembership;
use crate::node::core::stop::chain;
use crate::node::io::state_files::StateFiles;
use crate::raft::entry;
use crate::raft::membership::configuration::Configuration;
use crate::wire::cluster::CommittedEntryFingerprint;

/// Reads the state files beside a log that has `configurations` configuration entries.
pub(super) fn read_membership_files<F: Fs>(
    fs: &F,
    dir: &Path,
    files: &StateFiles<F>,
    log: &RecoveredLog,
    configurations: usize,
) -> io::Result<RecoveredMembership> {
    let cluster_record = files.read_cluster_record()?;
    let marks = [
        files.read_commit_mark()?,
        cluster_record.as_ref().and_then(|cluster_record| cluster_record.id_entry),
    ];
    let is_in_log = |mark: &CommittedEntryFingerprint| {
        read_entry(log, mark.position.index).is_ok_and(|entry| CommittedEntryFingerprint::of(&entry) == *mark)
    };
    // No-ops are one byte. A write needs a session, so it takes two commands; the id entry is one.
    let others = configurations + usize::from(log.snapshot.is_none());
    let commands =
        log.log.iter().filter(|entry| entry.payload_len > 1).take(others + 2).count().saturating_sub(others);
    Ok(RecoveredMembership {
        cluster_record,
        commit_mark: marks.into_iter().flatten().find(is_in_log),
        last_starts: files.read_peer_start_records()?,
        quarantine: repair::read_quarantine(fs, dir)?,
        has_writes: commands > 1,
        bootstrapped_alone: false,
        lineage: None,
    })
}

/// Decodes configuration entries, each with its index.
pub(super) fn decode_configurations(
    entries: &[Entry],
) -> Result<Vec<(Index, Arc<Configuration>)>, StartError> {
    let read = |entry: &Entry| {
        let broken =
            |error| StartError::Core(format!("the configuration in entry {}: {error}", entry.position));
        Ok((entry.position.index, Arc::new(Configuration::decode(&entry.payload).map_err(broken)?)))
    };
    entries.iter().map(read).collect()
}

/// An entry above the log's snapshot; otherwise why there is none.
pub(super) fn read_entry(recovered: &RecoveredLog, index: Index) -> Result<Entry, String> {
    if let Some(entry) = recovered.tail.iter().find(|entry| entry.position.index == index) {
        return Ok(entry.clone());
    }
    let base = recovered.snapshot.map_or(Index(0), |snapshot| snapshot.position.index);
    let is_live = base < index && index <= last_sealed_index(recovered);
    let segment = recovered.sealed.iter().rev().find(|segment| is_live && segment.holds(index));
    segment
        .ok_or("the log has neither that entry nor a snapshot")?
        .entry(index)
        .map_err(|error| chain(&error))
}

/// The last index that is only in sealed segments: the one before the in-memory tail.
pub(super) fn last_sealed_index(recovered: &RecoveredLog) -> Index {
    recovered.tail.first().map_or(recovered.last.index, |first| entry::first_index(first).prev())
}
