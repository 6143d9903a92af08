//! One of the processes that share a private map or a member, which a test steers with lines of text. `tests/released/build` compiles
//! this file as a program against the last release's library, and the suite `upgrades` runs the same [`Worker`] with that of this build.
//! The program prints `open`, and then answers each line of its standard input with one line.
//!
//! ```text
//! worker ROLE DIR                      opens a private map
//! worker member DIR SECRET ADDRESS…    shares node 1 of the cluster whose members 1, 2, … have these addresses
//! ```
//!
//! | order         | what the worker does                                           | answer                          |
//! |---------------|----------------------------------------------------------------|---------------------------------|
//! | `lock NAME`   | takes a lock, and keeps it                                     | its token, or `taken`           |
//! | `claim KEY`   | claims a key, and keeps it                                     | its token, or `taken`           |
//! | `holds`       | checks all locks and claims that it keeps                      | how many of them are still held |
//! | `work NAME`   | begins to make [rounds](run_round) in the background           | `working`                       |
//! | `finish`      | ends that work                                                 | the number of its rounds        |
//! | `backup FILE` | takes a backup                                                 | the number of its pairs         |
//! | `get KEY`     | reads a key                                                    | its value, or `absent`          |
//! | `runs`        | checks whether this process runs the member                    | `true` or `false`               |
//! | `ready`       | waits until the member is ready                                | `ready`                         |
//! | `close`       | closes the map                                                 | `closed`                        |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raftmap::blocking::{Attempt, Lease, Lock, Map, Mirror};
use raftmap::{Error, Keys, NodeOptions, OpenOptions, Transacted, Transaction, Versioned};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Each round of each worker adds one to these keys: with `add`, in a transaction, and with a get and a put under a lock.
pub(crate) const COUNTERS: [&str; 3] = ["count/added", "count/transacted", "count/locked"];

/// A map moves to tables at about 1 MiB under this limit.
const MEMORY_BYTES: u64 = 2 << 20;
/// The longest that a call, or the wait for a host, may take.
const CALL_DEADLINE: Duration = Duration::from_secs(60);
/// No test lasts as long as this TTL, so a lock that is lost has not simply expired.
const LEASE_TTL: Duration = Duration::from_secs(86_400);
/// Between two rounds: all workers share one machine.
const PAUSE: Duration = Duration::from_millis(10);

/// An open map, with the locks that its process keeps and the work that it does.
pub(crate) struct Worker {
    pub(crate) map: Map,
    lease: Lease,
    kept: Vec<Lock>,
    work: Option<Work>,
}

/// A thread that makes rounds, and returns how many.
struct Work {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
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
        let map = match *args {
            ["member", dir, secret, ref addresses @ ..] => {
                Map::start(NodeOptions::for_member(dir, 1, (1..).zip(addresses), secret)?.shared())?
            }
            [role, dir] => Map::open_with(dir, options_for(role)?)?,
            _ => return Err("worker ROLE DIR, or worker member DIR SECRET ADDRESS…".into()),
        };

        let map = map.with_deadline(CALL_DEADLINE);
        let lease = map.lease(LEASE_TTL)?;
        Ok(Self { map, lease, kept: Vec::new(), work: None })
    }

    /// Carries out one order of the table at the top of this file, and returns the answer.
    pub(crate) fn obey(&mut self, order: &str) -> Result<String> {
        match order.split_once(' ').unwrap_or((order, "")) {
            ("lock", name) => Ok(self.keep(self.lease.try_lock(name)?)),
            ("claim", key) => Ok(self.keep(self.lease.claim(key, "by a worker")?)),
            ("holds", "") => Ok(self.count_held()?.to_string()),
            ("work", name) => {
                self.begin_work(name.to_owned());
                Ok("working".into())
            }
            ("finish", "") => Ok(self.finish_work()?.to_string()),
            ("backup", file) => Ok(self.map.backup(file)?.pairs.to_string()),
            ("get", key) => match self.map.get(key)? {
                Some(found) => Ok(String::from_utf8(found.value.to_vec())?),
                None => Ok("absent".into()),
            },
            ("runs", "") => Ok(self.map.node().ok_or("no member")?.monitor().runs_member().to_string()),
            ("ready", "") => {
                self.map.wait_ready(CALL_DEADLINE)?;
                Ok("ready".into())
            }
            ("close", "") => {
                self.map.clone().close()?;
                Ok("closed".into())
            }
            _ => Err(format!("unknown order: {order}").into()),
        }
    }

    fn keep(&mut self, lock: Option<Lock>) -> String {
        let answer = lock.as_ref().map_or("taken".into(), |lock| lock.token().to_string());
        self.kept.extend(lock);
        answer
    }

    /// Counts the kept locks that both this process and the map consider held.
    fn count_held(&self) -> Result<usize> {
        let mut count = 0;
        for lock in &self.kept {
            let guarded = self.map.commit(Transaction::new().when(lock.held()).delete("absent"))?;
            count += usize::from(lock.is_held() && matches!(guarded, Transacted::Done { .. }));
        }
        Ok(count)
    }

    fn begin_work(&mut self, name: String) {
        let map = self.map.clone();
        let is_over = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_over);

        // A panic shows the error at once, while the test still waits for the next round.
        let thread = thread::spawn(move || run_rounds(&map, &name, &must_end).unwrap());
        self.work = Some(Work { is_over, thread });
    }

    fn finish_work(&mut self) -> Result<u64> {
        let work = self.work.take().ok_or("no work has begun")?;
        work.is_over.store(true, Ordering::Relaxed);
        Ok(work.thread.join().map_err(|_| "the work has failed")?)
    }
}

/// The options of a private map that is opened as `shared`, as a `guest`, or `unshared`. Only an unshared open does not wait for the
/// directory. The role `unlimited` shares the map with all of the machine's memory, and `default` has no option for TTLs.
fn options_for(role: &str) -> Result<OpenOptions> {
    let options = OpenOptions::new().memory(MEMORY_BYTES).lock_timeout(CALL_DEADLINE);
    match role {
        "shared" => Ok(options.shared().wall_clock_ttls()),
        "unlimited" => Ok(OpenOptions::new().shared().wall_clock_ttls()),
        "default" => Ok(options.shared()),
        "guest" => Ok(options.guest()),
        "unshared" => Ok(options.lock_timeout(Duration::ZERO)),
        _ => Err(format!("unknown role: {role}").into()),
    }
}

/// Makes rounds until `must_end` is set, and returns how many.
fn run_rounds(map: &Map, name: &str, must_end: &AtomicBool) -> Result<u64> {
    let lease = map.lease(LEASE_TTL)?;
    let mirror = map.mirror(Keys::prefix(format!("rounds/{name}")))?;

    let mut rounds = 0;
    while !must_end.load(Ordering::Relaxed) {
        run_round(map, &lease, &mirror, name, rounds)?;
        rounds += 1;
        thread::sleep(PAUSE);
    }
    Ok(rounds)
}

/// Appends `NUMBER;` to the key `rounds/NAME`, waits until the mirror shows that, and adds one to each of the [`COUNTERS`].
fn run_round(map: &Map, lease: &Lease, mirror: &Mirror, name: &str, number: u64) -> Result<()> {
    let key = format!("rounds/{name}");
    let version = map.append(&key, format!("{number};"))?;
    mirror.reached(version)?;
    assert_eq!(mirror.view().get(&key).map(|found| found.version), Some(version), "the mirror of {key}");

    let [added, transacted, locked] = COUNTERS;
    map.add(added, 1)?;
    map.transact(|attempt: &Attempt| {
        attempt.put(transacted, increment(attempt.get(transacted)?));
        Ok::<_, Error>(())
    })?;

    // Two holders of the lock would both write the same count. Python puts the byte 0xFF before the name of a lock.
    let turn = lease.lock(b"\xffturn")?;
    map.put(locked, increment(map.get(locked)?))?;
    Ok(turn.release()?)
}

/// The decimal text of the number after the one that was found. An absent key counts as 0.
fn increment(found: Option<Versioned>) -> String {
    let count = found.map_or(0, |found| String::from_utf8_lossy(&found.value).parse::<u64>().unwrap());
    (count + 1).to_string()
}

/// Stands in for an option of the release, whose TTLs follow the clock only on request.
#[allow(dead_code, reason = "the release has a method of this name")]
trait FollowsClock: Sized {
    fn wall_clock_ttls(self) -> Self {
        self
    }
}

impl FollowsClock for OpenOptions {}
