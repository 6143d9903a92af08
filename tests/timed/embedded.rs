//! Bounds on time: embedded.
