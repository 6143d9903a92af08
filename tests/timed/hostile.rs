//! Bounds on time: hostile.
