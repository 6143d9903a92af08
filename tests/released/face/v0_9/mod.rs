//! Programs that follow the README, the manual and the examples of 0.9.0 (commit 05c8b44e). No call here may be changed for a change
//! elsewhere: that change would break applications too.
//!
//! | file         | its job                                                                      |
//! |--------------|------------------------------------------------------------------------------|
//! | `api`        | the library, by the names that those pages show                              |
//! | `flags`      | every subcommand, flag and variable of the help texts                        |
//! | `command`    | exit codes, JSON fields and input formats of the subcommands that use a node |
//! | `files`      | the same for those that use files and directories                            |
//! | `monitoring` | HTTP paths, metrics, and the messages to a service manager                   |
//! | `redis`      | every Redis command                                                          |
//! | `torture`    | the JSON of `torture` and `demo`, which are slow: part of the suite `upgrades` |

mod api;
mod command;
mod files;
mod flags;
mod monitoring;
mod redis;

use super::{commands, fixtures, http, json, resp};
