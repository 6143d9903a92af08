//! Building blocks for mistake scripts: moving data directories, running nodes at other addresses, and waiting for conditions.
//!
//! Every wait also checks that no member has exited or reports another cluster id. After a script, whether it succeeded or not,
//! each member gets its own volume and command line back.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use raftmap::{Address, Clerk, ConnectOptions, MemberRole, Members};
use tokio::time::{Instant, sleep, sleep_until};

use super::FOREIGN_CLUSTER_MARKER_KEY;
use crate::cli::exit::chain;
use crate::cli::terminal::signals::Signal;
use crate::cli::torture::audit;
use crate::cli::torture::catalogue::{FaultVariant, OperatorMistake};
use crate::cli::torture::clients::TortureSharedState;
use crate::cli::torture::cluster::nodes::{NodeProcesses, PeerFlags};
use crate::cli::torture::stats::{Problem, TortureStats};

const MISTAKE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The deadline of a `members` request.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for SIGSTOP to reach all threads of a process.
const WAIT_AFTER_SIGSTOP: Duration = Duration::from_millis(50);

/// The cluster during one mistake.
pub(crate) struct OperatorMistakeRunner<'a> {
    pub(super) nodes: &'a mut NodeProcesses,
    pub(super) stats: &'a mut TortureStats,
    /// The members' usual command line.
    pub(super) peer_flags: PeerFlags,
    /// The timeout of each wait.
    pub(super) timeout: Duration,
    shared: &'a TortureSharedState,
    /// Holds unmounted volumes, copies and other clusters. It is kept if the mistake fails.
    scratch_dir: PathBuf,
    /// Members whose own volume is not mounted.
    unmounted: Vec<u64>,
    /// The unmounted members in whose place a node of another cluster runs. Such a node may exit.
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

    /// Plays a mistake against the nodes in this order, reverts it, and counts it.
    ///
    /// # Errors
    /// The mistake caused harm, or did not take effect.
    pub(crate) async fn inject_and_revert(
        mut self,
        mistake: OperatorMistake,
        order: &[u64],
    ) -> Result<(), Problem> {
        self.shared.set_slow_mode(true);
        self.wait_until_serving().await?;
        self.shared.print_event(&format!("{}, order {order:?}", FaultVariant::Operator(mistake)));
        self.stats.begun += 1;
        fs::create_dir_all(&self.scratch_dir).map_err(error_context("make a directory"))?;
        let played = self.run_mistake_scenario(mistake, order).await;
        played.and(self.revert().await)?;
        self.wait_until_serving().await?;
        self.check_value(&self.clerk()?, FOREIGN_CLUSTER_MARKER_KEY, None).await?;
        *self.stats.fired.entry(FaultVariant::Operator(mistake)).or_default() += 1;
        self.shared.set_slow_mode(false);
        remove_directory(&self.scratch_dir)
    }

    async fn revert(&mut self) -> Result<(), Problem> {
        let unmounted = std::mem::take(&mut self.unmounted);
        self.kill(&unmounted).await?;
        self.foreign_nodes.clear();
        for id in &unmounted {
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
    pub(super) async fn kill(&mut self, ids: &[u64]) -> Result<(), Problem> {
        for id in ids {
            self.stats.processes_killed += u64::from(self.nodes.is_running(*id));
            self.nodes.kill(*id).await.map_err(error_context("kill a node"))?;
        }
        Ok(())
    }

    /// Starts those of `ids` that are not running.
    pub(super) fn start(&mut self, ids: &[u64]) -> Result<(), Problem> {
        let down: Vec<u64> = ids.iter().copied().filter(|id| !self.nodes.is_running(*id)).collect();
        self.stats.restarts += down.len() as u64;
        start_nodes(self.nodes, &down)
    }

    /// Starts nodes that belong to another cluster, or will, in these members' places.
    pub(super) fn start_foreign_nodes(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.foreign_nodes.extend(ids);
        self.start(ids)
    }

    /// Kills and starts these members, and waits until all members vote and respond.
    pub(super) async fn restart(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        self.start(ids)?;
        self.wait_for_all_voters().await
    }

    /// Kills these members, and takes their data directories away until the mistake is over.
    pub(super) async fn unmount_volume(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        for id in ids {
            fs::rename(self.nodes.directory(*id), self.unmounted_volume_path(*id))
                .map_err(error_context("unmount a volume"))?;
            self.unmounted.push(*id);
        }
        Ok(())
    }

    /// Nodes with other addresses and data directories. They are killed when they are dropped.
    pub(super) fn extra_nodes(&self) -> Result<NodeProcesses, Problem> {
        self.nodes.second_cluster(&self.scratch_dir).map_err(error_context("find addresses"))
    }

    /// Returns nodes [`elsewhere`](Self::elsewhere), where `ids` have a copy of their member's data directory. The members are
    /// paused during the copy, as for a volume snapshot.
    pub(super) async fn clone_members(&mut self, ids: &[u64]) -> Result<NodeProcesses, Problem> {
        let copies = self.extra_nodes()?;
        let nodes = &*self.nodes;
        let signal = |signal| ids.iter().try_for_each(|id| nodes.signal(*id, signal).map(drop));
        let frozen = signal(Signal::STOP);
        sleep(WAIT_AFTER_SIGSTOP).await;
        let copied = ids.iter().try_for_each(|id| copy_files(&nodes.directory(*id), &copies.directory(*id)));
        frozen.and(copied).and(signal(Signal::CONT)).map_err(error_context("copy a data directory"))?;
        // An original keeps its membership against a copy only while it is connected.
        self.wait_for_all_voters().await?;
        Ok(copies)
    }

    /// Starts extra nodes alongside the members, and waits until they listen.
    pub(super) async fn start_extra_nodes(
        &mut self,
        others: &mut NodeProcesses,
        ids: &[u64],
    ) -> Result<(), Problem> {
        start_nodes(others, ids)?;
        self.wait_until("the copies listen", async |_| ids.iter().all(|id| others.has_logged_wal_opened(*id)))
            .await
    }

    /// Writes a value that no earlier call wrote, and returns it.
    pub(super) async fn put_unique_value(&self, clerk: &Clerk, key: &str) -> Result<String, Problem> {
        let value = self.shared.elapsed_ns().to_string();
        clerk
            .with_deadline(self.timeout)
            .put(key.to_owned(), value.clone())
            .await
            .map_err(error_context("write"))?;
        Ok(value)
    }

    /// A client pinned to the run's cluster id, since other clusters may answer at the members' addresses.
    pub(super) fn clerk(&self) -> Result<Clerk, Problem> {
        let id = self.stats.cluster_id.ok_or("no node has reported a cluster id")?;
        let addresses: Vec<Address> = self.nodes.addresses().into_iter().map(Address::from).collect();
        Clerk::connect_pinned(&addresses, &ConnectOptions::default(), id).map_err(error_context("connect"))
    }

    /// The membership according to the leader.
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

    /// Keeps the current state for `time`, while a forgotten job runs `init` again. `init` may fail, but must not bootstrap a
    /// cluster.
    pub(super) async fn wait_while_rerunning_init(&mut self, time: Duration) -> Result<(), Problem> {
        let end = Instant::now() + time;
        if let Some(second) = self.nodes.init(time).await.ok().filter(|cluster| cluster.created) {
            return Err(format!("init has bootstrapped a second cluster, {}", second.cluster_id));
        }
        sleep_until(end).await;
        self.check_cluster_intact().await
    }

    /// Like `hold`, while copies run: the members must keep their addresses, votes, connections and clients.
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

    async fn wait_until_serving(&mut self) -> Result<(), Problem> {
        self.wait_for_all_voters().await?;
        self.wait_for_acknowledged_write().await
    }

    /// Waits until every member is a voter and responds to the leader from its own address.
    async fn wait_for_all_voters(&mut self) -> Result<(), Problem> {
        let count = self.nodes.ids().len();
        let is_whole = async |runner: &mut Self| {
            runner.members().await.is_some_and(|members| {
                let voters = members
                    .members
                    .iter()
                    .filter(|member| member.role == MemberRole::Voter && member.disk.is_some());
                let all_answer = members.tolerates.is_some_and(|tolerates| tolerates as usize == count / 2);
                voters.count() == count && all_answer && runner.node_at_wrong_address(&members).is_none()
            })
        };
        self.wait_until("all members vote and answer at their addresses", is_whole).await?;
        self.check_cluster_intact().await
    }

    /// A node that is not listed at the address that it advertises.
    fn node_at_wrong_address(&self, members: &Members) -> Option<u64> {
        let listed = |id: u64| members.get(id).and_then(|member| member.address.as_ref());
        self.nodes
            .advertised()
            .into_iter()
            .find(|(id, address)| listed(*id) != Some(address))
            .map(|(id, _)| id)
    }

    /// Waits for one more acknowledged write of the run's clients.
    pub(super) async fn wait_for_acknowledged_write(&mut self) -> Result<(), Problem> {
        let acknowledged = &self.shared.acked;
        let before = acknowledged.load(Ordering::Relaxed);
        self.wait_until("clients are served", async |_| acknowledged.load(Ordering::Relaxed) > before).await
    }

    /// Fails unless the key has this value, or is absent for `None`.
    pub(super) async fn check_value(
        &self,
        clerk: &Clerk,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Problem> {
        let (_, found) =
            clerk.with_deadline(self.timeout).get_with_index(key).await.map_err(error_context("read"))?;
        let found = found.map(|found| String::from_utf8_lossy(&found.value).into_owned());
        match found.as_deref() == value {
            true => Ok(()),
            false => Err(format!("{key} is {found:?}, and should be {value:?}")),
        }
    }
}

/// Returns a function that formats an error as "cannot `what`: cause".
pub(super) fn error_context<E: Error>(what: &str) -> impl Fn(E) -> Problem {
    move |error| format!("cannot {what}: {}", chain(&error))
}

pub(super) fn start_nodes(nodes: &mut NodeProcesses, ids: &[u64]) -> Result<(), Problem> {
    ids.iter().try_for_each(|id| nodes.start(*id)).map_err(error_context("start a node"))
}

pub(super) fn remove_directory(dir: &Path) -> Result<(), Problem> {
    fs::remove_dir_all(dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

/// Copies a directory's files. An unlink that was in progress when their process was paused may still remove one.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        match entry.path().is_file().then(|| fs::copy(entry.path(), to.join(entry.file_name()))) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Some(_) | None => {}
        }
    }
    Ok(())
}
