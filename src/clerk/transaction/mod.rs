//! Transactions: calls that read or change several keys at once.
//!
//! A server knows only the one-shot `Transaction`: conditions and steps that one log entry checks and applies.
//! Interactive transactions are built on it in the client.
//!
//! | module | job |
//! |---|---|
//! | `calls` | commits a one-shot transaction, and reads several keys from one state |
//! | `attempt` | runs the caller's closure optimistically, and again after a conflict |
//! | `write_set` | buffers the writes of one such run |
//! | `turn` | asks the leader to hold back other writers after a conflict |

pub(super) mod attempt;
pub(super) mod calls;
pub(super) mod turn;
pub(super) mod write_set;
