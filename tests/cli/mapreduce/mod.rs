//! `raftmap mapreduce` as people use it: real processes, and commands that `sh` runs. Every result is
//! compared, byte for byte, with what the same commands make of the same files one after the other.
//!
//! `course` has the seven cases of MIT's course 6.5840, by their names there. Its times are short; they are the
//! course's where `RAFTMAP_EXHAUSTIVE` is set. `changes` has the jobs that must not succeed. Kills and faults are in `tests/slow/mapreduce`.

mod changes;
mod course;
#[allow(dead_code, reason = "tests/slow uses the rest")]
mod job;
mod sequential;
