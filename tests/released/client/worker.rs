//! A process with an open map, which a test steers with lines of text.
//!
//! ```text
//! worker ROLE DIR                    opens a private map
//! worker client IDENTITY ADDRESS…    connects to a cluster
//! ```
//!
//! | order            | what the worker does                               | answer                   |
//! |------------------|----------------------------------------------------|--------------------------|
//! | `lock NAME`      | takes a lock, and keeps it                         | its token, or `taken`    |
//! | `claim KEY`      | claims a key, and keeps it                         | its token, or `taken`    |
//! | `features LABEL` | writes the [features], and keeps what they hold    | `written`                |
//! | `load NAME`      | begins a [load](Load) in the background            | `begun`                  |
//! | `outcomes`       | looks at that load                                 | a sign for each write    |
//! | `finish`         | ends that load                                     | a sign for each write    |
//! | `backup FILE`    | takes a backup                                     | the number of its pairs  |
//! | `add KEY`        | adds one to a counter                              | the sum, or the error    |
//! | `close`          | closes the map                                     | `closed`                 |

use std::any::Any;
use std::time::Duration;

use raftmap::blocking::{Lease, Lock, Map};
use raftmap::{ConnectOptions, OpenOptions};

use super::features;
use super::load::Load;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A map moves to tables at about 1 MiB under this limit.
const MEMORY_BYTES: u64 = 2 << 20;
/// The longest that a call, or the wait for a host, may take.
const CALL_DEADLINE: Duration = Duration::from_secs(60);
/// No test lasts as long as this TTL, so a lock that is lost has not simply expired.
const LEASE_TTL: Duration = Duration::from_hours(24);

/// An open map, with what its process holds and the work that it does.
pub(crate) struct Worker {
    pub(crate) map: Map,
    kept: Vec<Box<dyn Any + Send>>,
    load: Option<Load>,
}

impl Worker {
    /// Opens what the program's arguments `args` name.
    pub(crate) fn open(args: &[&str]) -> Result<Self> {
        let map = match *args {
            ["client", identity, ref addresses @ ..] => {
                let servers = addresses.iter().map(|address| address.parse());
                let servers = servers.collect::<std::result::Result<Vec<_>, _>>()?;
                Map::connect(&servers, &ConnectOptions { identity: Some(identity.into()) })?
            }
            [role, dir] => Map::open_with(dir, options_for(role)?)?,
            _ => return Err("worker ROLE DIR, or worker client IDENTITY ADDRESS…".into()),
        };
        Ok(Self { map: map.with_deadline(CALL_DEADLINE), kept: Vec::new(), load: None })
    }

    /// Carries out one order of the table at the top of this file, and returns the answer.
    pub(crate) fn obey(&mut self, order: &str) -> Result<String> {
        match order.split_once(' ').unwrap_or((order, "")) {
            ("lock", name) => self.keep(|lease| lease.try_lock(name)),
            ("claim", key) => self.keep(|lease| lease.claim(key, "by a worker")),
            ("features", label) => {
                self.kept.push(features::write(&self.map, label)?);
                Ok("written".into())
            }
            ("load", name) => {
                self.load = Some(Load::begin(&self.map, name));
                Ok("begun".into())
            }
            ("outcomes", "") => Ok(self.load.as_ref().ok_or("no load has begun")?.outcomes()),
            ("finish", "") => Ok(self.load.take().ok_or("no load has begun")?.finish()),
            ("backup", file) => Ok(self.map.backup(file)?.pairs.to_string()),
            ("add", key) => match self.map.add(key, 1) {
                Ok(sum) => Ok(sum.to_string()),
                Err(error) => Ok(raftmap::chain(&error)),
            },
            ("close", "") => {
                self.map.clone().close()?;
                Ok("closed".into())
            }
            _ => Err(format!("unknown order: {order}").into()),
        }
    }

    fn keep(&mut self, take: impl FnOnce(&Lease) -> raftmap::Result<Option<Lock>>) -> Result<String> {
        let lease = self.map.lease(LEASE_TTL)?;
        let Some(lock) = take(&lease)? else { return Ok("taken".into()) };

        let token = lock.token();
        self.kept.push(Box::new((lock, lease)));
        Ok(token.to_string())
    }
}

/// The options of a private map that is opened as `shared`, as a `guest`, `unshared` or `read-only`. The role `unlimited` shares the
/// map with all of the machine's memory.
fn options_for(role: &str) -> Result<OpenOptions> {
    let options = OpenOptions::new().memory(MEMORY_BYTES);
    match role {
        "shared" => Ok(options.shared()),
        "unlimited" => Ok(OpenOptions::new().shared()),
        "guest" => Ok(options.guest()),
        "unshared" => Ok(options),
        "read-only" => Ok(options.read_only()),
        _ => Err(format!("unknown role: {role}").into()),
    }
}
