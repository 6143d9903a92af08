//! A linearizability checker: can the clients' observations come from one map that executes every acknowledged write exactly
//! once, in an order that respects real time? Three checkers rely on different evidence: `order` on the values read, `witness` on
//! the log indexes in responses, and `search` on a search over all orders.
//!
//! A history starts with an empty map, and its times come from one monotonic clock. Checking is a pure function of it.

#![deny(clippy::disallowed_methods)]

mod budget;
mod by_key;
pub mod content;
pub mod findings;
mod frontier;
pub mod history;
mod model;
mod order;
mod real_time;
mod search;
#[cfg(test)]
mod tests;
mod verdict;
mod witness;

pub use self::budget::{CheckTally, LinearizabilityCheckCounts};
pub use self::content::ValueFingerprint;
pub use self::findings::{ViolationKind, Violations};
pub use self::history::{Call, FinalRead, KeyId, Operation, OperationHistory, Outcome, Reply};
pub use self::verdict::{LinearizabilityVerdict, run_linearizability_checkers};
