//! The first entry of the log: writes it, reads it back, and compares it with the node's options.

use std::collections::BTreeSet;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Batch, ClusterId, Entry, EntryMeta, Index, NodeId};
use raftmap_storage::{RecoveredLog, Wal};

use super::open::sync_all_queued;
use super::recovered::read_entry;
use crate::kv::Limits;
use crate::node::StartError;
use crate::node::core::replica::BOOTSTRAP_HARD_STATE;
use crate::node::core::stop::chain;
use crate::node::options::NodeOptions;
use crate::raft::entry::BootstrapEntry;

/// The first entry of the log, equal on every member.
pub(super) fn bootstrap_from_options(
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<BootstrapEntry, StartError> {
    let voters: BTreeSet<NodeId> = options.members().into_keys().collect();
    let limits = options.config.limits.encode().map_err(bootstrap_error)?.into();
    Ok(BootstrapEntry { cluster, voters, limits })
}

/// Makes the bootstrap entry durable before the node sends any message.
pub(super) fn write_bootstrap_entry<F: Fs>(
    wal: &mut Wal<F>,
    recovered: &mut RecoveredLog,
    entry: Entry,
) -> Result<(), StartError> {
    let hard_state = BOOTSTRAP_HARD_STATE;
    let (hard_state, new) = match recovered.hard_state.term < hard_state.term {
        true => (hard_state, Some(hard_state)),
        false => (recovered.hard_state, None),
    };
    wal.push(0, Batch { hard_state: new, entries: vec![entry.clone()], ..Batch::default() })?;
    sync_all_queued(wal)?;
    recovered.hard_state = hard_state;
    recovered.last = entry.position;
    let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
    recovered.log.push(EntryMeta { term: entry.position.term, payload_len });
    recovered.tail.push(entry);
    Ok(())
}

/// The voters and the limits in the bootstrap entry.
pub(super) fn read_bootstrap_entry(
    recovered: &RecoveredLog,
) -> Result<(BTreeSet<NodeId>, Limits), StartError> {
    let bootstrap =
        BootstrapEntry::decode(&read_entry(recovered, Index(1)).map_err(StartError::Bootstrap)?.payload)
            .map_err(bootstrap_error)?;
    let limits = Limits::decode(&bootstrap.limits).map_err(bootstrap_error)?;
    Ok((bootstrap.voters, limits))
}

pub(super) fn bootstrap_error(error: impl std::error::Error) -> StartError {
    StartError::Bootstrap(chain(&error))
}

/// Checks the node's initial members and limits against those in its log. A joining node specifies neither, and with dynamic
/// membership the limits need not be repeated.
pub(super) fn check_against_bootstrap(
    options: &NodeOptions,
    initial_members: Option<&BTreeSet<NodeId>>,
    limits: &Limits,
) -> Result<(), StartError> {
    let Some(configured) = options.initial_members() else { return Ok(()) };
    let asked_limits = &options.config.limits;
    let unsaid = initial_members.is_none() && *asked_limits == Limits::default();
    let initial_members = initial_members.unwrap_or(&configured);
    if configured != *initial_members || asked_limits != limits && !unsaid {
        return Err(StartError::OtherTerms {
            ours: describe_settings(initial_members, limits),
            asked: describe_settings(&configured, asked_limits),
        });
    }
    Ok(())
}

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
