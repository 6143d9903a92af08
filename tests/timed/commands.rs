//! Bounds on time: commands.
