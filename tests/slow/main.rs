//! Tests on real clocks that take too long for `cargo test`, or need a tool that not every machine has.
//! `.ci/run` runs them; by hand: `cargo slow --test slow`.
//!
//! | file                  | what it shows                                                     |
//! |-----------------------|-------------------------------------------------------------------|
//! | `commands`, `readers` | the command's words and exit codes, also where it gets no answer  |
//! | `members`, `restore`  | membership changes, lost disks, a lost majority                   |
//! | `damage`, `failing`   | flipped bits, and a disk that fails under a running node          |
//! | `demo`, `torture`     | the user's own proofs, and that they notice a loss                |
//! | `lab`                 | six of the course's service tests on real processes               |
//! | `mapreduce`           | jobs under kills and faults                                       |
//! | `redis`               | the Redis listener, also against a real server and real clients   |
//! | `doubles`             | two nodes in this process that run as one member                  |
//! | `restarts`            | a rolling restart in this process while a client writes           |
//! | `slow_disks`          | healthy disks that are slow, and a system short of descriptors    |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

#[path = "../cli/cluster.rs"]
#[allow(dead_code, reason = "tests/cli uses the rest")]
mod cluster;
#[path = "../cli/single.rs"]
mod single;

mod commands;
mod damage;
mod demo;
mod doubles;
mod failing;
mod lab;
mod mapreduce;
mod members;
mod readers;
mod redis;
mod restarts;
mod restore;
mod slow_disks;
mod torture;
