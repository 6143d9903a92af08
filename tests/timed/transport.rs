//! Bounds on time: transport.
