//! Tests on real clocks that take too long for `cargo test`, or need a tool that not every machine has.
//! `.ci/run` runs them; by hand: `cargo slow --test slow`.
//!
//! | real processes                    | what they show                                                    |
//! |-----------------------------------|-------------------------------------------------------------------|
//! | `commands`, `readers`             | the command's words and exit codes, also where it gets no answer  |
//! | `transactions`, `transfer`        | transactions and locks; export, import and backup                 |
//! | `members`, `restore`              | membership changes, lost disks, a lost majority                   |
//! | `init`                            | `raftmap init` raced, killed and refused                          |
//! | `bootstrap`, `copies`             | empty, older and copied directories; `operator` has their helpers |
//! | `tolerance`                       | disks replaced in turn, as fast as `tolerates` allows             |
//! | `damage`, `failing`, `descriptors` | flipped bits, a disk that fails, too few file descriptors        |
//! | `offline`, `told`                 | data directories and certificates, and what a node logs of them   |
//! | `demo`, `torture`                 | the user's own proofs, and that they notice a loss                |
//! | `lab`                             | six of the course's service tests                                 |
//! | `mapreduce`                       | jobs under kills and faults                                       |
//! | `redis`                           | the Redis listener, also against a real server and real clients   |
//!
//! | nodes in this process             | what they show                                                    |
//! |-----------------------------------|-------------------------------------------------------------------|
//! | `addresses`, `doubles`            | members that move, and two nodes that run as one member           |
//! | `bounds`                          | the log's bound, a member down, limits, deadlines                 |
//! | `heap`, `session_heap`            | memory after a load, and what sessions and images take            |
//! | `certificates`                    | certificates and authorities rotated under running members        |
//! | `clerks`                          | clients that outlive their cluster, and nodes of another authority |
//! | `directories`                     | a directory of another cluster, and one whose identity was lost   |
//! | `restarts`                        | a rolling restart while a client writes                           |
//! | `slow_disks`                      | healthy disks that are slow, and a system short of descriptors    |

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
#[path = "../heap/counted.rs"]
mod counted;
#[path = "../cli/single.rs"]
mod single;

mod addresses;
mod bootstrap;
mod bounds;
mod certificates;
mod clerks;
mod commands;
mod copies;
mod damage;
mod demo;
mod descriptors;
mod directories;
mod doubles;
mod failing;
mod heap;
mod init;
mod inputs;
mod lab;
mod locks;
mod mapreduce;
mod members;
mod offline;
mod operator;
mod quota;
mod readers;
mod redis;
mod restarts;
mod restore;
mod session_heap;
mod slow_disks;
mod told;
mod tolerance;
mod torture;
mod transactions;
mod transfer;
