//! Transactions: the calls on several keys, optimistic attempts with their buffered writes, and turns after a conflict.

pub(super) mod attempt;
pub(super) mod calls;
pub(super) mod turn;
pub(super) mod write_set;
