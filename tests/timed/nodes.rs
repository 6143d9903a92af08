//! Bounds on time: nodes.
