//! Calls that write any number of keys, in many requests.
//!
//! None of these calls is atomic. `load` stores rows in order, in large transactions. `put_many` keeps many independent
//! puts in flight, and returns a version for each. `delete_all` removes a range page by page.

mod delete_all;
pub(super) mod load;
pub(super) mod put_many;
