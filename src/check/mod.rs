//! A linearizability checker for the operations that clients have made on a map.
//!
//! Tests record every request and response in an [`OperationHistory`]. [`run_linearizability_checkers`] then asks
//! whether those responses could have come from a single map that executes every acknowledged write exactly once, in an
//! order that respects real time.
//!
//! Three checkers answer this question, each from different evidence:
//!
//! - `order` derives the order of a key's writes from the values and versions that were read.
//! - `witness` takes the order from the log indexes in the responses, and replays the operations in that order.
//! - `search` tries all orders that real time allows. It needs the least evidence, and the most time.
//!
//! A history must start with an empty map, and all its times must come from one monotonic clock. The verdict is a pure
//! function of the history.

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
