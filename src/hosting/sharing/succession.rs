//! Decides what a process of a shared map does while it has no host. This module performs no I/O; `process` carries out
//! its decisions.
//!
//! When the [host](crate::hosting::sharing) exits, a guest *takes over*. Every process runs this loop:
//!
//! ```text
//! try the directory's lock ── got it ── open ── host until the close
//!    │ held, or the open failed
//! connect ── welcomed ── guest until the connection ends, and then from the top
//!    │ nobody listens
//! pause, and then from the top
//! ```
//!
//! A process has *joined* once a host has welcomed it. If the search for a host times out before that, the process's
//! open fails. If it times out later, the process's calls fail until a host is found.
//!
//! The timeout counts the pauses. It counts the time of a takeover only once that takeover has failed. So a slow
//! recovery is waited for without a limit, but a series of failing recoveries is not.
//!
//! A process may also *abstain*: it skips the lock for a while, to give other processes the chance to host.

use std::time::Duration;

use raftmap_storage::os::LOCK_WAIT_MIN;

/// The shortest pause between two attempts to find a host.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// Each pause is one part in this many of the time already spent pausing.
const PAUSE_GROWTH_DIVISOR: u32 = 4;

/// The longest pause between two attempts while calls still wait.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// The pause between two attempts after the timeout, when calls fail.
const OVERDUE_PAUSE: Duration = Duration::from_millis(100);

/// The shortest time for which calls wait for a host. However short the option `lock_timeout` is, the moment between
/// two hosts must not fail a call.
const TAKEOVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// How long a process abstains after its first failed takeover. The time doubles with each further failure.
const FIRST_ABSTENTION: Duration = Duration::from_millis(250);

/// The longest time for which a process abstains after a failed takeover.
const ABSTENTION_MAX: Duration = Duration::from_secs(60);

/// How long the `raftmap` command abstains after it has lost its host or has given way, so that programs go first.
const COMMAND_ABSTENTION: Duration = Duration::from_millis(500);

/// The time that is granted once more when a failed takeover has used up the timeout. If a slow host is killed during
/// its recovery, the calls that the next host would serve should not fail.
const LAST_CHANCE: Duration = Duration::from_millis(250);

/// What a process does when the map has no host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A program that becomes the host. It creates the map if there is none.
    Heir,
    /// The `raftmap` command when it writes. It runs the map only for itself, and only until a program wants the map:
    /// see `stand_in`.
    StandIn,
    /// The `raftmap` command when it reads. If its host exits and no other follows, it reads the files by itself, without
    /// a lock.
    Reader,
    /// A program's read-only open without `shared`, which has found a host. If that host exits and no other follows, it
    /// goes on like any read-only open.
    Visitor,
    /// A process that never runs the map, and waits for a host.
    Guest,
}

impl Role {
    /// Returns whether the process may take the directory's locks, and write to its files.
    pub fn may_write_files(self) -> bool {
        match self {
            Self::Heir | Self::StandIn => true,
            Self::Reader | Self::Visitor | Self::Guest => false,
        }
    }

    /// Returns whether the process reads the files by itself once it has lost its host.
    pub fn may_read_alone(self) -> bool {
        match self {
            Self::Reader | Self::Visitor => true,
            Self::Heir | Self::StandIn | Self::Guest => false,
        }
    }
}

/// What a new host may do while it opens the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opening {
    /// Whether the host creates the map if there is none.
    pub creates: bool,
    /// Whether the host removes the sessions and leases of earlier runs.
    pub cleans_up: bool,
}

/// What a process does after an attempt has found no host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vacancy {
    /// Try again after this time. Calls keep waiting.
    Pause(Duration),
    /// Try again after this time. The timeout has passed, so calls fail meanwhile.
    Overdue(Duration),
    /// Stop trying, and fail the process's open.
    GiveUp,
}

/// The state of one process's search for a host.
#[derive(Debug)]
pub struct Succession {
    role: Role,
    /// How long calls wait for a host, once the process has joined.
    takeover_timeout: Duration,
    /// Whether a host has ever welcomed the process. If so, the process may have a session and leases.
    has_joined: bool,
    /// The rest of the timeout, after which the open or the calls fail.
    time_left: Duration,
    /// Whether [`LAST_CHANCE`] can still be granted in this search.
    has_last_chance: bool,
    /// The sum of the pauses since a host last welcomed the process.
    paused: Duration,
    /// The time until the process tries the lock again. Zero if it does not abstain.
    abstains_for: Duration,
    /// How long the process will abstain if its next takeover fails.
    next_abstention: Duration,
}

impl Succession {
    /// Begins the search for a host. Without a host, the process's open fails after `open_timeout`, and its later calls
    /// fail after `takeover_timeout`.
    pub fn new(role: Role, open_timeout: Duration, takeover_timeout: Duration) -> Self {
        Self {
            role,
            takeover_timeout: takeover_timeout.max(TAKEOVER_TIMEOUT_MIN),
            has_joined: false,
            // A process that only inspects the directory holds its locks for a moment, which must not fail an open.
            time_left: if role.may_write_files() { open_timeout.max(LOCK_WAIT_MIN) } else { open_timeout },
            has_last_chance: true,
            paused: Duration::ZERO,
            abstains_for: Duration::ZERO,
            next_abstention: FIRST_ABSTENTION,
        }
    }

    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns how long calls wait while the map has no host.
    pub fn takeover_timeout(&self) -> Duration {
        self.takeover_timeout
    }

    /// Returns whether a host has ever welcomed the process, which completes its open.
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    /// Returns whether the process should try to run the map itself before it connects to a host.
    pub fn tries_lock(&self) -> bool {
        let may_run_map = self.role.may_write_files() || (self.role.may_read_alone() && self.has_joined);
        may_run_map && self.abstains_for.is_zero()
    }

    /// Returns what the process may do as the new host, now that it holds the directory's lock. `is_alone` is whether
    /// no other process holds the file `LOCK`, so that none can have a session or a lease.
    ///
    /// A process that has joined neither creates nor cleans up: its map existed, and it may have leases of its own.
    pub fn opening(&self, is_alone: bool) -> Opening {
        Opening {
            creates: self.role == Role::Heir && !self.has_joined,
            cleans_up: is_alone && !self.has_joined,
        }
    }

    /// Records that this process's takeover has failed, and that it has released the directory. The process then
    /// abstains, because another process may have more memory or file descriptors.
    pub fn on_takeover_failed(&mut self) {
        self.abstains_for = self.next_abstention;
        self.next_abstention = (self.next_abstention * 2).min(ABSTENTION_MAX);
    }

    /// Counts `waited` against the timeout. The process has spent that time on a takeover that failed: either its own,
    /// or that of a process whose answer it awaited.
    pub fn on_wait_in_vain(&mut self, waited: Duration) {
        self.time_left = self.time_left.saturating_sub(waited);

        if self.has_last_chance && self.time_left < LAST_CHANCE {
            self.has_last_chance = false;
            self.time_left = LAST_CHANCE;
        }
    }

    /// Records that this process's stand-in has released the directory for a program.
    pub fn on_gave_way(&mut self) {
        self.abstains_for = COMMAND_ABSTENTION;
    }

    /// Records that a host has welcomed the process, and resets the timeout and the pauses for the next search.
    pub fn on_welcome(&mut self) {
        // If this host exits, an heir tries the lock at once, and the command lets programs go first.
        let abstains_for = if self.role == Role::Heir { Duration::ZERO } else { COMMAND_ABSTENTION };
        let fresh = Self::new(self.role, self.takeover_timeout, self.takeover_timeout);
        *self = Self { has_joined: true, abstains_for, ..fresh };
    }

    /// Records that the process has neither got the lock nor been welcomed, and returns what it does next. The returned
    /// pause is counted at once.
    pub fn on_no_host(&mut self) -> Vacancy {
        let is_overdue = self.time_left.is_zero();
        let pause = if is_overdue {
            OVERDUE_PAUSE
        } else {
            (self.paused / PAUSE_GROWTH_DIVISOR).clamp(FIRST_PAUSE, PAUSE_MAX)
        };

        self.paused = self.paused.saturating_add(pause);
        self.time_left = self.time_left.saturating_sub(pause);
        self.abstains_for = self.abstains_for.saturating_sub(pause);

        if !is_overdue {
            return Vacancy::Pause(pause);
        }
        if self.has_joined { Vacancy::Overdue(pause) } else { Vacancy::GiveUp }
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
