//! Every documented item that 0.3.0's libraries have beyond those of 0.2.0, with all features: the difference between rustdoc's
//! JSON of the commits f761a9e and c817ea6e. This code is only compiled. `tests/Cargo.toml` names the features.

#![allow(dead_code, unused_imports, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use super::super::signatures::{Plain, Serde, Shared, Unwinds};

mod blocking;
mod layers;
mod map;
mod paths;
