//! Nodes in this process, over real QUIC and real disks. The longer tests of this kind are in `tests/slow`.
//!
//! | file           | what it shows                                                      |
//! |----------------|--------------------------------------------------------------------|
//! | `embedded`     | the calls, and how a node starts and stops                         |
//! | `blocking`     | the map without async and without a network                        |
//! | `recipes`      | what applications build with the map, by many clients at once      |
//! | `addresses`    | members that restart at other addresses                            |
//! | `cluster_id`   | clients whose servers turn into another cluster                    |
//! | `founding`     | empty nodes that wait, and `init_cluster`                          |
//! | `init`         | nodes that only join, and the call that bootstraps them            |
//! | `one_call`     | members that start from one list and the secret                    |
//! | `restored`     | `init` after a restore, and a trial beside a healthy cluster       |
//! | `start_order`  | members that meet in whichever order they start                    |
//! | `no_lead`      | leadership transfers beside a voter that does not keep leadership  |
//! | `small_limits` | calls that build their own transactions, under small limits        |
//! | `damage`       | members whose tables are damaged                                   |
//! | `faults`       | a node on a disk that fails or fills up                            |

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test that cannot go on has failed"
)]

mod addresses;
mod blocking;
mod cluster_id;
mod contention;
mod damage;
mod embedded;
#[cfg(target_os = "linux")]
mod ephemeral;
mod faults;
mod founding;
mod init;
mod no_lead;
mod one_call;
mod other_maps;
mod outlasting;
mod parts;
mod put_many;
mod readiness;
mod recipes;
mod redis_prefixes;
mod restored;
mod shared_member;
mod small_limits;
mod start_order;
