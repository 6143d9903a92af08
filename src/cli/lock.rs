//! `raftmap lock`: a command that runs while a lock is held.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use raftmap::Lock;
use tokio::process::{Child, Command};

use super::calls::Cluster;
use super::exit::{Code, Exit, Failure};
use super::signals::{self, Signal};
use super::{duration, output};

/// Between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

const HELP: &str = "\
The command finds its token in RAFTMAP_TOKEN: higher than that of everybody who held the lock before. Whatever it
writes to should refuse lower tokens than it has seen, for no lock with a time limit excludes anybody by itself.

When the lock is lost the command gets SIGTERM, with all that it has started, and SIGKILL after a tenth of --ttl, or 5 s. It is
lost when no server could be asked for nine tenths of --ttl, or the machine slept. At a terminal the command alone gets them.
Where `raftmap lock` itself is killed, so is the command.

Exit codes: that of the command; 3 the lock was lost while it ran; with --try 1 where somebody else holds the lock;
4 the lock could not be asked for.

Examples:
  raftmap lock jobs/report -- ./report.sh
  raftmap lock --try --at-least 1m cron/backup -- raftmap backup --out map.backup";

/// Run a command while a lock is held
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The lock's name
    name: OsString,
    /// Do not wait where somebody else holds it
    #[arg(long = "try")]
    at_once: bool,
    /// How long after the end of this machine the lock is free again
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Keep the lock for so long where the command ends sooner: the cron of another machine may be late
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_positive)]
    at_least: Option<Duration>,
    /// What to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    cluster: Cluster,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse_positive(text)?;
    (1_000..=86_400_000)
        .contains(&ttl.as_millis())
        .then_some(ttl)
        .ok_or_else(|| "it is from 1s to 24h".into())
}

impl Args {
    /// Takes the lock, runs the command, gives the lock back.
    pub(crate) async fn run(self) -> Result<Code, Failure> {
        let name = self.name.as_bytes();
        if name.is_empty() {
            return Err(Failure::usage("the lock's name is empty"));
        }
        let asked =
            signals::asked_to_stop().map_err(|error| Failure::not_done(format!("cannot start: {error}")))?;
        let lease = self.cluster.connect()?.lease(self.ttl).await?;
        let turn = async {
            if self.at_once { lease.try_lock(name).await } else { lease.lock(name).await.map(Some) }
        };
        tokio::pin!(asked, turn);
        let lock = tokio::select! {
            lock = &mut turn => lock?,
            signal = &mut asked => {
                let _goes_by_itself = tokio::time::timeout(GRACE, lease.release_all()).await;
                return Err(Failure::not_done(format!("{signal} came before the lock")));
            }
        };
        let Some(lock) = lock else {
            output::note(&format!("raftmap: somebody else holds `{}`", output::escape(name)));
            return Ok(Exit::No.into());
        };
        let Some(status) = self.run_under(&lock, asked).await.transpose() else {
            return Err(Failure::new(
                Exit::Unknown,
                "the lock was lost while the command ran, and it was ended",
            ));
        };
        let _goes_by_itself = tokio::time::timeout(GRACE, lock.release()).await;
        let program = self.command.first().cloned().unwrap_or_default();
        status
            .map(Code::from)
            .map_err(|error| Failure::not_done(format!("`{}` cannot be run: {error}", program.display())))
    }

    /// How the command has ended. `None`: the lock was lost before.
    async fn run_under(&self, lock: &Lock, mut asked: impl Future + Unpin) -> io::Result<Option<ExitStatus>> {
        let long_enough = tokio::time::sleep(self.at_least.unwrap_or_default());
        let mut job = Job::start(&self.command, lock.token())?;
        let status = tokio::select! {
            status = job.wait() => {
                tokio::select! {
                    () = long_enough => {}
                    _ = &mut asked => {}
                }
                Some(status?)
            }
            () = lock.lost() => None,
            _ = &mut asked => tokio::select! {
                status = job.end(GRACE) => Some(status?),
                () = lock.lost() => None,
            },
        };
        if status.is_none() {
            // The last tenth of its time is left.
            job.end(GRACE.min(self.ttl / 10)).await?;
        }
        Ok(status)
    }
}

/// The command, which does not outlive this process.
struct Job {
    child: Child,
    /// What it starts ends with it. At a terminal it has none, and stays where it can read what is typed.
    group: Option<u32>,
    /// Kills it at the end of a pipe: after SIGKILL nothing of this process could.
    guardian: Child,
}

impl Job {
    fn start(words: &[OsString], token: u64) -> io::Result<Self> {
        let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let (mut command, has_group) = (Command::new(program), !io::stdin().is_terminal());
        command.args(arguments).env("RAFTMAP_TOKEN", token.to_string()).kill_on_drop(true);
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let process = child.id().ok_or(io::ErrorKind::NotFound)?;
        let whom = if has_group { format!("-{process}") } else { process.to_string() };
        let mut guardian = Command::new("/bin/sh");
        guardian.args(["-c", "read -r _; kill -s KILL -- \"$0\"", &whom]).process_group(0);
        let guardian = guardian.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let guardian =
            guardian.map_err(|error| io::Error::other(format!("/bin/sh is to watch over it: {error}")))?;
        Ok(Self { child, group: has_group.then_some(process), guardian })
    }

    async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        self.guardian.start_kill()?;
        Ok(status)
    }

    async fn end(&mut self, grace: Duration) -> io::Result<ExitStatus> {
        self.send(Signal::TERM)?;
        let _in_time = tokio::time::timeout(grace, self.child.wait()).await;
        self.send(Signal::KILL)?;
        self.wait().await
    }

    fn send(&self, signal: Signal) -> io::Result<()> {
        match (self.group, self.child.id()) {
            (Some(group), _) => signals::send_all(group, signal),
            (None, Some(process)) => _ = signals::send(process, signal)?,
            (None, None) => {}
        }
        Ok(())
    }
}
