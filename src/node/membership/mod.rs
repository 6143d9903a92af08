//! Admission, bootstrap and join, without I/O.
//!
//! | file       | its job                                                |
//! |------------|--------------------------------------------------------|
//! | `id_entry` | the log entry that carries the cluster id at level 1   |
//! | `files`    | what a node records beside its log                     |

pub mod files;
pub mod id_entry;
