//! The names of the worlds: which features a seed has.
//!
//! `TABLE` is the only place that reads a meaning into a seed's number. [`Setup::draw`] builds a world from the seed's
//! features, and draws everything else from the seed's random generators.
//!
//! An old seed keeps its world, because tests and known bugs name seeds. So a new feature is a variant of [`Feature`] and a row
//! that begins above all other rows.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::operator::Mistake;
use crate::rng::SimRng;
use crate::setup::Setup;

/// One thing that sets a world apart. Its name on the command line is the variant's, in lower case with hyphens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// An operator makes mistakes with volumes, command lines and commands.
    Operator,
    /// The operator restores on every machine, or runs trial restores.
    Restores,
    /// The operator's only mistakes are advertised addresses.
    WrongAddresses,
    /// Maps outgrow memory.
    Tables,
    /// Bits flip in the tables.
    DamagedTables,
    /// Tables meet `--no-lead`, and their jobs fail in an operator's world too.
    MixedTables,
    /// A script runs a map near its quota, on disks that only just hold the map.
    TightDisks,
    /// Reads of tables find blocks in a page cache, announce others, and share jobs, as on Linux.
    PageCache,
    /// Clients have many calls in flight, and pack them.
    Packs,
    /// Some members are started with `--no-lead`.
    NoLead,
    /// The log's segments begin small and grow, as in a private map.
    GrowingSegments,
    /// The log is compacted as soon as the map has halved.
    EarlyCompaction,
    /// The lock of the clients' recipes has two permits.
    Semaphore,
    /// Maps in tables have keys with TTLs. On tight disks, their values compress well, badly or unevenly.
    TtlsInTables,
    /// Most clients run in the process of a node, so their reads carry stamps.
    Stamps,
    /// On tight disks, other programs take the free space of all members, down to less than the map.
    CrowdedDisks,
    /// Tight disks show less free space than they have, as xfs does.
    HiddenSpace,
    /// On tight disks, other programs take any amount of any disk at any moment. The map may stay in memory.
    TakenDisks,
    /// A node that stays alone treats its tables as a private map does: it moves early, and keeps a resident copy.
    ResidentCopies,
    /// Clients that pack their writes pack their gets too.
    PackedGets,
    /// The nodes begin on the logs that a cluster of version 1 to 5 has left.
    OldLogs,
    /// Bits also flip in the tables of a node without other members, which nobody can repair.
    DamagedAlone,
    /// The clients that run recipes also push, take and end jobs.
    Workers,
}

/// A feature, the range of seeds in which it occurs, and which seeds of that range have it.
type Row = (Feature, RangeInclusive<u64>, fn(u64) -> bool);

const LAST: u64 = u64::MAX;

/// The distance between two seeds with crowded disks, which are consecutive points of a grid.
pub const CROWDED_SEED_STEP: u64 = 64;

/// A seed has a feature if any row of that feature says so.
#[rustfmt::skip]
const TABLE: &[Row] = &[
    (Feature::Operator,        0..=LAST,            has_operator),
    (Feature::WrongAddresses,  0..=LAST,            |seed| seed % 64 == 30),
    (Feature::Packs,           0..=LAST,            |seed| seed % 8 == 1),
    (Feature::NoLead,          0..=LAST,            |seed| seed % 16 == 1),
    (Feature::Semaphore,       0..=LAST,            |seed| seed % 5 == 0),
    (Feature::GrowingSegments, 0..=LAST,            |seed| seed % 7 == 4 || seed % 7 == 6 && prefers_growth(seed)),
    (Feature::EarlyCompaction, 0..=LAST,            |seed| seed % 7 == 4 || seed % 7 == 6 && !prefers_growth(seed)),
    (Feature::Restores,        1_601..=LAST,        |seed| seed % 16 == 12),
    (Feature::Tables,          1_601..=LAST,        |seed| seed % 8 == 3),
    (Feature::Tables,          1_601..=7_000_000,   |seed| matches!(seed % 64, 20 | 52 | 60)),
    (Feature::Tables,          200_001..=7_000_000, |seed| seed % 128 == 30),
    (Feature::MixedTables,     200_001..=LAST,      |_| true),
    (Feature::TightDisks,      300_001..=LAST,      |seed| seed % 32 == 27),
    (Feature::Tables,          7_000_001..=LAST,    |seed| has_operator(seed) && seed / 64 % 3 != 0),
    (Feature::DamagedTables,   7_000_001..=LAST,    |seed| has_operator(seed) && seed / 64 % 3 == 2),
    (Feature::TtlsInTables,    8_000_001..=LAST,    |_| true),
    (Feature::Stamps,          9_000_001..=LAST,    |_| true),
    (Feature::PageCache,       9_000_001..=LAST,    |seed| seed % 5 != 0),
    (Feature::CrowdedDisks,    10_000_001..=LAST,   |seed| seed % CROWDED_SEED_STEP == 27),
    (Feature::HiddenSpace,     410_000_000_001..=LAST, |seed| seed % 32 == 27),
    (Feature::TakenDisks,      420_000_000_001..=LAST, |seed| seed % 128 == 59),
    (Feature::ResidentCopies,  430_000_000_001..=LAST, |seed| seed % 3 != 0),
    (Feature::PackedGets,      430_000_000_001..=LAST, |_| true),
    (Feature::OldLogs,         440_000_000_001..=LAST, |seed| matches!(seed % 16, 2 | 3 | 9 | 10)),
    (Feature::DamagedAlone,    450_000_000_001..=LAST, |seed| seed % 8 == 3),
    (Feature::Workers,         460_000_000_001..=LAST, |_| true),
];

fn has_operator(seed: u64) -> bool {
    seed.is_multiple_of(4) || seed % 64 == 30
}

/// Whether a world with only one of the two features of the log's files has growing segments.
fn prefers_growth(seed: u64) -> bool {
    SimRng::new(seed, "files").pick(&[true, false])
}

/// A search for a combination of features gives up on a range after this many seeds. All remainders of [`TABLE`] together repeat
/// every 13,440 seeds.
const SEARCHED_SEEDS: u64 = 30_000;

impl Feature {
    /// Every feature, in the order of the enum.
    pub fn all() -> Vec<Self> {
        let mut all: Vec<Self> = TABLE.iter().map(|(feature, ..)| *feature).collect();
        all.sort_by_key(|feature| feature.bit());
        all.dedup();
        all
    }

    /// Whether the table gives this feature to `seed`.
    pub fn is_in(self, seed: u64) -> bool {
        TABLE.iter().any(|(feature, seeds, rule)| *feature == self && seeds.contains(&seed) && rule(seed))
    }

    /// The first seed that may have this feature.
    pub fn first_seed(self) -> u64 {
        let rows = TABLE.iter().filter(|(feature, ..)| *feature == self);
        rows.map(|(_, seeds, _)| *seeds.start()).min().expect("every feature has a row")
    }

    /// The name on the command line and in a tally, such as `tight-disks`.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if !letter.is_ascii_lowercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// A set of features. Its text is their names with commas, or `none`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// The features that the table gives to `seed`. [`Setup::features`] tells which features a drawn world has in the end.
    pub fn of(seed: u64) -> Self {
        let mut features = Self::default();
        for (feature, seeds, rule) in TABLE {
            if seeds.contains(&seed) && rule(seed) {
                features.set(*feature, true);
            }
        }
        features
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0 & feature.bit() != 0
    }

    pub fn names(self) -> Vec<String> {
        Feature::all().into_iter().filter(|feature| self.has(*feature)).map(Feature::name).collect()
    }

    fn set(&mut self, feature: Feature, is_present: bool) {
        if is_present {
            self.0 |= feature.bit();
        } else {
            self.0 &= !feature.bit();
        }
    }

    /// The next seed, from `first` on, whose world has all of these features. `None`: no such world exists.
    pub fn next_seed(self, first: u64) -> Option<u64> {
        // The rules change only where a row begins, so the search skips the rest of a range that has no such world.
        let mut starts: Vec<u64> = TABLE.iter().map(|(_, seeds, _)| first.max(*seeds.start())).collect();
        starts.sort_unstable();
        starts.dedup();

        let mut seeds = starts.into_iter().flat_map(|start| start..start.saturating_add(SEARCHED_SEEDS));
        seeds.find(|seed| Setup::draw(*seed).features().0 & self.0 == self.0)
    }
}

impl fmt::Display for Features {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return formatter.write_str("none");
        }
        formatter.write_str(&self.names().join(","))
    }
}

impl fmt::Debug for Features {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl FromStr for Features {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut features = Self::default();
        for name in text.split(',') {
            let Some(feature) = Feature::all().into_iter().find(|feature| feature.name() == name) else {
                return Err(format!("there is no feature {name:?}; the features are {}", Self(u64::MAX)));
            };
            features.set(feature, true);
        }
        Ok(features)
    }
}

/// The nth seed, counted from 0 and from the seed `first` on, whose features in the table are as `suits` asks.
pub fn nth_seed(first: u64, nth: u64, suits: impl Fn(Features) -> bool) -> u64 {
    (first..).filter(|seed| suits(Features::of(*seed))).nth(nth as usize).expect("seeds do not run out")
}

impl Setup {
    /// The features that this world has. They can differ from those of its seed: a world with tables also draws damage, packs
    /// and `--no-lead` at random, a single node has no use for `--no-lead`, and a test may change any part of a setup.
    pub fn features(&self) -> Features {
        let mut features = Features::of(self.seed);

        let mistakes = self.operator.as_ref().map_or(&[][..], |operator| &operator.mistakes);
        let restores = [Mistake::RestoreEverywhere, Mistake::TrialRestore];
        features.set(Feature::Operator, self.operator.is_some());
        features.set(Feature::Restores, mistakes.iter().any(|mistake| restores.contains(mistake)));
        features.set(Feature::WrongAddresses, mistakes.contains(&Mistake::Advertise));

        features.set(Feature::Tables, self.tables.is_some());
        features.set(Feature::DamagedTables, self.damages_tables());
        features.set(Feature::DamagedAlone, self.damages_sole_members());
        features.set(Feature::TightDisks, self.tight_disks.is_some());
        features.set(Feature::Packs, self.pack_delay.is_some());
        features.set(Feature::NoLead, self.no_lead_bits != 0);
        features.set(Feature::GrowingSegments, self.sizes.first_segment_bytes.is_some());
        features.set(Feature::EarlyCompaction, self.sizes.shrink_threshold_bytes == 0);
        features.set(Feature::ResidentCopies, self.keeps_resident_copies());
        features.set(Feature::OldLogs, self.old_logs.is_some());

        // These features only change a part that the world may lack.
        if self.tables.is_none() {
            features.set(Feature::PageCache, false);
            features.set(Feature::TtlsInTables, false);
        }
        if self.tables.is_none() || self.tight_disks.is_some() {
            features.set(Feature::MixedTables, false);
        }
        if !self.runs_recipes {
            features.set(Feature::Semaphore, false);
            features.set(Feature::Workers, false);
        }
        features
    }
}
