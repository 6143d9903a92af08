//! Every documented item that 0.5.0's libraries have beyond those of 0.4.0, with all features: the difference between rustdoc's
//! JSON of the commits aaeb39ba and da24bd95. This code is only compiled. `tests/Cargo.toml` names the features.

#![allow(dead_code, unused_imports, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use super::super::signatures::{Plain, Shared, Unwinds};

mod blocking;
mod layers;
mod map;
