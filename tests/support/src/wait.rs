//! Waiting. `tests/tidy` keeps clocks and sleeps out of the suites, so this file has all the ways in which they wait.

use std::fmt::Debug;
use std::panic::Location;
use std::time::{Duration, Instant};

/// The time limit for every call and every wait. It only ends a test that would hang, and is no bound on the product's speed.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// [`DEADLINE`] as the value of `--timeout`.
pub const TIMEOUT: &str = "60s";

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one poll of [`eventually`]: `true`, `Some` or `Ok` ends the wait. The last `Err` is shown if the wait fails.
pub trait Observation {
    type Value;

    fn into_result(self) -> Result<Self::Value, String>;
}

impl Observation for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Debug> Observation for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| format!("last seen: {error:?}"))
    }
}

/// A wait in progress.
struct Wait<'a> {
    description: &'a str,
    caller: &'static Location<'static>,
    end: Instant,
}

impl<'a> Wait<'a> {
    #[track_caller]
    fn begin(description: &'a str) -> Self {
        Self { description, caller: Location::caller(), end: Instant::now() + DEADLINE }
    }

    /// Returns the observed value, or `None` if the caller should poll again. Panics instead of returning `None`
    /// after the deadline.
    fn value_or_check_deadline<O: Observation>(&self, observation: O) -> Option<O::Value> {
        let Self { description: what, caller, end } = self;
        let check = |seen: &String| {
            assert!(
                Instant::now() < *end,
                "{caller}: timed out after {DEADLINE:?} waiting for {what}\n{seen}"
            );
        };
        observation.into_result().inspect_err(check).ok()
    }
}

/// Polls until `description` has happened, and fails the test after [`DEADLINE`].
#[track_caller]
pub fn eventually<O: Observation>(
    description: &str,
    mut poll: impl AsyncFnMut() -> O,
) -> impl Future<Output = O::Value> {
    let wait = Wait::begin(description);
    async move {
        loop {
            if let Some(value) = wait.value_or_check_deadline(poll().await) {
                return value;
            }
            pause(POLL_INTERVAL).await;
        }
    }
}

/// [`eventually`] without async.
#[track_caller]
pub fn eventually_blocking<O: Observation>(description: &str, mut poll: impl FnMut() -> O) -> O::Value {
    let wait = Wait::begin(description);
    loop {
        if let Some(value) = wait.value_or_check_deadline(poll()) {
            return value;
        }
        pause_blocking(POLL_INTERVAL);
    }
}

/// Awaits a future that has no deadline of its own, and fails the test after [`DEADLINE`].
#[track_caller]
pub fn within_deadline<F: IntoFuture>(future: F) -> impl Future<Output = F::Output> {
    let caller = Location::caller();
    async move {
        let output = tokio::time::timeout(DEADLINE, future).await;
        output.unwrap_or_else(|_| panic!("{caller}: not finished after {DEADLINE:?}"))
    }
}

/// As [`within_deadline`], for a test that collects evidence before it fails.
pub async fn finishes_within_deadline(future: impl Future<Output = ()>) -> bool {
    tokio::time::timeout(DEADLINE, future).await.is_ok()
}

/// Fails the test if a future that must never finish in this situation does so within `window`. A slow machine passes this
/// too, so the test must first wait until the situation has arisen.
#[track_caller]
pub fn assert_stays_pending<F: IntoFuture>(window: Duration, future: F) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move { assert!(tokio::time::timeout(window, future).await.is_err(), "{caller}: it has finished") }
}

/// Lets at least `time` pass: to pace a load, to outlast a TTL, or to give a wrong behaviour its chance. It never stands for a
/// wait, so the test must still pass if nothing else makes progress meanwhile, or if the pause lasts many seconds.
pub async fn pause(time: Duration) {
    tokio::time::sleep(time).await;
}

/// [`pause`] without async.
pub fn pause_blocking(time: Duration) {
    std::thread::sleep(time);
}
