//! Every public call, and every command that takes `--dir`, only waits when the host of a shared map changes.
//!
//! The test runs in *rounds*. In each, a child process hosts a new map, and all *rows* of the tables make their call at once,
//! each on a thread or in a process of its own. A relay holds back the host's responses, and lets only a given number of them
//! through to each call. Then the host closes or is killed, a guest takes over, and each row checks its result. Over all
//! rounds, a call with several requests is thus interrupted at one request after the other.
//!
//! | module | its job |
//! |---|---|
//! | `calls`, `commands` | the tables |
//! | `callers` | what a row of `calls` is given |
//! | `relay` | stands between the host and its guests |
//! | `surface` | finds the calls and commands that lack a row |

mod callers;
mod calls;
mod commands;
pub(crate) mod relay;
mod surface;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use raftmap::Node;
use raftmap::blocking::Map;
use support::{eventually_blocking, pause_blocking};
use tokio::runtime::Runtime;

use self::callers::{Api, Phase, RunningRow, Stage};
use self::commands::RunningCommand;
use self::relay::Relay;
use crate::child::{child_dir, rerun_test_command};
use crate::shared_maps::{open, shared};

/// The rounds let a call have from none to one less than this many responses. A backup, the longest call, needs five.
const STEPS: u32 = 5;

/// The time in which a command may turn a response into its next request. If it is slower, the round interrupts it earlier.
const COMMAND_STEP_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HostEnd {
    Close,
    /// By SIGKILL.
    Kill,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    end: HostEnd,
    /// The API whose handle takes over. The handle of the other one stays a guest.
    heir: Api,
    /// The number of responses that each call gets from the first host.
    steps: u32,
}

/// A row whose call was in flight when a host ended: the row's name, that end, and whether the row's own handle took over.
type Interruption = (String, HostEnd, bool);

#[test]
fn every_call_and_command_only_waits_through_a_takeover() {
    if let Some(dir) = child_dir() {
        host_until_told_to_close(&dir);
    }

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut interrupted = BTreeSet::new();
    for end in [HostEnd::Close, HostEnd::Kill] {
        for heir in [Api::Async, Api::Blocking] {
            for steps in 0..STEPS {
                interrupted.extend(Round { end, heir, steps }.run(&runtime));
            }
        }
    }

    // A row that was not interrupted in each way has proved nothing. A command is never the heir here.
    let calls = calls::rows().into_iter().flat_map(|row| [(row.title(), false), (row.title(), true)]);
    let commands = commands::ROWS.iter().map(|row| (row.line.to_owned(), false));
    for (row, takes_over) in calls.chain(commands) {
        for end in [HostEnd::Close, HostEnd::Kill] {
            let wanted = (row.clone(), end, takes_over);
            assert!(interrupted.contains(&wanted), "never in flight: {wanted:?}");
        }
    }
}

/// The part of the child process.
fn host_until_told_to_close(dir: &Path) -> ! {
    let map = open(dir);
    println!("hosting");
    std::io::stdin().lines().next();
    map.close().unwrap();
    std::process::exit(0)
}

fn start_host(dir: &Path) -> Child {
    let mut host = rerun_test_command(dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(host.stdout.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().ends_with("hosting")));
    host
}

impl Round {
    /// Takes all rows through one takeover, and returns those that it has interrupted.
    fn run(self, runtime: &Runtime) -> Vec<Interruption> {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("map");
        let host = start_host(&dir);

        // This guest connects before the relay is in place, so nothing holds up its calls.
        let witness = Map::open_with(&dir, shared().guest()).unwrap();
        callers::store_fixed_pairs(&witness);
        let relay = Relay::start(&dir, runtime.handle());
        let options = |api| if api == self.heir { shared() } else { shared().guest() };
        let node = runtime.block_on(Node::open_with(&dir, options(Api::Async))).unwrap();
        let map = Map::open_with(&dir, options(Api::Blocking)).unwrap();
        let stage = Arc::new(Stage::new(&dir, runtime.handle(), node, map));

        let rows =
            Vec::from_iter(calls::rows().into_iter().enumerate().map(|(at, row)| stage.start(at, row)));
        wait_for_rows(&rows, "the preparations", |row| row.phase() != Phase::Preparing);
        relay.hold_responses();
        let step = || {
            // Once the host has answered the witness, it has most likely answered the rows' earlier requests too.
            witness.put("step", "").unwrap();
            relay.pass_held_responses();
            pause_blocking(COMMAND_STEP_PAUSE);
        };

        // A command needs more responses than a call, because it opens the map first. So it gets a lead in half of the rounds.
        let mut commands = commands::start_all(&dir, &witness, &relay);
        let lead = if self.heir == Api::Blocking { STEPS } else { 0 };
        (0..lead).for_each(|_| step());
        stage.begin_calls();
        wait_for_rows(&rows, "the calls", RunningRow::waits_or_has_returned);
        for _ in 0..self.steps {
            step();
            wait_for_rows(&rows, "the next requests", RunningRow::waits_or_has_returned);
        }
        witness.put("step", "").unwrap();

        // The guests learn of the host's end only from the relay, so whatever has not returned by now is in flight.
        self.end_host(host);
        let interrupted = self.interruptions(&rows, &mut commands);

        // The last responses of a host that closes, such as its refusals, may or may not arrive.
        relay.end(self.end == HostEnd::Close && self.steps > STEPS / 2);
        wait_for_rows(&rows, "the results", RunningRow::has_ended);
        let failures = Vec::from_iter(rows.into_iter().filter_map(RunningRow::title_if_failed));
        assert!(failures.is_empty(), "{self:?}: these rows have failed: {failures:#?}");
        for command in commands {
            command.check(&witness, &format!("{self:?}"));
        }

        witness.close().unwrap();
        Arc::into_inner(stage).unwrap().close();
        interrupted
    }

    fn end_host(self, mut host: Child) {
        match self.end {
            HostEnd::Close => host.stdin.as_mut().unwrap().write_all(b"close\n").unwrap(),
            HostEnd::Kill => host.kill().unwrap(),
        }
        let status = eventually_blocking("the end of the host", || host.try_wait().unwrap());
        assert_eq!(status.success(), self.end == HostEnd::Close);
    }

    fn interruptions(self, rows: &[RunningRow], commands: &mut [RunningCommand]) -> Vec<Interruption> {
        let calling = rows.iter().filter(|row| row.phase() == Phase::Calling);
        let calls = calling.map(|running| (running.row.title(), self.end, running.row.api == self.heir));
        let running = commands.iter_mut().filter_map(RunningCommand::line_if_running);
        calls.chain(running.map(|line| (line.to_owned(), self.end, false))).collect()
    }
}

/// Waits until each row has come far enough, or has failed. A wait in vain names the rows that have not.
fn wait_for_rows(rows: &[RunningRow], description: &str, is_far_enough: impl Fn(&RunningRow) -> bool) {
    eventually_blocking(description, || {
        let behind = rows.iter().filter(|row| !row.has_ended() && !is_far_enough(row));
        let behind = Vec::from_iter(behind.map(|running| running.row.title()));
        if behind.is_empty() { Ok(()) } else { Err(behind) }
    });
}
