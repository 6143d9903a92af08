//! The command's contact with its surroundings: standard output, standard error, signals and the service manager.
//!
//! Results go to standard output through `output`. Messages and the log go to standard error through `stderr`, which
//! never blocks, and `progress` draws progress lines there. `wording` adapts the library's messages to the command
//! line. `signals` handles Unix signals, and `systemd` reports a node's state to systemd.

pub(super) mod output;
pub(super) mod progress;
pub(super) mod signals;
pub(super) mod stderr;
pub(super) mod systemd;
pub(super) mod wording;
