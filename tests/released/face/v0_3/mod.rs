//! A program written against the public API of 0.3.0 (commit c817ea6e). Nothing here may be changed for a change elsewhere:
//! that change would break applications too.
//!
//! | file      | its job                                                                          |
//! |-----------|----------------------------------------------------------------------------------|
//! | `api`     | every new path, signature, field, variant and trait implementation               |
//! | `calls`   | what the library's new calls do                                                  |
//! | `flags`   | every new subcommand, flag and variable                                          |
//! | `command` | the subcommands' new exit codes, JSON fields and input formats                   |
//! | `http`    | the paths of the HTTP listener, the metrics, and the JSON log                    |
//! | `redis`   | every new Redis command, and what a script can use                               |
//!
//! `v0_2/torture.rs` also holds the fields that `raftmap torture` gained.

mod api;
mod calls;
mod command;
mod flags;
mod http;
mod redis;

use super::{commands, fixtures, json, resp};
