//! The subcommands of `raftmap`.
//!
//! Each module declares the arguments of a subcommand as a clap struct or enum, whose doc comments are the `--help`
//! text, and has a `run` function that `cli::dispatch` calls. `calls` holds all the subcommands that make a single call
//! on the map, such as `put` and `get`.
//!
//! A subcommand prints its result on stdout, as text or with `--json` as JSON, and prints notes and progress on stderr.
//! It returns an exit code, or a `CliFailure` that the caller prints.

pub(super) mod backup;
pub(super) mod bench;
pub(super) mod calls;
pub(super) mod cert;
pub(super) mod check;
pub(super) mod completions;
pub(super) mod export;
pub(super) mod import;
pub(super) mod init;
pub(super) mod lock;
pub(super) mod log;
pub(super) mod man;
pub(super) mod mapreduce;
pub(super) mod member;
pub(super) mod quota;
pub(super) mod restore;
pub(super) mod scan;
pub(super) mod serve;
pub(super) mod status;
pub(super) mod transact;
pub(super) mod watch;
