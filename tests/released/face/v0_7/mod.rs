//! A program written against the public API of 0.7.0 (commit 7f654520). Nothing here may be changed for a change elsewhere:
//! that change would break applications too. `python/test_v0_7.py` is its twin in Python.
//!
//! | file      | its job                                             |
//! |-----------|-----------------------------------------------------|
//! | `api`     | the new paths, signatures, fields and variants      |
//! | `calls`   | what the library's new calls do, and the new status |
//! | `command` | the command's new flag                              |

mod api;
mod calls;
mod command;

use super::{commands, fixtures, json};
