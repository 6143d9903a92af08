//! Tests of the core: real cores with a simulated network and disks, driven by scripts and by random faults.
#![allow(clippy::disallowed_methods, reason = "scripts are files, and a seed may come from the environment")]

mod admin;
mod founding;
mod harness;
mod hellos;
mod histories;
mod joining;
mod limits;
mod members;
mod noise;
mod old_copies;
mod queries;
mod random;
mod repair;
mod scripts;
mod space;
mod spans;
mod stamps;
mod static_voters;
mod terms;
mod tolerance;
mod units;
mod validation;
