//! Calls that write any number of keys, in many requests.

mod delete_all;
pub(super) mod load;
pub(super) mod put_many;
