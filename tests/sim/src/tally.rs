//! The combined results of many worlds, in memory and as a text file from which a soak run resumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use crate::history;
use crate::marks;
use crate::world::{WorldFailure, WorldReport};

/// From this many counted worlds on, every coverage mark must have been reached. The rarest occurs once in about 5,000 worlds.
const WORLDS_FOR_FULL_COVERAGE: u64 = 40_000;

/// The totals of a run over many seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The next seed to run.
    pub next_seed: u64,
    /// The seeds that were started and have not ended.
    pub running_seeds: BTreeSet<u64>,
    /// The number of worlds that passed and were not vacuous.
    pub worlds: u64,
    /// The number of worlds with too few answered calls, or with an enabled fault that never took effect. Of the totals below,
    /// only `idle`, `cpu`, `features`, `never_triggered` and `builds` include them.
    pub vacuous: u64,
    /// The number of vacuous worlds with fewer than 50 answered calls.
    pub idle: u64,
    /// The total simulated time.
    pub time: Duration,
    /// The total CPU time.
    pub cpu: Duration,
    pub answered_calls: u64,
    pub events: u64,
    /// By feature: the number of worlds that ran with it, whatever their result.
    pub features: BTreeMap<String, u64>,
    pub checked: BTreeMap<String, u64>,
    pub faults: BTreeMap<String, u64>,
    /// By kind of fault: the number of worlds in which it was enabled and never took effect.
    pub never_triggered: BTreeMap<String, u64>,
    pub marks: BTreeMap<String, u64>,
    /// The number of worlds by the hash of the executable that ran them, so that results of several builds are not taken for
    /// one.
    pub builds: BTreeMap<String, u64>,
    /// The message and the features of each failed world, by seed.
    pub violations: BTreeMap<u64, String>,
}

impl Tally {
    /// Takes the next unused seed.
    pub fn begin_next_seed(&mut self) -> u64 {
        let seed = self.next_seed;
        self.next_seed += 1;
        self.running_seeds.insert(seed);
        seed
    }

    pub fn record_result(&mut self, seed: u64, ended: &Result<WorldReport, WorldFailure>, cpu: Duration) {
        self.running_seeds.remove(&seed);
        self.cpu += cpu;

        let features = match ended {
            Ok(report) => {
                self.add(report);
                report.features
            }
            Err(failure) => {
                self.violations.insert(seed, failure.summary());
                failure.features
            }
        };
        for name in features.names() {
            *self.features.entry(name).or_default() += 1;
        }
    }

    fn add(&mut self, report: &WorldReport) {
        let never = report.faults.iter().filter(|(_, count)| **count == 0).map(|(kind, _)| (kind.clone(), 1));
        add_counts(&mut self.never_triggered, &never.collect::<BTreeMap<String, u64>>());
        if !report.is_meaningful() {
            self.vacuous += 1;
            self.idle += u64::from(report.is_idle());
            return;
        }
        self.worlds += 1;
        self.time += report.time;
        self.answered_calls += report.answered_calls;
        self.events += report.events_handled;
        add_counts(&mut self.checked, &report.checked);
        add_counts(&mut self.faults, &report.faults);
        add_counts(&mut self.marks, &report.marks);
    }

    /// Counts one more world for the executable with the hash `build`.
    pub fn count_world_of_build(&mut self, build: &str) {
        *self.builds.entry(build.to_owned()).or_default() += 1;
    }

    /// The reasons why the run has failed; empty if it has passed.
    pub fn failure_reasons(&self) -> Vec<String> {
        let mut red = Vec::new();
        if !self.violations.is_empty() {
            red.push(format!("{} worlds failed", self.violations.len()));
        }
        if self.vacuous * 10 > self.worlds + self.vacuous {
            red.push(format!("{} of {} worlds show nothing", self.vacuous, self.worlds + self.vacuous));
        }
        red.extend(self.inconclusive_checks_error());
        let missed: Vec<_> = self.unreached_marks(marks::all()).collect();
        if self.worlds >= WORLDS_FOR_FULL_COVERAGE && !missed.is_empty() {
            red.push(format!("never met: {missed:?}"));
        }
        red
    }

    /// The coverage marks among `names` that no world has reached.
    pub fn unreached_marks(
        &self,
        names: impl Iterator<Item = &'static str>,
    ) -> impl Iterator<Item = &'static str> {
        names.filter(|name| !self.marks.contains_key(*name))
    }

    /// An error message if more than one in a thousand linearizability checks of a kind were inconclusive.
    pub fn inconclusive_checks_error(&self) -> Option<String> {
        let checks = history::checks_from_counts(|name| self.checked.get(name).copied().unwrap_or(0));
        checks.has_too_many_undecided().then(|| format!("too many checks came to no end: {checks:?}"))
    }

    /// Prints the summary of a run.
    pub fn print(&self) {
        let Self { worlds, vacuous, idle, time, cpu, answered_calls: done, events, .. } = self;
        let hours = |time: &Duration| time.as_secs_f64() / 3_600.0;
        println!("{worlds} worlds count, {vacuous} do not ({idle} of them hardly did anything)");
        println!(
            "{:.3} simulated hours in {:.4} CPU-hours, {done} calls answered, {events} events",
            hours(time),
            hours(cpu)
        );
        let tables = [
            ("worlds with", &self.features),
            ("checked by", &self.checked),
            ("fault", &self.faults),
            ("worlds without", &self.never_triggered),
            ("mark", &self.marks),
            ("worlds by build", &self.builds),
        ];
        for (title, counts) in tables {
            counts.iter().for_each(|(name, count)| println!("{count:>12} {title}: {name}"));
        }
        for name in self.unreached_marks(marks::all()) {
            println!("{:>12} mark: {name}", 0);
        }
        println!("{} violations", self.violations.len());
        for (seed, what) in &self.violations {
            println!("{what}\n    cargo sim shrink --seed {seed}");
        }
    }

    /// The tally in its file format: a name and its value on each line.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        let numbers = [
            ("next", self.next_seed),
            ("worlds", self.worlds),
            ("vacuous", self.vacuous),
            ("idle", self.idle),
            ("time_us", self.time.as_micros() as u64),
            ("cpu_us", self.cpu.as_micros() as u64),
            ("done", self.answered_calls),
            ("events", self.events),
        ];
        let mut line = |message: std::fmt::Arguments<'_>| text.extend([message.to_string(), "\n".into()]);
        numbers.iter().for_each(|(name, number)| line(format_args!("{name} {number}")));
        self.running_seeds.iter().for_each(|seed| line(format_args!("open {seed}")));
        let tables = [
            ("feature", &self.features),
            ("checked", &self.checked),
            ("fault", &self.faults),
            ("never", &self.never_triggered),
            ("mark", &self.marks),
            ("build", &self.builds),
        ];
        for (kind, counts) in tables {
            counts.iter().for_each(|(name, count)| line(format_args!("{kind} {count} {name}")));
        }
        self.violations.iter().for_each(|(seed, what)| line(format_args!("violation {seed} {what}")));
        text
    }

    /// Parses the output of [`Tally::to_text`].
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut tally = Self::default();
        for line in text.lines() {
            tally.parse_line(line).ok_or_else(|| format!("a tally has no line {line:?}"))?;
        }
        Ok(tally)
    }

    fn parse_line(&mut self, line: &str) -> Option<()> {
        let (name, rest) = line.split_once(' ')?;
        let (number, message) = rest.split_once(' ').unwrap_or((rest, ""));
        let number: u64 = number.parse().ok()?;
        match name {
            "next" => self.next_seed = number,
            "worlds" => self.worlds = number,
            "vacuous" => self.vacuous = number,
            "idle" => self.idle = number,
            "time_us" => self.time = Duration::from_micros(number),
            "cpu_us" => self.cpu = Duration::from_micros(number),
            "done" => self.answered_calls = number,
            "events" => self.events = number,
            "open" => {
                self.running_seeds.insert(number);
            }
            "feature" => {
                self.features.insert(message.to_owned(), number);
            }
            "checked" => {
                self.checked.insert(message.to_owned(), number);
            }
            "fault" => {
                self.faults.insert(message.to_owned(), number);
            }
            "never" => {
                self.never_triggered.insert(message.to_owned(), number);
            }
            "mark" => {
                self.marks.insert(message.to_owned(), number);
            }
            "build" => {
                self.builds.insert(message.to_owned(), number);
            }
            "violation" => drop(self.violations.insert(number, message.to_owned())),
            _ => return None,
        }
        Some(())
    }

    /// Loads the tally of an earlier run. If the file does not exist, returns a new tally that begins at seed `from`.
    pub fn load(file: &Path, from: u64) -> Result<Self, String> {
        match std::fs::read_to_string(file) {
            Ok(text) => Self::parse(&text).map_err(|error| format!("{}: {error}", file.display())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Ok(Self { next_seed: from, ..Self::default() })
            }
            Err(error) => Err(format!("{}: {error}", file.display())),
        }
    }

    /// Replaces the file atomically.
    pub fn save(&self, file: &Path) -> Result<(), String> {
        let fresh = file.with_extension("new");
        let saved = std::fs::write(&fresh, self.to_text()).and_then(|()| std::fs::rename(&fresh, file));
        saved.map_err(|error| format!("{}: {error}", file.display()))
    }
}

fn add_counts<K: AsRef<str>>(all: &mut BTreeMap<String, u64>, more: &BTreeMap<K, u64>) {
    for (name, count) in more {
        *all.entry(name.as_ref().to_owned()).or_default() += count;
    }
}
