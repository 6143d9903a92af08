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
    Peer {
        from: usize,
        process_number: u64,
        disk: DiskId,
        to: usize,
        bytes: Bytes,
    },
    /// A dial is answered or times out.
    DialFinished {
        from: usize,
        process_number: u64,
        dial: Dial,
        is_answered: bool,
    },
    /// A `PeerNote` arrives on the connection with this number.
    Note {
        to: usize,
        from: NodeId,
        number: u64,
    },
    Operator(OperatorStep),
    /// An administrator sends or retries a request.
    AdminRequest(u64),
    Request {
        connection: u64,
        bytes: Bytes,
    },
    /// A client's pack of requests is due to be sent.
    Pack {
        client: usize,
        connection: u64,
    },
    Response {
        connection: u64,
        response: Box<Response>,
        /// The node's cluster information when it sent the response.
        info: ServerClusterInfo,
    },
    Connected {
        client: usize,
        process_number: u64,
        server: ServerId,
        node: usize,
        ok: bool,
    },
    Disconnect {
        connection: u64,
    },
    SnapshotChunk(u64),
    IssueCall(usize),
    /// A client issues the next call of a recipe, unless it has restarted since.
    Recipe(usize, u64, Recipe),
    ClientTick(usize),
    Start(usize),
    Resume(usize, u64),
    Fault,
    /// A node in a crash loop crashes again, unless it has restarted since.
    CrashLoopCrash(usize, u64),
    /// A frozen clock resumes, unless its node has restarted since.
    UnfreezeClock(usize, u64),
    /// The nth attempt to replace a directory.
    SwapDirectory(usize, DirectorySwap, u32),
    /// A partition ends.
    HealLinks,
    /// One direction of a degraded link returns to normal.
    RestoreLink(usize, usize),
    HealDisk(usize),
    EndFailureAllowance(usize),
    EndFaults,
    StopClients,
    PollConvergence,
    /// Checks that no node serves. Holds the number of answered calls at the previous check.
    CheckAllHalted(Option<u64>),
}

impl Event {
    /// The numbers that identify the event in the trace. A message's bytes were hashed when it was sent.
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
    Tick,
    Wake,
    Sync,
    SegmentMaintenance,
    Alarm,
    Job,
    ReadJob,
    /// The node closes idle peer connections, and dials the members that are due.
    PollPeers,
    /// The table job with this number runs, or reports its result.
    TableJob(u64),
}

impl NodeEvent {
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
