//! What a process of a shared map does while it has no host: whether it tries to become one, what its open may do, and how long
//! its calls wait.
//!
//! ```text
//! try the directory's lock ── got it ── open ── host until the close
//!    │ held, or the open failed
//! connect ── welcomed ── guest until the connection ends, and then from the top
//!    │ nobody listens
//! pause, and then from the top
//! ```
//! Only the pauses count as time. So the wait for a slow recovery has no limit, and neither has that for a stopped host.

use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// The pause once calls fail.
const OVERDUE_PAUSE: Duration = Duration::from_millis(100);
/// However short `lock_timeout` is, the moment between two hosts must not fail a call.
const TAKEOVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a process leaves the directory to the others after its first failed takeover. It doubles with each further one.
const FIRST_ABSTENTION: Duration = Duration::from_millis(250);
const ABSTENTION_MAX: Duration = Duration::from_secs(60);

/// What the open of a new host may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    /// Whether it creates a map if there is none.
    pub creates: bool,
    /// Whether it removes the sessions and leases of earlier runs, and compacts a wasteful directory.
    pub cleans_up: bool,
}

/// What follows when no host was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vacancy {
    /// Try again after this time. Calls wait.
    Pause(Duration),
    /// The same, but calls fail.
    Overdue(Duration),
    /// The process's open fails.
    GiveUp,
}

/// One process's search for a host.
#[derive(Debug)]
pub struct Succession {
    may_host: bool,
    timeout: Duration,
    /// The process was a guest before, so it may have a session and leases.
    has_joined: bool,
    /// The sum of the pauses since the last welcome.
    paused: Duration,
    /// The pauses that are left until the next try of the lock.
    abstains_for: Duration,
    next_abstention: Duration,
}

impl Succession {
    /// `timeout` is the option `lock_timeout`.
    pub fn new(may_host: bool, timeout: Duration) -> Self {
        Self {
            may_host,
            timeout,
            has_joined: false,
            paused: Duration::ZERO,
            abstains_for: Duration::ZERO,
            next_abstention: FIRST_ABSTENTION,
        }
    }

    /// Whether the process's open has returned.
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Whether the process tries the directory's lock before it connects.
    pub fn tries_lock(&self) -> bool {
        self.may_host && self.abstains_for.is_zero()
    }

    /// The process has the directory's lock. `is_alone`: nobody else holds `LOCK`.
    pub fn opening(&self, is_alone: bool) -> Opening {
        Opening { creates: !self.has_joined, cleans_up: is_alone && !self.has_joined }
    }

    /// A takeover has failed, and the directory is released. Another process may have more memory or descriptors.
    pub fn on_takeover_failed(&mut self) {
        self.abstains_for = self.next_abstention;
        self.next_abstention = (self.next_abstention * 2).min(ABSTENTION_MAX);
    }

    /// A host has welcomed the process.
    pub fn on_welcome(&mut self) {
        *self = Self { has_joined: true, ..Self::new(self.may_host, self.timeout.max(TAKEOVER_TIMEOUT_MIN)) };
    }

    /// The process has not got the lock, and nobody has welcomed it.
    pub fn on_no_host(&mut self) -> Vacancy {
        let is_overdue = self.paused >= self.timeout;
        let pause = if is_overdue { OVERDUE_PAUSE } else { (self.paused / 4).clamp(FIRST_PAUSE, PAUSE_MAX) };
        self.paused = self.paused.saturating_add(pause);
        self.abstains_for = self.abstains_for.saturating_sub(pause);
        match is_overdue {
            false => Vacancy::Pause(pause),
            true if self.has_joined => Vacancy::Overdue(pause),
            true => Vacancy::GiveUp,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time until something else than a plain pause follows, and what that is.
    fn wait_out(succession: &mut Succession) -> (Duration, Vacancy) {
        let mut paused = Duration::ZERO;
        loop {
            match succession.on_no_host() {
                Vacancy::Pause(pause) => paused += pause,
                end => return (paused, end),
            }
        }
    }

    #[test]
    fn only_a_first_open_that_is_alone_cleans_up() {
        let mut succession = Succession::new(true, Duration::ZERO);
        assert_eq!(succession.opening(true), Opening { creates: true, cleans_up: true });
        assert_eq!(succession.opening(false), Opening { creates: true, cleans_up: false });
        succession.on_welcome();
        assert_eq!(succession.opening(true), Opening { creates: false, cleans_up: false });
    }

    #[test]
    fn a_timeout_of_zero_fails_an_open_at_once_but_no_call_during_a_takeover() {
        let mut succession = Succession::new(false, Duration::ZERO);
        assert_eq!(wait_out(&mut succession), (Duration::ZERO, Vacancy::GiveUp));
        succession.on_welcome();
        let (paused, end) = wait_out(&mut succession);
        assert!(paused >= TAKEOVER_TIMEOUT_MIN);
        assert_eq!(end, Vacancy::Overdue(OVERDUE_PAUSE));
    }

    #[test]
    fn failed_takeovers_grow_rarer_until_a_host_is_found() {
        let mut succession = Succession::new(true, Duration::from_secs(10));
        succession.on_welcome();
        let mut tries = 0;
        for _ in 0..2_000 {
            if succession.tries_lock() {
                tries += 1;
                succession.on_takeover_failed();
            }
            succession.on_no_host();
        }
        assert_eq!(tries, 9);
        succession.on_welcome();
        assert!(succession.tries_lock());
    }
}
