//! Whether what clients saw can be true of one map that does every acknowledged write exactly once, in an
//! order that respects real time. Three checkers trust different things:
//!
//! A history begins with an empty map, and its times are of one monotonic clock. Pure: it comes in, findings
//! go out.

#![deny(clippy::disallowed_methods)]

mod budget;
pub mod content;
pub mod findings;
mod floor;
mod frontier;
pub mod history;
mod lane;
mod model;
mod order;
mod search;
#[cfg(test)]
mod tests;
mod verdict;
mod witness;

pub use self::budget::{Budget, Checks};
pub use self::content::Content;
pub use self::findings::{Findings, Kind};
pub use self::history::{Call, History, KeyId, Last, Operation, Outcome, Reply};
pub use self::verdict::{Verdict, check};
