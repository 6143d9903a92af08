//! Decides whether a shared member that has stopped is started again, and after which pause.
//!
//! A restart mends some stops, such as that of a stale data directory, which the next start rebuilds from the other
//! members. That start may fail in turn while those have no leader. The pauses grow, so that a cause that lasts does not
//! fill the log or keep a disk busy.

use std::io;
use std::time::Duration;

use raftmap_storage::{OpenError, is_out_of_file_descriptors};

use crate::replica::stop::StopReason;
use crate::server::{NodeOptions, Repair, StartError};

/// The pause before the first restart.
const RESTART_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The limit up to which each further restart doubles the pause.
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a node must have run for its stop to count as a first one again.
pub(super) const HEALTHY_RUN: Duration = Duration::from_secs(60);

/// The growing pauses between the starts of one member.
#[derive(Debug)]
pub(super) struct RestartPauses {
    next: Duration,
}

impl RestartPauses {
    pub(super) fn new() -> Self {
        Self { next: RESTART_PAUSE_MIN }
    }

    /// Returns the pause after a node that has run for `ran_for` has stopped for `reason`, or `None` if the stop is final.
    pub(super) fn after_stop(&mut self, reason: &StopReason, ran_for: Duration) -> Option<Duration> {
        if ran_for >= HEALTHY_RUN {
            self.next = RESTART_PAUSE_MIN;
        }
        reason.is_restartable().then(|| self.take_pause())
    }

    /// Returns the pause after a start with `options` has failed with `error`, or `None` if no later start can succeed
    /// without an operator.
    pub(super) fn after_failed_start(
        &mut self,
        error: &StartError,
        options: &NodeOptions,
    ) -> Option<Duration> {
        let may_pass = match error {
            // The other members rebuild a damaged directory once they have a leader.
            StartError::Storage(OpenError::Damaged(_)) => {
                options.repair == Repair::Auto && options.lists_other_nodes()
            }
            _ if lacks_descriptors(error) => true,
            // The port may still be in use, or the certificates in the middle of a rotation.
            StartError::Network(_)
            | StartError::Identity(_)
            | StartError::Io { .. }
            | StartError::NoThread(_)
            | StartError::NotReady(_) => true,
            StartError::Storage(_)
            | StartError::Config(_)
            | StartError::Options(_)
            | StartError::WrongCertificate { .. }
            | StartError::OtherCluster { .. }
            | StartError::OutOfReach { .. }
            | StartError::NoRuntime
            | StartError::Fenced { .. }
            | StartError::Store(_)
            | StartError::Snapshot(_)
            | StartError::Bootstrap(_)
            | StartError::OtherTerms { .. }
            | StartError::NotAlone { .. }
            | StartError::Core(_)
            | StartError::Panicked(_)
            | StartError::ForeignFile { .. }
            | StartError::NoMap { .. }
            | StartError::Memory(_)
            | StartError::NoSpaceToMigrate { .. }
            | StartError::NoHost { .. }
            | StartError::EphemeralStorage { .. }
            | StartError::NotShared { .. } => false,
        };
        may_pass.then(|| self.take_pause())
    }

    fn take_pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(RESTART_PAUSE_MAX);
        pause
    }
}

/// Returns whether a final stop may be due to this process, as to its limits or its user, or to a fault that has passed.
/// Another process may then be able to run the member.
pub(super) fn may_spare_other_processes(reason: &StopReason) -> bool {
    matches!(reason, StopReason::Storage(_) | StopReason::Memory(_) | StopReason::CannotStart(_))
}

/// Returns whether `error` is due to a lack of file descriptors, which passes when the application closes some.
pub(super) fn lacks_descriptors(error: &StartError) -> bool {
    directory_error(error).is_some_and(is_out_of_file_descriptors)
}

/// Returns whether `error` shows that this process's user may not use the data directory.
pub(super) fn lacks_permission(error: &StartError) -> bool {
    directory_error(error).is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

fn directory_error(error: &StartError) -> Option<&io::Error> {
    match error {
        StartError::Storage(OpenError::Io { source, .. }) | StartError::Io { source, .. } => Some(source),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pauses_double_up_to_a_limit_and_begin_again_after_a_healthy_run() {
        let mut pauses = RestartPauses::new();
        let stale = StopReason::StaleDirectory("stale".into());
        let mut after = |ran_for| pauses.after_stop(&stale, ran_for).unwrap().as_millis();

        let series = [(); 11].map(|()| after(Duration::from_secs(1)));
        assert_eq!(series, [100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 30_000, 30_000]);
        assert_eq!(after(HEALTHY_RUN), 100);
    }

    #[test]
    fn what_needs_an_operator_is_not_started_again() {
        let mut pauses = RestartPauses::new();
        for reason in [StopReason::Storage("it".into()), StopReason::Removed("it".into())] {
            assert_eq!(pauses.after_stop(&reason, HEALTHY_RUN), None);
        }

        let options = NodeOptions::for_member("data", 1, [(1, "a:1"), (2, "b:1")], "secret").unwrap();
        let fenced = StartError::Fenced { path: "FENCED".into(), why: "it".into() };
        assert_eq!(pauses.after_failed_start(&fenced, &options), None);

        let failed_with = |code| {
            let source = io::Error::from_raw_os_error(code);
            StartError::Storage(OpenError::Io { op: "open", path: "data".into(), source })
        };
        let eio = 5;
        let emfile = 24;
        assert_eq!(pauses.after_failed_start(&failed_with(eio), &options), None);
        assert_eq!(pauses.after_failed_start(&failed_with(emfile), &options), Some(RESTART_PAUSE_MIN));
    }
}
