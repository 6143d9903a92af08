//! A program written against the public API of 0.2.0 (commit f761a9e). Nothing here may be changed for a change elsewhere:
//! that change would break applications too.
//!
//! | file      | its job                                                                          |
//! |-----------|----------------------------------------------------------------------------------|
//! | `api`     | every signature, field, variant and trait implementation                         |
//! | `calls`   | what the library's new calls do                                                  |
//! | `flags`   | every subcommand and flag                                                        |
//! | `command` | the subcommands' exit codes, JSON fields and environment variables               |
//! | `torture` | the same for `raftmap torture`, which is slow: part of the target `upgrades`     |
//! | `redis`   | every Redis command                                                              |

mod api;
mod calls;
mod command;
mod flags;
mod redis;

use super::{commands, fixtures, json, resp};
