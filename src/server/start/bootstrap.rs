//! Reads the *bootstrap entry*, the first entry of a cluster's log, and compares it with the node's options.
//!
//! The entry holds the cluster's name, its first voter, and the limits on keys, values and sessions.

use std::collections::BTreeSet;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{ClusterId, Index, NodeId};
use raftmap_storage::{OpenError, RecoveredLog, Wal};

use super::recovered::read_entry;
use crate::kv::Limits;
use crate::raft::entry::BootstrapEntry;
use crate::replica::stop::chain;
use crate::server::StartError;
use crate::server::options::NodeOptions;

/// Returns the bootstrap entry that follows from the node's options, for the cluster with the name `cluster`.
pub(super) fn bootstrap_from_options(
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<BootstrapEntry, StartError> {
    let voters = [NodeId(options.config.id)].into();
    let limits = options.config.limits.encode().map_err(bootstrap_error)?.into();
    Ok(BootstrapEntry { cluster, voters, limits })
}

/// Returns the initial voters and the limits from the bootstrap entry of a log that has no snapshot.
pub(super) fn read_bootstrap_entry(
    recovered: &RecoveredLog,
) -> Result<(BTreeSet<NodeId>, Limits), StartError> {
    let entry = read_entry(recovered, Index(1)).map_err(StartError::Bootstrap)?;
    let bootstrap = BootstrapEntry::decode(&entry.payload).map_err(bootstrap_error)?;
    let limits = Limits::decode(&bootstrap.limits).map_err(bootstrap_error)?;
    Ok((bootstrap.voters, limits))
}

/// Wraps an error in encoding or decoding the bootstrap entry.
pub(super) fn bootstrap_error(error: impl std::error::Error) -> StartError {
    StartError::Bootstrap(chain(&error))
}

/// Checks that the limits in the options of a node that is alone are those of its log, `limits`, or else the default. A
/// node that lists others takes its limits from its cluster.
pub(super) fn check_limits(options: &NodeOptions, limits: &Limits) -> Result<(), StartError> {
    let asked = &options.config.limits;
    if asked == limits || *asked == Limits::default() || !options.seed_addresses().is_empty() {
        return Ok(());
    }

    let voters = [NodeId(options.config.id)].into();
    Err(StartError::OtherTerms {
        ours: describe_settings(&voters, limits),
        asked: describe_settings(&voters, asked),
    })
}

/// Describes the settings in a bootstrap entry, for error messages and for the hello that is sent to peers.
pub(super) fn describe_settings(voters: &BTreeSet<NodeId>, limits: &Limits) -> String {
    let ids: Vec<String> = voters.iter().map(ToString::to_string).collect();
    format!(
        "nodes {}, keys to {} bytes, values to {} bytes, {} sessions for {} ms, window {}",
        ids.join(" "),
        limits.key_bytes,
        limits.value_bytes,
        limits.sessions,
        limits.session_ttl_ms,
        limits.window
    )
}

/// Makes all queued batches of `wal` durable. If a batch needs a new segment file, creates that file on this thread.
///
/// # Errors
/// The disk is full or fails.
pub fn sync_all_queued<F: Fs>(wal: &mut Wal<F>) -> Result<(), StartError> {
    while wal.queued() {
        let needs_new_segment = wal.sync()?.waiting_for_spare;
        if !needs_new_segment {
            continue;
        }

        if wal.no_space() {
            return Err(OpenError::NoSpace { path: wal.dir().to_owned() }.into());
        }
        if let Some(job) = wal.next_maintenance_job() {
            wal.finish_maintenance_job(job.run()?)?;
        }
    }
    Ok(())
}
