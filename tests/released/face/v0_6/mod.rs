//! A program written against the public API of 0.6.0 (commit 9ca3f3ab). Nothing here may be changed for a change elsewhere:
//! that change would break applications too. `python/test_v0_6.py` is its twin in Python.
//!
//! | file         | its job                                                   |
//! |--------------|-----------------------------------------------------------|
//! | `api`        | the new paths, signatures, fields, variants and traits    |
//! | `calls`      | what the library's new calls do                           |
//! | `monitoring` | the new fields of the status, and the new metric          |

mod api;
mod calls;
mod monitoring;

use super::{fixtures, http, json, resp};
