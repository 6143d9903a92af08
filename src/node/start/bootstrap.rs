//! The first entry of the log: writes it, reads it back, and compares it with the node's options.

use std::collections::BTreeSet;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Batch, ClusterId, Entry, EntryMeta, Index, NodeId};
use raftmap_storage::{Recovered, Wal};

use super::open::settle;
use super::recovered::entry_at;
use crate::kv::Limits;
use crate::node::StartError;
use crate::node::options::NodeOptions;
use crate::node::replica::BOOTSTRAP_HARD_STATE;
use crate::node::stop::chain;
use crate::raft::entry::Bootstrap;

/// The first entry of the log, equal on every member.
pub(super) fn bootstrap(options: &NodeOptions, cluster: ClusterId) -> Result<Bootstrap, StartError> {
    let voters: BTreeSet<NodeId> = options.members().into_keys().collect();
    let limits = options.config.limits.encode().map_err(no_bootstrap)?.into();
    Ok(Bootstrap { cluster, voters, limits })
}

/// Makes the bootstrap entry durable before the node sends any message.
pub(super) fn write_bootstrap<F: Fs>(
    wal: &mut Wal<F>,
    recovered: &mut Recovered,
    entry: Entry,
) -> Result<(), StartError> {
    let hard_state = BOOTSTRAP_HARD_STATE;
    let (hard_state, new) = match recovered.hard_state.term < hard_state.term {
        true => (hard_state, Some(hard_state)),
        false => (recovered.hard_state, None),
    };
    wal.push(0, Batch { hard_state: new, entries: vec![entry.clone()], ..Batch::default() })?;
    settle(wal)?;
    recovered.hard_state = hard_state;
    recovered.last = entry.position;
    let payload_len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
    recovered.log.push(EntryMeta { term: entry.position.term, payload_len });
    recovered.tail.push(entry);
    Ok(())
}

/// The voters and the limits in the bootstrap entry.
pub(super) fn bootstrapped(recovered: &Recovered) -> Result<(BTreeSet<NodeId>, Limits), StartError> {
    let bootstrap = Bootstrap::decode(&entry_at(recovered, Index(1)).map_err(StartError::Bootstrap)?.payload)
        .map_err(no_bootstrap)?;
    let limits = Limits::decode(&bootstrap.limits).map_err(no_bootstrap)?;
    Ok((bootstrap.voters, limits))
}

pub(super) fn no_bootstrap(error: impl std::error::Error) -> StartError {
    StartError::Bootstrap(chain(&error))
}

/// Checks the node's initial members and limits against those in its log. A joining node specifies neither, and with dynamic
/// membership the limits need not be repeated.
pub(super) fn belongs(
    options: &NodeOptions,
    initial_members: Option<&BTreeSet<NodeId>>,
    limits: &Limits,
) -> Result<(), StartError> {
    let Some(asked) = options.initial_members() else { return Ok(()) };
    let asked_limits = &options.config.limits;
    let unsaid = initial_members.is_none() && *asked_limits == Limits::default();
    let initial_members = initial_members.unwrap_or(&asked);
    if asked != *initial_members || asked_limits != limits && !unsaid {
        return Err(StartError::OtherTerms {
            ours: terms(initial_members, limits),
            asked: terms(&asked, asked_limits),
        });
    }
    Ok(())
}

pub(super) fn terms(voters: &BTreeSet<NodeId>, limits: &Limits) -> String {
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
