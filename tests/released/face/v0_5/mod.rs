//! A program written against the public API of 0.5.0 (commit da24bd95). Nothing here may be changed for a change elsewhere:
//! that change would break applications too.
//!
//! | file         | its job                                                                  |
//! |--------------|--------------------------------------------------------------------------|
//! | `api`        | every new path, signature, field, variant and trait implementation       |
//! | `calls`      | what the library's new calls do                                          |
//! | `command`    | the new flags, exit codes, JSON fields and input formats                 |
//! | `monitoring` | the new counters and fields of the status; 0.5.0 added no metric         |
//! | `redis`      | the random numbers of scripts; 0.5.0 added no Redis command              |
//! | `torture`    | the new flags and JSON of `torture`; it is part of the target `upgrades` |

mod api;
mod calls;
mod command;
mod monitoring;
mod redis;

use super::{commands, fixtures, http, json, resp};
