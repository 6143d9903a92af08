//! Validation of incoming messages, before they can affect the node's term or log.
//!
//! A message is checked for its sender, for numbers that are out of range, and for entries that are corrupt or out of
//! order. A correct, current member of this cluster never sends a message that fails these checks. `Raft::step` drops
//! and counts such a message, so the rest of the core can rely on the values in all other messages.
//!
//! # Terms
//!
//! - A sender is an [`Incarnation`]: a node id together with the id of one data directory.
//! - A [static](crate::raft::membership::static_voters) configuration knows its members only by node id. All others
//!   record incarnations.
//! - A *greeting* tells a node that has just connected what its peer remembers of it: the term, the vote and the
//!   entries that it had.
//! - A node is *bootstrapped* once it has a log, and so knows the members.

use std::borrow::Cow;

use raftmap_storage::types::{Entry, Index, Position, Term};

use super::core::RaftCore;
use super::entry::{self, EntryKind};
use super::membership::configuration::{Configuration, Incarnation, MEMBERS_MAX};
use super::message::{Append, AppendOutcome, INDEX_MAX, Message, MessageBody, TERM_JUMP_MAX, TERM_MAX};
use super::startup_check::greeting::Greeting;
use super::startup_check::remembered::RememberedPeerProgress;

/// Returns whether a correct peer could have sent `message`.
pub(super) fn is_plausible_message(core: &RaftCore, from: Incarnation, message: &Message) -> bool {
    let term = message.term;
    let highest_term = TERM_MAX.0.min(core.term().0.saturating_add(TERM_JUMP_MAX));
    if from.id == core.id() || !is_sender_accepted(core, from, &message.body) || term.0 > highest_term {
        return false;
    }

    match &message.body {
        MessageBody::PreVote { last } | MessageBody::Vote { last, transfer: _ } => {
            is_valid_position(*last, term)
        }
        MessageBody::Append(Append { number: _, prev, commit, entries }) => {
            *commit <= INDEX_MAX
                && is_valid_position(*prev, term)
                && are_valid_entries(*prev, entries, term)
                && are_valid_configurations(core, *prev, entries)
                && entries.iter().all(|entry| entry_fits_limits(core, entry))
        }
        MessageBody::AppendReply(AppendOutcome::Accepted { matched, full: _ }) => *matched <= INDEX_MAX,
        MessageBody::AppendReply(AppendOutcome::Rejected { number: _, prev, last, conflict }) => {
            let is_valid_conflict =
                |position: &Position| position.index <= *prev && is_valid_position(*position, term);
            *prev <= INDEX_MAX && *last <= INDEX_MAX && conflict.as_ref().is_none_or(is_valid_conflict)
        }
        MessageBody::Heartbeat { commit, round: _ } => *commit <= INDEX_MAX,
        MessageBody::InstallSnapshot { snapshot, configuration } => {
            // A static configuration names members by node id alone. A node with an empty log cannot tell whether its id
            // there means this incarnation.
            let names_incarnations = configuration.has_disk_ids();
            let is_listed = core.is_bootstrapped() && configuration.disk_of(core.id()).is_some();
            snapshot.position.index > Index(0)
                && is_valid_position(snapshot.position, term)
                && (1..=MEMBERS_MAX).contains(&configuration.voters().count())
                && (names_incarnations || is_listed)
        }
        MessageBody::CompareLog { nonce: _, index, leadership: _ } => *index <= INDEX_MAX,
        MessageBody::Greeting(greeting) => is_valid_greeting(greeting, term),
        MessageBody::PreVoteReply { granted: _ }
        | MessageBody::VoteReply { granted: _ }
        | MessageBody::HeartbeatReply { round: _, stuck: _ }
        | MessageBody::TimeoutNow
        | MessageBody::LogCompared { nonce: _, leadership: _ }
        | MessageBody::GreetingRequest { start: _ } => true,
    }
}

/// Returns whether the values in a greeting are in range for a sender in `term`.
fn is_valid_greeting(greeting: &Greeting, term: Term) -> bool {
    let Greeting { to: _, last, voters, known, testimony: _ } = greeting;
    let RememberedPeerProgress { followed: _, term: answered_term, voted: voted_term, held: held_index } =
        known.unwrap_or_default();

    // A joint configuration has two sets of voters.
    is_valid_position(*last, term)
        && voters.len() <= 2 * MEMBERS_MAX
        && held_index <= INDEX_MAX
        && voted_term <= answered_term
        && answered_term <= term
}

/// Returns whether a node with an empty log handles this message. It handles only a leader's messages, and a peer's
/// `GreetingRequest`.
pub(super) fn is_allowed_on_empty_log(body: &MessageBody) -> bool {
    match body {
        MessageBody::Append(_)
        | MessageBody::Heartbeat { .. }
        | MessageBody::InstallSnapshot { .. }
        | MessageBody::GreetingRequest { .. } => true,
        MessageBody::PreVote { .. }
        | MessageBody::PreVoteReply { .. }
        | MessageBody::Vote { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::AppendReply(_)
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::TimeoutNow
        | MessageBody::CompareLog { .. }
        | MessageBody::LogCompared { .. }
        | MessageBody::Greeting(_) => false,
    }
}

/// Returns whether this kind of message is accepted from the sender `from`.
///
/// A request may come from a member that the newest configuration lacks, because this node may be lagging. A response
/// counts only if its sender is in that configuration. Otherwise even its term is ignored, or a removed node could
/// depose every leader. A greeting is treated like a request, because it cannot depose a leader: its term counts only
/// at startup.
fn is_sender_accepted(core: &RaftCore, from: Incarnation, body: &MessageBody) -> bool {
    let is_request = match body {
        MessageBody::PreVote { .. }
        | MessageBody::Vote { .. }
        | MessageBody::Append { .. }
        | MessageBody::Heartbeat { .. }
        | MessageBody::InstallSnapshot { .. }
        | MessageBody::TimeoutNow
        | MessageBody::GreetingRequest { .. }
        | MessageBody::LogCompared { .. }
        | MessageBody::Greeting(_) => true,
        MessageBody::PreVoteReply { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::AppendReply(_)
        | MessageBody::CompareLog { .. }
        | MessageBody::HeartbeatReply { .. } => false,
    };

    is_request || core.configuration().contains_incarnation(from)
}

/// Returns whether each configuration among `entries` can be decoded, and is a valid successor of the previous
/// configuration. The first is compared with the configuration at `prev`, if this log contains `prev`.
fn are_valid_configurations(core: &RaftCore, prev: Position, entries: &[Entry]) -> bool {
    let known = if core.log.holds(prev) { core.configurations.at(prev.index) } else { None };
    let mut before: Option<Cow<'_, Configuration>> =
        known.map(|configuration| Cow::Borrowed(&**configuration));

    for entry in entries {
        if entry::entry_kind(&entry.payload) != Ok(EntryKind::Configuration) {
            continue;
        }

        let Ok(configuration) = Configuration::decode(&entry.payload) else { return false };
        if before.is_some_and(|before| configuration.check_valid_successor_of(&before).is_err()) {
            return false;
        }
        before = Some(Cow::Owned(configuration));
    }

    true
}

/// Returns whether a position is in range for a sender in `term`. No log holds an entry of a later term than its
/// node's.
fn is_valid_position(position: Position, term: Term) -> bool {
    position.index <= INDEX_MAX && position.term <= term
}

/// Returns whether the entries follow `prev` without gaps, have non-decreasing terms up to `term`, and are each valid.
fn are_valid_entries(prev: Position, entries: &[Entry], term: Term) -> bool {
    let mut before = prev;
    for entry in entries {
        let position = entry.position;
        let expected_index = before.index.0.checked_add(entry::log_indexes_spanned(&entry.payload));
        let follows = expected_index == Some(position.index.0) && position.term >= before.term;
        if !follows || !is_valid_position(position, term) || !is_valid_entry(entry) {
            return false;
        }
        before = position;
    }

    true
}

/// Returns whether an entry is of a known kind that is allowed at its index, and matches its checksum.
fn is_valid_entry(entry: &Entry) -> bool {
    let known = match entry::entry_kind(&entry.payload) {
        Ok(EntryKind::NoOp | EntryKind::Command | EntryKind::Configuration | EntryKind::Span) => true,
        Ok(EntryKind::Bootstrap) => entry.position.index == Index(1),
        Err(_) => false,
    };
    known && u32::try_from(entry.payload.len()).is_ok() && entry.is_intact()
}

/// Returns whether an entry is small enough for this node's storage.
///
/// A [span](entry), an entry with several writes, may exceed the configured limit up to the size of the largest span. A
/// log that release 0.3.0 has written may hold spans that exceed the cluster's limits.
fn entry_fits_limits(core: &RaftCore, Entry { payload, .. }: &Entry) -> bool {
    if payload.len() <= core.config.payload_max {
        return true;
    }
    payload.len() as u64 <= entry::SPAN_FRAME_BYTES_MAX && entry::entry_kind(payload) == Ok(EntryKind::Span)
}
