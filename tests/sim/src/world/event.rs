//! The events of a world: everything that can be due at a simulated time.
//!
//! An event names a node or a client by its *index* in the world's lists. A *process number* counts the starts of a
//! node or the restarts of a client. An event that is meant for one process carries that number, so that the event has
//! no effect on a later process.

use bytes::Bytes;
use raftmap::clerk::machine::{ServerClusterInfo, ServerId};
use raftmap::storage::types::{DiskId, NodeId};
use raftmap::wire::client::Response;

use crate::damage::DirectorySwap;
use crate::operator::OperatorStep;
use crate::peer_connections::Dial;
use crate::recipes::Recipe;

/// An event in the world's queue.
#[derive(Debug)]
pub enum Event {
    /// An event inside a node, by node index and process number. The event is dropped if that process has ended.
    Node(usize, u64, NodeEvent),
    /// A message between members, with the sender's disk id at the time of sending. The receiver's current process gets it.
    Peer { from: usize, process_number: u64, disk: DiskId, to: usize, bytes: Bytes },
    /// A node's attempt to connect to a peer is answered, or times out.
    DialFinished { from: usize, process_number: u64, dial: Dial, is_answered: bool },
    /// A `PeerNote`, a control message outside Raft, arrives on the peer connection with this number.
    Note { to: usize, from: NodeId, number: u64 },
    /// The operator takes a step, in a world that has one.
    Operator(OperatorStep),
    /// An administrator sends or retries the request with this number.
    AdminRequest(u64),
    /// A client's frame, which holds one request or several, arrives at a node.
    Request { connection: u64, bytes: Bytes },
    /// The requests that a client has collected for one frame (a *pack*) are due to be sent.
    Pack { client: usize, connection: u64 },
    /// A response arrives at a client.
    Response {
        connection: u64,
        response: Box<Response>,
        /// The node's cluster information when it sent the response.
        info: ServerClusterInfo,
    },
    /// A client's attempt to connect ends. `ok` says whether the network carried the handshake in time.
    Connected { client: usize, process_number: u64, server: ServerId, node: usize, ok: bool },
    /// A client notices that its connection is gone.
    Disconnect { connection: u64 },
    /// The next chunk of the snapshot transfer with this number arrives, or times out.
    SnapshotChunk(u64),
    /// A client starts a random read or write.
    IssueCall(usize),
    /// A client issues the next call of a recipe (a watch, a transaction or a lock), unless it has restarted since.
    Recipe(usize, u64, Recipe),
    /// A client's timer fires.
    ClientTick(usize),
    /// A node's process starts.
    Start(usize),
    /// A paused process goes on, unless its node has restarted since.
    Resume(usize, u64),
    /// The next scheduled fault is injected.
    Fault,
    /// A node in a crash loop crashes again, unless it has restarted since.
    CrashLoopCrash(usize, u64),
    /// A node that has just appended the raise of an old log crashes, or is cut off.
    InterruptRaise(usize),
    /// A frozen clock resumes, unless its node has restarted since.
    UnfreezeClock(usize, u64),
    /// A node's data directory is to be replaced. The last field counts the earlier attempts.
    SwapDirectory(usize, DirectorySwap, u32),
    /// A partition ends.
    HealLinks,
    /// The degraded link from the first node to the second returns to normal.
    RestoreLink(usize, usize),
    /// The faults of a node's disk end.
    HealDisk(usize),
    /// The time in which a disk fault excuses a node's failure may be over.
    EndFailureAllowance(usize),
    /// The fault phase ends, unless the world needs a longer one.
    EndFaults,
    /// The clients stop starting new calls.
    StopClients,
    /// The world checks whether the cluster has converged since the faults ended.
    PollConvergence,
    /// The world checks that no node serves. The field is the number of answered calls at the previous check, if any.
    CheckAllHalted(Option<u64>),
}

impl Event {
    /// Returns the numbers that stand for the event in the trace's hash: one for its kind, and two for its subject. A
    /// message's bytes were hashed when the message was sent.
    pub(super) fn trace_numbers(&self) -> [u64; 3] {
        let pair = |kind: u64, a: usize, b: usize| [kind, a as u64, b as u64];
        match self {
            Self::Node(at, process_number, inner) => [inner.trace_number(), *at as u64, *process_number],
            Self::Peer { from, to, .. } => pair(20, *from, *to),
            Self::DialFinished { from, process_number, .. } => [43, *from as u64, *process_number],
            Self::Note { to, number, .. } => [46, *to as u64, *number],
            Self::Operator(_) => [47, 0, 0],
            Self::AdminRequest(number) => [44, *number, 0],
            Self::Request { connection, .. } => [21, *connection, 0],
            Self::Pack { connection, .. } => [60, *connection, 0],
            Self::Response { connection, response, .. } => [22, *connection, response.id],
            Self::Connected { client, node, ok, .. } => pair(23 + u64::from(*ok), *client, *node),
            Self::Disconnect { connection } => [25, *connection, 0],
            Self::SnapshotChunk(number) => [26, *number, 0],
            Self::Recipe(client, _, recipe) => pair(45, *client, recipe.trace_number()),
            Self::IssueCall(client) => pair(27, *client, 0),
            Self::ClientTick(client) => pair(28, *client, 0),
            Self::Start(at) => pair(29, *at, 0),
            Self::Resume(at, process_number) => [30, *at as u64, *process_number],
            Self::InterruptRaise(at) => pair(48, *at, 0),
            Self::Fault => [31, 0, 0],
            Self::HealLinks => [32, 0, 0],
            Self::HealDisk(at) => pair(33, *at, 0),
            Self::EndFaults => [34, 0, 0],
            Self::StopClients => [35, 0, 0],
            Self::PollConvergence => [36, 0, 0],
            Self::EndFailureAllowance(at) => pair(39, *at, 0),
            Self::RestoreLink(from, to) => pair(40, *from, *to),
            Self::CheckAllHalted(before) => [41, before.unwrap_or(0), 0],
            Self::CrashLoopCrash(at, process_number) => [37, *at as u64, *process_number],
            Self::UnfreezeClock(at, process_number) => [42, *at as u64, *process_number],
            Self::SwapDirectory(at, what, tries) => {
                [38, *at as u64, (*what as u64) << 32 | u64::from(*tries)]
            }
        }
    }
}

/// An event inside a node's process.
#[derive(Clone, Copy, Debug)]
pub enum NodeEvent {
    /// The replica's timer fires.
    Tick,
    /// The replica's thread wakes up to handle its inbox.
    Wake,
    /// A sync of the log ends.
    Sync,
    /// The job that prepares and removes log segments runs.
    SegmentMaintenance,
    /// The log writer's timer fires.
    Alarm,
    /// The next background job runs, such as writing a snapshot.
    Job,
    /// The next read of log entries that were evicted from memory runs.
    ReadJob,
    /// The node closes idle peer connections, and dials the members that are due.
    PollPeers,
    /// The table job with this number runs, or reports its result.
    TableJob(u64),
}

impl NodeEvent {
    /// Returns the number that stands for the event in the trace's hash.
    fn trace_number(self) -> u64 {
        match self {
            Self::Tick => 1,
            Self::Wake => 2,
            Self::Sync => 3,
            Self::SegmentMaintenance => 4,
            Self::Alarm => 5,
            Self::Job => 6,
            Self::ReadJob => 7,
            Self::PollPeers => 8,
            Self::TableJob(number) => 9 | number << 8,
        }
    }
}
