//! The upgrade from the last release, whose programs do not talk to those of this build.

mod cluster;
mod members;
mod refusals;
