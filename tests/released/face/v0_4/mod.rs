//! A program written against the public API of 0.4.0 (commit aaeb39ba). Nothing here may be changed for a change elsewhere:
//! that change would break applications too.
//!
//! | file         | its job                                                                       |
//! |--------------|-------------------------------------------------------------------------------|
//! | `api`        | every new path, signature, field, variant and trait implementation            |
//! | `calls`      | what the library's new calls do                                               |
//! | `command`    | the new flags, exit codes, JSON fields and input formats                      |
//! | `monitoring` | the metrics, the status of members with tables, and the service manager       |
//! | `redis`      | `cjson` in scripts; 0.4.0 added no Redis command                              |
//! | `torture`    | the new JSON of `torture` and `demo`; it is part of the target `upgrades`     |

mod api;
mod calls;
mod command;
mod monitoring;
mod redis;

use super::{commands, fixtures, http, json, resp};
