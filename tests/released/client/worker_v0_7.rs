//! The [worker of 0.5.0](worker_v0_5), with what 0.7.0 added: it may share a member, and it reads from its host's board.
//! `tests/released/build` compiles this file as a program against the libraries since 0.7.0, and the suite `upgrades` runs the same
//! [`Worker`] with the library of this build.
//!
//! ```text
//! worker_v0_7 ROLE DIR                      as worker_v0_5
//! worker_v0_7 member DIR SECRET ADDRESS…    shares node 1 of the cluster whose members 1, 2, … have these addresses
//! ```
//!
//! | further order | what the worker does                        | answer                      |
//! |---------------|---------------------------------------------|-----------------------------|
//! | `get KEY`     | reads a key                                 | its value, or `absent`      |
//! | `hits`        | counts the gets that a board has answered   | their number                |
//! | `runs`        | checks whether this process runs the member | `true` or `false`           |
//! | `ready`       | waits until the member is ready             | `ready`                     |

#[cfg(not(test))]
mod worker_v0_5;

use raftmap::NodeOptions;
use raftmap::blocking::Map;

use self::worker_v0_5::{CALL_DEADLINE, Result};
#[cfg(test)]
use super::worker_v0_5;

/// An open map or a shared member.
pub(crate) struct Worker {
    pub(crate) inner: worker_v0_5::Worker,
}

#[allow(
    dead_code,
    clippy::print_stdout,
    reason = "only the release's program has standard streams of its own"
)]
fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let mut worker = Worker::open(&Vec::from_iter(args.iter().map(String::as_str)))?;
    println!("open");

    for order in std::io::stdin().lines() {
        println!("{}", worker.obey(&order?)?);
    }
    Ok(())
}

impl Worker {
    /// Opens what the program's arguments `args` name. The cluster of a member must serve.
    pub(crate) fn open(args: &[&str]) -> Result<Self> {
        let inner = match *args {
            ["member", dir, secret, ref addresses @ ..] => {
                let options = NodeOptions::for_member(dir, 1, (1..).zip(addresses), secret)?.shared();
                worker_v0_5::Worker::on(Map::start(options)?)?
            }
            [role, dir] => worker_v0_5::Worker::open(role, dir)?,
            _ => return Err("worker_v0_7 ROLE DIR, or worker_v0_7 member DIR SECRET ADDRESS…".into()),
        };
        Ok(Self { inner })
    }

    /// Carries out one order of either worker's table, and returns the answer.
    pub(crate) fn obey(&mut self, order: &str) -> Result<String> {
        let map = &self.inner.map;
        match order.split_once(' ').unwrap_or((order, "")) {
            ("get", key) => match map.get(key)? {
                Some(found) => Ok(String::from_utf8(found.value.to_vec())?),
                None => Ok("absent".into()),
            },
            ("hits", "") => Ok(map.clerk().board_hits().to_string()),
            ("runs", "") => Ok(map.node().ok_or("no member")?.monitor().runs_member().to_string()),
            ("ready", "") => {
                map.wait_ready(CALL_DEADLINE)?;
                Ok("ready".into())
            }
            _ => self.inner.obey(order),
        }
    }
}
