//! The tests of MIT's distributed systems course 6.5840: elections, log replication, persistence and compaction (2A to 2D), the
//! key-value service without and with snapshots (3A, 3B), and the layer between Raft and the service (4A, 4C). A test's name is
//! its name in the course, followed by what it checks. The parameters are the course's, but the code is ours: real replicas, logs
//! on model disks and clerks run in the simulator of `tests/sim`. A crash is a kill or a power cut, and the simulator checks its
//! invariants after each event.
//!
//! Each test runs with one seed, or with `RAFTMAP_SEEDS` seeds: four in `.ci/full slow`, and a hundred overnight
//! (docs/internals/testing.md). A failure prints the command that reproduces it:
//! `RAFTMAP_SEED=n cargo slow --test sim NAME`.
//!
//! | file in `lab/` | tests                                                     |
//! |----------------|-----------------------------------------------------------|
//! | `election`     | 2A                                                        |
//! | `agreement`    | 2B                                                        |
//! | `persistence`  | 2C                                                        |
//! | `compaction`   | 2D                                                        |
//! | `service`      | 3A and 3B that run the shared workload in `workload`      |
//! | `scripted`     | 3A and 3B that follow a script of their own               |
//! | `rsm`          | 4A and 4C                                                 |
//!
//! Differences from the course. A new leader writes a no-op, so commands are counted as client writes, not as log indexes. The
//! course counts RPCs, so we count requests, allow no more replies than requests, and also count bytes. The course checks the
//! log's 2,000 bytes when a round ends. We do too, at most an election timeout later, on every running member. After each
//! command we also check the excess over the bound: less than a command, plus the no-ops of new leaders. The smallest bound on
//! Raft state is 1,000 bytes, as in the course. Its clients call back to back all the time, and ours for a 25th of the time,
//! which bounds the simulation's work. There is no "no leader" response: a command is refused, lost (to be retried), or done. A
//! leader without a majority reports "lost" as soon as it knows, where the course's rsm stays silent.

mod agreement;
mod clerks;
mod cluster;
mod commands;
mod compaction;
mod election;
mod persistence;
mod rsm;
mod scripted;
mod seeds;
mod service;
mod workload;
