//! Overloads three healthy members. Their resource use must stay bounded, and the cluster must recover when the load ends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftmap::cluster::NodeStatus;
use raftmap::{Clerk, Error, admin};
use support::RunningProcess;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::MemberLayout;
use crate::error::{Result, ScriptError, SetupContext};
use crate::process::anonymous_rss_mib;
use crate::tools;
use crate::work::CheckedWorkload;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
static VALUE: [u8; 8_000] = [b'x'; 8_000];

/// The kind of overload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Strain {
    /// All members share one processor with 50 threads that never wait
    Starved,
    /// A thousand restarts, of one member after the other
    Restarts,
    /// 10,000 writers of large values
    Overload,
    /// 4,000 clerks lose all their connections at once
    Herd,
    /// A follower runs for a hundredth of the time, and needs a large snapshot afterwards
    Laggard,
}

struct StrainedCluster {
    members: MemberLayout,
    processes: BTreeMap<u64, RunningProcess>,
    clerk: Clerk,
    work: CheckedWorkload,
}

pub(crate) fn run(strain: Strain) -> Result<()> {
    tools::require_root_and_tools(&[("taskset", "util-linux"), ("kill", "procps")])?;
    let runtime = tokio::runtime::Runtime::new().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    let mut members = MemberLayout::on_loopback(scratch.path(), 3)?;
    if strain != Strain::Restarts {
        members.log_bytes = raftmap::settings::MAX_RAFT_STATE_DEFAULT;
    }
    runtime.block_on(async {
        let (processes, clerk) = (members.start_all()?, members.clerk(SCENARIO_TIMEOUT)?);
        let mut cluster = StrainedCluster { members, processes, clerk, work: CheckedWorkload::default() };
        cluster.write(20).await?;
        match strain {
            Strain::Starved => check_cpu_starvation(&mut cluster).await,
            Strain::Restarts => check_thousand_restarts(&mut cluster).await,
            Strain::Overload => check_write_overload(&cluster).await,
            Strain::Herd => check_mass_reconnect(&mut cluster).await,
            Strain::Laggard => check_slow_follower(&cluster).await,
        }?;
        cluster.work.check_read_back(&cluster.clerk).await
    })
}

async fn check_cpu_starvation(cluster: &mut StrainedCluster) -> Result<()> {
    static BUSY: AtomicBool = AtomicBool::new(true);
    cluster.pin_to_processors("0")?;
    let (before, begun) = (cluster.status(1).await?.term.0, Instant::now());
    for _ in 0..50 {
        std::thread::spawn(|| {
            while BUSY.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
    }
    while begun.elapsed() < 20 * SECOND {
        cluster.write(1).await?;
    }
    BUSY.store(false, Ordering::Relaxed);
    let (terms, writes) = (cluster.status(1).await?.term.0 - before, cluster.work.acked - 20);
    check_and_print(terms <= 10 && writes >= 10, format!("{writes} writes and {terms} new terms in 20 s"))
}

async fn check_thousand_restarts(cluster: &mut StrainedCluster) -> Result<()> {
    cluster.clerk = cluster.clerk.with_deadline(raftmap::settings::DEFAULT_DEADLINE);
    for id in (1..=3).cycle().take(1_000) {
        let mut process =
            cluster.processes.remove(&id).ok_or(ScriptError::SetupFailed("no such member".into()))?;
        process.signal("TERM");
        cluster.write(3).await?;
        process
            .wait_exit(SCENARIO_TIMEOUT)
            .ok_or(ScriptError::CheckFailed(format!("member {id} does not stop")))?;
        cluster.processes.insert(id, cluster.members.start(id, &[])?);
        cluster.write(3).await?;
        cluster.wait_caught_up(id).await?;
    }
    println!("1000 restarts, {} writes, none failed", cluster.work.acked);
    Ok(())
}

async fn check_write_overload(cluster: &StrainedCluster) -> Result<()> {
    let (clerks, leader) =
        (cluster.clerks(100, raftmap::settings::DEFAULT_DEADLINE)?, cluster.members.leader().await?);
    let (before, _) = measure_put_rate(&clerks, 200, 5 * SECOND).await?;
    let ((during, reported), memory) =
        cluster.with_peak_memory(leader, measure_put_rate(&clerks, 10_000, 15 * SECOND)).await?;
    let ((after, failed), kept) =
        cluster.with_peak_memory(leader, measure_put_rate(&clerks, 200, 5 * SECOND)).await?;
    check_and_print(
        memory.max(kept) < 200,
        format!("the leader took {memory} MiB, and {kept} afterwards; {reported} calls failed"),
    )?;
    let hasty = clerks[0].with_deadline(SECOND / 10);
    let put = |clerk: Clerk| async move { clerk.put("flood", &VALUE[..]).await };
    let ended = vec![hasty; 10_000].into_iter().map(put).collect::<JoinSet<_>>().join_all().await;
    let busy = ended.iter().filter(|put| matches!(put, Err(Error::Busy { .. }))).count();
    check_and_print(busy > 0, format!("{busy} of 10000 concurrent calls were refused as busy"))?;
    check_and_print(
        during > before / 2.0 && after > before / 2.0 && failed == 0,
        format!(
            "puts a second: {before:.0} before, {during:.0} meanwhile, {after:.0} afterwards with {failed} errors"
        ),
    )
}

async fn check_mass_reconnect(cluster: &mut StrainedCluster) -> Result<()> {
    cluster.pin_to_processors("1")?;
    // Clerks on one runtime share a socket and connections, so these stand for one large application and 250 small ones.
    let mut clerks = cluster.clerks(2_000, SCENARIO_TIMEOUT)?;
    for _ in 0..250 {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let _within = Box::leak(Box::new(runtime.or_broken("starting a runtime")?)).enter();
        clerks.extend(cluster.clerks(8, SCENARIO_TIMEOUT)?);
    }
    let all = async || {
        let add = |clerk: Clerk| async move { clerk.add("herd", 1).await };
        let added = clerks.iter().cloned().map(add).collect::<JoinSet<_>>().join_all().await;
        added.into_iter().try_fold(0, |most, sum| Ok(sum.map_err(call_failed)?.max(most)))
    };
    let begun = Instant::now();
    all().await?;
    println!("all were served {:.1?} after their start", begun.elapsed());
    let (before, begun) = (cluster.status(1).await?.term.0, Instant::now());
    cluster.processes.clear();
    cluster.processes = cluster.members.start_all()?;
    cluster.pin_to_processors("1")?;
    let (sum, took) = (all().await?, begun.elapsed());
    let terms = cluster.status(1).await?.term.0 - before;
    check_and_print(
        sum == 8_000 && terms <= 5 && took < 30 * SECOND,
        format!("{sum} of 8000 counted, {took:.1?} after the kill, in {terms} new terms"),
    )
}

async fn check_slow_follower(cluster: &StrainedCluster) -> Result<()> {
    let leader = cluster.members.leader().await?;
    let slow = leader % 3 + 1;
    let limp = async || -> Result<()> {
        loop {
            // The pause is too short for the follower's connection to time out, so the leader has to queue messages for it.
            cluster.processes[&slow].signal("STOP");
            sleep(SECOND).await;
            cluster.processes[&slow].signal("CONT");
            sleep(SECOND / 100).await;
        }
    };
    let meanwhile = async |puts, keys| tokio::select! { ended = limp() => ended, put = put_large_values(&cluster.clerk, puts, keys) => put };
    let ((), memory) = cluster.with_peak_memory(leader, meanwhile(64_000, 100)).await?;
    check_and_print(
        memory < 150,
        format!("the leader took {memory} MiB while 488 MiB were written past a slow follower"),
    )?;

    cluster.processes[&slow].signal("STOP");
    put_large_values(&cluster.clerk, 48_000, 32_000).await?;
    // The stopped follower's connection times out, which also ends any snapshot transfer to it.
    sleep(3 * SECOND).await;
    let (before, latest) =
        (anonymous_rss_mib(&cluster.processes[&leader])?, cluster.status(leader).await?.snapshot);
    cluster.processes[&slow].signal("CONT");
    let (((), receiver), sender) = cluster
        .with_peak_memory(leader, cluster.with_peak_memory(slow, cluster.wait_caught_up(slow)))
        .await?;
    let (taken, sender) = (cluster.status(slow).await?.snapshot, sender.saturating_sub(before));
    check_and_print(
        taken == latest && sender < 64 && receiver < 244 * 3 / 2,
        format!("snapshot {taken} of 244 MiB cost its sender {sender} MiB, and its receiver took {receiver}"),
    )
}

/// Puts `puts` values of 8 kB, a hundred at a time, cycling through `keys` keys.
async fn put_large_values(clerk: &Clerk, puts: usize, keys: usize) -> Result<()> {
    for first in (0..puts).step_by(100) {
        let put = |number: usize| {
            let clerk = clerk.clone();
            async move { clerk.put((number % keys).to_string(), VALUE).await }
        };
        let ended = (first..first + 100).map(put).collect::<JoinSet<_>>().join_all().await;
        ended.into_iter().try_for_each(|put| put.map(drop).map_err(call_failed))?;
    }
    Ok(())
}

/// Runs `writers` concurrent writers for `time`. Returns the successful puts per second, and the number of calls that failed with
/// an error that is expected under overload.
async fn measure_put_rate(clerks: &[Clerk], writers: usize, time: Duration) -> Result<(f64, u32)> {
    let begun = Instant::now();
    let write = |clerk: Clerk| async move {
        let (mut done, mut reported) = (0, 0);
        while begun.elapsed() < time {
            match clerk.put("flood", &VALUE[..]).await {
                Ok(_) => done += 1,
                Err(Error::Busy { .. } | Error::Unknown(_) | Error::NoAnswer { .. } | Error::NoLeader) => {
                    reported += 1
                }
                Err(error) => return Err(call_failed(error)),
            }
        }
        Ok((done, reported))
    };
    let (mut done, mut reported) = (0, 0);
    for writer in
        clerks.iter().cycle().take(writers).cloned().map(write).collect::<JoinSet<_>>().join_all().await
    {
        let counts: (u32, u32) = writer?;
        (done, reported) = (done + counts.0, reported + counts.1);
    }
    Ok((f64::from(done) / begun.elapsed().as_secs_f64(), reported))
}

impl StrainedCluster {
    /// Pins the members to processor 0, and this process to processor `own`.
    fn pin_to_processors(&self, own: &str) -> Result<()> {
        let pin = |processor, pid: u32| {
            tools::run("taskset", &["--all-tasks", "--cpu-list", "--pid", processor, &pid.to_string()])
        };
        self.processes.values().try_for_each(|member| pin("0", member.pid()))?;
        pin(own, std::process::id())
    }

    fn clerks(&self, count: usize, deadline: Duration) -> Result<Vec<Clerk>> {
        (0..count).map(|_| self.members.clerk(deadline)).collect()
    }

    async fn write(&mut self, count: u64) -> Result<()> {
        for _ in 0..count {
            self.work.write(&self.clerk).await.map_err(call_failed)?;
        }
        Ok(())
    }

    async fn status(&self, id: u64) -> Result<NodeStatus> {
        admin::status(self.members.addresses[&id], &self.members.options(), SCENARIO_TIMEOUT)
            .await
            .map_err(call_failed)
    }

    async fn wait_caught_up(&self, id: u64) -> Result<()> {
        let (wanted, begun) = (self.clerk.put("mark", "").await.map_err(call_failed)?, Instant::now());
        while !self.status(id).await.is_ok_and(|status| status.applied.0 >= wanted) {
            if begun.elapsed() > SCENARIO_TIMEOUT {
                return Err(ScriptError::CheckFailed(format!("member {id} does not catch up")));
            }
            sleep(SECOND / 20).await;
        }
        Ok(())
    }

    /// The result of `work`, and the member's peak memory in MiB meanwhile.
    async fn with_peak_memory<T>(&self, id: u64, work: impl Future<Output = Result<T>>) -> Result<(T, u64)> {
        let (mut work, mut most) = (std::pin::pin!(work), 0);
        loop {
            most = most.max(anonymous_rss_mib(&self.processes[&id])?);
            if let Ok(done) = tokio::time::timeout(SECOND / 50, &mut work).await {
                return Ok((done?, most));
            }
        }
    }
}

fn call_failed(error: Error) -> ScriptError {
    ScriptError::CheckFailed(format!("a call fails: {error}"))
}

fn check_and_print(is_so: bool, found: String) -> Result<()> {
    if !is_so {
        return Err(ScriptError::CheckFailed(found));
    }
    println!("{found}");
    Ok(())
}
