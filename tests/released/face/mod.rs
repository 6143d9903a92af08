//! One program for each release, written against its public API. A release's program holds what the earlier ones do not.

#[macro_use]
mod signatures;

mod commands;
mod http;
mod json;
mod resp;
mod v0_1;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;
mod v0_6;
mod v0_7;

use super::{fixtures, operate};
