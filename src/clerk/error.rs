//! What a call can end with, apart from its result.

use std::net::SocketAddr;
use std::time::Duration;

use crate::clerk::{ConnectError, Pending};
use crate::kv::LimitError;
use crate::wire::client::{Aborted, Refusal};
use crate::wire::members::AdminError;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed. Each variant calls for a different reaction. After every one but
/// [`Unknown`](Error::Unknown) and [`SessionExpired`](Error::SessionExpired) the call was definitely not
/// done.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The write may have happened or may still happen. Ask again with [`Pending::resolve`].
    #[error("the outcome is unknown: {}", .0.why())]
    Unknown(Pending),
    /// The cluster has forgotten this clerk's session while a write was unresolved: whether it happened, only
    /// the data can tell. Later writes open a new session.
    #[error("the session expired while the write was unresolved: read the data to see whether it happened")]
    SessionExpired,
    /// No server answered in time. Try again later, or look at the servers.
    #[error("no server answered within {:?}: is a majority of the nodes up and reachable?", rounded(*deadline))]
    NoAnswer {
        /// The call's deadline.
        deadline: Duration,
    },
    /// No server could be connected to in time, or, told at once, none takes this clerk's identity. Look at
    /// the addresses, the identity and the servers.
    #[error("no server could be reached: {why}")]
    NotConnected {
        /// The call's deadline.
        deadline: Duration,
        /// What the latest attempt ended with.
        why: String,
    },
    /// The cluster has servers but no leader that this clerk could find in time. Try again later.
    #[error("no leader was found in time: is a majority of the nodes up?")]
    NoLeader,
    /// The cluster has a leader, but this clerk cannot connect to it. Look at the address that the members
    /// have for it: clients need to reach it, too.
    #[error(
        "node {leader} leads, but {address}, where the others see it, cannot be reached from here: {why}"
    )]
    LeaderUnreached {
        /// The node that leads.
        leader: u64,
        /// Its address in the members' configuration.
        address: SocketAddr,
        /// What the latest attempt ended with.
        why: String,
    },
    /// The tokio runtime that the clerk was made on has ended, and took its connections along. Make a clerk
    /// on another one.
    #[error("the tokio runtime of this clerk has ended: make another clerk on one that runs")]
    RuntimeEnded,
    /// A limit is reached; [`limit`](Self::limit) says which. Try again a little later, with less at once.
    #[error("busy: {0}")]
    Busy(&'static str),
    /// The leader's disk is full. Make room; reads and elections go on meanwhile.
    #[error("no space left for the log on the leader's disk: make room, reads go on meanwhile")]
    NoSpace,
    /// A key or value is over its limit, or a key is empty; [`limit`](Self::limit) says which.
    #[error("outside the limits: {0}")]
    TooLarge(String),
    /// Nothing was sent: there are no servers, or no identity to show them. Name them.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The server refused the request as it stands: a bug, or a server of another version.
    #[error("refused: {0}")]
    Protocol(String),
    /// Some members do not know of transactions yet. Upgrade them, or wait until the upgrade is final.
    #[error("this cluster cannot do that yet: {0}")]
    Unsupported(String),
    /// A transaction's conditions were met, and a step could not be done. Nothing has changed.
    #[doc(alias("Aborted"))]
    #[error("the transaction was not done: {0}")]
    Undone(Aborted),
    /// Others changed what [`Clerk::transact`](crate::Clerk::transact) had read, again and again until its deadline.
    /// Try again, or read less.
    #[error(
        "others changed what the transaction had read, each time until its deadline: try again, or read less"
    )]
    Contended,
    /// The body of [`Clerk::transact`](crate::Clerk::transact) took so long that no time was left for its commit. Give the call a
    /// longer deadline.
    #[error("the transaction took too long to be committed within {:?}: give it a longer deadline", rounded(*deadline))]
    #[non_exhaustive]
    DeadlineExceeded {
        /// The call's deadline.
        deadline: Duration,
    },
    /// [`Lease::release_all`](crate::Lease::release_all) was called while this call waited for a lock.
    #[error("the lease has released its locks while this call waited for one")]
    Released,
    /// One server could not be asked.
    #[error("{server}: {why}")]
    Unreachable {
        /// The server.
        server: SocketAddr,
        /// Why not.
        why: String,
    },
    /// This clerk's identity does not have the right. Use a member's, or that of a client named `operator` or
    /// `operator-…`.
    #[error(
        "not allowed: it takes a member's identity, or that of a client named `operator` or `operator-...`"
    )]
    NotAllowed,
    /// The node in this process has stopped, or the last one that was asked is stopping. Start it again.
    #[error("the node is stopping or has stopped")]
    Stopped,
    /// The call belongs to a cluster that this client has left: the servers were restored or bootstrapped again.
    /// Versions, indexes and fencing tokens from before mean nothing in the new cluster. Read again, then repeat the call.
    #[error(
        "the cluster id has changed: the servers were restored or bootstrapped again, and earlier writes may be missing"
    )]
    ClusterChanged,
    /// The write would grow the map beyond its [quota](crate::Clerk::quota). Reads, deletes and writes that grow nothing go on.
    #[error(
        "the write would grow the map beyond its quota, {used} of {quota} bytes are used: delete keys, give the members more \
         memory, or set a larger quota with `raftmap quota`"
    )]
    #[non_exhaustive]
    QuotaExceeded {
        /// The map's size in bytes.
        used: u64,
        /// Its quota in bytes.
        quota: u64,
    },
}

/// Which limit a call met, for whoever reacts to each in a way of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Limit {
    /// Calls of this clerk that have not ended, 65,536: begin fewer at once.
    Calls,
    /// Writes of this clerk without an answer, 1,024: begin fewer at once.
    Writes,
    /// The same, but a write whose outcome is unknown holds the others up: resolve its [`Pending`], or drop
    /// it.
    Unresolved,
    /// Bytes on their way to the server: send less at once.
    Sending,
    /// The leader's log or queue: try again a little later.
    Leader,
    /// The cluster's sessions: close those that are done, or wait until one expires.
    Sessions,
    /// A key has at least one byte.
    KeyEmpty,
    /// Bytes of a key.
    KeyLength,
    /// Bytes of a value, or of what an append would have made of it.
    ValueLength,
}

/// The limits that have passed again a little later, as [`Error::Busy`] says them.
const PASSING: [(Limit, &str); 6] = [
    (Limit::Calls, "this clerk has 65,536 calls under way: begin fewer at once"),
    (Limit::Writes, "this clerk has 1,024 writes without an answer: begin fewer at once"),
    (
        Limit::Unresolved,
        "a write of unknown outcome holds up the 1,024th behind it: resolve its Pending, or drop it",
    ),
    (Limit::Sending, "what was to be sent still waits for the network: send less at once"),
    (Limit::Leader, "the leader's log or queue is at its bound"),
    (Limit::Sessions, "the session table is full: close sessions that are done, or wait until one expires"),
];

impl Error {
    /// Which limit it is, of [`Busy`](Self::Busy) and [`TooLarge`](Self::TooLarge). `None` for every other
    /// error, and where a server of another version has words of its own.
    pub fn limit(&self) -> Option<Limit> {
        match self {
            Self::Busy(said) => PASSING.iter().find(|(_, words)| words == said).map(|(limit, _)| *limit),
            Self::TooLarge(words) => limit_of(words),
            _ => None,
        }
    }

    /// One of the limits that pass.
    pub(crate) fn busy(limit: Limit) -> Self {
        let words = PASSING.iter().find(|(passing, _)| *passing == limit).map(|(_, words)| *words);
        Self::Busy(words.unwrap_or("a limit is reached"))
    }
}

fn limit_of(text: &str) -> Option<Limit> {
    let prefixes = [
        (LimitError::KEY_EMPTY, Limit::KeyEmpty),
        (LimitError::KEY_TOO_LONG, Limit::KeyLength),
        (LimitError::VALUE_TOO_LONG, Limit::ValueLength),
    ];
    // Released servers put an article before the refusal of a read.
    let text = text.strip_prefix("a ").unwrap_or(text);
    prefixes.into_iter().find(|(prefix, _)| text.starts_with(prefix)).map(|(_, limit)| limit)
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotLeader { .. } | Refusal::Lost => Self::NoLeader,
            Refusal::Busy => Self::busy(Limit::Leader),
            Refusal::SessionTableFull => Self::busy(Limit::Sessions),
            Refusal::NoSpace => Self::NoSpace,
            Refusal::TooLarge { what } => Self::TooLarge(what),
            Refusal::SessionExpired => Self::SessionExpired,
            Refusal::BadRequest { what } => Self::Protocol(what),
            Refusal::Stopping => Self::Stopped,
            Refusal::AdminRequest(AdminError::NotLeader { .. }) => Self::NoLeader,
            Refusal::AdminRequest(AdminError::UnderWay { waits_for }) => {
                Self::Unsupported(format!("waiting for {waits_for}"))
            }
            Refusal::AdminRequest(AdminError::Older { ids }) if ids.is_empty() => {
                Self::Unsupported("the member that leads is too old, upgrade all of them".into())
            }
            Refusal::AdminRequest(AdminError::Older { ids }) => {
                let ids = ids.iter().map(|id| id.0).collect::<Vec<_>>();
                Self::Unsupported(format!("nodes {ids:?} speak protocol 1 alone, upgrade them"))
            }
            Refusal::AdminRequest(error) => Self::Protocol(error.to_string()),
            Refusal::NotAllowed => Self::NotAllowed,
            Refusal::QuotaExceeded { used, quota } => Self::QuotaExceeded { used, quota },
        }
    }
}

/// An error with all its causes, in one line. No message holds its cause, so that each is said once.
#[doc(hidden)]
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Up to a whole millisecond: a later step of a call has what is left of its deadline.
fn rounded(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;
