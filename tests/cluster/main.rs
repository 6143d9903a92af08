//! Nodes in this process, over real QUIC and real disks.
//!
//! | file           | what it shows                                                      |
//! |----------------|--------------------------------------------------------------------|
//! | `embedded`     | the calls, and how a node starts and stops                         |
//! | `recipes`      | what applications build with the map, by many clients at once      |
//! | `bounds`       | the log's bound, a member down, limits, deadlines                  |
//! | `faults`       | a node on a disk that fails or fills up                            |
//! | `addresses`    | members that move: all at once, one alone, with one address known  |
//! | `certificates` | certificates and authorities rotated under running members         |
//! | `clerks`       | clients that outlive their cluster, and nodes of another authority |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod addresses;
mod bounds;
mod certificates;
mod clerks;
mod embedded;
mod faults;
mod recipes;
