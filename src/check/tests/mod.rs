//! Tests of the checkers: hand-written cases, correct histories with one injected violation, and a comparison with brute force.

mod brute;
mod cases;
mod injected;
mod operations;
mod world;
