//! Runs one *operator mistake*, a script that mishandles the nodes of a live cluster, and provides the building blocks
//! for the scripts in the parent module.
//!
//! [`OperatorMistakeRunner::inject_and_revert`] waits for a healthy cluster, runs the script, undoes its changes, and
//! waits until the cluster is healthy again. Whether the script succeeds or not, each unmounted member gets its data
//! directory back, and all members get their usual peer flags back.
//!
//! - The *members* are the nodes of the run's own cluster.
//! - A member's *volume* is its data directory. *Unmounting* the volume moves it to a scratch directory.
//! - A *foreign node* runs at the address of an unmounted member, but belongs to another cluster.
//! - *Extra nodes* run beside the members at other addresses, for example on copies of the volumes.
//! - The *peer flags* are `--peers`, `--join` or neither. They tell a node where to look for its cluster.
//!
//! Every wait also checks that no member has exited, and that every member still reports the *cluster id*, the random
//! id that the run's bootstrap has drawn.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use raftmap::cluster::{MemberRole, Members};
use raftmap::{Address, Clerk, ConnectOptions};
use tokio::time::{Instant, sleep, sleep_until};

use super::FOREIGN_CLUSTER_MARKER_KEY;
use crate::cli::exit::chain;
use crate::cli::terminal::signals::Signal;
use crate::cli::torture::audit;
use crate::cli::torture::catalogue::{FaultVariant, OperatorMistake};
use crate::cli::torture::clients::TortureSharedState;
use crate::cli::torture::cluster::nodes::{NodeProcesses, PeerFlags};
use crate::cli::torture::stats::{Problem, TortureStats};

/// The pause between two checks of a condition that a script waits for.
const MISTAKE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The deadline of a `members` request.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that SIGSTOP is given to reach all threads of a process.
const WAIT_AFTER_SIGSTOP: Duration = Duration::from_millis(50);

/// The cluster during one mistake, and what must be undone afterwards.
pub(crate) struct OperatorMistakeRunner<'a> {
    /// The processes of the members.
    pub(super) nodes: &'a mut NodeProcesses,
    /// The run's counters, and the cluster id that all members must report.
    pub(super) stats: &'a mut TortureStats,
    /// What the members' command lines say about their peers outside of mistakes.
    pub(super) peer_flags: PeerFlags,
    /// The timeout of each wait.
    pub(super) timeout: Duration,
    /// The run's clock, and the flags and counters of the clients.
    shared: &'a TortureSharedState,
    /// The directory for unmounted volumes, copies and other clusters. It is kept for inspection if the mistake fails
    /// the run.
    scratch_dir: PathBuf,
    /// The members whose own volume is in the scratch directory.
    unmounted: Vec<u64>,
    /// The unmounted members in whose place a node of another cluster runs. Such a node is allowed to exit, and to
    /// report another cluster id.
    foreign_nodes: Vec<u64>,
}

impl<'a> OperatorMistakeRunner<'a> {
    pub(crate) fn new(
        nodes: &'a mut NodeProcesses,
        shared: &'a TortureSharedState,
        stats: &'a mut TortureStats,
        peer_flags: PeerFlags,
        timeout: Duration,
    ) -> Self {
        let scratch_dir = nodes.root().join("mistake");
        Self {
            nodes,
            stats,
            peer_flags,
            timeout,
            shared,
            scratch_dir,
            unmounted: Vec::new(),
            foreign_nodes: Vec::new(),
        }
    }

    /// Plays `mistake`, undoes it, and counts it. `order` lists all nodes, with the victims first.
    ///
    /// # Errors
    /// The mistake caused harm, or did not take effect.
    pub(crate) async fn inject_and_revert(
        mut self,
        mistake: OperatorMistake,
        order: &[u64],
    ) -> Result<(), Problem> {
        // A mistake consists mostly of waiting. Slow the clients down, so that their history stays small.
        self.shared.set_slow_mode(true);
        self.wait_until_serving().await?;
        self.shared.print_event(&format!("{}, order {order:?}", FaultVariant::Operator(mistake)));
        self.stats.faults_begun += 1;

        // Undo the mistake even if its script has failed.
        fs::create_dir_all(&self.scratch_dir).map_err(error_context("make a directory"))?;
        let played = self.run_mistake_scenario(mistake, order).await;
        played.and(self.revert().await)?;

        // The cluster must serve again, and must not have received a write that went to a copy or another cluster.
        self.wait_until_serving().await?;
        self.check_value(&self.clerk()?, FOREIGN_CLUSTER_MARKER_KEY, None).await?;

        *self.stats.faults_with_effect.entry(FaultVariant::Operator(mistake)).or_default() += 1;
        self.shared.set_slow_mode(false);
        remove_directory(&self.scratch_dir)
    }

    /// Gives each unmounted member its own volume back and restarts it. Resets the peer flags of all members.
    async fn revert(&mut self) -> Result<(), Problem> {
        let unmounted = std::mem::take(&mut self.unmounted);
        self.kill(&unmounted).await?;
        self.foreign_nodes.clear();

        for id in &unmounted {
            // Keep the directory that took the volume's place, for inspection.
            let dir = self.nodes.directory(*id);
            if dir.exists() {
                fs::rename(&dir, self.scratch_dir.join(format!("in-place-of-{id}")))
                    .map_err(error_context("unmount a volume"))?;
            }
            fs::rename(self.unmounted_volume_path(*id), dir).map_err(error_context("mount a volume"))?;
        }

        self.nodes.set_peer_flags(&self.nodes.ids(), self.peer_flags);
        self.start(&unmounted)
    }

    fn unmounted_volume_path(&self, id: u64) -> PathBuf {
        self.scratch_dir.join(format!("volume-{id}"))
    }
}

/// Operator actions.
impl OperatorMistakeRunner<'_> {
    /// Kills those of the members `ids` that are running.
    pub(super) async fn kill(&mut self, ids: &[u64]) -> Result<(), Problem> {
        for id in ids {
            self.stats.processes_killed += u64::from(self.nodes.is_running(*id));
            self.nodes.kill(*id).await.map_err(error_context("kill a node"))?;
        }
        Ok(())
    }

    /// Starts those of the members `ids` that are not running.
    pub(super) fn start(&mut self, ids: &[u64]) -> Result<(), Problem> {
        let down: Vec<u64> = ids.iter().copied().filter(|id| !self.nodes.is_running(*id)).collect();
        self.stats.restarts += down.len() as u64;
        start_nodes(self.nodes, &down)
    }

    /// Starts nodes in the places of the members `ids`, on data directories that belong to another cluster or are about
    /// to form one.
    pub(super) fn start_foreign_nodes(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.foreign_nodes.extend(ids);
        self.start(ids)
    }

    /// Kills and starts the members `ids`, and waits until all members vote and respond.
    pub(super) async fn restart(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        self.start(ids)?;
        self.wait_for_all_voters().await
    }

    /// Kills the members `ids`, and takes their data directories away until the mistake is over.
    pub(super) async fn unmount_volume(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        for id in ids {
            fs::rename(self.nodes.directory(*id), self.unmounted_volume_path(*id))
                .map_err(error_context("unmount a volume"))?;
            self.unmounted.push(*id);
        }
        Ok(())
    }

    /// Returns a second set of nodes, with new addresses and with data directories in the scratch directory. They are
    /// not started yet, and are killed when they are dropped.
    pub(super) fn extra_nodes(&self) -> Result<NodeProcesses, Problem> {
        self.nodes.second_cluster(&self.scratch_dir).map_err(error_context("find addresses"))
    }

    /// Returns [extra nodes](Self::extra_nodes) in which each of `ids` has a copy of the data directory of the member
    /// with that id.
    pub(super) async fn clone_members(&mut self, ids: &[u64]) -> Result<NodeProcesses, Problem> {
        let copies = self.extra_nodes()?;

        // Pause the members during the copy, as a volume snapshot would freeze their files. Resume them even if the
        // copy fails.
        let nodes = &*self.nodes;
        let signal = |signal| ids.iter().try_for_each(|id| nodes.signal(*id, signal).map(drop));
        let paused = signal(Signal::STOP);
        sleep(WAIT_AFTER_SIGSTOP).await;
        let copied = ids.iter().try_for_each(|id| copy_files(&nodes.directory(*id), &copies.directory(*id)));
        let resumed = signal(Signal::CONT);
        paused.and(copied).and(resumed).map_err(error_context("copy a data directory"))?;

        // Let the originals reconnect. An original keeps its membership against a copy only while it is connected.
        self.wait_for_all_voters().await?;
        Ok(copies)
    }

    /// Starts the nodes `ids` of the extra set `others`, and waits until they listen.
    pub(super) async fn start_extra_nodes(
        &mut self,
        others: &mut NodeProcesses,
        ids: &[u64],
    ) -> Result<(), Problem> {
        start_nodes(others, ids)?;
        self.wait_until("the copies listen", async |_| ids.iter().all(|id| others.has_started_listening(*id)))
            .await
    }

    /// Puts a value under `key` that no earlier call has written, and returns the value.
    pub(super) async fn put_unique_value(&self, clerk: &Clerk, key: &str) -> Result<String, Problem> {
        let value = self.shared.elapsed_ns().to_string();
        clerk
            .with_deadline(self.timeout)
            .put(key.to_owned(), value.clone())
            .await
            .map_err(error_context("write"))?;
        Ok(value)
    }

    /// Returns a client that accepts only the run's own cluster, because other clusters may answer at the members'
    /// addresses.
    pub(super) fn clerk(&self) -> Result<Clerk, Problem> {
        let id = self.stats.cluster_id.ok_or("no node has reported a cluster id")?;
        let addresses: Vec<Address> = self.nodes.addresses().into_iter().map(Address::from).collect();
        Clerk::connect_pinned(&addresses, &ConnectOptions::default(), id).map_err(error_context("connect"))
    }

    /// Returns the membership according to the leader, or `None` if no leader responds in time.
    pub(super) async fn members(&self) -> Option<Members> {
        self.clerk().ok()?.with_deadline(MEMBER_LIST_TIMEOUT).members().await.ok()
    }
}

/// Checks and waits.
impl OperatorMistakeRunner<'_> {
    /// Fails if a member has exited or belongs to another cluster.
    async fn check_cluster_intact(&mut self) -> Result<(), Problem> {
        while let Some(ended) = self.nodes.take_unexpected_exit() {
            if !self.foreign_nodes.contains(&ended.node) {
                return Err(ended.message);
            }
        }

        audit::check_one_cluster_id(self.nodes, &self.foreign_nodes, self.stats).await
    }

    /// Waits until `holds` returns true. `what` describes the condition in the timeout error.
    pub(super) async fn wait_until(
        &mut self,
        what: &str,
        mut holds: impl AsyncFnMut(&mut Self) -> bool,
    ) -> Result<(), Problem> {
        let end = Instant::now() + self.timeout;
        while !holds(self).await {
            self.check_cluster_intact().await?;
            if Instant::now() >= end {
                return Err(format!("timed out after {:?} waiting until {what}", self.timeout));
            }

            sleep(MISTAKE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Leaves the cluster as it is for `time`, while `init` runs again as a forgotten job might run it. `init` may
    /// fail, but must not bootstrap a cluster.
    pub(super) async fn wait_while_rerunning_init(&mut self, time: Duration) -> Result<(), Problem> {
        let end = Instant::now() + time;
        if let Ok(second) = self.nodes.init(time).await
            && second.created
        {
            return Err(format!("init has bootstrapped a second cluster, {}", second.cluster_id));
        }

        sleep_until(end).await;
        self.check_cluster_intact().await
    }

    /// Checks for `time` that running copies do not disturb the members, while `init` runs repeatedly. The members must
    /// keep their addresses throughout, and must still vote and serve the clients at the end.
    pub(super) async fn check_members_unaffected(&mut self, time: Duration) -> Result<(), Problem> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(id) = self.members().await.and_then(|members| self.node_at_wrong_address(&members)) {
                return Err(format!("node {id} is listed at another address than its own"));
            }
            self.wait_while_rerunning_init(time / 4).await?;
        }

        self.wait_until_serving().await
    }

    /// Waits until all members vote and a client's write has been acknowledged.
    async fn wait_until_serving(&mut self) -> Result<(), Problem> {
        self.wait_for_all_voters().await?;
        self.wait_for_acknowledged_write().await
    }

    /// Waits until every member is a voter and responds to the leader from its own address.
    async fn wait_for_all_voters(&mut self) -> Result<(), Problem> {
        let is_whole =
            async |runner: &mut Self| runner.members().await.is_some_and(|members| runner.is_whole(&members));
        self.wait_until("all members vote and answer at their addresses", is_whole).await?;
        self.check_cluster_intact().await
    }

    /// Returns whether `members` lists every node as a voter that responds from its own address.
    fn is_whole(&self, members: &Members) -> bool {
        // `disk` is the id of the member's data directory, if the membership names one.
        let count = self.nodes.ids().len();
        let voters =
            members.members.iter().filter(|member| member.role == MemberRole::Voter && member.disk.is_some());

        // The cluster tolerates the loss of a full minority only if every voter responds.
        let all_respond = members.tolerates.is_some_and(|tolerates| tolerates as usize == count / 2);

        voters.count() == count && all_respond && self.node_at_wrong_address(members).is_none()
    }

    /// Returns a node that `members` does not list at the address that the node advertises, if there is such a node.
    fn node_at_wrong_address(&self, members: &Members) -> Option<u64> {
        let listed = |id: u64| members.get(id).and_then(|member| member.address.as_ref());
        self.nodes
            .advertised()
            .into_iter()
            .find(|(id, address)| listed(*id) != Some(address))
            .map(|(id, _)| id)
    }

    /// Waits until one more write of the run's clients is acknowledged.
    pub(super) async fn wait_for_acknowledged_write(&mut self) -> Result<(), Problem> {
        let acknowledged = &self.shared.acked;
        let before = acknowledged.load(Ordering::Relaxed);
        self.wait_until("clients are served", async |_| acknowledged.load(Ordering::Relaxed) > before).await
    }

    /// Checks that `key` has the given `value`, where `None` means that the key must be absent.
    pub(super) async fn check_value(
        &self,
        clerk: &Clerk,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Problem> {
        let (_, found) =
            clerk.with_deadline(self.timeout).get_with_index(key).await.map_err(error_context("read"))?;
        let found = found.map(|found| String::from_utf8_lossy(&found.value).into_owned());

        if found.as_deref() != value {
            return Err(format!("{key} is {found:?}, and should be {value:?}"));
        }
        Ok(())
    }
}

/// Returns a function that formats an error as "cannot `what`: cause".
pub(super) fn error_context<E: Error>(what: &str) -> impl Fn(E) -> Problem {
    move |error| format!("cannot {what}: {}", chain(&error))
}

/// Starts the nodes `ids`, without counting them as restarts.
pub(super) fn start_nodes(nodes: &mut NodeProcesses, ids: &[u64]) -> Result<(), Problem> {
    ids.iter().try_for_each(|id| nodes.start(*id)).map_err(error_context("start a node"))
}

pub(super) fn remove_directory(dir: &Path) -> Result<(), Problem> {
    fs::remove_dir_all(dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

/// Copies the files in `from` to the directory `to`, without subdirectories.
///
/// A file that vanishes is skipped. The node that owns the files is paused, but an unlink that was already in progress
/// may still complete.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if !entry.path().is_file() {
            continue;
        }

        if let Err(error) = fs::copy(entry.path(), to.join(entry.file_name()))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}
