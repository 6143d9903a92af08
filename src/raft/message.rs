//! The Raft messages between members. Messages are not trusted: the role that receives one checks every field.

use std::sync::Arc;

use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

use super::membership::configuration::Configuration;
use super::startup_check::greeting::Greeting;
use super::startup_check::remembered::NodeRunId;

/// One message to one member.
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
    /// The sender's term; for `PreVote` the term it would campaign in.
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
        /// The leader asked for this election (TimeoutNow), so stickiness does not apply (thesis 4.2.3).
        transfer: bool,
    },
    /// The response to a `Vote`. Sent only after the vote is durable.
    VoteReply {
        /// Whether the vote is given.
        granted: bool,
    },
    /// AppendEntries (Raft paper 5.3). An empty append is a probe.
    Append(Append),
    /// The response to an `Append`. Sent only after the entries that it acknowledges are durable.
    AppendReply(AppendOutcome),
    /// The leader's heartbeat.
    Heartbeat {
        /// The commit index, capped at what this follower is known to hold; in protocol 2 also at the leader's durable index.
        commit: Index,
        /// The newest read round; 0 if there is none. A response confirms all rounds up to it.
        round: u64,
    },
    /// The response to a heartbeat.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// This node's disk has not finished a sync for longer than an election timeout.
        stuck: bool,
    },
    /// A snapshot file has arrived from the leader of `term`, complete and verified. The node passes this message to its own core
    /// when the transfer ends; it is never sent between members.
    InstallSnapshot {
        /// The file, published under its name.
        snapshot: SnapshotId,
        /// The configuration at that point of the log.
        configuration: Arc<Configuration>,
    },
    /// Tells the target of a leadership transfer to campaign at once (thesis 3.10). Members of version 0.1.0 ignore it.
    TimeoutNow,
    /// Sent on each new connection: asks what the receiver remembers of the sender's data directory (see the startup check).
    GreetingRequest {
        /// Identifies the sender's current run.
        start: NodeRunId,
    },
    /// The response to a `GreetingRequest`.
    Greeting(Box<Greeting>),
}

/// An AppendEntries request. Without entries it is a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// Sequence number, from 1, among this leader's appends to this follower. A rejection echoes it.
    pub number: u64,
    /// The entry right before `entries`.
    pub prev: Position,
    /// The leader's commit index.
    pub commit: Index,
    /// Contiguous, directly after `prev`.
    pub entries: Vec<Entry>,
}

impl MessageBody {
    /// Whether the message claims that a vote or entries are durable at the sender.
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
            | Self::GreetingRequest { .. }
            | Self::Greeting(_) => false,
        }
    }
}

/// The result of an `Append`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The log equals the leader's up to `matched`, durably.
    Accepted {
        /// The last entry confirmed: never above what an `Append` carried.
        matched: Index,
        /// The follower's log is at its size limit, or its disk is full, so it skipped the entries after `matched`. Once there is
        /// room it sends this response again, unprompted, with `full` unset. That may be lost, so the leader probes at each
        /// heartbeat.
        full: bool,
    },
    /// The follower has no entry at `prev`, or one of another term.
    Rejected {
        /// The number of the rejected append. A higher number reflects a later state of the log, however late responses arrive.
        number: u64,
        /// The `prev` of the rejected append.
        prev: Index,
        /// The follower's last entry.
        last: Index,
        /// The follower's term at `prev`, if any, and the first index of that term, so that the leader can skip the whole term
        /// (Raft paper 5.3, last paragraph).
        conflict: Option<Position>,
    },
}

impl AppendOutcome {
    /// The response of a node with an empty log to every message from a leader: it needs a snapshot. It rejects no particular
    /// append, since none has the number 0, and does not count as activity of a voter.
    pub(super) const EMPTY_LOG_REJECTION: Self =
        Self::Rejected { number: 0, prev: Index(0), last: Index(0), conflict: None };
}

/// The highest term. Elections never reach it, and it leaves room to add without overflow.
pub const TERM_MAX: Term = Term(1 << 62);
/// A message is dropped if its term is more than this above ours. Four elections a second would take 30 years to get that far.
/// Without the limit, one message from a faulty member could push all nodes to the highest term, where no election is possible.
pub const TERM_JUMP_MAX: u64 = 1 << 32;
/// The highest index of a log.
pub const INDEX_MAX: Index = Index(1 << 62);
