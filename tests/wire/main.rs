//! The transport on real sockets: friends, strangers, restarts, bursts and hostile bytes. `nodes` attacks whole nodes.
//! The bounds on its times are in `tests/timed/transport.rs`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "helpers of tests fail like tests"
)]

mod bare;
mod clients;
mod endpoints;
mod hostile;
mod identity;
mod initials;
mod links;
mod nodes;
mod peers;
mod ports;
mod protocols;
mod relay;
mod snapshots;
mod world;
