//! What runs on real nodes have in common.

pub(crate) mod answers;
pub(crate) mod nodes;
pub(crate) mod place;
