//! The simulated cluster on which the core's tests run, and the interpreter of their scripts.

pub(super) mod cluster;
pub(super) mod disk;
pub(super) mod script;
pub(super) mod steady;
pub(super) mod trace;
