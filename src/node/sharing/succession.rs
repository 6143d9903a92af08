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
//! The timeout counts the pauses, and each wait for a takeover once that has failed. So a slow recovery is waited for without a
//! limit, but a series of recoveries that fail is not.

use std::time::Duration;

use raftmap_storage::os::LOCK_WAIT_MIN;

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// The pause once calls fail.
const OVERDUE_PAUSE: Duration = Duration::from_millis(100);
/// However short `lock_timeout` is, the moment between two hosts must not fail a call.
const TAKEOVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a process leaves the directory to the others after its first failed takeover. It doubles with each further one.
const FIRST_ABSTENTION: Duration = Duration::from_millis(250);
const ABSTENTION_MAX: Duration = Duration::from_secs(60);

/// How long a command leaves the directory to the programs after it has lost a host, or given way itself.
const COMMAND_ABSTENTION: Duration = Duration::from_millis(500);
/// The time that is left after the first failed takeover that has used up the timeout. One slow host that is killed during its
/// recovery must not fail the calls that the next one would serve.
const LAST_CHANCE: Duration = Duration::from_millis(250);

/// What a process does for a map without a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It hosts the map, and creates one if there is none.
    Heir,
    /// It runs the map only for itself, and only until a program wants it: see `stand_in`.
    StandIn,
    /// It needs a host for its open. If none follows that one, it reads the files by itself, and holds no lock.
    Reader,
    /// It waits.
    Guest,
}

impl Role {
    /// Whether the process may take the directory's locks, and write to its files.
    pub fn may_write_files(self) -> bool {
        match self {
            Self::Heir | Self::StandIn => true,
            Self::Reader | Self::Guest => false,
        }
    }
}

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
    role: Role,
    /// How long calls wait once the process has joined.
    takeover_timeout: Duration,
    /// The process was a guest before, so it may have a session and leases.
    has_joined: bool,
    /// The time until the open or the calls fail.
    time_left: Duration,
    has_last_chance: bool,
    /// The sum of the pauses since the last welcome.
    paused: Duration,
    /// The time that is left until the next try of the lock.
    abstains_for: Duration,
    next_abstention: Duration,
}

impl Succession {
    /// Without a host, the process's open fails after `open_timeout`, and its later calls after `takeover_timeout`.
    pub fn new(role: Role, open_timeout: Duration, takeover_timeout: Duration) -> Self {
        Self {
            role,
            takeover_timeout: takeover_timeout.max(TAKEOVER_TIMEOUT_MIN),
            has_joined: false,
            time_left: if role.may_write_files() { open_timeout.max(LOCK_WAIT_MIN) } else { open_timeout },
            has_last_chance: true,
            paused: Duration::ZERO,
            abstains_for: Duration::ZERO,
            next_abstention: FIRST_ABSTENTION,
        }
    }

    /// How long calls wait without a host.
    pub fn takeover_timeout(&self) -> Duration {
        self.takeover_timeout
    }

    /// Whether the process's open has returned.
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Whether the process tries to run the map itself before it connects.
    pub fn tries_lock(&self) -> bool {
        let may_run_map = self.role.may_write_files() || self.role == Role::Reader && self.has_joined;
        may_run_map && self.abstains_for.is_zero()
    }

    /// The process has the directory's lock. `is_alone`: nobody else holds `LOCK`.
    pub fn opening(&self, is_alone: bool) -> Opening {
        Opening {
            creates: self.role == Role::Heir && !self.has_joined,
            cleans_up: is_alone && !self.has_joined,
        }
    }

    /// A takeover has failed, and the directory is released. Another process may have more memory or descriptors.
    pub fn on_takeover_failed(&mut self) {
        self.abstains_for = self.next_abstention;
        self.next_abstention = (self.next_abstention * 2).min(ABSTENTION_MAX);
    }

    /// The process has spent `waited` on a takeover that has served nobody: its own, or one whose answer it awaited.
    pub fn on_wait_in_vain(&mut self, waited: Duration) {
        self.time_left = self.time_left.saturating_sub(waited);
        if self.has_last_chance && self.time_left < LAST_CHANCE {
            self.has_last_chance = false;
            self.time_left = LAST_CHANCE;
        }
    }

    /// A stand-in has released the directory for a program.
    pub fn on_gave_way(&mut self) {
        self.abstains_for = COMMAND_ABSTENTION;
    }

    /// A host has welcomed the process.
    pub fn on_welcome(&mut self) {
        let abstains_for = if self.role == Role::Heir { Duration::ZERO } else { COMMAND_ABSTENTION };
        let fresh = Self::new(self.role, self.takeover_timeout, self.takeover_timeout);
        *self = Self { has_joined: true, abstains_for, ..fresh };
    }

    /// The process has not got the lock, and nobody has welcomed it.
    pub fn on_no_host(&mut self) -> Vacancy {
        let is_overdue = self.time_left.is_zero();
        let pause = if is_overdue { OVERDUE_PAUSE } else { (self.paused / 4).clamp(FIRST_PAUSE, PAUSE_MAX) };

        self.paused = self.paused.saturating_add(pause);
        self.time_left = self.time_left.saturating_sub(pause);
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

    fn succession(role: Role, timeout: Duration) -> Succession {
        Succession::new(role, timeout, timeout)
    }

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
        let mut succession = succession(Role::Heir, Duration::ZERO);
        assert_eq!(succession.opening(true), Opening { creates: true, cleans_up: true });
        assert_eq!(succession.opening(false), Opening { creates: true, cleans_up: false });
        succession.on_welcome();
        assert_eq!(succession.opening(true), Opening { creates: false, cleans_up: false });
    }

    #[test]
    fn a_timeout_of_zero_fails_an_open_at_once_but_no_call_during_a_takeover() {
        let mut succession = succession(Role::Guest, Duration::ZERO);
        assert_eq!(wait_out(&mut succession), (Duration::ZERO, Vacancy::GiveUp));
        succession.on_welcome();
        let (paused, end) = wait_out(&mut succession);
        assert!(paused >= TAKEOVER_TIMEOUT_MIN);
        assert_eq!(end, Vacancy::Overdue(OVERDUE_PAUSE));
    }

    #[test]
    fn failed_takeovers_count_against_the_timeout_but_one_alone_fails_no_call() {
        let mut succession = succession(Role::Guest, Duration::from_secs(10));
        succession.on_welcome();
        succession.on_wait_in_vain(Duration::from_secs(60));
        assert!(matches!(succession.on_no_host(), Vacancy::Pause(_)));

        succession.on_wait_in_vain(Duration::from_secs(1));
        assert_eq!(succession.on_no_host(), Vacancy::Overdue(OVERDUE_PAUSE));
    }

    #[test]
    fn a_stand_in_creates_no_map_and_lets_programs_go_first() {
        let mut succession = succession(Role::StandIn, Duration::from_secs(5));
        assert!(succession.tries_lock());
        assert_eq!(succession.opening(true), Opening { creates: false, cleans_up: true });

        succession.on_welcome();
        while !succession.tries_lock() {
            assert!(matches!(succession.on_no_host(), Vacancy::Pause(_)));
        }
        assert!(succession.paused >= COMMAND_ABSTENTION);
    }

    #[test]
    fn failed_takeovers_grow_rarer_until_a_host_is_found() {
        let mut succession = succession(Role::Heir, Duration::from_secs(10));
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
