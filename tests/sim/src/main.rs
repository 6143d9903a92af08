//! The simulator's command line: soak runs, replaying a seed, shrinking a failing seed, and measuring the simulator's speed.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command prints")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use raftmap_sim::features::{Feature, Features};
use raftmap_sim::history::{RecordedCall, json_lines};
use raftmap_sim::reduction::{Reduction, parse_comma_separated};
use raftmap_sim::setup::{PlantedBug, Setup};
use raftmap_sim::shrink::Shrinker;
use raftmap_sim::world::World;
use raftmap_sim::{soak, speed};

#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
raftmap-sim soak --tally FILE [--hours H] [--from SEED] [--with FEATURE,...] [--threads N]
    worlds of random seeds, added to the tally in FILE; 1 hour, from where seeds have every feature, on 2 threads;
    only worlds that have every given feature, such as tables,operator
raftmap-sim replay --seed N [--without KIND,...] [--skip NUMBER,...]
                   [--nodes N] [--clients N] [--keys N] [--until MS] [--sabotage NAME] [--history FILE]
    the world of one seed, all of it or with less in it; FILE has what clients saw, for `raftmap check`
raftmap-sim shrink --seed N [as replay, without a history]
    leaves out more and more, as long as it fails for the same reason
raftmap-sim speed [--seed N] [--hours H]
    simulated hours per CPU-hour, of a quiet cluster of three at 200 writes a second";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    run(&args).unwrap_or_else(|wrong| {
        eprintln!("{wrong}\n\n{USAGE}");
        ExitCode::from(2)
    })
}

fn run(args: &[String]) -> Result<ExitCode, String> {
    let (command, args) = args.split_first().ok_or("a subcommand is missing")?;
    let mut options = Flags::new(args)?;
    match command.as_str() {
        "soak" => soak_command(options),
        "replay" => {
            let (history, setup) = (options.take_text("--history"), setup_from_flags(&mut options)?);
            options.reject_unused()?;
            replay_command(setup, history)
        }
        "shrink" => Ok(shrink_command(
            setup_from_flags(&mut options).and_then(|setup| options.reject_unused().map(|()| setup))?,
        )),
        "speed" => {
            let (seed, hours) = (options.take_number("--seed")?.unwrap_or(1), options.take_hours(0.05)?);
            options.reject_unused()?;
            speed::measure(seed, hours).print();
            Ok(ExitCode::SUCCESS)
        }
        other => Err(format!("there is no command {other:?}")),
    }
}

fn soak_command(mut options: Flags<'_>) -> Result<ExitCode, String> {
    let file = PathBuf::from(options.take_text("--tally").ok_or("a run needs --tally FILE")?);
    let first_with_all = Feature::all().into_iter().map(Feature::first_seed).max().unwrap_or(0);
    let from = options.take_number("--from")?.unwrap_or(first_with_all);
    let wanted = match options.take_text("--with") {
        Some(names) => names.parse()?,
        None => Features::default(),
    };
    let threads = options.take_number("--threads")?.unwrap_or(2);
    let hours = options.take_hours(1.0)?;
    options.reject_unused()?;
    // Failures go into the tally, so the default hook's panic messages are silenced.
    std::panic::set_hook(Box::new(|_| ()));
    let tally = soak::run(&file, from, wanted, hours, threads)?;
    tally.print();
    let red = tally.failure_reasons();
    red.iter().for_each(|why| println!("RED: {why}"));
    Ok(if red.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn replay_command(setup: Setup, history: Option<&str>) -> Result<ExitCode, String> {
    let cannot = |error| format!("{}: {error}", history.unwrap_or_default());
    let file = history.map(File::create_new).transpose().map_err(cannot)?;
    let mut world = World::new(setup);
    let lived = world.try_run_to_end();
    file.map(|file| write_history(file, &world.history)).transpose().map_err(cannot)?;
    Ok(match lived {
        Ok(report) => {
            println!("{report:#?}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("{}{}", failure.diagnostics, failure.message);
            ExitCode::FAILURE
        }
    })
}

fn write_history(file: File, calls: &[RecordedCall]) -> io::Result<()> {
    let mut file = BufWriter::new(file);
    json_lines(calls).try_for_each(|line| writeln!(file, "{line}"))?;
    file.flush()
}

fn shrink_command(setup: Setup) -> ExitCode {
    std::panic::set_hook(Box::new(|_| ()));
    match Shrinker::run(setup) {
        Some(shrunk) => {
            shrunk.print();
            ExitCode::FAILURE
        }
        None => {
            println!("it does not fail");
            ExitCode::SUCCESS
        }
    }
}

/// The setup of `--seed`, reduced by the other flags.
fn setup_from_flags(options: &mut Flags<'_>) -> Result<Setup, String> {
    let seed = options.take_number("--seed")?.ok_or("which --seed?")?;
    let reduction = Reduction {
        disabled_kinds: options.take_list("--without")?,
        skipped_faults: options.take_list("--skip")?,
        nodes: options.take_number("--nodes")?,
        clients: options.take_number("--clients")?,
        keys: options.take_number("--keys")?,
        until_ms: options.take_number("--until")?,
    };
    let mut setup = reduction.apply_to(Setup::draw(seed));
    if let Some(name) = options.take_text("--sabotage") {
        let named = PlantedBug::ALL.into_iter().find(|planted_bug| format!("{planted_bug:?}") == name);
        setup.planted_bug = Some(named.ok_or_else(|| format!("--sabotage is one of {:?}", PlantedBug::ALL))?);
    }
    Ok(setup)
}

/// The arguments after the subcommand: pairs of a name and a value, in any order.
struct Flags<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Flags<'a> {
    fn new(args: &'a [String]) -> Result<Self, String> {
        let pair = |pair: &'a [String]| match pair {
            [name, value] if name.starts_with("--") => Ok((name.as_str(), value.as_str())),
            _ => Err(format!("{pair:?} is not an option and its value")),
        };
        args.chunks(2).map(pair).collect::<Result<_, _>>().map(Self)
    }

    fn take_text(&mut self, name: &str) -> Option<&'a str> {
        let at = self.0.iter().position(|(given, _)| *given == name)?;
        Some(self.0.remove(at).1)
    }

    /// The option's number, if it is given.
    fn take_number<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, String> {
        let wrong = |text| format!("{name} is a number, not {text:?}");
        self.take_text(name).map(|text| text.parse().map_err(|_| wrong(text))).transpose()
    }

    /// The option's comma-separated items; empty if it is not given.
    fn take_list<T: FromStr + Ord>(&mut self, name: &str) -> Result<BTreeSet<T>, String> {
        let Some(text) = self.take_text(name) else { return Ok(BTreeSet::new()) };
        parse_comma_separated(text).ok_or_else(|| format!("{name} is a list with commas, not {text:?}"))
    }

    fn take_hours(&mut self, usual: f64) -> Result<Duration, String> {
        let hours: f64 = self.take_number("--hours")?.unwrap_or(usual);
        Duration::try_from_secs_f64(hours * 3_600.0).map_err(|error| format!("--hours {hours}: {error}"))
    }

    fn reject_unused(self) -> Result<(), String> {
        match self.0.first() {
            None => Ok(()),
            Some((name, _)) => Err(format!("there is no option {name} here")),
        }
    }
}
