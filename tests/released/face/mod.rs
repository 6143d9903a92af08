//! Programs that follow the user docs of the last release, and their helpers.

mod commands;
mod http;
mod json;
mod resp;
mod v0_9;

use super::{fixtures, operate};
