//! One run of a suite, with a bug or without, and its outcome.

use std::fs::File;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use crate::suites::{BuiltSuites, Suite};

/// The time limit of one run. A run that exceeds it has not detected the bug, because a hang identifies no defect.
/// The longest suite computes for several minutes, and `.ci/full` runs it at a low priority beside other tests.
const TIME_LIMIT: Duration = Duration::from_secs(3_600);

/// The outcome of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SuiteOutcome {
    Passed,
    /// An assertion failed.
    Failed {
        test: String,
        seed: Option<u64>,
        message: String,
    },
    /// An allocation failed, with this message.
    OutOfMemory {
        message: String,
    },
    /// The process died without a test failure, for an unknown reason.
    Died {
        status: String,
    },
    /// The process was killed at the time limit.
    Hung,
    /// The filter matched no test.
    NoTestRan,
}

impl SuiteOutcome {
    /// Whether this outcome detects a bug. An unreached coverage mark does not.
    pub(crate) fn detects_bug(&self) -> bool {
        match self {
            Self::Failed { message, .. } => !message.starts_with("never met: "),
            Self::OutOfMemory { .. } => true,
            Self::Died { .. } | Self::Passed | Self::Hung | Self::NoTestRan => false,
        }
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Passed => "green".into(),
            Self::Failed { test, seed, message } => {
                let seed = seed.map(|seed| format!(" at seed {seed}")).unwrap_or_default();
                format!("red in {test}{seed}: {message}")
            }
            Self::OutOfMemory { message } => format!("died: {message}"),
            Self::Died { status } => format!("died: {status}"),
            Self::Hung => format!("did not end within {TIME_LIMIT:?}"),
            Self::NoTestRan => "no test ran".into(),
        }
    }
}

/// Runs `suite` to its end or the time limit.
pub(crate) fn run(suites: &BuiltSuites, suite: &Suite, bug: Option<u32>) -> Result<SuiteOutcome, String> {
    let name = bug.map_or_else(|| suite.describe().replace(':', "_"), |bug| format!("bug_{bug}"));
    let log = suites.logs.join(format!("{name}.txt"));
    let failed = |error: std::io::Error| format!("{}: {error}", log.display());
    let out = File::create(&log).map_err(failed)?;
    let mut command = suites.command(suite)?;
    command.env_remove("RAFTMAP_BUG").stdout(out.try_clone().map_err(failed)?).stderr(out);
    if let Some(bug) = bug {
        command.env("RAFTMAP_BUG", bug.to_string());
    }
    let child = command.spawn().map_err(|error| format!("cannot run {}: {error}", suite.describe()))?;
    match wait_or_kill(child).map_err(failed)? {
        None => Ok(SuiteOutcome::Hung),
        Some(status) => classify_run(status, &log).map_err(failed),
    }
}

/// Waits for the child's exit. At the time limit, kills the child and returns `None`.
fn wait_or_kill(mut child: Child) -> std::io::Result<Option<ExitStatus>> {
    let until = Instant::now() + TIME_LIMIT;
    while Instant::now() < until {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    child.kill()?;
    child.wait().map(|_| None)
}

fn classify_run(status: ExitStatus, log: &Path) -> std::io::Result<SuiteOutcome> {
    let text = std::fs::read(log)?;
    let text = String::from_utf8_lossy(&text);
    if status.success() {
        return Ok(if text.contains("\nrunning 0 tests") {
            SuiteOutcome::NoTestRan
        } else {
            SuiteOutcome::Passed
        });
    }
    let died = || SuiteOutcome::Died { status: status.to_string() };
    Ok(parse_first_failure(&text).or_else(|| parse_out_of_memory(&text)).unwrap_or_else(died))
}

/// Finds the allocator's abort message.
fn parse_out_of_memory(text: &str) -> Option<SuiteOutcome> {
    let message = text.lines().find(|line| line.starts_with("memory allocation of "))?;
    Some(SuiteOutcome::OutOfMemory { message: message.into() })
}

/// The first failed test, its first panic message, and the seed that it names.
fn parse_first_failure(text: &str) -> Option<SuiteOutcome> {
    let failed = text.lines().find_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
    let section = format!("---- {} stdout ----", failed?);
    let reported = text.split_once(&section).map_or(text, |(_, reported)| reported);
    let mut lines = reported.lines().skip_while(|line| !line.contains("panicked at "));
    let place = lines.next().and_then(|line| line.split_once("panicked at ")).map_or("", |(_, place)| place);
    let message = lines.next().map_or(place, |message| if message.is_empty() { place } else { message });
    let test = failed?.trim_end_matches(" - should panic").into();
    Some(SuiteOutcome::Failed {
        test,
        seed: parse_seed(reported),
        message: message.chars().take(160).collect(),
    })
}

/// The number after the first `_SEED=` or `seed `.
fn parse_seed(reported: &str) -> Option<u64> {
    let behind = ["_SEED=", "seed "].iter().find_map(|word| reported.split_once(word))?.1;
    let digits: String = behind.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED_OUTPUT: &str = "\nrunning 2 tests\ntest a::fine ... ok\ntest a::b ... FAILED\n\nfailures:\n\n\
        ---- a::b stdout ----\n\nthread '<unnamed>' (7) panicked at tests/x.rs:3:4:\nentry 5 is lost\n\
        RAFTMAP_SEED=12 cargo test --test sim b\n\nfailures:\n    a::b\n";

    #[test]
    fn a_test_failure_is_parsed_from_the_test_output() {
        let expected =
            SuiteOutcome::Failed { test: "a::b".into(), seed: Some(12), message: "entry 5 is lost".into() };
        assert_eq!(parse_first_failure(FAILED_OUTPUT), Some(expected));
    }

    #[test]
    fn the_output_of_an_aborted_test_process_parses_as_no_test_failure() {
        assert_eq!(
            parse_first_failure("\nrunning 2 tests\nmemory allocation of 68719476736 bytes failed\n"),
            None
        );
    }
}
