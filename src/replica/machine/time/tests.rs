//! Stories of a wrong clock, each with the true time by which log time ends up early or late.

use bytes::Bytes;
use raftmap_storage::types::NodeId;

use super::anchor::Anchor;
use super::anchors::{self, Anchors};
use super::baselines::{BASELINES_MAX, Baseline, Baselines, Gap};
use crate::kv::{Limits, LogTime, StateMachine};
use crate::raft::membership::configuration::MEMBERS_MAX;
use crate::wire::notes::{BootId, ClockReading};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;

/// The true time at the start of a story: 2040.
const START_MS: i64 = 70 * YEAR;
/// The error of a clock that shows 1970, or any time before it.
const UNSET: i64 = -100 * YEAR;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// Time passes while the map is open.
    Run(i64),
    /// The clock gets this error while the map is open.
    Set(i64),
    /// The map is closed for some time, and opened in the same boot under a clock with this error.
    Reopen(i64, i64),
    /// The machine is off for some time, and the map is opened under a clock with this error.
    Reboot(i64, i64),
    /// An entry sets a TTL.
    WriteTtl,
    /// The power is cut, and the machine is off for some time. The log has no entry since the last one that has set a
    /// TTL or stored the anchors.
    PowerCut(i64, i64),
}
use Event::*;

/// A machine with one map, which has TTLs. Its log has the latest log time unless the power is cut.
struct Machine {
    elapsed_ms: i64,
    error_ms: i64,
    boot: u8,
    booted_at_ms: i64,
    latest: LogTime,
    logged: LogTime,
    stored: Bytes,
    stores: u32,
    anchors: Option<Anchors>,
}

impl Machine {
    fn after(error_ms: i64, story: &[Event]) -> Self {
        let mut machine = Self {
            elapsed_ms: 0,
            error_ms,
            boot: 1,
            booted_at_ms: -MINUTE,
            latest: LogTime(0),
            logged: LogTime(0),
            stored: Bytes::new(),
            stores: 0,
            anchors: None,
        };
        machine.open();
        story.iter().for_each(|event| machine.live(*event));
        machine
    }

    fn reading(&self) -> ClockReading {
        let wall_ms = (START_MS + self.elapsed_ms + self.error_ms).max(0) as u64;
        ClockReading {
            boot: BootId([self.boot; 16]),
            wall_ms,
            uptime_ms: (self.elapsed_ms - self.booted_at_ms) as u64,
        }
    }

    fn open(&mut self) {
        self.anchors = Some(Anchors::load(&self.stored, NodeId(1), None, self.reading()));
        self.read_clocks();
    }

    fn read_clocks(&mut self) {
        let reading = self.reading();
        let anchors = self.anchors.as_mut().unwrap();
        self.latest = anchors.follow_alone(reading, self.latest);
        if anchors.is_store_due(true) {
            (self.stored, self.logged) = (anchors.encode(), self.latest);
            self.stores += 1;
            anchors.on_stored();
        }
    }

    fn live(&mut self, event: Event) {
        match event {
            Run(time_ms) => self.elapsed_ms += time_ms,
            Set(error_ms) => self.error_ms = error_ms,
            Reopen(time_ms, error_ms) => {
                (self.elapsed_ms, self.error_ms) = (self.elapsed_ms + time_ms, error_ms);
                self.open();
            }
            Reboot(time_ms, error_ms) => {
                self.boot += 1;
                self.booted_at_ms = self.elapsed_ms + time_ms - MINUTE;
                self.live(Reopen(time_ms, error_ms));
            }
            WriteTtl => {
                self.anchors.as_mut().unwrap().prepare_for_ttl();
                self.logged = self.latest;
            }
            PowerCut(time_ms, error_ms) => {
                self.latest = self.logged;
                self.live(Reboot(time_ms, error_ms));
            }
        }
        self.read_clocks();
    }

    /// By how much a TTL from the start of the story ends late.
    fn late_ms(&self) -> i64 {
        self.elapsed_ms - self.latest.0 as i64
    }
}

/// The map is created under a clock with the error `error_ms`. After `story`, its first TTLs end late by `late_ms`.
#[track_caller]
fn check(error_ms: i64, story: &[Event], late_ms: i64) {
    assert_eq!(Machine::after(error_ms, story).late_ms(), late_ms, "{story:?}");
}

#[test]
fn no_jump_of_the_clock_within_a_boot_moves_a_ttl() {
    let errors = [0, 3_000, -3_000, HOUR, -HOUR, 30 * YEAR, -10 * YEAR, UNSET];
    for (first, second, third) in
        errors.iter().flat_map(|a| errors.iter().flat_map(move |b| errors.map(|c| (*a, *b, c))))
    {
        check(
            first,
            &[Run(HOUR), Set(second), WriteTtl, Run(HOUR), Reopen(DAY, third), Run(HOUR), Set(0)],
            0,
        );
    }
}

#[test]
fn the_time_between_boots_counts_once_a_late_clock_is_corrected() {
    check(0, &[Run(DAY), Reboot(HOUR, 0)], 0);
    for late in [UNSET, -YEAR, -2 * HOUR] {
        check(0, &[Run(DAY), Reboot(HOUR, late), Run(MINUTE)], HOUR);
        check(0, &[Run(DAY), Reboot(HOUR, late), Run(MINUTE), Set(0)], 0);
        check(0, &[Run(DAY), Reboot(HOUR, late), Reopen(MINUTE, 0)], 0);
        check(0, &[Run(DAY), Reboot(HOUR, late), Reboot(HOUR, late), Reboot(HOUR, 0)], 0);
        check(0, &[Run(DAY), Set(late), WriteTtl, Run(HOUR), Reboot(HOUR, 0)], 0);
    }

    // The clock is corrected in steps, in one boot and over several.
    let steps = [UNSET, -9 * YEAR, -8 * YEAR, -7 * YEAR, -6 * YEAR, -YEAR, -2 * DAY, 0];
    check(0, &[&[Run(DAY), Reboot(HOUR, UNSET)], &steps.map(Set)[..]].concat(), 0);
    check(0, &[&[Run(DAY)], &steps.map(|error| Reboot(HOUR, error))[..]].concat(), 0);
}

#[test]
fn a_correction_ends_no_ttl_that_was_set_under_the_late_clock() {
    for late in [UNSET, -YEAR] {
        check(0, &[Run(DAY), Reboot(40 * DAY, late), WriteTtl, Set(0)], 40 * DAY);
        check(0, &[Run(DAY), Reboot(40 * DAY, late), WriteTtl, Set(0), Reboot(HOUR, 0)], 40 * DAY);
        check(0, &[Run(DAY), Reboot(40 * DAY, late), WriteTtl, Reboot(HOUR, 0)], 40 * DAY + HOUR);
    }
}

#[test]
fn the_time_without_power_counts_once_a_restored_clock_is_set_soon_after_the_boot() {
    for saved in [-DAY, -DAY - HOUR, -DAY + HOUR] {
        check(0, &[Run(DAY), Reboot(DAY, saved), Run(MINUTE), Set(0)], 0);
        check(0, &[Run(DAY), Reboot(DAY, saved), Reopen(HOUR, 0)], 0);
    }

    // Later, or after a write, the correction looks like any other jump ahead.
    check(0, &[Run(DAY), Reboot(DAY, -DAY), Run(HOUR), Set(0), Reboot(DAY, 0)], DAY);
    check(0, &[Run(DAY), Reboot(DAY, -DAY), WriteTtl, Set(0), Reboot(DAY, -DAY), Set(0)], DAY);
}

#[test]
fn a_map_that_was_created_under_a_late_clock_loses_no_key() {
    check(UNSET, &[Run(DAY), Reboot(HOUR, 0), Reboot(DAY, 0)], HOUR);
    check(UNSET, &[Run(DAY), Set(0), Reboot(HOUR, 0)], 0);
    check(-YEAR, &[Run(DAY), Set(0), Reboot(HOUR, 0)], 0);
    check(-YEAR, &[Run(DAY), Set(0), Reboot(HOUR, -2 * HOUR), Set(0)], 0);
}

#[test]
fn a_clock_that_was_ahead_stops_no_ttl() {
    check(0, &[Run(DAY), Set(HOUR), Set(2 * HOUR), Run(MINUTE), Set(0), Reboot(DAY, 0)], 0);
    check(0, &[Run(DAY), Set(YEAR), Run(9 * DAY), Reboot(HOUR, 0), WriteTtl, Reboot(DAY, 0)], 0);
    check(0, &[Run(DAY), Set(YEAR), Reboot(HOUR, UNSET), Set(0)], 0);
    check(YEAR, &[Run(HOUR), Set(0), Run(HOUR), Reboot(DAY, 0)], 0);

    // A second jump goes beyond the first, whose gap is still open.
    let first = [Set(0), Reboot(0, UNSET), WriteTtl, Set(0), Run(DAY)];
    check(YEAR, &[&[Run(DAY)][..], &first, &[Set(2 * YEAR), Reboot(HOUR, 0)]].concat(), 0);

    // The right clock is believed once it has lasted as long as the wrong one, or for a day, over any number of boots.
    let shift = [Run(8 * HOUR), Reboot(16 * HOUR, 0)];
    check(YEAR, &[&[Run(30 * DAY), Set(0)][..], &shift, &shift, &shift, &shift].concat(), 32 * HOUR);
}

#[test]
fn a_clock_that_is_never_set_loses_at_most_half_of_a_run_to_a_power_cut() {
    let story = [&[WriteTtl][..], &[Run(MINUTE); 100], &[PowerCut(0, UNSET)]].concat();
    check(UNSET, &story, 36 * MINUTE);
}

#[test]
fn a_clock_that_shows_one_plausible_date_at_every_boot_stops_no_ttl() {
    let run = |minutes_so_far: i64| {
        [&[Run(MINUTE); 100][..], &[PowerCut(MINUTE, -minutes_so_far * MINUTE)]].concat()
    };
    let story = [vec![WriteTtl], run(101), run(202)].concat();

    // Nothing shows during the first run that the clock is wrong. Of the second, the 56 minutes up to its last
    // checkpoint count.
    check(0, &story, (202 - 56) * MINUTE);
}

#[test]
fn histories_that_look_the_same_have_the_same_outcome() {
    // A clock that is ahead at a boot looks like a long gap.
    check(0, &[Run(DAY), Reboot(HOUR, YEAR), Set(0), Run(DAY), Reboot(HOUR, 0)], -YEAR);
    // So does the right clock, if the map has only seen a late one.
    check(-YEAR, &[Run(DAY), Reboot(HOUR, 0)], -YEAR);
}

#[test]
fn a_right_clock_costs_two_stores_for_each_boot_and_none_for_an_open_or_at_rest() {
    let story =
        [Run(DAY), Reopen(HOUR, 0), WriteTtl, Run(YEAR), Reboot(HOUR, 0), Run(DAY), PowerCut(HOUR, 0)];
    let machine = Machine::after(0, &story);
    assert_eq!((machine.stores, machine.late_ms()), (4, 0));
}

#[test]
fn the_age_of_a_backup_is_right_although_its_clock_was_late() {
    let machine = Machine::after(0, &[Run(DAY), Set(-DAY), Run(HOUR), WriteTtl]);
    let mut map = StateMachine::in_place_of_snapshot(Limits::default(), Default::default(), machine.latest);
    map.set_anchors(machine.stored);

    let age_ms = |map: &StateMachine, after_ms| {
        anchors::age(map, (START_MS + machine.elapsed_ms + after_ms) as u64).as_millis() as i64
    };
    assert_eq!([HOUR, UNSET / 2].map(|after_ms| age_ms(&map, after_ms)), [HOUR, 0]);
    anchors::detach(&mut map, std::iter::empty());
    assert_eq!(age_ms(&map, HOUR), HOUR);
}

#[test]
fn the_anchors_have_their_golden_bytes_and_room_for_the_largest_cluster() {
    let reading = ClockReading { boot: BootId([0xb0; 16]), uptime_ms: 4, wall_ms: 0 };
    let list = [(-2, Gap::Closed), (3, Gap::Open), (1, Gap::Spent)].map(|(offset_ms, gap)| Baseline {
        offset_ms,
        lasted_ms: 7,
        gap,
    });
    let baselines = Baselines { list: list.into() };
    let anchor = Anchor {
        log_time: LogTime(9),
        boot: Some(reading.boot),
        uptime_ms: 4,
        baselines,
        is_stale: true,
        ..Anchor::default()
    };

    let golden = [&[1, 1, 5, 9, 1][..], &[0xb0; 16], &[4, 3, 3, 7, 0, 6, 7, 1, 2, 7, 2, 1]].concat();
    assert_eq!(Anchors::load(b"", NodeId(5), Some(&anchor), reading).encode(), golden);
    assert_eq!(Anchors::load(&golden, NodeId(5), None, reading).own(), Some(&anchor));

    let mut largest = Anchors::load(b"", NodeId(5), None, reading);
    for member in 0..=MEMBERS_MAX as u64 {
        let anchor = largest.advance(
            NodeId(u64::MAX - member),
            ClockReading { uptime_ms: u64::MAX, ..reading },
            LogTime(u64::MAX),
        );
        anchor.baselines.list =
            vec![Baseline { offset_ms: i64::MIN, lasted_ms: DAY as u64, gap: Gap::Open }; BASELINES_MAX];
    }
    assert_eq!(largest.encode().len(), 2 + (MEMBERS_MAX + 1) * 106);
}
