//! A running node: the threads, sockets and files around a [replica](crate::replica).
//!
//! The replica makes every decision. This module recovers it from a data directory, feeds it its inputs, and carries out
//! what it asks for.
//!
//! ```text
//! clients ── serve ──┐                     ┌── log threads ── log writer ── disk
//!                    ├── inbox ── replica ─┼── peers ── other members
//! members ── peers ──┘    (one task)       └── jobs (snapshots, digests, tables)
//! ```
//!
//! One task owns the replica, and all its inputs arrive through one queue, the *inbox*. Every queue has a bound, and defines
//! what happens when it is full.
//!
//! | module | its job |
//! |---|---|
//! | `config`, `options`, `open_options` | the settings of a member, and of a private map |
//! | `kind` | whether a node is a member or a private map, and what follows from that |
//! | [`start`] | checks the options, recovers the directory, and starts the threads |
//! | `running` | `RunningNode`, which owns those threads |
//! | [`io`] | the threads, connections and files |
//! | `shutdown` | ends the threads in order |
//! | `directory_use`, `member_note` | tell what runs in a directory, for the advice in an error |

pub(crate) mod config;
pub(crate) mod directory_use;
pub(crate) mod error;
pub mod io;
pub(crate) mod kind;
mod member_note;
pub(crate) mod open_options;
pub(crate) mod options;
pub(crate) mod running;
mod shutdown;
pub mod start;

pub use self::directory_use::{DirectoryUse, MemberUse};
pub use self::error::{OptionsError, StartError};
pub use self::member_note::MemberNote;
pub use self::open_options::OpenOptions;
pub use self::options::{NodeOptions, Repair};
