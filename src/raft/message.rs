//! The Raft messages that members exchange.
//!
//! Messages are one-way: a response is a message of its own, and any message may be lost, duplicated or reordered. A
//! receiver does not trust a message, and validates its fields before acting on it. Beyond the Raft paper, there are a
//! pre-vote, heartbeats that are separate from appends, and greetings that detect a stale data directory.
//!
//! "Thesis" refers to Ongaro's dissertation on Raft. The encoding of these messages is in the `wire` module.

use std::sync::Arc;

use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

use super::Leadership;
use super::membership::configuration::Configuration;
use super::startup_check::greeting::Greeting;
use super::startup_check::remembered::NodeRunId;

/// A message to send, with its recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outbound {
    /// The recipient.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}

/// A Raft message, with the sender's term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's term. A `PreVote`, and a response that grants it, carry the term in which the candidate would
    /// campaign.
    pub term: Term,
    /// The content.
    pub body: MessageBody,
}

/// The content of a Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageBody {
    /// Asks whether the receiver would grant its vote. Changes no node's term (thesis 9.6).
    PreVote {
        /// The last entry of the sender's log.
        last: Position,
    },
    /// The response to a `PreVote`. If granted, the message carries the term of the request.
    PreVoteReply {
        /// Whether a vote would be given.
        granted: bool,
    },
    /// RequestVote (Raft paper 5.2). Sent only after the candidate's own vote is durable.
    Vote {
        /// The last entry of the candidate's log.
        last: Position,
        /// Whether the leader asked for this election with `TimeoutNow`. A voter then considers the request even though
        /// it has a live leader (thesis 4.2.3).
        transfer: bool,
    },
    /// The response to a `Vote`. Sent only after the vote is durable.
    VoteReply {
        /// Whether the vote is given.
        granted: bool,
    },
    /// AppendEntries (Raft paper 5.3).
    Append(Append),
    /// The response to an `Append`. Sent only after the entries that it acknowledges are durable.
    AppendReply(AppendOutcome),
    /// Tells a follower that the leader is alive, and asks it to confirm the leader's term.
    Heartbeat {
        /// The commit index, capped at what this follower is known to hold, and at the leader's durable index.
        commit: Index,
        /// The number of the leader's newest round of heartbeats, or 0 before the first. A response confirms the reads
        /// that wait for this round or an earlier round (thesis 6.4).
        round: u64,
    },
    /// The response to a heartbeat.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// Whether the follower's disk has not finished a sync for longer than an election timeout.
        stuck: bool,
    },
    /// Reports that a snapshot file has arrived from the leader, complete and verified. A node passes this message to
    /// its own Raft core when the transfer ends. It is never sent between members.
    InstallSnapshot {
        /// The snapshot, whose file is durable under its final name.
        snapshot: SnapshotId,
        /// The cluster configuration at the snapshot's index.
        configuration: Arc<Configuration>,
    },
    /// Tells the target of a leadership transfer to campaign at once (thesis 3.10).
    TimeoutNow,
    /// Asks what the receiver remembers of the sender's data directory, so that the sender can tell whether the
    /// directory is stale. Sent on each new connection.
    GreetingRequest {
        /// Identifies the sender's current run.
        start: NodeRunId,
    },
    /// The response to a `GreetingRequest`.
    Greeting(Box<Greeting>),
    /// Asks the leader which leadership wrote an index of its log. Needs protocol 6.
    CompareLog {
        /// Identifies the question.
        nonce: u64,
        /// The index in question.
        index: Index,
        /// The leadership that wrote that index of the sender's log.
        leadership: Option<Leadership>,
    },
    /// The response to a `CompareLog`.
    LogCompared {
        /// The nonce of the question.
        nonce: u64,
        /// The leadership in the leader's log, or `None` if the leader has forgotten it.
        leadership: Option<Leadership>,
    },
}

/// An AppendEntries request. An append without entries only asks whether the follower's log contains `prev`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The sequence number among this leader's appends to this follower, counted from 1. A rejection echoes the number.
    pub number: u64,
    /// The entry right before `entries`.
    pub prev: Position,
    /// The leader's commit index.
    pub commit: Index,
    /// The consecutive entries that follow `prev`.
    pub entries: Vec<Entry>,
}

impl MessageBody {
    /// Returns whether the message claims that a vote or entries are durable at the sender.
    pub(super) fn claims_durability(&self) -> bool {
        match self {
            Self::Vote { .. }
            | Self::VoteReply { granted: true }
            | Self::AppendReply(AppendOutcome::Accepted { .. }) => true,
            Self::PreVote { .. }
            | Self::PreVoteReply { .. }
            | Self::VoteReply { granted: false }
            | Self::Append(_)
            | Self::AppendReply(AppendOutcome::Rejected { .. })
            | Self::Heartbeat { .. }
            | Self::HeartbeatReply { .. }
            | Self::InstallSnapshot { .. }
            | Self::TimeoutNow
            | Self::CompareLog { .. }
            | Self::LogCompared { .. }
            | Self::GreetingRequest { .. }
            | Self::Greeting(_) => false,
        }
    }
}

/// The result of an `Append`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The follower's log equals the leader's up to `matched`, and is durable up to there.
    Accepted {
        /// The last index that is confirmed. It is never above what the leader has sent.
        matched: Index,
        /// Whether the follower skipped the entries after `matched`, because its log is at its size limit or its disk
        /// is full.
        ///
        /// Once the follower has space again, it repeats this response with `full` unset. That response may be lost, so
        /// the leader also retries at each heartbeat.
        full: bool,
    },
    /// The follower has no entry at `prev`, or has an entry of another term there.
    Rejected {
        /// The number of the rejected append. A higher number reflects a later state of the log, however late responses
        /// arrive.
        number: u64,
        /// The `prev` of the rejected append.
        prev: Index,
        /// The last index of the follower's log.
        last: Index,
        /// If the follower has an entry at `prev`: the term of that entry, and the follower's first index in that term.
        /// This lets the leader skip the whole term (Raft paper 5.3, last paragraph).
        conflict: Option<Position>,
    },
}

impl AppendOutcome {
    /// The response of a node with an empty log to every append and heartbeat, which asks for a snapshot. It rejects no
    /// particular append, since none has the number 0, and does not count as activity of a voter.
    pub(super) const EMPTY_LOG_REJECTION: Self =
        Self::Rejected { number: 0, prev: Index(0), last: Index(0), conflict: None };
}

/// The highest valid term. Elections never reach it, and adding to it cannot overflow.
pub const TERM_MAX: Term = Term(1 << 62);

/// The most by which a message's term may exceed the receiver's term. A message beyond that is dropped.
///
/// Four elections a second would take 30 years to get that far. Without the limit, one message from a faulty member
/// could push all nodes to the highest term, where no election is possible.
pub const TERM_JUMP_MAX: u64 = 1 << 32;

/// The highest valid log index. Adding to it cannot overflow.
pub const INDEX_MAX: Index = Index(1 << 62);
