//! Standard output, standard error, progress lines and signals.

pub(super) mod output;
pub(super) mod progress;
pub(super) mod signals;
pub(super) mod stderr;
pub(super) mod systemd;
pub(super) mod wording;
