//! Validation of incoming messages. A correct member of this cluster never sends a message that fails here. Such a message is
//! dropped and counted, so the rest of the core can rely on the values in all other messages.

use std::borrow::Cow;

use raftmap_storage::types::{Entry, Index, Position, Term};

use super::core::Core;
use super::entry::{self, Kind};
use super::membership::configuration::{Configuration, Incarnation, MEMBERS_MAX};
use super::message::{Append, AppendOutcome, Body, INDEX_MAX, Message, TERM_JUMP_MAX, TERM_MAX};
use super::startup_check::greeting::Greeting;
use super::startup_check::remembered::Known;

pub(super) fn is_plausible(core: &Core, from: Incarnation, message: &Message) -> bool {
    let term = message.term;
    let highest = TERM_MAX.0.min(core.term().0.saturating_add(TERM_JUMP_MAX));
    if from.id == core.id() || !is_sender_accepted(core, from, &message.body) || term.0 > highest {
        return false;
    }
    match &message.body {
        Body::PreVote { last } | Body::Vote { last, transfer: _ } => is_valid_position(*last, term),
        Body::Append(Append { number: _, prev, commit, entries }) => {
            *commit <= INDEX_MAX
                && is_valid_position(*prev, term)
                && are_valid_entries(*prev, entries, term)
                && are_valid_configurations(core, *prev, entries)
                && entries.iter().all(|entry| fits(core, entry))
        }
        Body::AppendReply(AppendOutcome::Accepted { matched, full: _ }) => *matched <= INDEX_MAX,
        Body::AppendReply(AppendOutcome::Rejected { number: _, prev, last, conflict }) => {
            let before = |position: &Position| position.index <= *prev && is_valid_position(*position, term);
            *prev <= INDEX_MAX && *last <= INDEX_MAX && conflict.as_ref().is_none_or(before)
        }
        Body::Heartbeat { commit, round: _ } => *commit <= INDEX_MAX,
        Body::InstallSnapshot { snapshot, configuration } => {
            // An empty log accepts no version 1 snapshot: its node id could refer to another incarnation of this node.
            let is_known = configuration.cluster_version.has_dynamic_membership()
                || core.has_begun() && configuration.disk_of(core.id()).is_some();
            snapshot.position.index > Index(0)
                && is_valid_position(snapshot.position, term)
                && (1..=MEMBERS_MAX).contains(&configuration.voters().count())
                && is_known
        }
        Body::Greeting(greeting) => {
            let Greeting { to: _, last, voters, known } = &**greeting;
            let Known { followed: _, term: answered, voted, held } = known.unwrap_or_default();
            is_valid_position(*last, term)
                && voters.len() <= 2 * MEMBERS_MAX
                && held <= INDEX_MAX
                && voted <= answered
                && answered <= term
        }
        Body::PreVoteReply { granted: _ }
        | Body::VoteReply { granted: _ }
        | Body::HeartbeatReply { round: _, stuck: _ }
        | Body::TimeoutNow
        | Body::Call { start: _ } => true,
    }
}

/// Whether a node with an empty log handles this message: only a leader's messages, and a peer's `Call`.
pub(super) fn is_allowed_on_empty_log(body: &Body) -> bool {
    match body {
        Body::Append(_) | Body::Heartbeat { .. } | Body::InstallSnapshot { .. } | Body::Call { .. } => true,
        Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::AppendReply(_)
        | Body::HeartbeatReply { .. }
        | Body::TimeoutNow
        | Body::Greeting(_) => false,
    }
}

/// A request may come from a member that our newest configuration lacks, because we may be lagging. A response counts only if its
/// incarnation is in that configuration. Otherwise even its term is ignored, or a removed node could depose every leader.
fn is_sender_accepted(core: &Core, from: Incarnation, body: &Body) -> bool {
    let asks = match body {
        Body::PreVote { .. }
        | Body::Vote { .. }
        | Body::Append { .. }
        | Body::Heartbeat { .. }
        | Body::InstallSnapshot { .. }
        | Body::TimeoutNow
        | Body::Call { .. }
        | Body::Greeting(_) => true,
        Body::PreVoteReply { .. }
        | Body::VoteReply { .. }
        | Body::AppendReply(_)
        | Body::HeartbeatReply { .. } => false,
    };
    // An initial member may have missed the first configuration with disk ids.
    let may_be_newer = || {
        let both_speak = core
            .hellos
            .get(&from.id)
            .is_some_and(|hellos| hellos.max_protocol.min(core.config.max_protocol).has_dynamic_membership());
        core.configuration().cluster_version.has_dynamic_membership() || !core.has_begun() || both_speak
    };
    core.configuration().names(from) || asks && may_be_newer()
}

/// Whether each configuration is a valid successor of the previous one, if that one is known.
fn are_valid_configurations(core: &Core, prev: Position, entries: &[Entry]) -> bool {
    let known = core.log.holds(prev).then(|| core.configurations.at(prev.index)).flatten();
    let mut before: Option<Cow<'_, Configuration>> =
        known.map(|configuration| Cow::Borrowed(&**configuration));
    for entry in entries.iter().filter(|entry| entry::kind(&entry.payload) == Ok(Kind::Configuration)) {
        let Ok(configuration) = Configuration::decode(&entry.payload) else { return false };
        if before.is_some_and(|before| configuration.may_follow(&before).is_err()) {
            return false;
        }
        before = Some(Cow::Owned(configuration));
    }
    true
}

/// Whether a position is in range. No log holds an entry of a later term than its node's.
fn is_valid_position(position: Position, term: Term) -> bool {
    position.index <= INDEX_MAX && position.term <= term
}

/// Whether the entries are contiguous after `prev`, have non-decreasing terms, are intact, and are of known kinds.
fn are_valid_entries(prev: Position, entries: &[Entry], term: Term) -> bool {
    let mut before = prev;
    for entry in entries {
        let position = entry.position;
        let follows = before.index.0.checked_add(entry::span(&entry.payload)) == Some(position.index.0)
            && position.term >= before.term;
        if !follows || !is_valid_position(position, term) || !is_valid_entry(entry) {
            return false;
        }
        before = position;
    }
    true
}

fn is_valid_entry(entry: &Entry) -> bool {
    let known = match entry::kind(&entry.payload) {
        Ok(Kind::NoOp | Kind::Command | Kind::Configuration | Kind::Span) => true,
        Ok(Kind::Bootstrap) => entry.position.index == Index(1),
        Err(_) => false,
    };
    known && u32::try_from(entry.payload.len()).is_ok() && entry.is_intact()
}

/// A leader of release 0.3.0 that began with an empty log fills spans whatever the cluster's limits are.
fn fits(core: &Core, Entry { payload, .. }: &Entry) -> bool {
    payload.len() <= core.config.payload_max
        || payload.len() as u64 <= entry::SPAN_FRAME_MAX && entry::kind(payload) == Ok(Kind::Span)
}
