//! The subcommands. Each has its arguments, and one function that runs it.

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
