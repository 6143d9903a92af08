//! Formats a core's messages and work as lines of a script's trace.

use std::fmt::Write as _;

use raftmap_storage::types::{Entry, HardState, NodeId};

use super::cluster::Cluster;
use crate::raft::entry::{self, EntryKind};
use crate::raft::membership::configuration::{Configuration, Member, Role};
use crate::raft::message::AppendOutcome;
use crate::raft::{
    Append, Message, MessageBody, Ready, RememberedPeerProgress, RoleKind, SoftState, StaleDirectoryReport,
};

pub(in crate::raft::tests) fn role(role: RoleKind) -> &'static str {
    match role {
        RoleKind::Follower => "follower",
        RoleKind::PreCandidate => "pre-candidate",
        RoleKind::Candidate => "candidate",
        RoleKind::Leader => "leader",
    }
}

pub(in crate::raft::tests) fn describe(message: &Message) -> String {
    let answer = |granted: &bool| if *granted { "granted" } else { "refused" };
    let body = match &message.body {
        MessageBody::PreVote { last } => format!("PreVote last={last}"),
        MessageBody::PreVoteReply { granted } => format!("PreVoteReply {}", answer(granted)),
        MessageBody::Vote { last, transfer } => {
            format!("Vote last={last}{}", if *transfer { " transfer" } else { "" })
        }
        MessageBody::VoteReply { granted } => format!("VoteReply {}", answer(granted)),
        MessageBody::Append(Append { number, prev, commit, entries }) => {
            format!("Append number={number} prev={prev} commit={commit} [{}]", describe_entries(entries))
        }
        MessageBody::AppendReply(AppendOutcome::Accepted { matched, full }) => {
            format!("Accepted matched={matched}{}", if *full { " full" } else { "" })
        }
        MessageBody::AppendReply(AppendOutcome::Rejected { number, prev, last, conflict }) => {
            let conflict = conflict.map_or(String::new(), |conflict| format!(" conflict={conflict}"));
            let number = if *number == u64::MAX { "none".into() } else { number.to_string() };
            format!("Rejected number={number} prev={prev} last={last}{conflict}")
        }
        MessageBody::Heartbeat { commit, round } => format!("Heartbeat commit={commit} round={round}"),
        MessageBody::HeartbeatReply { round, stuck } => {
            format!("HeartbeatReply round={round}{}", if *stuck { " stuck" } else { "" })
        }
        MessageBody::InstallSnapshot { snapshot, configuration: _ } => {
            format!("InstallSnapshot {}", snapshot.position)
        }
        MessageBody::CompareLog { index, .. } => format!("CompareLog {index}"),
        MessageBody::LogCompared { .. } => "LogCompared".into(),
        MessageBody::TimeoutNow => "TimeoutNow".into(),
        MessageBody::GreetingRequest { start } => format!("GreetingRequest start={}", start.count),
        MessageBody::Greeting(greeting) => {
            let known = greeting.known.map_or(
                String::new(),
                |RememberedPeerProgress { followed, term, voted, held }| {
                    let followed = if followed { " followed" } else { "" };
                    format!(" knows{followed} term={term} voted={voted} held={held}")
                },
            );
            format!("Greeting start={} last={}{known}", greeting.to.count, greeting.last)
        }
    };
    format!("t{} {body}", message.term)
}

fn describe_entries(entries: &[Entry]) -> String {
    entries.iter().map(describe_entry).collect::<Vec<_>>().join(" ")
}

/// The members, and after a bar the outgoing voters: `n1 n2 n4? | n1 n2 n3`.
pub(in crate::raft::tests) fn describe_configuration(configuration: &Configuration) -> String {
    let member = |(id, member): (&NodeId, &Member)| match member.role {
        Role::Voter => format!("n{id}"),
        Role::Learner => format!("(n{id})"),
        Role::Joining { replacing: None } => format!("n{id}?"),
        Role::Joining { replacing: Some(other) } => format!("n{id}?n{other}"),
    };
    let mut args: Vec<String> = configuration.members.iter().map(member).collect();
    if configuration.is_joint() {
        args.push("|".into());
        args.extend(configuration.outgoing.keys().map(|id| format!("n{id}")));
    }
    args.join(" ")
}

fn describe_entry(entry: &Entry) -> String {
    let content = match entry::entry_kind(&entry.payload) {
        Ok(EntryKind::NoOp) => "no-op".into(),
        Ok(EntryKind::Bootstrap) => "bootstrap".into(),
        Ok(EntryKind::Configuration) => {
            let configuration = Configuration::decode(&entry.payload).unwrap();
            // Only the raise of a stored log begins a leadership.
            let raise = if configuration.leaderships.is_some() { "raise " } else { "" };
            format!("{raise}{}", describe_configuration(&configuration))
        }
        Ok(EntryKind::Command) => {
            let body = String::from_utf8_lossy(&entry.payload[1..]).into_owned();
            body.trim_end_matches('.').to_owned()
        }
        Ok(EntryKind::Span) => format!("span of {}", entry::log_indexes_spanned(&entry.payload)),
        Err(error) => error.to_string(),
    };
    if content == entry.position.to_string() { content } else { format!("{}:{content}", entry.position) }
}

impl Cluster {
    /// Traces the work in a `Ready`. Messages are traced when they arrive.
    pub(in crate::raft::tests) fn trace_ready(&mut self, id: NodeId, ready: &Ready) {
        if let Some((_, batch)) = &ready.batch {
            let mut line = format!("n{id} writes");
            if let Some(HardState { term, vote }) = batch.hard_state {
                let vote = vote.map_or("none".into(), |vote| format!("n{vote}"));
                write!(line, " term={term} vote={vote}").unwrap();
            }
            if let Some(truncate) = batch.truncate {
                write!(line, " truncate={truncate}").unwrap();
            }
            if !batch.entries.is_empty() {
                write!(line, " [{}]", describe_entries(&batch.entries)).unwrap();
            }
            if let Some(mark) = batch.snapshot {
                let reset = if mark.reset { " reset" } else { "" };
                write!(line, " snapshot={}{reset}", mark.snapshot.position).unwrap();
            }
            self.trace_line(line);
        }
        if let Some(snapshot) = ready.restore {
            self.trace_line(format!("n{id} restores {}", snapshot.position));
        }
        if !ready.committed.is_empty() {
            self.trace_line(format!("n{id} applies [{}]", describe_entries(&ready.committed)));
        }
        for (read, index) in &ready.reads {
            self.trace_line(format!("n{id} answers read {} at {index}", read.0));
        }
        for read in &ready.reads_failed {
            self.trace_line(format!("n{id} fails read {}", read.0));
        }
        for peer in &ready.snapshots_wanted {
            self.trace_line(format!("n{id} wants a snapshot sent to n{}", peer.id));
        }
        if let Some(index) = ready.truncated_from {
            self.trace_line(format!("n{id} may have replaced entries from {index}"));
        }
        for regression in &ready.regressions {
            let (acknowledged, shown) = (regression.acknowledged, regression.shown);
            self.trace_line(format!("n{id} sees n{} show {shown} after {acknowledged}", regression.peer));
        }
        if let Some(StaleDirectoryReport { by, loss }) = ready.forgot {
            self.trace_line(format!("n{id} hears of n{by}: {loss}"));
        }
        if let Some(SoftState { term, leader, role: kind }) = ready.status {
            let follows = match (kind, leader) {
                (RoleKind::Leader, _) => String::new(),
                (_, Some(leader)) => format!(" of n{leader}"),
                (_, None) => " without a leader".into(),
            };
            self.trace_line(format!("n{id} is {}{follows} in t{term}", role(kind)));
        }
    }
}
