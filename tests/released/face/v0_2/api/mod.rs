//! Every documented item of 0.2.0's libraries, with all features, transcribed from rustdoc's JSON of commit f761a9e. This
//! code is only compiled: the macros turn each line into a use that fails to compile if the item has changed.
//!
//! `_` and `impl Sized` stand for a type that applications cannot name through `raftmap`'s documented API.

#![allow(dead_code, unused_imports, reason = "it is only compiled")]
#![allow(clippy::all, reason = "the signatures are those of the release")]

use super::super::signatures::{Plain, Serde, Shared, Unwinds};

mod map;
mod net;
mod storage;
