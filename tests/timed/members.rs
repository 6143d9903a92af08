//! Bounds on time: members.
