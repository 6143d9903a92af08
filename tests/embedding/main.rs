//! The map as a library: its directory, its options, and its behaviour inside an application. Each file's first comment states
//! its subject.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod backups;
mod bodies;
mod causes;
mod child;
mod clients;
mod clocks;
mod closing;
mod crashes;
mod daemons;
mod deadlines;
mod directory;
mod directory_states;
mod dropped;
mod drops;
mod durations;
mod forks;
mod growing;
mod handles;
mod internal_keys;
mod json;
mod large;
mod large_crashes;
mod leases;
mod linked_copies;
mod loading;
mod lock;
mod many_ttls;
mod messages;
mod options;
mod queues;
mod quick_opens;
mod ranges;
mod read_only;
mod read_snapshots;
mod reads;
mod restored_leases;
mod rot;
mod runs;
mod salvage;
mod shared_guests;
mod shared_maps;
mod sharing;
mod short_hosts;
mod short_runs;
mod space;
mod takeovers;
mod threads;
mod typed_names;
mod unknown;
mod vacancies;
#[cfg(target_os = "linux")]
mod views;
mod visits;
