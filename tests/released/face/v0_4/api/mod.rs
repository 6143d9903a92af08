//! Every documented item that 0.4.0's libraries have beyond those of 0.3.0, with all features: the difference between rustdoc's
//! JSON of the commits c817ea6e and aaeb39ba. This code is only compiled. `tests/Cargo.toml` names the features.

#![allow(dead_code, unused_imports, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use super::super::signatures::{Plain, Serde, Shared, Unwinds};

mod blocking;
mod layers;
mod map;
mod paths;
