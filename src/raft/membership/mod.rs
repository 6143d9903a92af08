//! Who belongs to the cluster, and how a leader changes that by joint consensus (thesis 4).
//!
//! - [`configuration`] defines the replicated list of members and its quorums.
//! - [`history`] tracks the configurations in one node's log.
//! - [`request`] defines the requests that operators and joining nodes send to the leader.
//! - `admit` turns such a request into the next configuration.
//! - `change` appends configurations, and takes the steps that follow by themselves.
//! - `static_voters` gives disk ids to the voters of a bootstrap entry.
//! - `waiting` describes what a change is waiting for.

pub(super) mod admit;
pub(super) mod change;
pub mod configuration;
pub mod history;
pub mod request;
mod static_voters;
mod waiting;
